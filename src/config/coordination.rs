//! Reads the `[coordination]` table, which makes the daemon a member of a group of daemons that
//! share their sources. The table names the group and says how to reach the etcd that coordinates
//! it.

use std::path::PathBuf;
use std::time::Duration;

use super::access::{self, TlsPlan};
use super::clusters::{address_problem, is_cluster_key};
use super::reader::{ExpandedText, Section, short, words};
use super::risk::{AcceptedRisks, refuse_public_literals};
use super::secret::{Secrets, credential_problem};
use super::value::show_duration;
use super::{Config, SourcePlan};
use crate::clear_text::CredentialGuard;
use crate::secret::Secret;

const IDENTITY_KEYS: [&str; 2] = ["cert_file", "key_file"];

const MAX_ENDPOINTS: usize = 16;
const URL_EXAMPLE: &str = "a URL such as \"http://10.0.0.1:2379\" or \"https://etcd.example:2379\"";
const DEFAULT_LEASE: Duration = Duration::from_secs(10);
/// The shortest lease that etcd grants with its default election timeout.
const MIN_LEASE: Duration = Duration::from_secs(2);
const MAX_LEASE: Duration = Duration::from_secs(300);

/// `[coordination]`.
#[derive(Clone, Debug)]
pub(crate) struct CoordinationPlan {
    /// `http://host:port` or `https://host:port`, tried in order. Never empty.
    pub endpoints: Vec<String>,
    pub group: String,
    /// Whole seconds.
    pub lease: Duration,
    /// The name of this daemon in status. `None`: the host name.
    pub member: Option<String>,
    pub login: Option<EtcdLogin>,
    /// `None` for `http://`.
    pub tls: Option<ClientTls>,
    pub guard: CredentialGuard,
}

/// A `tls` table that may name a client certificate.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientTls {
    pub server: TlsPlan,
    /// The PEM files of the client's certificate chain and of its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// A user of etcd.
#[derive(Clone, Debug)]
pub(crate) struct EtcdLogin {
    pub username: String,
    /// The password with its references.
    written: Secret,
    /// The password when the configuration was read. `None` if it was read without credentials.
    first: Option<Secret>,
}

impl CoordinationPlan {
    /// What every key of the group begins with.
    pub fn prefix(&self) -> String {
        format!("/tidegate/{}/", self.group)
    }
}

impl EtcdLogin {
    /// The password as it is now, or as it was at first if its file has become unusable. An error
    /// shows nothing of it.
    pub fn password(&self, secrets: &dyn Secrets) -> Result<Secret, String> {
        let now = access::expanded(self.written.expose(), secrets).and_then(|password| {
            credential_problem(password.expose()).map_or(Ok(password), |it| Err(it.to_owned()))
        });
        now.or_else(|why| self.first.clone().ok_or(format!("coordination.password: {why}")))
    }
}

impl Config {
    /// What the members of a group compare before they share a source. It is empty without
    /// `[coordination]`, and for a configuration that was read without credentials.
    pub fn source_digest(&self, source: &str) -> String {
        self.settings.public_digests.get(source).cloned().unwrap_or_default()
    }

    /// Whether a group shares the source. Webhook and file sources run on every daemon.
    pub fn is_shared(&self, source: &str) -> bool {
        let is_local = |it: &SourcePlan| !it.capabilities().can_be_shared;
        self.coordination.is_some()
            && !self.routed.iter().any(|it| is_local(&it.source) && *it.delivery.key == *source)
    }
}

pub(super) fn read(root: &Section<'_>) -> Option<CoordinationPlan> {
    let section = root.table("coordination")?;
    section.refuse_unknown("coordination");
    let endpoints = read_endpoints(&section);
    let group = section
        .require("group", "the name of the group", "add group = \"NAME\", the same on each daemon")
        .and_then(|()| read_name(&section, "group"));
    let member = read_name(&section, "member");
    let lease = read_lease(&section);
    let login = read_login(&section);
    let tls = section.table("tls").map(|table| read_tls(&table, "coordination_tls"));
    let risks = AcceptedRisks::read(&section);
    let endpoints = endpoints?;
    let is_https = endpoints.iter().any(|url| url.starts_with("https:"));
    if tls.is_some() && !is_https {
        let advice = "write https:// in etcd, or remove the table";
        section.fail("tls", words("a tls table next to http://", "https:// URLs", advice));
    }
    let tls = is_https.then(|| tls.unwrap_or_default());
    let remedy = "enable TLS in etcd, and write its URLs with https://";
    let guard = risks.credential_guard(login.is_some() && !is_https, remedy, &section);
    let hosts = Vec::from_iter(endpoints.iter().filter_map(|url| url.strip_prefix("http://")));
    refuse_public_literals(&section, "etcd", &guard, &hosts);
    Some(CoordinationPlan { endpoints, group: group?, lease, member, login, tls, guard })
}

fn read_endpoints(section: &Section<'_>) -> Option<Vec<String>> {
    let expected = format!("1 to {MAX_ENDPOINTS} URLs");
    let example = "write etcd = [\"http://10.0.0.1:2379\"]";
    section.require("etcd", &expected, example)?;
    let texts = section.texts("etcd", example)?;
    if texts.is_empty() || texts.len() > MAX_ENDPOINTS {
        let seen = format!("{} usable URLs", texts.len());
        section.fail("etcd", words(seen, expected, "list the client URLs of etcd's members"));
        return None;
    }
    let read = |(at, text): &(usize, ExpandedText)| {
        let refuse = |(seen, advice): (String, &str)| {
            section.fail_at(*at, "etcd", words(seen, URL_EXAMPLE, advice));
        };
        endpoint(text).map_err(refuse).ok()
    };
    // Collected first, so that every wrong URL is reported.
    let urls: Vec<Option<String>> = texts.iter().map(read).collect();
    let urls: Vec<String> = urls.into_iter().collect::<Option<_>>()?;
    let secure = urls.iter().filter(|url| url.starts_with("https:")).count();
    if secure != 0 && secure != urls.len() {
        let advice = "use https:// for all, so that a failover cannot turn TLS off";
        section.fail("etcd", words("both http:// and https://", "one scheme", advice));
        return None;
    }
    Some(urls)
}

/// `scheme://host:port`, or what was seen and what to do.
fn endpoint(text: &ExpandedText) -> Result<String, (String, &'static str)> {
    if text.value.contains('@') {
        let advice = "leave out user and password here; they are keys of their own";
        return Err(("a URL with '@' in it".to_owned(), advice));
    }
    let refuse = |problem: &str| {
        let seen = format!("{:?} {problem}", short(&text.shown));
        Err((seen, "write the scheme, the host and the client port"))
    };
    let url = text.value.strip_suffix('/').unwrap_or(&text.value).to_ascii_lowercase();
    let Some(("http" | "https", address)) = url.split_once("://") else {
        return refuse("does not begin with http:// or https://");
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    if !address.chars().all(is_plain) {
        return refuse("has more than a host and a port");
    }
    let has_port = |(host, _): (&str, &str)| host.ends_with(']') || !host.contains([':', '[']);
    if !address.rsplit_once(':').is_some_and(has_port) {
        return refuse("has no port (etcd's is usually 2379)");
    }
    match address_problem(address) {
        Some(problem) => refuse(problem),
        None => Ok(url),
    }
}

fn read_name(section: &Section<'_>, key: &str) -> Option<String> {
    let text = section.text(key)?;
    if !is_cluster_key(&text.value) {
        let seen = format!("{:?}", short(&text.shown));
        let expected = "1 to 64 letters, digits, '_', '-' or '.'";
        section.fail(key, words(seen, expected, "choose such a name"));
    }
    Some(text.value)
}

fn read_lease(section: &Section<'_>) -> Duration {
    let lease = section.duration_or("lease", DEFAULT_LEASE);
    if lease.subsec_nanos() != 0 || !(MIN_LEASE..=MAX_LEASE).contains(&lease) {
        let [seen, low, high] = [lease, MIN_LEASE, MAX_LEASE].map(show_duration);
        let expected = format!("whole seconds from {low} to {high}");
        section.fail("lease", words(seen, expected, "choose such a time, or remove the key"));
    }
    lease
}

fn read_login(section: &Section<'_>) -> Option<EtcdLogin> {
    let username = section.text("username");
    let password = section.credential("password");
    if section.has("username") {
        let advice = "add password = \"${env:NAME}\" or \"${file:/path}\"";
        section.require("password", "the password of username", advice);
    } else if section.has("password") {
        section.require("username", "the user that has this password", "add username");
    }
    let username = username?.value;
    if credential_problem(&username).is_some() || username.contains(char::is_control) {
        let expected = "1 to 255 bytes without control characters";
        section.fail("username", words("not a user name", expected, "correct the name"));
    }
    let written = section.value("password")?.get_ref().as_str()?.into();
    Some(EtcdLogin { username, written, first: section.credentials().and(password) })
}

/// `described` names the table in `keys.toml`.
pub(super) fn read_tls(table: &Section<'_>, described: &str) -> ClientTls {
    table.refuse_unknown(described);
    let has_identity = IDENTITY_KEYS.iter().any(|key| table.has(key));
    let [certificate, key] = IDENTITY_KEYS.map(|key| {
        let expected = "the path of a PEM file";
        if has_identity {
            table.require(key, expected, "set both cert_file and key_file, or neither")?;
        }
        let path = table.text(key)?.value;
        // Errors show the path, so it must not be the key itself.
        if path.is_empty() || path.contains("-----BEGIN ") {
            table.fail(key, words("not a path", expected, "name the file, without ${file:…}"));
        }
        Some(PathBuf::from(path))
    });
    ClientTls { server: access::read_tls_table(table), identity: certificate.zip(key) }
}

#[cfg(test)]
mod tests;
