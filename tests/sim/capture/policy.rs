//! The expected destination of a capture's rows, according to its configuration.

use std::fmt::Write;

use crate::sim::postgres::{Change, FULL, Op, TABLES, Table};

/// What decides the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// All into one.
    Bound,
    /// Some tables have one of their own.
    ByTable,
    /// Column `kind`.
    ByColumn,
}

/// The handling of a kind that is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refused {
    Nothing,
    Drop,
    DeadLetter,
    Keep,
}

/// What decides the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Key {
    None,
    Identity,
    Column,
}

pub struct Policy {
    /// Of source, slot, publication and stream.
    pub slot: String,
    route: Route,
    refused: Refused,
    key: Key,
    pub partitions: u32,
    tables: [bool; TABLES.len()],
    /// TRUNCATE is captured.
    truncates: bool,
    streaming: bool,
    batches: u32,
    batch_bytes: &'static str,
    concurrent: u32,
    threshold: u32,
}

/// Where a row belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Topic(&'static str),
    /// The row belongs in this topic, which is not admitted.
    Kept(&'static str),
    Dropped,
}

/// The default topic.
const OTHER: &str = "other";
const DEAD: &str = "dead";
const KINDS: [&str; 4] = ["k0", "k1", "k2", "k3"];

impl Policy {
    pub fn new(rng: &mut fastrand::Rng, number: u32) -> Policy {
        let route = [Route::Bound, Route::ByTable, Route::ByColumn][rng.usize(0..3)];
        let refused = [Refused::Nothing, Refused::Drop, Refused::DeadLetter, Refused::Keep];
        let is_by_column = route == Route::ByColumn;
        let mut tables = [(); TABLES.len()].map(|()| rng.bool());
        tables[rng.usize(0..TABLES.len())] = true;
        let refused = if is_by_column { refused[rng.usize(0..4)] } else { Refused::Nothing };
        // Without dead letters, a DELETE that lacks the routing column would be held for good.
        if is_by_column && refused != Refused::DeadLetter {
            tables = std::array::from_fn(|table| table == FULL);
        }
        Policy {
            slot: format!("cap{number}"),
            route,
            refused,
            key: [Key::None, Key::Identity, Key::Column][rng.usize(0..3)],
            partitions: [1, 1, 3][rng.usize(0..3)],
            tables,
            truncates: rng.bool(),
            streaming: rng.bool(),
            batches: [1, 2, 8][rng.usize(0..3)],
            batch_bytes: ["64KiB", "256KiB", "1MiB"][rng.usize(0..3)],
            concurrent: [1, 2, 16][rng.usize(0..3)],
            // What is dropped by the operator's word would be while a breaker is open.
            threshold: if refused == Refused::Nothing { [1, 5][rng.usize(0..2)] } else { 1_000 },
        }
    }

    /// Its part of the configuration.
    pub fn text(&self) -> String {
        let Policy { slot, partitions, batches, batch_bytes, .. } = self;
        let streaming = if self.streaming { "on" } else { "off" };
        let tables = TABLES.iter().zip(self.tables).filter(|(_, is_captured)| *is_captured);
        let tables: Vec<String> = tables.map(|(table, _)| format!("public.{table}")).collect();
        let truncate = if self.truncates { ", \"TRUNCATE\"" } else { "" };
        let mut text = format!(
            "[sources.{slot}]\nkind = \"postgres_cdc\"\nto = \"west\"\n\
             connection = \"postgresql://tidegate@db/shop?sslmode=disable\"\nslot = \"{slot}\"\n\
             tables = {tables:?}\n\
             capture_operations = [\"INSERT\", \"UPDATE\", \"DELETE\"{truncate}]\n\
             retry_interval = \"50ms\"\nmax_retry_interval = \"1s\"\nstreaming = \"{streaming}\"\n\
             max_in_flight_batches = {batches}\nmax_batch_bytes = \"{batch_bytes}\"\n\
             commit_stop_grace = \"2s\"\naccept_risks = [\"routing_identity\"]\n"
        );
        let mut add = |line: std::fmt::Arguments<'_>| text.write_fmt(line).expect("a string");
        if self.route == Route::Bound {
            add(format_args!("stream = \"{slot}\"\ntopic = \"{OTHER}\"\n"));
        }
        add(format_args!("[sources.{slot}.routing]\n"));
        // The oracle expects one message for each change.
        add(format_args!("on_row_moved = \"update_only\"\non_truncate = \"one_partition\"\n"));
        if self.route != Route::Bound {
            add(format_args!("default_stream = \"{slot}\"\ndefault_topic = \"{OTHER}\"\n"));
        }
        if self.route == Route::ByColumn {
            add(format_args!("topic_column = \"kind\"\n"));
        }
        match self.key {
            Key::None => add(format_args!("partition_by = \"balanced\"\n")),
            Key::Identity => add(format_args!("partition_by = \"identity\"\n")),
            Key::Column => add(format_args!("partition_key_column = \"id\"\n")),
        }
        if self.route == Route::ByTable {
            add(format_args!("[sources.{slot}.routing.by_table]\n"));
            for table in TABLES.iter().zip(self.tables).take(2).filter(|t| t.1).map(|t| t.0) {
                add(format_args!(
                    "\"public.{table}\" = {{ stream = \"{slot}\", topic = \"{table}\" }}\n"
                ));
            }
        }
        let concurrent = self.concurrent;
        let threshold = self.threshold;
        add(format_args!(
            "[sources.{slot}.routing.topic_defaults]\npartitions_count = {partitions}\n\
             [sources.{slot}.routing.circuit_breaker]\nfailure_threshold = {threshold}\n\
             cool_down = \"2s\"\n\
             [sources.{slot}.routing.admission]\nmax_concurrent_destinations = {concurrent}\n"
        ));
        if self.refused != Refused::Nothing {
            let refused = KINDS[3];
            add(format_args!(
                "mode = \"denylist\"\n\
                 denylist = [{{ stream = \"{slot}\", topic = \"{refused}\" }}]\n"
            ));
        }
        match self.refused {
            Refused::Nothing | Refused::Keep => {}
            Refused::Drop => add(format_args!("on_admission_failure = \"drop\"\n")),
            Refused::DeadLetter => add(format_args!(
                "on_admission_failure = \"dead_letter\"\n\
                 dead_letter = {{ stream = \"{slot}\", topic = \"{DEAD}\" }}\n"
            )),
        }
        text
    }

    /// Every topic that it may write to.
    pub fn topics(&self) -> Vec<&'static str> {
        let own = match self.route {
            Route::Bound => Vec::new(),
            Route::ByTable => TABLES[..2].to_vec(),
            Route::ByColumn => KINDS.to_vec(),
        };
        let letters = (self.refused == Refused::DeadLetter).then_some(DEAD);
        own.into_iter().chain([OTHER]).chain(letters).collect()
    }

    /// Where a change of this table belongs.
    pub fn place(&self, change: &Change, table: Table) -> Place {
        // Of a deleted row the key is known, or all of it.
        let is_known = match change.op {
            Op::Insert | Op::Update(_) => true,
            Op::Delete => table == FULL,
            Op::Truncate(_) => false,
        };
        match self.route {
            Route::ByTable if table < 2 => Place::Topic(TABLES[table]),
            Route::ByColumn if is_known => {
                let kind = KINDS[usize::from(change.kind)];
                match self.refused {
                    _ if change.kind < 3 => Place::Topic(kind),
                    Refused::Nothing => Place::Topic(kind),
                    Refused::Drop => Place::Dropped,
                    Refused::DeadLetter => Place::Topic(DEAD),
                    Refused::Keep => Place::Kept(kind),
                }
            }
            Route::ByColumn if change.op == Op::Delete => Place::Topic(DEAD),
            _ => Place::Topic(OTHER),
        }
    }

    /// Rows stay in their order: everything in one partition, or by a key that this row has.
    pub fn is_ordered(&self, topic: &str, change: &Change) -> bool {
        let has_key = self.key != Key::None && !matches!(change.op, Op::Truncate(_));
        self.partitions == 1 || has_key && topic != DEAD
    }
}
