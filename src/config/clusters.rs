//! Reads the `[clusters.<key>]` tables, which give the addresses and credentials of each Iggy
//! cluster. It also normalizes addresses, so that two spellings of one address compare equal.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use super::access::{self, AccessPlan, LoginPlan};
use super::connection_string::{self, ConnectionString, TlsWishes};
use super::describe::Used;
use super::error::ConfigErrors;
use super::plan::{ClusterPlan, Credentials};
use super::reader::{Document, Section, short, words};
use super::risk::{AcceptedRisks, refuse_public_literals};
use crate::clear_text::CredentialGuard;
use crate::secret::Secret;

/// The clusters of a configuration file, valid or not.
pub(super) struct DeclaredClusters {
    /// A cluster with errors has a key but no plan, so references to it are not reported as
    /// missing.
    by_key: BTreeMap<Arc<str>, Option<Arc<ClusterPlan>>>,
}

impl DeclaredClusters {
    pub fn keys(&self) -> Vec<&str> {
        self.by_key.keys().map(AsRef::as_ref).collect()
    }

    /// The outer `None` means no such cluster, and the inner `None` a cluster with errors.
    pub fn find(&self, key: &str) -> Option<Option<&Arc<ClusterPlan>>> {
        self.by_key.get(key).map(Option::as_ref)
    }

    pub fn usable(&self) -> impl Iterator<Item = &Arc<ClusterPlan>> {
        self.by_key.values().flatten()
    }

    pub fn plans(self) -> BTreeMap<Arc<str>, Arc<ClusterPlan>> {
        self.by_key.into_iter().filter_map(|(key, plan)| Some((key, plan?))).collect()
    }
}

pub(super) fn read(root: &Section<'_>) -> DeclaredClusters {
    let mut by_key = BTreeMap::new();
    if let Some(section) = root.table("clusters") {
        for (key, cluster) in section.tables() {
            cluster.refuse_unknown("cluster");
            by_key.insert(Arc::from(key), read_cluster(key, &cluster).map(Arc::new));
        }
    }
    DeclaredClusters { by_key }
}

/// Reads one cluster with its credentials, and no other part of the file.
pub(super) fn read_one(doc: &Document<'_>, key: &str) -> Result<Option<ClusterPlan>, ConfigErrors> {
    let table = super::parse_toml(doc)?;
    let section = doc.root(&table).table("clusters").and_then(|clusters| clusters.table(key));
    let cluster = section.and_then(|section| read_cluster(key, &section));
    if doc.has_findings() { Err(doc.take_errors()) } else { Ok(cluster) }
}

/// Whether two spellings name one address.
pub fn same_address(left: &str, right: &str) -> bool {
    left == right || canonical_address(left) == canonical_address(right)
}

/// Iggy's TCP port.
const DEFAULT_PORT: u16 = 8090;

/// `host:port` for a host without a port. Anything else stays as it is, and so does `::1:8090`,
/// which can be an IPv6 address with or without a port.
pub(crate) fn with_default_port(address: &str) -> String {
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let is_port = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    match address.rsplit_once(':') {
        None if !is_port(address) => format!("{address}:{DEFAULT_PORT}"),
        Some(_) if address.ends_with(']') => format!("{address}:{DEFAULT_PORT}"),
        Some((host, last)) if is_ipv6(address) && !(is_ipv6(host) && is_port(last)) => {
            format!("[{address}]:{DEFAULT_PORT}")
        }
        _ => address.to_owned(),
    }
}

/// Normalizes an address, so that different spellings compare equal.
pub(super) fn canonical_address(address: &str) -> String {
    let address = with_default_port(address);
    let Some((host, port)) = address.rsplit_once(':') else { return address.to_lowercase() };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_lowercase();
    let host = host.strip_suffix('.').unwrap_or(&host);
    let port = port.parse::<u16>().unwrap_or_default();
    match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        // Other addresses of 127.0.0.0/8 can be servers of their own.
        Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)) | Ok(IpAddr::V6(Ipv6Addr::LOCALHOST)) => {
            format!("localhost:{port}")
        }
        Ok(ip) => format!("{ip}:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// With one address, only that server's queue has to drain. Several addresses mean a cluster, which
/// may also change its leader meanwhile.
const SETTLE_SINGLE: Duration = Duration::from_secs(2);
const SETTLE_SEVERAL: Duration = Duration::from_secs(10);

/// How long a request of a lost connection may still be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settle {
    /// Applies unless the server reports several nodes. Default 2 s for one address, 10 s for
    /// several.
    pub configured: Duration,
    /// Applies if the server reports several nodes. Default 10 s.
    pub several: Duration,
}

impl Settle {
    /// The same time for any number of nodes.
    pub fn always(time: Duration) -> Settle {
        Settle { configured: time, several: time }
    }

    /// The settle time. `several` is true if the server reports more than one node.
    pub fn among(self, several: bool) -> Duration {
        if several { self.several } else { self.configured }
    }
}

fn usual_settle(addresses: usize) -> Duration {
    if addresses == 1 { SETTLE_SINGLE } else { SETTLE_SEVERAL }
}

const ADDRESS_EXAMPLE: &str = "\"host:port\", such as \"10.0.0.1:8090\"";
/// The most addresses of one cluster.
const MOST_ADDRESSES: usize = 64;

fn read_cluster(key: &str, section: &Section<'_>) -> Option<ClusterPlan> {
    let named = is_cluster_key(key);
    if !named {
        section.fail_here(words(
            "not a usable cluster name",
            "1 to 64 letters, digits, '_', '-' or '.'",
            "rename the table and its use in from and to",
        ));
    }
    let (addresses, credentials, wishes) = if section.has("connection_string") {
        match read_connection_string(key, section) {
            Some(it) => (Some(vec![it.address]), Some(it.credentials), it.tls),
            None => Default::default(),
        }
    } else {
        (read_addresses(section), read_credentials(section), TlsWishes::default())
    };
    let tls = access::read_tls(section, wishes.clone());
    let connect_timeout = section.interval_or("connect_timeout", Duration::from_secs(5));
    let request_timeout = section.interval_or("request_timeout", Duration::from_secs(10));
    let settle = section.interval("settle");
    let allow_untested_server = section.boolean_or("allow_untested_server", false);
    let congestion_control = access::read_congestion_control(section);
    let gateways = read_gateways(section);
    let guard = read_guard(section, tls.is_some(), addresses.as_deref(), &gateways);
    let addresses = addresses?;
    let settle = Settle {
        configured: settle.unwrap_or(usual_settle(addresses.len())),
        several: settle.unwrap_or(SETTLE_SEVERAL),
    };
    if settle.configured == settle.several {
        section.record_default("settle", settle.configured);
    } else {
        let note = "longer for a mirror if the server reports several nodes";
        section.record("settle", Used::Implied(settle.configured.into(), note));
    }
    let mut plan = ClusterPlan {
        key: key.into(),
        addresses,
        credentials: credentials?,
        connect_timeout,
        request_timeout,
        settle,
        allow_untested_server,
        access: AccessPlan { tls, login: None, congestion_control, gateways, guard },
    };
    plan.access.login = LoginPlan::of(section, &plan, wishes);
    named.then_some(plan)
}

/// Judges the addresses that the daemon dials itself. A gateway judges the hop to its nodes.
fn read_guard(
    section: &Section<'_>,
    has_tls: bool,
    addresses: Option<&[String]>,
    gateways: &[String],
) -> CredentialGuard {
    let server = if gateways.is_empty() { "server" } else { "gateway" };
    let setting = match section.has("connection_string") {
        true => "tls=true to the connection string",
        false => "the cluster's tls table",
    };
    let remedy = format!("enable TLS on the {server}, and add {setting}");
    let guard = AcceptedRisks::read(section).credential_guard(!has_tls, &remedy, section);
    let keys = ["gateway", "connection_string", "addresses"];
    let key = keys.into_iter().find(|key| section.has(key)).unwrap_or("address");
    let dialled = if gateways.is_empty() { addresses.unwrap_or_default() } else { gateways };
    refuse_public_literals(section, key, &guard, dialled);
    guard
}

fn read_connection_string(cluster: &str, section: &Section<'_>) -> Option<ConnectionString> {
    const KEY: &str = "connection_string";
    let replaced = ["address", "addresses", "username", "password", "token"];
    for key in replaced.into_iter().filter(|key| section.has(key)) {
        let advice = format!("remove {key}, or write the cluster without {KEY}");
        section.fail(key, words(format!("{key} next to {KEY}"), "one of them", advice));
    }
    let has_references = |text: &str| text.contains("${");
    let written = section.value(KEY)?.get_ref().as_str();
    if section.credentials().is_none() && written.is_some_and(has_references) {
        // Whoever reads without credentials connects to nothing.
        let address = format!("{cluster}.invalid:{DEFAULT_PORT}");
        let tls = TlsWishes::default();
        let credentials = Credentials::Token("not read".into());
        return Some(ConnectionString { address, credentials, tls });
    }
    // Both forms are wiped on every way out.
    let text = section.text(KEY)?;
    let value = Secret::from(text.value);
    let _shown = Secret::from(text.shown);
    connection_string::parse(value.expose()).map_err(|said| section.fail(KEY, said)).ok()
}

pub(super) fn is_cluster_key(key: &str) -> bool {
    (1..=64).contains(&key.len())
        && key.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'))
}

fn read_addresses(section: &Section<'_>) -> Option<Vec<String>> {
    let several = section.texts("addresses", "write addresses = [\"host:port\", \"host:port\"]");
    let single = section.text("address");
    match (section.has("address"), section.has("addresses")) {
        (true, true) => {
            let advice = "keep addresses and remove address";
            section.fail("address", words("both address and addresses", "one of them", advice));
            None
        }
        (false, false) => {
            let advice = "add address = \"host:port\"; Iggy's TCP port is 8090 by default";
            section.fail("address", words("the key is missing", ADDRESS_EXAMPLE, advice));
            None
        }
        (true, false) => {
            let text = single?;
            let address = with_default_port(&text.value);
            section.record("address", Used::Value(address.as_str().into()));
            check_address(section, "address", &text.value, &text.shown).then(|| vec![address])
        }
        (false, true) => {
            let texts = several?;
            if texts.is_empty() || texts.len() > MOST_ADDRESSES {
                let seen = format!("{} usable addresses", texts.len());
                let expected = format!("1 to {MOST_ADDRESSES} addresses");
                section.fail("addresses", words(seen, expected, "list the servers"));
                return None;
            }
            let good = texts.iter().fold(true, |good, (_, text)| {
                check_address(section, "addresses", &text.value, &text.shown) && good
            });
            let all: Vec<_> = texts.iter().map(|(_, it)| with_default_port(&it.value)).collect();
            section.record("addresses", Used::Value(all.clone().into()));
            good.then_some(all)
        }
    }
}

/// The most gateways of one cluster.
const MOST_GATEWAYS: usize = 16;

fn read_gateways(section: &Section<'_>) -> Vec<String> {
    const KEY: &str = "gateway";
    const EXAMPLE: &str = "write gateway = \"10.0.0.9:8091\", or a list of such addresses";
    let texts = if section.is_text(KEY) {
        Vec::from_iter(section.text(KEY))
    } else {
        let Some(texts) = section.texts(KEY, EXAMPLE) else { return Vec::new() };
        if texts.is_empty() || texts.len() > MOST_GATEWAYS {
            let seen = format!("{} usable addresses", texts.len());
            let advice = "list the gateways, or remove the key to connect to the nodes directly";
            section.fail(KEY, words(seen, format!("1 to {MOST_GATEWAYS} addresses"), advice));
        }
        texts.into_iter().map(|(_, text)| text).collect()
    };
    for text in &texts {
        // Iggy's port would be the wrong default.
        let is_valid = check_address(section, KEY, &text.value, &text.shown);
        if is_valid && with_default_port(&text.value) != text.value {
            let seen = format!("{:?} has no port", short(&text.shown));
            section.fail(KEY, words(seen, "the host and port of the gateway's --listen", EXAMPLE));
        }
    }
    texts.into_iter().map(|text| text.value).collect()
}

fn check_address(section: &Section<'_>, key: &str, address: &str, shown: &str) -> bool {
    // An address with an '@' may contain a password and is not shown.
    let (seen, advice) = if address.contains('@') {
        let advice = "leave out user and password here; they are keys of their own, or part of \
                      connection_string";
        ("an address with '@' in it".to_owned(), advice)
    } else if address.contains("://") {
        (format!("{:?}", short(shown)), "leave out the scheme before the host")
    } else if let Some(problem) = address_problem(address) {
        (format!("{:?} {problem}", short(shown)), "write the server's host and TCP port")
    } else {
        return true;
    };
    section.fail(key, words(seen, ADDRESS_EXAMPLE, advice));
    false
}

pub(crate) fn address_problem(address: &str) -> Option<&'static str> {
    let address = with_default_port(address);
    let Some((host, port)) = address.rsplit_once(':') else {
        return Some("has no host");
    };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if host.is_empty() {
        Some("has no host")
    } else if host.len() > 255 || host.chars().any(|c| c.is_whitespace() || c.is_control()) {
        Some("has blanks or control characters in it, or is too long")
    } else if bracketed.is_some_and(|host| host.parse::<Ipv6Addr>().is_err()) {
        Some("has no IPv6 address between its brackets")
    } else if bracketed.is_none() && host.contains([':', '[', ']', '/']) {
        Some("has no host before its port (an IPv6 address needs brackets)")
    } else if !port.bytes().all(|b| b.is_ascii_digit()) || !port.parse().is_ok_and(|p: u16| p > 0) {
        Some("has no port from 1 to 65535")
    } else {
        None
    }
}

fn read_credentials(section: &Section<'_>) -> Option<Credentials> {
    let expected = "either username and password, or token";
    let username = section.text("username");
    let password = section.credential("password");
    let token = section.credential("token");
    let has = |key| section.has(key);
    match (has("username"), has("password"), has("token")) {
        (true, true, false) => {
            let username = username?.value;
            if username.is_empty() || username.len() > 255 || username.contains(char::is_control) {
                let expected = "1 to 255 bytes without control characters";
                section.fail("username", words("not a user name", expected, "correct the name"));
                return None;
            }
            Some(Credentials::Password { username, password: password? })
        }
        (false, false, true) => Some(Credentials::Token(token?)),
        (true, false, false) => {
            let advice = "add password = \"${env:NAME}\" or \"${file:/path}\"";
            section.fail("password", words("username without password", expected, advice));
            None
        }
        (false, true, false) => {
            let advice = "add username";
            section.fail("username", words("password without username", expected, advice));
            None
        }
        (false, false, false) => {
            let advice = "add username and password = \"${env:NAME}\", or token";
            section.fail("username", words("no credentials", expected, advice));
            None
        }
        (_, _, true) => {
            let advice = "keep one of the two forms";
            section.fail("token", words("token next to a user", expected, advice));
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SystemSecrets};

    #[test]
    fn spellings_of_one_address_are_equal() {
        for (left, right) in [
            ("localhost:8090", "127.0.0.1:8090"),
            ("[::1]:8090", "LOCALHOST:8090"),
            ("[::ffff:10.0.0.1]:80", "10.0.0.1:80"),
            ("East.Example:8090", "east.example.:08090"),
            ("East.Example", "east.example:8090"),
            ("::1", "127.0.0.1:8090"),
            ("[2001:db8::1]", "[2001:db8::1]:8090"),
            ("2001:db8::1", "[2001:db8::1]:8090"),
            ("[2001:db8:0::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(canonical_address(left), canonical_address(right), "{left} {right}");
        }
        for (left, right) in [("a:1", "a:2"), ("a", "a:1"), ("127.0.0.1:1", "127.0.0.2:1")] {
            assert_ne!(canonical_address(left), canonical_address(right));
        }
    }

    #[test]
    fn a_gateway_is_one_address_or_a_list_and_needs_its_port() {
        let read = |value: &str| {
            let text = format!(
                "[daemon]\nstate_dir = '/s'\n[clusters.c]\naddress = 'n'\ntoken = 't'\n\
                 gateway = {value}\n[sources.x]\nkind = 'random'\nto = 'c'\nstream = 's'\n\
                 topic = 't'\n"
            );
            let config = Config::parse(&text, "t.toml", &SystemSecrets);
            config
                .map(|config| config.clusters["c"].access.gateways.clone())
                .map_err(|all| all.to_string())
        };
        assert_eq!(read("'g:1'").unwrap(), ["g:1"]);
        assert_eq!(read("['h:2', '[::1]:1']").unwrap(), ["h:2", "[::1]:1"]);
        let too_many = format!("{:?}", ["g:1"; MOST_GATEWAYS + 1]);
        for (value, seen) in [
            ("'g'", "has no port"),
            ("['g:1', 'tcp://g:1']", "leave out the scheme"),
            ("''", "\"\""),
            ("[]", "0 usable addresses"),
            (&too_many, "17 usable addresses"),
            ("8091", "write gateway ="),
        ] {
            let errors = read(value).unwrap_err();
            assert!(errors.contains("gateway") && errors.contains(seen), "{value}: {errors}");
        }
    }

    #[test]
    fn addresses_are_host_and_port() {
        for good in
            ["10.0.0.1:8090", "iggy.internal:1", "[::1]:8090", "localhost:65535", "host", "::1"]
        {
            assert_eq!(address_problem(good), None, "{good}");
        }
        for bad in [
            "",
            "8090",
            "a b",
            "a/b",
            "[x]",
            ":8090",
            "host:",
            "host:0",
            "host:65536",
            "host:+1",
            "a b:1",
        ] {
            assert!(address_problem(bad).is_some(), "{bad}");
        }
        for bad in ["::1:8090", "[::1:8090", "[nothing]:8090", "host/path:1"] {
            assert!(address_problem(bad).is_some(), "{bad}");
        }
    }
}
