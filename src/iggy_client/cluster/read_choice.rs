//! Chooses the node of a cluster that is read from.
//!
//! The choice goes to a node that is not behind, by preference the leader. On Iggy 0.9, though, the
//! leader of the metadata need not be the primary of the partitions, and then gets each message up
//! to half a second late. A node that is ahead again and again therefore replaces it. Apart from
//! that the choice stays, because every move costs new logins.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::comparison::is_ahead_somewhere;
use super::inventory::NodeInventory;

/// A node takes over once it has been ahead of the node in use so often, and never behind it. One
/// round proves nothing, because the nodes do not answer at the same instant.
const ROUNDS_AHEAD: u32 = 3;

/// The node in use is left once it has answered too late for so many rounds in a row.
const MAX_MISSED_ROUNDS: u32 = 4;

/// A node that has answered in this round.
pub(crate) struct Candidate<'a> {
    pub address: &'a Arc<str>,
    pub inventory: &'a NodeInventory,
    /// See [`NodeDeviation::severity`](super::comparison::NodeDeviation::severity).
    pub severity: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ReadChoice {
    chosen: Option<Arc<str>>,
    /// The leader that has been preferred already.
    tried_leader: Option<Arc<str>>,
    missed_rounds: u32,
    rounds_ahead: BTreeMap<Arc<str>, u32>,
}

impl ReadChoice {
    pub fn chosen(&self) -> Option<&Arc<str>> {
        self.chosen.as_ref()
    }

    /// Gives up the node in use.
    pub fn give_up(&mut self) {
        *self = ReadChoice::default();
    }

    pub fn update(&mut self, candidates: &[Candidate<'_>], leader: Option<&Arc<str>>) {
        let least = candidates.iter().map(|node| node.severity).min();
        let best = || candidates.iter().filter(|node| Some(node.severity) == least);
        let current = candidates.iter().find(|node| Some(node.address) == self.chosen());
        self.missed_rounds = if current.is_some() { 0 } else { self.missed_rounds + 1 };
        let is_behind = current.is_some_and(|node| Some(node.severity) != least);
        if is_behind || self.missed_rounds >= MAX_MISSED_ROUNDS {
            self.give_up();
        }
        let untried_leader = leader.filter(|_| self.tried_leader.as_ref() != leader);
        let next = if let Some(leader) = best().find(|it| Some(it.address) == untried_leader) {
            self.tried_leader = Some(leader.address.clone());
            Some(leader)
        } else if self.chosen.is_none() {
            best().reduce(|a, b| if is_ahead_somewhere(b.inventory, a.inventory) { b } else { a })
        } else {
            current.and_then(|current| best().find(|node| self.count_lead(node, current)))
        };
        if let Some(next) = next {
            self.chosen = Some(next.address.clone());
            self.rounds_ahead.clear();
            self.missed_rounds = 0;
        }
    }

    /// Counts the round for `node`, and returns whether it is to replace `current`.
    fn count_lead(&mut self, node: &Candidate<'_>, current: &Candidate<'_>) -> bool {
        let rounds = self.rounds_ahead.entry(node.address.clone()).or_default();
        if is_ahead_somewhere(current.inventory, node.inventory) {
            *rounds = 0;
        } else if is_ahead_somewhere(node.inventory, current.inventory) {
            *rounds += 1;
        }
        *rounds >= ROUNDS_AHEAD
    }
}
