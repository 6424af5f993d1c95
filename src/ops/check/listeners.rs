//! The part of `tidegate check` about listeners: their TLS files and their addresses.

use std::io::ErrorKind;

use crate::config::Config;
use crate::config::http::HttpPlan;
use crate::config::http::listener::TlsFiles;
use crate::ops::finding::{Class, Finding};
use crate::workers::http::{bind, by_address, tls};

/// What would refuse a start, and what exposes a source. `running`: a daemon holds the state
/// directory, and therefore the addresses.
pub(super) fn findings(config: &Config, running: bool) -> Vec<Finding> {
    let mut findings = Vec::from_iter(admin(config));
    for sources in by_address(config) {
        let (key, listener) = (&sources[0].key, &sources[0].listener);
        findings
            .extend(listener.tls.as_ref().and_then(|it| unusable(it, &format!("sources.{key}"))));
        if let Err(error) = bind(listener)
            && !(running && error.kind() == ErrorKind::AddrInUse)
        {
            findings.push(Finding {
                class: Class::Config,
                subject: format!("sources.{key}.listen"),
                seen: format!("cannot listen on {}: {error}", listener.address),
                expected: "a free port on an address of this machine".to_owned(),
                advice: "free that address or set another listen".to_owned(),
            });
        }
        findings.extend(sources.iter().filter_map(|plan| exposure(plan)));
    }
    findings
}

fn unusable(files: &TlsFiles, table: &str) -> Option<Finding> {
    Some(Finding {
        class: Class::Config,
        subject: format!("{table}.tls"),
        seen: tls::load(files).err()?,
        expected: "a certificate chain and its private key, in PEM files".to_owned(),
        advice: "correct cert_file and key_file, and let this user read them".to_owned(),
    })
}

/// Off loopback, the admin interface has a token or a key.
fn admin(config: &Config) -> Option<Finding> {
    if let Some(files) = &config.admin_tls {
        return unusable(files, "admin");
    }
    let listen = &config.admin.as_ref().filter(|it| !it.listen.is_local())?.listen;
    let table = if config.is_translated() { "[http.tls]" } else { "[admin.tls]" };
    Some(Finding {
        class: Class::Warning,
        subject: "admin.listen".to_owned(),
        seen: format!("without TLS on {listen}, the token crosses the network in clear text"),
        expected: "TLS on an address other than loopback".to_owned(),
        advice: format!("set cert_file and key_file in {table}, or listen on loopback"),
    })
}

fn exposure(plan: &HttpPlan) -> Option<Finding> {
    let (key, seen) = match (&plan.token, &plan.signature) {
        _ if plan.listener.address.is_loopback() || plan.path.is_none() => return None,
        (None, None) => ("allow_unauthenticated", "anyone who reaches the port can send messages"),
        (Some(_), _) if plan.listener.tls.is_none() => {
            ("token", "without tls, the token crosses the network in clear text")
        }
        _ => return None,
    };
    let note = Finding::note(format!("sources.{}.{key}", plan.key), seen);
    Some(Finding { class: Class::Warning, ..note })
}
