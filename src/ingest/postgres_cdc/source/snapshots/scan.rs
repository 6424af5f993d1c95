//! Runs the queries that read one table for a snapshot, chunk after chunk. A single [`Window`]
//! records the table's concurrent changes for the whole scan.
//!
//! ```text
//! describe ─▶ writers, begin ─▶ watermark, rows ─▶ end, begin …
//!                        └─▶ end, pause ─▶ begin      while an earlier writer is not visible
//! ```
//!
//! The step `writers` lists the open transactions that may have written to the table before the
//! recording began. No chunk is read until they are visible, because the window lacks their
//! changes.
//!
//! If a repair must empty the consumers' copies, the scan stops where it would read its first
//! chunk, until the TRUNCATE is appended. The copies thus stay while the table cannot be read.

use std::time::Duration;

use super::chunk::{RowBuilder, SnapshotChunk};
use crate::config::ColumnFilter;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgCommand, PgEvent};
use crate::ingest::pg_session;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::row::Row;
use crate::ingest::postgres_cdc::setup::facts::{Record, records};
use crate::ingest::postgres_cdc::snapshot::catalog::{self, SnapshotLayout};
use crate::ingest::postgres_cdc::snapshot::queue::{Entry, MANY_REREADS, REREAD_KEYS, RepairStep};
use crate::ingest::postgres_cdc::snapshot::sql::{self, Range};
use crate::ingest::postgres_cdc::snapshot::window::{Change, Window};
use crate::ingest::postgres_cdc::source::encoder::RowEncoder;
use crate::ingest::postgres_cdc::source::sessions::{CaptureQueryPurpose, CaptureSession};
use crate::ingest::source::{Input, SourceError};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, ServerError};
use crate::status::problem::Problem;
use crate::status::reason::SNAPSHOT_BLOCKED;
use crate::time::Millis;

/// The rows of the first chunk, and the most of any.
const LEAST_ROWS: u64 = 1024;
const MOST_ROWS: u64 = 1 << 22;
/// Chunks are sized to take between this time and twice as long.
const CHUNK_TIME: Duration = Duration::from_millis(250);
/// After repeating chunks for this long, the table is shown as blocked.
const REPEAT_PATIENCE: Duration = Duration::from_secs(5);
/// The pauses between two looks at a writer, or at rows that keep changing.
const LEAST_PAUSE: Duration = Duration::from_millis(10);
const MOST_PAUSE: Duration = Duration::from_secs(1);

/// What a query of the snapshot session is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotQuery {
    Settings,
    ConnectionCheck,
    Describe,
    /// Describes the table with this id in the queue, whose scan is expected to follow.
    DescribeNext(u64),
    Writers,
    Begin,
    Rows,
    End,
}

/// Why a scan ends.
pub(super) enum ScanEnd {
    Finished,
    /// Another scan can continue at once. The session may be inside a transaction.
    Cut,
    /// The table cannot be read now, and the session is idle.
    Refused(Problem),
    /// The same, and the session is of no further use.
    Failed(Problem),
}

impl ScanEnd {
    pub fn failed(why: impl Into<String>) -> ScanEnd {
        ScanEnd::Failed(blocked(why))
    }

    pub fn of_error(error: &ServerError) -> ScanEnd {
        let advice = match error.code.get(..2) {
            _ if error.code == "55P03" => "; the snapshot continues when the table is unlocked",
            Some("22" | "42" | "25" | "0A") => {
                "; if the cause is a condition or an order column, request the snapshot again with \
                 another one, and qualify its functions with their schema"
            }
            _ => "",
        };
        ScanEnd::failed(format!("query_failed: {error}{advice}"))
    }
}

impl From<Finding> for ScanEnd {
    fn from(finding: Finding) -> ScanEnd {
        ScanEnd::Failed(finding.problem(SNAPSHOT_BLOCKED))
    }
}

fn blocked(why: impl Into<String>) -> Problem {
    Problem { reason: SNAPSHOT_BLOCKED, detail: why.into(), advice: None }
}

/// Shows why a table is blocked, and logs each cause once.
pub(super) fn report(cx: &mut SourceCtx<'_>, entry: &mut Entry, why: Problem) {
    if entry.obstacle.as_ref() != Some(&why) {
        cx.warn(format!("the snapshot of {} is blocked: {why}", entry.table()));
        entry.obstacle = Some(why);
    }
}

/// What a scan borrows for one step.
pub(super) struct Links<'a> {
    pub session: &'a mut pg_session::Session<SnapshotQuery>,
    /// The capture's query session, which writes the watermarks.
    pub query: &'a mut CaptureSession,
    pub entry: &'a mut Entry,
    pub chunks: &'a mut u32,
    /// Another table could be read instead.
    pub has_rival: bool,
}

/// The table as it was described when the scan began.
struct ScannedTable {
    layout: SnapshotLayout,
    key: Vec<String>,
    rows: RowBuilder,
}

pub(super) struct SnapshotScan {
    /// The table's id in the queue.
    pub id: u64,
    describe: String,
    filter: ColumnFilter,
    snake_case: bool,
    table: Option<ScannedTable>,
    window: Window,
    chunk: Option<SnapshotChunk>,
    /// The rows of the next chunk.
    limit: u64,
    /// The last chunk read rows again, so the next one continues the scan.
    has_reread: bool,
    /// When the next chunk begins, during a pause.
    begin_at: Option<Millis>,
    /// Since when chunks have been repeated.
    repeating_since: Option<Millis>,
    /// Whether only the TRUNCATE of a repair keeps the scan from reading its first chunk.
    pub awaits_truncate: bool,
}

/// The only row of the last statement.
fn only_row(answer: &[Rows]) -> Result<Record<'_>, ScanEnd> {
    let row = records("a chunk of a snapshot", answer).next();
    row.ok_or_else(|| ScanEnd::failed("unexpected_answer: no row"))
}

impl SnapshotScan {
    /// The scan begins with the answer to `describe`.
    pub fn new(id: u64, describe: String, filter: ColumnFilter, snake_case: bool) -> SnapshotScan {
        SnapshotScan {
            id,
            describe,
            filter,
            snake_case,
            table: None,
            window: Window::default(),
            chunk: None,
            limit: LEAST_ROWS,
            has_reread: false,
            begin_at: None,
            repeating_since: None,
            awaits_truncate: false,
        }
    }

    /// The OID of the table, once it is described.
    pub fn oid(&self) -> Option<u32> {
        self.table.as_ref().map(|table| table.layout.oid)
    }

    /// Records a change if it `is_of` this table.
    pub fn record(
        &mut self,
        row: &Row<'_, '_>,
        change: &mut Change,
        is_of: impl Fn(u32, (&str, &str)) -> bool,
    ) {
        if let Some(ScannedTable { layout, key, .. }) = &self.table
            && is_of(layout.oid, (&layout.table.schema, &layout.table.name))
        {
            change.read(row, key);
            self.window.record(change);
        }
    }

    pub fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        links: Links<'_>,
        purpose: SnapshotQuery,
        answer: &[Rows],
    ) -> Result<(), ScanEnd> {
        match purpose {
            SnapshotQuery::Describe => self.handle_description(cx, links, answer),
            SnapshotQuery::Writers => {
                let row = only_row(answer)?;
                let writers = row.value("writers").unwrap_or_default().split(',');
                self.window.set_writers(writers.filter_map(|xid| xid.parse().ok()).collect());
                self.window.set_visibility(row.parsed("snapshot")?);
                let is_whole = self.table.as_ref().is_some_and(|it| it.layout.filter.is_none());
                let is_whole = is_whole && links.entry.saved.condition.is_none();
                links.entry.estimate = row.optional("estimate")?.filter(|_| is_whole);
                Ok(())
            }
            SnapshotQuery::Begin => self.handle_begun(cx, links, answer),
            SnapshotQuery::Rows => self.finish_chunk(cx, links),
            SnapshotQuery::Settings
            | SnapshotQuery::ConnectionCheck
            | SnapshotQuery::DescribeNext(_)
            | SnapshotQuery::End => Ok(()),
        }
    }

    /// Opens the window, asks for the writers that may have preceded it, and begins a chunk.
    fn handle_description(
        &mut self,
        cx: &mut SourceCtx<'_>,
        mut links: Links<'_>,
        answer: &[Rows],
    ) -> Result<(), ScanEnd> {
        let entry = &mut *links.entry;
        let layout = catalog::validate(&entry.table(), &self.filter, &entry.saved, answer)
            .map_err(|finding| ScanEnd::Refused(finding.problem(SNAPSHOT_BLOCKED)))?;
        if entry.saved.oid != layout.oid && entry.saved.oid != 0 && !entry.saved.is_requested {
            let why = "snapshot_table: another table has this name now";
            return Err(ScanEnd::Refused(blocked(why)));
        }
        if entry.adopt(&layout) {
            let what = if layout.files.is_some() { "its data files have" } else { "its key has" };
            cx.warn(format!("the snapshot of {} starts over: {what} changed", layout.table));
        }
        if entry.saved.reading.id_seed == 0 {
            entry.saved.reading.id_seed = cx.rng.u64(1..);
            cx.request(Action::SaveBeforeSending);
        }
        *links.chunks = links.chunks.wrapping_add(1);
        let rows = RowBuilder::new(&layout, self.snake_case, *links.chunks)
            .map_err(|error| ScanEnd::Refused(blocked(error.to_string())))?;
        links.session.query(cx, SnapshotQuery::Writers, sql::writers(&layout));
        self.table = Some(ScannedTable { key: layout.matched_names(), layout, rows });
        self.begin(cx, &mut links);
        Ok(())
    }

    fn begin(&mut self, cx: &mut SourceCtx<'_>, links: &mut Links<'_>) {
        let Some(ScannedTable { layout, .. }) = &self.table else { return };
        let sql = sql::begin(layout, &self.describe, links.entry.saved.condition.is_some());
        links.session.query(cx, SnapshotQuery::Begin, sql);
    }

    /// The chunk has its snapshot: requests the watermark and the rows.
    fn handle_begun(
        &mut self,
        cx: &mut SourceCtx<'_>,
        links: Links<'_>,
        answer: &[Rows],
    ) -> Result<(), ScanEnd> {
        let Some(ScannedTable { layout, .. }) = &self.table else { return Ok(()) };
        let described = &answer[..answer.len().saturating_sub(1)];
        let saved = &links.entry.saved;
        let current = catalog::validate(&layout.table, &self.filter, saved, described);
        if current.ok().as_ref() != Some(layout) {
            return Err(ScanEnd::Cut);
        }
        let row = only_row(answer)?;
        if !row.flag("is_current")? {
            return Err(ScanEnd::Cut);
        }
        self.window.set_visibility(row.parsed("snapshot")?);
        if let Some(xid) = self.window.awaited_writer() {
            return self.await_writer(cx, links, xid);
        }
        let Links { session, query, entry, chunks, .. } = links;
        if !query.is_up() {
            return Err(ScanEnd::Cut);
        }
        if entry.repair == Some(RepairStep::Truncate) {
            session.query(cx, SnapshotQuery::End, "COMMIT".to_owned());
            entry.obstacle = None;
            self.repeating_since = None;
            self.awaits_truncate = true;
            return Ok(());
        }
        *chunks = chunks.wrapping_add(1);
        query.query(cx, CaptureQueryPurpose::Watermark(*chunks), sql::watermark());
        let cursor = entry.cursor();
        let must_reread = cursor.is_at_end || cursor.rereads.len() >= MANY_REREADS;
        let keys = match must_reread || !self.has_reread {
            true => cursor.rereads.len().min(REREAD_KEYS),
            false => 0,
        };
        let range = match keys {
            0 => Range::After(Some(&cursor.after[..]).filter(|key| !key.is_empty()), self.limit),
            _ => Range::Keys(&cursor.rereads[..keys]),
        };
        let messages = sql::chunk(layout, entry.saved.condition.as_deref(), range);
        session.extended_query(cx, SnapshotQuery::Rows, messages);
        self.has_reread = keys > 0;
        self.chunk = Some(SnapshotChunk::new(cx.now, row.text("server")?, keys));
        entry.sample(cx.now.mono);
        Ok(())
    }

    fn await_writer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        links: Links<'_>,
        xid: u32,
    ) -> Result<(), ScanEnd> {
        links.session.query(cx, SnapshotQuery::End, "COMMIT".to_owned());
        let why = format!(
            "snapshot_writer: transaction {xid} has written to the table and is not visible yet; \
             the snapshot continues when it has ended: see backend_xid and wait_event in \
             pg_stat_activity, and pg_prepared_xacts"
        );
        self.repeat(cx, links, why)
    }

    /// Delays the next chunk, the more the longer chunks have been repeated. If that lasts, the
    /// table is blocked with the cause `why`, and gives way to any other unless its copies are
    /// incomplete.
    fn repeat(
        &mut self,
        cx: &mut SourceCtx<'_>,
        Links { entry, has_rival, .. }: Links<'_>,
        why: String,
    ) -> Result<(), ScanEnd> {
        let now = cx.now.mono;
        let waited = now.since(*self.repeating_since.get_or_insert(now));
        self.begin_at = Some(now + (waited / 4).clamp(LEAST_PAUSE, MOST_PAUSE));
        if waited < REPEAT_PATIENCE {
            return Ok(());
        }
        if has_rival && entry.repair != Some(RepairStep::Refill) {
            return Err(ScanEnd::Refused(blocked(why)));
        }
        report(cx, entry, blocked(why));
        Ok(())
    }

    pub fn handle_watermark(&mut self, answer: &[Rows]) -> Result<Lsn, ScanEnd> {
        let row = only_row(answer)?;
        let server = row.text("server")?;
        let lsn = row.parsed("lsn")?;
        if self.chunk.as_mut().is_some_and(|chunk| !chunk.set_watermark(&server, lsn)) {
            let why = "snapshot_server: the snapshot's session has reached another server than the \
                       capture's; set target_session_attrs=primary in `connection`";
            return Err(ScanEnd::failed(why));
        }
        Ok(lsn)
    }

    /// All rows of the chunk have arrived and are appended.
    fn finish_chunk(
        &mut self,
        cx: &mut SourceCtx<'_>,
        mut links: Links<'_>,
    ) -> Result<(), ScanEnd> {
        let chunk = self.chunk.take().filter(|_| !self.window.is_broken());
        let chunk = chunk.ok_or(ScanEnd::Cut)?;
        links.session.query(cx, SnapshotQuery::End, "COMMIT".to_owned());
        let took = chunk.reading_time(cx.now.mono);
        let is_repeated = chunk.finish(links.entry.advance(), self.limit, &self.window);
        if is_repeated && links.entry.cursor().is_at_end {
            let why = "snapshot_busy_rows: rows with TOAST values change faster than they can be \
                       read again; REPLICA IDENTITY FULL makes that unnecessary";
            return self.repeat(cx, links, why.to_owned());
        }
        links.entry.obstacle = None;
        self.repeating_since = None;
        if links.entry.cursor().is_done() {
            return Err(ScanEnd::Finished);
        }
        if !self.has_reread {
            let limit = match took {
                _ if took < CHUNK_TIME / 4 => self.limit * 4,
                _ if took < CHUNK_TIME => self.limit * 2,
                _ if took > CHUNK_TIME * 2 => self.limit / 2,
                _ => self.limit,
            };
            self.limit = limit.clamp(LEAST_ROWS, MOST_ROWS);
        }
        self.begin(cx, &mut links);
        Ok(())
    }

    pub fn handle_timeout(
        &mut self,
        cx: &mut SourceCtx<'_>,
        mut links: Links<'_>,
    ) -> Result<(), ScanEnd> {
        let now = cx.now.mono;
        if self.window.is_broken() {
            return Err(ScanEnd::Cut);
        }
        if let Some(chunk) = &self.chunk {
            cx.actions.extend(chunk.deadline(now)?.map(Action::Wake));
        }
        if self.awaits_truncate && links.entry.repair != Some(RepairStep::Truncate) {
            self.awaits_truncate = false;
            self.window.handle_copies_emptied();
            self.begin_at = Some(now);
        }
        if self.begin_at.take_if(|at| *at <= now).is_some() {
            self.begin(cx, &mut links);
        }
        cx.actions.extend(self.begin_at.map(Action::Wake));
        Ok(())
    }

    /// The input of the chunk, once the stream has `reached` its watermark.
    pub fn input(&self, reached: Lsn) -> Option<Input> {
        self.chunk.as_ref().filter(|_| !self.window.is_broken())?.input(reached)
    }

    pub fn handle_credit(&mut self) -> Option<PgCommand> {
        Some(self.chunk.as_mut()?.handle_credit())
    }

    /// Takes the result of a read.
    pub fn handle_rows(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: PgEvent,
        (encoder, entry): (&mut RowEncoder, &mut Entry),
    ) -> Result<(), SourceError> {
        let (Some(chunk), Some(table)) = (&mut self.chunk, &mut self.table) else { return Ok(()) };
        chunk.handle_event(cx, event, (&mut table.rows, &self.window), (encoder, entry))
    }

    /// Appends rows that have arrived. Returns whether there were any.
    pub fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
        entry: &mut Entry,
    ) -> Result<bool, SourceError> {
        let (Some(chunk), Some(table)) = (&mut self.chunk, &mut self.table) else {
            return Ok(false);
        };
        chunk.append(cx, (&mut table.rows, &self.window), (encoder, entry))
    }
}
