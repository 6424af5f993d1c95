//! Tracks every committed row: where it arrived, how often and in which order, and that it was not
//! confirmed to the database before that (I1).

use std::collections::{BTreeMap, HashMap};

use crate::ingest::postgres_cdc::ids::cdc_id;
use crate::ingest::postgres_cdc::setup::fixture::SYSTEM;
use crate::loopback::Crash;
use crate::pg_wire::Lsn;
use crate::statefile::CaptureState;
use crate::status::report::RoutedReport;

use super::policy::{Place, Policy};
use crate::sim::exactly_once;
use crate::sim::postgres::{Change, Op, Postgres};
use crate::sim::scenario::WEST;
use crate::sim::world::World;

/// One row for a capture.
struct Row {
    change: Change,
    ordinal: u64,
    timeline: u32,
    final_lsn: u64,
    end_lsn: u64,
    place: Place,
    is_ordered: bool,
    copies: u32,
    /// Whether the row was abandoned or is no longer in any WAL.
    is_excused: bool,
}

/// How far a destination partition was read.
#[derive(Default)]
struct Reading {
    next: u64,
    /// The last row that came there first.
    last: Option<usize>,
}

#[derive(Default)]
pub struct Expected {
    rows: Vec<Row>,
    by_id: HashMap<u128, usize>,
    /// Rows before that are all done.
    settled: usize,
    readings: BTreeMap<(&'static str, u32), Reading>,
    /// The abandoned ranges, as saved.
    gaps: Vec<(u64, u64)>,
    /// How often a partition has lost its last rows.
    lost_tails: u64,
}

impl Expected {
    /// A transaction is committed.
    pub fn committed(&mut self, policy: &Policy, postgres: &Postgres, transaction: usize) {
        let publication = postgres.publications.get(&policy.slot);
        let slot = postgres.slots.get(&policy.slot);
        let (Some(publication), Some(slot)) = (publication, slot) else { return };
        let transaction = &postgres.log.transactions[transaction];
        if transaction.final_lsn < slot.made_at {
            return;
        }
        let final_lsn = transaction.final_lsn;
        let end_lsn = transaction.end_lsn;
        let changes = transaction.changes.iter().filter(|change| !change.undone);
        let tables = changes.flat_map(|c| publication.tables_of(c).map(move |table| (*c, table)));
        for (ordinal, (change, table)) in (0..).zip(tables) {
            let id = cdc_id(SYSTEM, transaction.timeline, Lsn(final_lsn), ordinal);
            self.by_id.insert(id, self.rows.len());
            let place = policy.place(&change, table);
            let is_ordered = match place {
                Place::Topic(topic) | Place::Kept(topic) => policy.is_ordered(topic, &change),
                Place::Dropped => false,
            };
            let copies = 0;
            let is_excused = place == Place::Dropped;
            self.rows.push(Row {
                change,
                ordinal,
                timeline: transaction.timeline,
                final_lsn,
                end_lsn,
                place,
                is_ordered,
                copies,
                is_excused,
            });
        }
    }

    /// Where the last transaction ends that has something for this capture.
    pub fn last_end(&self) -> u64 {
        self.rows.iter().rev().find(|row| !row.is_excused).map_or(0, |row| row.end_lsn)
    }

    /// Forgets the transactions that ended after `fork`, which are no longer in any WAL.
    pub fn forget_behind(&mut self, fork: u64) {
        let gone = self.rows.iter_mut().filter(|row| row.end_lsn > fork);
        gone.for_each(|row| row.is_excused = true);
    }

    /// The destination crashes. Rows that it loses count as arrived, because none is sent again.
    pub fn crash(&mut self, policy: &Policy, world: &mut World, crash: Crash) {
        self.read(policy, world);
        for topic in policy.topics() {
            for partition in 0..policy.partitions {
                if let Some(log) = world.clusters[WEST].log((&policy.slot, topic), partition) {
                    self.lost_tails += u64::from(crash.lose_tail.min(log.messages()) > 0);
                    log.crash(crash);
                }
            }
        }
    }

    /// I1: confirmed to the database ≤ on disk ≤ acked by every destination.
    pub fn check(&mut self, policy: &Policy, world: &mut World, told: u64) {
        self.read(policy, world);
        let Some(entry) = world.disk.capture(&policy.slot) else {
            assert_eq!(told, 0, "I1: {} was told of without a saved position", policy.slot);
            return;
        };
        assert!(
            told <= entry.end_lsn,
            "I1: {} was told {}, on disk is {}",
            policy.slot,
            Lsn(told),
            Lsn(entry.end_lsn)
        );
        let made_at = world.postgres.slots.get(&policy.slot).map_or(0, |slot| slot.made_at);
        self.remember_gaps(entry, made_at);
        let unfinished = entry.unfinished;
        while let Some(row) = self.rows.get(self.settled) {
            if row.copies == 0 && !row.is_excused {
                break;
            }
            self.settled += 1;
        }
        for row in &self.rows[self.settled..] {
            let is_counted = unfinished
                .is_some_and(|last| row.final_lsn == last.final_lsn && row.ordinal < last.ordinal);
            let is_behind = row.final_lsn >= entry.end_lsn || row.timeline > entry.timeline;
            if is_behind && !is_counted {
                break;
            }
            assert!(
                row.copies > 0 || row.is_excused,
                "I1: {} is saved, but nobody has row {} of {} ({:?})",
                Lsn(entry.end_lsn),
                row.ordinal,
                Lsn(row.final_lsn),
                row.place
            );
        }
    }

    fn remember_gaps(&mut self, entry: &CaptureState, made_at: u64) {
        for gap in &entry.gaps {
            if self.gaps.contains(&(gap.first, gap.last)) {
                continue;
            }
            self.gaps.push((gap.first, gap.last));
            // What the timeline that was left had there is in no log; the new one is read from
            // the fork on, unless its slot is new.
            let is_fork = gap.why.contains("left timeline");
            let last = if is_fork { made_at } else { gap.last };
            for row in &mut self.rows {
                let is_inside = row.end_lsn > gap.first && row.final_lsn < last;
                row.is_excused |= is_inside;
            }
        }
    }

    /// Reads the messages that arrived since the last call.
    fn read(&mut self, policy: &Policy, world: &mut World) {
        let cluster = &mut world.clusters[WEST];
        for topic in policy.topics() {
            for partition in 0..policy.partitions {
                let reading = self.readings.entry((topic, partition)).or_default();
                let rows = &mut self.rows;
                let by_id = &self.by_id;
                let place = (&*policy.slot, topic);
                reading.next = cluster.read_from(place, partition, reading.next, |id, payload| {
                    let index = by_id.get(&id).copied();
                    let index = index.unwrap_or_else(|| {
                        let payload = String::from_utf8_lossy(payload);
                        panic!("nobody committed {id:#x} in {place:?}: {payload}")
                    });
                    let row = &mut rows[index];
                    row.copies += 1;
                    if row.copies > 1 {
                        return;
                    }
                    row.assert_whole(topic, payload);
                    if row.is_ordered && !row.is_excused {
                        let last = reading.last.replace(index);
                        assert!(
                            last.is_none_or(|last| last < index),
                            "row {index} comes behind row {last:?} in {place:?}/{partition}"
                        );
                    }
                });
            }
        }
    }

    /// Everything is done, and the counters say so.
    pub fn judge(&mut self, policy: &Policy, world: &mut World, shown: &RoutedReport) {
        self.check(policy, world, super::slot(shown).confirmed);
        let lost = self.rows.iter().filter(|row| row.copies == 0 && !row.is_excused);
        let lost: Vec<(u64, u64)> = lost.map(|row| (row.final_lsn, row.ordinal)).collect();
        assert!(lost.is_empty(), "{} lacks {lost:x?}", policy.slot);
        let reported = shown.outlet.lost_tails;
        assert!(reported <= self.lost_tails, "{} reports {reported} lost tails", policy.slot);
        let distinct = self.rows.iter().filter(|row| row.copies > 0 && !row.is_excused).count();
        let copies: u64 = self.rows.iter().map(|row| u64::from(row.copies)).sum();
        for topic in policy.topics() {
            exactly_once::judge(world, &policy.slot, (&policy.slot, topic), policy.partitions);
        }
        // After a doubt, a message that a replay leaves out may be counted again.
        let is_doubted = world.exactly_once.as_ref().is_some_and(|it| it.has(&policy.slot));
        let copies = if is_doubted { u64::MAX } else { copies };
        let counted = shown.counters.messages;
        assert!(
            (distinct as u64..=copies).contains(&counted),
            "{}: {counted} messages are counted, {distinct} arrived, {copies} times",
            policy.slot
        );
    }
}

impl Row {
    /// Asserts that the row is in the right topic and has the written content.
    fn assert_whole(&self, topic: &str, payload: &[u8]) {
        let belongs = match self.place {
            Place::Topic(own) => own == topic,
            Place::Kept(_) | Place::Dropped => false,
        };
        assert!(belongs, "a row for {:?} arrived in {topic:?}", self.place);
        if matches!(self.change.op, Op::Insert | Op::Update(_)) {
            let mark = format!("\"note\":\"{}", self.change.mark);
            let is_whole = payload.windows(mark.len()).any(|part| part == mark.as_bytes());
            let payload = String::from_utf8_lossy(payload);
            assert!(is_whole, "row {} arrived as {payload}", self.change.mark);
        }
    }
}
