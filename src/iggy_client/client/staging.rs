//! Writes a send without its last byte, and that byte on command.
//!
//! A server cannot execute a frame that it has not received whole. Any further byte on the socket
//! would complete the frame, so another request ends the client instead of being written. A staged
//! send times out like any other, which bounds the time for which the server holds it.

use super::{Client, ClientOutput, ClientPhase, SocketId};
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::encode::Outgoing;
use crate::time::Millis;

/// What becomes of the last byte of a request.
#[derive(Default)]
pub(super) enum LastByte {
    #[default]
    Written,
    /// That of the next request is to be withheld.
    ToWithhold,
    /// This output writes it.
    Withheld(Box<ClientOutput>),
}

impl LastByte {
    /// Returns the output that writes `frame`, or `None` if a staged send blocks the socket.
    pub fn write(
        &mut self,
        socket: SocketId,
        number: u64,
        mut frame: Outgoing,
    ) -> Option<ClientOutput> {
        match self {
            LastByte::Written => {}
            LastByte::ToWithhold => {
                let frame = split_off_last_byte(&mut frame)?;
                *self = LastByte::Withheld(ClientOutput::Write { socket, number, frame }.into());
            }
            LastByte::Withheld(_) => return None,
        }
        Some(ClientOutput::Write { socket, number, frame })
    }
}

fn split_off_last_byte(frame: &mut Outgoing) -> Option<Outgoing> {
    let mut parts = [&mut frame.head].into_iter().chain(&mut frame.tail).chain(&mut frame.more);
    let last = parts.rfind(|part| !part.is_empty())?;
    Some(Outgoing { head: last.split_off(last.len() - 1), tail: None, more: Vec::new() })
}

impl Client {
    /// Whether sends may be staged. A client of 0.10 repeats and redirects its sends by itself, and
    /// a gateway's link is compressed in blocks and not limited by the server's window.
    pub(super) fn can_stage(&self) -> bool {
        self.dialect() == Dialect::V09 && self.socket_pool.cluster.access.gateways.is_empty()
    }

    /// See [`crate::shard::event::Output::StageNextSend`].
    pub fn stage_next_send(&mut self, now: Millis) {
        if self.can_stage() && matches!(self.socket_pool.last_byte, LastByte::Written) {
            self.socket_pool.last_byte = LastByte::ToWithhold;
        } else {
            self.close(now);
        }
    }

    /// Writes the last byte of the staged send, unless the client is ending.
    pub fn complete_send(&mut self) {
        if let ClientPhase::Direct(_) = self.phase
            && let LastByte::Withheld(write) = std::mem::take(&mut self.socket_pool.last_byte)
        {
            self.socket_pool.outputs.push_back(*write);
        }
    }
}
