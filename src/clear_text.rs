//! Decides to which addresses a password or a token may travel without TLS.
//!
//! The reader of the configuration gives each client a [`CredentialGuard`], and applies it to the
//! literal addresses. The client applies it to the addresses of a host name, before it connects.
//! A listener has a guard too, and applies it to both ends of each connection that it accepts.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// The code by which an operator accepts the risk.
pub(crate) const CODE: &str = "clear_text_credentials";

/// The harm, as a clause.
pub(crate) const HARM: &str = "the credentials would travel in clear text to an address that is \
                               neither loopback nor private, so anyone on the path could read them";

/// The addresses to which a client may connect, or over which a listener takes credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum CredentialGuard {
    /// The client has TLS or no credentials, or the operator has accepted the risk.
    #[default]
    AnyAddress,
    /// The client sends credentials in clear text.
    PrivateOnly {
        /// The remedy, and then the line that accepts the risk.
        advice: String,
    },
}

/// A connection that was not made, because it would have exposed the credentials.
#[derive(Debug)]
pub(crate) struct ClearTextRefusal {
    address: IpAddr,
    pub advice: String,
}

impl fmt::Display for ClearTextRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HARM} ({}); {}", self.address, self.advice)
    }
}

impl std::error::Error for ClearTextRefusal {}

impl CredentialGuard {
    /// Judges all addresses of one host. A single public one is enough for a refusal, because a
    /// client moves on to it when the others are down.
    pub fn check(&self, addresses: &[SocketAddr]) -> Result<(), ClearTextRefusal> {
        addresses.iter().try_for_each(|address| self.check_ip(address.ip()))
    }

    /// Judges `host` or `host:port` if the host is an IP address. A name passes.
    pub fn check_literal(&self, text: &str) -> Result<(), ClearTextRefusal> {
        let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
        match with_port.or_else(|_| text.trim_matches(['[', ']']).parse::<IpAddr>()) {
            Ok(address) => self.check_ip(address),
            Err(_) => Ok(()),
        }
    }

    fn check_ip(&self, address: IpAddr) -> Result<(), ClearTextRefusal> {
        match self {
            CredentialGuard::PrivateOnly { advice } if !is_private(address) => {
                Err(ClearTextRefusal { address, advice: advice.clone() })
            }
            _ => Ok(()),
        }
    }
}

/// Whether the internet does not route to this address. A connection to the unspecified address
/// reaches this machine.
fn is_private(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_in_private_network = match address {
        IpAddr::V4(address) => {
            // 100.64.0.0/10 belongs to carrier-grade NAT, and is also used by VPNs.
            let is_shared = matches!(address.octets(), [100, 64..=127, _, _]);
            address.is_private() || address.is_link_local() || is_shared
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    };
    is_in_private_network || address.is_loopback() || address.is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard() -> CredentialGuard {
        CredentialGuard::PrivateOnly { advice: "use TLS".to_owned() }
    }

    #[test]
    fn only_loopback_and_private_addresses_get_credentials_in_clear_text() {
        let private = "127.0.0.2 10.1.2.3:1 172.16.0.1 172.31.0.1 192.168.0.1 169.254.0.1 \
                       100.64.0.1 100.127.0.1 0.0.0.0 [::1] fc00::1 [fd00::1]:1 fe80::1 \
                       ::ffff:10.0.0.1 name.invalid:1";
        for text in private.split(' ') {
            assert!(guard().check_literal(text).is_ok(), "{text}");
        }
        let public = "192.0.2.1 198.51.100.1:1 172.32.0.1 100.63.0.1 100.128.0.1 198.18.0.1 \
                      2001:db8::1 [2001:db8::1] [2001:db8::1]:1 ::ffff:192.0.2.1";
        for text in public.split(' ') {
            assert!(guard().check_literal(text).is_err(), "{text}");
            assert!(CredentialGuard::AnyAddress.check_literal(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn one_public_address_of_a_name_is_enough_for_a_refusal() {
        let found: [SocketAddr; 2] = ["10.0.0.1:1", "192.0.2.1:1"].map(|it| it.parse().unwrap());
        assert!(guard().check(&found[..1]).is_ok());
        let refusal = guard().check(&found).unwrap_err().to_string();
        assert!(refusal.ends_with("(192.0.2.1); use TLS"), "{refusal}");
    }
}
