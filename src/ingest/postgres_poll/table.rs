//! Polls one table. It first reads the table's definition and prepares it. Each pass then runs a
//! probe, which finds the greatest key to read, and reads pages of rows up to that key.
//!
//! A source that deletes or marks its rows keeps no cursor, so each of its passes begins at the
//! start of the table. A pass waits until the rows of the previous one are deleted or marked,
//! except for the rows whose destinations are failing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::audit::{self, CountVerdict, RowCountAudit};
use super::catalog::{self, PolledLayout};
use super::encoder::{PageRow, PolledRowEncoder};
use super::key::{CursorKey, MAX_KEY_BYTES, PolledRowIds};
use super::probe::{self, TableProbe};
use super::progress::{SavedTable, TableProgress};
use super::rewind::{self, Rewind};
use super::scan::HorizonScan;
use super::standby::StandbyWatch;
use super::tracking::{HorizonLimits, TrackingRule};
use super::unacked::Unacked;
use super::watermark::Watermark;
use super::{columns, risks, sql, upgrade};
use crate::config::{PollPlan, TableName};
use crate::fanout::destinations::DestId;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::postgres::errors::protocol;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::source::{BatchId, SourceError};
use crate::pg_wire::ServerError;
use crate::pg_wire::data_row::{self, Values};
use crate::pg_wire::query::Rows;
use crate::status::problem::Problem;
use crate::status::reason;
use crate::time::{Millis, Now};

/// The first wait for a transaction that blocks delivery. It doubles up to `poll_interval`.
const FIRST_WAIT: Duration = Duration::from_millis(5);
/// A sequence that has stood still for this long no longer holds the rows ahead of it.
const SEQUENCE_IDLE: Duration = Duration::from_secs(30);

/// What a table needs from the server next.
pub(super) enum TableRequest {
    Describe(String),
    /// Resolves `initial_offset`, and asks for the columns of a custom query.
    Prepare(Vec<u8>),
    Probe(Vec<u8>),
    Page(Vec<u8>),
    /// Counts the rows behind the floor.
    Count(Vec<u8>),
    /// Asks whether ids behind the floor were used again.
    Reuse(Vec<u8>),
    /// Asks whether `pg_upgrade` has carried the table into the server's cluster.
    Upgrade(Vec<u8>),
}

/// How far it is known whether a table on a new cluster is the saved one after `pg_upgrade`.
enum UpgradeCheck {
    NotNeeded,
    Due(Box<PolledLayout>),
    Refuted,
}

/// The page that is being read.
#[derive(Default)]
struct OpenPage {
    rows: u32,
    /// The remaining rows are ignored, and read again later.
    is_cut: bool,
    /// The key of several rows, at which the page was cut.
    repeated_key: Option<CursorKey>,
    /// Its rows move the floor, and need no entry in the journal.
    moves_floor: bool,
    /// Bytes that the journal may have.
    journal_limit: usize,
    /// The version of a large row, whose values are no longer at hand.
    version: Option<u64>,
}

/// One polled table.
pub(super) struct PolledTableState {
    plan: Arc<PollPlan>,
    pub name: TableName,
    pub progress: TableProgress,
    pub unacked: Unacked,
    /// The last description, which a commit may use while a new one is requested.
    pub layout: Option<PolledLayout>,
    /// Why the table cannot be read.
    pub error: Option<Problem>,
    /// No request is made before this time.
    pub due_at: Millis,
    /// The columns of its messages, once they are known.
    pub columns: Option<Vec<String>>,
    is_described: bool,
    is_prepared: bool,
    findings: Vec<Finding>,
    encoder: Option<PolledRowEncoder>,
    scan: HorizonScan,
    watermark: Watermark,
    audit: RowCountAudit,
    standby: StandbyWatch,
    upgrade: UpgradeCheck,
    /// The journal was full at the last probe.
    is_full: bool,
    /// Rows were appended since the last probe.
    has_sent: bool,
    /// See [`HorizonLimits::ignores_sequence`].
    ignores_sequence: bool,
    /// The last value of the sequence, and when it was first seen.
    sequence_seen: (Option<i64>, Millis),
    /// The rows that were appended since the last probe, while its pages are read.
    pass: Option<u64>,
    pass_began_at: Millis,
    /// The last probe sees the rows that were committed before this time.
    probed_at: Option<Millis>,
    /// `probed_at` of the last pass, if it brought no row and everything was acked at its end.
    caught_up_at: Option<Millis>,
    page: OpenPage,
    has_null_keys: bool,
    /// Since when the journal is full and the floor cannot move.
    blocked_since: Option<Millis>,
}

impl PolledTableState {
    pub fn new(plan: Arc<PollPlan>, name: TableName, saved: SavedTable) -> PolledTableState {
        PolledTableState {
            plan,
            name,
            progress: TableProgress::restore(saved),
            unacked: Unacked::default(),
            layout: None,
            error: None,
            due_at: Millis(0),
            columns: None,
            is_described: false,
            is_prepared: false,
            findings: Vec::new(),
            encoder: None,
            scan: HorizonScan::default(),
            watermark: Watermark::new(&TrackingRule::default()),
            audit: RowCountAudit::default(),
            standby: StandbyWatch::default(),
            upgrade: UpgradeCheck::NotNeeded,
            is_full: false,
            has_sent: false,
            sequence_seen: (None, Millis(0)),
            ignores_sequence: false,
            pass: None,
            pass_began_at: Millis(0),
            probed_at: None,
            caught_up_at: None,
            page: OpenPage::default(),
            has_null_keys: false,
            blocked_since: None,
        }
    }

    /// Continues at the floor. The journal keeps rows above it from being sent again.
    pub fn restart(&mut self) {
        self.scan = HorizonScan::default();
        self.pass = None;
        self.blocked_since = None;
        self.is_described = false;
        self.due_at = Millis(0);
        self.upgrade = UpgradeCheck::NotNeeded;
    }

    /// Whether the latest page has left rows unread.
    pub fn has_backlog(&self) -> bool {
        self.page.rows >= self.plan.batch_size || self.page.is_cut
    }

    /// The next request, if one is due. `journal_limit`: the bytes that the journal may have.
    pub fn poll_request(&mut self, now: Now, journal_limit: usize) -> Option<TableRequest> {
        if now.mono < self.due_at {
            return None;
        }
        if let UpgradeCheck::Due(layout) = &self.upgrade {
            // The floor is a value of the saved tracking column.
            let is_comparable = self.progress.identity.key_columns == layout.identity.key_columns;
            let floor = self.progress.cursor.settled().filter(|_| is_comparable);
            let query = upgrade::query(layout, floor);
            return Some(TableRequest::Upgrade(sql::encode(layout, &[query])));
        }
        let Some(layout) = self.layout.as_ref().filter(|_| self.is_described) else {
            return Some(TableRequest::Describe(catalog::query(&self.plan, &self.name)));
        };
        let plan = &*self.plan;
        let is_destructive = self.plan.is_destructive();
        if !self.is_prepared {
            let offset = plan.initial_offset.as_deref().map(|text| sql::resolve(layout, text));
            let page = sql::page(plan, layout, (None, None), (0, now.wall));
            let statements: Vec<_> = offset.into_iter().chain([page]).collect();
            return Some(TableRequest::Prepare(sql::encode(layout, &statements)));
        }
        let floor = self.progress.low();
        let journal_len = self.progress.journal_len() + self.unacked.awaited_bytes();
        if self.pass.is_some() {
            let moves_floor = self.scan.is_settled() && !is_destructive;
            if moves_floor || journal_len < journal_limit && !self.unacked.is_blocked() {
                let by_index = self.has_backlog() && sql::can_follow_index(plan, layout);
                self.page = OpenPage { moves_floor, journal_limit, ..OpenPage::default() };
                self.blocked_since = None;
                let range = (self.scan.cursor().or(floor), self.scan.target());
                let page = sql::page(plan, layout, range, (plan.batch_size, now.wall));
                return Some(TableRequest::Page(page.into_page(layout, by_index)));
            }
            if !is_destructive {
                let waited = now.mono.since(*self.blocked_since.get_or_insert(now.mono));
                self.due_at = now.mono + waited.max(FIRST_WAIT).min(plan.poll_interval);
                self.pass = None;
            }
            return None;
        }
        if is_destructive && journal_len > 0 {
            return None;
        }
        self.begin_pass(now, journal_len, journal_limit)
    }

    /// The probe that begins a pass, or a check that is due before it.
    fn begin_pass(
        &mut self,
        now: Now,
        journal_len: usize,
        journal_limit: usize,
    ) -> Option<TableRequest> {
        let plan = &*self.plan;
        let layout = self.layout.as_ref()?;
        if let Some(query) = self.progress.reuse.poll_verdict(now.mono, layout) {
            return Some(TableRequest::Reuse(sql::encode(layout, &[query])));
        }
        let position = (&mut self.progress, &self.watermark);
        if let Some(count) = self.audit.poll_count(now, (plan, layout), position, journal_limit) {
            return Some(TableRequest::Count(sql::encode(layout, &[count])));
        }
        self.unacked.begin_pass();
        self.pass_began_at = now.mono;
        self.is_full = journal_len >= journal_limit;
        self.probed_at = now.mono.0.checked_sub(layout.rule.delay_ms()).map(Millis);
        let is_first =
            self.scan.is_new() && journal_len == 0 && self.progress.cursor.settled().is_none();
        let limits = HorizonLimits {
            aged: self.watermark.aged(),
            is_full: self.is_full,
            recent_rows: is_first.then(|| journal_limit / self.progress.entry_bytes() / 2),
            ignores_sequence: self.ignores_sequence,
        };
        let floor = self.progress.low();
        let backlog = (self.scan.is_new() || self.is_full).then_some(floor);
        let mut probe =
            probe::statements((plan, layout), self.scan.newest().or(floor), limits, backlog);
        probe.extend(self.progress.reuse.probe(layout));
        Some(TableRequest::Probe(sql::encode(layout, &probe)))
    }

    /// Moves acked rows to the journal while that has room, and returns whether there were any. A
    /// destination that recovers can ack more rows than fit.
    pub fn take_acked(&mut self, delivered_below: impl Fn(DestId) -> BatchId) -> bool {
        let PolledTableState { unacked, progress, page, .. } = self;
        let before = progress.versions_end();
        unacked.take_acked(delivered_below, |versions| {
            let used = progress.journal_len();
            let fits = used == 0 || used + versions.len() <= page.journal_limit;
            fits.then(|| progress.record_acked(versions)).is_some()
        });
        progress.versions_end() != before
    }

    pub fn handle_finding(&mut self, cx: &mut SourceCtx<'_>, finding: &Finding) {
        self.handle_error(cx, finding.problem(reason::TABLE_UNREADABLE));
    }

    /// A request has failed. The table is described and tried again later.
    fn handle_error(&mut self, cx: &mut SourceCtx<'_>, error: impl Into<Problem>) {
        let error: Problem = error.into();
        cx.request(Action::CountError(error.detail.clone()));
        self.restart();
        self.error = Some(error);
        self.due_at = cx.now.mono + self.plan.retry_interval;
    }

    /// Where the table is, as far as that is known.
    pub fn place(&self) -> &TableName {
        self.layout.as_ref().map_or(&self.name, |layout| &layout.table)
    }

    /// A renamed table takes the position that it has among the `unlisted` ones.
    pub fn handle_description(
        &mut self,
        cx: &mut SourceCtx<'_>,
        answer: &[Rows],
        unlisted: &mut Vec<SavedTable>,
    ) {
        let layout = match PolledLayout::new(&self.plan, &self.name, answer) {
            Ok(layout) => layout,
            Err(refusal) => return self.handle_finding(cx, &refusal),
        };
        let checked = std::mem::replace(&mut self.upgrade, UpgradeCheck::NotNeeded);
        if upgrade::is_possible(&self.progress.identity, &layout)
            && !matches!(checked, UpgradeCheck::Refuted)
        {
            self.upgrade = UpgradeCheck::Due(Box::new(layout));
            return;
        }
        if let Err(refusal) = self.follow_renames(&layout, unlisted) {
            return self.handle_finding(cx, &refusal);
        }
        let excluded = columns::excluded(&layout);
        if excluded != self.progress.excluded {
            self.progress.excluded = excluded;
            cx.request(Action::Save);
        }
        let findings = layout.findings(&self.plan);
        for finding in findings.iter().filter(|finding| !self.findings.contains(finding)) {
            log(cx, finding);
        }
        if self.layout.as_ref().is_none_or(|old| old.rule != layout.rule) {
            self.restart();
            self.watermark = Watermark::new(&layout.rule);
        }
        self.progress.has_versions = layout.rule.has_versions;
        if let Some(cause) = rewind::by_definition(&mut self.progress, &layout, cx.now.wall) {
            self.start_over(cx, &layout, cause);
        }
        let start = self.progress.history.start().cloned();
        let needs_start = self.progress.history.needs_start(self.plan.initial_offset.as_deref());
        if needs_start || start.as_ref() != self.progress.history.start() {
            self.progress.cursor.restart_count();
        }
        let is_plain = self.plan.custom_query.is_none();
        if is_plain {
            self.columns = Some(layout.message_columns(&self.plan, None));
        }
        self.findings = findings;
        self.layout = Some(layout);
        self.encoder = None;
        self.is_described = true;
        self.is_prepared = is_plain && !needs_start;
    }

    /// Takes the answer to [`TableRequest::Upgrade`]. The table is then described again.
    pub fn handle_upgrade(&mut self, cx: &mut SourceCtx<'_>, answer: &[Rows]) {
        let checked = std::mem::replace(&mut self.upgrade, UpgradeCheck::Refuted);
        self.is_described = false;
        if let (UpgradeCheck::Due(layout), true) = (checked, upgrade::is_proven(answer)) {
            self.progress.follow_upgrade(layout.identity.system_id);
            cx.info(format!("{} keeps its position in the upgraded cluster", self.name));
            cx.request(Action::Save);
        }
    }

    /// Takes the answer to [`TableRequest::Reuse`].
    pub fn handle_reuse(&mut self, cx: &mut SourceCtx<'_>, answer: &[Rows]) {
        if let Some(reused) = self.progress.reuse.handle_verdict(answer) {
            self.progress.history.reset();
            self.go_back(cx, reused.last_kept, "ids behind the cursor were given to new rows");
        }
    }

    /// Reads the rows above `value` again.
    fn go_back(&mut self, cx: &mut SourceCtx<'_>, value: Option<i64>, cause: &str) {
        self.progress.go_back(value);
        let name = &self.name;
        let [position, _] = self.progress.describe();
        cx.warn(format!("position_reset: {name} is read from {position}, because {cause}"));
        if let Some(rule) = self.layout.as_ref().map(|layout| layout.rule.clone()) {
            self.follow_setback(cx, &rule);
        }
    }

    fn follow_renames(
        &mut self,
        layout: &PolledLayout,
        unlisted: &mut Vec<SavedTable>,
    ) -> Result<(), Finding> {
        let check = |name: &TableName, excluded: &[(u32, String)]| {
            columns::renamed(&self.plan.columns, (name, excluded), layout).map_or(Ok(()), Err)
        };
        if self.progress.identity.is_same_table(&layout.identity) {
            return check(&layout.table, &self.progress.excluded);
        }
        let index = unlisted.iter().position(|it| it.identity.is_same_table(&layout.identity));
        let Some(index) = index else { return Ok(()) };
        let name = TableName::parse(&unlisted[index].name).unwrap_or_else(|_| self.name.clone());
        check(&name, &unlisted[index].excluded)?;
        if self.progress.identity.oid == 0 {
            self.progress = TableProgress::restore(unlisted.remove(index));
        }
        Ok(())
    }

    /// Forgets the position. The rows that follow get new ids.
    fn start_over(&mut self, cx: &mut SourceCtx<'_>, layout: &PolledLayout, cause: &str) {
        let name = &self.name;
        let history = &mut self.progress.history;
        let is_unresolved = history.needs_start(self.plan.initial_offset.as_deref());
        let has_start = is_unresolved || history.start().is_some();
        let start = if has_start { "initial_offset" } else { "its start" };
        cx.warn(format!("position_reset: {name} is read from {start}, because {cause}"));
        history.reset();
        self.progress.reset(layout.identity.clone());
        self.follow_setback(cx, &layout.rule);
    }

    /// The position has moved back.
    fn follow_setback(&mut self, cx: &mut SourceCtx<'_>, rule: &TrackingRule) {
        self.restart();
        self.watermark = Watermark::new(rule);
        self.ignores_sequence = false;
        self.unacked.clear();
        cx.request(Action::NewEpoch);
        cx.request(Action::SaveNow);
    }

    pub fn handle_prepared(&mut self, cx: &mut SourceCtx<'_>, answer: &[Rows]) {
        let plan = &*self.plan;
        let history = &mut self.progress.history;
        let offset = plan.initial_offset.as_deref();
        if let Some(text) = offset.filter(|_| history.needs_start(offset)) {
            let value = answer.first().and_then(|it| it.rows.first()?.first()?.as_deref());
            let key = CursorKey::of([value.unwrap_or(text)]);
            if key.wire_len() > MAX_KEY_BYTES {
                return self.handle_error(
                    cx,
                    (reason::TABLE_UNREADABLE, long_key(&self.name, key.wire_len())),
                );
            }
            history.set_start(text, key);
            cx.request(Action::SaveNow);
        }
        self.columns = self.layout.as_ref().map(|it| it.message_columns(plan, answer.last()));
        self.is_prepared = true;
    }

    pub fn handle_probe(&mut self, cx: &mut SourceCtx<'_>, answer: &[Rows]) {
        let Some(layout) = &self.layout else { return };
        let probe = TableProbe::parse(layout, answer);
        if probe.oid != Some(layout.identity.oid) {
            return self.restart();
        }
        let keys = [&probe.horizon, &probe.top, &probe.old].into_iter().flatten();
        if let Some(bytes) =
            keys.map(CursorKey::wire_len).max().filter(|bytes| *bytes > MAX_KEY_BYTES)
        {
            return self.handle_error(cx, (reason::TABLE_UNREADABLE, long_key(&self.name, bytes)));
        }
        let seen = (&self.scan, std::mem::take(&mut self.has_sent), cx.now.wall);
        match rewind::by_probe(&mut self.progress, layout, &probe, seen) {
            None => {}
            Some(Rewind::StartOver(cause)) => return self.start_over(cx, &layout.clone(), cause),
            Some(Rewind::GoBack(value, cause)) => return self.go_back(cx, value, cause),
        }
        self.progress.reuse.handle_probe(cx.now.mono, layout, answer);
        let had_null_keys = std::mem::replace(&mut self.has_null_keys, probe.has_null_keys);
        if self.has_null_keys {
            let finding = risks::null_keys(&self.plan, layout);
            if finding.level == Level::Refusal {
                return self.handle_finding(cx, &finding);
            }
            if !had_null_keys {
                log(cx, &finding);
            }
        }
        let is_held = self.is_full && self.scan.newest().is_none();
        let last = probe.sequence.and_then(|it| it.last());
        if last != self.sequence_seen.0 {
            self.sequence_seen = (last, cx.now.mono);
        } else if is_held && cx.now.mono.since(self.sequence_seen.1) > SEQUENCE_IDLE {
            self.progress.origin.is_sequence_behind = false;
        }
        self.ignores_sequence = (self.ignores_sequence || is_held)
            && rewind::is_sequence_unused(&self.progress, &probe);
        self.standby.handle_probe(cx.now.mono, probe.halt, self.plan.degraded_after);
        self.watermark.handle_probe(cx.now.mono, &probe, self.is_full);
        self.scan.handle_probe(cx.now, layout, probe);
        self.pass = Some(0);
        self.end_pass_if_done(cx.now.mono);
    }

    pub fn handle_count(&mut self, cx: &mut SourceCtx<'_>, answer: Result<Vec<Rows>, ServerError>) {
        let is_ordered = self.layout.as_ref().is_some_and(risks::is_ordered);
        let counted = (&self.name, &mut self.progress.cursor);
        match self.audit.handle_count(cx, counted, is_ordered, answer) {
            CountVerdict::Continue => {}
            CountVerdict::JournalCleared => self.restart(),
            CountVerdict::Reread => {
                self.progress.reread_counted_rows();
                self.restart();
                cx.request(Action::NewEpoch);
                cx.request(Action::SaveNow);
            }
        }
    }

    /// Takes the RowDescription of a page.
    pub fn handle_fields(
        &mut self,
        cx: &mut SourceCtx<'_>,
        body: &[u8],
    ) -> Result<(), SourceError> {
        let Some(layout) = &self.layout else { return Ok(()) };
        // The lists were checked against the columns that a custom query had before.
        let is_unchecked = self.plan.custom_query.is_some() && !layout.filter.is_empty() && {
            let fields = data_row::fields(body).map_err(protocol)?;
            let names = fields.iter().skip(layout.hidden_columns()).map(|it| it.name);
            !names.eq(self.columns.iter().flatten().map(String::as_str))
        };
        let encoder = match &mut self.encoder {
            Some(encoder) if encoder.description == body => encoder,
            // The schema has changed, so the catalog is read again first.
            known if known.is_some() || is_unchecked => {
                self.is_described = false;
                self.page.is_cut = true;
                return Ok(());
            }
            _ => {
                let name = &self.name;
                let fields = (body, layout.hidden_columns());
                let ids = PolledRowIds::new(&name.schema, &name.name, self.progress.history.resets);
                self.encoder.insert(PolledRowEncoder::new(
                    &self.plan,
                    layout,
                    &mut cx.batch,
                    fields,
                    ids,
                )?)
            }
        };
        encoder.begin_page(cx.now.wall);
        self.unacked.may_defer = cx.batch.can_overtake_other_topics(&encoder.route);
        Ok(())
    }

    /// Takes a DataRow, or the beginning of one whose `unread` size fits no message.
    #[inline]
    pub fn handle_row(
        &mut self,
        batch: &mut BatchWriter<'_>,
        body: &[u8],
        unread: Option<u32>,
    ) -> Result<(), SourceError> {
        let PolledTableState { page, progress, unacked, layout: Some(layout), .. } = self else {
            return Ok(());
        };
        page.is_cut |= !page.moves_floor
            && progress.journal_len() + unacked.awaited_bytes() >= page.journal_limit;
        if page.is_cut {
            return Ok(());
        }
        let encoder = self.encoder.as_mut().ok_or_else(|| protocol("a row without columns"))?;
        let wire = body.get(2..).unwrap_or_default();
        let is_destructive = self.plan.is_destructive();
        let mut values = Values::new(wire);
        let key = values.split_off(progress.identity.key_columns.len());
        let key = key.filter(|key| key.len() <= MAX_KEY_BYTES);
        let Some((key, xmin)) = key.zip(values.split_off(usize::from(layout.rule.has_xmin))) else {
            let size = unread.map_or(wire.len(), |size| size as usize);
            let detail = long_key(&self.name, size);
            return Err(SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail));
        };
        if layout.may_repeat_keys && values.next().flatten() == Some(b"t") {
            CursorKey::set(&mut page.repeated_key, key);
            page.is_cut = true;
            return Ok(());
        }
        let versioned = &wire[..key.len() + xmin.len()];
        let version = if is_destructive { versioned } else { key };
        let id = encoder.ids.id(version);
        let cursor = &mut progress.cursor;
        let (id, is_sent, entry) = if is_destructive {
            (id, unacked.is_sent(id), None)
        } else if page.moves_floor && cursor.journal_len() == 0 {
            (id, false, None)
        } else {
            let rule = &layout.rule;
            // A row that is passed is forgotten before the others of its value.
            let value = rule.rank(key).unwrap_or_else(|| self.scan.unranked());
            let value = value.saturating_sub(page.moves_floor.into());
            let version = page
                .version
                .unwrap_or_else(|| rule.version(wire, layout.key.len(), layout.hidden_columns()));
            rule.recognize(cursor, (encoder.ids, key), (value, version))
        };
        let row = PageRow { id, key, versioned, values, unread };
        let before = batch.producer().open_messages();
        let is_appended = !is_sent && encoder.append(batch, row, unacked.deferred())?;
        if is_appended {
            self.pass = Some(self.pass.unwrap_or(0) + 1);
            self.has_sent = true;
            if is_destructive {
                let dest = batch.last_destination_if_appended(before);
                unacked.has_split_row |= batch.producer().open_messages() > before + 1;
                unacked.push(dest, batch.producer().batches(), id, version);
            }
        }
        if let Some(entry) = entry.filter(|_| !page.moves_floor && (is_sent || is_appended)) {
            cursor.record(entry);
        }
        CursorKey::set(if page.moves_floor { cursor.pass(1) } else { self.scan.cursor_mut() }, key);
        page.rows += 1;
        Ok(())
    }

    /// Takes the `body` of a large DataRow, and frees it before its message is written. Otherwise
    /// the row, its tuple and its message would exist at once.
    pub fn handle_large_row(
        &mut self,
        batch: &mut BatchWriter<'_>,
        body: Bytes,
    ) -> Result<(), SourceError> {
        if self.page.is_cut {
            return Ok(());
        }
        let encoder = self.encoder.as_mut().ok_or_else(|| protocol("a row without columns"))?;
        let head = encoder.take_values(&body)?;
        let version = |it: &PolledLayout| {
            it.rule.version(body.get(2..).unwrap_or_default(), it.key.len(), it.hidden_columns())
        };
        self.page.version = self.layout.as_ref().map(version);
        drop(body);
        let handled = self.handle_row(batch, &head, None);
        self.page.version = None;
        self.encoder.iter_mut().for_each(PolledRowEncoder::forget_values);
        handled
    }

    /// Every row of the page is handled. A short page ends its range, unless the query limits it.
    pub fn handle_page_end(&mut self, cx: &mut SourceCtx<'_>) {
        if let (Some(key), Some(layout)) = (self.page.repeated_key.take(), &self.layout) {
            let finding = catalog::repeated_key(layout, &key);
            return self.handle_finding(cx, &finding);
        }
        self.error = None;
        let OpenPage { is_cut, rows, .. } = self.page;
        if is_cut || rows >= self.plan.batch_size || rows > 0 && self.plan.has_short_pages() {
            return;
        }
        let settled = self.scan.finish_range(cx.now.mono);
        if let Some((key, value)) = settled.filter(|_| self.page.moves_floor) {
            // A custom query may return the rows after its last one later.
            if self.plan.custom_query.is_none() {
                *self.progress.cursor.pass(0) = Some(key);
            }
            self.progress.cursor.forget(value.saturating_sub(1));
        }
        self.end_pass_if_done(cx.now.mono);
    }

    /// The table is caught up if the pass has brought less than a page.
    fn end_pass_if_done(&mut self, now: Millis) {
        let Some(rows) = self.pass.take_if(|_| self.scan.target().is_none()) else { return };
        self.error = None;
        self.blocked_since = None;
        let floor = self.progress.cursor.settled().and_then(CursorKey::number);
        self.progress.reuse.handle_pass_end(floor);
        let is_acked = self.progress.cursor.is_acked() && self.unacked.is_empty();
        let as_of = if self.scan.is_exhaustive { self.probed_at } else { self.caught_up_at };
        self.caught_up_at = as_of.filter(|_| rows == 0 && is_acked);
        if rows < u64::from(self.plan.batch_size) {
            // Each pass reads the deferred rows again, for at most half of the time.
            let has_deferred = !self.unacked.deferred().is_empty();
            let rest = if has_deferred { now.since(self.pass_began_at) } else { Duration::ZERO };
            self.due_at = now + self.plan.poll_interval.max(rest);
        }
    }

    /// Every row that was committed before this time is acked, and no later one has been found.
    pub fn caught_up_at(&self) -> Option<Millis> {
        self.caught_up_at.filter(|_| self.pass.unwrap_or(0) == 0)
    }

    /// What status has to say about this table.
    pub fn condition(&self, now: Millis) -> Option<Problem> {
        if let Some(error) = &self.error {
            return Some(error.clone());
        }
        let waited = self.blocked_since.zip(self.layout.as_ref());
        let wait =
            waited.map(|(since, it)| audit::wait(&self.plan, it, &self.scan, now.since(since)));
        let all = [self.audit.condition(&self.name, now), self.standby.condition(), wait];
        if let Some(condition) = all.into_iter().flatten().min_by_key(|it| it.0 == reason::RUNNING)
        {
            return Some(condition.into());
        }
        let layout = self.layout.as_ref().filter(|_| self.has_null_keys)?;
        let finding = risks::null_keys(&self.plan, layout);
        Some((reason::RUNNING, format!("{}: {finding}", finding.code)).into())
    }
}

pub(super) fn log(cx: &mut SourceCtx<'_>, finding: &Finding) {
    let text = format!("{}: {finding}", finding.code);
    cx.request(Action::Log { is_warning: finding.level > Level::Info, text });
}

#[cold]
fn long_key(table: &TableName, row_bytes: usize) -> String {
    format!(
        "a row of {table} with at least {row_bytes} bytes has too long a key; expected at most \
         {MAX_KEY_BYTES} bytes of tracking value and primary key; choose other columns"
    )
}
