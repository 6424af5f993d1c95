//! Resolves the host of a broker or of a polled HTTP server, to find a login that would travel in
//! clear text to a public address. The source would refuse that when it connects.

use std::net::ToSocketAddrs;

use crate::clear_text::{self, CredentialGuard};
use crate::config::{RoutedPlan, SourcePlan};
use crate::ops::finding::{Class, Finding};

/// A name that cannot be resolved is left to the login, which reports it. Blocks.
pub(super) fn clear_text_finding(source: &RoutedPlan) -> Option<Finding> {
    let (guard, host) = match &source.source {
        SourcePlan::Mqtt(plan) => (&plan.guard, plan.host.clone()),
        SourcePlan::Poller(plan) => (&plan.guard, plan.host()?),
        _ => return None,
    };
    if *guard == CredentialGuard::AnyAddress {
        return None;
    }
    let addresses = Vec::from_iter((host.as_str(), 0_u16).to_socket_addrs().ok()?);
    let advice = guard.check(&addresses).err()?.advice;
    let subject = format!("sources.{}: {}", source.delivery.key, clear_text::CODE);
    let seen = format!("{} ({host})", clear_text::HARM);
    Some(Finding::new(Class::Risk, subject, seen, "TLS, or a private address", advice))
}
