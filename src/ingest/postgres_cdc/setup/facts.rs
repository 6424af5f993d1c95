//! Parses the results of setup's catalog queries. A value that does not parse is a finding of its
//! own, because a connection pooler or a fork of Postgres may reply differently.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::TableOwner;
use crate::config::TableName;
use crate::ingest::postgres::catalog::{FactColumn, TableFact};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::relation::Domain;
use crate::ingest::postgres::service::ManagedService;
use crate::ingest::postgres_cdc::deferrable_key::DeferrableKey;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;

/// The server and the role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// `150004` is 15.4.
    pub version: u32,
    pub database: String,
    pub role: String,
    /// effective_wal_level from Postgres 19 on; a standby has its primary's.
    pub wal_level: String,
    /// wal_sender_timeout; `None` if it is disabled.
    pub sender_timeout: Option<Duration>,
    pub max_slots: u32,
    pub slots: u32,
    pub max_senders: u32,
    pub senders: u32,
    /// max_slot_wal_keep_size; `-1` for no limit.
    pub keep_size: String,
    pub standby: bool,
    /// hot_standby_feedback is off.
    pub lacks_feedback: bool,
    /// synchronous_standby_names matches this application.
    pub may_wait_for_us: bool,
    pub encoding: String,
    /// `lc_monetary` is not `C`.
    pub has_money_locale: bool,
    /// The role may create a publication.
    pub may_create: bool,
    pub service: Option<&'static ManagedService>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// The output plugin; `None` for a physical slot.
    pub plugin: Option<String>,
    pub logical: bool,
    pub database: Option<String>,
    pub temporary: bool,
    pub active_pid: Option<u32>,
    /// The active client's address and application name, as far as the role may see them.
    pub client: String,
    pub restart_lsn: Option<Lsn>,
    pub confirmed: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved`, `lost`.
    pub wal_status: String,
    /// The bytes of WAL that can be written before the slot may be lost.
    pub safe_wal_size: Option<i64>,
    /// Decodes at PREPARE.
    pub two_phase: bool,
    /// Standbys copy it.
    pub failover: bool,
    /// It is such a copy, or was one before a promotion.
    pub synced: bool,
    /// Why the server invalidated the slot.
    pub invalid: Option<String>,
    /// The age of the slot's catalog snapshot, in transactions.
    pub age: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    pub name: String,
    pub all_tables: bool,
    /// What it publishes, in the order of INSERT, UPDATE, DELETE, TRUNCATE.
    pub operations: [bool; 4],
    /// Whether partitions are published under the name of their root.
    pub via_root: bool,
    /// The number of transactions since the publication was created or altered.
    pub age: i64,
    /// Whether Tidegate has created the publication, and may therefore alter it.
    pub is_own: bool,
}

/// A table, or a partition below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub oid: u32,
    /// The configured table, of which `table` may be a partition.
    pub root: TableName,
    pub table: TableName,
    pub is_root: bool,
    /// `r`, `p`, and others that have no changes.
    pub kind: char,
    /// `p`ermanent, `u`nlogged, `t`emporary.
    pub persistence: char,
    /// Replica identity.
    pub identity: char,
    pub owner: TableOwner,
    /// Whether the table has a primary key that can serve as replica identity.
    pub has_key: bool,
    pub deferrable_key: Option<DeferrableKey>,
    /// Whether an index is set as the replica identity.
    pub has_index: bool,
    /// A unique index that could become the replica identity.
    pub unique_index: Option<String>,
    /// Up to ten inheriting tables that are not configured, separated by commas.
    pub children: Option<String>,
    pub has_generated_column: bool,
}

impl Table {
    /// Says what a table has in place of a usable primary key.
    pub fn describe_missing_key(&self) -> &'static str {
        if self.deferrable_key.is_some() { "a deferrable primary key" } else { "no primary key" }
    }

    /// Its replica identity as SQL writes it.
    pub fn identity_name(&self) -> &'static str {
        match self.identity {
            'f' => "FULL",
            'i' => "USING INDEX",
            'd' => "DEFAULT",
            _ => "NOTHING",
        }
    }
}

/// A table of a publication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    pub table: TableName,
    pub has_filter: bool,
    /// Its row filter as SQL, unless a migration has locked the table.
    pub filter: Option<String>,
    /// Columns that its column list leaves out, other than generated ones.
    pub unlisted: Vec<String>,
    /// It has a column list, which may name every column.
    pub has_list: bool,
    /// The columns that its row filter reads.
    pub filtered: Vec<String>,
    /// The generated columns that are sent, which needs Postgres 18.
    pub sent_generated: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnFact {
    pub table: TableName,
    /// REPLICA IDENTITY FULL.
    pub full: bool,
    pub name: String,
    /// Its `attnum`, which a rename keeps.
    pub number: u16,
    /// Its type as SQL writes it.
    pub type_name: String,
    pub type_oid: u32,
    /// The type beneath a domain.
    pub base_oid: Option<u32>,
    /// Its values may be stored out of line.
    pub long: bool,
    /// Generated: not part of changes unless so published.
    pub generated: bool,
    /// Whether the column is part of the row's key: the replica identity, or with REPLICA IDENTITY
    /// FULL the primary key if there is one.
    pub key: bool,
}

/// The configured tables as of WAL position `as_of`, with their columns if those were queried.
pub fn table_facts(tables: &[Table], columns: &[ColumnFact], as_of: Lsn) -> Vec<TableFact> {
    let roots = tables.iter().filter(|table| table.is_root);
    let mut oids: BTreeMap<&TableName, u32> =
        roots.map(|table| (&table.table, table.oid)).collect();
    let fact = |TableName { schema, name }: &TableName, oid, columns: &[ColumnFact]| TableFact {
        schema: schema.clone(),
        name: name.clone(),
        oid,
        as_of,
        full: columns.first().is_some_and(|column| column.full),
        columns: columns.iter().map(ColumnFact::to_column).collect(),
    };
    let mut facts: Vec<TableFact> = columns
        .chunk_by(|one, other| one.table == other.table)
        .map(|same| fact(&same[0].table, oids.remove(&same[0].table).unwrap_or(0), same))
        .collect();
    facts.extend(oids.into_iter().map(|(table, oid)| fact(table, oid, &[])));
    facts
}

/// One row of a query result.
#[derive(Clone, Copy, Debug)]
pub struct Record<'r> {
    /// The subject of the query, for error texts.
    what: &'static str,
    columns: &'r [String],
    values: &'r [Option<String>],
}

/// The rows of a query's last statement.
pub fn records<'r>(what: &'static str, answer: &'r [Rows]) -> impl Iterator<Item = Record<'r>> {
    answer.last().into_iter().flat_map(move |Rows { columns, rows, .. }| {
        rows.iter().map(move |values| Record { what, columns, values })
    })
}

/// The result of the statement in `answer` whose first column has this name, as an answer of its
/// own.
pub fn result_set<'r>(answer: &'r [Rows], first_column: &str) -> Option<&'r [Rows]> {
    let is_it = |rows: &&Rows| rows.columns.first().is_some_and(|name| name == first_column);
    answer.iter().find(is_it).map(std::slice::from_ref)
}

pub fn read_all<'r, T>(
    what: &'static str,
    answer: &'r [Rows],
    read: impl Fn(Record<'r>) -> Result<T, Finding>,
) -> Result<Vec<T>, Finding> {
    records(what, answer).map(read).collect()
}

fn at_most_one<'r>(what: &'static str, answer: &'r [Rows]) -> Result<Option<Record<'r>>, Finding> {
    let mut rows = records(what, answer);
    let first = rows.next();
    rows.next().map_or(Ok(first), |_| Err(unexpected(what, "several rows", "one row")))
}

impl<'r> Record<'r> {
    /// A value; `None` if it is NULL or not there.
    pub fn value(&self, name: &str) -> Option<&'r str> {
        let at = self.columns.iter().position(|column| column == name)?;
        self.values.get(at)?.as_deref()
    }

    pub fn text(&self, name: &'static str) -> Result<String, Finding> {
        let value = self.value(name).map(str::to_owned);
        value.ok_or_else(|| unexpected(self.what, &format!("no {name}"), "a value"))
    }

    pub fn parsed<T: FromStr>(&self, name: &'static str) -> Result<T, Finding> {
        let text = self.text(name)?;
        text.parse()
            .map_err(|_| unexpected(self.what, &format!("{name} {text:?}"), "a value of its type"))
    }

    pub fn optional<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, Finding> {
        self.value(name).map(|_| self.parsed(name)).transpose()
    }

    pub fn json<T: DeserializeOwned>(&self, name: &'static str) -> Result<Option<T>, Finding> {
        let parsed = self.value(name).map(serde_json::from_str).transpose();
        parsed.map_err(|error| unexpected(self.what, &format!("{name} with {error}"), "JSON"))
    }

    pub fn flag(&self, name: &'static str) -> Result<bool, Finding> {
        match self.value(name) {
            Some("t" | "true" | "on") => Ok(true),
            Some("f" | "false" | "off") => Ok(false),
            Some(text) => Err(unexpected(self.what, &format!("{name} {text:?}"), "t or f")),
            None => Err(unexpected(self.what, &format!("no {name}"), "t or f")),
        }
    }

    pub fn table(&self, schema: &'static str, name: &'static str) -> Result<TableName, Finding> {
        Ok(TableName { schema: self.text(schema)?, name: self.text(name)? })
    }
}

fn unexpected(what: &'static str, seen: &str, wanted: &str) -> Finding {
    Finding::refusal(
        "unexpected_answer",
        format!("the query for {what} returned {seen}"),
        wanted,
        "connect directly to Postgres 14 to 18, not through a connection pooler",
    )
}

/// Whether a list such as `ANY 1 (a, "b")` has this application, or any.
fn is_standby((list, application): (&str, &str)) -> bool {
    let mut names = list.split(['(', ',', ')']).map(|name| name.trim().trim_matches('"'));
    names.any(|name| name == "*" || !name.is_empty() && name.eq_ignore_ascii_case(application))
}

impl Server {
    pub fn read(answer: &[Rows]) -> Result<Server, Finding> {
        let row = at_most_one("the server", answer)?;
        let row = row.ok_or_else(|| unexpected("the server", "no row", "one row"))?;
        let timeout: u64 = row.parsed("sender_timeout")?;
        Ok(Server {
            version: row.parsed("version")?,
            database: row.text("database")?,
            role: row.text("role")?,
            wal_level: row.text("wal_level")?,
            sender_timeout: Some(Duration::from_millis(timeout)).filter(|t| !t.is_zero()),
            max_slots: row.parsed("max_slots")?,
            slots: row.parsed("slots")?,
            max_senders: row.parsed("max_senders")?,
            senders: row.parsed("senders")?,
            keep_size: row.text("keep_size")?,
            standby: row.flag("standby")?,
            lacks_feedback: row.value("feedback") == Some("off"),
            may_wait_for_us: row
                .value("synchronous")
                .zip(row.value("application"))
                .is_some_and(is_standby),
            encoding: row.text("encoding")?,
            has_money_locale: row.value("lc_monetary").is_some_and(|locale| locale != "C"),
            may_create: row.flag("may_create")?,
            service: row.value("service_role").and_then(ManagedService::of_role),
        })
    }
}

impl Slot {
    /// `None` if the slot does not exist.
    pub fn read(answer: &[Rows]) -> Result<Option<Slot>, Finding> {
        let Some(row) = at_most_one("the slot", answer)? else { return Ok(None) };
        let client = [row.value("client_addr"), row.value("application_name")];
        let client: Vec<&str> = client.into_iter().flatten().filter(|t| !t.is_empty()).collect();
        Ok(Some(Slot {
            plugin: row.value("plugin").map(str::to_owned),
            logical: row.value("slot_type") == Some("logical"),
            database: row.value("database").map(str::to_owned),
            temporary: row.flag("temporary")?,
            active_pid: row.optional("active_pid")?,
            client: client.join(" "),
            restart_lsn: row.optional("restart_lsn")?,
            confirmed: row.optional("confirmed_flush_lsn")?,
            wal_status: row.value("wal_status").unwrap_or_default().to_owned(),
            safe_wal_size: row.optional("safe_wal_size")?,
            two_phase: row.value("two_phase") == Some("t"),
            failover: row.value("failover") == Some("t"),
            synced: row.value("synced") == Some("t"),
            invalid: row.value("invalid").map(str::to_owned),
            age: row.optional("age")?,
        }))
    }
}

impl Publication {
    pub fn read(answer: &[Rows]) -> Result<Vec<Publication>, Finding> {
        read_all("publications", answer, |row| {
            Ok(Publication {
                name: row.text("name")?,
                all_tables: row.flag("all_tables")?,
                operations: [
                    row.flag("insert")?,
                    row.flag("update")?,
                    row.flag("delete")?,
                    row.flag("truncate")?,
                ],
                via_root: row.flag("via_root")?,
                age: row.parsed("age")?,
                is_own: row.value("is_own") == Some("t"),
            })
        })
    }
}

impl Published {
    /// A table that is published with all its rows and columns.
    pub fn whole(table: &TableName) -> Published {
        let (has_filter, filter, unlisted, has_list, filtered, sent_generated) = Default::default();
        let table = table.clone();
        Published { table, has_filter, filter, unlisted, has_list, filtered, sent_generated }
    }

    pub fn read(answer: &[Rows]) -> Result<Vec<Published>, Finding> {
        read_all("published tables", answer, |row| {
            let columns = |name| row.json::<Vec<String>>(name).map(Option::unwrap_or_default);
            Ok(Published {
                table: row.table("schema", "name")?,
                has_filter: row.value("has_filter") == Some("t"),
                filter: row.value("filter").map(str::to_owned),
                unlisted: columns("unlisted")?,
                has_list: row.value("has_list") == Some("t"),
                filtered: columns("filtered")?,
                sent_generated: columns("sent_generated")?,
            })
        })
    }
}

impl Table {
    pub fn read(answer: &[Rows]) -> Result<Vec<Table>, Finding> {
        read_all("tables", answer, |row| {
            Ok(Table {
                oid: row.parsed("oid")?,
                root: row.table("root_schema", "root_name")?,
                table: row.table("schema", "name")?,
                is_root: row.flag("is_root")?,
                kind: row.parsed("kind")?,
                persistence: row.parsed("persistence")?,
                identity: row.parsed("identity")?,
                owner: TableOwner::read(row)?,
                has_key: row.flag("has_key")?,
                deferrable_key: row.json("deferrable_key")?,
                has_index: row.flag("has_index")?,
                unique_index: row.value("unique_index").map(str::to_owned),
                children: row.value("children").map(str::to_owned),
                has_generated_column: row.value("has_generated") == Some("t"),
            })
        })
    }
}

impl ColumnFact {
    pub fn domain(&self) -> Option<Domain> {
        Some(Domain { oid: self.type_oid, name: self.type_name.clone(), base: self.base_oid? })
    }

    fn to_column(&self) -> FactColumn {
        FactColumn { name: self.name.clone(), type_name: self.type_name.clone(), key: self.key }
    }

    pub fn read(answer: &[Rows]) -> Result<Vec<ColumnFact>, Finding> {
        read_all("columns", answer, |row| {
            Ok(ColumnFact {
                table: row.table("schema", "name")?,
                full: row.flag("is_full")?,
                name: row.text("column")?,
                number: row.parsed("number")?,
                type_name: row.text("type_name")?,
                type_oid: row.parsed("type_oid")?,
                base_oid: row.optional("base_oid")?,
                long: row.flag("is_long")?,
                generated: row.flag("generated")?,
                key: row.flag("key")?,
            })
        })
    }
}
