//! The requests that a member sends to etcd, and their replies. `workers::etcd` performs the
//! requests.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{Key, Unit};

/// The most conditions, and the most writes, of a transaction. etcd's default limit is 128.
pub(crate) const MAX_OPERATIONS: usize = 120;
/// The most bytes in the values of a transaction. etcd's default limit on a request is 1.5 MiB.
pub(crate) const MAX_BYTES: usize = 1 << 20;

/// The revision of etcd at which a key was last written. An absent key has 0.
pub(crate) type Revision = i64;

/// A lease in etcd. It also identifies the member that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseId(pub i64);

impl LeaseId {
    pub fn parse(text: &str) -> Option<LeaseId> {
        u64::from_str_radix(text, 16).ok().map(|id| LeaseId(id.cast_signed()))
    }
}

/// As `etcdctl` writes it.
impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Each request gets one [`Reply`] of its kind, and does not wait for any other request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Grant(Duration),
    Renew(LeaseId),
    Revoke(LeaseId),
    Commit(Txn),
}

/// Writes that take effect together, if every key of `conditions` is at its revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Txn {
    pub conditions: Vec<(Key, Revision)>,
    pub writes: Vec<Write>,
}

impl Txn {
    /// A write of each kind of key, under a condition that never holds. It changes nothing, but
    /// etcd checks the permissions and its space quota first.
    pub fn trial() -> Txn {
        let unit = Unit::of_source(&"check".into());
        let keys = [
            Key::Member(LeaseId(0)),
            Key::Source(unit.source.clone()),
            Key::Lock(unit.source.clone()),
            Key::State(unit.clone()),
            Key::Owner(unit),
        ];
        Txn {
            conditions: vec![(Key::Member(LeaseId(0)), Revision::MAX)],
            writes: keys.map(|key| Write::Put(key, Bytes::new(), None)).into(),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Write {
    /// A key with a lease is deleted when the lease ends.
    Put(Key, Bytes, Option<LeaseId>),
    Delete(Key),
}

/// After an error the request may have taken effect, or may still do so.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Granted(Result<LeaseId, String>),
    /// `false`: etcd does not know the lease.
    Renewed(LeaseId, Result<bool, String>),
    /// A lease that etcd does not know counts as revoked.
    Revoked(Result<(), String>),
    /// The revision of the writes, or `None` if a condition did not hold.
    Committed(Result<Option<Revision>, String>),
    /// From the watch, which runs without a request. An error says why it is interrupted.
    Watched(Result<Update, String>),
}

/// The changes of whole revisions, in order and without a hole since the last update.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Update {
    /// The entries are all keys of the group, as they are read before each watch.
    pub is_complete: bool,
    /// The revision of the read, or of the last change.
    pub revision: Revision,
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub key: Key,
    pub revision: Revision,
    /// `None`: the key was deleted.
    pub value: Option<Bytes>,
}
