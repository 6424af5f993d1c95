//! Protocol errors ([`WireError`]) and the error codes that a server returns ([`ServerError`]).

mod names;

use std::fmt;

use names::NAMES;

/// Why nothing is written to Iggy 0.8.
pub(crate) const READ_ONLY_REASON: &str = "Iggy 0.8 and older can only be read, because they \
    confirm no offsets; write to Iggy 0.9 or newer";

/// Bytes that violate the protocol. The connection is unusable afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A length field points past the end of the frame.
    #[error("{what} is truncated: need {need} bytes, have {have}")]
    Truncated {
        /// The field or structure.
        what: &'static str,
        /// Bytes needed.
        need: usize,
        /// Bytes there.
        have: usize,
    },
    /// An invalid value in a reply, or in a request that no server would accept.
    #[error("{what}: saw {seen}, expected {expected}")]
    Invalid {
        /// The field or structure.
        what: &'static str,
        /// What was there.
        seen: String,
        /// What the protocol allows.
        expected: &'static str,
    },
}

/// An error code in `status` or in the result section of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// The server's code.
    pub code: u32,
}

impl ServerError {
    pub(crate) const UNAUTHENTICATED: u32 = 40;
    pub(crate) const UNAUTHORIZED: u32 = 41;
    pub(crate) const UNKNOWN_OUTCOME: u32 = 57;
    pub(crate) const NOT_ACCEPTED: u32 = 58;
    /// The first message of a poll exceeds its `max_bytes`.
    pub(crate) const OVER_BYTE_LIMIT: u32 = 80;
    /// The server has forgotten the reply to this request number.
    pub(crate) const TOO_OLD: u32 = 85;
    /// The partition was created anew since it was looked up.
    pub(crate) const OTHER_INCARNATION: u32 = 87;
    /// The refusal is committed, so a retry needs a new request number.
    pub(crate) const LIFECYCLE_BUSY: u32 = 88;
    pub(crate) const NOT_PRIMARY: u32 = 89;
    pub(crate) const TOO_MANY_POLLS: u32 = 90;
    pub(crate) const SIZE_BELOW_SEGMENT: u32 = 1019;
    /// A read got no answer inside the server. For a write the outcome is unknown.
    pub(crate) const SHARD_SILENT: u32 = 11001;
    pub(crate) const OTHER_SESSION: u32 = 14001;
    /// No server sends this code. It is the answer to every write on a connection to Iggy 0.8.
    pub(crate) const READ_ONLY: u32 = u32::MAX - 8;

    /// The code in words, for logs and status.
    pub fn name(self) -> &'static str {
        NAMES
            .binary_search_by_key(&self.code, |(code, _)| *code)
            .map_or("error unknown to this program", |at| NAMES[at].1)
    }

    /// Whether a retry may succeed, as opposed to a request that the server does not support.
    pub fn is_passing(self) -> bool {
        self.is_not_accepted()
            || self.is_unknown_outcome()
            || self.is_unauthenticated()
            || self.code == Self::SHARD_SILENT
    }

    /// The outcome is unknown (57): query the state before a retry.
    pub fn is_unknown_outcome(self) -> bool {
        self.code == Self::UNKNOWN_OUTCOME
    }

    /// Certainly not done, and worth trying again soon, here or at another node (58, 88, 89, 90).
    pub fn is_not_accepted(self) -> bool {
        matches!(
            self.code,
            Self::NOT_ACCEPTED | Self::LIFECYCLE_BUSY | Self::NOT_PRIMARY | Self::TOO_MANY_POLLS
        )
    }

    /// Done earlier (59) or perhaps done (85), and the reply is gone: read the state.
    pub fn is_already_applied(self) -> bool {
        matches!(self.code, 59 | Self::TOO_OLD)
    }

    /// The object to create already exists (46 user, 1012 stream, 2013 topic, 5004 group).
    pub fn is_exists(self) -> bool {
        matches!(self.code, 46 | 1012 | 2013 | 5004)
    }

    /// Stream, topic or partition is not there (20, 1009 to 1010, 2010 to 2011, 3007).
    pub fn is_not_found(self) -> bool {
        matches!(self.code, 20 | 1009 | 1010 | 2010 | 2011 | 3007)
    }

    /// The topic must be looked up again: it is missing, or its partition is another one (87).
    pub(crate) fn needs_lookup(self) -> bool {
        self.is_not_found() || self.code == Self::OTHER_INCARNATION
    }

    /// The server objects to the content of a message. No other code, and so no unknown one, is a
    /// reason to give a message up.
    pub(crate) fn is_bad_record(self) -> bool {
        matches!(self.code, 4017..=4019 | 4022 | 4024 | 4025 | 4027 | 4037..=4040 | 4101)
    }

    /// The request or its reply is too large, and a smaller one may pass (80, 4023, 4036).
    pub(crate) fn is_too_large(self) -> bool {
        matches!(self.code, Self::OVER_BYTE_LIMIT | 4023 | 4036)
    }

    /// The session is gone (30, 40, 14001): log in again.
    pub fn is_unauthenticated(self) -> bool {
        matches!(self.code, 30 | Self::UNAUTHENTICATED | Self::OTHER_SESSION)
    }

    /// The user may not do this (41).
    pub fn is_unauthorized(self) -> bool {
        self.code == Self::UNAUTHORIZED
    }

    /// The server does not know or does not take this topic option (1019, 4041, 4042).
    pub fn is_bad_option(self) -> bool {
        matches!(self.code, Self::SIZE_BELOW_SEGMENT | 4041 | 4042)
    }

    /// The server does not know this command (3, 5).
    pub fn is_unsupported(self) -> bool {
        matches!(self.code, 3 | 5)
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.code == Self::READ_ONLY {
            return f.write_str(READ_ONLY_REASON);
        }
        write!(f, "server error {} ({})", self.code, self.name())
    }
}

impl std::error::Error for ServerError {}

/// An eviction's reason in words.
pub fn eviction_words(reason: u8) -> &'static str {
    match reason {
        1 => "no session",
        2 => "release too low",
        3 => "release too high",
        4 => "invalid operation",
        5 => "invalid body",
        6 => "invalid size",
        7 => "superseded by another login with the same client id",
        9 => "invalid credentials",
        10 => "invalid personal access token",
        11 => "user inactive",
        12 => "session error",
        13 => "silent for too long",
        14 => "protocol version not accepted",
        15 => "malformed login",
        _ => "a reason unknown to this program",
    }
}

/// True when logging in again the same way cannot help (9 to 11, 14, 15).
pub fn eviction_is_final(reason: u8) -> bool {
    matches!(reason, 9..=11 | 14 | 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_one_classification() {
        let classes: [fn(ServerError) -> bool; 11] = [
            ServerError::is_unknown_outcome,
            ServerError::is_not_accepted,
            ServerError::is_already_applied,
            ServerError::is_exists,
            ServerError::needs_lookup,
            ServerError::is_bad_record,
            ServerError::is_too_large,
            ServerError::is_unauthenticated,
            ServerError::is_unauthorized,
            ServerError::is_bad_option,
            ServerError::is_unsupported,
        ];
        let mut classified = 0;
        for code in 0..20_000 {
            let hits = classes.iter().filter(|class| class(ServerError { code })).count();
            assert!(hits <= 1, "code {code} is in {hits} classes");
            assert!(hits == 0 || NAMES.iter().any(|(named, _)| *named == code), "{code}");
            classified += hits;
        }
        assert_eq!(classified, 42);
    }

    #[test]
    fn names_are_sorted_and_distinct() {
        assert!(NAMES.is_sorted_by(|a, b| a.0 < b.0));
        let names: std::collections::HashSet<_> = NAMES.iter().map(|(_, name)| name).collect();
        assert_eq!(names.len(), NAMES.len());
    }

    #[test]
    fn errors_name_the_code_and_say_it_in_words() {
        assert_eq!(ServerError { code: 2013 }.to_string(), "server error 2013 (topic exists)");
        assert!(ServerError { code: 77_777 }.to_string().contains("77777"));
    }

    #[test]
    fn only_a_login_that_cannot_succeed_is_final() {
        let last: Vec<u8> = (0..=u8::MAX).filter(|r| eviction_is_final(*r)).collect();
        assert_eq!(last, [9, 10, 11, 14, 15]);
        for reason in 1..=15 {
            assert_eq!(eviction_words(reason).contains("unknown"), reason == 8);
        }
    }
}
