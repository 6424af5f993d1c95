//! Tries the addresses of a cluster in order, until one accepts the login.
//!
//! Every failure leads on to the next address. The reported error is the first permanent refusal
//! (wrong password, untested version), or else the last error.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::shard::event::ConnFailure;

/// The most times that the handshake is repeated at one address. There are three reasons to repeat
/// it: the old session is gone, the server speaks the other dialect, or the client id is used up.
const MAX_HANDSHAKE_REPEATS: u32 = 3;

/// How far the latest handshake has come.
#[derive(Debug, Default)]
pub(super) enum Handshake {
    #[default]
    None,
    /// The request with this number awaits its reply. A login has number 0.
    Sent(u64),
    /// The server, which has this version, has accepted the handshake.
    Accepted(String),
    /// The handshake failed, but another one may succeed at the same address.
    Repeat,
}

pub(super) struct DialAttempt {
    /// Whether the attempt may log in and so create a session. If not, it only adds a socket to the
    /// existing session.
    pub may_log_in: bool,
    /// The address that is being tried.
    pub address: Arc<str>,
    pub handshake: Handshake,
    untried: VecDeque<Arc<str>>,
    repeats: u32,
    error: Option<ConnFailure>,
}

impl DialAttempt {
    pub fn new(address: Arc<str>, untried: VecDeque<Arc<str>>, may_log_in: bool) -> DialAttempt {
        DialAttempt {
            may_log_in,
            address,
            handshake: Handshake::None,
            untried,
            repeats: 0,
            error: None,
        }
    }

    /// Chooses the address for the next try after a failure. If none is left, returns the error to
    /// report.
    pub fn handle_failure(&mut self, error: ConnFailure) -> Result<(), ConnFailure> {
        let handshake = std::mem::take(&mut self.handshake);
        if matches!(handshake, Handshake::Repeat) && self.repeats < MAX_HANDSHAKE_REPEATS {
            self.repeats += 1;
            return Ok(());
        }
        let error = self.error.take().filter(ConnFailure::is_refusal).unwrap_or(error);
        let Some(address) = self.untried.pop_front() else { return Err(error) };
        self.address = address;
        self.repeats = 0;
        self.error = Some(error);
        Ok(())
    }
}
