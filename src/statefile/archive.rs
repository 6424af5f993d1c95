//! The body of a state file as rkyv archives it.
//!
//! These structs repeat the fields of the in-memory types, so that a change there cannot move bytes
//! on disk; any change here is a new format version. Each version wraps or extends the one before.
//! An old body is upgraded step by step, with empty values for what it lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use super::guarded::{GuardedColumn, GuardedName, GuardedTable};
use super::routed::{DeliveryCounters, DeliveryState, OpaqueCheckpoint};
use super::snapshots::{Cursor, Reading, SlotSnapshots, Snapshots, TableSnapshot};
use super::{
    CaptureCounters, CaptureState, Counters, FeedState, LastMessage, LsnGap, OpaqueState,
    RoutedTable, StateFile, UnfinishedState,
};
use crate::batch::{CaptureStatus, DeltaPiece, Fingerprint, Gap, KnownTable, Repeat, TopicName};

/// Version 7 adds the snapshots of slots, and their tables with a list of columns.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct BodyV7 {
    sixth: BodyV6,
    snapshots: Vec<OfSlot>,
}

/// Version 6 adds opaque checkpoints.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct BodyV6 {
    fifth: Body,
    opaque: Vec<Opaque>,
}

/// Version 5 adds the destinations of each capture, in the order of the captures.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Body {
    fourth: BodyV4,
    destinations: Vec<Vec<Destination>>,
}

/// Version 4 adds the tables of each capture, in the order of the captures.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct BodyV4 {
    third: BodyV3,
    tables: Vec<Vec<Table>>,
}

/// Version 3 adds `first_count` to each feed.
pub(super) type BodyV3 = Entries<Started>;
/// Version 2 adds captures, and repeat records to each feed.
pub(super) type BodyV2 = Entries<Copied>;

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Entries<F> {
    source: String,
    shard: u16,
    saved_at: u64,
    feeds: Vec<F>,
    captures: Vec<Capture>,
}

/// Version 1 has mirror feeds only.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct BodyV1 {
    source: String,
    shard: u16,
    saved_at: u64,
    feeds: Vec<Feed>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Started {
    copied: Copied,
    first_count: Option<u32>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Copied {
    feed: Feed,
    repeats: Vec<RepeatHole>,
}

#[derive(Archive, Serialize, Deserialize)]
struct Last {
    offset: u64,
    id: u128,
    origin_timestamp: u64,
    payload_len: u32,
    headers_len: u32,
    hash: u64,
}

#[derive(Archive, Serialize, Deserialize)]
enum Kept {
    Captured,
    Succeeded(u64),
    Disputed,
    Released,
}

#[derive(Archive, Serialize, Deserialize)]
struct Destination {
    topic: Topic,
    created_at: u64,
}

/// The stored form of a `T`.
trait Stored<T> {
    fn store(value: &T) -> Self;
    fn load(self) -> T;
}

/// Declares stored structs whose fields have the names of the in-memory type's. Fields after
/// `without` are stored elsewhere, and are loaded empty.
macro_rules! stored {
    ($(struct $name:ident for $value:ident $(without $($later:ident),+)? {
        $($field:ident: $type:ty,)+
    })+) => {$(
        #[derive(Archive, Serialize, Deserialize)]
        struct $name {
            $($field: $type,)+
        }

        impl Stored<$value> for $name {
            fn store(value: &$value) -> $name {
                $name { $($field: Stored::store(&value.$field),)+ }
            }

            fn load(self) -> $value {
                $value { $($field: self.$field.load(),)+ $($($later: Default::default(),)+)? }
            }
        }
    )+};
}

stored! {
    struct Feed for FeedState without repeats, first_count {
        upstream: Topic,
        downstream: Topic,
        partition: u32,
        epoch: u64,
        sequence: u64,
        position: u64,
        deltas: Vec<Delta>,
        last: Option<Last>,
        upstream_created_at: u64,
        downstream_created_at: u64,
        clean_stop: bool,
        counters: Counts,
        gaps: Vec<Hole>,
    }

    struct Topic for TopicName {
        stream: String,
        topic: String,
    }

    struct Delta for DeltaPiece {
        from_upstream: u64,
        delta: i64,
    }

    struct Counts for Counters {
        messages: u64,
        bytes: u64,
        errors: u64,
        resets: u64,
        gaps: u64,
        gap_messages: u64,
    }

    struct Hole for Gap {
        first: u64,
        last: u64,
        found_at: u64,
    }

    struct RepeatHole for Repeat {
        first: u64,
        last: u64,
        found_at: u64,
    }

    struct Capture for CaptureState without tables, destinations {
        slot: String,
        database: String,
        decoder: String,
        publication: String,
        epoch: u64,
        sequence: u64,
        system_id: u64,
        timeline: u32,
        end_lsn: u64,
        unfinished: Option<Unfinished>,
        clean_stop: bool,
        counters: CaptureCounts,
        gaps: Vec<LsnHole>,
        last_abandon_at: u64,
        routed: Vec<Routed>,
    }

    struct Table for KnownTable {
        oid: u32,
        schema: String,
        name: String,
        since: u64,
        custody: Kept,
    }

    struct Routed for RoutedTable {
        schema: String,
        name: String,
        columns: Vec<String>,
    }

    struct Unfinished for UnfinishedState {
        final_lsn: u64,
        xid: u32,
        ordinal: u64,
        config_hash: u64,
    }

    struct CaptureCounts for CaptureCounters {
        messages: u64,
        bytes: u64,
        errors: u64,
        resets: u64,
        transactions: u64,
        gaps: u64,
    }

    struct LsnHole for LsnGap {
        first: u64,
        last: u64,
        found_at: u64,
        why: String,
    }

    struct Opaque for OpaqueState {
        checkpoint: Checkpoint,
        delivery: Delivery,
    }

    struct Checkpoint for OpaqueCheckpoint {
        kind: String,
        version: u16,
        bytes: Vec<u8>,
        display: String,
    }

    struct Delivery for DeliveryState {
        epoch: u64,
        sequence: u64,
        clean_stop: bool,
        counters: DeliveryCounts,
        last_abandon_at: u64,
        destinations: Vec<Destination>,
    }

    struct OfSlot for SlotSnapshots {
        slot: String,
        snapshots: Queue,
        guarded: Vec<Guarded>,
    }

    struct Guarded for GuardedTable {
        oid: u32,
        lineage: Vec<Name>,
        columns: Vec<Column>,
        missing_at: u64,
    }

    struct Name for GuardedName {
        schema: String,
        name: String,
    }

    struct Column for GuardedColumn {
        name: String,
        number: u16,
        is_sent: bool,
    }

    struct Queue for Snapshots {
        is_initial: bool,
        tables: Vec<Snapshot>,
    }

    struct Snapshot for TableSnapshot {
        schema: String,
        name: String,
        oid: u32,
        is_requested: bool,
        condition: Option<String>,
        key: Vec<String>,
        reading: String,
        cursor: Reached,
    }

    struct Reached for Cursor {
        after: Vec<u8>,
        is_at_end: bool,
        rereads: Vec<Vec<u8>>,
        rows: u64,
    }

    struct DeliveryCounts for DeliveryCounters {
        messages: u64,
        bytes: u64,
        errors: u64,
        resets: u64,
    }
}

/// Types that are stored as they are.
macro_rules! stored_unchanged {
    ($($type:ty),+) => {$(
        impl Stored<$type> for $type {
            fn store(value: &$type) -> $type {
                value.clone()
            }

            fn load(self) -> $type {
                self
            }
        }
    )+};
}

stored_unchanged!(bool, u8, u16, u32, u64, i64, String);

impl<T, S: Stored<T>> Stored<Vec<T>> for Vec<S> {
    fn store(values: &Vec<T>) -> Vec<S> {
        values.iter().map(S::store).collect()
    }

    fn load(self) -> Vec<T> {
        self.into_iter().map(S::load).collect()
    }
}

impl<T, S: Stored<T>> Stored<Option<T>> for Option<S> {
    fn store(value: &Option<T>) -> Option<S> {
        value.as_ref().map(S::store)
    }

    fn load(self) -> Option<T> {
        self.map(S::load)
    }
}

impl Stored<Arc<str>> for String {
    fn store(value: &Arc<str>) -> String {
        value.to_string()
    }

    fn load(self) -> Arc<str> {
        self.into()
    }
}

impl Stored<Reading> for String {
    fn store(reading: &Reading) -> String {
        reading.encode()
    }

    fn load(self) -> Reading {
        Reading::decode(&self)
    }
}

impl Stored<BTreeMap<TopicName, u64>> for Vec<Destination> {
    fn store(known: &BTreeMap<TopicName, u64>) -> Vec<Destination> {
        let one =
            |(name, at): (_, &u64)| Destination { topic: Topic::store(name), created_at: *at };
        known.iter().map(one).collect()
    }

    fn load(self) -> BTreeMap<TopicName, u64> {
        self.into_iter().map(|it| (it.topic.load(), it.created_at)).collect()
    }
}

impl Stored<LastMessage> for Last {
    fn store(last: &LastMessage) -> Last {
        let Fingerprint { id, origin_timestamp, payload_len, headers_len, hash } = last.fingerprint;
        Last { offset: last.offset, id, origin_timestamp, payload_len, headers_len, hash }
    }

    fn load(self) -> LastMessage {
        let Last { offset, id, origin_timestamp, payload_len, headers_len, hash } = self;
        let fingerprint = Fingerprint { id, origin_timestamp, payload_len, headers_len, hash };
        LastMessage { offset, fingerprint }
    }
}

impl Stored<CaptureStatus> for Kept {
    fn store(custody: &CaptureStatus) -> Kept {
        match *custody {
            CaptureStatus::Captured => Kept::Captured,
            CaptureStatus::Succeeded(at) => Kept::Succeeded(at),
            CaptureStatus::Disputed => Kept::Disputed,
            CaptureStatus::Released => Kept::Released,
        }
    }

    fn load(self) -> CaptureStatus {
        match self {
            Kept::Captured => CaptureStatus::Captured,
            Kept::Succeeded(at) => CaptureStatus::Succeeded(at),
            Kept::Disputed => CaptureStatus::Disputed,
            Kept::Released => CaptureStatus::Released,
        }
    }
}

impl From<&StateFile> for Body {
    fn from(state: &StateFile) -> Body {
        let feeds = state.feeds.iter().map(|feed| Started {
            copied: Copied { feed: Feed::store(feed), repeats: Stored::store(&feed.repeats) },
            first_count: feed.first_count,
        });
        let third = BodyV3 {
            source: state.source.to_string(),
            shard: state.shard,
            saved_at: state.saved_at,
            feeds: feeds.collect(),
            captures: Stored::store(&state.captures),
        };
        let tables = state.captures.iter().map(|it| Stored::store(&it.tables)).collect();
        let destinations =
            state.captures.iter().map(|it| Stored::store(&it.destinations)).collect();
        Body { fourth: BodyV4 { third, tables }, destinations }
    }
}

impl BodyV6 {
    pub(super) fn new(file: &StateFile) -> BodyV6 {
        let opaque = file.opaque_entries.iter().map(Opaque::store).collect();
        BodyV6 { fifth: file.into(), opaque }
    }

    /// The content of the file; its `generation` is in the header.
    pub(super) fn load(self, generation: u64) -> StateFile {
        let Body { fourth: BodyV4 { third, tables }, destinations } = self.fifth;
        let Entries { source, shard, saved_at, feeds, captures } = third;
        let feeds = feeds.into_iter().map(|Started { copied, first_count }| FeedState {
            repeats: copied.repeats.load(),
            first_count,
            ..copied.feed.load()
        });
        let mut captures: Vec<CaptureState> = captures.load();
        captures.iter_mut().zip(tables).for_each(|(it, tables)| it.tables = tables.load());
        captures.iter_mut().zip(destinations).for_each(|(it, all)| it.destinations = all.load());
        StateFile {
            feeds: feeds.collect(),
            captures,
            opaque_entries: self.opaque.load(),
            ..StateFile::empty(source.into(), shard, generation, saved_at)
        }
    }
}

impl BodyV7 {
    pub(super) fn new(file: &StateFile) -> BodyV7 {
        let snapshots = file.snapshots.iter().map(OfSlot::store).collect();
        BodyV7 { sixth: BodyV6::new(file), snapshots }
    }

    pub(super) fn load(self, generation: u64) -> StateFile {
        StateFile { snapshots: self.snapshots.load(), ..self.sixth.load(generation) }
    }
}

impl From<Body> for BodyV6 {
    fn from(fifth: Body) -> BodyV6 {
        BodyV6 { fifth, opaque: Vec::new() }
    }
}

impl From<BodyV4> for BodyV6 {
    fn from(fourth: BodyV4) -> BodyV6 {
        Body { fourth, destinations: Vec::new() }.into()
    }
}

impl From<BodyV3> for BodyV6 {
    fn from(third: BodyV3) -> BodyV6 {
        BodyV4 { third, tables: Vec::new() }.into()
    }
}

impl From<BodyV2> for BodyV6 {
    fn from(Entries { source, shard, saved_at, feeds, captures }: BodyV2) -> BodyV6 {
        let feeds = feeds.into_iter().map(|copied| Started { copied, first_count: None }).collect();
        BodyV3 { source, shard, saved_at, feeds, captures }.into()
    }
}

impl From<BodyV1> for BodyV6 {
    fn from(BodyV1 { source, shard, saved_at, feeds }: BodyV1) -> BodyV6 {
        let feeds = feeds.into_iter().map(|feed| Copied { feed, repeats: Vec::new() }).collect();
        BodyV2 { source, shard, saved_at, feeds, captures: Vec::new() }.into()
    }
}

#[cfg(test)]
mod old_writers {
    use super::*;

    impl From<&StateFile> for BodyV2 {
        fn from(state: &StateFile) -> BodyV2 {
            let BodyV3 { source, shard, saved_at, feeds, captures } =
                Body::from(state).fourth.third;
            let feeds = feeds.into_iter().map(|started| started.copied).collect();
            BodyV2 { source, shard, saved_at, feeds, captures }
        }
    }

    impl From<&StateFile> for BodyV1 {
        fn from(state: &StateFile) -> BodyV1 {
            let BodyV2 { source, shard, saved_at, feeds, .. } = BodyV2::from(state);
            let feeds = feeds.into_iter().map(|copied| copied.feed).collect();
            BodyV1 { source, shard, saved_at, feeds }
        }
    }
}
