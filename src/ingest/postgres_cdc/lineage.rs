//! Remembers which tables were captured under which names, across connections and restarts.
//!
//! The configuration uses the current table names, but the WAL uses the names at the time of each
//! change. A table that was once captured is therefore tracked under any name. Rows that it
//! received under another name are delivered if the table later has a configured name again.
//! Otherwise they stop the capture until an operator accepts their loss.
//!
//! A table that is captured only as a member of a schema may leave that schema. Set-up then stops
//! tracking the table, and the capture continues.

use hashbrown::{HashMap, HashSet};

use super::schemas::{MAX_TABLES, SchemaInventory};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::catalog::{Claim, Claims, TableFact};
use crate::pg_wire::Lsn;

/// The most tables remembered besides the configured ones (I5). The oldest are evicted.
pub const MAX_FORMER: usize = 256;

impl Claims {
    /// Builds the claims from `known`, as updated by `reconcile` with these `facts`.
    pub fn new(known: &[KnownTable], facts: &[TableFact], has_oids: bool) -> Claims {
        let facts = by_oid(facts);
        let mut claims = Claims::default();
        for table in known {
            let name = TableName { schema: table.schema.clone(), name: table.name.clone() };
            let since = Lsn(table.since);
            let holds = table.custody != CaptureStatus::Released;
            let mut claim = Claim { since, holds, ..Claim::lost(name.clone()) };
            if let Some(TableFact { schema, name, as_of, .. }) = facts.get(&table.oid) {
                claim.table = TableName { schema: schema.clone(), name: name.clone() };
                claim.as_of = *as_of;
            }
            if has_oids {
                claims.by_oid.insert(table.oid, claim);
            } else if let CaptureStatus::Succeeded(at) = table.custody {
                claims.by_name.insert(name, Claim { as_of: Lsn(at), holds: false, ..claim });
            }
        }
        claims
    }
}

/// Records that a table has a configured name.
pub(crate) fn record_name(
    known: &mut Vec<KnownTable>,
    tables: &TableSelection,
    mut met: KnownTable,
) {
    let Some(capacity) = capacity(tables) else { return };
    let mut is_new = true;
    for table in known.iter_mut().filter(|table| table.oid == met.oid) {
        met.since = met.since.min(table.since);
        table.since = met.since;
        is_new &= (&table.schema, &table.name) != (&met.schema, &met.name);
    }
    if !is_new {
        return;
    }
    known.push(met);
    if known.len() > capacity {
        let has_heir = |at: &usize| {
            let KnownTable { schema, name, .. } = &known[*at];
            known[at + 1..].iter().any(|later| later.schema == *schema && later.name == *name)
        };
        let earlier = &known[..known.len() - 1];
        let unlisted =
            earlier.iter().position(|table| tables.by_pattern(&table.schema, &table.name));
        let oldest = unlisted.or_else(|| (0..known.len()).find(has_heir)).unwrap_or(0);
        known.remove(oldest);
    }
}

/// The most tables that are remembered; `None` if none are.
fn capacity(tables: &TableSelection) -> Option<usize> {
    let listed = tables.entries()?;
    let has_pattern = listed.iter().any(|entry| entry.is_pattern() || entry.is_in_any_schema());
    Some(listed.len() + MAX_FORMER + if has_pattern { MAX_TABLES } else { 0 })
}

/// The OIDs of the tables that were captured by their schema.
pub(crate) fn by_schema(
    known: &[KnownTable],
    tables: &TableSelection,
) -> impl Iterator<Item = u32> {
    known
        .iter()
        .filter(|table| tables.by_pattern(&table.schema, &table.name))
        .map(|table| table.oid)
}

/// Forgets the tables that were captured by their schema and are dropped.
pub(crate) fn forget_dropped(
    known: &mut Vec<KnownTable>,
    tables: &TableSelection,
    inventory: &SchemaInventory,
) {
    let existing: HashSet<u32> = inventory.tables.iter().map(|table| table.oid).collect();
    known.retain(|KnownTable { oid, schema, name, since, .. }| {
        existing.contains(oid) || *since >= inventory.wal_end.0 || !tables.by_pattern(schema, name)
    });
}

/// Updates `known` with the tables that set-up found, for a stream that starts at `position`.
pub(crate) fn reconcile(
    known: &mut Vec<KnownTable>,
    tables: &TableSelection,
    facts: &[TableFact],
    position: Lsn,
) {
    let Some(capacity) = capacity(tables) else { return known.clear() };
    for TableFact { oid, schema, name, as_of, .. } in facts {
        // The tables of a large schema must not evict those that have had rows.
        if known.len() >= capacity && tables.by_pattern(schema, name) {
            continue;
        }
        let schema = schema.clone();
        let name = name.clone();
        let custody = CaptureStatus::Captured;
        record_name(known, tables, KnownTable { oid: *oid, schema, name, since: as_of.0, custody });
    }
    let facts = by_oid(facts);
    known.retain_mut(|table| {
        table.custody = match (facts.get(&table.oid), table.custody) {
            (Some(now), _) if now.schema == table.schema && now.name == table.name => {
                CaptureStatus::Captured
            }
            (Some(_), CaptureStatus::Succeeded(at)) => return position.0 < at,
            (Some(now), _) => CaptureStatus::Succeeded(now.as_of.0),
            (None, CaptureStatus::Succeeded(_)) => return false,
            (None, _) if tables.by_pattern(&table.schema, &table.name) => CaptureStatus::Released,
            // Removing a name from the configuration also forgets its tables.
            (None, _) => return tables.includes(&table.schema, &table.name),
        };
        true
    });
}

fn by_oid(facts: &[TableFact]) -> HashMap<u32, &TableFact> {
    facts.iter().map(|fact| (fact.oid, fact)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> TableName {
        TableName { schema: "public".into(), name: name.into() }
    }

    /// A set-up at `as_of` of a configuration that names these tables.
    fn set_up(known: &mut Vec<KnownTable>, tables: &[(u32, &str)], as_of: u64) -> Vec<TableFact> {
        let fact = |(oid, name): &(u32, &str)| {
            let TableName { schema, name } = named(name);
            TableFact { schema, name, oid: *oid, as_of: Lsn(as_of), full: false, columns: vec![] }
        };
        let facts: Vec<TableFact> = tables.iter().map(fact).collect();
        let listed = TableSelection::of(tables.iter().map(|(_, name)| named(name)).collect());
        reconcile(known, &listed, &facts, Lsn(as_of - 50));
        facts
    }

    #[test]
    fn an_earlier_name_counts_until_the_position_has_passed_it() {
        let mut known = Vec::new();
        set_up(&mut known, &[(5, "t")], 100);
        set_up(&mut known, &[(5, "u")], 200);
        let facts = set_up(&mut known, &[(5, "u")], 220);
        let claim = Claim { table: named("u"), since: Lsn(100), as_of: Lsn(220), holds: true };
        assert_eq!(Claims::new(&known, &facts, true).by_oid[&5], claim);
        let of_name = Claim { as_of: Lsn(200), holds: false, ..claim };
        assert_eq!(Claims::new(&known, &facts, false).by_name[&named("t")], of_name);
        let facts = set_up(&mut known, &[(5, "u")], 250);
        assert!(Claims::new(&known, &facts, false).by_name.is_empty());
    }

    #[test]
    fn a_replaced_table_is_owed_for_as_long_as_its_name_is_configured() {
        let mut known = Vec::new();
        set_up(&mut known, &[(5, "t"), (7, "u")], 100);
        let facts = set_up(&mut known, &[(6, "t"), (7, "u")], 200);
        let claim = Claim { since: Lsn(100), ..Claim::lost(named("t")) };
        assert_eq!(Claims::new(&known, &facts, true).by_oid[&5], claim);
        set_up(&mut known, &[(7, "u")], 300);
        assert_eq!(known.iter().map(|table| table.oid).collect::<Vec<_>>(), [7]);
    }

    #[test]
    fn a_table_that_is_made_anew_without_end_pushes_no_other_out() {
        let mut known = Vec::new();
        for oid in 100..1_000 {
            set_up(&mut known, &[(5, "steady"), (oid, "t")], u64::from(oid));
        }
        assert_eq!(known.len(), 2 + MAX_FORMER);
        assert_eq!((known[0].oid, known[0].since), (5, 100));
    }
}
