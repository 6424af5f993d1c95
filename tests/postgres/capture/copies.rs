//! Random writes, migrations, maintenance, kills and snapshots. A consumer that follows the guide
//! to copying a schema, and reads the topics from their beginning, then has exactly the database's
//! tables. No copy is emptied unless its table has lost rows or keys.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use serde_json::{Map, Value};

use super::migrations::advised_tables;
use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, seed, soak};

/// The settings of the guide.
pub const SOURCE: &str = r#"tables = ["public.*"]
exclude_tables = ["_prisma_migrations"]
snapshot = "initial"
row_headers = true
max_repair_bytes = "256MiB"
[sources.shop.routing]
stream_template = "$stream"
topic_template = "{table}"
partition_by = "identity"
on_row_moved = "delete_old"
on_truncate = "every_partition"
topic_defaults = { partitions_count = 4 }"#;

/// The guide's second set-up. In its first one, the capture creates the publication.
const PUBLICATION: &str = "create publication tidegate_shop for tables in schema public \
    with (publish_via_partition_root = true)";
/// The first tables keep their names, and the first two are partitioned. The others are renamed
/// and dropped.
const LASTING: usize = 5;
/// These tables lose rows and keys only by DELETE and UPDATE.
const INTACT: std::ops::Range<usize> = 1..3;
/// The ids from here on belong to a partition that comes and goes.
const FAR: u32 = 1_000_000_000;
const MOST_TABLES: usize = 8;

type Row = Map<String, Value>;

/// The guide's recipe, for the messages of one partition.
fn replay<'a>(messages: impl IntoIterator<Item = &'a Got>) -> Vec<Row> {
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
    rows.into_values().collect()
}

/// The rows in the order of their ids. A column that a row lacks counts as NULL.
fn normalized(rows: impl Iterator<Item = Row>) -> Vec<Row> {
    let without_nulls = |row: Row| row.into_iter().filter(|(_, it)| !it.is_null()).collect();
    let mut rows: Vec<Row> = rows.map(without_nulls).collect();
    rows.sort_by_key(|row| row.get("id").and_then(Value::as_i64));
    rows
}

struct Table {
    name: String,
    /// The current name of the column that migrations rename.
    note: String,
    added_columns: Vec<String>,
    has_full_identity: bool,
    has_wide_key: bool,
}

/// Makes up the statements of an application and of its migrations.
struct Application {
    rng: Rng,
    tables: Vec<Table>,
    /// Grows with each statement, which takes its new ids and names from it.
    serial: u32,
    /// Every name that a table has had.
    names: BTreeSet<String>,
    has_far_partition: bool,
    /// The names whose rows or keys a TRUNCATE or a migration may have removed.
    shrunk: BTreeSet<String>,
}

impl Application {
    fn fresh_name(&mut self) -> String {
        self.serial += 1;
        self.names.insert(format!("t{}", self.serial));
        format!("t{}", self.serial)
    }

    /// The statements that create and fill a table.
    fn create(&mut self, name: String, rows: u32) -> (Table, String) {
        let is_partitioned = self.tables.len() < 2;
        let has_full_identity = self.rng.bool() && !is_partitioned;
        let identity = if has_full_identity { "full" } else { "default" };
        let partitions = format!(
            "partition by range (id); \
             create table {name}_near partition of {name} for values from (minvalue) to (50); \
             create table {name}_middle partition of {name} for values from (50) to ({FAR})"
        );
        self.serial += 1;
        let sql = format!(
            "begin; create table {name} (id int, k int not null default 0, n int, note text, \
             body text, tenant text default 'r' || pg_current_xact_id()::text::int8 % 3, \
             constraint key{} primary key (id, tenant)) {}; \
             alter table {name} alter body set storage external, replica identity {identity}; \
             insert into {name} select i, 0, i % 50, 'first', case when i % 30 = 0 \
             then repeat('b', 3000) end from generate_series(1, {rows}) i; commit",
            self.serial,
            if is_partitioned { &partitions } else { "" }
        );
        let note = "note".to_owned();
        let added_columns = Vec::new();
        (Table { name, note, added_columns, has_full_identity, has_wide_key: false }, sql)
    }

    fn create_table(&mut self, rows: u32) -> String {
        let name = self.fresh_name();
        let (table, sql) = self.create(name, rows);
        self.tables.push(table);
        sql
    }

    /// Puts a new table under the name of the one at `at`, either directly or by a rename.
    fn replace(&mut self, at: usize) -> String {
        let name = self.tables[at].name.clone();
        let rows = self.rng.u32(..40);
        let first_name = if self.rng.bool() { self.fresh_name() } else { name.clone() };
        self.shrunk.extend([name.clone(), first_name.clone()]);
        let (table, create) = self.create(first_name.clone(), rows);
        self.tables[at] = Table { name: name.clone(), ..table };
        match first_name == name {
            true => format!("drop table {name}; {create}"),
            false => {
                format!("{create}; drop table {name}; alter table {first_name} rename to {name}")
            }
        }
    }

    fn change_partitions(&mut self) -> String {
        let root = self.tables[0].name.clone();
        let loaded = self.fresh_name();
        // A detached partition is a table of its own until it is dropped.
        self.shrunk.extend([root.clone(), loaded.clone(), "far".to_owned()]);
        let first = FAR + self.serial * 100;
        let rows = format!("(id) select generate_series({first}, {first} + 30)");
        let bounds = format!("for values from ({FAR}) to (maxvalue)");
        let create =
            format!("create table far partition of {root} {bounds}; insert into {root} {rows}");
        let kind = self.rng.u32(..4);
        self.has_far_partition ^= kind >= 2;
        match (kind, self.has_far_partition) {
            (0, _) | (1, true) => format!("truncate {root}_near"),
            (1, false) => format!("{create}; drop table far"),
            (2, false) => "drop table far".to_owned(),
            (_, false) => format!("alter table {root} detach partition far; drop table far"),
            (2, true) => create,
            (_, true) => format!(
                "create table {loaded} (like {root} including all); insert into {loaded} {rows}; \
                 alter table {root} attach partition {loaded} {bounds}; \
                 alter table {loaded} rename to far"
            ),
        }
    }

    fn write(&mut self) -> String {
        self.serial += 1;
        let serial = self.serial;
        let first = self.serial * 10_000;
        let at = self.rng.usize(..self.tables.len());
        let Table { name, note, has_full_identity, .. } = &self.tables[at];
        let some = format!("id % 23 = {}", self.rng.u32(..23));
        match self.rng.u32(..21) {
            0..6 => format!(
                "insert into {name} (id, n, body) select i, i % 50, case when i % 7 = 0 \
                 then repeat('c', 3000) end from generate_series({first}, {first} + 20) i"
            ),
            6..12 => format!("update {name} set n = n + 1, {note} = 'v{serial}' where {some}"),
            // As the guide says, a row with a long value may change its key only under FULL.
            12..16 => format!(
                "update {name} set id = -id where {some} and id between 1 and {FAR} \
                 and (body is null or {has_full_identity})"
            ),
            20 if !INTACT.contains(&at) => {
                self.shrunk.insert(name.clone());
                format!("truncate {name}")
            }
            _ => format!("delete from {name} where {some}"),
        }
    }

    /// A statement that leaves all rows as they are.
    fn maintain(&mut self) -> String {
        let table = &self.tables[self.rng.usize(..self.tables.len())].name;
        let root = &self.tables[INTACT.start].name;
        let bounds = format!("for values from ({FAR}) to (maxvalue)");
        match self.rng.u32(..7) {
            0 => format!("vacuum full {table}"),
            1 => format!("vacuum analyze {table}"),
            2 => format!("reindex table {table}"),
            3 => format!("vacuum full {root}_near"),
            4 => format!("cluster {root}_middle using {root}_middle_pkey"),
            5 => format!("create table if not exists spare partition of {root} {bounds}"),
            _ => "drop table if exists spare".to_owned(),
        }
    }

    fn migrate(&mut self) -> String {
        self.serial += 1;
        let at = self.rng.usize(..self.tables.len());
        // The first seven kinds change only values.
        let kind = self.rng.u32(..if INTACT.contains(&at) { 7 } else { 20 });
        let had_shrunk = self.shrunk.contains(&self.tables[at].name);
        if kind >= 7 {
            self.shrunk.insert(self.tables[at].name.clone());
        }
        let fresh = self.fresh_name();
        let has_room = self.tables.len() < MOST_TABLES;
        let table = &mut self.tables[at];
        let alter = format!("alter table {}", table.name);
        match kind {
            0..3 => {
                let default = ["", "default 5", "default (random() * 9)::int"][kind as usize];
                table.added_columns.push(fresh.clone());
                format!("{alter} add {fresh} int {default}")
            }
            3 => format!("{alter} alter n type int using n + 100; {alter} alter n set default 1"),
            4 => format!("{alter} alter n type bigint using n + 1000"),
            5 => {
                let former = std::mem::replace(&mut table.note, fresh.clone());
                format!("{alter} rename {former} to {fresh}")
            }
            6 if !table.added_columns.is_empty() => {
                format!("{alter} drop {}", table.added_columns.remove(0))
            }
            7 if at >= LASTING => {
                // A repair that the table is still owed runs under its new name.
                self.shrunk.extend(had_shrunk.then(|| fresh.clone()));
                table.name.clone_from(&fresh);
                format!("{alter} rename to {fresh}")
            }
            8 if at >= LASTING => format!("drop table {}", self.tables.remove(at).name),
            7..11 if has_room => self.create_table(40),
            11 | 12 if at > 0 => self.replace(at),
            13 if at > 0 => format!("{}; {}", self.replace(at), self.replace(at)),
            14 | 15 => {
                table.has_wide_key ^= true;
                let key = if table.has_wide_key { "k, id, tenant" } else { "id, tenant" };
                format!(
                    "do $$ begin execute '{alter} drop constraint ' || (select conname \
                     from pg_constraint where conrelid = '{}'::regclass and contype = 'p'); \
                     {alter} add constraint key_{fresh} primary key ({key}); end $$",
                    table.name
                )
            }
            16 if table.has_wide_key => format!("{alter} alter k type int using k + 1"),
            11..19 => self.change_partitions(),
            _ => self.maintain(),
        }
    }
}

/// The rows that a consumer of the topic has.
pub fn copy_of(stage: &Stage, table: &str) -> Vec<Row> {
    normalized(stage.got_in(&stage.topic(table)).iter().flat_map(replay))
}

/// Runs `tidegate snapshot`, and returns its output if it fails.
pub fn request_snapshot(stage: &Stage, table: &str, flags: &[&str]) -> Result<(), String> {
    let config = stage.home.config_file().display().to_string();
    let words = ["snapshot", "shop", "--table", table, "--config", &config];
    let (code, out, errors) = stage.home.run(&[&words[..], flags].concat());
    if code == 0 { Ok(()) } else { Err(out + &errors) }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Guide,
    /// The column `tenant` names each row's topic.
    Routed,
    /// Only INSERT and UPDATE are sent, so the copies also keep the rows that are gone.
    Archive,
}

impl Setup {
    fn source(self) -> String {
        let by_tenant = "default_topic = 'other'\ntopic_column = 'tenant'";
        match self {
            Setup::Guide => SOURCE.to_owned(),
            Setup::Routed => SOURCE
                .replace("stream_template", "default_stream")
                .replace("topic_template = \"{table}\"", by_tenant),
            Setup::Archive => format!("capture_operations = ['INSERT', 'UPDATE']\n{SOURCE}")
                .replace("on_row_moved = \"delete_old\"", ""),
        }
    }

    /// The messages of each table, partition by partition.
    fn messages(self, stage: &Stage, names: &BTreeSet<String>) -> BTreeMap<String, Vec<Vec<Got>>> {
        let tenants = BTreeSet::from(["r0", "r1", "r2"].map(String::from));
        let topics = if self == Setup::Routed { &tenants } else { names };
        let mut tables = BTreeMap::<String, Vec<Vec<Got>>>::new();
        for partition in topics.iter().flat_map(|topic| stage.got_in(&stage.topic(topic))) {
            let mut by_table = BTreeMap::<String, Vec<Got>>::new();
            for message in partition {
                let name = message.text("table").replace("public.", "");
                by_table.entry(name).or_default().push(message);
            }
            for (name, messages) in by_table {
                tables.entry(name).or_default().push(messages);
            }
        }
        tables
    }

    fn is_right(self, copy: &[Row], rows: &[Row]) -> bool {
        let texts = |rows: &[Row]| -> BTreeSet<String> {
            rows.iter().map(|row| format!("{:?}", BTreeMap::from_iter(row))).collect()
        };
        if self == Setup::Archive { texts(copy).is_superset(&texts(rows)) } else { copy == rows }
    }
}

/// Answers a report as an operator does, who knows which tables have lost rows. A request that
/// fails is repeated, because the report then stays.
fn answer_report(stage: &Stage, source: &Value, application: &Application, setup: Setup) {
    for name in advised_tables(source) {
        let exists = application.tables.iter().any(|table| table.name == name);
        if setup != Setup::Archive && application.shrunk.contains(&name) {
            _ = request_snapshot(stage, &name, &["--truncate"]);
        } else if !exists || request_snapshot(stage, &name, &[]).is_ok() {
            _ = request_snapshot(stage, &name, &["--where", "false"]);
        }
    }
}

/// Waits until the copy of each table is exact, and that of each former name is empty.
fn verify(stage: &Stage, daemon: &mut Daemon, application: &Application, setup: Setup) {
    let read = |name: &String| {
        let sql = format!("select coalesce(jsonb_agg(t), '[]') from {name} t");
        let table = application.tables.iter().find(|table| table.name == *name);
        let json = table.map_or("[]".to_owned(), |_| stage.pg.value(&sql));
        let rows: Vec<Row> = serde_json::from_str(&json).expect("rows");
        (name.clone(), normalized(rows.into_iter()))
    };
    let tables: Vec<_> = application.names.iter().map(read).collect();
    let begun = std::time::Instant::now();
    loop {
        daemon.assert_running();
        let log = daemon.lines().join("\n");
        let messages = setup.messages(stage, &application.names);
        for (name, partitions) in &messages {
            let is_emptied = partitions.iter().flatten().any(|it| it.text("op") == "T");
            let may_be_emptied = setup != Setup::Archive && application.shrunk.contains(name);
            assert!(may_be_emptied || !is_emptied, "{name} was emptied\n{log}");
        }
        let wrong = tables.iter().find_map(|(name, rows)| {
            let copy = normalized(messages.get(name).into_iter().flatten().flat_map(replay));
            (!setup.is_right(&copy, rows)).then_some((name, copy.len(), rows.len()))
        });
        let source = stage.source(daemon).unwrap_or_default();
        if wrong.is_none() && source["reason"] == "" {
            assert_eq!(source["capture"]["gaps"], 0, "{source:#}");
            return;
        }
        assert!(begun.elapsed() < limit(), "wrong copy: {wrong:?}; {}\n{log}", source["detail"]);
        answer_report(stage, &source, application, setup);
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}

#[test]
fn a_consumer_has_exactly_the_tables_that_the_capture_publishes() {
    let test = "a_consumer_has_exactly_the_tables_that_the_capture_publishes";
    migrate_at_random(test, "", Setup::Guide);
}

#[test]
fn a_consumer_has_exactly_the_tables_of_a_published_schema() {
    let test = "a_consumer_has_exactly_the_tables_of_a_published_schema";
    migrate_at_random(test, PUBLICATION, Setup::Guide);
}

#[test]
fn a_consumer_has_exactly_the_tables_whose_rows_choose_their_topics() {
    let test = "a_consumer_has_exactly_the_tables_whose_rows_choose_their_topics";
    migrate_at_random(test, PUBLICATION, Setup::Routed);
}

#[test]
fn an_archive_has_every_row_and_is_never_emptied() {
    let test = "an_archive_has_every_row_and_is_never_emptied";
    migrate_at_random(test, PUBLICATION, Setup::Archive);
}

fn migrate_at_random(test: &str, publication: &str, setup: Setup) {
    let mut application = Application {
        rng: Rng::with_seed(seed(test)),
        tables: Vec::new(),
        serial: 0,
        names: BTreeSet::new(),
        has_far_partition: false,
        shrunk: BTreeSet::new(),
    };
    let tables = [300, 200, 60, 1500, 0, 40].map(|rows| application.create_table(rows)).join("; ");
    let excluded = "create table _prisma_migrations (id int primary key)";
    let stage = Stage::new(&format!("{excluded}; {tables}; {publication}"), &setup.source());
    let mut session = stage.pg.session("postgres");
    let mut daemon = stage.streaming();
    for _ in 0..if soak() { 40 } else { 3 } {
        for _ in 0..40 {
            match application.rng.u32(..46) {
                0..20 => drop(session.sql(&application.write())),
                20..25 => {
                    let (first, second) = (application.write(), application.write());
                    let end = if application.rng.u32(..4) == 0 { "rollback" } else { "commit" };
                    session.sql(&format!("begin; {first}; {second}; {end}"));
                }
                25..37 => drop(session.sql(&application.migrate())),
                40.. => drop(session.sql(&application.maintain())),
                37 => {
                    let table = &application.tables[application.rng.usize(..LASTING)].name;
                    let outcome = request_snapshot(&stage, table, &[]);
                    // The request is refused while the capture restarts to publish a table.
                    assert!(outcome.is_ok() || publication.is_empty(), "{outcome:?}");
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
        verify(&stage, &mut daemon, &application, setup);
    }
    session.sql("insert into _prisma_migrations values (1)");
    stage.wait_confirmed(&mut daemon);
    assert!(stage.got("_prisma_migrations").is_empty());
}
