//! The order in which addresses are tried until one accepts a handshake.
//!
//! Every failure leads on to the next address. The reported error is the first permanent refusal
//! (wrong password, untested version), or else the last error.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::shard::event::ConnFailure;

/// How often a handshake is repeated at one address: after a refused bind, in another dialect, and
/// with a new client id.
const MOST_REPEATS: u32 = 3;

/// How far the latest handshake has come.
#[derive(Debug, Default)]
pub(super) enum Handshake {
    #[default]
    None,
    /// With the request's number, which is 0 for a login.
    Sent(u64),
    /// With the server's version.
    Accepted(String),
    /// Another one may succeed at the same address.
    Repeat,
}

pub(super) struct Dial {
    /// The dial may create a session. Otherwise it adds a socket to the one that exists.
    pub may_log_in: bool,
    /// The address that is being tried.
    pub address: Arc<str>,
    pub handshake: Handshake,
    untried: VecDeque<Arc<str>>,
    repeats: u32,
    error: Option<ConnFailure>,
}

impl Dial {
    pub fn new(address: Arc<str>, untried: VecDeque<Arc<str>>, may_log_in: bool) -> Dial {
        Dial { may_log_in, address, handshake: Handshake::None, untried, repeats: 0, error: None }
    }

    /// Chooses the address for the next socket, or returns the error of the whole dial.
    pub fn handle_failure(&mut self, error: ConnFailure) -> Result<(), ConnFailure> {
        let handshake = std::mem::take(&mut self.handshake);
        if matches!(handshake, Handshake::Repeat) && self.repeats < MOST_REPEATS {
            self.repeats += 1;
            return Ok(());
        }
        let error = self.error.take().filter(ConnFailure::is_refusal).unwrap_or(error);
        let Some(address) = self.untried.pop_front() else { return Err(error) };
        (self.address, self.repeats, self.error) = (address, 0, Some(error));
        Ok(())
    }
}
