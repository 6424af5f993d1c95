//! Holds the long polls that are waiting for messages, which are called *parked* reads. They are
//! indexed by partition, so that an append can wake them, and by deadline, so that they can time
//! out.

use std::collections::{BTreeMap, BTreeSet};

use super::request::Read;
use crate::loopback::answer::Call;
use crate::loopback::messages::Target;

/// A read by its connection and request number.
pub(super) type Key = (u64, u64);

/// A read whose topic was found.
#[derive(Debug)]
pub(super) struct Reading {
    pub call: Call,
    pub read: Read,
    /// The topic; the partition is that of each part.
    pub topic: Target,
    pub client: u128,
    pub session: u64,
    pub deadline: u64,
}

#[derive(Debug, Default)]
pub(super) struct Parked {
    reads: BTreeMap<Key, Reading>,
    by_partition: BTreeSet<(Target, Key)>,
    by_session: BTreeSet<(u64, Key)>,
    by_deadline: BTreeSet<(u64, Key)>,
    /// Reads that may have an answer now.
    woken: BTreeSet<Key>,
}

impl Reading {
    pub fn key(&self) -> Key {
        (self.call.connection, self.call.head.request)
    }

    pub fn targets(&self) -> impl Iterator<Item = Target> {
        self.read.parts.iter().map(|part| Target { partition: part.partition, ..self.topic })
    }
}

impl Parked {
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    pub fn count_of(&self, session: u64) -> usize {
        keys_of(&self.by_session, session).count()
    }

    pub fn find(&self, key: Key) -> Option<&Reading> {
        self.reads.get(&key)
    }

    /// Replaces a read with the same key.
    pub fn insert(&mut self, reading: Reading) {
        let key = reading.key();
        self.remove(key);
        self.by_partition.extend(reading.targets().map(|target| (target, key)));
        self.by_session.insert((reading.session, key));
        self.by_deadline.insert((reading.deadline, key));
        self.reads.insert(key, reading);
    }

    pub fn remove(&mut self, key: Key) -> Option<Reading> {
        let reading = self.reads.remove(&key)?;
        for target in reading.targets() {
            self.by_partition.remove(&(target, key));
        }
        self.by_session.remove(&(reading.session, key));
        self.by_deadline.remove(&(reading.deadline, key));
        self.woken.remove(&key);
        Some(reading)
    }

    pub fn remove_connection(&mut self, connection: u64) {
        while let Some((&key, _)) =
            self.reads.range((connection, 0)..=(connection, u64::MAX)).next()
        {
            self.remove(key);
        }
    }

    pub fn wake(&mut self, target: Target) {
        self.woken.extend(keys_of(&self.by_partition, target));
    }

    pub fn wake_session(&mut self, session: u64) {
        self.woken.extend(keys_of(&self.by_session, session));
    }

    pub fn wake_all(&mut self) {
        self.woken.extend(self.reads.keys());
    }

    pub fn next_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// The next read that was woken or whose wait is over. The caller removes one of the latter.
    pub fn next_due(&mut self, now: u64) -> Option<Key> {
        let over = self.by_deadline.first().filter(|(deadline, _)| *deadline <= now);
        over.map(|(_, key)| *key).or_else(|| self.woken.pop_first())
    }
}

fn keys_of<T: Copy + Ord>(index: &BTreeSet<(T, Key)>, of: T) -> impl Iterator<Item = Key> {
    index.range((of, (0, 0))..=(of, (u64::MAX, u64::MAX))).map(|(_, key)| *key)
}
