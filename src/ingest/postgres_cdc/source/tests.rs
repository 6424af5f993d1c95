//! Tests captures on a shard, with a fake database and an unreachable destination. Rows that were
//! read stay pending, and every command of the shard is performed at once.

mod backlog;
mod crowded;
mod failing;
mod forks;
mod given_up;
mod idle;
mod logical;
mod remarks;
mod rolled_back;

use std::collections::VecDeque;

use bytes::Bytes;

use super::*;
use crate::config::{Config, RoutedPlan, SecretError, Secrets};
use crate::control::saved::SavedRouted;
use crate::ingest::postgres::row::Spill;
use crate::ingest::postgres_cdc::setup::fixture::{self, Fake, rows};
use crate::ingest::postgres_cdc::setup::{QueryRequest, Session, watch_sql};
use crate::ingest::postgres_cdc::wire;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::Column;
use crate::pg_wire::startup::ServerInfo;
use crate::shard::event::{Input, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::paths::Pacing;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::shard::routed::RoutedFeed;
use crate::statefile::{StateFile, format};
use crate::status::admin_command::{Abandon, Answer};
use crate::status::report::RoutedReport;
use crate::status::slot::SlotStatus;
use crate::time::{Now, UnixMicros};

const VERSION: u32 = 150_018;
const OID: u32 = 16_400;
const OVERSIZED: u32 = 70_000_000;
const NOON: i64 = 1_709_251_200_000_000;

struct NoSecrets;

impl Secrets for NoSecrets {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Unset)
    }
    fn file(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Unset)
    }
}

/// A capture of table orders from slot `slot` to `s/t`, with these lines in its table.
fn plan(key: &str, lines: &str) -> RoutedPlan {
    plan_without_destination(key, &format!("stream = \"s\"\ntopic = \"t\"\n{lines}"))
}

fn plan_without_destination(key: &str, lines: &str) -> RoutedPlan {
    let text = format!(
        "[daemon]\nstate_dir = \"s\"\n[clusters.west]\naddress = \"w:1\"\ntoken = \"t\"\n\
         [sources.{key}]\nkind = \"postgres_cdc\"\nto = \"west\"\n\
         connection = \"postgresql://tidegate@db/shop\"\ntables = [\"public.orders\"]\n\
         slot = \"slot\"\n{lines}\n"
    );
    let plan = Config::parse(&text, "t.toml", &NoSecrets);
    plan.unwrap_or_else(|errors| panic!("{errors}")).routed.remove(0)
}

/// A shard with its captures.
struct World {
    pipeline: Pipeline,
    db: Fake,
    now: Millis,
    events: Vec<Input>,
    /// What the stream of each capture brings, one chunk for each read.
    chunks: Vec<VecDeque<Bytes>>,
    /// The granted reads that have no data yet.
    granted: Vec<PgConnId>,
    /// The commands that started streams.
    starts: Vec<String>,
    /// Logins that were asked for.
    logins: usize,
    /// The number of queries about sub-transactions.
    questions: usize,
    notes: Vec<String>,
    /// The log lines below warning level.
    plain_notes: Vec<String>,
    answers: Vec<Answer>,
    /// Large slots that were asked for and given back.
    slots: Vec<(FeedId, bool)>,
    saved: Option<StateFile>,
    /// The spill file of the only transaction that has one.
    file: Vec<u8>,
    /// Where the first position stands once the history of timelines was asked for.
    acked: Option<u64>,
}

impl World {
    /// With these captures, which stream unless the database refuses.
    fn new(db: Fake, plans: &[RoutedPlan]) -> World {
        World::accepting(db, plans, false)
    }

    fn accepting(mut db: Fake, plans: &[RoutedPlan], accept_gap: bool) -> World {
        db.publications.iter_mut().for_each(|record| record[0].1 = "slot".into());
        let config = PipelineConfig {
            shard: 0,
            buffer_limit: 64 << 20,
            seed: 7,
            pacing: Pacing::SharedBy(1),
        };
        let mut world = World {
            pipeline: Pipeline::new(config),
            db,
            now: Millis(1_000),
            events: Vec::new(),
            chunks: plans.iter().map(|_| VecDeque::new()).collect(),
            granted: Vec::new(),
            starts: Vec::new(),
            logins: 0,
            questions: 0,
            notes: Vec::new(),
            plain_notes: Vec::new(),
            answers: Vec::new(),
            slots: Vec::new(),
            saved: None,
            file: Vec::new(),
            acked: None,
        };
        for (id, plan) in (0..).map(FeedId).zip(plans) {
            let (spec, _) =
                SavedRouted::default().open(id, plan, accept_gap).expect("a new source");
            world.tell(Input::AddRouted(Box::new(spec)));
        }
        world
    }

    fn streaming(plan: &RoutedPlan) -> World {
        let world = World::new(Fake::set_up(), std::slice::from_ref(plan));
        assert!(world.cdc(0).is_streaming());
        world
    }

    fn capture(&self, id: u32) -> &RoutedFeed {
        self.pipeline.routed_feed(FeedId(id)).expect("the capture")
    }

    fn capture_mut(&mut self) -> &mut RoutedFeed {
        self.pipeline.routed_feed_mut(FeedId(0)).expect("the capture")
    }

    fn cdc(&self, id: u32) -> &PostgresCdc {
        self.capture(id).source()
    }

    fn cdc_mut(&mut self) -> &mut PostgresCdc {
        self.capture_mut().source_mut()
    }

    fn report(&self, id: u32, now: Now) -> RoutedReport {
        self.capture(id).status_report(now)
    }

    fn slot(&self, id: u32, now: Now) -> SlotStatus {
        self.report(id, now).status.slot.expect("a slot")
    }

    fn reason(&self, id: u32) -> &'static str {
        self.capture(id).reported().reason
    }

    fn tell(&mut self, order: Input) {
        self.events.push(order);
        self.run();
    }

    fn restart(&mut self, id: u32) {
        let source = self.cdc(id).plan.key.clone();
        self.tell(Input::Restart { source });
    }

    fn abandon(&mut self, id: u32, through: Option<u64>) -> Option<Answer> {
        let oldest =
            self.cdc(id).capture_stream.wal_progress.oldest_unacked_lsn().map_or(0, |lsn| lsn.0);
        let range = Abandon { oldest, through };
        self.tell(Input::Abandon { feed: FeedId(id), order: 1, range });
        self.answers.pop()
    }

    /// Steps the shard until it has no more work.
    fn run(&mut self) {
        for _ in 0..10_000 {
            let now = Now { mono: self.now, wall: UnixMicros(self.now.0 * 1_000) };
            let mut out = Vec::new();
            self.pipeline.advance(now, self.events.drain(..), &mut out);
            out.into_iter().for_each(|command| self.obey(command));
            self.feed();
            if self.events.is_empty() {
                return;
            }
        }
        panic!("the shard never rests");
    }

    fn pass(&mut self, millis: u64) {
        self.now = Millis(self.now.0 + millis);
        self.run();
    }

    /// Delivers chunks to the pending reads.
    fn feed(&mut self) {
        for conn in std::mem::take(&mut self.granted) {
            match self.chunks[conn.0 as usize / 2].pop_front() {
                Some(chunk) => self.events.push(Input::Pg { conn, event: PgEvent::Chunk(chunk) }),
                None => self.granted.push(conn),
            }
        }
    }

    /// Delivers these messages in one read.
    fn bring(&mut self, id: u32, bodies: &[Vec<u8>]) {
        let mut chunk = Vec::new();
        for body in bodies {
            chunk.push(b'd');
            chunk.extend((body.len() as u32 + 4).to_be_bytes());
            chunk.extend(body);
        }
        self.chunks[id as usize].push_back(chunk.into());
        self.feed();
        self.run();
    }

    /// Drops the replication session.
    fn lose(&mut self, id: u32) {
        let conn = PgConnId(id * 2 + 1);
        self.granted.retain(|granted| *granted != conn);
        let event = PgEvent::Down(PgConnError::Lost("reset".into()));
        self.events.push(Input::Pg { conn, event });
        self.run();
    }

    fn obey(&mut self, command: Output) {
        match command {
            Output::Pg { conn, command } => self.postgres(conn, command),
            Output::Persist { source, generation, image } => {
                self.saved = Some(format::decode(&image, "t").expect("a state file"));
                self.events.push(Input::Persisted { source, generation, result: Ok(()) });
            }
            Output::Spill { feed, op } => {
                let mut read = Vec::new();
                match op {
                    Spill::Append { bytes, .. } => self.file.extend(bytes),
                    Spill::Read { offset, length, .. } => {
                        read.extend_from_slice(&self.file[offset as usize..][..length]);
                    }
                    Spill::Drop { .. } => self.file.clear(),
                }
                self.events.push(Input::Spilled { feed, result: Ok(read) });
            }
            Output::ToControl(ShardMessage::Note { text, unusual, .. }) => {
                self.plain_notes.extend((!unusual).then(|| text.clone()));
                self.notes.push(text);
            }
            Output::ToControl(ShardMessage::CommandAnswered { answer, .. }) => {
                self.answers.push(answer)
            }
            Output::ToControl(ShardMessage::OversizePermitWanted { feed }) => {
                self.slots.push((feed, true))
            }
            Output::ToControl(ShardMessage::OversizePermitReleased { feed }) => {
                self.slots.push((feed, false));
            }
            // The destination is unreachable.
            _ => {}
        }
    }

    fn postgres(&mut self, conn: PgConnId, command: PgCommand) {
        let event = match command {
            PgCommand::Connect { .. } => {
                self.logins += 1;
                let version_num = VERSION;
                let parameters = std::collections::BTreeMap::new();
                let info = ServerInfo { parameters, version_num, backend_pid: 1, tls: false };
                PgEvent::Up(Box::new(info))
            }
            PgCommand::Query(sql) if sql.starts_with("START_REPLICATION") => {
                self.starts.push(sql);
                PgEvent::CopyStarted
            }
            PgCommand::Query(sql) if sql == watch_sql("slot", VERSION) => {
                let values = vec![Some(self.db.wal_end.to_string()), Some("reserved".into())];
                PgEvent::Answer(Ok(rows(&["wal_end", "wal_status"], vec![values])))
            }
            // The test answers.
            PgCommand::Query(sql) if sql.contains("pg_xact_status") => {
                self.questions += 1;
                return;
            }
            PgCommand::Query(sql) => {
                if sql.starts_with("TIMELINE_HISTORY")
                    && let Some(end) = self.acked.take()
                {
                    self.cdc_mut().capture_stream.saved_slot_state.capture_state.end_lsn = end;
                }
                let on =
                    if conn.0.is_multiple_of(2) { Session::Query } else { Session::Replication };
                PgEvent::Answer(self.db.answer(&QueryRequest { on, sql, within: None }))
            }
            PgCommand::Read { .. } => {
                self.granted.retain(|granted| *granted != conn);
                return self.granted.push(conn);
            }
            PgCommand::Skip => PgEvent::Skipped { size: OVERSIZED, head: row(b"a").into() },
            PgCommand::Close => {
                self.granted.retain(|granted| *granted != conn);
                PgEvent::Down(PgConnError::Closed)
            }
            PgCommand::Write(_) | PgCommand::Watch(_) => return,
        };
        self.events.push(Input::Pg { conn, event });
    }
}

/// The table, as the server describes it before its first row.
fn table() -> Vec<u8> {
    let columns = [("id", 23, true), ("note", 25, false)];
    wire::data(Lsn(0), &wire::relation(None, OID, "public", "orders", b'd', &columns))
}

fn begin(final_lsn: u64) -> Vec<u8> {
    wire::data(Lsn(final_lsn), &wire::begin(Lsn(final_lsn), NOON, final_lsn as u32))
}

fn row(note: &[u8]) -> Vec<u8> {
    wire::data(Lsn(0), &wire::insert(None, OID, &[Column::Text(b"1"), Column::Text(note)]))
}

fn commit(final_lsn: u64, end: u64) -> Vec<u8> {
    wire::data(Lsn(final_lsn), &wire::commit(Lsn(final_lsn), Lsn(end), NOON))
}

/// A transaction of one row that ends 0x20 after its commit record.
fn transaction(final_lsn: u64) -> Vec<Vec<u8>> {
    vec![begin(final_lsn), row(b"a"), commit(final_lsn, final_lsn + 0x20)]
}

/// These commits in one read.
fn transactions(commits: &[u64]) -> Vec<Vec<u8>> {
    let rows = commits.iter().flat_map(|commit| transaction(*commit));
    std::iter::once(table()).chain(rows).collect()
}

#[test]
fn what_comes_back_from_a_file_is_in_batches_of_the_usual_size() {
    let mut world = World::streaming(&plan("shop", "streaming = \"on\""));
    let columns = [("id", 23, true), ("note", 25, false)];
    let mut bodies = vec![
        wire::stream_start(9, true),
        wire::relation(Some(9), OID, "public", "orders", b'd', &columns),
    ];
    let columns = [Column::Text(b"1"), Column::Text(&[b'x'; 1_000])];
    bodies.extend((0..6_000).map(|_| wire::insert(Some(9), OID, &columns)));
    bodies.extend([wire::stream_stop(), wire::stream_commit(9, Lsn(0x7000), Lsn(0x7020), NOON)]);
    let messages: Vec<Vec<u8>> = bodies.iter().map(|body| wire::data(Lsn(0), body)).collect();
    for messages in messages.chunks(200) {
        world.bring(0, messages);
    }
    // 8 MB of messages, of which 1 MiB is a batch.
    let pending = world.cdc(0).capture_stream.wal_progress.unacked_batch_count();
    assert!((6..=12).contains(&pending), "{pending} batches");
}

#[test]
fn what_the_server_was_told_is_shown_when_the_session_is_gone() {
    let mut world = World::streaming(&plan("shop", ""));
    let shown = |world: &World| world.slot(0, Now::default()).confirmed;
    let told = shown(&world);
    assert_eq!(told, 0x3000);
    world.lose(0);
    assert!(world.cdc(0).capture_stream.wal_progress.status_updates.is_none());
    assert_eq!(shown(&world), told);
}

#[test]
fn a_half_done_transaction_that_does_not_come_again_stops_neither_saves_nor_the_capture() {
    let mut world = World::streaming(&plan("shop", ""));
    let unfinished = |hash| crate::statefile::UnfinishedState {
        final_lsn: 0x3800,
        xid: 7,
        ordinal: 3,
        config_hash: hash,
    };
    let hash = world.cdc(0).last_setup_result.as_ref().expect("a set-up").config_hash;
    let entry = |world: &mut World, hash| {
        world.cdc_mut().capture_stream.saved_slot_state.capture_state.unfinished =
            Some(unfinished(hash));
    };
    entry(&mut world, hash);
    world.restart(0);
    assert_eq!(
        world.cdc(0).capture_stream.saved_slot_state.capture_state.unfinished,
        Some(unfinished(hash)),
        "nothing changed"
    );
    // The transaction is filtered out now, or on a branch that is gone.
    world.bring(0, &[wire::keepalive(Lsn(0x4000), false)]);
    world.pass(5_000);
    world.pass(5_000);
    assert_eq!(
        (
            world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
            world.cdc(0).capture_stream.saved_slot_state.capture_state.unfinished
        ),
        (0x4000, None)
    );
    let saved = world.saved.as_ref().expect("a save");
    assert_eq!((saved.captures[0].end_lsn, saved.captures[0].unfinished), (0x4000, None));
    // The rows were counted under other settings.
    entry(&mut world, hash + 1);
    world.restart(0);
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.unfinished, None);
}

#[test]
fn a_refused_source_that_was_mended_runs_again_by_a_restart() {
    let mut world = World::streaming(&plan("shop", ""));
    let slot = world.db.slot.take();
    world.lose(0);
    world.pass(60_000);
    assert!(world.capture(0).is_ended() && world.reason(0) == "slot_missing");
    let starts = world.starts.len();
    let logins = world.logins;
    // The start is refused again, and succeeds after the fix.
    world.restart(0);
    assert!(world.capture(0).is_ended() && world.logins == logins + 2);
    world.db.slot = slot;
    world.restart(0);
    assert!(world.cdc(0).is_streaming(), "{}", world.reason(0));
    assert_eq!((world.starts.len(), world.logins), (starts + 1, logins + 4));
    world.bring(0, &transactions(&[0x3800]));
    assert_eq!(world.cdc(0).capture_stream.wal_progress.unacked_batch_count(), 1);
}

#[test]
fn a_capture_that_stops_or_rests_leaves_buffers_and_large_slot_to_the_others() {
    let plans = [plan("shop", ""), plan("other", "")];
    for pause in [false, true] {
        let mut world = World::new(Fake::set_up(), &plans);
        world.bring(0, &transactions(&[0x3800]));
        // More than the shard's buffers have.
        let size = 60 << 20;
        let too_large = Input::Pg { conn: PgConnId(1), event: PgEvent::TooLarge { size } };
        world.granted.retain(|conn| *conn != PgConnId(1));
        world.events.push(too_large);
        world.run();
        assert_eq!(world.slots, [(FeedId(0), true)]);
        world.tell(Input::OversizePermitGranted { feed: FeedId(0) });
        assert!(world.capture(0).holds_permit());
        let note = vec![b'x'; 8 << 20];
        world.bring(0, &[begin(0x3900), row(&note)]);
        assert!(world.capture(0).holds_permit(), "it waits for the destination");
        let held = world.pipeline.budget().held();
        if pause {
            let source = plans[0].delivery.key.clone();
            world.tell(Input::Pause { source, paused: true });
            assert!(world.capture(0).is_paused());
        } else {
            world.db.slot = None;
            world.lose(0);
            world.pass(60_000);
            assert!(world.capture(0).is_ended());
        }
        assert_eq!(world.slots.last(), Some(&(FeedId(0), false)), "others may have it");
        assert!(world.pipeline.budget().held() + note.len() as u64 <= held);
    }
}

#[test]
fn a_gap_is_accepted_at_the_start_and_never_later_in_the_same_run() {
    let plans = [plan("shop", "")];
    let mut world = World::accepting(Fake::set_up(), &plans, true);
    assert!(world.cdc(0).is_streaming());
    world.db.slot = None;
    world.lose(0);
    world.pass(60_000);
    assert!(world.capture(0).is_ended() && world.reason(0) == "slot_missing");
    assert!(world.cdc(0).capture_stream.saved_slot_state.capture_state.gaps.is_empty());
}

#[test]
fn what_cannot_be_read_is_tried_ever_more_seldom_and_not_for_ever() {
    let mut world = World::streaming(&plan("shop", ""));
    let mut tries: Vec<u64> = Vec::new();
    while !world.capture(0).is_ended() {
        assert!(tries.len() < 20, "{tries:?}");
        tries.push(world.now.0);
        // A keepalive comes before it each time.
        world.bring(0, &[wire::keepalive(Lsn(0x3000), false), row(b"outside of any transaction")]);
        for _ in 0..10_000 {
            if !world.capture(0).is_backing_off() {
                break;
            }
            world.pass(100);
        }
    }
    assert_eq!(world.reason(0), "poison_row");
    assert_eq!(tries.len(), 5);
    let pauses: Vec<u64> = tries.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(pauses[3] > pauses[0], "{pauses:?}");
}

#[test]
fn the_row_to_decide_about_is_named_and_none_that_an_outage_holds() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &transactions(&[0x3800]));
    // The database keeps sending while the destination is silent.
    let mut at = world.now;
    let mut refuse = |world: &mut World| {
        let outlet = world.capture_mut().producer_mut();
        let mut rng = fastrand::Rng::with_seed(1);
        at = outlet.wake_at().map_or(at, |next| at.max(next));
        outlet.handle_timeout(at);
        while let Some(ask) = outlet.next(at) {
            let silence = Err(crate::fanout::Failure::TimedOut);
            outlet.answer(at, ask.token, silence, &mut rng);
        }
        outlet.counters().circuits_open == 1
    };
    assert!((0..30).any(|_| refuse(&mut world)), "the circuit opens");
    let said = |world: &World| {
        let shown = world.capture(0).producer().destinations().remove(0);
        shown.last_error.expect("an error").to_string()
    };
    world.bring(0, &transaction(0x3900));
    let held = world.capture(0).producer().counters().rejected.rejected;
    assert_eq!(held[crate::status::delivery::Reason::CircuitOpen.index()], 1);
    assert!(!said(&world).contains("waits"), "{}", said(&world));
    // As JSON it is six times as long.
    world.bring(0, &[begin(0x3a00), row(&vec![1; 12 << 20]), commit(0x3a00, 0x3a20)]);
    let named = "; the first that waits is row 1 (INSERT in public.orders) of transaction 14848, \
                 committed at 0/3A00, key {\"id\":1}";
    assert!(said(&world).ends_with(named), "{}", said(&world));
    // Most steps reach only the periodic lookup; these span the breaker's cool-down and its probe.
    assert!((0..30).all(|_| refuse(&mut world)), "it stays open");
    assert!(said(&world).contains("in time") && said(&world).ends_with(named), "{}", said(&world));
}

#[test]
fn a_table_that_leaves_the_publication_stops_the_capture_with_the_statement_that_helps() {
    let mut world = World::streaming(&plan("shop", ""));
    let published = std::mem::take(&mut world.db.published);
    world.pass(10_000);
    assert_eq!(world.reason(0), "table_not_published");
    let advice = world.report(0, Now::default()).condition.advice;
    let advice = crate::status::template::AdviceTemplate::from(&advice).to_string();
    assert!(advice.contains("ALTER PUBLICATION \"slot\" ADD TABLE"), "{advice}");
    assert!(advice.contains("by hand"), "{advice}");
    world.db.published = published;
    world.restart(0);
    world.pass(10_000);
    assert!(world.cdc(0).is_streaming(), "{}", world.reason(0));
}

#[test]
fn tables_are_looked_at_although_no_session_may_stay_idle() {
    let mut world = World::streaming(&plan("shop", ""));
    world.db.published.clear();
    let event = PgEvent::Down(PgConnError::Lost("idle".into()));
    world.events.push(Input::Pg { conn: PgConnId(0), event });
    world.run();
    world.pass(3_000);
    assert_eq!(world.reason(0), "table_not_published");
}

#[test]
fn a_new_table_under_the_name_is_owed_before_it_had_a_row() {
    let mut world = World::streaming(&plan("shop", ""));
    world.db.tables[0].iter_mut().find(|(name, _)| *name == "oid").expect("a number").1 =
        "9".into();
    world.pass(10_000);
    let renamed = [wire::relation(None, 9, "public", "old", b'd', &[]), wire::insert(None, 9, &[])];
    let [table, row] = renamed.map(|body| wire::data(Lsn(0), &body));
    world.bring(0, &[begin(0x5800), table, row]);
    assert_eq!(world.reason(0), "table_renamed");
}

#[test]
fn rows_under_another_name_are_held_and_the_position_stays() {
    let mut world = World::streaming(&plan("shop", ""));
    let renamed = wire::relation(None, OID, "public", "orders_old", b'd', &[("id", 23, true)]);
    let insert = wire::insert(None, OID, &[Column::Text(b"1")]);
    let data = |body: &[u8]| wire::data(Lsn(0), body);
    world.bring(0, &[begin(0x5800), data(&renamed), data(&insert), commit(0x5800, 0x5820)]);
    assert_eq!(world.reason(0), "table_renamed");
    assert!(world.capture(0).is_ended());
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn, 0x3000);
}

#[test]
fn the_lag_is_measured_against_the_end_that_the_server_names() {
    let mut world = World::streaming(&plan("shop", ""));
    let shown = |world: &World| {
        let shown = world.slot(0, Now::default());
        (shown.upstream_end, shown.lag_bytes)
    };
    assert_eq!(shown(&world), (0x5000, 0x2000), "before the first row");
    world.bring(0, &[table(), begin(0x9000), row(b"a")]);
    world.pass(1_000);
    assert_eq!(shown(&world), (0x9000, 0x6000), "a transaction without its end");
    world.db.wal_end = Lsn(0xa000);
    world.pass(10_000);
    assert_eq!(shown(&world), (0xa000, 0x7000), "asked now and then");
}

#[test]
fn what_a_destination_keeps_is_told_in_parts_that_are_told_apart() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[table(), begin(0x3a00), row(&vec![1; 12 << 20]), commit(0x3a00, 0x3a20)]);
    let detail = world.report(0, Now::default()).condition.detail;
    assert!(detail.starts_with("s/t: waiting_destination: a message of "), "{detail}");
}
