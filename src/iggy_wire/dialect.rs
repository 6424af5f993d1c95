//! The versions of Iggy's protocol that this program speaks. They are called dialects, and named
//! after the server versions.

use std::fmt;

/// A protocol version as a login carries it: major, minor and patch in ten bits each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Protocol(pub u32);

/// The layouts and rules of one server release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Like 0.8, but it closes the connection on a newer login, and has never been run.
    V07,
    /// A protocol without a number, which [`super::v08`] translates into that of 0.9.
    V08,
    /// Protocol 0.11.0.
    #[default]
    V09,
    /// Protocol 0.12.2, see [`super::v010`].
    V010,
}

impl Dialect {
    /// Whether its requests and replies are translated. Such a server can only be read.
    pub fn is_translated(self) -> bool {
        matches!(self, Dialect::V07 | Dialect::V08)
    }

    /// The protocol in which the client encodes its requests.
    pub fn protocol(self) -> Protocol {
        match self {
            Dialect::V07 | Dialect::V08 | Dialect::V09 => {
                Protocol(iggy_binary_protocol::IGGY_PROTOCOL_VERSION)
            }
            Dialect::V010 => Protocol(super::v010::request::PROTOCOL),
        }
    }

    /// Where the records begin in the body of a poll's reply.
    pub fn records_at(self) -> usize {
        match self {
            Dialect::V07 | Dialect::V08 | Dialect::V09 => 16,
            Dialect::V010 => 40,
        }
    }

    /// The newest dialect among the protocols that a server accepts.
    pub fn within(oldest: Protocol, newest: Protocol) -> Option<Dialect> {
        let is_accepted = |dialect: &Dialect| (oldest..=newest).contains(&dialect.protocol());
        [Dialect::V010, Dialect::V09].into_iter().find(is_accepted)
    }

    /// The dialect of a server that has accepted the login of Iggy 0.8, if it can be read.
    pub fn of_old_server(server_version: &str) -> Option<Dialect> {
        match server_version.starts_with("0.7.") {
            true => Some(Dialect::V07),
            false => Some(Dialect::V08).filter(|dialect| dialect.is_tested(server_version)),
        }
    }

    /// Whether this server version belongs to the release. Other builds have changed layouts
    /// without changing the protocol's number.
    pub fn is_tested(self, server_version: &str) -> bool {
        server_version.starts_with(match self {
            Dialect::V07 => return false,
            Dialect::V08 => "0.8.",
            Dialect::V09 => "0.9.",
            Dialect::V010 => "0.10.",
        })
    }
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Dialect::V07 => "Iggy 0.7",
            Dialect::V08 => "Iggy 0.8",
            Dialect::V09 => "Iggy 0.9",
            Dialect::V010 => "Iggy 0.10",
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
