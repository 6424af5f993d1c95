//! Finds out whether a port that gave no answer speaks TLS or plain TCP.
//!
//! Iggy's TLS port closes a plain connection without an answer, like a server that stops. Its plain
//! port takes a TLS handshake for the start of a header and waits, like a server that hangs. A
//! second connection in the other protocol tells these apart. It carries no credentials and is
//! closed after the first answer.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use iggy_binary_protocol::codes::PING_CODE;
use monoio::io::{AsyncReadRent, AsyncReadRentExt, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::TcpStream;

use super::access::Tls;
use super::dial::{Attempt, ConnTask};
use super::socket::{SocketOptions, Target};
use super::transport::{ALERT, HANDSHAKE};
use crate::config::access::TlsPlan;
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, RequestHeader, ServerHeader};

/// One question to a port. Without a clear answer within `limit`, the result is false.
pub(crate) struct Probe<'a, E> {
    pub task: &'a ConnTask<E>,
    pub to: SocketAddr,
    pub limit: Duration,
}

impl<E: Clone> Probe<'_, E> {
    /// Whether the server answers the first message of a TLS handshake.
    pub async fn finds_tls(&self, address: &str) -> bool {
        let unchecked = TlsPlan { insecure_skip_verify: true, ..TlsPlan::default() };
        let Ok(mut session) = Tls::read(&unchecked).begin(address) else { return false };
        let mut hello = Vec::new();
        session.take_output(&mut hello);
        self.ask(async |socket| {
            socket.write_all(hello).await.0?;
            // A plain server sees the stream end within a header, and closes it.
            socket.shutdown().await?;
            let (read, answer) = socket.read(Vec::with_capacity(2)).await;
            read.map(|_| matches!(answer[..], [ALERT | HANDSHAKE, 3]))
        })
        .await
    }

    /// Whether the server answers a plain ping, which needs no login.
    pub async fn finds_plain(&self) -> bool {
        let ping = RequestHeader {
            size: u32::try_from(HEADER_LEN).unwrap_or_default(),
            client: u128::MAX,
            request: 1,
            operation: OP_NON_REPLICATED,
            code: PING_CODE,
            ..RequestHeader::default()
        };
        self.ask(async |socket| {
            socket.write_all(ping.encode().to_vec()).await.0?;
            let (read, answer) = socket.read_exact(Vec::with_capacity(HEADER_LEN)).await;
            read.map(|_| answer.first_chunk().is_some_and(|it| ServerHeader::of(it).is_ok()))
        })
        .await
    }

    async fn ask(&self, exchange: impl AsyncFnOnce(&mut TcpStream) -> io::Result<bool>) -> bool {
        let attempt = Attempt::new(self.task);
        let to = Target::Tcp(self.to);
        let options = SocketOptions::default();
        let connected = async {
            let mut socket = attempt.connect(&to, &options).await?;
            let answer = exchange(&mut socket).await;
            self.task.close(socket);
            answer
        };
        attempt.within(self.limit, connected).await.unwrap_or(false)
    }
}
