//! The two versions of Iggy's protocol that this program speaks. They are called dialects, and
//! named after the server versions 0.9 and 0.10.

use std::fmt;

/// A protocol version as a login carries it: major, minor and patch in ten bits each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Protocol(pub u32);

/// The layouts and rules of one server release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Protocol 0.11.0.
    #[default]
    V09,
    /// Protocol 0.12.2, see [`super::v010`].
    V010,
}

impl Dialect {
    pub fn protocol(self) -> Protocol {
        match self {
            Dialect::V09 => Protocol(iggy_binary_protocol::IGGY_PROTOCOL_VERSION),
            Dialect::V010 => Protocol(super::v010::request::PROTOCOL),
        }
    }

    /// Where the records begin in the body of a poll's reply.
    pub fn records_at(self) -> usize {
        match self {
            Dialect::V09 => 16,
            Dialect::V010 => 40,
        }
    }

    /// The newest dialect among the protocols that a server accepts.
    pub fn within(oldest: Protocol, newest: Protocol) -> Option<Dialect> {
        let is_accepted = |dialect: &Dialect| (oldest..=newest).contains(&dialect.protocol());
        [Dialect::V010, Dialect::V09].into_iter().find(is_accepted)
    }

    /// Whether this server version belongs to the release. Other builds have changed layouts
    /// without changing the protocol's number.
    pub fn is_tested(self, server_version: &str) -> bool {
        server_version.starts_with(match self {
            Dialect::V09 => "0.9.",
            Dialect::V010 => "0.10.",
        })
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0 >> 20, self.0 >> 10 & 0x3ff, self.0 & 0x3ff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_protocols_are_spoken() {
        let within = |oldest, newest| Dialect::within(Protocol(oldest), Protocol(newest));
        assert_eq!(within(0x2c00, 0x2c00), Some(Dialect::V09));
        assert_eq!(within(0x3002, 0x3002), Some(Dialect::V010));
        assert_eq!(within(0x2c00, 0x3400), Some(Dialect::V010));
        for other in [0, 0x2c01, 0x3000, 0x3001, 0x3003] {
            assert_eq!(within(other, other), None, "{}", Protocol(other));
        }
        assert_eq!(Dialect::V09.protocol().to_string(), "0.11.0");
        assert_eq!(Dialect::V010.protocol().to_string(), "0.12.2");
    }
}
