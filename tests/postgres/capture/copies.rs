//! Random writes, migrations, kills and snapshots. A consumer that follows the guide to copying a
//! schema then has exactly the database's tables, unless status names the table.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use serde_json::{Map, Value};

use super::migrations::advised_tables;
use crate::support::stage::{Got, Stage, limit};
use crate::support::{Advice, Daemon, eventually, seed, soak, when};

/// The settings of the guide.
const SOURCE: &str = r#"tables = ["public.*"]
exclude_tables = ["_prisma_migrations"]
snapshot = "initial"
row_headers = true
[sources.shop.routing]
stream_template = "$stream"
topic_template = "{table}"
partition_by = "identity"
on_row_moved = "delete_old"
on_truncate = "every_partition"
topic_defaults = { partitions_count = 4 }"#;

const DATABASE: &str = "create table _prisma_migrations (id int primary key); \
    create publication tidegate_shop for tables in schema public \
    with (publish_via_partition_root = true)";
/// The first tables keep their names. The others are renamed and dropped.
const LASTING: usize = 3;
const MOST_TABLES: usize = 6;

type Row = Map<String, Value>;

/// The guide's recipe, for the messages of one partition.
fn replay(messages: &[Got]) -> impl Iterator<Item = Row> + use<> {
    let mut rows = BTreeMap::<String, Row>::new();
    for message in messages {
        if message.text("op") == "T" {
            rows.clear();
            continue;
        }
        let key = message.text("tidegate_key").to_owned();
        let earlier = rows.remove(&key).unwrap_or_default();
        let Some(mut row) = message.payload["data"].as_object().cloned() else { continue };
        for name in message.payload["unchanged"].as_array().into_iter().flatten() {
            let name = name.as_str().expect("a name");
            row.extend(earlier.get(name).map(|value| (name.to_owned(), value.clone())));
        }
        rows.insert(key, row);
    }
    rows.into_values()
}

/// The rows in the order of their ids. A column that a row lacks counts as NULL.
fn normalized(rows: impl Iterator<Item = Row>) -> Vec<Row> {
    let without_nulls = |row: Row| row.into_iter().filter(|(_, it)| !it.is_null()).collect();
    let mut rows: Vec<Row> = rows.map(without_nulls).collect();
    rows.sort_by_key(|row| row["id"].as_i64());
    rows
}

struct Table {
    name: String,
    /// The current name of the column that migrations rename.
    note: String,
    added_columns: Vec<String>,
    has_full_identity: bool,
}

/// Makes up the statements of an application and of its migrations.
struct Application {
    rng: Rng,
    tables: Vec<Table>,
    /// Grows with each statement, which takes its new ids and names from it.
    serial: u32,
}

impl Application {
    fn create_table(&mut self, rows: u32) -> String {
        self.serial += 1;
        let (name, has_full_identity) = (format!("t{}", self.serial), self.rng.bool());
        let identity = if has_full_identity { "full" } else { "default" };
        let sql = format!(
            "begin; create table {name} (id int primary key, n int, note text, body text); \
             alter table {name} alter body set storage external, replica identity {identity}; \
             insert into {name} select i, i % 50, 'first', case when i % 30 = 0 \
             then repeat('b', 3000) end from generate_series(1, {rows}) i; commit"
        );
        let (note, added_columns) = ("note".to_owned(), Vec::new());
        self.tables.push(Table { name, note, added_columns, has_full_identity });
        sql
    }

    fn write(&mut self) -> String {
        self.serial += 1;
        let (serial, first) = (self.serial, self.serial * 10_000);
        let Table { name, note, has_full_identity, .. } =
            &self.tables[self.rng.usize(..self.tables.len())];
        let some = format!("id % 23 = {}", self.rng.u32(..23));
        match self.rng.u32(..21) {
            0..6 => format!(
                "insert into {name} (id, n, body) select i, i % 50, case when i % 7 = 0 \
                 then repeat('c', 3000) end from generate_series({first}, {first} + 20) i"
            ),
            6..12 => format!("update {name} set n = n + 1, {note} = 'v{serial}' where {some}"),
            // As the guide says, a row with a long value may change its key only under FULL.
            12..16 => format!(
                "update {name} set id = -id where {some} and (body is null or {has_full_identity})"
            ),
            16..20 => format!("delete from {name} where {some}"),
            _ => format!("truncate {name}"),
        }
    }

    fn migrate(&mut self) -> String {
        self.serial += 1;
        let (at, kind) = (self.rng.usize(..self.tables.len()), self.rng.u32(..12));
        let (fresh, has_room) = (format!("x{}", self.serial), self.tables.len() < MOST_TABLES);
        let table = &mut self.tables[at];
        let alter = format!("alter table {}", table.name);
        match kind {
            0..3 => {
                let default = ["", "default 5", "default (random() * 9)::int"][kind as usize];
                table.added_columns.push(fresh.clone());
                format!("{alter} add {fresh} int {default}")
            }
            3 => format!("{alter} alter n type int using n + 100"),
            4 => format!("{alter} alter n type bigint using n + 1000"),
            5 => {
                let former = std::mem::replace(&mut table.note, fresh.clone());
                format!("{alter} rename {former} to {fresh}")
            }
            6 if !table.added_columns.is_empty() => {
                format!("{alter} drop {}", table.added_columns.remove(0))
            }
            7 if at >= LASTING => {
                table.name.clone_from(&fresh);
                format!("{alter} rename to {fresh}")
            }
            8 if at >= LASTING => format!("drop table {}", self.tables.remove(at).name),
            7..11 if has_room => self.create_table(40),
            _ => format!("vacuum full {}", table.name),
        }
    }
}

/// The tables whose copies differ from the database.
fn wrong_tables(stage: &Stage, tables: &[(String, Vec<Row>)]) -> BTreeSet<String> {
    let copy = |name: &str| {
        normalized(stage.got_in(&stage.topic(name)).iter().flat_map(|partition| replay(partition)))
    };
    tables.iter().filter(|(name, rows)| copy(name) != *rows).map(|it| it.0.clone()).collect()
}

/// Waits until each copy is exact or reported, follows the advice, and waits for exact copies.
fn verify(stage: &Stage, daemon: &mut Daemon, application: &Application) {
    let read = |Table { name, .. }: &Table| {
        let json = stage.pg.value(&format!("select coalesce(jsonb_agg(t), '[]') from {name} t"));
        let rows: Vec<Row> = serde_json::from_str(&json).expect("rows");
        (name.clone(), normalized(rows.into_iter()))
    };
    let tables: Vec<_> = application.tables.iter().map(read).collect();
    let source = eventually(limit(), "exact copies, or their tables in status", || {
        daemon.assert_running();
        let wrong = wrong_tables(stage, &tables);
        stage.source(daemon).filter(|source| wrong.is_subset(&advised_tables(source)))
    });
    if !advised_tables(&source).is_empty() {
        Advice::of(&source).follow(&stage.home, None, None);
    }
    eventually(limit(), "exact copies", || when(wrong_tables(stage, &tables).is_empty()));
}

#[test]
fn a_consumer_has_exactly_the_tables_or_status_names_them() {
    let rng = Rng::with_seed(seed("a_consumer_has_exactly_the_tables_or_status_names_them"));
    let mut application = Application { rng, tables: Vec::new(), serial: 0 };
    let tables = [1500, 300, 0, 40].map(|rows| application.create_table(rows)).join("; ");
    let stage = Stage::new(&format!("{DATABASE}; {tables}"), SOURCE);
    let config = stage.home.config_file().display().to_string();
    let (mut session, mut daemon) = (stage.pg.session("postgres"), stage.streaming());
    for _ in 0..if soak() { 40 } else { 2 } {
        for _ in 0..40 {
            match application.rng.u32(..40) {
                0..24 => drop(session.sql(&application.write())),
                24..30 => {
                    let (first, second) = (application.write(), application.write());
                    let end = if application.rng.u32(..4) == 0 { "rollback" } else { "commit" };
                    session.sql(&format!("begin; {first}; {second}; {end}"));
                }
                30..37 => drop(session.sql(&application.migrate())),
                37 => {
                    let table = &application.tables[application.rng.usize(..LASTING)].name;
                    let words = ["snapshot", "shop", "--table", table, "--config", &config];
                    let (code, out, err) = stage.home.run(&words);
                    assert_eq!(code, 0, "{out}{err}");
                }
                _ => {
                    daemon.kill();
                    session.sql(&format!("{}; {}", application.migrate(), application.write()));
                    daemon = stage.streaming();
                }
            }
        }
        // A start queries the catalog at once, which spares the wait for the periodic query.
        daemon.kill();
        daemon = stage.streaming();
        verify(&stage, &mut daemon, &application);
    }
    session.sql("insert into _prisma_migrations values (1)");
    stage.wait_confirmed(&mut daemon);
    assert!(stage.got("_prisma_migrations").is_empty());
}
