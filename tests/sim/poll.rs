//! A source of `kind = "postgres_poll"` in every seventh seed: its model table and its rules.
//!
//! The table's writers take a step before each statement, and several when the daemon dies. So
//! transactions commit late, between the statements of a probe, and while nobody reads. Some
//! tables begin with a row far ahead of the sequence, and some hide the sequence from the source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::pg_wire::data_row::{Values, put_value};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Notice, ServerError};
use crate::shard::event::Input;

use crate::sim::agenda::{Agenda, Due, Owner};
use crate::sim::scenario::WEST;
use crate::sim::world::World;

pub const KEY: &str = "polled";
pub const TOPIC: (&str, &str) = ("polled", "rows");
const OID: u64 = 7;

type Client = (u16, PgConnId);

#[derive(Clone, Copy)]
struct Row {
    id: u64,
    /// When its transaction began. The rows of one transaction tie.
    at: u64,
    xmin: u64,
}

/// An open transaction, named by its start time.
struct Transaction {
    at: u64,
    rows: Vec<Row>,
}

/// The database, with one table.
pub struct Table {
    /// The `[sources.…]` table.
    pub config: String,
    rng: fastrand::Rng,
    /// The tracking column is the time, not the id.
    by_time: bool,
    is_destructive: bool,
    hides_sequence: bool,
    /// The committed rows that are neither deleted nor marked.
    rows: BTreeMap<u64, Row>,
    open: Vec<Transaction>,
    /// The clock, which is also the sequence.
    counter: u64,
    steps_left: u32,
    /// Rows that the source has deleted or marked since the last check.
    removed: Vec<Row>,
    /// Each session, with the messages of its page that wait for a grant.
    sessions: BTreeMap<Client, VecDeque<Vec<u8>>>,
}

impl Table {
    /// Draws from a generator of its own, so that the other seeds keep their stories.
    pub fn of(seed: u64) -> Option<Table> {
        let mut rng = (seed % 7 == 3).then(|| fastrand::Rng::with_seed(!seed))?;
        let modes = ["", "", "delete_after_read = true", "processed_column = \"done\""];
        let mode = modes[rng.usize(..modes.len())];
        let by_time = rng.bool();
        let (stream, topic) = TOPIC;
        let config = format!(
            "[sources.{KEY}]\nkind = \"postgres_poll\"\nto = \"west\"\nstream = {stream:?}\n\
             topic = {topic:?}\nconnection = \"host=db user=u dbname={KEY}\"\ntables = [\"t\"]\n\
             tracking_column = {:?}\n{mode}\nbatch_size = {}\npoll_interval = \"300ms\"\n\
             envelope = \"flat\"\nmax_batch_bytes = \"4KiB\"\nretry_interval = \"50ms\"\n\
             max_retry_interval = \"1s\"\n",
            if by_time { "at" } else { "id" },
            rng.u32(1..8),
        );
        let (open, removed, sessions) = Default::default();
        let ahead = seed.is_multiple_of(3).then_some(Row { id: 1 << 40, at: 0, xmin: 0 });
        let rows = ahead.map(|row| (row.id, row)).into_iter().collect();
        let steps_left = rng.u32(20..300);
        let is_destructive = !mode.is_empty();
        let counter = 0;
        Some(Table {
            config,
            rng,
            by_time,
            is_destructive,
            hides_sequence: seed.is_multiple_of(5),
            rows,
            open,
            counter,
            steps_left,
            removed,
            sessions,
        })
    }

    pub fn serves(&self, client: Client, command: &PgCommand) -> bool {
        match command {
            PgCommand::Connect { plan, .. } => plan.database == KEY,
            _ => self.sessions.contains_key(&client),
        }
    }

    pub fn daemon_died(&mut self) {
        self.sessions.clear();
        (0..10).for_each(|_| self.write());
    }

    pub fn command(&mut self, agenda: &mut Agenda, client: Client, command: PgCommand) {
        let event = match command {
            PgCommand::Connect { .. } => {
                self.sessions.insert(client, VecDeque::new());
                Some(PgEvent::Up(Box::default()))
            }
            PgCommand::Close => Some(PgEvent::Down(PgConnError::Closed)),
            PgCommand::Query(_) => Some(PgEvent::Answer(Ok(vec![self.catalog()]))),
            PgCommand::Write(_) if self.is_unlucky() => {
                Some(PgEvent::Answer(Err(ServerError(Box::<Notice>::default()))))
            }
            PgCommand::Write(messages) => self.execute(client, &messages),
            PgCommand::Read { .. } => {
                let page = self.sessions.get_mut(&client).expect("a session");
                let count = self.rng.usize(1..4).min(page.len());
                let chunk: Vec<u8> = page.drain(..count).flatten().collect();
                Some(if count > 0 {
                    PgEvent::Chunk(chunk.into())
                } else {
                    PgEvent::Answer(Ok(vec![]))
                })
            }
            other => panic!("{other:?} of a polling source"),
        };
        let lost = self.is_unlucky().then(|| PgEvent::Down(PgConnError::Lost("reset".into())));
        let Some(event) = lost.or(event) else { return };
        if matches!(event, PgEvent::Down(_)) {
            self.sessions.remove(&client);
        }
        agenda.later(1, Due::News(Owner::Shard(client.0), Input::Pg { conn: client.1, event }));
    }

    fn is_unlucky(&mut self) -> bool {
        self.steps_left > 0 && self.rng.u32(..100) == 0
    }

    /// One step of the writers.
    fn write(&mut self) {
        self.counter += 1;
        self.steps_left = self.steps_left.saturating_sub(1);
        let now = self.counter;
        let index = self.rng.usize(..self.open.len().max(1));
        match if self.steps_left == 0 { 0 } else { self.rng.u8(..12) } {
            0..=6 if self.open.is_empty() => {}
            0 | 1 => {
                self.rows.extend(self.open.remove(index).rows.iter().map(|row| (row.id, *row)))
            }
            2 => drop(self.open.remove(index)),
            3..=6 => {
                let Transaction { at, rows } = &mut self.open[index];
                rows.push(Row { id: now, at: *at, xmin: now });
            }
            7 | 8 => self.open.push(Transaction { at: now, rows: Vec::new() }),
            9 if self.by_time || self.is_destructive => {
                let index = self.rng.usize(..=self.rows.len());
                if let Some(row) = self.rows.values_mut().nth(index) {
                    row.at = now;
                    row.xmin = now;
                }
            }
            _ => drop(self.rows.insert(now, Row { id: now, at: now, xmin: now })),
        }
    }

    fn key(&self, row: &Row) -> Vec<u64> {
        self.by_time.then_some(row.at).into_iter().chain([row.id]).collect()
    }

    /// The key and, for a destructive source, the `xmin`.
    fn version(&self, row: &Row) -> Vec<u64> {
        self.key(row).into_iter().chain(self.is_destructive.then_some(row.xmin)).collect()
    }

    /// Runs the statements of an extended query. A page is answered when it is read.
    fn execute(&mut self, client: Client, messages: &[u8]) -> Option<PgEvent> {
        let of = |wanted| Messages::new(messages).filter(move |(tag, _)| *tag == wanted);
        let mut answer = Vec::new();
        for ((_, sql), (_, bind)) in of(b'P').zip(of(b'B')) {
            let sql = String::from_utf8_lossy(sql);
            let parameters = parameters(bind);
            if sql.contains("set_config") || sql.contains("SET transaction_isolation") {
                answer.push(Rows::default());
                continue;
            }
            self.write();
            let numbers = parameters.concat();
            let (low, high) =
                numbers.split_at(if sql.contains(") > (") { self.width() } else { 0 });
            let mut above: Vec<Row> = self.rows.values().copied().collect();
            above.retain(|row| *self.key(row) > *low);
            above.sort_by_key(|row| self.key(row));
            answer.push(rows(match &sql {
                sql if sql.contains("to_regclass") => vec![vec![OID]],
                sql if sql.contains("pg_current_snapshot") => Vec::new(),
                sql if sql.contains("DESC") => {
                    above.retain(|row| self.is_passable(sql, row));
                    above.last().map(|it| self.key(it)).into_iter().collect()
                }
                sql if sql.contains("pg_locks") => {
                    let counts =
                        |it: &&Transaction| sql.contains("virtualxid") || !it.rows.is_empty();
                    self.open.iter().filter(counts).map(|it| vec![it.at, it.at]).collect()
                }
                sql if sql.contains("count(*) FROM") => {
                    vec![vec![above.iter().filter(|row| *self.key(row) <= *high).count() as u64]]
                }
                sql if sql.contains("count(*)") => vec![vec![0]],
                sql if sql.contains("unnest") => {
                    let version = |n| parameters.iter().map(|it| it[n]).collect::<Vec<u64>>();
                    let versions: Vec<_> = (0..parameters[0].len()).map(version).collect();
                    above.retain(|row| versions.contains(&self.version(row)));
                    self.removed.extend(above.iter().filter_map(|row| self.rows.remove(&row.id)));
                    Vec::new()
                }
                sql => {
                    let (_, limit) = sql.rsplit_once("LIMIT ").expect("a page");
                    above.retain(|row| *self.key(row) <= *high);
                    above.truncate(limit.trim_end_matches('\0').parse().expect("a limit"));
                    self.sessions.insert(client, self.page(&above));
                    return None;
                }
            }));
        }
        Some(PgEvent::Answer(Ok(answer)))
    }

    /// The conditions of a probe's statement, apart from its lower bound.
    fn is_passable(&self, sql: &str, row: &Row) -> bool {
        let is_held = || self.rows.range(row.id + 1..).count() < 100;
        !(sql.contains("last_value") && row.id > self.counter
            || sql.contains("OFFSET 100") && is_held()
            || sql.contains("xact_start") && self.open.iter().any(|it| it.at <= row.at))
    }

    fn width(&self) -> usize {
        1 + usize::from(self.by_time)
    }

    /// The description and the rows. The message of a row is its id and its `xmin`.
    fn page(&self, rows: &[Row]) -> VecDeque<Vec<u8>> {
        let hidden = vec!["key"; self.width() + usize::from(self.is_destructive)];
        let names = [hidden, vec!["id", "version"]].concat();
        let message = |tag: u8, body: Vec<u8>| {
            let length = body.len() as u32 + 6;
            let count = names.len() as u16;
            [&[tag][..], &length.to_be_bytes(), &count.to_be_bytes(), &body].concat()
        };
        let int8 = |name: &&str| [name.as_bytes(), &[0; 10], &[20], &[0; 8]].concat();
        let row =
            |row: &Row| message(b'D', wire(&[self.version(row), vec![row.id, row.xmin]].concat()));
        let description = message(b'T', names.iter().flat_map(int8).collect());
        [description].into_iter().chain(rows.iter().map(row)).collect()
    }

    fn catalog(&self) -> Rows {
        let flags = ["is_table", "may_select", "may_delete", "may_update", "attnotnull"];
        let sequence = ["is_increasing", "is_ascending", "readable_sequence"];
        let sequence =
            &sequence[..if self.by_time { 0 } else { 3 - usize::from(self.hides_sequence) }];
        let flags = [&flags[..], sequence, &["is_unique"][..usize::from(!self.by_time)]].concat();
        let names = ["oid", "attname", "typname", "default_value", "key_position", "seqrelid"];
        let oid = OID.to_string();
        let facts = [
            [&oid, "id", "int8", "", "1", "8"],
            [&oid, "at", "timestamptz", "now()", "", ""],
            [&oid, "done", "bool", "", "", ""],
        ];
        let value = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let set = vec!["t"; flags.len()];
        let row = |facts: [&str; 6]| facts.iter().chain(&set).map(|it| value(it)).collect();
        let columns = names.iter().chain(&flags).copied().map(str::to_owned).collect();
        Rows { columns, rows: facts.map(row).into() }
    }
}

/// I1: a row is deleted or marked only when it is at the destination and in the durable checkpoint.
pub fn check(world: &mut World) {
    let removed =
        world.table.as_mut().map(|it| std::mem::take(&mut it.removed)).unwrap_or_default();
    for row in removed {
        assert!(delivered(world).contains(&(row.id, row.xmin)), "I1: row {} is lost", row.id);
        let version = wire(&world.table.as_ref().expect("a table").version(&row));
        let saved = &world.disk.checkpoint(KEY).expect("I1: a checkpoint").checkpoint.bytes;
        let is_saved = saved.windows(version.len()).any(|bytes| bytes == version);
        assert!(is_saved, "I1: row {} is removed before its checkpoint is durable", row.id);
    }
}

/// The writers have ended, and the last version of every row is delivered, and removed if asked.
pub fn is_at_rest(world: &mut World) -> bool {
    let there = delivered(world);
    world.table.iter().all(|table| {
        let is_done = |row: &Row| !table.is_destructive && there.contains(&(row.id, row.xmin));
        table.steps_left == 0 && table.open.is_empty() && table.rows.values().all(is_done)
    })
}

/// The row versions at the destination. Messages share an id only if they repeat one version.
fn delivered(world: &mut World) -> BTreeSet<(u64, u64)> {
    let mut versions = BTreeMap::new();
    for found in world.clusters[WEST].read(TOPIC, 0) {
        let row: serde_json::Value = serde_json::from_slice(&found.payload).expect("JSON");
        let version = row["id"].as_u64().zip(row["version"].as_u64()).expect("a row");
        assert_eq!(*versions.entry(found.id).or_insert(version), version);
    }
    let distinct: BTreeSet<_> = versions.values().copied().collect();
    assert_eq!(distinct.len(), versions.len(), "a row version has two ids");
    distinct
}

/// The numbers in each parameter of a Bind: one, or those of an array.
fn parameters(bind: &[u8]) -> Vec<Vec<u64>> {
    let portal = bind.iter().position(|byte| *byte == 0).expect("a portal");
    let numbers = |text: &[u8]| {
        let text = String::from_utf8_lossy(text);
        text.split(|c: char| !c.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect()
    };
    Values::new(&bind[portal + 6..]).flatten().map(numbers).collect()
}

fn wire(values: &[u64]) -> Vec<u8> {
    let mut wire = Vec::new();
    values.iter().for_each(|value| put_value(&mut wire, value.to_string().as_bytes()));
    wire
}

fn rows(rows: Vec<Vec<u64>>) -> Rows {
    let texts = |row: Vec<u64>| row.iter().map(|value| Some(value.to_string())).collect();
    Rows { columns: vec![String::new()], rows: rows.into_iter().map(texts).collect() }
}
