//! A model database server: sessions, slots, publications, walsenders and their faults. Set-up
//! queries are answered by the same fake database as in the unit tests.

mod log;
mod sender;
mod slots;
mod troubles;

use std::collections::{BTreeMap, BTreeSet};

use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::ingest::postgres_cdc::setup::fixture::{Fake, error};
use crate::ingest::postgres_cdc::setup::{QueryRequest, Session as SessionKind};
use crate::ingest::postgres_cdc::wire;
use crate::pg_wire::frame::Messages;
use crate::pg_wire::startup::{ServerInfo, StartupError};
use crate::pg_wire::{Lsn, ServerError};
use crate::shard::event::Input;

use self::log::Log;
pub use self::log::{Change, FULL, Fate, Op, TABLES, Table};
pub use self::sender::Publication;
use self::sender::{Sender, frame};
use self::slots::{Asked, Slot};
use crate::sim::agenda::{Agenda, Due as Agendum, Owner};

const VERSION: u32 = 150_018;
const ADDRESS: &str = "db:5432";
/// The milliseconds of silence after which a socket closes.
const USER_TIMEOUT: u64 = 30_000;

/// An event inside a server, independent of the daemon.
#[derive(Debug)]
pub enum Due {
    /// Checks whether a walsender's client is still responding.
    Look(u64),
    /// The server notices that a client is gone.
    Gone(u64),
    /// A client notices that the server is gone.
    Silence(u64),
    /// A slot is made once no transaction is open.
    Create(u64, String),
    /// Nobody else reads the slots any more.
    Free,
    /// The server is up again.
    Up,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Up,
    /// Waits until every walsender has delivered.
    Stopping,
    Down,
}

/// The server.
pub struct Postgres {
    rng: fastrand::Rng,
    fake: Fake,
    state: State,
    pub log: Log,
    pub slots: BTreeMap<String, Slot>,
    pub publications: BTreeMap<String, Publication>,
    sessions: BTreeMap<u64, Session>,
    last: u64,
    /// wal_sender_timeout, milliseconds; 0 for never.
    timeout: u64,
    /// The reason codes for which a capture may stop.
    pub excuses: BTreeSet<&'static str>,
    /// Somebody was told something new.
    pub has_told: bool,
}

/// A session, from its login until both sides know its end.
struct Session {
    /// `None`: gone, and the server does not know.
    client: Option<(u16, PgConnId)>,
    replication: bool,
    /// The time until which events are in flight. They arrive in order.
    busy_until: u64,
    /// No packet arrives any more, in either direction.
    cut: bool,
    watch: Option<u64>,
    grant: Option<(u32, u32)>,
    copy: Option<Copying>,
}

/// START_REPLICATION.
struct Copying {
    slot: String,
    sender: Sender,
    /// When the client last sent a message.
    heard: u64,
    /// Whether a reply request is unanswered.
    asked: bool,
    /// The client knows how far the log was read, or will learn it when something happens.
    told_end: bool,
    written: u64,
    flushed: u64,
    /// Keepalives that come before the next message.
    urgent: Vec<u8>,
}

impl Postgres {
    pub fn new(seed: u64) -> Postgres {
        let mut rng = fastrand::Rng::with_seed(seed);
        let timeout = [0, 4_000, 10_000, 60_000][rng.usize(0..4)];
        Postgres {
            rng,
            fake: slots::database(timeout),
            state: State::Up,
            log: Log::default(),
            slots: BTreeMap::new(),
            publications: BTreeMap::new(),
            sessions: BTreeMap::new(),
            last: 0,
            timeout,
            excuses: BTreeSet::new(),
            has_told: false,
        }
    }

    /// Handles a shard's command for one of its connections. The results are scheduled as events
    /// for the shard.
    pub fn command(&mut self, agenda: &mut Agenda, client: (u16, PgConnId), command: PgCommand) {
        if let PgCommand::Connect { replication, .. } = command {
            return self.connect(agenda, client, replication);
        }
        let found = self.sessions.iter_mut().find(|(_, session)| session.client == Some(client));
        // Its end is on its way.
        let Some((&number, session)) = found else { return };
        match command {
            PgCommand::Connect { .. } => {}
            PgCommand::Query(sql) => self.query(agenda, number, sql),
            PgCommand::Read { most, largest, .. } => {
                session.grant = Some((most, largest));
                self.feed(agenda, number);
            }
            PgCommand::Skip => panic!("no change of this database is too large for a message"),
            PgCommand::Write(bytes) => self.heard(agenda, number, &bytes),
            PgCommand::Watch(silence) => {
                let millis = |d: std::time::Duration| u64::try_from(d.as_millis()).expect("short");
                session.watch = silence.map(millis);
            }
            PgCommand::Close => {
                self.say(agenda, number, PgEvent::Down(PgConnError::Closed));
                self.lose_client(agenda, number);
            }
        }
    }

    /// Something that a server had put on the agenda.
    pub fn happen(&mut self, agenda: &mut Agenda, due: Due) {
        match due {
            Due::Look(number) => self.look(agenda, number),
            Due::Gone(number) => self.forget(agenda, number),
            Due::Silence(number) => self.fall_silent(agenda, number),
            Due::Create(number, slot) => self.create_slot(agenda, number, slot),
            Due::Free => self.slots.values_mut().for_each(|slot| slot.is_taken = false),
            Due::Up => self.state = State::Up,
        }
    }

    /// The daemon's connections are gone.
    pub fn daemon_died(&mut self, agenda: &mut Agenda) {
        let numbers: Vec<u64> = self.sessions.keys().copied().collect();
        for number in numbers {
            self.lose_client(agenda, number);
        }
    }

    /// The log has grown.
    pub fn wake(&mut self, agenda: &mut Agenda) {
        let numbers: Vec<u64> = self.sessions.keys().copied().collect();
        for number in numbers {
            if let Some(copy) = self.sessions.get_mut(&number).and_then(|s| s.copy.as_mut()) {
                copy.told_end = false;
                self.feed(agenda, number);
            }
        }
    }

    fn connect(&mut self, agenda: &mut Agenda, client: (u16, PgConnId), replication: bool) {
        self.last += 1;
        let session = Session {
            client: Some(client),
            replication,
            busy_until: 0,
            cut: false,
            watch: None,
            grant: None,
            copy: None,
        };
        self.sessions.insert(self.last, session);
        let refusal = match self.state {
            State::Up => {
                let version_num = VERSION;
                let backend_pid = 1;
                let parameters = BTreeMap::new();
                let info = ServerInfo { parameters, version_num, backend_pid, tls: false };
                return self.say(agenda, self.last, PgEvent::Up(Box::new(info)));
            }
            State::Stopping => {
                let error = fatal("57P03", "the database system is shutting down");
                let error = StartupError::Refused { error, earlier: None };
                PgConnError::Login { address: ADDRESS.into(), error }
            }
            State::Down => PgConnError::Dial { address: ADDRESS.into(), why: "refused".into() },
        };
        self.end(agenda, self.last, refusal);
    }

    /// Schedules an event for a session's client, after those in flight.
    fn say(&mut self, agenda: &mut Agenda, number: u64, event: PgEvent) {
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let Some((shard, conn)) = session.client else { return };
        if session.cut && !matches!(event, PgEvent::Down(_)) {
            return;
        }
        let now = agenda.now();
        session.busy_until = session.busy_until.max(now + self.rng.u64(0..=2));
        let news = Agendum::News(Owner::Shard(shard), Input::Pg { conn, event });
        agenda.later(session.busy_until - now, news);
    }

    /// The server ends a session.
    fn end(&mut self, agenda: &mut Agenda, number: u64, cause: PgConnError) {
        self.say(agenda, number, PgEvent::Down(cause));
        self.forget(agenda, number);
    }

    fn forget(&mut self, agenda: &mut Agenda, number: u64) {
        self.sessions.remove(&number);
        self.slots.values_mut().for_each(|slot| slot.leave(number));
        if self.state == State::Stopping && self.sessions.is_empty() {
            self.go_down(agenda);
        }
    }

    /// The client is gone; the server notices soon, or when it waits in vain.
    fn lose_client(&mut self, agenda: &mut Agenda, number: u64) {
        let Some(session) = self.sessions.get_mut(&number) else { return };
        session.client = None;
        let silence = if self.timeout == 0 { USER_TIMEOUT } else { self.timeout };
        let after = if session.cut { silence } else { self.rng.u64(0..5) };
        agenda.later(after, Agendum::Postgres(Due::Gone(number)));
    }

    fn query(&mut self, agenda: &mut Agenda, number: u64, sql: String) {
        let Some(session) = self.sessions.get(&number) else { return };
        let on = if session.replication { SessionKind::Replication } else { SessionKind::Query };
        let answer = match self.ask(&QueryRequest { on, sql, within: None }) {
            Asked::Answer(answer) => answer,
            Asked::Create(slot) => return self.create_slot(agenda, number, slot),
            Asked::Start(start) => match self.start(agenda, number, start) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
        };
        self.say(agenda, number, PgEvent::Answer(answer));
    }

    /// START_REPLICATION.
    fn start(
        &mut self,
        agenda: &mut Agenda,
        number: u64,
        slots::Start { slot: name, at, streaming }: slots::Start,
    ) -> Result<(), ServerError> {
        let Some(slot) = self.slots.get_mut(&name) else {
            let text = format!("replication slot \"{name}\" does not exist");
            return Err(error("42704", &text));
        };
        slot.enter(&name, number)?;
        // The server silently starts at the confirmed position if that is later.
        let start = at.max(slot.confirmed);
        let publication = self.publications.get(&name).copied().unwrap_or_default();
        let now = agenda.now();
        let copy = Copying {
            slot: name,
            sender: Sender::new(publication, start, streaming),
            heard: now,
            asked: false,
            told_end: false,
            written: 0,
            flushed: 0,
            urgent: Vec::new(),
        };
        self.sessions.get_mut(&number).expect("it asked").copy = Some(copy);
        if self.timeout > 0 {
            agenda.later(self.timeout / 4, Agendum::Postgres(Due::Look(number)));
        }
        self.say(agenda, number, PgEvent::CopyStarted);
        Ok(())
    }

    /// Sends what there is if the client reads.
    fn feed(&mut self, agenda: &mut Agenda, number: u64) {
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let (Some((most, largest)), Some(copy)) = (session.grant, &mut session.copy) else {
            return;
        };
        if session.cut {
            let silence = session.watch.unwrap_or(USER_TIMEOUT);
            return agenda.later(silence, Agendum::Postgres(Due::Silence(number)));
        }
        let mut chunk = std::mem::take(&mut copy.urgent);
        let messages = [1, 4, 32, 256][self.rng.usize(0..4)];
        for _ in 0..messages {
            if !copy.sender.read(&self.log) {
                copy.say_end(&mut chunk);
                break;
            }
            let size = copy.sender.next_size();
            if size > largest as usize && chunk.is_empty() {
                session.grant = None;
                let size = u32::try_from(size).expect("a message");
                return self.say(agenda, number, PgEvent::TooLarge { size });
            }
            if !chunk.is_empty() && (size > largest as usize || chunk.len() + size > most as usize)
            {
                break;
            }
            copy.sender.take(&mut chunk);
            // Some servers report the end of the WAL here, not how far they have read.
            if copy.sender.is_inside() && self.rng.u8(0..32) == 0 {
                frame(&mut chunk, &wire::keepalive(Lsn(self.log.end()), false));
            }
        }
        if !chunk.is_empty() {
            session.grant = None;
            self.say(agenda, number, PgEvent::Chunk(chunk.into()));
        }
        self.deliver_last(agenda, number);
    }

    /// What a client writes while it copies.
    fn heard(&mut self, agenda: &mut Agenda, number: u64, bytes: &[u8]) {
        let Some(session) = self.sessions.get_mut(&number).filter(|session| !session.cut) else {
            return;
        };
        for (tag, body) in Messages::new(bytes) {
            let Some(copy) = &mut session.copy else { return };
            if tag == b'c' {
                self.slots.values_mut().for_each(|slot| slot.leave(number));
                session.copy = None;
                return self.say(agenda, number, PgEvent::CopyEnded(None));
            }
            let field = |at: usize| {
                let field = body[at..at + 8].try_into().expect("a status update");
                u64::from_be_bytes(field)
            };
            copy.written = field(1);
            copy.flushed = field(9);
            copy.heard = agenda.now();
            copy.asked = false;
            copy.told_end = false;
            if body.last() == Some(&1) {
                let sent = Lsn(copy.sender.sent());
                frame(&mut copy.urgent, &wire::keepalive(sent, false));
            }
            if let Some(slot) = self.slots.get_mut(&copy.slot) {
                self.has_told |= copy.flushed > slot.told;
                slot.told = slot.told.max(copy.flushed);
                slot.confirmed = slot.confirmed.max(copy.flushed);
            }
        }
        self.feed(agenda, number);
    }

    /// A server requests a reply at half of its timeout, and disconnects at the full timeout.
    fn look(&mut self, agenda: &mut Agenda, number: u64) {
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let Some(copy) = &mut session.copy else { return };
        let silence = agenda.now() - copy.heard;
        if silence >= self.timeout {
            let is_there = session.client.is_some() && !session.cut;
            assert!(!is_there, "silent for {silence} ms on a connection that works");
            session.copy = None;
            self.slots.values_mut().for_each(|slot| slot.leave(number));
            return;
        }
        if silence >= self.timeout / 2 && !copy.asked {
            copy.asked = true;
            let sent = Lsn(copy.sender.sent());
            frame(&mut copy.urgent, &wire::keepalive(sent, true));
            self.feed(agenda, number);
        }
        agenda.later(self.timeout / 4, Agendum::Postgres(Due::Look(number)));
    }
}

impl Copying {
    /// At the end of the WAL a server sends a keepalive, unless the client already knows that
    /// position.
    fn say_end(&mut self, chunk: &mut Vec<u8>) {
        let sent = self.sender.sent();
        let is_known = self.flushed >= sent || self.written >= sent;
        if !std::mem::replace(&mut self.told_end, true) && !is_known {
            frame(chunk, &wire::keepalive(Lsn(sent), false));
        }
    }
}

fn fatal(code: &str, message: &str) -> ServerError {
    let mut error = error(code, message);
    error.0.severity = "FATAL".into();
    error
}
