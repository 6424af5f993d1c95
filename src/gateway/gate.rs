//! Decides which requests of one connection a gateway forwards to the Iggy node.
//!
//! A gateway has no credentials and authenticates nobody. Instead, it watches Iggy's replies to
//! learn whether the client has logged in. Until then the client is called a *stranger*, and may
//! send only small frames, one at a time, so that it cannot make the gateway use much memory.
//!
//! While the gateway shuts down, it completes the request that it is forwarding and starts no
//! other. Each request is therefore either answered or never reaches Iggy.

use super::codec::{Direction, Frame, FrameTracker, MAX_BLOCK_LEN};

/// The maximum size of a frame, and of an unpacked block, before Iggy has accepted a login. A login
/// request with the longest possible name and password takes about a quarter of this.
pub(crate) const MAX_STRANGER_BYTES: usize = 4096;

/// The error for a client that has not logged in, and has sent something that is only allowed after
/// a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NeedsLogin {
    #[error("a frame of {0} bytes before a login, expected at most {MAX_STRANGER_BYTES}")]
    TooLarge(usize),
    #[error("a second request before a login, while the first has no reply")]
    Pipelined,
    #[error("bytes that are not a frame of Iggy, before a login")]
    NotIggy,
}

/// Watches the requests and replies of one connection, to know whether the client has logged in and
/// whether any request still waits for its reply.
#[derive(Debug)]
pub(crate) struct RequestGate {
    requests: FrameTracker,
    replies: FrameTracker,
    /// The most recent request that was sent before a login was accepted. Each reply is compared
    /// with it, to recognize a successful login.
    last_request: Option<Frame>,
    is_logged_in: bool,
    /// The number of requests that have begun to pass, and whose reply is not complete yet.
    unanswered: u64,
}

impl RequestGate {
    pub fn new() -> RequestGate {
        RequestGate {
            requests: FrameTracker::new(Direction::Requests),
            replies: FrameTracker::new(Direction::Replies),
            last_request: None,
            is_logged_in: false,
            unanswered: 0,
        }
    }

    pub fn is_logged_in(&self) -> bool {
        self.is_logged_in
    }

    /// Whether a client that has not logged in yet waits for a reply.
    pub fn is_logging_in(&self) -> bool {
        !self.is_logged_in && self.unanswered > 0
    }

    /// The maximum unpacked size of the client's next block.
    pub fn max_block_len(&self) -> usize {
        if self.is_logged_in { MAX_BLOCK_LEN } else { MAX_STRANGER_BYTES }
    }

    /// Whether every request has received its complete reply.
    pub fn is_idle(&self) -> bool {
        self.unanswered == 0 && self.replies.is_between_frames()
    }

    /// Whether the node has sent only a part of a reply so far.
    pub fn is_within_reply(&self) -> bool {
        !self.replies.is_between_frames()
    }

    /// Examines the next bytes from the client, and returns how many of them may be forwarded to
    /// the node. That is all of them, unless `is_stopping` is set: then the bytes from the start of
    /// the next request on are withheld. Once `is_stopping` was set, it must be set in every later
    /// call.
    pub fn admit(&mut self, bytes: &[u8], is_stopping: bool) -> Result<usize, NeedsLogin> {
        let mut admitted = 0;
        while admitted < bytes.len() {
            if self.requests.is_between_frames() {
                if is_stopping {
                    break;
                }
                // A stranger may not pipeline requests. The reply to a bind, which counts as a
                // login, looks like the reply to any read. A stranger could otherwise send a read
                // and a bind with the same request number, and pass the read's reply off as a
                // successful login.
                if !self.is_logged_in && self.unanswered > 0 {
                    return Err(NeedsLogin::Pipelined);
                }
                self.unanswered += 1;
            }
            admitted += self.requests.advance(&bytes[admitted..]);
            if !self.is_logged_in {
                self.last_request = self.requests.frame();
                match self.last_request {
                    Some(Frame { size, .. }) if size > MAX_STRANGER_BYTES => {
                        return Err(NeedsLogin::TooLarge(size));
                    }
                    None if self.requests.is_lost() => return Err(NeedsLogin::NotIggy),
                    _ => {}
                }
            }
        }
        Ok(admitted)
    }

    /// Examines the next bytes from the node, to count complete replies and to notice an accepted
    /// login.
    pub fn observe_replies(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[self.replies.advance(bytes)..];
            if let Some(reply) = self.replies.frame().filter(|_| self.replies.is_between_frames()) {
                self.unanswered = self.unanswered.saturating_sub(1);
                self.is_logged_in |= self.last_request.is_some_and(|login| reply.accepts(&login));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::frame::{HEADER_LEN, OP_SEND, ReplyHeader, RequestHeader};

    macro_rules! recorded {
        ($name:literal) => {
            include_bytes!(concat!("../../tests/golden/iggy/raw_", $name, ".bin"))
        };
    }

    fn send(size: usize) -> Vec<u8> {
        let header = RequestHeader { size: size as u32, operation: OP_SEND, ..Default::default() };
        let mut frame = header.encode().to_vec();
        frame.resize(size.max(HEADER_LEN), 0);
        frame
    }

    fn logged_in() -> RequestGate {
        let mut gate = RequestGate::new();
        gate.admit(recorded!("009_c1_req_op1"), false).unwrap();
        for byte in recorded!("010_c1_rep_op1_status0") {
            assert!(!gate.is_logged_in());
            gate.observe_replies(&[*byte]);
        }
        assert!(gate.is_logged_in() && gate.is_idle());
        gate
    }

    #[test]
    fn only_an_accepted_login_admits_large_frames() {
        let large = send(MAX_STRANGER_BYTES + 1);
        assert_eq!(logged_in().admit(&large, false), Ok(large.len()));
        let answered_ping = (&recorded!("001_c1_req_nr1")[..], recorded!("002_c1_rep_op2_status0"));
        let refused_login = (&recorded!("005_c1_req_op1")[..], recorded!("006_c1_evict9"));
        for (request, reply) in [answered_ping, refused_login] {
            let mut gate = RequestGate::new();
            assert_eq!(gate.admit(request, false), Ok(request.len()));
            gate.observe_replies(reply);
            assert_eq!(gate.max_block_len(), MAX_STRANGER_BYTES);
            let refusal = gate.admit(&large[..HEADER_LEN], false);
            assert_eq!(refusal, Err(NeedsLogin::TooLarge(large.len())));
        }
    }

    #[test]
    fn a_stranger_sends_one_frame_of_iggy_at_a_time() {
        let two = [send(300), send(300)].concat();
        assert_eq!(RequestGate::new().admit(&two, false), Err(NeedsLogin::Pipelined));
        assert_eq!(RequestGate::new().admit(&send(0), false), Err(NeedsLogin::NotIggy));
        assert_eq!(logged_in().admit(&[two, send(0)].concat(), false), Ok(600 + HEADER_LEN));
    }

    #[test]
    fn a_stop_completes_the_current_request_and_begins_no_other() {
        let mut gate = logged_in();
        let two = [send(1000), send(1000)].concat();
        assert_eq!(gate.admit(&two[..400], false), Ok(400));
        assert_eq!(gate.admit(&two[400..1500], true), Ok(600));
        assert_eq!(gate.admit(&two[1500..], true), Ok(0));
        assert!(!gate.is_idle());
        gate.observe_replies(&ReplyHeader { size: 256, ..ReplyHeader::default() }.encode());
        assert!(gate.is_idle());
    }
}
