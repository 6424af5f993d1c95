//! Reads the `[admin]` table: the address of the daemon's HTTP admin interface, its bearer token
//! and its TLS certificate. A command that calls the daemon can read this table alone, so it needs
//! none of the sources' secrets.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::error::ConfigErrors;
use super::http::listener::{self, TlsFiles};
use super::plan::AdminPlan;
use super::reader::{Document, Section, short, words};
use super::risk::guard_listener;
use crate::secret::Secret;

const LISTEN_EXPECTED: &str =
    "a loopback address and port, such as \"127.0.0.1:8099\", or \"unix:/path\"";
/// `sockaddr_un` holds a path of at most 108 bytes.
pub(crate) const LONGEST_SOCKET_PATH: usize = 100;

/// `listen` of `[admin]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listen {
    /// Address and port.
    Tcp(SocketAddr),
    /// Path of a Unix socket, 0600.
    Unix(PathBuf),
}

impl Listen {
    /// Whether only local clients can connect.
    pub fn is_local(&self) -> bool {
        match self {
            Listen::Tcp(address) => address.ip().to_canonical().is_loopback(),
            Listen::Unix(_) => true,
        }
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Listen::Tcp(address) => address.fmt(f),
            Listen::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// The bearer token of the admin interface. Only its digest is kept.
#[derive(Clone, PartialEq, Eq)]
pub struct AdminToken([u8; 32]);

impl AdminToken {
    /// Hashes `token`.
    pub fn new(token: &str) -> AdminToken {
        AdminToken(Sha256::digest(token.as_bytes()).into())
    }

    /// Whether `shown` is the token. Digests are compared in constant time, so timing reveals
    /// neither a matching prefix nor the token's length.
    pub fn matches(&self, shown: &str) -> bool {
        self.0.ct_eq(Sha256::digest(shown.as_bytes()).as_slice()).into()
    }
}

impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("token (hidden)")
    }
}

/// How a client reaches the admin interface of a configuration.
#[derive(Debug)]
pub(crate) struct AdminAccess {
    pub listen: Listen,
    pub tls: Option<TlsFiles>,
    /// The configured token, if any, or why this process cannot read it.
    pub token: Result<Option<Secret>, String>,
}

/// Reads `[admin]` alone, so that a client needs none of the secrets of the sources.
pub(super) fn read_access(doc: &Document<'_>) -> Result<Option<AdminAccess>, ConfigErrors> {
    let table = super::parse_toml(doc)?;
    let section = doc.root(&table).table("admin");
    let listen = section.as_ref().and_then(read_listen);
    let tls = read_tls(&doc.root(&table), listen.as_ref());
    if doc.has_findings() {
        return Err(doc.take_errors());
    }
    let Some((section, listen)) = section.zip(listen) else { return Ok(None) };
    let token = section.credential(if section.has("token") { "token" } else { "api_key" });
    let token = doc.take_errors().findings().first().map_or(Ok(token), |it| Err(it.seen.clone()));
    Ok(Some(AdminAccess { listen, tls, token }))
}

pub(super) fn read_admin(root: &Section<'_>) -> Option<AdminPlan> {
    let section = root.table("admin")?;
    section.refuse_unknown("admin");
    let listen = read_listen(&section);
    let tls = read_tls(root, listen.as_ref());
    let token = section.credential("token");
    if section.has("token") && token.is_none() {
        return None;
    }
    let token = token.map(|token| AdminToken::new(token.expose()));
    let listen = listen?;
    if !listen.is_local() && token.is_none() && !section.has("api_key") {
        section.fail(
            "listen",
            words(
                format!("{:?} is reachable from other machines", listen.to_string()),
                LISTEN_EXPECTED,
                "listen on loopback, or set token: then every request must carry it",
            ),
        );
        return None;
    }
    let guard = guard_listener(&section, &listen.to_string(), !section.has("tls"));
    Some(AdminPlan { listen, token, tls, guard })
}

/// `[admin.tls]`.
fn read_tls(root: &Section<'_>, listen: Option<&Listen>) -> Option<TlsFiles> {
    let admin = root.peek_table("admin")?;
    let files = listener::read_tls(&admin.table("tls")?);
    if let Some(Listen::Unix(_)) = listen {
        let advice = "remove tls; only the daemon's user can open the socket";
        admin.fail("tls", words("tls on a Unix socket", "an address and a port in listen", advice));
    }
    files
}

/// A random token for the admin interface of a new configuration.
pub(crate) fn new_admin_token() -> Result<String, String> {
    let random = ring::rand::generate::<[u8; 24]>(&ring::rand::SystemRandom::new());
    let bytes = random.map_err(|_| "the system gives no random bytes for the admin token")?;
    Ok(base64::Engine::encode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, bytes.expose()))
}

fn read_listen(section: &Section<'_>) -> Option<Listen> {
    let advice = "add listen, or remove [admin] to run without it";
    section.require("listen", LISTEN_EXPECTED, advice)?;
    let text = section.text("listen")?;
    let seen = format!("{:?}", short(&text.shown));
    if let Some(path) = text.value.strip_prefix("unix:") {
        if path.starts_with('/') && path.len() <= LONGEST_SOCKET_PATH && !path.contains('\0') {
            return Some(Listen::Unix(PathBuf::from(path)));
        }
        let advice = "write unix: and an absolute path of at most 100 bytes";
        section.fail("listen", words(seen, LISTEN_EXPECTED, advice));
        return None;
    }
    match text.value.parse::<SocketAddr>() {
        Ok(listen) => Some(Listen::Tcp(listen)),
        Err(_) => {
            let advice = "write an IP address and a port; for localhost write 127.0.0.1";
            section.fail("listen", words(seen, LISTEN_EXPECTED, advice));
            None
        }
    }
}
