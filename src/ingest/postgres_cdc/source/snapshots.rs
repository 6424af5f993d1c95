//! Runs the [snapshots](crate::ingest::postgres_cdc::snapshot) of a capture, one table at a time,
//! on a session that exists only while a table is due.
//!
//! A failure costs at most the rest of a chunk: the [`SnapshotScan`] is dropped with its session,
//! and the next one continues at the cursor. Nothing here stops or delays the stream.

mod chunk;
mod scan;

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;

use self::scan::{Links, ScanEnd, SnapshotQuery, SnapshotScan};
use super::encoder::RowEncoder;
use super::sessions::CaptureSession;
use super::truncates::Truncates;
use super::{CaptureResult, QueryResult};
use crate::batch::FeedId;
use crate::config::{CaptureSettings, ColumnFilter, ColumnRules, Decoder, TableName};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgConnId, PgEvent};
use crate::ingest::pg_session;
use crate::ingest::postgres::row::{Item, Row};
use crate::ingest::postgres_cdc::SetupDone;
use crate::ingest::postgres_cdc::columns::guard::TableColumns;
use crate::ingest::postgres_cdc::migrations::Migrations;
use crate::ingest::postgres_cdc::partitions::read_scanned;
use crate::ingest::postgres_cdc::snapshot::queue::Queue;
use crate::ingest::postgres_cdc::snapshot::window::{Change, is_partial};
use crate::ingest::postgres_cdc::snapshot::{catalog, sql};
use crate::ingest::source::{BatchId, Input, Oversized, SourceError};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, money};
use crate::statefile::snapshots::{self as saved, MAX_SNAPSHOTS};
use crate::status::advice::AdviceNames;
use crate::status::reason;
use crate::status::snapshots::{SnapshotRequest, SnapshotStatus};
use crate::time::Millis;

/// The wait before a blocked table is tried again, for each `BLOCKED_TOGETHER` of them.
const RETRY: Duration = Duration::from_secs(10);
const BLOCKED_TOGETHER: usize = 32;
/// The wait after a chunk was cut short.
const RESUME: Duration = Duration::from_millis(100);
/// A table is described again if the scan before it has taken longer than this.
const MAX_DESCRIPTION_AGE: Duration = Duration::from_secs(2);

/// The description of a table that was requested beside the first chunk of the table before it.
/// Each chunk checks that it is still current.
struct EarlyDescription {
    /// The table's id in the queue.
    id: u64,
    rows: Vec<Rows>,
    usable_until: Millis,
}

/// The snapshots of one capture.
pub(super) struct TableSnapshots {
    plan: Arc<CaptureSettings>,
    pub queue: Queue,
    pub truncates: Truncates,
    /// The entries of `snapshot_exclude`, whose tables get no initial snapshot.
    pub excluded: Vec<TableName>,
    rules: Arc<ColumnRules>,
    /// The lists of the tables that set-up has found, including those of their ancestors.
    filters: HashMap<TableName, ColumnFilter>,
    /// The table of the chunk that has just begun, until the caller takes it.
    pub begun: Option<u32>,
    session: pg_session::Session<SnapshotQuery>,
    scan: Option<Box<SnapshotScan>>,
    next_description: Option<EarlyDescription>,
    /// The table that was read last, by its id in the queue.
    current: Option<u64>,
    /// The server's version and whether values are binary, while a stream is open.
    stream: Option<(u32, bool)>,
    /// The stream has delivered every transaction that committed before this LSN.
    reached: Lsn,
    /// The latest watermark. No scan begins before the stream has reached it.
    watermark: Lsn,
    /// Numbers the chunks, so that a late watermark is not taken for that of another chunk.
    chunks: u32,
    change: Change,
    /// Warnings that arose while a row was appended.
    warnings: Vec<String>,
    has_warned_of_limit: bool,
    /// A credit was granted in this turn, and the feed grants only one.
    had_credit: bool,
}

impl TableSnapshots {
    pub fn new(feed: FeedId, plan: Arc<CaptureSettings>) -> TableSnapshots {
        TableSnapshots {
            plan,
            queue: Queue::default(),
            truncates: Truncates::default(),
            excluded: Vec::new(),
            rules: Arc::default(),
            filters: HashMap::new(),
            begun: None,
            session: pg_session::Session::new(PgConnId::third(feed)),
            scan: None,
            next_description: None,
            current: None,
            stream: None,
            reached: Lsn::INVALID,
            watermark: Lsn::INVALID,
            chunks: 0,
            change: Change::default(),
            warnings: Vec::new(),
            has_warned_of_limit: false,
            had_credit: false,
        }
    }

    pub fn restore(&mut self, mut saved: saved::Snapshots, options: &CaptureSettings) {
        self.excluded.clone_from(&options.snapshot_exclude);
        let is_excluded = |it: &saved::TableSnapshot| {
            !it.is_requested && self.excluded.iter().any(|table| table.covers(&it.schema, &it.name))
        };
        saved.tables.retain(|table| !is_excluded(table));
        let tables = &self.plan.tables;
        let is_initial = options.has_initial_snapshot;
        self.queue = Queue::new(saved, is_initial, |schema, name| tables.includes(schema, name));
    }

    /// Takes the tables that a set-up has found.
    pub fn learn_tables(&mut self, rules: &Arc<ColumnRules>, tables: &[TableColumns]) {
        self.rules = rules.clone();
        self.filters = tables.iter().map(|it| (it.name.clone(), it.filter.clone())).collect();
    }

    /// The columns that are sent of a table.
    pub fn column_filter(&self, table: &TableName) -> ColumnFilter {
        let filter = self.filters.get(table).cloned();
        filter.unwrap_or_else(|| self.rules.filter(std::slice::from_ref(table)))
    }

    pub fn owns(&self, conn: PgConnId) -> bool {
        conn == self.session.conn
    }

    pub fn request(
        &mut self,
        cx: &mut SourceCtx<'_>,
        request: SnapshotRequest,
    ) -> Result<(), String> {
        let table = &request.table;
        if !self.plan.tables.includes(&table.schema, &table.name) {
            return Err(format!("{table} is not captured; expected a table that `tables` names"));
        }
        self.queue.request(request)?;
        self.truncates.may_be_due = true;
        cx.request(Action::Save);
        Ok(())
    }

    /// Whether the table is watched for migrations.
    pub fn watches(&self, table: &TableName) -> bool {
        self.plan.tables.includes(&table.schema, &table.name) && !self.is_excluded(table)
    }

    fn is_excluded(&self, table: &TableName) -> bool {
        self.excluded.iter().any(|entry| entry.covers(&table.schema, &table.name))
    }

    /// Queues the snapshot of a table whose first rows were written before it was captured.
    pub fn request_earlier_rows(&mut self, cx: &mut SourceCtx<'_>, table: &TableName) {
        let outcome = match self.is_excluded(table) {
            true => Err("snapshot_exclude has it".to_owned()),
            false => self.request(cx, SnapshotRequest::of_all_rows(table.clone())),
        };
        match outcome {
            Ok(()) => cx.info(format!("{table} is captured now, and a snapshot sends its rows")),
            Err(why) => {
                cx.warn(format!("table_joined: earlier rows of {table} are not sent: {why}"))
            }
        }
    }

    pub fn open_stream(&mut self, setup: &SetupDone) {
        self.stream = Some((setup.version, setup.binary));
        self.reached = Lsn::INVALID;
        self.watermark = Lsn::INVALID;
    }

    pub fn close_stream(&mut self, cx: &mut SourceCtx<'_>) {
        self.stream = None;
        self.truncates.interrupt();
        self.end_scan(cx);
    }

    /// The batches that are not acked are discarded.
    pub fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        self.end_scan(cx);
        self.truncates.interrupt();
        self.queue.rewind();
    }

    /// The batches up to this one are abandoned.
    pub fn abandon(&mut self, cx: &mut SourceCtx<'_>, through: BatchId) {
        self.end_scan(cx);
        self.truncates.interrupt();
        self.queue.abandon(through);
    }

    fn end_scan(&mut self, cx: &mut SourceCtx<'_>) {
        self.scan = None;
        self.next_description = None;
        self.session.close(cx);
    }

    pub fn reach(&mut self, lsn: Lsn) {
        self.reached = self.reached.max(lsn);
    }

    /// Whether the stream has reached the place for the TRUNCATE of a repair.
    pub fn can_truncate(&self) -> bool {
        self.truncates.is_ready(self.reached)
    }

    /// The stream has delivered every transaction that committed before this LSN.
    pub fn reached(&self) -> Lsn {
        self.reached
    }

    /// The table whose rows would follow a TRUNCATE at once.
    fn table_awaiting_truncate(&mut self) -> Option<TableName> {
        let scan = self.scan.as_ref().filter(|scan| scan.awaits_truncate)?;
        Some(self.queue.get(scan.id)?.table())
    }

    /// Tells the queue what the repairs need, and begins the TRUNCATEs that are due.
    pub fn continue_repairs(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
        migrations: &mut Migrations,
    ) {
        if !self.truncates.needs_look(query) {
            return;
        }
        if self.truncates.is_idle() {
            migrations.rewind_truncates();
        }
        self.queue.follow_repairs(&migrations.repair_steps());
        let ready = self.table_awaiting_truncate();
        self.truncates.begin(cx, query, migrations, ready.as_ref());
    }

    /// Appends the next TRUNCATE whose watermark the stream has reached.
    #[cold]
    pub fn append_truncate(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
        migrations: &mut Migrations,
    ) -> CaptureResult {
        let ready = self.table_awaiting_truncate();
        self.truncates
            .append(cx, encoder, |table| migrations.confirm_truncate(table, ready.as_ref()))
    }

    /// The query for the captured tables, if any snapshot depends on it.
    pub fn tables_sql(&self) -> Option<String> {
        self.queue.wants_tables().then(|| catalog::tables_sql(publication(&self.plan)))
    }

    /// Takes the answer to [`TableSnapshots::tables_sql`]. After an error, the next answer will do.
    pub fn handle_tables(&mut self, cx: &mut SourceCtx<'_>, answer: QueryResult) {
        let Some(mut tables) = answer.ok().and_then(|rows| catalog::read_tables(&rows).ok()) else {
            return;
        };
        tables.retain(|(_, table)| self.plan.tables.includes(&table.schema, &table.name));
        tables.retain(|(_, table)| !self.is_excluded(table) || self.queue.has(table));
        let followed = self.queue.follow(&tables);
        for table in followed.dropped {
            cx.warn(format!("the snapshot of {table} ends unfinished: the table is not captured"));
        }
        if followed.is_full && !std::mem::replace(&mut self.has_warned_of_limit, true) {
            cx.warn(format!(
                "only {MAX_SNAPSHOTS} of {} tables get a snapshot; divide them among sources",
                tables.len()
            ));
        }
        if followed.has_changed {
            self.truncates.may_be_due = true;
            cx.request(Action::Save);
        }
    }

    /// Whether delivered changes must pass through [`TableSnapshots::record`].
    pub fn is_watching(&self) -> bool {
        self.scan.is_some() || self.queue.has_begun()
    }

    /// Records an item of the stream before it is appended.
    pub fn record(&mut self, item: &Item<'_, '_>) {
        let (Item::Row(row) | Item::TooLarge { row, .. }) = item else { return };
        let has_oids = self.plan.decoder == Decoder::PgOutput;
        let is_of = |oid: u32, table: (&str, &str)| {
            has_oids && row.relation.oid == oid || row.relation.configured() == table
        };
        if let Some(scan) = &mut self.scan {
            scan.record(row, &mut self.change, is_of);
        }
        if (row.old.is_some() || self.queue.has_had_order_by) && is_partial(row) {
            self.record_move(row, is_of);
        }
    }

    /// A row that gets a new key, or a new value in the order column, may move behind the cursor
    /// without its TOAST values.
    #[cold]
    fn record_move(&mut self, row: &Row<'_, '_>, is_of: impl Fn(u32, (&str, &str)) -> bool) {
        let is_table = |it: &saved::TableSnapshot| is_of(it.oid, (&it.schema, &it.name));
        let Some(entry) = self.queue.under_way().find(|entry| is_table(&entry.saved)) else {
            return;
        };
        let id = entry.id;
        self.change.read(row, &entry.saved.key);
        let may_have_moved = self.change.needs_reread() || entry.may_pass_over(&self.change.key);
        if may_have_moved && !self.queue.reread(id, &self.change.key) {
            self.warnings.push(format!(
                "the snapshot of {} starts over: too many rows with TOAST values may have moved",
                row.relation.table
            ));
        }
    }

    /// Appends rows that have arrived. Returns whether there were any.
    pub fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
    ) -> Result<bool, SourceError> {
        let Some(scan) = &mut self.scan else { return Ok(false) };
        let Some(entry) = self.queue.get(scan.id) else { return Ok(false) };
        scan.append(cx, encoder, entry)
    }

    /// The input of both sessions. The feed follows one read at a time, and the stream has
    /// precedence. Its idle read is not counted beside a chunk's, so that one share suffices.
    pub fn input(&self, stream: Input) -> Input {
        let Some(own) = self.scan.as_ref().and_then(|scan| scan.input(self.reached)) else {
            return stream;
        };
        let held = stream.held + own.held;
        match is_served(&own, &stream) {
            true => Input { held, blocked: stream.blocked, is_spilling: stream.is_spilling, ..own },
            false => Input { held, ..stream },
        }
    }

    /// Takes the credit if [`TableSnapshots::input`] wanted it for a chunk, and says so.
    pub fn take_credit(&mut self, cx: &mut SourceCtx<'_>, stream: &Input) -> bool {
        let Some(scan) = &mut self.scan else { return false };
        self.had_credit = true;
        let is_own = scan.input(self.reached).is_some_and(|own| is_served(&own, stream));
        let Some(read) = is_own.then(|| scan.handle_credit()).flatten() else {
            return false;
        };
        self.session.command(cx, read);
        true
    }

    pub fn handle_pg(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: PgEvent,
        (query, encoder): (&mut CaptureSession, &mut RowEncoder),
    ) -> CaptureResult {
        match event {
            PgEvent::Down(cause) => {
                let is_unexpected = !self.session.is_closed();
                self.session.handle_down();
                if is_unexpected {
                    self.interrupt(cx, ScanEnd::failed(format!("session: {cause}")));
                }
            }
            _ if self.session.is_closed() => {}
            PgEvent::Up(server) => {
                let encoding = server.parameters.get("server_encoding");
                let settings = sql::settings(encoding.is_some_and(|it| it == "SQL_ASCII"));
                self.session.handle_up(server);
                self.session.query(cx, SnapshotQuery::Settings, settings);
                self.session.query(
                    cx,
                    SnapshotQuery::ConnectionCheck,
                    sql::CONNECTION_CHECK.to_owned(),
                );
            }
            PgEvent::Answer(answer) => match (self.session.answered(), answer) {
                (Some(SnapshotQuery::Settings), Err(error))
                    if money::is_unusable_locale(&error) => {}
                (Some(SnapshotQuery::ConnectionCheck), _) => {}
                (Some(SnapshotQuery::DescribeNext(id)), answer) => {
                    let usable_until = cx.now.mono + MAX_DESCRIPTION_AGE;
                    self.next_description =
                        answer.ok().map(|rows| EarlyDescription { id, rows, usable_until });
                }
                (_, Err(error)) => self.interrupt(cx, ScanEnd::of_error(&error)),
                (None | Some(SnapshotQuery::Settings | SnapshotQuery::End), _) => {}
                (Some(purpose), Ok(rows)) => {
                    self.with_scan(cx, query, |scan, cx, links| {
                        encoder.sent_rows.extend(read_scanned(&rows)?);
                        scan.handle_answer(cx, links, purpose, &rows)
                    });
                    if purpose == SnapshotQuery::Begin {
                        self.begun = self.scan.as_deref().and_then(SnapshotScan::oid);
                        self.truncates.may_be_due |= self.table_awaiting_truncate().is_some();
                    }
                }
            },
            event => {
                let Some(scan) = &mut self.scan else { return Ok(()) };
                let Some(entry) = self.queue.get(scan.id) else { return Ok(()) };
                return scan.handle_rows(cx, event, (encoder, entry));
            }
        }
        Ok(())
    }

    /// The query session has committed the watermark of this chunk.
    pub fn handle_watermark(&mut self, cx: &mut SourceCtx<'_>, chunk: u32, answer: QueryResult) {
        let Some(scan) = self.scan.as_mut().filter(|_| chunk == self.chunks) else { return };
        let rows = answer.map_err(|error| ScanEnd::of_error(&error));
        match rows.and_then(|rows| scan.handle_watermark(&rows)) {
            Ok(watermark) => self.watermark = watermark,
            Err(why) => self.interrupt(cx, why),
        }
    }

    /// Continues the scan, or begins the next one.
    pub fn handle_timeout(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
    ) -> CaptureResult {
        std::mem::take(&mut self.warnings).into_iter().for_each(|text| cx.warn(text));
        if std::mem::take(&mut self.had_credit) {
            cx.request(Action::Wake(cx.now.mono));
        }
        if self.scan.as_ref().is_some_and(|scan| self.queue.must_give_way(scan.id, cx.now.mono)) {
            self.end_scan(cx);
        }
        self.with_scan(cx, query, SnapshotScan::handle_timeout);
        let Some((version, is_binary)) = self.stream.filter(|_| self.scan.is_none()) else {
            return Ok(());
        };
        let entry = match self.queue.next(cx.now.mono) {
            Ok(entry) => entry,
            Err(retry_at) => {
                cx.actions.extend(retry_at.map(Action::Wake));
                self.end_scan(cx);
                return Ok(());
            }
        };
        if is_binary {
            let why = "a snapshot compares keys as text, so the stream is opened again with text";
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, why.to_owned()));
        }
        // The answers and the stream's progress bring the next turn.
        if self.reached < self.watermark || !query.is_up() || query.outstanding().is_some() {
            return Ok(());
        }
        let is_new = self.current.replace(entry.id) != Some(entry.id);
        if self.plan.snapshots_miss_moves() && !is_dismissal(entry.saved.condition.as_deref()) {
            let risk = catalog::missed_moves(&self.plan, &entry.table());
            if self.plan.refuses_snapshots() {
                self.interrupt(cx, risk.into());
                cx.request(Action::Wake(cx.now.mono));
                return Ok(());
            }
            if is_new {
                cx.warn(format!("{}: {risk}", risk.code));
            }
        }
        self.session.dial(cx, &self.plan.postgres, false);
        if self.session.is_up() && self.session.unanswered().all(|it| *it == SnapshotQuery::End) {
            self.begin_scan(cx, query, (entry.id, entry.table()), version);
        }
        Ok(())
    }

    /// Begins the scan of a table, and asks for the description of the next one. A small table then
    /// takes two round trips.
    fn begin_scan(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
        (id, table): (u64, TableName),
        version: u32,
    ) {
        let publication = publication(&self.plan);
        let describe = |table: &TableName| catalog::describe_sql(table, publication, version);
        let next = self.queue.rival(id).map(|entry| (entry.id, entry.table()));
        if let Some((next_id, next_table)) = &next {
            self.session.query(cx, SnapshotQuery::DescribeNext(*next_id), describe(next_table));
        }
        let sql = describe(&table);
        let filter = self.column_filter(&table);
        let scan = SnapshotScan::new(id, sql.clone(), filter, self.plan.snake_case_columns);
        self.scan = Some(Box::new(scan));
        match self.next_description.take().filter(|it| it.id == id && cx.now.mono < it.usable_until)
        {
            Some(early) => {
                self.with_scan(cx, query, |scan, cx, links| {
                    scan.handle_answer(cx, links, SnapshotQuery::Describe, &early.rows)
                });
                // If the table was refused, no answer brings the next turn.
                cx.request(Action::Wake(cx.now.mono));
            }
            None => self.session.query(cx, SnapshotQuery::Describe, sql),
        }
    }

    /// Runs a step of the scan, and ends the scan if it is finished or cannot continue.
    fn with_scan(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
        step: impl FnOnce(&mut SnapshotScan, &mut SourceCtx<'_>, Links<'_>) -> Result<(), ScanEnd>,
    ) {
        let Some(scan) = &mut self.scan else { return };
        let has_rival = self.queue.rival(scan.id).is_some();
        let Some(entry) = self.queue.get(scan.id) else { return self.end_scan(cx) };
        let session = &mut self.session;
        let chunks = &mut self.chunks;
        if let Err(why) = step(scan, cx, Links { session, query, entry, chunks, has_rival }) {
            self.interrupt(cx, why);
        }
    }

    #[cold]
    fn interrupt(&mut self, cx: &mut SourceCtx<'_>, why: ScanEnd) {
        match why {
            ScanEnd::Finished | ScanEnd::Refused(_) => self.scan = None,
            ScanEnd::Cut | ScanEnd::Failed(_) => self.end_scan(cx),
        }
        let groups = u32::try_from(self.queue.blocked() / BLOCKED_TOGETHER).unwrap_or(0);
        let Some(entry) = self.current.and_then(|id| self.queue.get(id)) else { return };
        let table = entry.table();
        match why {
            ScanEnd::Finished => {
                cx.info(format!("the snapshot of {table} has read {} rows", entry.cursor().rows));
            }
            ScanEnd::Cut => entry.retry_at = cx.now.mono + RESUME,
            ScanEnd::Refused(mut why) | ScanEnd::Failed(mut why) => {
                let names = AdviceNames::of(&self.plan.key);
                why.detail = names.fill(&why.detail);
                why.advice = why.advice.map(|advice| names.fill_all(advice));
                // A first failure is often a passing one.
                let wait = if entry.obstacle.is_some() { RETRY * (groups + 1) } else { RETRY / 10 };
                entry.retry_at = cx.now.mono + wait;
                scan::report(cx, entry, why);
            }
        }
    }

    pub fn status(&self, now: Millis) -> Vec<SnapshotStatus> {
        self.queue.status(now, self.current.filter(|_| self.stream.is_some()))
    }
}

/// Whether a request has the condition `false`, which says that no consumer needs the rows.
pub(super) fn is_dismissal(condition: Option<&str>) -> bool {
    condition.is_some_and(|it| it.eq_ignore_ascii_case("false"))
}

/// Whether the feed's attention belongs to the chunk's session.
fn is_served(chunk: &Input, stream: &Input) -> bool {
    chunk.oversized != Oversized::None
        || stream.oversized == Oversized::None && stream.wanted.is_none()
}

fn publication(plan: &CaptureSettings) -> Option<&str> {
    (plan.decoder == Decoder::PgOutput).then_some(plan.publication.as_str())
}
