//! Reads the replies to a login. Their first bytes show whether the server is Iggy 0.8, a newer
//! one, or another service.

use std::io;
use std::rc::Rc;

use super::conn::ConnState;
use super::intake::Intake;
use super::stream::Stream;
use crate::gateway::handshake;
use crate::iggy_client::client::{MAX_INTERNAL_REPLY_BYTES, SocketId, parse_handshake_header};
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::v08::ReplyHead;
use crate::net::error::ConnFailure;

/// A socket whose login has been written.
pub(crate) struct LoginExchange<'a> {
    pub shared: &'a Rc<ConnState>,
    pub id: SocketId,
    pub address: &'a str,
    pub stream: &'a mut Stream,
    pub intake: Intake,
}

impl LoginExchange<'_> {
    /// Passes replies to the client until it has logged in.
    pub async fn read_replies(&mut self) -> Result<(), ConnFailure> {
        let is_old = self.shared.with_client(|client, _| client.dialect().is_translated());
        loop {
            let is_accepted =
                if is_old { self.read_old_reply().await? } else { self.read_reply().await? };
            if is_accepted {
                return Ok(());
            }
        }
    }

    async fn read_reply(&mut self) -> Result<bool, ConnFailure> {
        let address = self.address;
        let start = self.intake.peek(self.stream).await;
        let start = start.map_err(|error| self.handle_no_reply(&error))?;
        if ReplyHead::read(&start).rejects_newer_login() {
            return Err(self.handle_iggy_0_8());
        }
        let header = self.intake.header(self.stream).await;
        let header = header.map_err(|error| self.unanswered(&error))?;
        let (header, len) = parse_handshake_header(address, &header)
            .map_err(|error| other_service(address, &header).unwrap_or(error))?;
        let body = self.body(len).await?;
        self.shared.with_client(|client, _| client.handle_handshake(self.id, header, body.into()))
    }

    async fn read_old_reply(&mut self) -> Result<bool, ConnFailure> {
        let head = self.intake.old_head(self.stream).await;
        let head = head.map_err(|error| self.unanswered(&error))?;
        if head.body_len > MAX_INTERNAL_REPLY_BYTES {
            let why = format!("{}: login reply of {} bytes", self.address, head.body_len);
            return Err(ConnFailure::Protocol(why));
        }
        let body = self.body(head.body_len as usize).await?;
        self.shared.with_client(|client, _| client.handle_old_handshake(self.id, head, &body))
    }

    async fn body(&mut self, len: usize) -> Result<Vec<u8>, ConnFailure> {
        let body = self.intake.body(self.stream, len, |_| ()).await;
        body.map_err(|error| ConnFailure::Lost(format!("{}: {error}", self.address)))
    }

    /// Ends this socket, on which the server is out of step, so that the client logs in anew.
    fn handle_iggy_0_8(&self) -> ConnFailure {
        let address = self.address.to_owned();
        if self.stream.has_gateway() {
            let versions = "of Iggy 0.8, which a gateway cannot carry; remove the cluster's key \
                            `gateway`, and connect directly";
            return ConnFailure::UnknownProtocol { address, versions: versions.to_owned() };
        }
        self.shared.with_client(|client, _| client.handle_old_server(self.id, Dialect::V08));
        ConnFailure::Dial { address, why: "it has answered as Iggy 0.8".to_owned() }
    }

    /// Iggy 0.7 closes the connection without a word. So does a server that is stopping, so the old
    /// login is tried only if the operator has asked for untested servers.
    fn handle_no_reply(&self, error: &io::Error) -> ConnFailure {
        let is_allowed = self.shared.dial_options.cluster.allow_untested_server;
        let is_closed =
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        self.shared.with_client(|client, _| {
            let is_first_try = client.dialect() == Dialect::V09;
            if is_allowed && is_closed && is_first_try && !self.stream.has_gateway() {
                client.handle_old_server(self.id, Dialect::V07);
            }
        });
        self.unanswered(error)
    }

    fn unanswered(&self, error: &io::Error) -> ConnFailure {
        let address = self.address;
        other_service(address, self.intake.unconsumed()).unwrap_or_else(|| {
            ConnFailure::Lost(format!(
                "{address} closed the connection without answering the login ({error}); either \
                 this is not Iggy's TCP port, or the server behind it is down, or it is Iggy 0.7, \
                 which is untested and needs allow_untested_server = true, or Iggy 0.6 or older, \
                 which cannot be read"
            ))
        })
    }
}

/// Recognizes the two services that are most often mistaken for Iggy's TCP port, by the start of
/// their answer to a login.
fn other_service(address: &str, answer: &[u8]) -> Option<ConnFailure> {
    let service = if answer.starts_with(handshake::MAGIC) {
        "a `tidegate gateway`; give it as the cluster's `gateway`, and Iggy's own port as `address`"
    } else if answer.starts_with(b"HTTP/") {
        "an HTTP server; Iggy's TCP port is 8090 by default"
    } else {
        return None;
    };
    Some(ConnFailure::Protocol(format!("{address} is not Iggy's TCP port, but that of {service}")))
}
