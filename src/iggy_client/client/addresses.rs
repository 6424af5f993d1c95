//! Finds the address at which each node of a 0.10 cluster can be reached. The cluster knows its
//! nodes as *replicas*, by number.
//!
//! The address that a node advertises may be unreachable, as behind NAT, and the server at a
//! configured address does not say which replica it is. Each replica therefore has a list of
//! candidate addresses. The next candidate is tried when one cannot be reached or denies being the
//! primary. A wrong guess is harmless, because only a node of this cluster accepts the session, and
//! only the primary serves a partition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::config::same_address;
use crate::iggy_client::cluster::nodes::address_of;
use crate::iggy_wire::v010::Replica;
use crate::net::error::{ConnFailure, Place};
use crate::time::Millis;

/// How long an address is not dialled after a failure.
const REDIAL_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ReplicaAddresses {
    /// The advertised address of each replica, if it can be dialled from here.
    advertised_by_replica: BTreeMap<u8, Option<Arc<str>>>,
    candidates_by_replica: BTreeMap<u8, VecDeque<Arc<str>>>,
    /// For each address that could not be connected to: when to try it again, and the error.
    failed_addresses: BTreeMap<Arc<str>, (Millis, ConnFailure)>,
}

impl ReplicaAddresses {
    /// Records the list of nodes that the server at `home` returned. If the list has changed, all
    /// candidates are chosen anew.
    pub fn handle_roster(&mut self, roster: &[Replica], home: &Place) {
        let advertised =
            roster.iter().map(|replica| (replica.id, address_of(&replica.node, home))).collect();
        if advertised != self.advertised_by_replica {
            *self = ReplicaAddresses {
                advertised_by_replica: advertised,
                ..ReplicaAddresses::default()
            };
        }
    }

    pub fn replicas(&self) -> impl Iterator<Item = u8> {
        self.advertised_by_replica.keys().copied()
    }

    /// Returns the first of the possible addresses of `replica` that has not failed lately. `home`
    /// is the server at which the client logged in.
    pub fn next_address_to_try(
        &mut self,
        now: Millis,
        replica: u8,
        configured: &[String],
        home: &Place,
    ) -> Option<Arc<str>> {
        let list = self.candidates_by_replica.entry(replica);
        let list = list.or_insert_with(|| {
            order_candidate_addresses(&self.advertised_by_replica, replica, configured, home)
        });
        let is_due = |address: &Arc<str>| {
            self.failed_addresses.get(address).is_none_or(|(at, _)| *at <= now)
        };
        let skipped = list.iter().position(is_due)?;
        list.rotate_left(skipped);
        list.front().cloned()
    }

    /// Moves on to the next possible address of `replica`, because the node at `address` has denied
    /// being the primary. Either it is not `replica`, or it has not yet learned of its role.
    pub fn handle_not_primary(&mut self, replica: u8, address: &Arc<str>) {
        let list = self.candidates_by_replica.get_mut(&replica);
        if let Some(list) = list.filter(|list| list.front() == Some(address)) {
            list.rotate_left(1);
        }
    }

    pub fn handle_dial_failure(&mut self, now: Millis, address: Arc<str>, error: ConnFailure) {
        self.failed_addresses.insert(address, (now + REDIAL_AFTER, error));
    }

    /// Returns an address of `replica` that could not be connected to, with its error. The
    /// advertised address is preferred.
    pub fn dial_failure_of_replica(
        &self,
        replica: u8,
        is_up: impl Fn(&str) -> bool,
    ) -> Option<(&Arc<str>, &ConnFailure)> {
        let advertised = self.advertised_by_replica.get(&replica).and_then(Option::as_ref);
        let all = advertised.into_iter().chain(self.candidates_by_replica.get(&replica)?);
        all.filter(|address| !is_up(address))
            .find_map(|address| Some((address, &self.failed_addresses.get(address)?.1)))
    }
}

/// Orders the addresses to try for `replica`.
///
/// Its advertised address normally comes first. If the operator has configured as many addresses as
/// there are nodes, and the advertised one is not among them, it comes last. A cluster of one node
/// is reached at the address that is already connected.
fn order_candidate_addresses(
    advertised: &BTreeMap<u8, Option<Arc<str>>>,
    replica: u8,
    configured: &[String],
    home: &Place,
) -> VecDeque<Arc<str>> {
    if advertised.len() == 1 {
        return [home.address.clone()].into();
    }
    let own = advertised.get(&replica).and_then(Option::as_deref);
    let is_own = |address: &str| own.is_some_and(|own| same_address(own, address));
    let is_advertised = |address: &str| {
        advertised.values().flatten().any(|advertised| same_address(advertised, address))
    };
    let listed = configured.iter().map(String::as_str).chain([&*home.address]);
    let (same, others): (Vec<_>, Vec<_>) = listed.partition(|address| is_own(address));
    let is_first = !same.is_empty() || configured.len() < advertised.len();
    let is_first = is_first || own.is_some_and(|own| home.is(own));
    let others = others.into_iter().filter(|address| !is_advertised(address));
    let mut list = VecDeque::new();
    for address in own.filter(|_| is_first).into_iter().chain(others).chain(own) {
        let address = if home.is(address) { home.address.clone() } else { address.into() };
        if !list.contains(&address) {
            list.push_back(address);
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(advertised: &[&str], configured: &[&str]) -> Vec<String> {
        let advertised = (7..).zip(advertised).map(|(id, it)| (id, Some((*it).into()))).collect();
        let home = Place { address: configured[0].into(), peer: "10.0.0.1:1".into() };
        let configured: Vec<String> = configured.iter().map(|it| (*it).to_owned()).collect();
        order_candidate_addresses(&advertised, 7, &configured, &home)
            .iter()
            .map(|it| it.to_string())
            .collect()
    }

    #[test]
    fn configured_addresses_come_first_where_they_name_every_node() {
        assert_eq!(order(&["a:1", "b:1"], &["b:1", "a:1"]), ["a:1"]);
        assert_eq!(order(&["a:1", "b:1"], &["x:1", "y:1"]), ["x:1", "y:1", "a:1"]);
        assert_eq!(order(&["a:1", "b:1"], &["x:1"]), ["a:1", "x:1"]);
        assert_eq!(order(&["a:1"], &["x:1", "y:1"]), ["x:1"], "a roster of one");
        assert_eq!(order(&["10.0.0.1:1", "b:1"], &["x:1", "y:1"]), ["x:1", "y:1"], "one socket");
        assert_eq!(order(&[], &["x:1", "y:1"]), ["x:1", "y:1"], "no roster");
    }
}
