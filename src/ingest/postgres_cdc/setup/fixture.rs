//! A fake database with canned query results, for tests that set up a capture.

use std::time::Duration;

use super::{QueryRequest, Session, SetupAnswer, sql};
use crate::config::TableName;
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, Notice, ServerError};

/// A row of an answer: columns with their values.
pub type Record<V = String> = Vec<(&'static str, V)>;

/// System identifier of the first server.
pub const SYSTEM: u64 = 7_523_190_467_211_098_765;

/// The canned results, and a log of the queries.
#[derive(Clone, Debug)]
pub struct Fake {
    /// About server and role.
    pub server: Record,
    /// System identifier.
    pub system_id: u64,
    /// Current timeline.
    pub timeline: u32,
    /// End of the log.
    pub wal_end: Lsn,
    /// The timeline history file.
    pub history: Result<String, ServerError>,
    /// The slot that is asked for.
    pub slot: Option<Record<Option<String>>>,
    /// Publications.
    pub publications: Vec<Record>,
    /// Schema and table.
    pub published: Vec<[Option<String>; 2]>,
    /// Tables.
    pub tables: Vec<Record>,
    /// Their columns.
    pub columns: Vec<Record>,
    /// Every query received.
    pub asked: Vec<QueryRequest>,
    /// Every wait requested.
    pub waits: Vec<Duration>,
}

/// A server error.
pub fn error(code: &str, message: &str) -> ServerError {
    let code = code.to_owned();
    let message = message.to_owned();
    ServerError(Box::new(Notice { severity: "ERROR".into(), code, message, ..Notice::default() }))
}

/// A position as text.
pub fn lsn(text: &str) -> Lsn {
    text.parse().expect("a position")
}

/// An answer.
pub fn rows(columns: &[&str], rows: Vec<Vec<Option<String>>>) -> Vec<Rows> {
    vec![Rows { columns: columns.iter().map(|c| (*c).to_owned()).collect(), rows }]
}

fn records(records: &[Record]) -> Vec<Rows> {
    let columns: Vec<&str> =
        records.first().map(|row| row.iter().map(|(name, _)| *name).collect()).unwrap_or_default();
    let values = records.iter().map(|row| row.iter().map(|(_, v)| Some(v.clone())).collect());
    rows(&columns, values.collect())
}

/// Replaces a value in a record.
pub fn set(record: &mut [(&'static str, String)], name: &str, value: &str) {
    let field = record.iter_mut().find(|(column, _)| *column == name);
    field.unwrap_or_else(|| panic!("{name}")).1 = value.to_owned();
}

/// A table's name.
pub fn table(name: &str) -> TableName {
    TableName { schema: "public".into(), name: name.into() }
}

/// The OID of table `orders`. Other tables have none.
pub const ORDERS: u32 = 16_400;

/// A plain table with a primary key.
pub fn table_record(name: &str) -> Record {
    let text = |text: &str| text.to_owned();
    vec![
        ("oid", if name == "orders" { ORDERS } else { 0 }.to_string()),
        ("root_schema", text("public")),
        ("root_name", text(name)),
        ("schema", text("public")),
        ("name", text(name)),
        ("is_root", text("t")),
        ("kind", text("r")),
        ("persistence", text("p")),
        ("identity", text("d")),
        ("owned", text("t")),
        ("has_key", text("t")),
        ("has_index", text("f")),
    ]
}

/// A publication of all operations.
pub fn publication_record(name: &str) -> Record {
    let text = |text: &str| text.to_owned();
    vec![
        ("name", text(name)),
        ("all_tables", text("f")),
        ("insert", text("t")),
        ("update", text("t")),
        ("delete", text("t")),
        ("truncate", text("t")),
        ("via_root", text("f")),
        ("age", text("500")),
    ]
}

/// A column of table orders.
pub fn column_record(name: &str, type_oid: u32) -> Record {
    column_of("orders", name, type_oid)
}

/// A column; `id` is the key.
pub fn column_of(table: &str, name: &str, type_oid: u32) -> Record {
    let text = |text: &str| text.to_owned();
    vec![
        ("schema", text("public")),
        ("name", text(table)),
        ("is_full", text("f")),
        ("column", text(name)),
        ("number", text(if name == "id" { "1" } else { "2" })),
        ("type_name", text("some type")),
        ("type_oid", type_oid.to_string()),
        ("is_long", text(if type_oid == 25 { "t" } else { "f" })),
        ("generated", text("f")),
        ("key", text(if name == "id" { "t" } else { "f" })),
    ]
}

/// A table in a publication.
pub fn published(name: &str) -> [Option<String>; 2] {
    ["public", name].map(|text| Some(text.to_owned()))
}

impl Fake {
    /// A healthy database with table orders and neither slot nor publication.
    pub fn healthy() -> Fake {
        let text = |text: &str| text.to_owned();
        Fake {
            server: vec![
                ("version", text("150018")),
                ("database", text("shop")),
                ("role", text("tidegate")),
                ("wal_level", text("logical")),
                ("sender_timeout", text("60000")),
                ("max_slots", text("10")),
                ("slots", text("1")),
                ("max_senders", text("10")),
                ("senders", text("1")),
                ("keep_size", text("1024")),
                ("standby", text("f")),
                ("encoding", text("UTF8")),
                ("may_create", text("t")),
            ],
            system_id: SYSTEM,
            timeline: 1,
            wal_end: lsn("0/5000"),
            history: Ok(String::new()),
            slot: None,
            publications: Vec::new(),
            published: Vec::new(),
            tables: vec![table_record("orders")],
            columns: vec![column_record("id", 23), column_record("note", 25)],
            asked: Vec::new(),
            waits: Vec::new(),
        }
    }

    /// The healthy database after a first start.
    pub fn set_up() -> Fake {
        let text = |text: &str| Some(text.to_owned());
        let slot = vec![
            ("plugin", text("pgoutput")),
            ("slot_type", text("logical")),
            ("database", text("shop")),
            ("temporary", text("f")),
            ("active", text("f")),
            ("active_pid", None),
            ("restart_lsn", text("0/2000")),
            ("confirmed_flush_lsn", text("0/3000")),
            ("wal_status", text("reserved")),
            ("safe_wal_size", None),
            ("two_phase", text("f")),
            ("invalid", None),
            ("age", text("100")),
            ("client_addr", None),
            ("application_name", None),
        ];
        let mut fake = Fake::healthy();
        fake.slot = Some(slot);
        fake.publications = vec![publication_record("pub")];
        fake.published = vec![published("orders")];
        fake
    }

    /// The result of the query for the tables' current names.
    fn names(&self) -> Vec<Rows> {
        let columns = ["schema", "name", "now_schema", "now_name", "holder", "is_published"];
        let flag = |flag: bool| if flag { "t" } else { "f" }.to_owned();
        let names = self.tables.iter().map(|table| {
            let name = |column| table.iter().find(|(c, _)| *c == column).map(|(_, v)| v.clone());
            let [schema, name, oid] = ["schema", "name", "oid"].map(name);
            let is_published = self.publications.is_empty()
                || self.published.iter().any(|row| row[0] == schema && row[1] == name);
            let rest = [oid, Some(flag(is_published))];
            [schema.clone(), name.clone(), schema, name].into_iter().chain(rest).collect()
        });
        rows(&columns, names.collect())
    }

    /// The result of the statement in `sql` that finds the tables without a replica identity.
    fn unwritable(&self, sql: &str) -> Vec<Rows> {
        let is_changed = !self.publications.is_empty() || sql.contains("), true)");
        let unwritable = |table: &Record| {
            let value = |column| table.iter().find(|(it, _)| *it == column).map_or("", |it| &it.1);
            let has_identity = match value("identity") {
                "d" => value("has_key") == "t",
                "i" => value("has_index") == "t",
                identity => identity == "f",
            };
            let is_published = self.published.contains(&published(value("root_name")));
            let record = [
                ("unwritable_schema", value("schema")),
                ("name", value("name")),
                ("root_schema", value("root_schema")),
                ("root_name", value("root_name")),
                ("is_published", if is_published { "t" } else { "f" }),
                ("has_identity", "f"),
                ("is_default", "t"),
                ("is_full_usable", "t"),
            ];
            let record = record.map(|(column, value)| (column, value.to_owned())).to_vec();
            (is_changed && !has_identity && value("kind") == "r").then_some(record)
        };
        records(&self.tables.iter().filter_map(unwritable).collect::<Vec<_>>())
    }

    /// The answer of a server.
    ///
    /// # Panics
    /// If the query is not one that set-up issues.
    pub fn answer(&mut self, ask: &QueryRequest) -> SetupAnswer {
        self.asked.push(ask.clone());
        let one = |columns: &[&str], values: &[&str]| {
            Ok(rows(columns, vec![values.iter().map(|v| Some((*v).to_owned())).collect()]))
        };
        match (ask.on, ask.sql.as_str()) {
            (Session::Query, sql) if sql == sql::server() => {
                Ok(records(std::slice::from_ref(&self.server)))
            }
            (Session::Replication, "IDENTIFY_SYSTEM") => {
                let timeline = self.timeline.to_string();
                let end = self.wal_end.to_string();
                let columns = ["systemid", "timeline", "xlogpos", "dbname"];
                one(&columns, &[&self.system_id.to_string(), &timeline, &end, "shop"])
            }
            (Session::Replication, sql) if sql.starts_with("SET ") => Ok(Vec::new()),
            (Session::Replication, sql) if sql.starts_with("TIMELINE_HISTORY") => {
                let content = self.history.clone()?;
                one(&["filename", "content"], &["00000002.history", &content])
            }
            (Session::Replication, sql) if sql.starts_with("CREATE_REPLICATION_SLOT") => {
                let columns = ["slot_name", "consistent_point", "snapshot_name", "output_plugin"];
                one(&columns, &["slot", "0/6000", "", "pgoutput"])
            }
            (Session::Query, sql) if sql.contains("FROM pg_catalog.pg_replication_slots s") => {
                let slot = self.slot.clone().unwrap_or_default();
                let columns: Vec<&str> = slot.iter().map(|(name, _)| *name).collect();
                let values = slot.iter().map(|(_, value)| value.clone()).collect();
                let values = if slot.is_empty() { Vec::new() } else { vec![values] };
                Ok(rows(&columns, values))
            }
            (Session::Query, sql) if sql.starts_with("WITH asked") => {
                Ok([records(&self.tables), self.unwritable(sql)].concat())
            }
            (Session::Query, sql) if sql.contains("WITH known") => Ok(self.names()),
            (Session::Query, sql) if sql.contains("WITH p AS") => Ok(Vec::new()),
            (Session::Query, sql) if sql.contains("FROM pg_catalog.pg_publication WHERE") => {
                Ok(records(&self.publications))
            }
            (Session::Query, sql) if sql.starts_with("SELECT schemaname AS schema") => {
                let columns = ["schema", "name"];
                Ok(rows(&columns, self.published.iter().map(|row| row.to_vec()).collect()))
            }
            (Session::Query, sql) if sql.contains("a.attname AS column") => {
                Ok(records(&self.columns))
            }
            (Session::Query, sql) if sql.starts_with("CREATE PUBLICATION") => Ok(Vec::new()),
            other => panic!("nobody answers {other:?}"),
        }
    }
}
