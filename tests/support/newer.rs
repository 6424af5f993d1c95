//! Requests to a server of release 0.10, each in a session of its own.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use bytes::Bytes;
use tidegate::config::{ClusterPlan, Credentials, Settle};
use tidegate::iggy_wire::decode::outcome;
use tidegate::iggy_wire::frame::{HEADER_LEN, OP_LOGOUT, OP_REGISTER, RequestHeader, ServerHeader};
use tidegate::iggy_wire::{Reply, Request, ServerError};
use tidegate::internals::{
    CallError, Failure, IoDriver, Resolver, ResolverThread, Runtimes, SharedLink,
};

use super::client::PATIENCE;

/// Protocol 0.12.2, the client's name and version, a secret, the user, the password, no context.
pub(super) const LOGIN: [&[u8]; 4] =
    [&[2, 0x30, 0, 0], b"\x04test\x011", &[7; 32], b"\x04iggy\x04iggy\0\0\0\0"];

/// One request through the product's own client.
pub fn ask(address: &str, request: &Request) -> io::Result<Result<Reply, ServerError>> {
    let plan = ClusterPlan {
        key: "test".into(),
        addresses: vec![address.to_owned()],
        credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
        connect_timeout: PATIENCE,
        request_timeout: PATIENCE,
        settle: Settle::always(PATIENCE),
        allow_untested_server: true,
        access: Default::default(),
    };
    let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build()?;
    runtime.block_on(async {
        let link = SharedLink::new(Arc::new(plan), Resolver::new(ResolverThread::start()?)?, None);
        let answer = link.call_within(request, u32::MAX).await;
        link.close().await;
        match answer {
            Ok(reply) => Ok(Ok(reply)),
            Err(CallError::Failed(Failure::Refused(code))) => Ok(Err(ServerError { code })),
            Err(other) => Err(io::Error::other(format!("{request:?}: {other:?}"))),
        }
    })
}

/// A metadata operation that the product never sends.
pub fn operate(
    address: &str,
    operation: u8,
    body: &[u8],
) -> io::Result<Result<Bytes, ServerError>> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    let client = fastrand::u128(1 << 64..);
    let mut exchange = |(session, request), operation, body: &[u8]| {
        let size = u32::try_from(HEADER_LEN + body.len()).map_err(io::Error::other)?;
        let request_checksum = fastrand::u128(1..);
        let header =
            RequestHeader { size, client, request_checksum, request, operation, session, code: 0 };
        socket.write_all(&[&header.encode()[..], body].concat())?;
        let mut header = [0; HEADER_LEN];
        socket.read_exact(&mut header)?;
        let Ok(Some(ServerHeader::Reply(reply))) = ServerHeader::parse(&header) else {
            return Err(io::Error::other(format!("operation {operation} has no reply")));
        };
        let mut body = vec![0; reply.size as usize - HEADER_LEN];
        socket.read_exact(&mut body)?;
        outcome(&reply, body.into()).map_err(io::Error::other)
    };
    let login = exchange((0, 0), OP_REGISTER, &LOGIN.concat())?.expect("a login");
    let session = u64::from_le_bytes(login[4..12].try_into().expect("a session"));
    let answer = exchange((session, 1), operation, body)?;
    exchange((session, 2), OP_LOGOUT, &[]).map(|_| answer)
}
