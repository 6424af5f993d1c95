//! The Iggy releases that the broker can imitate. Each has its own version of the protocol.

use std::fmt;

/// A release of the Iggy server. Each has a protocol of its own and refuses the other's login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ServerVersion {
    /// Protocol 0.11.0
    #[default]
    #[value(name = "0.9")]
    V0_9,
    /// Protocol 0.12.2
    #[value(name = "0.10")]
    V0_10,
    /// The protocol before those, of which the broker serves only the reads
    #[value(skip)]
    V0_8,
}

impl ServerVersion {
    /// The version string of the login reply.
    pub(super) fn release(self) -> String {
        format!("{self}.0")
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ServerVersion::V0_8 => "0.8",
            ServerVersion::V0_9 => "0.9",
            ServerVersion::V0_10 => "0.10",
        })
    }
}
