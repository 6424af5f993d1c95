//! Opens one socket to an Iggy node ([`super::connect`]) and logs in on it. The client supplies the
//! login request and judges the reply.

use std::rc::Rc;

use super::conn::{ConnState, SocketHandle};
use super::connect::{Connector, Opened};
use super::intake::Intake;
use super::stream::Stream;
use super::traffic::write_frame;
use crate::config::Credentials;
use crate::shard::client::handshake_header;
use crate::shard::event::ConnFailure;

/// Connects to `address` and logs in. The returned [`Intake`] holds any bytes that arrived after
/// the reply to the login.
pub(super) async fn open(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    address: &str,
) -> Result<Opened<Intake>, ConnFailure> {
    let cluster = &*shared.dial.cluster;
    let resolver = &*shared.dial.resolver;
    let lost = |error: std::io::Error| ConnFailure::Lost(format!("{address}: {error}"));
    let log_in = async |stream: &mut Stream, credentials: &Credentials| {
        // A gateway's block can take long to arrive on a slow link. Report its first bytes, so that
        // the client does not time out meanwhile.
        let listener = shared.clone();
        let id = socket.id;
        stream.on_arrival(move || listener.drive(|client, now| client.handle_progress(now, id)));
        let frame = shared.drive(|client, _| client.handshake(socket.id, credentials))?;
        write_frame(stream, frame).await.map_err(lost)?;
        let mut intake = Intake::default();
        loop {
            let header = intake.header(stream).await.map_err(lost)?;
            let (header, len) = handshake_header(address, &header)?;
            let body = intake.body(stream, len, |_| ()).await.map_err(lost)?;
            if shared.drive(|client, _| client.handle_handshake(socket.id, header, body.into()))? {
                return Ok(intake);
            }
        }
    };
    let needs_turn =
        &|credentials: &Credentials| shared.drive(|client, _| client.needs_turn(credentials));
    Connector { task: &socket.task, cluster, resolver, needs_turn }.open(address, log_in).await
}
