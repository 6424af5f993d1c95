//! The part of `tidegate check` about webhook listeners: their TLS files and their addresses.

use std::io::ErrorKind;

use super::report::{Class, Finding};
use crate::config::Config;
use crate::config::http::HttpPlan;
use crate::workers::http::{bind, by_address, tls};

/// What would refuse a start, and what exposes a source. `running`: a daemon holds the state
/// directory, and therefore the addresses.
pub(super) fn findings(config: &Config, running: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for sources in by_address(config) {
        let (key, listener) = (&sources[0].key, &sources[0].listener);
        if let Some(Err(seen)) = listener.tls.as_ref().map(tls::load) {
            findings.push(Finding {
                class: Class::Config,
                subject: format!("sources.{key}.tls"),
                seen,
                expected: "a certificate chain and its private key, in PEM files".to_owned(),
                advice: "correct cert_file and key_file, and let this user read them".to_owned(),
            });
        }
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
