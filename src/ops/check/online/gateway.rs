//! Tests each gateway of a cluster with each node, and suggests a gateway for a far cluster.
//!
//! A daemon uses the first gateway that works, and reaches some nodes only after an election. A
//! broken standby gateway or a missing `--to` would otherwise show only during an outage.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::validate::GATEWAY_TLS_ADVICE;
use crate::config::access::AccessPlan;
use crate::config::{ClusterPlan, Config, same_address};
use crate::iggy_client::cluster::nodes::address_of;
use crate::iggy_client::event::CallError;
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::{Reply, Request};
use crate::net::error::ConnFailure;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::ops::finding::{Class, Finding};
use crate::os::runtime::run_on_own_runtime;
use crate::status::bottleneck::LONG_PATH;

/// The findings about a cluster that has accepted a login over a path with this round trip.
pub(super) fn findings(config: &Config, key: &str, round_trip: Duration) -> Vec<Finding> {
    let Some(cluster) = config.clusters.get(key) else { return Vec::new() };
    if cluster.access.gateways.is_empty() {
        return Vec::from_iter(suggestion(cluster, round_trip));
    }
    run_on_own_runtime(test_all(cluster)).unwrap_or_else(|error| {
        let seen = format!("the gateways were not tested: {error}");
        vec![Finding { class: Class::Other, ..Finding::note(subject(cluster), seen) }]
    })
}

fn subject(cluster: &ClusterPlan) -> String {
    format!("clusters.{}.gateway", cluster.key)
}

fn suggestion(cluster: &ClusterPlan, round_trip: Duration) -> Option<Finding> {
    let seen = format!(
        "the round trip is {} ms, and Iggy does not compress; if this link is slow or billed by \
         the byte, a gateway can carry the same messages in a fraction of the bytes",
        round_trip.as_millis()
    );
    let advice = "run `tidegate gateway` beside the cluster, and set gateway to its address";
    let note = Finding::note(format!("clusters.{}", cluster.key), seen);
    (round_trip >= LONG_PATH).then(|| Finding { advice: advice.into(), ..note })
}

async fn test_all(cluster: &Arc<ClusterPlan>) -> io::Result<Vec<Finding>> {
    let access = &cluster.access;
    let nodes = nodes_of(cluster, resolver_for(cluster, access.clone())?).await;
    let mut tests = Vec::new();
    for gateway in &access.gateways {
        let only = AccessPlan { gateways: vec![gateway.clone()], ..access.clone() };
        let resolver = resolver_for(cluster, only)?;
        let test = |node: &Arc<str>| {
            let link = SharedLink::new(cluster.clone(), resolver.clone(), Some(node.clone()));
            monoio::spawn(log_in(link))
        };
        tests.push((gateway, Vec::from_iter(nodes.iter().map(test))));
    }
    let mut findings = Vec::new();
    for (gateway, logins) in tests {
        let mut errors = Vec::new();
        for login in logins {
            errors.extend(login.await.err());
        }
        findings.push(if errors.is_empty() {
            let seen = format!("{gateway} reaches every node: {}", nodes.join(", "));
            Finding::note(subject(cluster), seen)
        } else {
            let advice = match errors.iter().all(ConnFailure::is_tls) {
                true => GATEWAY_TLS_ADVICE,
                false => "start what is down, and give the gateway a --to for each node",
            };
            let seen = Vec::from_iter(errors.iter().map(ConnFailure::to_string)).join("; ");
            let expected = format!("a login at every node through {gateway}");
            Finding::new(Class::Warning, subject(cluster), seen, expected, advice)
        });
    }
    Ok(findings)
}

fn resolver_for(cluster: &ClusterPlan, access: AccessPlan) -> io::Result<Rc<Resolver>> {
    let plan = Arc::new(ClusterPlan { access, ..cluster.clone() });
    Resolver::new(ResolverThread::for_clusters(&BTreeMap::from([(cluster.key.clone(), plan)]))?)
}

/// The configured addresses, and those that a cluster of several nodes advertises.
async fn nodes_of(cluster: &Arc<ClusterPlan>, resolver: Rc<Resolver>) -> Vec<Arc<str>> {
    let mut nodes = Vec::from_iter(cluster.addresses.iter().map(|node| Arc::from(node.as_str())));
    let link = SharedLink::new(cluster.clone(), resolver, None);
    if let Ok(Reply::Cluster(roster)) = link.call(&Request::ClusterMetadata).await
        && roster.len() > 1
    {
        for advertised in roster.iter().filter_map(|node| address_of(node, &link.place()?)) {
            if !nodes.iter().any(|known: &Arc<str>| same_address(known, &advertised)) {
                nodes.push(advertised);
            }
        }
    }
    link.close().await;
    nodes
}

async fn log_in(link: Rc<SharedLink>) -> Result<(), ConnFailure> {
    let answer = link.call(&Request::Ping).await;
    link.close().await;
    match answer {
        Err(CallError::Unreachable(error)) => Err(error),
        // The login has passed the gateway, whatever the node says to the ping.
        Err(CallError::Failed(_)) | Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SystemSecrets;

    #[test]
    fn a_gateway_is_suggested_for_a_far_cluster_only() {
        let text = "[daemon]\nstate_dir = '/s'\n[clusters.east]\naddress = 'e:1'\ntoken = 't'\n\
                    [sources.x]\nkind = 'random'\nto = 'east'\nstream = 's'\ntopic = 't'\n";
        let config = Config::parse(text, "test.toml", &SystemSecrets).unwrap();
        assert_eq!(findings(&config, "east", Duration::from_micros(300)), []);
        let [note] = &findings(&config, "east", Duration::from_millis(80))[..] else { panic!() };
        assert_eq!((note.class, note.subject.as_str()), (Class::Note, "clusters.east"));
        assert!(
            note.seen.contains("80 ms") && note.advice.to_string().contains("tidegate gateway")
        );
    }
}
