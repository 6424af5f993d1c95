//! Replaces a guide's addresses and directories by the test's own, and refuses all others.

use std::collections::BTreeMap;
use std::path::PathBuf;

use regex::{Captures, Regex};

/// The keys of a configuration that name an address. A name without a port needs no colon there.
const ADDRESS_KEYS: [&str; 9] = [
    "address",
    "addresses",
    "gateway",
    "listen",
    "connection",
    "connection_string",
    "mapping_url",
    "url",
    "broker_url",
];
/// A URL's host, an IP address, a host with a port, or a host in a Postgres connection string.
const ADDRESS: &str = r"(?x) (?<lead> ://(?:[^/@\s]*@)? )? (?<address>
    \d+(?:\.\d+){3}(?::\d+)? | \[[0-9a-f]*:[0-9a-f:]*\](?::\d+)? | [a-zA-Z][\w.-]*:\d+ )
    | :// | \bhost=";
/// The second and third node in a list of addresses. One server stands for the whole cluster.
const FURTHER_NODES: &str = r#", "10\.\d\.0\.[23]:8090""#;
/// A path from the root, at the start of a word.
const SYSTEM_PATH: &str = r#"(?m)(?<lead>^|[\s"'=>(]|file:|unix:)(?<path>/\w[\w./-]*)"#;
/// The calls of these programs that use no address outside the configuration and the block.
const CALL: &str =
    r"(?m)(?:^|[|;&(])\s*(?:tidegate|openssl|mosquitto_pub) +(?<command>(?:config )?\S+)";
const COMMANDS: [&str; 22] = [
    "abandon-batch",
    "check",
    "config convert",
    "cutover",
    "failback",
    "gateway",
    "migrate",
    "plan",
    "reload",
    "reroute",
    "resume",
    "route",
    "run",
    "snapshot",
    "state",
    "status",
    "tail",
    "verify",
    "dgst",
    "rand",
    "req",
    "-L",
];

pub struct Places {
    /// From an address in the guides to one that the test holds.
    pub addresses: BTreeMap<&'static str, String>,
    /// Stands for `/`.
    pub root: PathBuf,
}

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a pattern")
}

impl Places {
    /// A block as the test runs it, or the part of it that could leave the test's own places.
    pub fn localize(&self, text: &str) -> Result<String, String> {
        let mut foreign = None;
        let text = regex(FURTHER_NODES).replace_all(text, "");
        let text = regex(ADDRESS).replace_all(&text, |found: &Captures<'_>| {
            let lead = found.name("lead").map_or("", |it| it.as_str());
            let own = found.name("address").and_then(|it| self.addresses.get(it.as_str()));
            if own.is_none() {
                foreign = Some(found[0].to_owned());
            }
            format!("{lead}{}", own.map_or("", String::as_str))
        });
        let call = regex(CALL);
        let unknown = call.captures_iter(&text).find(|it| !COMMANDS.contains(&&it["command"]));
        if let Some(refused) = foreign.or(unknown.map(|call| call[0].to_owned())) {
            return Err(refused);
        }
        let path = regex(SYSTEM_PATH);
        let inside = format!("${{lead}}{}${{path}}", self.root.display());
        // In a configuration `path` is that of a URL.
        let rooted = |line: &str| match line.starts_with("path = ") {
            true => line.to_owned(),
            false => path.replace_all(line, inside.as_str()).into_owned(),
        };
        Ok(text.split_inclusive('\n').map(rooted).collect())
    }

    /// The first address in a localized configuration that is not the test's own.
    pub fn foreign_in(&self, key: &str, value: &toml::Value) -> Option<String> {
        match value {
            toml::Value::Table(table) => table.iter().find_map(|(k, v)| self.foreign_in(k, v)),
            toml::Value::Array(items) => items.iter().find_map(|it| self.foreign_in(key, it)),
            toml::Value::String(text) if ADDRESS_KEYS.contains(&key) => {
                let rest = text.split_once("://").map_or(text.as_str(), |it| it.1);
                let hosts = rest.split('/').next()?.rsplit('@').next()?;
                let is_own =
                    hosts.split(',').all(|host| self.addresses.values().any(|own| own == host));
                (!is_own || text.contains(['?', '$'])).then(|| text.clone())
            }
            _ => None,
        }
    }

    /// A `.curlrc` that sends every connection but those to the test's own addresses to `closed`.
    pub fn curlrc(&self, closed: &str) -> String {
        let own = self.addresses.values().map(|own| format!("connect-to = \"{own}:{own}\"\n"));
        own.chain([format!("connect-to = \"::{closed}\"\n")]).collect()
    }
}

/// Only compares text, and runs nothing.
#[test]
fn only_the_tests_own_places_pass() {
    let addresses = [("db.invalid:5432", "127.0.0.1:1".to_owned())].into();
    let places = Places { addresses, root: "/r".into() };
    let local = places.localize("cat /etc/a > b/c\nx = \"p://u@db.invalid:5432/d ${file:/e}\"\n");
    assert_eq!(
        local.as_deref(),
        Ok("cat /r/etc/a > b/c\nx = \"p://u@127.0.0.1:1/d ${file:/r/e}\"\n")
    );
    for text in [
        "curl http://other.invalid/",
        "curl db.invalid:54321",
        "curl 192.0.2.1",
        "curl http://[2001:db8::1]:80",
        "true && tidegate loopback",
        "openssl s_client",
        "tidegate config init",
        "mosquitto_pub -t a",
        "SET primary_conninfo = 'host=other.invalid'",
    ] {
        assert!(places.localize(text).is_err(), "{text}");
    }
    for (text, is_own) in [
        ("a.addresses = ['127.0.0.1:1']", true),
        ("a.connection = 'p://u@127.0.0.1:1/d'", true),
        ("a.addresses = ['127.0.0.1:1', 'other.invalid']", false),
        ("a.broker_url = 'm://127.0.0.1:1'", true),
        ("a.url = 'other.invalid'", false),
        ("a.connection = 'p://u@127.0.0.1:1,other.invalid/d'", false),
        ("a.connection = 'dbname=d'", false),
        ("a.connection = 'p://u@127.0.0.1:1/d?host=other.invalid'", false),
    ] {
        let config = toml::Value::Table(text.parse().expect("TOML"));
        assert_eq!(places.foreign_in("", &config).is_none(), is_own, "{text}");
    }
}
