//! A database's WAL: the changes of its transactions, in decoding order.

use std::collections::BTreeMap;

use crate::sim::agenda::EPOCH;

pub const TABLES: [&str; 4] = ["orders", "events", "users", "audit"];
/// With REPLICA IDENTITY FULL.
pub const FULL: usize = 1;

/// A table, as an index into [`TABLES`].
pub type Table = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Insert,
    /// From another key if there is one.
    Update(Option<u32>),
    Delete,
    /// Together with another table.
    Truncate(Option<Table>),
}

/// One change of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub table: Table,
    pub op: Op,
    pub key: u32,
    /// Column `kind`, which may name a topic.
    pub kind: u8,
    /// Column `note` begins with it: no two changes have the same.
    pub mark: u32,
    /// Bytes that follow it there.
    pub filler: u32,
    /// Of a subtransaction that is rolled back.
    pub undone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Open,
    Committed,
    Aborted,
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub xid: u32,
    pub changes: Vec<Change>,
    pub fate: Fate,
    pub timeline: u32,
    /// Where its commit record begins.
    pub final_lsn: u64,
    pub end_lsn: u64,
    /// µs since 1970.
    pub committed_at: i64,
}

/// An entry of the WAL.
#[derive(Clone, Copy, Debug)]
pub enum Entry {
    /// Changes of an open transaction, up to this many in all.
    Changes(usize, usize),
    Commit(usize),
    Abort(usize),
    /// WAL that concerns no slot.
    Noise,
}

pub struct Log {
    pub timeline: u32,
    /// Where earlier timelines ended.
    pub forks: Vec<(u32, u64)>,
    /// The entries, each with its end position.
    pub entries: Vec<(u64, Entry)>,
    pub transactions: Vec<Transaction>,
    /// Open ones by xid.
    pub open: BTreeMap<u32, usize>,
    last_xid: u32,
    last_mark: u32,
}

impl Default for Log {
    fn default() -> Log {
        Log {
            timeline: 1,
            forks: Vec::new(),
            entries: vec![(0x3000, Entry::Noise)],
            transactions: Vec::new(),
            open: BTreeMap::new(),
            last_xid: 700,
            last_mark: 0,
        }
    }
}

impl Log {
    /// The first position that nothing was written to.
    pub fn end(&self) -> u64 {
        self.entries.last().map_or(0, |(end, _)| *end)
    }

    pub fn mark(&mut self) -> u32 {
        self.last_mark += 1;
        self.last_mark
    }

    pub fn begin(&mut self) -> usize {
        self.last_xid += 1;
        let index = self.transactions.len();
        self.transactions.push(Transaction {
            xid: self.last_xid,
            changes: Vec::new(),
            fate: Fate::Open,
            timeline: self.timeline,
            final_lsn: 0,
            end_lsn: 0,
            committed_at: 0,
        });
        self.open.insert(self.last_xid, index);
        index
    }

    pub fn is_open(&self, transaction: usize) -> bool {
        self.transactions[transaction].fate == Fate::Open
    }

    pub fn change(&mut self, transaction: usize, changes: &[Change]) {
        let all = &mut self.transactions[transaction].changes;
        all.extend_from_slice(changes);
        let upto = all.len();
        let bytes = changes.iter().map(|change| 0x40 + u64::from(change.filler)).sum();
        self.append(bytes, Entry::Changes(transaction, upto));
    }

    pub fn commit(&mut self, transaction: usize, now: u64) {
        let final_lsn = self.end();
        let timeline = self.timeline;
        let ended = &mut self.transactions[transaction];
        self.open.remove(&ended.xid);
        ended.fate = Fate::Committed;
        ended.timeline = timeline;
        ended.final_lsn = final_lsn;
        ended.end_lsn = final_lsn + 0x30;
        ended.committed_at = i64::try_from(EPOCH + now * 1000).expect("a time");
        self.append(0x30, Entry::Commit(transaction));
    }

    pub fn abort(&mut self, transaction: usize) {
        let ended = &mut self.transactions[transaction];
        self.open.remove(&ended.xid);
        ended.fate = Fate::Aborted;
        self.append(0x20, Entry::Abort(transaction));
    }

    pub fn noise(&mut self, bytes: u64) {
        self.append(bytes, Entry::Noise);
    }

    /// A server that starts again has no open transactions.
    pub fn abort_all(&mut self) {
        while let Some((_, &transaction)) = self.open.first_key_value() {
            self.abort(transaction);
        }
    }

    /// Promotes a standby that had received the WAL up to `fork`. Returns the committed
    /// transactions that are lost.
    pub fn promote(&mut self, fork: u64) -> Vec<usize> {
        let kept = self.entries.partition_point(|(end, _)| *end <= fork).max(1);
        let mut lost = Vec::new();
        for (_, entry) in self.entries.drain(kept..) {
            match entry {
                Entry::Commit(transaction) => {
                    self.transactions[transaction].fate = Fate::Aborted;
                    lost.push(transaction);
                }
                // Of some that were aborted there, the standby knows no end: it aborts them now.
                Entry::Abort(transaction) => {
                    let xid = self.transactions[transaction].xid;
                    self.open.insert(xid, transaction);
                }
                Entry::Changes(..) | Entry::Noise => {}
            }
        }
        for transaction in &lost {
            let xid = self.transactions[*transaction].xid;
            self.open.insert(xid, *transaction);
        }
        self.forks.push((self.timeline, self.end()));
        self.timeline += 1;
        self.abort_all();
        lost
    }

    fn append(&mut self, bytes: u64, entry: Entry) {
        self.entries.push((self.end() + bytes, entry));
    }
}
