//! Says when the daemon would send over a long path without the congestion control BBR.
//!
//! The kernel's lists are read, and no socket is tried. A try would load the module if `check` runs
//! as root, which the service cannot do after the next boot.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

use std::collections::BTreeSet;
use std::time::Duration;

use super::inventory::Inventory;
use crate::config::Config;
use crate::config::access::CongestionControl;
use crate::ops::finding::Finding;
use crate::status::bottleneck::LONG_PATH;

/// The kernel's congestion controls, as names with spaces between them.
struct Algorithms {
    /// Those that are built in or loaded.
    available: String,
    /// Those that a program without privileges may select.
    allowed: String,
}

/// A note for each distant destination, if this host does not offer BBR.
pub(super) fn findings(config: &Config, inventory: &Inventory) -> Vec<Finding> {
    let Some(algorithms) = Algorithms::read() else { return Vec::new() };
    let mirrored = config.mirrors.iter().map(|mirror| &mirror.to.key);
    let routed = config.routed.iter().map(|source| &source.delivery.to.key);
    let destinations: BTreeSet<_> = mirrored.chain(routed).collect();
    let automatic = destinations.into_iter().filter(|key| {
        let access = config.clusters.get(*key).map(|it| &it.access);
        access.is_none_or(|access| access.congestion_control == CongestionControl::Auto)
    });
    automatic
        .filter_map(|key| {
            let note = algorithms.note(inventory.reached(key)?.round_trip)?;
            Some(Finding::note(format!("clusters.{key}"), note))
        })
        .collect()
}

impl Algorithms {
    /// `None` if the kernel does not show the lists, as in some containers.
    fn read() -> Option<Algorithms> {
        let list = |name: &str| {
            let path = format!("/proc/sys/net/ipv4/tcp_{name}_congestion_control");
            Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
        };
        Some(Algorithms { available: list("available")?, allowed: list("allowed")? })
    }

    fn note(&self, round_trip: Duration) -> Option<String> {
        let has_bbr = |list: &str| list.split_whitespace().any(|name| name == "bbr");
        if round_trip < LONG_PATH || has_bbr(&self.allowed) {
            return None;
        }
        let remedy = if has_bbr(&self.available) {
            format!(
                "run `sysctl -w net.ipv4.tcp_allowed_congestion_control=\"{} bbr\"` as root, and \
                 add that setting to a file in /etc/sysctl.d for the next boot",
                self.allowed
            )
        } else {
            "run `modprobe tcp_bbr` as root, and add the line tcp_bbr to \
             /etc/modules-load.d/tidegate.conf for the next boot"
                .to_owned()
        };
        Some(format!(
            "the round trip is {} ms, and this host does not offer the congestion control BBR, so \
             every lost packet slows the sends; on the host, outside any container, {remedy}; then \
             restart the daemon. Other programs keep their congestion control",
            round_trip.as_millis()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(available: &str, allowed: &str, millis: u64) -> Option<String> {
        let algorithms = Algorithms { available: available.into(), allowed: allowed.into() };
        algorithms.note(Duration::from_millis(millis))
    }

    #[test]
    fn only_a_long_path_without_bbr_gets_a_note_and_its_advice_removes_no_algorithm() {
        assert_eq!(note("reno cubic", "reno cubic", 1), None);
        assert_eq!(note("reno cubic bbr", "reno cubic bbr", 80), None);
        let unloaded = note("reno cubic bbr2", "reno cubic bbr2", 80).unwrap();
        assert!(unloaded.contains("80 ms") && unloaded.contains("modprobe tcp_bbr"), "{unloaded}");
        let restricted = note("reno cubic bbr", "reno cubic", 80).unwrap();
        assert!(
            restricted.contains("_allowed_congestion_control=\"reno cubic bbr\""),
            "{restricted}"
        );
    }
}
