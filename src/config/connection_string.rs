//! Parses a cluster's `connection_string`, which has the syntax of Iggy's SDKs:
//! `iggy[+tcp]://user:password@host:port[?key=value&…]`. A token can take the place of
//! `user:password`. Percent escapes are not decoded. The password reaches from the first `:` to the
//! last `@`, so it can contain both.
//!
//! Errors never quote the string, because after a typing mistake any part of it may be a part of
//! the password.

use super::access::{TlsPlan, is_domain};
use super::clusters::address_problem;
use super::plan::Credentials;
use super::reader::{FindingText, list, words};
use super::secret::credential_problem;

/// Longest connection string, bytes.
const LIMIT: usize = 8 << 10;

const TLS_OPTIONS: [&str; 3] = ["tls", "tls_domain", "tls_ca_file"];
/// They tune the SDK's client, and have no effect here.
const IGNORED_OPTIONS: [&str; 7] = [
    "reconnection_retries",
    "reconnection_interval",
    "reestablish_after",
    "heartbeat_interval",
    "nodelay",
    "max_pending_operations",
    "max_pending_operation_bytes",
];

/// What a connection string says.
#[derive(Debug)]
pub(super) struct ConnectionString {
    /// `host:port`.
    pub address: String,
    pub credentials: Credentials,
    pub tls: TlsWishes,
}

/// The options `tls`, `tls_domain` and `tls_ca_file`, where they are given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsWishes {
    pub enabled: Option<bool>,
    pub domain: Option<String>,
    pub ca_file: Option<String>,
}

impl TlsWishes {
    /// The settings of a cluster that has no `tls` table.
    pub fn plan(self) -> Result<Option<TlsPlan>, &'static str> {
        match (self.enabled, self.settings()) {
            (Some(true), plan) => Ok(Some(plan)),
            (_, plan) if plan == TlsPlan::default() => Ok(None),
            _ => Err("tls_domain or tls_ca_file without tls=true"),
        }
    }

    /// The settings if TLS is on.
    pub fn settings(self) -> TlsPlan {
        // The path has been expanded already.
        let ca_file = self.ca_file.map(|path| path.replace("${", "$${"));
        TlsPlan { ca_file, domain: self.domain, insecure_skip_verify: false }
    }
}

pub(super) fn parse(text: &str) -> Result<ConnectionString, FindingText> {
    if text.len() > LIMIT || text.contains(char::is_control) {
        let seen = format!("more than {LIMIT} bytes, or a control character");
        return Err(bad(seen, "write it on one line"));
    }
    let Some(rest) = ["iggy://", "iggy+tcp://"].iter().find_map(|it| text.strip_prefix(it)) else {
        let advice = "begin with iggy+tcp://, and name the TCP port; no other transport is used";
        return Err(bad("another scheme than iggy:// or iggy+tcp://", advice));
    };
    let Some((login, server)) = rest.rsplit_once('@') else {
        return Err(bad("no credentials", "put user:password@ or token@ before the host"));
    };
    let parts: Vec<&str> = login.splitn(2, ':').collect();
    if let Some(problem) = parts.iter().find_map(|part| credential_problem(part)) {
        return Err(bad(format!("{problem} in the credentials"), "give 1 to 255 bytes for each"));
    }
    let credentials = match parts[..] {
        [user, password] => {
            Credentials::Password { username: user.to_owned(), password: password.into() }
        }
        _ => Credentials::Token(login.into()),
    };
    let (address, options) = server.split_once('?').unwrap_or((server, ""));
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let is_bare_ipv6 = address.matches(':').count() > 1 && !address.starts_with('[');
    if !has_port || is_bare_ipv6 || address_problem(address).is_some() {
        let advice = "write the server's host and TCP port, and an IPv6 address in brackets";
        return Err(bad("no usable host:port after '@'", advice));
    }
    Ok(ConnectionString { address: address.to_owned(), credentials, tls: parse_options(options)? })
}

pub(super) fn parse_options(options: &str) -> Result<TlsWishes, FindingText> {
    let mut tls = TlsWishes::default();
    for (number, option) in (1..).zip(options.split('&')).filter(|_| !options.is_empty()) {
        let Some((key, value)) = option.split_once('=') else {
            return Err(bad(format!("option {number} has no '='"), "write key=value&key=value"));
        };
        let is_repeated = match key {
            "tls" => {
                let neither = |_| bad("tls is neither true nor false", "write tls=true");
                tls.enabled.replace(value.parse().map_err(neither)?).is_some()
            }
            // The SDKs take an empty domain for none.
            "tls_domain" if value.is_empty() => false,
            "tls_domain" if !is_domain(value) => {
                let advice = "write a name of the certificate, without a port";
                return Err(bad("tls_domain is not a host name or IP address", advice));
            }
            "tls_domain" => tls.domain.replace(value.to_owned()).is_some(),
            "tls_ca_file" if value.is_empty() => {
                return Err(bad("tls_ca_file is empty", "name the file, or remove the option"));
            }
            "tls_ca_file" => tls.ca_file.replace(value.to_owned()).is_some(),
            _ if IGNORED_OPTIONS.contains(&key) => false,
            _ => {
                let known = list(&[&TLS_OPTIONS[..], &IGNORED_OPTIONS].concat());
                return Err(bad(format!("option {number} is unknown"), &format!("use {known}")));
            }
        };
        if is_repeated {
            return Err(bad(format!("{key} is given twice"), "remove one of the two"));
        }
    }
    Ok(tls)
}

fn bad(seen: impl Into<String>, advice: &str) -> FindingText {
    let seen = format!("{} (the string is not shown)", seen.into());
    words(seen, "\"iggy+tcp://user:password@host:8090?tls=true\"", advice)
}

#[cfg(test)]
mod tests;
