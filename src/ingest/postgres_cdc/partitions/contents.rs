//! Follows whether consumers have rows of one table partition, without looking at any message.
//!
//! The catalog query shows whether the partition is empty. For the time between two queries, it is
//! enough that Postgres describes a partition in the replication stream before its first row, and
//! again before the first row in each new file.

use super::rewrite::precedes;
use crate::ingest::postgres_cdc::migrations::LOCKED;
use crate::ingest::postgres_cdc::snapshot::window::Visibility;

/// Whether a partition has rows. The numbers are saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Occupancy {
    #[default]
    Empty = 0,
    /// By the server's statistics, which are estimates, all its rows were deleted.
    Vacated = 1,
    Occupied = 2,
}

impl Occupancy {
    /// The number for table `c`. It is NULL if measuring the table would wait for a lock, or has
    /// measured a newer file than the query sees.
    pub fn sql() -> String {
        format!(
            "CASE WHEN c.relkind <> 'r' THEN 0 \
             WHEN c.relpages = 0 AND c.oid IN ({LOCKED}) THEN NULL \
             WHEN c.relpages = 0 AND COALESCE(pg_catalog.pg_relation_size(c.oid), 0) = 0 \
             THEN CASE WHEN pg_catalog.pg_relation_filenode(c.oid) = c.relfilenode THEN 0 END \
             WHEN pg_catalog.pg_stat_get_live_tuples(c.oid) = 0 \
             AND (pg_catalog.pg_stat_get_dead_tuples(c.oid) > 0 OR c.reltuples = 0) \
             THEN 1 ELSE 2 END"
        )
    }

    pub fn from_number(number: u8) -> Occupancy {
        match number {
            0 => Occupancy::Empty,
            1 => Occupancy::Vacated,
            _ => Occupancy::Occupied,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// As of the last query that has found the partition in its known file.
    pub occupancy: Occupancy,
    /// The oldest and the latest transaction in which the stream has described the partition since.
    writers: Option<(u32, u32)>,
}

impl Contents {
    pub const OCCUPIED: Contents = Contents { occupancy: Occupancy::Occupied, writers: None };

    pub fn record_writer(&mut self, xid: u32) {
        let first = self.first_writer().filter(|first| precedes(*first, xid));
        self.writers = Some((first.unwrap_or(xid), xid));
    }

    pub fn first_writer(self) -> Option<u32> {
        self.writers.map(|(first, _)| first)
    }

    pub fn may_have_rows(self) -> bool {
        self.occupancy != Occupancy::Empty || self.writers.is_some()
    }

    pub fn probably_has_rows(self) -> bool {
        self.occupancy == Occupancy::Occupied || self.writers.is_some()
    }

    /// Takes the result of a query, which accounts for the writers that were visible to it.
    pub fn settle(&mut self, occupancy: Option<Occupancy>, visibility: &Visibility) {
        if let Some(occupancy) = occupancy {
            self.occupancy = occupancy;
            self.writers.take_if(|(_, latest)| visibility.sees(*latest));
        }
    }

    /// `first_writer` is 0 if there is none.
    pub fn from_saved(occupancy: u8, first_writer: u32) -> Contents {
        let writers = (first_writer != 0).then_some((first_writer, first_writer));
        Contents { occupancy: Occupancy::from_number(occupancy), writers }
    }
}
