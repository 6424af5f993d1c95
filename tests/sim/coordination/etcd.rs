//! A model of etcd: revisions, leases, conditional transactions, and the log that watches read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::coordination::Key;
use crate::coordination::store::{Entry, LeaseId, Revision, Txn, Update, Write};

/// The defaults of `--max-txn-ops` and `--max-request-bytes`.
const MAX_OPERATIONS: usize = 128;
const MAX_REQUEST_BYTES: usize = 3 << 19;
/// Allows for the group's prefix and the encoding of an operation.
const OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
pub struct Etcd {
    keys: BTreeMap<Key, Stored>,
    leases: BTreeMap<LeaseId, Lease>,
    /// The changes of each revision from 2 on. An empty etcd is at revision 1.
    log: Vec<Vec<Entry>>,
    pub load: Load,
    /// It refuses every transaction, and still renews leases.
    pub is_full: bool,
}

pub struct Stored {
    revision: Revision,
    pub value: Bytes,
    pub lease: Option<LeaseId>,
}

struct Lease {
    ttl: u64,
    ends_at: u64,
    keys: BTreeSet<Key>,
}

/// What etcd has been asked to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub renewals: u64,
    pub transactions: u64,
    /// The transactions whose conditions did not hold.
    pub conflicts: u64,
    /// The keys that transactions have put or deleted.
    pub writes: u64,
}

impl Etcd {
    pub fn revision(&self) -> Revision {
        self.log.len() as Revision + 1
    }

    pub fn stored(&self, key: &Key) -> Option<&Stored> {
        self.keys.get(key)
    }

    pub fn keys(&self) -> impl Iterator<Item = (&Key, &Stored)> {
        self.keys.iter()
    }

    pub fn grant(&mut self, now: u64, id: LeaseId, ttl: u64) {
        self.leases.insert(id, Lease { ttl, ends_at: now + ttl, keys: BTreeSet::new() });
    }

    pub fn renew(&mut self, now: u64, id: LeaseId) -> bool {
        self.load.renewals += 1;
        self.leases.get_mut(&id).map(|lease| lease.ends_at = now + lease.ttl).is_some()
    }

    /// Deletes the lease's keys in one revision.
    pub fn revoke(&mut self, id: LeaseId) {
        let keys = self.leases.remove(&id).into_iter().flat_map(|lease| lease.keys);
        self.write(keys.map(Write::Delete).collect());
    }

    pub fn next_expiry(&self) -> Option<(u64, LeaseId)> {
        self.leases.iter().map(|(id, lease)| (lease.ends_at, *id)).min()
    }

    /// A new leader of etcd gives each lease its whole time again.
    pub fn restart(&mut self, at: u64) {
        self.leases.values_mut().for_each(|lease| lease.ends_at = at + lease.ttl);
    }

    /// Whether [`Etcd::write`] follows. A request that etcd refuses for its form fails the test.
    pub fn admit(&mut self, txn: &Txn) -> Result<bool, String> {
        let Txn { conditions, writes } = txn;
        assert!(conditions.len().max(writes.len()) <= MAX_OPERATIONS, "too many operations");
        let key_size = |key: &Key| key.to_string().len() + OVERHEAD_BYTES;
        let mut size: usize = conditions.iter().map(|(key, _)| key_size(key)).sum();
        let mut written = BTreeSet::new();
        let mut has_leases = true;
        for write in writes {
            let (Write::Put(key, ..) | Write::Delete(key)) = write;
            assert!(written.insert(key), "a transaction writes {key} twice");
            size += key_size(key);
            if let Write::Put(_, value, lease) = write {
                size += value.len();
                has_leases &= lease.is_none_or(|id| self.leases.contains_key(&id));
            }
        }
        assert!(size <= MAX_REQUEST_BYTES, "a request of {size} bytes");
        self.load.transactions += 1;
        if self.is_full {
            return Err("database space exceeded".into());
        }
        let holds =
            |(key, at): &(Key, Revision)| self.stored(key).map_or(0, |it| it.revision) == *at;
        if !conditions.iter().all(holds) {
            self.load.conflicts += 1;
            return Ok(false);
        }
        if !has_leases {
            return Err("requested lease not found".into());
        }
        self.load.writes += writes.len() as u64;
        Ok(true)
    }

    pub fn write(&mut self, writes: Vec<Write>) {
        let revision = self.revision() + 1;
        let mut entries = Vec::new();
        for write in writes {
            let (key, value, lease) = match write {
                Write::Put(key, value, lease) => (key, Some(value), lease),
                Write::Delete(key) => (key, None, None),
            };
            let old = match value.clone() {
                Some(value) => self.keys.insert(key.clone(), Stored { revision, value, lease }),
                None => self.keys.remove(&key),
            };
            if let Some(lease) = old.as_ref().and_then(|old| self.leases.get_mut(&old.lease?)) {
                lease.keys.remove(&key);
            }
            if let Some(lease) = lease.and_then(|id| self.leases.get_mut(&id)) {
                lease.keys.insert(key.clone());
            }
            if value.is_some() || old.is_some() {
                entries.push(Entry { key, revision, value });
            }
        }
        if !entries.is_empty() {
            self.log.push(entries);
        }
    }

    pub fn read(&self) -> Update {
        let entries = self.keys.iter().map(|(key, stored)| Entry {
            key: key.clone(),
            revision: stored.revision,
            value: Some(stored.value.clone()),
        });
        Update { is_complete: true, revision: self.revision(), entries: entries.collect() }
    }

    /// The changes after one revision, up to another.
    pub fn changes(&self, after: Revision, revision: Revision) -> Update {
        let entries = self.log[after as usize - 1..revision as usize - 1].concat();
        Update { is_complete: false, revision, entries }
    }
}
