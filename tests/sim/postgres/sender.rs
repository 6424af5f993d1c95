//! A model walsender, which encodes the WAL for one slot as pgoutput messages.

use std::collections::{BTreeMap, VecDeque};

use crate::ingest::postgres_cdc::wire;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Column, OldKind};

use super::log::{Change, Entry, FULL, Log, Op, TABLES, Table, Transaction};

/// Which changes are sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Publication {
    pub tables: [bool; TABLES.len()],
    /// INSERT, UPDATE, DELETE, TRUNCATE.
    pub operations: [bool; 4],
}

impl Publication {
    /// How many rows a capture counts for it: one for each table of a TRUNCATE.
    pub fn tables_of(&self, change: &Change) -> impl Iterator<Item = Table> + use<> {
        let (operation, other) = match change.op {
            Op::Insert => (0, None),
            Op::Update(_) => (1, None),
            Op::Delete => (2, None),
            Op::Truncate(other) => (3, other),
        };
        let tables = self.tables;
        let is_sent = self.operations[operation];
        [Some(change.table), other].into_iter().flatten().filter(move |t| is_sent && tables[*t])
    }
}

/// The output of one START_REPLICATION.
pub struct Sender {
    publication: Publication,
    /// Commits before that are not sent.
    start: u64,
    streaming: bool,
    /// The next entry of the log.
    at: usize,
    /// Everything committed before that was sent.
    sent: u64,
    /// The same, once `out` is empty.
    reached: u64,
    described: [bool; TABLES.len()],
    /// Of open transactions, how many changes were sent in pieces.
    pieces: BTreeMap<usize, usize>,
    out: Vec<u8>,
    /// Where the messages in it end.
    ends: VecDeque<usize>,
    taken: usize,
    /// Where a piece ends in it.
    stopped: usize,
}

impl Sender {
    pub fn new(publication: Publication, start: u64, streaming: bool) -> Sender {
        Sender {
            publication,
            start,
            streaming,
            at: 0,
            sent: start,
            reached: start,
            described: [false; TABLES.len()],
            pieces: BTreeMap::new(),
            out: Vec::new(),
            ends: VecDeque::new(),
            taken: 0,
            stopped: usize::MAX,
        }
    }

    /// Everything committed before that was sent.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Reads on in the log until there is something to send; false at its end.
    pub fn read(&mut self, log: &Log) -> bool {
        while self.ends.is_empty() {
            self.out.clear();
            self.taken = 0;
            self.stopped = usize::MAX;
            self.sent = self.sent.max(self.reached);
            let Some((end, entry)) = log.entries.get(self.at) else { return false };
            self.at += 1;
            self.reached = *end;
            self.decode(log, *end, *entry);
        }
        true
    }

    /// Size of the next message.
    pub fn next_size(&self) -> usize {
        self.ends.front().map_or(0, |end| end - self.taken)
    }

    /// Whether the next message is neither the first of a transaction nor the commit of a streamed
    /// one. After a streamed block, a client cannot know that the commit comes next.
    pub fn is_inside(&self) -> bool {
        (1..self.stopped).contains(&self.taken) && !self.ends.is_empty()
    }

    /// Moves the next message over.
    pub fn take(&mut self, to: &mut Vec<u8>) {
        let Some(end) = self.ends.pop_front() else { return };
        to.extend_from_slice(&self.out[self.taken..end]);
        self.taken = end;
        if self.ends.is_empty() {
            self.sent = self.sent.max(self.reached);
        }
    }

    fn decode(&mut self, log: &Log, end: u64, entry: Entry) {
        match entry {
            // What was decoded before is not streamed anew.
            Entry::Changes(number, upto) if self.streaming && end > self.start => {
                let transaction = &log.transactions[number];
                if upto >= LARGE || self.pieces.contains_key(&number) {
                    self.piece(number, transaction, upto);
                }
            }
            Entry::Changes(..) | Entry::Noise => {}
            Entry::Commit(number) => {
                let transaction = &log.transactions[number];
                if transaction.final_lsn < self.start {
                } else if self.pieces.contains_key(&number) {
                    self.piece(number, transaction, transaction.changes.len());
                    self.undo(transaction);
                    let at = Lsn(transaction.final_lsn);
                    let end = Lsn(transaction.end_lsn);
                    let xid = transaction.xid;
                    let time = transaction.committed_at;
                    self.put(end, &wire::stream_commit(xid, at, end, time));
                } else {
                    self.whole(transaction);
                }
                self.pieces.remove(&number);
            }
            Entry::Abort(number) => {
                if self.pieces.remove(&number).is_some() {
                    let xid = log.transactions[number].xid;
                    self.put(Lsn(end), &wire::stream_abort(xid, xid));
                }
            }
        }
    }

    /// What is new of a transaction that is not committed.
    fn piece(&mut self, number: usize, transaction: &Transaction, upto: usize) {
        let xid = transaction.xid;
        let from = self.pieces.get(&number).copied();
        self.pieces.insert(number, upto);
        self.put(Lsn(0), &wire::stream_start(xid, from.is_none()));
        // Describing a table in every block is more than a server does, but is allowed.
        let mut described = [false; TABLES.len()];
        for change in &transaction.changes[from.unwrap_or(0)..upto] {
            let of = if change.undone { xid | UNDONE } else { xid };
            self.change(change, Some(of), &mut described);
        }
        self.put(Lsn(0), &wire::stream_stop());
        self.stopped = self.out.len();
    }

    /// Rolls back the subtransaction, if there is one. A server does not always say so.
    fn undo(&mut self, transaction: &Transaction) {
        let says = transaction.xid.is_multiple_of(2);
        if says && transaction.changes.iter().any(|change| change.undone) {
            let xid = transaction.xid;
            self.put(Lsn(0), &wire::stream_abort(xid, xid | UNDONE));
        }
    }

    fn whole(&mut self, transaction: &Transaction) {
        let sent = |change: &&Change| {
            !change.undone && self.publication.tables_of(change).next().is_some()
        };
        // Nothing is said of a transaction without changes.
        if !transaction.changes.iter().any(|change| sent(&change)) {
            return;
        }
        let at = Lsn(transaction.final_lsn);
        let end = Lsn(transaction.end_lsn);
        self.put(at, &wire::begin(at, transaction.committed_at, transaction.xid));
        let mut described = self.described;
        for change in transaction.changes.iter().filter(|change| !change.undone) {
            self.change(change, None, &mut described);
        }
        self.described = described;
        self.put(end, &wire::commit(at, end, transaction.committed_at));
    }

    fn change(&mut self, change: &Change, xid: Option<u32>, described: &mut [bool]) {
        let tables: Vec<Table> = self.publication.tables_of(change).collect();
        let Some(table) = tables.first() else { return };
        for table in tables.iter().filter(|table| !std::mem::replace(&mut described[**table], true))
        {
            self.put(Lsn(0), &describe(*table, xid));
        }
        let oid = oid(*table);
        let key = change.key.to_string();
        let mut note = change.mark.to_string().into_bytes();
        note.resize(note.len() + change.filler as usize, b'.');
        let kind = [b'k', b'0' + change.kind];
        let row = [Column::Text(key.as_bytes()), Column::Text(&kind), Column::Text(&note)];
        let is_full = *table == FULL;
        let old_kind = if is_full { OldKind::Full } else { OldKind::Key };
        let message = match change.op {
            Op::Insert => wire::insert(xid, oid, &row),
            Op::Update(before) => {
                let before = before.map(|key| key.to_string());
                let was = before.as_ref().unwrap_or(&key).as_bytes();
                let old = match is_full {
                    true => [Column::Text(was), Column::Text(&kind), Column::Null],
                    false => [Column::Text(was), Column::Null, Column::Null],
                };
                let old = (is_full || before.is_some()).then_some((old_kind, &old[..]));
                wire::update(xid, oid, old, &row)
            }
            Op::Delete if is_full => wire::delete(xid, oid, old_kind, &row),
            Op::Delete => wire::delete(xid, oid, old_kind, &[row[0], Column::Null, Column::Null]),
            Op::Truncate(_) => {
                let oids: Vec<u32> = tables.iter().map(|table| self::oid(*table)).collect();
                wire::truncate(xid, &oids)
            }
        };
        self.put(Lsn(0), &message);
    }

    fn put(&mut self, at: Lsn, message: &[u8]) {
        frame(&mut self.out, &wire::data(at, message));
        self.ends.push_back(self.out.len());
    }
}

/// The number of changes from which a transaction is streamed.
const LARGE: usize = 24;
/// In the id of a subtransaction that is rolled back.
pub const UNDONE: u32 = 1 << 24;

/// A CopyData message.
pub fn frame(to: &mut Vec<u8>, body: &[u8]) {
    to.push(b'd');
    to.extend((u32::try_from(body.len()).expect("a small body") + 4).to_be_bytes());
    to.extend_from_slice(body);
}

fn oid(table: Table) -> u32 {
    16_400 + u32::try_from(table).expect("few tables")
}

fn describe(table: Table, xid: Option<u32>) -> Vec<u8> {
    let is_full = table == FULL;
    let identity = if is_full { b'f' } else { b'd' };
    let columns = [("id", 23, true), ("kind", 25, is_full), ("note", 25, is_full)];
    wire::relation(xid, oid(table), "public", TABLES[table], identity, &columns)
}
