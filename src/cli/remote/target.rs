//! Finds the address of the admin interface and its token, from flags, file and environment.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use http::Uri;

use super::Error;
use super::tls::Trusted;
use crate::config::{self, Listen, Secrets, SystemSecrets};
use crate::secret::Secret;

/// Holds the token if neither `--token-file` nor the configuration supplies it.
pub(super) const TOKEN_VARIABLE: &str = "TIDEGATE_ADMIN_TOKEN";
const ADDRESS_FORMS: &str = "expected HOST:PORT, an http:// or https:// URL, or unix:/path";

/// The flags that name a daemon.
#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    /// The daemon's configuration file, of which only the admin table is read
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The daemon's admin address, in place of --config: HOST:PORT, a URL or unix:/path
    #[arg(long, value_name = "ADDRESS", conflicts_with = "config")]
    pub admin: Option<String>,
    /// A file with the admin token; default: the configured token, or else $TIDEGATE_ADMIN_TOKEN
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<String>,
    /// A PEM file with the CA of the daemon's certificate; HOST:PORT then means HTTPS
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
}

/// Where the admin interface listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AdminAddress {
    /// Without a final slash.
    Url(String),
    Unix(PathBuf),
}

/// A daemon to talk to.
#[derive(Debug)]
pub(super) struct DaemonTarget {
    pub address: AdminAddress,
    pub trusted: Trusted,
    /// The token and its origin, or why there is none. Reads on loopback need no token.
    pub token: Result<(Secret, String), String>,
}

impl TargetArgs {
    pub fn resolve(&self) -> Result<DaemonTarget, Error> {
        let (address, trusted, configured) = match (&self.config, &self.admin) {
            (Some(path), _) => from_config(path)?,
            (None, admin) => {
                let text = admin.as_deref().unwrap_or_default();
                let address = AdminAddress::parse_with(text, self.ca_file.is_some());
                let address = address.map_err(|why| Error::usage(format!("--admin {why}")))?;
                (address, Trusted::Host(None), Err("none is given".to_owned()))
            }
        };
        let token = match (&self.token_file, configured) {
            (Some(path), _) => {
                let origin = format!("--token-file {path:?}");
                let text = SystemSecrets.file(path);
                let text = text.map_err(|error| Error::usage(format!("{origin} {error}")))?;
                Ok(checked(text, origin).map_err(Error::usage)?)
            }
            (None, Ok(token)) => Ok((token, "[admin] of the configuration".to_owned())),
            (None, Err(why)) => match SystemSecrets.env(TOKEN_VARIABLE) {
                Ok(text) => checked(text, TOKEN_VARIABLE.to_owned()),
                Err(_) => Err(why),
            },
        };
        let trusted = self.ca_file.clone().map_or(trusted, Trusted::Authorities);
        Ok(DaemonTarget { address, trusted, token })
    }
}

impl DaemonTarget {
    /// Another daemon with the same token, at an address that the operator has given.
    pub fn member(&self, address: &str) -> Result<DaemonTarget, Error> {
        let address = AdminAddress::parse_with(address, self.address.is_tls());
        let address = address.map_err(|why| Error::usage(format!("--member {why}")))?;
        let trusted = match self.trusted.clone() {
            Trusted::Certificate(chain) => Trusted::Host(Some(chain)),
            other => other,
        };
        Ok(DaemonTarget { address, trusted, token: self.token.clone() })
    }
}

fn from_config(path: &Path) -> Result<(AdminAddress, Trusted, Result<Secret, String>), Error> {
    let file = config::iggy_connectors::unmarked(path).unwrap_or(path).display();
    let Some(access) = config::read_admin_access(path).map_err(Error::Config)? else {
        return Err(Error::usage(format!(
            "{file} has no [admin], so its daemon has no admin interface; add [admin] with \
             listen = \"127.0.0.1:8099\" and restart the daemon"
        )));
    };
    let address = match access.listen {
        Listen::Unix(path) => AdminAddress::Unix(path),
        Listen::Tcp(address) if address.port() == 0 => {
            return Err(Error::usage(format!(
                "{file} lets the system choose the admin port; pass the address from the \
                 daemon's log to --admin"
            )));
        }
        Listen::Tcp(address) => AdminAddress::tcp(address),
    };
    let token = match access.token {
        Ok(token) => token.ok_or_else(|| {
            format!("{file} has no token in [admin] (the daemon reads it at its start)")
        }),
        Err(why) => Err(format!("that of {file} is not available: {why}")),
    };
    Ok(match access.tls {
        Some(files) => (address.with_tls(), Trusted::Certificate(files.cert_file), token),
        None => (address, Trusted::Host(None), token),
    })
}

/// A token without its final line break.
fn checked(text: String, origin: String) -> Result<(Secret, String), String> {
    let text = Secret::from(text);
    let token = text.expose().trim_end_matches(['\r', '\n']);
    match config::credential_problem(token) {
        Some(problem) => Err(format!("{origin} holds {problem}, not 1 to 255 bytes on one line")),
        None => Ok((token.into(), origin)),
    }
}

impl AdminAddress {
    pub fn is_tls(&self) -> bool {
        matches!(self, AdminAddress::Url(url) if !url.to_ascii_lowercase().starts_with("http:"))
    }

    fn with_tls(self) -> AdminAddress {
        match self {
            AdminAddress::Url(url) => AdminAddress::Url(url.replacen("http:", "https:", 1)),
            unix => unix,
        }
    }

    /// An address without a scheme is one of HTTPS if `prefers_tls`.
    fn parse_with(text: &str, prefers_tls: bool) -> Result<AdminAddress, String> {
        let address = AdminAddress::parse(text)?;
        Ok(if prefers_tls && !text.contains("://") { address.with_tls() } else { address })
    }

    /// The error does not quote `text`, which may hold a password.
    fn parse(text: &str) -> Result<AdminAddress, String> {
        let path = text.strip_prefix("unix:").or(text.starts_with('/').then_some(text));
        if let Some(path) = path.filter(|path| !path.is_empty()) {
            return Ok(AdminAddress::Unix(path.into()));
        }
        if let Ok(address) = text.parse() {
            return Ok(AdminAddress::tcp(address));
        }
        if text.contains('@') {
            return Err("has a user or password; pass the token with --token-file".to_owned());
        }
        let has_scheme = text.contains("://");
        let url = if has_scheme { text.to_owned() } else { format!("http://{text}") };
        let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
            let (Some(host), Some(authority)) = (uri.host(), uri.authority()) else { return false };
            let has_default_port = has_scheme && authority.as_str() == host;
            matches!(uri.scheme_str(), Some("http" | "https"))
                && !host.is_empty()
                && (has_default_port || uri.port_u16().is_some())
        });
        match is_valid && !url.contains(['?', '#']) {
            true => Ok(AdminAddress::Url(url.trim_end_matches('/').to_owned())),
            false => Err(format!("is not an address; {ADDRESS_FORMS}")),
        }
    }

    /// A wildcard address is reached over loopback.
    fn tcp(mut address: SocketAddr) -> AdminAddress {
        match address.ip().to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        AdminAddress::Url(format!("http://{address}"))
    }
}

/// The address that `--admin` makes of `text`, as messages show it. The fuzz target calls it.
#[cfg(any(test, feature = "fuzz"))]
pub fn parse_admin_address(text: &str) -> Result<String, String> {
    AdminAddress::parse(text).map(|address| address.to_string())
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AdminAddress::Url(url) => f.write_str(url),
            AdminAddress::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Only compares text, and connects to nothing.
    #[test]
    fn an_address_is_a_host_and_port_a_url_or_a_socket() {
        for (text, shown) in [
            ("127.0.0.1:81", "http://127.0.0.1:81"),
            ("0.0.0.0:81", "http://127.0.0.1:81"),
            ("[::]:81", "http://[::1]:81"),
            ("gate.invalid:81", "http://gate.invalid:81"),
            ("https://gate.invalid/east/", "https://gate.invalid/east"),
            ("unix:/run/a b", "unix:/run/a b"),
            ("/run/a", "unix:/run/a"),
        ] {
            assert_eq!(AdminAddress::parse(text).map(|it| it.to_string()).as_deref(), Ok(shown));
        }
        for text in [
            "",
            "81",
            ":81",
            "unix:",
            "gate.invalid",
            "http://gate.invalid:99999",
            "ftp://gate.invalid:81",
            "http://gate.invalid/?token=hunter2",
            "http://me:hunter2@gate.invalid",
        ] {
            assert!(!AdminAddress::parse(text).expect_err(text).contains("hunter2"));
        }
    }

    #[test]
    fn a_member_without_a_scheme_is_called_with_tls_if_its_daemon_is() {
        for (own, member, shown) in [
            ("https://a.invalid", "b.invalid:81", "https://b.invalid:81"),
            ("https://a.invalid", "http://b.invalid", "http://b.invalid"),
            ("a.invalid:81", "b.invalid:81", "http://b.invalid:81"),
        ] {
            let address = AdminAddress::parse(own).unwrap();
            let trusted = Trusted::Certificate("c".into());
            let target = DaemonTarget { address, trusted, token: Err(String::new()) };
            let member = target.member(member).ok().unwrap();
            assert_eq!(member.address.to_string(), shown);
            assert!(matches!(member.trusted, Trusted::Host(Some(_))));
        }
    }

    proptest! {
        #[test]
        fn an_address_reads_back(text in "(http://|unix:)?[a-c0-9:/.@ \\[\\]]{0,12}") {
            if let Ok(address) = AdminAddress::parse(&text) {
                prop_assert_eq!(AdminAddress::parse(&address.to_string()), Ok(address));
            }
        }
    }
}
