//! What must hold in a group after every step.

use std::collections::{BTreeMap, BTreeSet};

use super::etcd::Etcd;
use super::host::Host;
use super::state::Position;
use crate::batch::SourceKey;
use crate::coordination::store::{LeaseId, Txn, Write};
use crate::coordination::{Header, Key, Unit};

#[derive(Default)]
pub struct Oracle {
    /// The state from before the group, by home.
    pub homes: BTreeMap<String, BTreeMap<Unit, Position>>,
    /// The state that the group has begun to adopt, until a command resets it.
    adopted: BTreeMap<Unit, Position>,
    /// Whether each source with a header has begun with an adoption.
    pub beginnings: BTreeMap<SourceKey, bool>,
    /// The sources that a command has reset.
    pub reset: BTreeSet<SourceKey>,
    /// The owners' keys that members have written.
    pub claims: u64,
}

pub fn stored(etcd: &Etcd, unit: &Unit) -> Option<Position> {
    etcd.stored(&Key::State(unit.clone())).map(|stored| Position::decode(unit, &stored.value))
}

pub fn header(etcd: &Etcd, source: &SourceKey) -> Option<Header> {
    let stored = etcd.stored(&Key::Source(source.clone()))?;
    Some(serde_json::from_slice(&stored.value).expect("a readable header"))
}

fn is_owner(etcd: &Etcd, id: Option<LeaseId>, unit: &Unit) -> bool {
    etcd.stored(&Key::Owner(unit.clone())).is_some_and(|owner| owner.lease == id)
}

impl Oracle {
    /// etcd is about to apply a member's transaction.
    pub fn check_txn(&mut self, etcd: &Etcd, sender: Option<LeaseId>, txn: &Txn) {
        let is_owner = |unit: &Unit| is_owner(etcd, sender, unit);
        for write in &txn.writes {
            match write {
                Write::Put(Key::State(unit), value, _) => {
                    let (old, new) = (stored(etcd, unit), Position::decode(unit, value));
                    assert!(old.is_none() || is_owner(unit), "{unit} is written by a former owner");
                    assert!(old <= Some(new), "{unit} goes back from {old:?} to {new:?}");
                    assert!(self.adopted.get(unit) <= Some(&new), "{unit} loses adopted state");
                    let is_locked = etcd.stored(&Key::Lock(unit.source.clone())).is_some();
                    assert!(old.is_some() || !is_locked, "{unit} is created under a lock");
                }
                Write::Put(Key::Owner(unit), ..) => {
                    let is_free = etcd.stored(&Key::Owner(unit.clone())).is_none();
                    assert!(is_free, "{unit} is claimed from its owner");
                    let is_locked = etcd.stored(&Key::Lock(unit.source.clone())).is_some();
                    assert!(!is_locked, "{unit} is claimed under a lock");
                    self.claims += 1;
                }
                Write::Delete(Key::Owner(unit)) => {
                    assert!(is_owner(unit), "{unit} is released by a former owner");
                }
                Write::Put(Key::Source(source), value, _) => self.check_header(etcd, source, value),
                _ => {}
            }
        }
    }

    fn check_header(&mut self, etcd: &Etcd, source: &SourceKey, value: &[u8]) {
        let new: Header = serde_json::from_slice(value).expect("a readable header");
        let is_of_source = |(unit, _): &(&Unit, &Position)| unit.source == *source;
        if let Some(old) = header(etcd, source) {
            assert!(new.edits == old.edits, "a member undoes a lock of {source}");
            assert!(new.moving.is_none() || new.moving == old.moving, "{source} is adopted again");
        } else {
            self.beginnings.insert(source.clone(), new.moving.is_some());
            let own = new.moving.iter().flat_map(|home| &self.homes[home]).filter(is_of_source);
            self.adopted.extend(own.map(|(unit, position)| (unit.clone(), *position)));
        }
        for (unit, _) in self.adopted.iter().filter(is_of_source).filter(|_| new.moving.is_none()) {
            let has_record = etcd.stored(&Key::State(unit.clone())).is_some();
            assert!(has_record, "the adoption ends without {unit}");
        }
    }

    pub fn handle_reset(&mut self, source: &SourceKey) {
        self.adopted.retain(|unit, _| unit.source != *source);
        self.reset.insert(source.clone());
    }

    /// Records never go back and a unit starts from the latest one, so the next owner sees whatever
    /// etcd has when the save is confirmed.
    pub fn check_confirmed(&self, etcd: &Etcd, id: Option<LeaseId>, entries: &[(Unit, Position)]) {
        for (unit, saved) in entries {
            // A former owner can hear of its save after a reset.
            let is_excused = self.reset.contains(&unit.source) && !is_owner(etcd, id, unit);
            let stored = stored(etcd, unit).unwrap_or_default();
            assert!(
                stored.needed >= saved.needed || is_excused,
                "{saved:?} of {unit} is confirmed, and etcd has {stored:?}"
            );
        }
    }
}

/// `senders` are the hosts that may send by their own clocks, frozen ones included.
pub fn check_senders<'a>(senders: impl Iterator<Item = &'a Host>) {
    let mut units = BTreeSet::new();
    let mut variants = BTreeMap::new();
    for host in senders {
        for unit in host.feeds.keys() {
            assert!(units.insert(unit), "two members may send for {unit}");
            let variant = host.sources[&unit.source].variant;
            let first = *variants.entry(&unit.source).or_insert(variant);
            assert!(first == variant, "two configurations of {} run together", unit.source);
        }
    }
}
