//! How a cluster is reached: TLS, gateways, congestion control, and the origin of the credentials.
//!
//! References such as `${file:/path}` are kept as they were written, so that the driver can read
//! the file again and pick up a rotated password or certificate.

use std::path::PathBuf;

use rustls::pki_types::ServerName;

use super::clusters::same_address;
use super::connection_string::{self, TlsWishes};
use super::plan::{ClusterPlan, Credentials};
use super::reader::{Section, short, words};
use super::secret::{self, Secrets, credential_problem};
use crate::clear_text::CredentialGuard;
use crate::secret::Secret;

/// The part of a [`ClusterPlan`] that the thread which dials keeps up to date.
#[derive(Clone, Debug, Default)]
pub struct AccessPlan {
    /// `None` for plain TCP.
    pub(crate) tls: Option<TlsPlan>,
    /// `None` unless a part of the credentials is in a file.
    pub(crate) login: Option<LoginPlan>,
    pub(crate) congestion_control: CongestionControl,
    /// `host:port` of each gateway, in the order in which they are tried.
    pub(crate) gateways: Vec<String>,
    /// Applies to the gateways if there are any, and otherwise to the nodes.
    pub(crate) guard: CredentialGuard,
}

/// `congestion_control`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum CongestionControl {
    #[default]
    Auto,
    System,
    Named(String),
}

/// `[clusters.<key>.tls]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsPlan {
    /// As written; `None` for the system's authorities.
    pub ca_file: Option<String>,
    /// The name in the certificate; `None` for the host that is dialled.
    pub domain: Option<String>,
    pub insecure_skip_verify: bool,
}

/// Who may sign a server's certificate.
pub(crate) enum Authorities {
    System,
    File(PathBuf),
    /// A reference led to the certificates themselves.
    Pem(String),
}

/// Credentials that can change while the daemon runs.
#[derive(Clone, Debug)]
pub(crate) struct LoginPlan {
    /// As they were when the configuration was read.
    pub first: Credentials,
    written: WrittenCredentials,
}

/// The keys of the credentials, as written.
#[derive(Clone, Debug)]
enum WrittenCredentials {
    Password {
        username: Secret,
        password: Secret,
    },
    Token(Secret),
    /// With the server that it named at the start.
    ConnectionString {
        string: Secret,
        address: String,
        tls: TlsWishes,
    },
}

impl AccessPlan {
    /// Whether reading again could change anything.
    pub fn has_files(&self) -> bool {
        self.login.is_some() || self.tls.as_ref().is_some_and(|tls| tls.ca_file.is_some())
    }
}

impl TlsPlan {
    /// From the options of a connection string, the part after `?`. `None` without `tls=true`.
    pub fn from_options(options: &str) -> Result<Option<TlsPlan>, String> {
        let wishes = connection_string::parse_options(options);
        let wishes = wishes.map_err(|said| format!("{}; {}", said.seen, said.advice))?;
        wishes.plan().map_err(str::to_owned)
    }

    /// The inverse of [`TlsPlan::from_options`].
    pub fn options(&self) -> String {
        let given = [("tls_domain", &self.domain), ("tls_ca_file", &self.ca_file)].into_iter();
        let given = given.filter_map(|(key, value)| Some(format!("&{key}={}", value.as_ref()?)));
        given.fold("tls=true".to_owned(), |all, option| all + &option)
    }

    /// Follows the references in `ca_file`.
    pub fn authorities(&self, secrets: &dyn Secrets) -> Result<Authorities, String> {
        let Some(written) = &self.ca_file else { return Ok(Authorities::System) };
        let value = expanded(written, secrets)?.expose().to_owned();
        let is_pem = value.contains("-----BEGIN ");
        Ok(if is_pem { Authorities::Pem(value) } else { Authorities::File(value.into()) })
    }
}

impl LoginPlan {
    /// `None` if no key of the cluster's credentials refers to a file.
    pub(super) fn of(
        cluster: &Section<'_>,
        plan: &ClusterPlan,
        tls: TlsWishes,
    ) -> Option<LoginPlan> {
        let written = |key| cluster.value(key)?.get_ref().as_str();
        let keys = ["connection_string", "token", "username", "password"].map(written);
        keys.iter().flatten().find(|text| text.contains("${file:"))?;
        let written = match keys.map(|text| text.map(Secret::from)) {
            [Some(string), ..] => WrittenCredentials::ConnectionString {
                string,
                address: plan.addresses.first()?.clone(),
                tls,
            },
            [_, Some(token), ..] => WrittenCredentials::Token(token),
            [_, _, username, password] => {
                WrittenCredentials::Password { username: username?, password: password? }
            }
        };
        Some(LoginPlan { first: plan.credentials.clone(), written })
    }

    /// The credentials as they are now. An error shows nothing of them.
    pub fn read(&self, secrets: &dyn Secrets) -> Result<Credentials, String> {
        let checked = |key: &str, written: &Secret| {
            let value = expanded(written.expose(), secrets)?;
            credential_problem(value.expose()).map_or(Ok(value), |it| Err(format!("{key}: {it}")))
        };
        Ok(match &self.written {
            WrittenCredentials::Password { username, password } => Credentials::Password {
                username: checked("username", username)?.expose().to_owned(),
                password: checked("password", password)?,
            },
            WrittenCredentials::Token(token) => Credentials::Token(checked("token", token)?),
            WrittenCredentials::ConnectionString { string, address, tls } => {
                let now = connection_string::parse(expanded(string.expose(), secrets)?.expose());
                let now = now.map_err(|said| format!("connection_string: {}", said.seen))?;
                // These credentials must not go to the old server, or without their TLS.
                if !same_address(&now.address, address) || now.tls != *tls {
                    let why = "its address or TLS options have changed; reload the daemon";
                    return Err(format!("connection_string: {why}"));
                }
                now.credentials
            }
        })
    }
}

pub(super) fn expanded(written: &str, secrets: &dyn Secrets) -> Result<Secret, String> {
    let value = secret::expand(written, secrets).map_err(|bad| bad.seen)?;
    Ok(value.map_or_else(|| written.into(), Secret::from))
}

pub(super) fn read_congestion_control(cluster: &Section<'_>) -> CongestionControl {
    const KEY: &str = "congestion_control";
    let Some(text) = cluster.text(KEY) else {
        cluster.record_default(KEY, "auto".to_owned());
        return CongestionControl::Auto;
    };
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if !(1..=15).contains(&text.value.len()) || !text.value.chars().all(is_plain) {
        let expected = "\"auto\", \"system\" or the name of an algorithm, such as \"cubic\"";
        let advice = "choose from the sysctl net.ipv4.tcp_allowed_congestion_control";
        cluster.fail(KEY, words(format!("{:?}", short(&text.shown)), expected, advice));
    }
    match &*text.value {
        "auto" => CongestionControl::Auto,
        "system" => CongestionControl::System,
        _ => CongestionControl::Named(text.value),
    }
}

/// The TLS settings of a cluster: those of its table and of its connection string together.
pub(super) fn read_tls(cluster: &Section<'_>, string: TlsWishes) -> Option<TlsPlan> {
    let conflict = |seen: String, advice: &str| {
        cluster.fail("connection_string", words(seen, "one setting", advice));
    };
    if cluster.value("tls").is_some_and(|value| value.get_ref().is_bool()) {
        let advice = "write tls = {} for TLS with the system's authorities, or remove the key for \
                      plain TCP";
        let expected = format!("a table, [{}]", cluster.path_of("tls"));
        cluster.fail("tls", words("a boolean", expected, advice));
        return None;
    }
    let Some(table) = cluster.table("tls") else {
        return string.plan().map_err(|seen| conflict(seen.into(), "add tls=true")).ok()?;
    };
    table.refuse_unknown("cluster_tls");
    if string.enabled == Some(false) {
        conflict("tls=false next to a tls table".into(), "remove one of the two");
    }
    let string = string.settings();
    for (key, given) in [("ca_file", &string.ca_file), ("domain", &string.domain)] {
        if given.is_some() && table.has(key) {
            conflict(format!("tls_{key} next to {key} in the tls table"), "remove one of the two");
        }
    }
    let plan = read_tls_table(&table);
    let ca_file = plan.ca_file.or(string.ca_file);
    let domain = plan.domain.or(string.domain);
    Some(TlsPlan { ca_file, domain, insecure_skip_verify: plan.insecure_skip_verify })
}

/// Reads the keys that say how a server's certificate is checked.
pub(super) fn read_tls_table(table: &Section<'_>) -> TlsPlan {
    let plan = TlsPlan {
        ca_file: read_ca_file(table),
        domain: read_domain(table),
        insecure_skip_verify: table.boolean_or("insecure_skip_verify", false),
    };
    if plan.insecure_skip_verify {
        let said = words(
            "security: the server's certificate is not checked, so anyone on the path can read \
             the credentials and the messages",
            "a check that identifies the server",
            "remove insecure_skip_verify, and set ca_file to the server's authority",
        );
        table.warn("insecure_skip_verify", said);
    }
    plan
}

fn read_ca_file(table: &Section<'_>) -> Option<String> {
    let text = table.text("ca_file")?;
    if text.value.is_empty() {
        let advice = "name the file, or remove the key to trust the system's authorities";
        table.fail("ca_file", words("an empty value", "the path of a PEM file", advice));
    }
    Some(text.shown)
}

fn read_domain(table: &Section<'_>) -> Option<String> {
    let text = table.text("domain")?;
    if !is_domain(&text.value) {
        let seen = format!("{:?}", short(&text.shown));
        let advice = "write it without a port";
        table.fail("domain", words(seen, "a host name or IP address of the certificate", advice));
    }
    Some(text.value)
}

/// Whether a certificate can be for this name.
pub(crate) fn is_domain(name: &str) -> bool {
    ServerName::try_from(name).is_ok()
}
