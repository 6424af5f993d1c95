//! Reads the keys of a webhook source that configure its listening socket, such as the address, TLS
//! and timeouts. Several sources can share one address, so it also checks that they agree on these
//! keys and do not conflict with each other or with the admin interface.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::config::reader::{Document, Section, short, words};
use crate::config::sources::LocatedRouted;
use crate::config::{AdminPlan, Listen};

const LISTEN_EXPECTED: &str = "an address and a port, such as \"127.0.0.1:8100\" or \"[::]:8100\"";
const MAX_CONNECTIONS: u32 = 65_536;
const MIN_HEADER_BYTES: u64 = 1 << 10;
const MAX_HEADER_BYTES: u64 = 256 << 10;

/// One listening socket. All sources with its address have the same settings.
#[derive(Clone, Debug)]
pub(crate) struct ListenerPlan {
    pub address: ListenAddress,
    pub tls: Option<TlsFiles>,
    pub max_connections: usize,
    /// The limit of the request line and the headers together.
    pub max_header_bytes: usize,
    /// The limit for the TLS handshake, and for the headers of each request.
    pub header_timeout: Duration,
    /// How long a connection stays open between two requests.
    pub idle_timeout: Duration,
}

/// The value of `listen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ListenAddress {
    Ip(SocketAddr),
    /// A host name in lower case, which is resolved at the start, and a port.
    Name(String, u16),
}

/// The PEM files of a TLS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    /// The server's certificate, followed by its chain.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

impl ListenAddress {
    fn parse(text: &str) -> Option<ListenAddress> {
        if let Ok(address) = text.parse() {
            return Some(ListenAddress::Ip(address));
        }
        let (host, port) = text.rsplit_once(':')?;
        let host = host.to_ascii_lowercase();
        let port = port.parse().ok()?;
        if host == "localhost" {
            return Some(ListenAddress::Ip((Ipv4Addr::LOCALHOST, port).into()));
        }
        let is_name = host.contains(|c: char| c.is_ascii_alphabetic())
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        is_name.then_some(ListenAddress::Name(host, port))
    }

    /// Whether the kernel refuses to bind both. `[::]` includes the IPv4 addresses.
    fn overlaps(&self, other: &ListenAddress) -> bool {
        let (ListenAddress::Ip(one), ListenAddress::Ip(other)) = (self, other) else {
            return false;
        };
        let includes = |outer: &SocketAddr, inner: &SocketAddr| {
            let outer = outer.ip().to_canonical();
            let inner = inner.ip().to_canonical();
            outer == inner || outer.is_unspecified() && (outer.is_ipv6() || inner.is_ipv4())
        };
        one.port() == other.port()
            && one.port() != 0
            && (includes(one, other) || includes(other, one))
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Ip(address) => address.fmt(f),
            ListenAddress::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl ListenerPlan {
    /// The first key in which two plans differ.
    pub fn difference(&self, other: &ListenerPlan) -> Option<&'static str> {
        let keys = [
            ("tls", self.tls != other.tls),
            ("max_connections", self.max_connections != other.max_connections),
            ("max_header_bytes", self.max_header_bytes != other.max_header_bytes),
            ("header_timeout", self.header_timeout != other.header_timeout),
            ("idle_timeout", self.idle_timeout != other.idle_timeout),
        ];
        keys.into_iter().find_map(|(key, differs)| differs.then_some(key))
    }
}

pub(super) fn read(section: &Section<'_>) -> Option<ListenerPlan> {
    let header_bytes = section.size_in("max_header_bytes", MIN_HEADER_BYTES..=MAX_HEADER_BYTES);
    Some(ListenerPlan {
        tls: section.table("tls").and_then(|table| read_tls(&table)),
        max_connections: section.count_or("max_connections", MAX_CONNECTIONS, 1024) as usize,
        max_header_bytes: section.bytes_or("max_header_bytes", header_bytes, 16 << 10) as usize,
        header_timeout: section.interval_or("header_timeout", Duration::from_secs(5)),
        idle_timeout: section.interval_or("idle_timeout", Duration::from_secs(75)),
        address: read_address(section)?,
    })
}

fn read_address(section: &Section<'_>) -> Option<ListenAddress> {
    section.require("listen", LISTEN_EXPECTED, "add listen")?;
    let text = section.text("listen")?;
    let address = ListenAddress::parse(&text.value);
    if address.is_none() {
        let advice = "write host:port without a scheme or a path, and an IPv6 address in brackets";
        section.fail("listen", words(format!("{:?}", short(&text.shown)), LISTEN_EXPECTED, advice));
    }
    address
}

pub(in crate::config) fn read_tls(table: &Section<'_>) -> Option<TlsFiles> {
    table.refuse_unknown("listener_tls");
    let [cert_file, key_file] = ["cert_file", "key_file"].map(|key| {
        let expected = "the path of a PEM file";
        table.require(key, expected, &format!("add {key} = \"/path\""))?;
        let path = table.text(key)?.value;
        // Errors show the path, so it must not be the key itself.
        if path.is_empty() || path.contains(char::is_control) || path.contains("-----BEGIN") {
            let advice = "name the file; ${file:…} would give its content";
            table.fail(key, words("a value that is not a path", expected, advice));
            return None;
        }
        Some(PathBuf::from(path))
    });
    Some(TlsFiles { cert_file: cert_file?, key_file: key_file? })
}

/// Refuses sources that cannot listen beside each other, or beside the admin interface.
pub(in crate::config) fn check_sharing(
    doc: &Document<'_>,
    routed: &[LocatedRouted],
    admin: Option<&AdminPlan>,
) {
    let sources = routed.iter().filter_map(|source| Some((source, source.plan.http()?)));
    for (index, (source, plan)) in sources.clone().enumerate() {
        let address = &plan.listener.address;
        let fail = |key: &str, said| doc.fail(source.at, format!("{}.{key}", source.path), said);
        if let Some(AdminPlan { listen: Listen::Tcp(admin), .. }) = admin
            && address.overlaps(&ListenAddress::Ip(*admin))
        {
            let seen = format!("\"{address}\" is taken by the admin interface on \"{admin}\"");
            fail("listen", words(seen, "a port of its own", "choose another port"));
        }
        let conflict = sources.clone().take(index).find_map(|(first, other)| {
            let first = format!("{} on line {}", first.path, doc.line_of(first.at));
            let theirs = &other.listener.address;
            if address != theirs {
                let seen = format!("\"{address}\" overlaps \"{theirs}\" of {first}");
                let advice = "write the same address to share the listener, or choose another port";
                let said = words(seen, "the same address or another port", advice);
                return address.overlaps(theirs).then_some(("listen", said));
            }
            let ids: BTreeSet<_> = other.endpoints.active.iter().map(|it| it.id.expose()).collect();
            if plan.endpoints.active.iter().any(|it| ids.contains(it.id.expose())) {
                let seen = format!("{first} has the same endpoint_id on \"{address}\"");
                let said = words(seen, "each id once on a listener", "remove one of the entries");
                return Some(("endpoints", said));
            }
            if plan.path.is_some() && plan.path == other.path {
                let seen = format!("{first} has the same path on \"{address}\"");
                let expected = "a path of its own for each source of a listener";
                return Some(("path", words(seen, expected, "change one of the paths")));
            }
            let key = plan.listener.difference(&other.listener)?;
            let seen = format!("{first} shares \"{address}\" and has another {key}");
            let expected = format!("the same {key} in every source of a listener");
            Some((key, words(seen, expected, "set it in both, or choose another port")))
        });
        if let Some((key, said)) = conflict {
            fail(key, said);
        }
    }
}
