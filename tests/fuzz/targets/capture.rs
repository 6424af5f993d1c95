//! Fuzz targets for a capture. `stream` feeds any sequence of replication messages, with lost
//! connections in between. `events` runs a shard's decisions between a fake database and a
//! destination, with any behaviour of both. The database's transactions are consistent, so every
//! confirmed LSN must be the end of one.

use std::collections::{BTreeSet, HashMap};

use crate::batch::FeedId;
use crate::config::{Config, Decoder, EnvelopePlan, Operations, RoutedPlan, TableSelection};
use crate::control::saved::SavedRouted;
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::ingest::postgres::envelope::{Envelope, EnvelopeOptions};
use crate::ingest::postgres_cdc::{Item, Position, Spill, Stream, StreamSettings};
use crate::pg_wire::query::Rows;
use crate::pg_wire::startup::ServerInfo;
use crate::pg_wire::{Lsn, Notice, ServerError};
use crate::shard::event::Input;
use crate::status::admin_command::Abandon;

use super::pipeline::{Driver, Nothing};
use super::{Choices, catalog};

/// Where the slot stands at first.
const BEGIN: u64 = 0x3000;

/// `data` as messages, each behind two bytes with its length; the first byte chooses the decoder,
/// how much may stay in memory, and when the connection is lost.
pub fn stream(data: &[u8]) {
    let mut choices = Choices::new(data);
    let lines = choices.flag();
    let memory = choices.flag();
    let lost = choices.number();
    let options = StreamSettings {
        decoder: if lines { Decoder::TestDecoding } else { Decoder::PgOutput },
        tables: TableSelection::all(),
        operations: Operations { insert: true, update: true, delete: true, truncate: true },
        snake_case_columns: lost % 2 == 1,
        binary: false,
        config_hash: 1,
        facts: Vec::new(),
        spool_memory: if memory { usize::MAX } else { 0 },
    };
    let mut stream = Stream::new(options.clone(), Position::default());
    let mut envelope = Envelope::new(EnvelopeOptions {
        form: EnvelopePlan::Record,
        include_metadata: true,
        numeric_as_string: false,
    });
    let mut files = HashMap::new();
    let mut nth = 0;
    while !choices.is_empty() {
        nth += 1;
        let length = usize::from(choices.byte()) << 8 | usize::from(choices.byte());
        let body = choices.bytes(length);
        if nth == lost || swallow(&mut stream, body, &mut envelope, &mut files).is_none() {
            // What ends a connection ends what was read of it.
            files.clear();
            stream = Stream::new(options.clone(), Position::default());
        }
    }
}

/// `None` if the connection has to end.
fn swallow(
    stream: &mut Stream,
    body: &[u8],
    envelope: &mut Envelope,
    files: &mut HashMap<u32, Vec<u8>>,
) -> Option<()> {
    if let Some(row) = stream.inserted(body) {
        return take(Item::Row(row), envelope, files).map(drop);
    }
    let mut read = take(stream.message(body).ok()?, envelope, files)?;
    loop {
        if let Some(bytes) = read.take() {
            stream.spilled(&bytes).ok()?;
        }
        match stream.more().ok()? {
            Some(item) => read = take(item, envelope, files)?,
            None => return Some(()),
        }
    }
}

/// Bytes that were asked for, if any were.
fn take(
    item: Item<'_, '_>,
    envelope: &mut Envelope,
    files: &mut HashMap<u32, Vec<u8>>,
) -> Option<Option<Vec<u8>>> {
    match item {
        Item::Row(row) => {
            let mut payload = b"before".to_vec();
            match envelope.render(&mut payload, &row, &[]) {
                Ok(_) => assert!(payload.starts_with(b"before")),
                Err(error) => assert!(!error.to_string().is_empty()),
            }
        }
        Item::Spill(Spill::Append { xid, offset, bytes }) => {
            let file = files.entry(xid).or_default();
            assert_eq!(file.len() as u64, offset, "a spill file with a hole");
            file.extend(bytes);
        }
        Item::Spill(Spill::Read { xid, offset, length }) => {
            let start = usize::try_from(offset).expect("small files");
            let file = files.get(&xid).expect("a file that was written");
            return Some(Some(file.get(start..start + length).expect("what was written").to_vec()));
        }
        Item::Spill(Spill::Drop { xid }) => assert!(files.remove(&xid).is_some(), "no file {xid}"),
        _ => {}
    }
    Some(None)
}

/// A database with one table, and the session that may stream from it.
struct Database {
    driver: Driver,
    up: BTreeSet<PgConnId>,
    dialling: Vec<(PgConnId, bool)>,
    streaming: Option<PgConnId>,
    granted: bool,
    questions: Vec<(PgConnId, String)>,
    /// Ends of transactions, and where the next begins.
    ends: BTreeSet<u64>,
    next: u64,
    /// What comes with the next reads.
    log: Vec<Vec<u8>>,
    described: bool,
    told: u64,
}

/// `data` as choices of what happens next.
pub fn events(data: &[u8]) {
    run(data);
}

/// Returns the end of the database's WAL and the last confirmed LSN.
pub fn run(data: &[u8]) -> (u64, u64) {
    let mut choices = Choices::new(data);
    let plan = plan(choices.byte());
    let mut driver = Driver::new(plan.delivery.key.clone(), true);
    let opened = SavedRouted::default().open(FeedId(0), &plan, choices.flag());
    let (spec, _) = opened.expect("a source without a checkpoint");
    driver.events.push(Input::AddRouted(Box::new(spec)));
    let mut db = Database {
        driver,
        up: BTreeSet::new(),
        dialling: Vec::new(),
        streaming: None,
        granted: false,
        questions: Vec::new(),
        ends: [BEGIN].into(),
        next: BEGIN,
        log: Vec::new(),
        described: false,
        told: 0,
    };
    db.turn();
    while !choices.is_empty() {
        db.happen(&mut choices);
        db.turn();
    }
    db.driver.events.push(Input::Drain);
    db.turn();
    (db.next, db.told)
}

fn plan(choice: u8) -> RoutedPlan {
    let more = ["", "streaming = \"on\"\n", "max_in_flight_batches = 1\n"][usize::from(choice) % 3];
    let text = format!(
        "[daemon]\nstate_dir = \"s\"\n[clusters.b]\naddress = \"c:1\"\ntoken = \"t\"\n\
         [sources.test]\nkind = \"postgres_cdc\"\nto = \"b\"\ntables = [\"public.orders\"]\n\
         connection = \"postgresql://tidegate@localhost/shop\"\nslot = \"slot\"\n\
         publication = \"pub\"\nstream = \"s\"\ntopic = \"t\"\nrequire_durable = \"warn\"\n{more}"
    );
    Config::parse(&text, "x", &Nothing).unwrap_or_else(|errors| panic!("{errors}")).routed.remove(0)
}

impl Database {
    fn turn(&mut self) {
        self.driver.turn();
        for capture in self.driver.pipeline.routed_reports(self.driver.time()) {
            let lsn = |text: &str| text.parse::<Lsn>().expect("an LSN");
            let status = &capture.status;
            assert!(lsn(&status.durable_position) <= lsn(&status.position), "{status:?}");
        }
        for (feed, op) in std::mem::take(&mut self.driver.spills) {
            let result = match op {
                Spill::Read { .. } => Err("lost".to_owned()),
                _ => Ok(Vec::new()),
            };
            self.driver.events.push(Input::Spilled { feed, result });
        }
        for (conn, command) in std::mem::take(&mut self.driver.postgres) {
            self.obey(conn, command);
        }
    }

    fn obey(&mut self, conn: PgConnId, command: PgCommand) {
        match command {
            PgCommand::Connect { replication, .. } => {
                assert!(!self.up.contains(&conn), "{conn:?} is dialled twice");
                self.dialling.push((conn, replication));
            }
            PgCommand::Query(sql) => self.questions.push((conn, sql)),
            PgCommand::Read { most, .. } => {
                assert!(most > 0);
                self.granted = self.streaming == Some(conn);
            }
            PgCommand::Skip => panic!("no message was said to be too large"),
            PgCommand::Write(bytes) if self.streaming == Some(conn) => self.hear(&bytes),
            PgCommand::Write(_) | PgCommand::Watch(_) => {}
            PgCommand::Close => self.lose(conn, PgConnError::Closed),
        }
    }

    /// Checks status updates: a flushed LSN is the end of a transaction or an idle position before
    /// one, and never moves back.
    fn hear(&mut self, mut bytes: &[u8]) {
        while let Some((b'd', rest)) = bytes.split_first() {
            let length = u32::from_be_bytes(rest[..4].try_into().expect("a length")) as usize;
            let (body, more) = rest[4..].split_at(length - 4);
            bytes = more;
            if body.first() == Some(&b'r') {
                let flushed = u64::from_be_bytes(body[9..17].try_into().expect("a position"));
                assert!(flushed == 0 || self.ends.contains(&flushed), "{flushed:#x} is no end");
                assert!(
                    flushed >= self.told || flushed == 0,
                    "{flushed:#x} after {:#x}",
                    self.told
                );
                let entry = self.driver.disk.as_ref().and_then(|state| state.captures.first());
                let durable = entry.map_or(0, |entry| entry.end_lsn);
                assert!(flushed <= durable, "told {flushed:#x}, on disk is {durable:#x}");
                self.told = self.told.max(flushed);
            }
        }
    }

    fn lose(&mut self, conn: PgConnId, cause: PgConnError) {
        let dialled = self.dialling.iter().any(|(dialled, _)| *dialled == conn);
        self.dialling.retain(|(dialled, _)| *dialled != conn);
        if self.up.remove(&conn) || dialled {
            self.questions.retain(|(asked, _)| *asked != conn);
            if self.streaming.take_if(|streaming| *streaming == conn).is_some() {
                self.granted = false;
                self.log.clear();
            }
            self.driver.events.push(Input::Pg { conn, event: PgEvent::Down(cause) });
        }
    }

    fn happen(&mut self, choices: &mut Choices<'_>) {
        match choices.below(16) {
            0..=4 => self.driver.happen(choices),
            5 | 6 => self.log_in(choices),
            7 | 8 => self.answer(choices),
            9 => self.commit(choices),
            10 => self.chunk(choices),
            11 => {
                let at = choices.below(self.up.len().max(1));
                let Some(conn) = self.up.iter().nth(at).copied() else { return };
                self.lose(conn, PgConnError::Lost("reset".into()));
            }
            12 => {
                let through = choices.flag().then(|| BEGIN.saturating_add(choices.number()));
                let range = Abandon { oldest: self.next - choices.number().min(BEGIN), through };
                let order = choices.number();
                let order = Input::Abandon { feed: FeedId(0), order, range };
                self.driver.events.push(order);
            }
            _ => {
                for _ in 0..=choices.below(20) {
                    let mut good = Choices::new(&[]);
                    self.driver.go_well();
                    self.log_in(&mut good);
                    for _ in 0..self.questions.len() {
                        self.answer(&mut good);
                    }
                    self.chunk(&mut good);
                    self.turn();
                }
            }
        }
    }

    fn log_in(&mut self, choices: &mut Choices<'_>) {
        let Some((conn, _)) = self.dialling.pop() else { return };
        let event = if choices.byte() > 220 {
            let address = "localhost:5432".to_owned();
            PgEvent::Down(PgConnError::Dial { address, why: "no".into() })
        } else {
            self.up.insert(conn);
            let parameters = Default::default();
            let version_num = 150_018;
            PgEvent::Up(Box::new(ServerInfo {
                parameters,
                version_num,
                backend_pid: 1,
                tls: false,
            }))
        };
        self.driver.events.push(Input::Pg { conn, event });
    }

    fn answer(&mut self, choices: &mut Choices<'_>) {
        if self.questions.is_empty() {
            return;
        }
        let (conn, sql) = self.questions.remove(0);
        let mood = choices.byte();
        if mood < 220 && sql.starts_with("START_REPLICATION") {
            self.streaming = Some(conn);
            self.granted = false;
            self.described = false;
            self.log.clear();
            let event = PgEvent::CopyStarted;
            return self.driver.events.push(Input::Pg { conn, event });
        }
        let answer = match mood {
            0..=219 => Ok(self.rows(&sql)),
            220..=235 => Ok(Vec::new()),
            236..=245 => Ok(damaged(self.rows(&sql), choices)),
            _ => {
                let code = ["55006", "57P03", "42501", "42704", "XX000"][choices.below(5)];
                let code = code.to_owned();
                let message = "no".to_owned();
                let severity = "ERROR".to_owned();
                Err(ServerError(Box::new(Notice { severity, code, message, ..Notice::default() })))
            }
        };
        self.driver.events.push(Input::Pg { conn, event: PgEvent::Answer(answer) });
    }

    fn rows(&self, sql: &str) -> Vec<Rows> {
        catalog::answer(sql, self.told.max(BEGIN), self.next + 0x1000)
    }

    /// A transaction of some rows is committed.
    fn commit(&mut self, choices: &mut Choices<'_>) {
        let Some(_) = self.streaming else { return };
        let mut put = |body: Vec<u8>| self.log.push(body);
        if !std::mem::replace(&mut self.described, true) {
            put(data(
                0,
                b"R\0\0\x40\x10public\0orders\0d\0\x02\
                \x01id\0\0\0\0\x17\xff\xff\xff\xff\0note\0\0\0\0\x19\xff\xff\xff\xff",
            ));
        }
        let at = self.next + 0x40;
        let end = self.next + 0x60;
        let number = |number: u64| number.to_be_bytes();
        put(data(at, &[b"B", &number(at)[..], &[0; 8], &[0, 0, 0, 9]].concat()));
        for row in 0..choices.below(5) {
            let note = vec![b'x'; choices.byte().into()];
            let head = [b'I', 0, 0, 0x40, 0x10, b'N', 0, 2, b't', 0, 0, 0, 1, b'0' + row as u8];
            let length = (note.len() as u32).to_be_bytes();
            put(data(0, &[&head[..], b"t", &length, &note].concat()));
        }
        put(data(at, &[b"C\0", &number(at)[..], &number(end), &[0; 8]].concat()));
        self.ends.insert(end);
        self.next = end;
    }

    /// Some of what was committed arrives, or a keepalive, or something damaged.
    fn chunk(&mut self, choices: &mut Choices<'_>) {
        let Some(conn) = self.streaming.filter(|_| self.granted) else { return };
        let mut bodies = Vec::new();
        let mood = choices.byte();
        if self.log.is_empty() || mood > 200 {
            // Between transactions as far as was sent, at the end of the last one.
            let asks = [u8::from(choices.flag())];
            let sent = if self.log.is_empty() { self.next } else { BEGIN };
            bodies.push([b"k", &sent.to_be_bytes()[..], &[0; 8], &asks].concat());
        } else {
            let count = (1 + choices.below(8)).min(self.log.len());
            bodies.extend(self.log.drain(..count));
        }
        let mut chunk = Vec::new();
        for body in bodies {
            chunk.push(b'd');
            chunk.extend((body.len() as u32 + 4).to_be_bytes());
            chunk.extend(body);
        }
        self.granted = false;
        self.driver.events.push(Input::Pg { conn, event: PgEvent::Chunk(chunk.into()) });
    }
}

fn data(start: u64, message: &[u8]) -> Vec<u8> {
    [b"w", &start.to_be_bytes()[..], &[0; 16], message].concat()
}

/// One value, or one column's name, is another one.
fn damaged(mut rows: Vec<Rows>, choices: &mut Choices<'_>) -> Vec<Rows> {
    const VALUES: [&str; 9] = ["", "t", "f", "-1", "0/0", "lost", "physical", "{", "ä"];
    for answer in &mut rows {
        if choices.byte() == 255 {
            answer.columns.reverse();
        }
        for row in &mut answer.rows {
            let at = choices.below(row.len().max(1));
            if let Some(value) = row.get_mut(at) {
                *value = choices.flag().then(|| VALUES[choices.below(9)].to_owned());
            }
        }
    }
    rows
}
