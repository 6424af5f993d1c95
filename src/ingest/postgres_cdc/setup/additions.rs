//! Chooses the transactions in which set-up adds tables to its publication.
//!
//! Adding a table needs a lock that waits for the table's writers. A transaction that waited for
//! one table while it held another would block the application, and could deadlock with it. Several
//! tables are therefore locked together only if that needs no wait. If it fails, the group is
//! halved until the busy tables are known, and each of those then gets a transaction of its own.

use crate::config::TableName;

/// The waits that may fail in one set-up. The replication stream pauses during each.
const MAX_FAILED_WAITS: usize = 3;

/// One transaction that adds tables.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Addition {
    WithoutWaiting(Vec<TableName>),
    Waiting(TableName),
}

/// The tables that are still to be tried.
#[derive(Debug, Default)]
pub(super) struct PendingAdditions {
    groups: Vec<Vec<TableName>>,
    busy: Vec<TableName>,
    failed_waits: usize,
    seed: u64,
}

impl PendingAdditions {
    /// `seed` orders the busy tables. It should differ between set-ups, so that tables that are
    /// always busy cannot keep another one from being tried.
    pub fn new(tables: Vec<TableName>, seed: u64) -> PendingAdditions {
        let groups = if tables.is_empty() { Vec::new() } else { vec![tables] };
        PendingAdditions { groups, seed, ..PendingAdditions::default() }
    }

    pub fn pop(&mut self) -> Option<Addition> {
        if let Some(group) = self.groups.pop() {
            return Some(Addition::WithoutWaiting(group));
        }
        if self.busy.is_empty() || self.failed_waits >= MAX_FAILED_WAITS {
            return None;
        }
        let index = fastrand::Rng::with_seed(self.seed).usize(..self.busy.len());
        Some(Addition::Waiting(self.busy.swap_remove(index)))
    }

    pub fn handle_failure(&mut self, addition: Addition) {
        match addition {
            Addition::WithoutWaiting(mut group) if group.len() > 1 => {
                let second_half = group.split_off(group.len() / 2);
                self.groups.extend([second_half, group]);
            }
            Addition::WithoutWaiting(group) => self.busy.extend(group),
            Addition::Waiting(_) => self.failed_waits += 1,
        }
    }
}

impl Addition {
    pub fn tables(&self) -> &[TableName] {
        match self {
            Addition::WithoutWaiting(tables) => tables,
            Addition::Waiting(table) => std::slice::from_ref(table),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one table for each letter: `i` is idle, `b` is free after a wait, and `x` never is.
    /// Returns the added ones and the number of waits.
    fn add(letters: &str, seed: u64) -> (String, usize) {
        let table = |letter: char| TableName { schema: "s".into(), name: letter.into() };
        let mut pending = PendingAdditions::new(letters.chars().map(table).collect(), seed);
        let mut added = String::new();
        let mut waits = 0;
        while let Some(addition) = pending.pop() {
            let may_wait = matches!(addition, Addition::Waiting(_));
            waits += usize::from(may_wait);
            match addition.tables().iter().all(|it| it.name == "i" || it.name == "b" && may_wait) {
                true => added.extend(addition.tables().iter().map(|it| it.name.as_str())),
                false => pending.handle_failure(addition),
            }
        }
        (added, waits)
    }

    #[test]
    fn busy_tables_hold_up_no_other_and_cost_few_waits() {
        assert_eq!(add("", 0), (String::new(), 0));
        assert_eq!(add("xibiib", 0), ("iiibb".to_owned(), 3));
        assert_eq!(add("xxxxixxxxi", 0), ("ii".to_owned(), MAX_FAILED_WAITS));
        assert!((0..64).any(|seed| add("xxxxbxxxx", seed).0 == "b"));
    }
}
