//! Classifies a failed request: when to retry it, and whether the circuit breaker counts it.

use std::fmt;

use crate::batch::TopicName;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::Right;
use crate::sabotage::Sabotage;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server refused with this code.
    Refused(u32),
    /// No reply in time. The outcome of a send is unknown.
    TimedOut,
    /// The connection ended before the reply. The outcome of a send is unknown.
    Lost,
    /// The answer is too large or does not decode.
    Malformed(String),
}

/// When to try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Again {
    /// At once, on a connection that is up.
    Now,
    /// After a short pause: a leader is being elected, or a partition is not ready.
    Soon,
    /// After a new topic lookup, with exponential back-off.
    Looked,
    /// With exponential back-off.
    Later,
}

impl Failure {
    /// Whether the destination's breaker counts this failure. A lost connection or leader is not
    /// the destination's fault.
    pub fn counts(&self) -> bool {
        match self {
            Failure::Refused(code) => !ServerError { code: *code }.is_passing(),
            Failure::TimedOut | Failure::Malformed(_) => true,
            Failure::Lost => Sabotage::BreakerCountsDisconnects.is_on(),
        }
    }

    /// Whether the user lacks a grant for the request.
    pub(crate) fn is_denied(&self) -> bool {
        *self == Failure::Refused(ServerError::UNAUTHORIZED)
    }

    /// The failure of a request that needs `right` on a topic, with the remedy if one is known.
    pub(crate) fn describe(&self, right: Right, name: &TopicName) -> String {
        match self {
            _ if self.is_denied() => right.lacking(&name.stream, &name.topic),
            Failure::Refused(ServerError::SIZE_BELOW_SEGMENT) => format!(
                "{self}; in topic_defaults, set segment_size (1MiB at least) to max_topic_size or \
                 less, and reload the daemon"
            ),
            _ => self.to_string(),
        }
    }

    /// When to retry. A send is always retried, with the same message ids.
    pub fn again(&self) -> Again {
        match self {
            Failure::Lost => Again::Now,
            Failure::Refused(code) if (ServerError { code: *code }).needs_lookup() => Again::Looked,
            _ if self.counts() => Again::Later,
            _ => Again::Soon,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Refused(code) => ServerError { code: *code }.fmt(f),
            Failure::TimedOut => f.write_str("no answer in time"),
            Failure::Lost => f.write_str("the connection was lost"),
            Failure::Malformed(why) => f.write_str(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_destinations_own_failures_count() {
        for failure in [Failure::TimedOut, Failure::Malformed("x".into()), Failure::Refused(41)] {
            assert!(failure.counts(), "{failure}");
            assert_eq!(failure.again(), Again::Later, "{failure}");
        }
        assert_eq!(Failure::Refused(77_777).again(), Again::Later);
        for code in [57, 58, 40, 88, 89, 90, 11001, 14001] {
            let failure = Failure::Refused(code);
            assert!(!failure.counts(), "{failure}");
            assert_eq!(failure.again(), Again::Soon, "{failure}");
        }
        assert!(!Failure::Lost.counts());
        assert_eq!(Failure::Lost.again(), Again::Now);
        for code in [20, 87, 1009, 2010, 3007] {
            assert_eq!(Failure::Refused(code).again(), Again::Looked);
        }
    }
}
