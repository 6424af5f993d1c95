//! The saved state of the replication slot: its acked position, its WAL history and its tables.
//!
//! Set-up reconciles this state with the server after every connect. A table that is renamed or
//! leaves the publication must not lose changes unnoticed, and [`lineage`] has the rules for that.

use std::sync::Arc;

use hashbrown::HashSet;

use super::copies::TableCopies;
use super::progress::WalProgress;
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{CaptureSettings, Decoder, TableName};
use crate::fanout::producer::Producer;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::PgConnError;
use crate::ingest::postgres::errors::{disconnected, refused};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::membership::PublicationMembers;
use crate::ingest::postgres_cdc::partitions::TablePartitions;
use crate::ingest::postgres_cdc::schemas::{
    NewTables, SchemaRoster, SchemaSelection, matches_schemas,
};
use crate::ingest::postgres_cdc::setup::{
    Gap, LOCK_TIMEOUT, Saved, SetupSettings, SlotOwnership, TableNameQuery, failover, fixes,
};
use crate::ingest::postgres_cdc::unwritable::{self, UnwritableTable};
use crate::ingest::postgres_cdc::{Position, SetupDone, Unfinished, lineage, publication_change};
use crate::ingest::reset::ForgottenPosition;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
use crate::statefile::{CaptureState, LsnGap, MAX_ROUTED, RoutedTable, UnfinishedState};
use crate::status::Status;
use crate::status::outcomes::MessageOutcome;
use crate::status::problem::Problem;
use crate::status::reason::{self, Reason};

/// Stands for the end of the WAL until a set-up has read it.
const UNKNOWN_END: Lsn = Lsn(u64::MAX);

/// The capture's saved state for its replication slot. It is updated as batches are acked, and
/// copied into each checkpoint.
pub(super) struct SavedReplicationSlot {
    plan: Arc<CaptureSettings>,
    pub capture_state: CaptureState,
    publication_members: PublicationMembers,
    tables_by_schema: SchemaRoster,
    pub copies: TableCopies,
    unwritable: Vec<UnwritableTable>,
    /// The end of the server's WAL when set-up last ran.
    setup_wal_end: Lsn,
    /// Whether the latest catalog query found that a schema in `tables` was renamed.
    has_renamed_schema: bool,
    new_tables: NewTables,
    /// Whether the previous catalog query found the publication empty.
    was_publication_empty: bool,
    /// Whether the saved state has a position, either from the state file or from set-up.
    has_position: bool,
    /// Whether the operator has accepted missing changes with `--accept-gap`. It applies to the
    /// first set-up only.
    accept_gap: bool,
    /// The position that a reset has forgotten, until the first set-up has compared it.
    pub forgotten_position: Option<ForgottenPosition>,
    /// Whether the replication slot was taken over from Iggy's connector. It must then exist even
    /// though there is no saved position.
    pub is_from_iggy_connector: bool,
    /// Set while the server delays the replication stream until a standby has received the WAL. The
    /// finding names that standby.
    pub awaited_standby: Option<Finding>,
    /// Rows up to this LSN may have been sent before a crash, or in batches that were discarded.
    sent_until: Lsn,
    /// The end LSN in the latest checkpoint, which may not be on disk yet.
    checkpoint_lsn: Lsn,
    /// The end LSN in the checkpoint that is on disk.
    durable_lsn: Lsn,
}

impl SavedReplicationSlot {
    pub fn new(
        plan: Arc<CaptureSettings>,
        saved: Option<CaptureState>,
        accept_gap: bool,
    ) -> SavedReplicationSlot {
        let has_position = saved.as_ref().is_some_and(CaptureState::has_position);
        // Of a claim, only the server is kept, because nothing was read under its other settings.
        let (system_id, timeline) = saved.as_ref().map_or((0, 0), |it| (it.system_id, it.timeline));
        let mut entry = saved.filter(|_| has_position).unwrap_or_else(|| CaptureState {
            system_id,
            timeline,
            slot: plan.slot.clone(),
            database: plan.postgres.database.clone(),
            decoder: plan.decoder.as_str().to_owned(),
            publication: plan.publication.clone(),
            ..CaptureState::default()
        });
        let durable = Lsn(entry.end_lsn);
        let sent_until = if has_position && !entry.clean_stop { UNKNOWN_END } else { Lsn::INVALID };
        let membership = PublicationMembers::take(&mut entry.tables);
        let roster = SchemaRoster::take(&mut entry.tables);
        let copies = TableCopies::take(plan.clone(), &mut entry.tables);
        SavedReplicationSlot {
            plan,
            capture_state: entry,
            publication_members: membership,
            tables_by_schema: roster,
            copies,
            unwritable: Vec::new(),
            setup_wal_end: Lsn::INVALID,
            has_renamed_schema: false,
            new_tables: NewTables::default(),
            was_publication_empty: false,
            has_position,
            accept_gap,
            forgotten_position: None,
            is_from_iggy_connector: false,
            awaited_standby: None,
            sent_until,
            checkpoint_lsn: durable,
            durable_lsn: durable,
        }
    }

    /// The acked position.
    pub fn acked_position(&self) -> Position {
        let unfinished = self.capture_state.unfinished.map(|saved| {
            let UnfinishedState { final_lsn, xid, ordinal, config_hash } = saved;
            Unfinished { final_lsn: Lsn(final_lsn), xid, ordinal, config_hash }
        });
        Position { end_lsn: Lsn(self.capture_state.end_lsn), unfinished }
    }

    pub fn set_acked_position(&mut self, position: Position) {
        self.capture_state.end_lsn = position.end_lsn.0;
        self.capture_state.unfinished = position.unfinished.map(|open| {
            let Unfinished { final_lsn, xid, ordinal, config_hash } = open;
            UnfinishedState { final_lsn: final_lsn.0, xid, ordinal, config_hash }
        });
    }

    pub fn checkpoint(&mut self) -> CaptureState {
        self.checkpoint_lsn = Lsn(self.capture_state.end_lsn);
        let mut entry = self.capture_state.clone().consistent();
        entry.tables.extend(self.publication_members.saved().chain(self.tables_by_schema.saved()));
        entry.tables.extend(self.copies.saved());
        entry
    }

    /// Records that the latest checkpoint has been saved.
    pub fn mark_durable(&mut self) {
        self.durable_lsn = self.checkpoint_lsn;
    }

    pub fn durable_lsn(&self) -> Lsn {
        self.durable_lsn
    }

    /// Adds a gap to the checkpoint, and counts it as a loss.
    pub fn record_gap_and_count_loss(
        &mut self,
        cx: &mut SourceCtx<'_>,
        first: Lsn,
        last: Lsn,
        why: String,
    ) {
        let cause = format!("changes from {first} to {last}: {why}");
        cx.record((MessageOutcome::Lost, "gap"), 1, &cause);
        self.add_gap_to_checkpoint(cx, first, last, why);
    }

    pub fn add_gap_to_checkpoint(
        &mut self,
        cx: &SourceCtx<'_>,
        first: Lsn,
        last: Lsn,
        why: String,
    ) {
        self.capture_state.record_gap(LsnGap {
            first: first.0,
            last: last.0,
            found_at: cx.now.wall.0,
            why,
        });
    }

    /// Whether the decoder is `test_decoding`, whose text lines name tables but lack their OIDs.
    pub fn uses_test_decoding(&self) -> bool {
        self.plan.decoder == Decoder::TestDecoding
    }

    fn ownership(&self) -> SlotOwnership {
        // An entry gets its timeline with a claim or with its first position.
        let saved = Some(&self.capture_state).filter(|entry| entry.timeline != 0);
        SlotOwnership::of(&self.plan, saved, self.forgotten_position.is_some())
    }

    /// Whether a claim must be saved before the slot is created, because nothing else would tie the
    /// slot to the capture after a crash.
    pub fn needs_claim(&self) -> bool {
        self.ownership() != SlotOwnership::Own && !self.is_from_iggy_connector
    }

    /// Records that the capture is about to create its slot on this server.
    pub fn claim(&mut self, system_id: u64, timeline: u32) {
        self.capture_state.system_id = system_id;
        self.capture_state.timeline = timeline;
    }

    /// Withdraws the claim if `refusal` says that the slot could not be created, because a slot
    /// that appears later is then another daemon's. Returns whether the entry has changed. The
    /// timeline stays, because an entry without one cannot be saved.
    pub fn withdraw_claim(&mut self, refusal: &Finding) -> bool {
        matches!(refusal.code, "made_meanwhile" | "slots_exhausted" | "privilege_missing")
            && self.needs_claim()
            && std::mem::take(&mut self.capture_state.system_id) != 0
    }

    pub fn setup_options(&self) -> SetupSettings {
        let CaptureState { system_id, timeline, end_lsn, .. } = self.capture_state;
        SetupSettings {
            database: self.has_position.then(|| self.capture_state.database.clone()),
            saved: self.has_position.then_some(Saved {
                system_id,
                timeline,
                end_lsn: Lsn(end_lsn),
            }),
            ownership: self.ownership(),
            accept_gap: self.accept_gap,
            known: self.capture_state.tables.clone(),
            known_by: Some(self.capture_state.publication.clone()),
            ..SetupSettings::of(&self.plan)
        }
    }

    /// Whether the replication stream continues without a break: on the same server, without a gap,
    /// and at `from`, which was the acked position when this set-up began.
    pub fn continues_without_break(&self, done: &SetupDone, from: Lsn) -> bool {
        self.capture_state.system_id == done.system_id
            && done.start_at == from
            && done.gap.is_none()
    }

    /// Whether an `lsn` that was read before this set-up certainly refers to the same WAL record on
    /// the server.
    pub fn has_same_wal_at(&self, done: &SetupDone, from: Lsn, lsn: Lsn) -> bool {
        self.continues_without_break(done, from)
            && done.timeline == self.capture_state.timeline
            && lsn <= done.wal_end
    }

    /// Adopts the result of a set-up. `from` is the acked position when set-up began; acks may have
    /// moved it since. Returns whether the state must be saved before anything is read.
    pub fn apply_setup_result(
        &mut self,
        cx: &mut SourceCtx<'_>,
        progress: &mut WalProgress,
        done: &SetupDone,
        from: Lsn,
    ) -> Result<bool, SourceError> {
        let is_new_epoch = self.has_position && !self.continues_without_break(done, from);
        let is_reset = is_new_epoch || !self.has_position;
        self.sent_until = self.sent_until.min(done.wal_end);
        if !is_reset {
            self.check_publication(cx)?;
            self.discard_beyond_timeline_fork(cx, progress, done)?;
        }
        if let Some(gap) = &done.gap {
            self.record_accepted_gap(cx, gap);
        }
        self.record_gap_of_reset(cx, done);
        self.setup_wal_end = done.wal_end;
        self.has_renamed_schema = false;
        self.new_tables.needs_setup = false;
        if done.slot_created || self.plan.tables.schemas().next().is_none() {
            self.tables_by_schema = SchemaRoster::default();
        }
        let has_other_tables =
            self.reconcile_known_tables(cx, done) | self.release_unpublished_tables(cx, done);
        if is_new_epoch {
            cx.request(Action::NewEpoch);
        }
        if is_reset {
            self.set_acked_position(Position::at(done.start_at));
            self.discard_unacked_batches(cx, progress);
        }
        let entry = &mut self.capture_state;
        let decoder = self.plan.decoder.as_str();
        // Forget the position inside a transaction if the configuration has changed, because other
        // settings number the rows differently.
        entry.unfinished.take_if(|unfinished| unfinished.config_hash != done.config_hash);
        let has_changed = is_reset
            || has_other_tables
            || entry.timeline != done.timeline
            || entry.clean_stop
            || entry.publication != self.plan.publication
            || entry.decoder != decoder;
        entry.system_id = done.system_id;
        entry.timeline = done.timeline;
        entry.clean_stop = false;
        entry.publication = self.plan.publication.clone();
        entry.decoder = decoder.to_owned();
        self.has_position = true;
        self.accept_gap = false;
        self.awaited_standby = None;
        Ok(has_changed)
    }

    /// The cluster of the position that a reset has forgotten.
    pub fn forgotten_system_id(&self) -> Option<u64> {
        match self.forgotten_position {
            Some(ForgottenPosition::Slot { system_id, .. }) => Some(system_id),
            _ => None,
        }
    }

    /// Records a gap after a reset, unless the replication slot still has every change since the
    /// forgotten position. If that position is unknown, a slot that exists is taken to have them.
    fn record_gap_of_reset(&mut self, cx: &mut SourceCtx<'_>, done: &SetupDone) {
        let start = done.start_at;
        let is_other_cluster = self.forgotten_system_id().is_some_and(|id| id != done.system_id);
        let (first, why) = match self.forgotten_position.take() {
            Some(ForgottenPosition::Slot { system_id, end_lsn, .. }) => {
                let why = if system_id != done.system_id {
                    "the capture was reset and reads another cluster, as after pg_upgrade; any \
                     changes before its slot was created there are missing"
                } else if done.slot_created {
                    "the capture was reset, and has created a new slot"
                } else if start > Lsn(end_lsn) {
                    "the capture was reset, and its slot was ahead of the saved position; these \
                     changes are missing unless the saved state was an old copy"
                } else {
                    return;
                };
                (Lsn(end_lsn), why)
            }
            Some(_) if done.slot_created => {
                (start, "the capture was reset at an unknown position, and has created a new slot")
            }
            _ => return,
        };
        // A move to another cluster is planned, and its steps stop the application first.
        self.copies.migrations.follows_gap = !is_other_cluster;
        let first = first.min(Lsn(start.0.saturating_sub(1)));
        self.record_gap_and_count_loss(cx, first, start, why.to_owned());
    }

    /// Records a gap that the operator has accepted. A recreated publication is noticed twice,
    /// first because its tables have changed and then because the replication stream fails, so
    /// overlapping gaps are merged into one.
    fn record_accepted_gap(&mut self, cx: &mut SourceCtx<'_>, gap: &Gap) {
        let members = &self.publication_members;
        let is_same = |saved: &mut LsnGap| members.is_own_gap(saved) && saved.last > gap.first.0;
        let (mut first, mut last) = (gap.first, gap.last);
        if let Some(earlier) = self.capture_state.gaps.pop_if(is_same) {
            self.capture_state.counters.gaps = self.capture_state.counters.gaps.saturating_sub(1);
            first = first.min(Lsn(earlier.first));
            last = last.max(Lsn(earlier.last));
        }
        self.record_gap_and_count_loss(cx, first, last, gap.why.clone());
        self.copies.handle_gap(|_| true);
    }

    /// Stops tracking the tables that have left the publication, if the operator accepts their
    /// loss. It forgets all of the publication's tables if the publication was replaced or the
    /// replication slot is new. Returns whether a gap was recorded.
    fn release_unpublished_tables(&mut self, cx: &mut SourceCtx<'_>, done: &SetupDone) -> bool {
        let is_replaced =
            self.capture_state.publication != self.plan.publication || self.uses_test_decoding();
        let may_release = (self.accept_gap || is_replaced) && done.gap.is_none();
        let gap = may_release.then(|| self.publication_members.release(done.wal_end)).flatten();
        if is_replaced || done.slot_created {
            self.publication_members.forget_members();
        }
        gap.map(|(first, last, why)| self.record_gap_and_count_loss(cx, first, last, why)).is_some()
    }

    /// The periodic query for the members of the publication, and for the names and definitions of
    /// the tables.
    pub fn catalog_sql(&self) -> Option<String> {
        let names = self.table_name_query().sql(&self.capture_state.tables);
        let by_schema = lineage::by_schema(&self.capture_state.tables, &self.plan.tables);
        let inventory = self.schema_selection().sql(self.tables_by_schema.oids().chain(by_schema));
        let publication = (!self.uses_test_decoding()).then_some(self.plan.publication.as_str());
        let definitions = self.copies.sql(publication);
        if self.uses_test_decoding() && inventory.is_none() && definitions.is_none() {
            return names;
        }
        let members = publication.map(|name| self.publication_members.sql(name));
        let partitions = publication.map(TablePartitions::sql);
        let candidates = matches_schemas("n", self.plan.tables.schemas());
        let has_changes = self.plan.operations.update || self.plan.operations.delete;
        let unwritable = Some(unwritable::sql(publication, &candidates, has_changes));
        let statements = [members, partitions, unwritable, definitions, inventory, names];
        let statements: Vec<String> = statements.into_iter().flatten().collect();
        Some(format!("{LOCK_TIMEOUT}; {}", statements.join("; ")))
    }

    /// The finding about published tables that the application cannot change.
    fn unwritable_tables(&self) -> Option<Finding> {
        unwritable::finding(self.unwritable.iter().filter(|it| it.is_published), Level::Warning)
    }

    fn schema_selection(&self) -> SchemaSelection<'_> {
        let CaptureSettings { tables, decoder, publication, slot, .. } = &*self.plan;
        SchemaSelection { tables, decoder: *decoder, publication, slot }
    }

    /// Reports the tables that have left or joined the configured schemas. Returns the finding that
    /// prevents a whole schema from being captured, if there is one.
    fn check_configured_schemas(
        &mut self,
        cx: &mut SourceCtx<'_>,
        rows: &[Rows],
    ) -> Result<Option<Finding>, Finding> {
        let Some(inventory) = self.schema_selection().read(rows)? else { return Ok(None) };
        let position = Lsn(self.capture_state.end_lsn);
        let changes = self.tables_by_schema.review(&inventory, &self.plan.tables, position);
        changes.warnings.iter().for_each(|warning| cx.warn(format!("{}: {warning}", warning.code)));
        if let Some((first, last, why)) = changes.gap {
            self.copies.handle_gap(|table| {
                changes.returned.iter().any(|it| it.covers(&table.schema, &table.name))
            });
            self.record_gap_and_count_loss(cx, first, last, why);
        }
        // Forget dropped tables only when the acked position has reached the end that the WAL had
        // at set-up, because their earlier changes may still arrive.
        if position >= self.setup_wal_end {
            lineage::forget_dropped(&mut self.capture_state.tables, &self.plan.tables, &inventory);
        }
        if changes.must_save {
            cx.request(Action::Save);
        }
        self.new_tables.observe(&inventory, &self.unwritable);
        self.publication_members.is_listing = inventory.is_listing;
        let mut missing = inventory.schemas.iter().filter(|schema| schema.oid.is_none());
        self.has_renamed_schema = missing
            .clone()
            .any(|schema| inventory.successor(&schema.name, &self.capture_state.tables).is_some());
        let missing = missing.find_map(|schema| schema.missing(Level::Wait));
        let mut unpublished = inventory.unpublished(&self.plan.publication);
        unpublished
            .iter_mut()
            .for_each(|it| unwritable::withhold(it, &self.unwritable, &inventory));
        Ok(unpublished.or(missing))
    }

    /// Handles a row that arrives under a new name, if its table was captured through a pattern
    /// such as `sales.*`. Only the catalog shows whether the table has left the schema or the
    /// schema was renamed, so it returns an error that runs set-up again.
    pub fn retry_if_table_left_schema(
        &mut self,
        oid: u32,
        was: &str,
        now: &str,
        lsn: Lsn,
    ) -> Option<SourceError> {
        let TableName { schema, name } = TableName::parse(was)
            .ok()
            .filter(|it| self.plan.tables.by_pattern(&it.schema, &it.name))?;
        let table =
            KnownTable { oid, schema, name, since: lsn.0, custody: CaptureStatus::Captured };
        self.add_known_tables(&mut vec![table]);
        let detail = format!(
            "changes of {was} arrive under the name {now}; the capture queries its schema again"
        );
        Some(SourceError::Retry(reason::CAPTURE_WAITING, detail))
    }

    /// Compares the publication's tables with the previous query. It reports those that are
    /// missing, and records a gap for those that have returned.
    pub fn check_publication_members(
        &mut self,
        cx: &mut SourceCtx<'_>,
        rows: &[Rows],
    ) -> Result<(), Finding> {
        let known = std::mem::replace(&mut self.unwritable, unwritable::read(rows)?);
        let known: HashSet<UnwritableTable> = known.into_iter().collect();
        for table in self.unwritable.iter().filter(|it| !known.contains(*it)) {
            if table.is_published || self.uses_test_decoding() && !table.has_identity {
                cx.warn(format!(
                    "replica_identity: {} has no usable replica identity, so its UPDATE and DELETE \
                     fail or do not identify the row; give it a primary key",
                    table.name
                ));
            }
        }
        let of_schemas = self.check_configured_schemas(cx, rows)?;
        let CaptureSettings { publication, tables, .. } = &*self.plan;
        let position = Lsn(self.capture_state.end_lsn);
        let review = self.publication_members.review(rows, publication, tables, position)?;
        let empty = reason::PUBLICATION_EMPTY;
        let is_empty = review.finding.as_ref().is_some_and(|finding| finding.code == empty.code);
        // Report an empty publication only at the second query in a row, because the last rows of
        // dropped tables may still be in the replication stream.
        let is_early = !std::mem::replace(&mut self.was_publication_empty, is_empty)
            && tables.entries().is_some();
        let unpublished = of_schemas.or(review.finding.filter(|_| !is_early)).map(|finding| {
            finding.problem(if finding.code == empty.code {
                empty
            } else {
                reason::TABLE_UNPUBLISHED
            })
        });
        cx.request(Action::ReportProblem(self.condition(unpublished)));
        if let Some((first, last, why)) = review.gap {
            self.copies.handle_gap(|table| {
                review.returned.iter().any(|it| it.covers(&table.schema, &table.name))
            });
            self.record_gap_and_count_loss(cx, first, last, why);
        }
        if review.has_changed {
            cx.request(Action::Save);
        }
        Ok(())
    }

    /// Updates the status when the server starts or stops delaying the replication stream for a
    /// standby.
    pub fn update_awaited_standby(&mut self, cx: &mut SourceCtx<'_>, awaited: Option<Finding>) {
        if self.awaited_standby != awaited {
            self.awaited_standby = awaited;
            cx.request(Action::ReportProblem(self.streaming_condition()));
        }
    }

    pub fn streaming_condition(&self) -> Problem {
        self.condition(None)
    }

    /// Tables that the application cannot change degrade only a source that is meant for copies,
    /// because such tables are often written by INSERT alone.
    fn condition(&self, unpublished: Option<Problem>) -> Problem {
        let status =
            if self.copies.migrations.promises_copies { Status::Degraded } else { Status::Running };
        let unwritable = || {
            Some(self.unwritable_tables()?.problem(Reason { status, ..reason::TABLE_UNWRITABLE }))
        };
        let standby = self.awaited_standby.as_ref().map(|it| it.problem(reason::STANDBY_AWAITED));
        let problem = self.copies.add_report(unpublished.or(standby).or_else(unwritable));
        problem.unwrap_or_else(|| (reason::RUNNING, String::new()).into())
    }

    /// Classifies the error with which a session failed to open, or ended.
    pub fn classify_connection_error(&self, cause: &PgConnError) -> SourceError {
        let standby = failover::of_connection(&self.plan.postgres, cause);
        standby.filter(|_| self.plan.failover).map_or_else(|| disconnected(cause), refused)
    }

    /// Drops the batches that are not acked, so that they are read again.
    pub fn discard_unacked_batches(&self, cx: &mut SourceCtx<'_>, progress: &mut WalProgress) {
        progress.rewind_to_acked(self.acked_position());
        cx.request(Action::Discard);
    }

    /// Discards what was read beyond the point where the WAL of a promoted or restored server
    /// diverges. Set-up validates only the saved position, and not the batches in flight.
    fn discard_beyond_timeline_fork(
        &mut self,
        cx: &mut SourceCtx<'_>,
        progress: &mut WalProgress,
        done: &SetupDone,
    ) -> Result<(), SourceError> {
        let timeline = self.capture_state.timeline;
        let position = self.acked_position();
        let end = done.timelines.end_of(timeline).unwrap_or(Lsn::INVALID).min(done.wal_end);
        if position.end_lsn > end {
            let detail = format!(
                "timeline {timeline} ends at {end} on the server, and acks moved the position to \
                 {} during setup; setup is retried",
                position.end_lsn
            );
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
        }
        // test_decoding identifies a commit by the end of its record, which may equal the end of
        // the shared WAL, so allow one byte more.
        let reach = Lsn(end.0.saturating_add(u64::from(self.uses_test_decoding())));
        if !position.lies_before(reach) {
            self.capture_state.unfinished = None;
        }
        let read = progress.last_sealed_position();
        if !read.lies_before(reach) {
            let text = format!(
                "timeline_left: timeline {timeline} was read up to {}, but the server is now on \
                 timeline {} and shares that history only up to {end}; the WAL after that is read \
                 again, and up to {} messages were sent for transactions that no longer exist",
                read.end_lsn,
                done.timeline,
                progress.unacked_messages_beyond(end)
            );
            self.discard_unacked_batches(cx, progress);
            self.copies.handle_gap(|_| true);
            cx.request(Action::CountError(text.clone()));
            cx.warn(text);
        }
        Ok(())
    }

    /// Whether rows beyond the acked position may have been sent without being in flight now.
    pub fn may_repeat(&self) -> bool {
        Lsn(self.capture_state.end_lsn) < self.sent_until
    }

    /// Records that batches are forgotten although some of their rows may have been sent.
    pub fn expect_repeats(&mut self) {
        self.sent_until = UNKNOWN_END;
    }

    /// Refuses another publication while rows may be sent again.
    fn check_publication(&self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        match publication_change::finding(&self.plan, &self.capture_state, self.may_repeat()) {
            Some(finding) if finding.level == Level::Refusal => return Err(refused(finding)),
            Some(finding) => cx.warn(format!("{}: {finding}", finding.code)),
            None => {}
        }
        Ok(())
    }

    /// Tells the router which routing columns the tables had before this start.
    pub fn load_routing_columns(&self, producer: &mut Producer) {
        let tables = self.capture_state.routed.iter().cloned();
        producer.remember(tables.map(|table| ((table.schema, table.name), table.columns)));
    }

    /// Copies the router's routing columns into the saved state.
    pub fn store_routing_columns(&mut self, producer: &Producer) {
        let tables = producer.routed().take(MAX_ROUTED).map(|((schema, name), columns)| {
            RoutedTable { schema: schema.clone(), name: name.clone(), columns }
        });
        self.capture_state.routed = tables.collect();
    }

    /// Moves `tables` into the saved list of known tables. A table becomes known when its first row
    /// arrives, or when it is created or renamed with a name that the configuration lists.
    pub fn add_known_tables(&mut self, tables: &mut Vec<KnownTable>) {
        for table in tables.drain(..) {
            lineage::record_name(&mut self.capture_state.tables, &self.plan.tables, table);
        }
    }

    /// Records the tables that set-up found, and stops tracking the renamed ones whose loss the
    /// operator accepts. Returns whether the saved list has changed.
    fn reconcile_known_tables(&mut self, cx: &mut SourceCtx<'_>, done: &SetupDone) -> bool {
        let before = self.capture_state.tables.clone();
        let known = &mut self.capture_state.tables;
        lineage::reconcile(known, &self.plan.tables, &done.facts, self.durable_lsn);
        for was in &before {
            let now = done.facts.iter().find(|fact| fact.oid == was.oid);
            let renamed = now.filter(|now| (&now.schema, &now.name) != (&was.schema, &was.name));
            let is_left_out = match (was.custody, now) {
                (CaptureStatus::Disputed, None) => self.accept_loss_of_renamed_table(was),
                // The table has its old name again, but test_decoding's lines under the other name
                // were not captured.
                (CaptureStatus::Disputed, Some(_)) => {
                    renamed.is_none() && self.uses_test_decoding()
                }
                _ => false,
            };
            if is_left_out {
                let why = format!("rows of what was {}.{}, under any name", was.schema, was.name);
                self.record_gap_and_count_loss(cx, done.start_at, done.wal_end, why);
            }
            // A table that is renamed within a captured schema is still captured, and needs no
            // handling.
            let is_moved = |schema: &str| {
                schema != was.schema || !self.plan.tables.by_pattern(schema, &was.name)
            };
            let renamed = renamed.filter(|now| is_moved(&now.schema));
            if let (CaptureStatus::Captured | CaptureStatus::Disputed, Some(now)) =
                (was.custody, renamed)
            {
                self.handle_rename(cx, was, &now.schema, &now.name);
            }
        }
        before != self.capture_state.tables
    }

    /// Whether the loss of a renamed table is accepted, either by `--accept-gap` or by its removal
    /// from the configuration. In the first case it marks the table as `Released`, so that its
    /// rename no longer stops the source.
    fn accept_loss_of_renamed_table(&mut self, was: &KnownTable) -> bool {
        match self.capture_state.tables.iter_mut().find(|table| *table == was) {
            Some(table) if self.accept_gap => {
                table.custody = CaptureStatus::Released;
                true
            }
            kept => kept.is_none(),
        }
    }

    /// Handles a table that is now captured under a new name. It must keep the routing columns that
    /// it had under the old one.
    fn handle_rename(
        &mut self,
        cx: &mut SourceCtx<'_>,
        was: &KnownTable,
        schema: &str,
        name: &str,
    ) {
        let producer = cx.batch.producer();
        let had =
            producer.routed().find(|(table, _)| (&table.0, &table.1) == (&was.schema, &was.name));
        let has = had.map(|(_, columns)| ((schema.to_owned(), name.to_owned()), columns));
        producer.remember(has);
        self.store_routing_columns(producer);
        let text = format!("{}.{} is captured as {schema}.{name} now", was.schema, was.name);
        match self.uses_test_decoding() {
            true => cx.warn(format!(
                "{text}; test_decoding skipped the earlier changes under that name: unless the \
                 daemon was stopped for the rename, copy those rows by hand"
            )),
            false => cx.info(text),
        }
    }

    /// Marks a table as `Disputed`: it was renamed to a name that the setting `tables` does not
    /// include, so an operator must decide whether it is still captured. Returns the reason and the
    /// advice with which the source stops.
    pub fn mark_renamed_out_of_config(&mut self, oid: u32, now: &TableName, seen: &str) -> Problem {
        for table in &mut self.capture_state.tables {
            if table.oid == oid && table.custody == CaptureStatus::Captured {
                table.custody = CaptureStatus::Disputed;
            }
        }
        let known = &self.capture_state.tables;
        let Some(at) = known.iter().rposition(|table| table.oid == oid) else {
            return (reason::TABLE_RENAMED, seen.to_owned()).into();
        };
        let was = TableName { schema: known[at].schema.clone(), name: known[at].name.clone() };
        let is_name_reused = known[at + 1..].iter().any(|table| was.is(&table.schema, &table.name));
        let fix = fixes::renamed(&self.plan.tables, &was, now, is_name_reused);
        fix.problem(reason::TABLE_RENAMED, seen.to_owned())
    }

    pub fn table_name_query(&self) -> TableNameQuery<'_> {
        let CaptureSettings { tables, decoder, publication, .. } = &*self.plan;
        TableNameQuery { tables, decoder: *decoder, publication }
    }

    /// The tables that have been created or renamed to a configured name since set-up.
    pub fn tables_with_configured_name(
        &self,
        rows: &[Rows],
        wal_end: Lsn,
    ) -> Result<Vec<KnownTable>, Finding> {
        let known: HashSet<u32> = self.capture_state.tables.iter().map(|table| table.oid).collect();
        let mut holders = TableNameQuery::read_holders(rows, wal_end)?;
        holders.retain(|holder| !known.contains(&holder.oid));
        Ok(holders)
    }

    /// Stops the source if a table was renamed to a name that is not configured and was then
    /// dropped, because test_decoding's lines for it may still arrive. If a configured schema was
    /// renamed, it returns an error that runs set-up again, and set-up then refuses to continue.
    /// It also runs set-up again to publish new tables.
    pub fn check_unresolved_renames(&self) -> Result<(), SourceError> {
        if self.has_renamed_schema {
            let detail = "a schema in `tables` was renamed; the capture queries the catalog again"
                .to_owned();
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
        }
        if self.new_tables.needs_setup {
            let detail =
                "other tables match `tables` now; the capture alters its publication".to_owned();
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
        }
        let disputed =
            self.capture_state.tables.iter().find(|table| table.custody == CaptureStatus::Disputed);
        disputed.filter(|_| self.uses_test_decoding()).map_or(
            Ok(()),
            |KnownTable { schema, name, .. }| {
                let detail = format!("{schema}.{name} was renamed, and has since been dropped");
                let problem = Fix::from(fixes::ACCEPT).problem(reason::TABLE_RENAMED, detail);
                Err(SourceError::of(SourceError::Fatal, problem))
            },
        )
    }
}
