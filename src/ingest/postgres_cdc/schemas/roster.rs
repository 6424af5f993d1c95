//! Remembers which tables the captured schemas contained at the last catalog query (*survey*).
//! Postgres sends nothing when a table joins or leaves a schema, so these events are found by
//! comparing each survey with the previous one.

use hashbrown::HashMap;

use super::{Coverage, SchemaInventory, Surveyed};
use crate::batch::KnownTable;
use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres_cdc::setup::few;
use crate::ingest::postgres_cdc::table_record::{self, TableRecord};
use crate::pg_wire::Lsn;

/// The tables and schemas that are remembered (I5). Further tables are captured all the same.
pub(crate) const MAX_TABLES: usize = 4096;
/// The `arrival` of an entry whose changes are not captured. No transaction has this id.
const AWAY: u32 = 1;

/// A table, or a schema under its name in `tables`.
#[derive(Clone, Debug)]
struct RosterEntry {
    name: TableName,
    arrival: u32,
    /// The entry was captured at least up to this LSN.
    verified: Lsn,
}

/// The result of one comparison.
#[derive(Debug, Default)]
pub(crate) struct RosterChanges {
    /// The WAL in which a table that has returned was not captured, and why.
    pub gap: Option<(Lsn, Lsn, String)>,
    /// The tables and schemas of that gap.
    pub returned: Vec<TableName>,
    pub warnings: Vec<Finding>,
    pub must_save: bool,
}

/// The entries by OID, in the order of the survey.
#[derive(Clone, Debug, Default)]
pub(crate) struct SchemaRoster {
    entries: Vec<(u32, RosterEntry)>,
}

/// One comparison in progress.
#[derive(Default)]
struct RosterComparison {
    /// The entries that the survey has not matched yet, by OID and whether they are schemas.
    before: HashMap<(u32, bool), RosterEntry>,
    after: Vec<(u32, RosterEntry)>,
    /// How far the schemas that were surveyed before are verified, by name.
    watched: HashMap<String, Lsn>,
    position: Lsn,
    returned: Vec<RosterEntry>,
    uncaptured: Vec<(Coverage, String)>,
    joined: Vec<String>,
    renamed: Vec<String>,
}

impl SchemaRoster {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> SchemaRoster {
        let entries = table_record::take(saved, |record| match record {
            TableRecord::SchemaTable { oid, name, arrival, verified } => {
                Some((oid, RosterEntry { name, arrival, verified }))
            }
            _ => None,
        });
        SchemaRoster { entries }
    }

    /// The entries as they are saved.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        self.entries.iter().cloned().map(|(oid, RosterEntry { name, arrival, verified })| {
            TableRecord::SchemaTable { oid, name, arrival, verified }.encode()
        })
    }

    /// The tables that the next survey must describe.
    pub fn oids(&self) -> impl Iterator<Item = u32> {
        self.entries.iter().filter(|(_, it)| !it.name.is_schema()).map(|(oid, _)| *oid)
    }

    /// Compares a survey with the one before. Everything before `position` is delivered.
    pub fn review(
        &mut self,
        inventory: &SchemaInventory,
        tables: &TableSelection,
        position: Lsn,
    ) -> RosterChanges {
        let key = |(oid, entry): &(u32, RosterEntry)| (*oid, entry.arrival, entry.name.clone());
        let keys: Vec<_> = self.entries.iter().map(key).collect();
        let before = self.entries.drain(..).map(|(oid, it)| ((oid, it.name.is_schema()), it));
        let mut comparison =
            RosterComparison { before: before.collect(), position, ..RosterComparison::default() };
        comparison.schemas(inventory, tables);
        inventory.tables.iter().for_each(|table| comparison.table(table, tables));
        self.entries = std::mem::take(&mut comparison.after);
        let must_save = !self.entries.iter().map(key).eq(keys);
        let mut changes = RosterChanges { must_save, ..comparison.changes(inventory.wal_end) };
        if must_save && self.entries.len() >= MAX_TABLES {
            changes.warnings.push(warning(
                "schema_tables",
                format!("only {MAX_TABLES} tables are watched for leaving their schema"),
                "nothing, the changes of all tables are captured",
            ));
        }
        changes
    }
}

impl RosterComparison {
    fn schemas(&mut self, inventory: &SchemaInventory, tables: &TableSelection) {
        let earlier = self.before.values().filter(|entry| entry.name.is_schema());
        self.watched = earlier.map(|it| (it.name.schema.clone(), it.verified)).collect();
        for schema in &inventory.schemas {
            let name = TableName::of_schema(&schema.name);
            let Some(oid) = schema.oid else {
                let lost = self.before.iter().filter(|(_, entry)| entry.name == name);
                let away = |it: &RosterEntry| RosterEntry { arrival: AWAY, ..it.clone() };
                self.after.extend(lost.map(|((oid, _), entry)| (*oid, away(entry))));
                continue;
            };
            // A table that was created while the schema had another name is not known.
            match self.before.remove(&(oid, true)) {
                Some(was) if was.arrival == AWAY || was.name != name => self.returned.push(was),
                // Another schema has taken the name, with whatever its tables hold.
                None if self.watched.contains_key(&schema.name) => {
                    self.joined.push(name.to_string())
                }
                _ => {}
            }
            self.after.push((oid, RosterEntry { name, arrival: 0, verified: self.position }));
        }
        // Removing a schema from the configuration also forgets its tables.
        let watched = &self.watched;
        self.before.retain(|_, RosterEntry { name, .. }| {
            let is_excluded = !name.is_schema() && tables.excludes(&name.schema, &name.name);
            tables.has_schema(&name.schema) && !is_excluded || !watched.contains_key(&name.schema)
        });
    }

    fn table(&mut self, table: &Surveyed, tables: &TableSelection) {
        let was = self.before.remove(&(table.oid, false));
        let name = table.name.clone();
        let shown = table.name.to_string();
        let watched = self.watched.get(&name.schema).copied();
        let has_room = self.after.len() < MAX_TABLES;
        let entry = match (table.coverage, was) {
            (Coverage::Delegated, was) => {
                return self.returned.extend(was.filter(|was| was.arrival == AWAY));
            }
            (Coverage::Captured, was) => {
                match was {
                    Some(was) if was.arrival != table.arrival => self.returned.push(was),
                    Some(was) if was.name != name => {
                        self.renamed.push(format!("{} is now {shown}", was.name));
                    }
                    None if watched.is_some() && has_room => {
                        self.joined.extend((!table.is_original).then_some(shown));
                    }
                    _ => {}
                }
                RosterEntry { name, arrival: table.arrival, verified: self.position }
            }
            (_, Some(was)) if was.arrival == AWAY => was,
            // Its schema has just been removed from the configuration.
            (Coverage::Outside, None) if watched.is_some() => return,
            (_, None) if tables.excludes(&name.schema, &name.name) => return,
            (coverage, was) => {
                // Set-up has reported the tables of a schema that is new.
                let is_new = was.is_none() && watched.is_none() && tables.has_schema(&name.schema);
                self.uncaptured.extend((has_room && !is_new).then_some((coverage, shown)));
                let verified = watched.unwrap_or(self.position);
                RosterEntry {
                    arrival: AWAY,
                    ..was.unwrap_or(RosterEntry { name, arrival: AWAY, verified })
                }
            }
        };
        self.after.extend(has_room.then_some((table.oid, entry)));
    }

    fn changes(&self, wal_end: Lsn) -> RosterChanges {
        let of = |coverage: Coverage| {
            let same = self.uncaptured.iter().filter(|it| it.0 == coverage);
            coverage.warning(&same.map(|it| it.1.clone()).collect::<Vec<_>>())
        };
        let all = [Coverage::Outside, Coverage::Unlogged, Coverage::Misnamed];
        let mut warnings: Vec<Finding> = all.into_iter().filter_map(of).collect();
        if !self.joined.is_empty() {
            warnings.push(warning(
                "table_joined",
                format!("{} may have rows from before it was captured", few(&self.joined)),
                "unless a snapshot sends them, copy them by hand",
            ));
        }
        if !self.renamed.is_empty() {
            warnings.push(warning(
                "table_name_changed",
                format!("{}, and is sent and routed under that name", few(&self.renamed)),
                "request a snapshot, if consumers need the earlier rows under the new name",
            ));
        }
        let names: Vec<String> = self.returned.iter().map(|it| it.name.to_string()).collect();
        let why = format!("rows may have been written while {} was not captured", few(&names));
        let first = self.returned.iter().map(|entry| entry.verified).min();
        let returned = self.returned.iter().map(|it| it.name.clone()).collect();
        RosterChanges {
            gap: first.map(|first| (first, wal_end, why)),
            returned,
            warnings,
            must_save: false,
        }
    }
}

fn warning(code: &'static str, found: String, fix: &str) -> Finding {
    Finding::new(Level::Warning, code, found, "", fix)
}
