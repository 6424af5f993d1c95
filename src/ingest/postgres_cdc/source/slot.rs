//! The saved state of the replication slot: its acked position, its WAL history and its tables.
//!
//! Set-up reconciles this state with the server after every connect. Tables that are renamed or
//! leave the publication follow the rules of [`lineage`].

use std::sync::Arc;

use hashbrown::HashSet;

use super::progress::Progress;
use crate::batch::{Custody, KnownTable};
use crate::config::{CapturePlan, Decoder, TableName, Tables};
use crate::fanout::producer::Producer;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::PgConnError;
use crate::ingest::postgres::errors::{disconnected, refused};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres_cdc::membership::Membership;
use crate::ingest::postgres_cdc::partitions::Partitions;
use crate::ingest::postgres_cdc::schemas::{Roster, Selection};
use crate::ingest::postgres_cdc::setup::{Gap, LOCK_TIMEOUT, Names, Saved, failover, fixes};
use crate::ingest::postgres_cdc::{Position, SetupDone, SetupOptions, Unfinished, lineage};
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
use crate::statefile::markers::is_publication_gap;
use crate::statefile::{CaptureState, LsnGap, MAX_ROUTED, RoutedTable, UnfinishedState};
use crate::status::advice::with_fix;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason::{self, Reason};

/// The source's checkpoint, as it is kept up to date.
pub(super) struct Slot {
    plan: Arc<CapturePlan>,
    pub entry: CaptureState,
    membership: Membership,
    roster: Roster,
    partitions: Partitions,
    /// The end of the WAL at the latest set-up.
    set_up_at: Lsn,
    /// The latest survey found that a configured schema was renamed.
    has_renamed_schema: bool,
    /// The previous query found the publication empty.
    was_empty: bool,
    /// The entry has a position: it was saved before, or set-up has found the start.
    has_position: bool,
    /// The operator accepts missing changes, at the first set-up only.
    accept_gap: bool,
    /// Iggy's connector has read the slot, so it must exist even without a position.
    pub is_imported: bool,
    /// `failover = true`.
    pub is_failover: bool,
    /// That of the group which shares the capture.
    pub lease: Option<std::time::Duration>,
    /// The standby for which the server holds the open stream back.
    pub awaited_standby: Option<Finding>,
    /// The end LSN in the latest checkpoint, and in the one on disk.
    saving: Lsn,
    durable: Lsn,
}

impl Slot {
    pub fn new(plan: Arc<CapturePlan>, saved: Option<CaptureState>, accept_gap: bool) -> Slot {
        let has_position = saved.is_some();
        let mut entry = saved.unwrap_or_else(|| CaptureState {
            slot: plan.slot.clone(),
            database: plan.postgres.database.clone(),
            decoder: plan.decoder.as_str().to_owned(),
            publication: plan.publication.clone(),
            ..CaptureState::default()
        });
        let durable = Lsn(entry.end_lsn);
        let membership = Membership::take(&mut entry.tables);
        let roster = Roster::take(&mut entry.tables);
        let partitions = Partitions::take(&mut entry.tables);
        Slot {
            plan,
            entry,
            membership,
            roster,
            partitions,
            set_up_at: Lsn::INVALID,
            has_renamed_schema: false,
            was_empty: false,
            has_position,
            accept_gap,
            is_imported: false,
            is_failover: false,
            lease: None,
            awaited_standby: None,
            saving: durable,
            durable,
        }
    }

    /// The acked position.
    pub fn position(&self) -> Position {
        let unfinished = self.entry.unfinished.map(|saved| {
            let UnfinishedState { final_lsn, xid, ordinal, config_hash } = saved;
            Unfinished { final_lsn: Lsn(final_lsn), xid, ordinal, config_hash }
        });
        Position { end_lsn: Lsn(self.entry.end_lsn), unfinished }
    }

    pub fn set_position(&mut self, position: Position) {
        self.entry.end_lsn = position.end_lsn.0;
        self.entry.unfinished = position.unfinished.map(|open| {
            let Unfinished { final_lsn, xid, ordinal, config_hash } = open;
            UnfinishedState { final_lsn: final_lsn.0, xid, ordinal, config_hash }
        });
    }

    pub fn checkpoint(&mut self) -> CaptureState {
        self.saving = Lsn(self.entry.end_lsn);
        let mut entry = self.entry.clone().consistent();
        entry.tables.extend(self.membership.saved().chain(self.roster.saved()));
        entry.tables.extend(self.partitions.saved());
        entry
    }

    /// The latest checkpoint is on disk.
    pub fn mark_durable(&mut self) {
        self.durable = self.saving;
    }

    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Adds a gap to the checkpoint, and counts it as a loss.
    pub fn record_gap(&mut self, cx: &mut SourceCtx<'_>, first: Lsn, last: Lsn, why: String) {
        cx.record(
            (MessageOutcome::Lost, "gap"),
            1,
            &format!("changes from {first} to {last}: {why}"),
        );
        self.add_gap(cx, first, last, why);
    }

    pub fn add_gap(&mut self, cx: &SourceCtx<'_>, first: Lsn, last: Lsn, why: String) {
        self.entry.record_gap(LsnGap {
            first: first.0,
            last: last.0,
            found_at: cx.now.wall.0,
            why,
        });
    }

    /// `test_decoding` names tables and does not report their OIDs.
    pub fn reads_lines(&self) -> bool {
        self.plan.decoder == Decoder::TestDecoding
    }

    pub fn setup_options(&self) -> SetupOptions {
        let CaptureState { system_id, timeline, end_lsn, .. } = self.entry;
        SetupOptions {
            database: self.has_position.then(|| self.entry.database.clone()),
            saved: self.has_position.then_some(Saved {
                system_id,
                timeline,
                end_lsn: Lsn(end_lsn),
            }),
            accept_gap: self.accept_gap,
            failover: self.is_failover,
            known: self.entry.tables.clone(),
            known_by: Some(self.entry.publication.clone()),
            ..SetupOptions::of(&self.plan)
        }
    }

    /// Whether the slot continues at `from`, the acked position when this set-up began.
    pub fn continues(&self, done: &SetupDone, from: Lsn) -> bool {
        self.entry.system_id == done.system_id && done.start_at == from && done.gap.is_none()
    }

    /// Whether an LSN that was read earlier is certain to mean the same in the server's log.
    pub fn has_lsn(&self, done: &SetupDone, from: Lsn, lsn: Lsn) -> bool {
        self.continues(done, from) && done.timeline == self.entry.timeline && lsn <= done.wal_end
    }

    /// Adopts the result of a set-up that began with the position `from`; acks may have moved it
    /// since. Returns whether the entry must be saved before anything is read.
    pub fn reconcile(
        &mut self,
        cx: &mut SourceCtx<'_>,
        progress: &mut Progress,
        (done, from): (&SetupDone, Lsn),
    ) -> Result<bool, SourceError> {
        let is_new_epoch = self.has_position && !self.continues(done, from);
        let is_reset = is_new_epoch || !self.has_position;
        if !is_reset {
            self.follow_timeline(cx, progress, done)?;
        }
        if let Some(gap) = &done.gap {
            self.record_accepted_gap(cx, gap);
        }
        (self.set_up_at, self.has_renamed_schema) = (done.wal_end, false);
        if done.slot_created || self.plan.tables.schemas().next().is_none() {
            self.roster = Roster::default();
        }
        let has_other_tables = self.review_tables(cx, done) | self.release_members(cx, done);
        if is_new_epoch {
            cx.request(Action::NewEpoch);
        }
        if is_reset {
            self.set_position(Position::at(done.start_at));
            self.discard(cx, progress);
        }
        self.warn_of_renumbering(cx);
        let (entry, decoder) = (&mut self.entry, self.plan.decoder.as_str());
        // A row count that another configuration made is not valid for this one.
        entry.unfinished.take_if(|unfinished| unfinished.config_hash != done.config_hash);
        let has_changed = is_reset
            || has_other_tables
            || entry.timeline != done.timeline
            || entry.clean_stop
            || entry.publication != self.plan.publication
            || entry.decoder != decoder;
        (entry.system_id, entry.timeline, entry.clean_stop) =
            (done.system_id, done.timeline, false);
        (entry.publication, entry.decoder) = (self.plan.publication.clone(), decoder.to_owned());
        (self.has_position, self.accept_gap, self.awaited_standby) = (true, false, None);
        Ok(has_changed)
    }

    /// A publication that was created again is first noticed by its members, and then by a stream
    /// that fails. That is one gap.
    fn record_accepted_gap(&mut self, cx: &mut SourceCtx<'_>, gap: &Gap) {
        let is_same = |saved: &mut LsnGap| is_publication_gap(saved) && saved.last > gap.first.0;
        let (mut first, mut last) = (gap.first, gap.last);
        if let Some(earlier) = self.entry.gaps.pop_if(is_same) {
            self.entry.counters.gaps = self.entry.counters.gaps.saturating_sub(1);
            (first, last) = (first.min(Lsn(earlier.first)), last.max(Lsn(earlier.last)));
        }
        self.record_gap(cx, first, last, gap.why.clone());
    }

    /// Forgets the missing members that the operator accepts, and all members of a publication that
    /// is no longer read or whose slot is new. Returns whether a gap was recorded.
    fn release_members(&mut self, cx: &mut SourceCtx<'_>, done: &SetupDone) -> bool {
        let is_replaced = self.entry.publication != self.plan.publication || self.reads_lines();
        let may_release = (self.accept_gap || is_replaced) && done.gap.is_none();
        let gap = may_release.then(|| self.membership.release(done.wal_end)).flatten();
        if is_replaced || done.slot_created {
            self.membership = Membership::default();
        }
        gap.map(|(first, last, why)| self.record_gap(cx, first, last, why)).is_some()
    }

    /// The periodic query for the members of the publication and the names of the tables.
    pub fn catalog_sql(&self) -> Option<String> {
        let names = self.names().sql(&self.entry.tables);
        let by_schema = lineage::by_schema(&self.entry.tables, &self.plan.tables);
        let survey = self.selection().sql(self.roster.oids().chain(by_schema));
        if self.reads_lines() && survey.is_none() {
            return names;
        }
        let members = (!self.reads_lines()).then(|| self.membership.sql(&self.plan.publication));
        let partitions = (!self.reads_lines()).then(|| Partitions::sql(&self.plan.publication));
        let statements: Vec<String> =
            [members, partitions, survey, names].into_iter().flatten().collect();
        Some(format!("{LOCK_TIMEOUT}; {}", statements.join("; ")))
    }

    fn selection(&self) -> Selection<'_> {
        let CapturePlan { tables, decoder, publication, .. } = &*self.plan;
        Selection { tables, decoder: *decoder, publication }
    }

    /// Reports the tables that have left or joined the configured schemas. Returns what keeps a
    /// whole schema from being captured.
    fn review_schemas(
        &mut self,
        cx: &mut SourceCtx<'_>,
        rows: &[Rows],
    ) -> Result<Option<Finding>, Finding> {
        let Some(survey) = self.selection().read(rows)? else { return Ok(None) };
        let position = Lsn(self.entry.end_lsn);
        let changes = self.roster.review(&survey, &self.plan.tables, position);
        changes.warnings.iter().for_each(|it| cx.warn(format!("{}: {it}", it.code)));
        if let Some((first, last, why)) = changes.gap {
            self.record_gap(cx, first, last, why);
        }
        // What set-up decided about a table is needed until the stream has passed that point.
        if position >= self.set_up_at {
            lineage::forget_dropped(&mut self.entry.tables, &self.plan.tables, &survey);
        }
        if changes.must_save {
            cx.request(Action::Save);
        }
        let mut missing = survey.schemas.iter().filter(|schema| schema.oid.is_none());
        self.has_renamed_schema =
            missing.clone().any(|it| survey.successor(&it.name, &self.entry.tables).is_some());
        let missing = missing.find_map(|schema| schema.missing(Level::Wait));
        Ok(survey.unpublished(&self.plan.publication).or(missing))
    }

    /// A row of a table that was captured by its schema has another name. Only the catalog shows
    /// whether the table has left or the schema was renamed, so set-up runs again.
    pub fn left_schema(
        &mut self,
        oid: u32,
        (was, now): (&str, &str),
        lsn: Lsn,
    ) -> Option<SourceError> {
        let name_in = |schema: &str| {
            let entry = TableName::of_schema(schema).to_string();
            Some((schema.to_owned(), was.strip_prefix(entry.strip_suffix('*')?)?.to_owned()))
        };
        let (schema, name) = self.plan.tables.schemas().find_map(name_in)?;
        let table = KnownTable { oid, schema, name, since: lsn.0, custody: Custody::Captured };
        self.add_tables(&mut vec![table]);
        let detail = format!(
            "changes of {was} arrive under the name {now}; the capture queries its schema again"
        );
        Some(SourceError::Retry(reason::CAPTURE_WAITING, detail))
    }

    /// Records a gap for the members that have returned, and reports those that are missing.
    pub fn review_members(&mut self, cx: &mut SourceCtx<'_>, rows: &[Rows]) -> Result<(), Finding> {
        let of_schemas = self.review_schemas(cx, rows)?;
        if let Some(warnings) = self.partitions.review(rows, &self.plan.tables)? {
            warnings.iter().for_each(|it| cx.warn(format!("{}: {it}", it.code)));
            cx.request(Action::Save);
        }
        let CapturePlan { publication, tables, .. } = &*self.plan;
        let review =
            self.membership.review(rows, (publication, tables), Lsn(self.entry.end_lsn))?;
        let empty = reason::PUBLICATION_EMPTY;
        let is_empty = review.finding.as_ref().is_some_and(|it| it.code == empty.code);
        // The last rows of listed tables that were dropped may still be on their way.
        let is_early = !std::mem::replace(&mut self.was_empty, is_empty) && *tables != Tables::All;
        let (reason, detail) = match of_schemas.or(review.finding.filter(|_| !is_early)) {
            Some(it) if it.code == empty.code => it.condition(empty),
            Some(it) => it.condition(reason::TABLE_UNPUBLISHED),
            None => self.streaming_condition(),
        };
        cx.request(Action::Report(reason, detail));
        if let Some((first, last, why)) = review.gap {
            self.record_gap(cx, first, last, why);
        }
        if review.has_changed {
            cx.request(Action::Save);
        }
        Ok(())
    }

    /// Reports that the open stream begins or ceases to wait for a standby.
    pub fn review_standbys(&mut self, cx: &mut SourceCtx<'_>, awaited: Option<Finding>) {
        if self.awaited_standby != awaited {
            self.awaited_standby = awaited;
            let (reason, detail) = self.streaming_condition();
            cx.request(Action::Report(reason, detail));
        }
    }

    fn streaming_condition(&self) -> (Reason, String) {
        match &self.awaited_standby {
            Some(finding) => finding.condition(reason::STANDBY_AWAITED),
            None => (reason::RUNNING, String::new()),
        }
    }

    /// Why a session could not be opened, or has ended.
    pub fn disconnected(&self, cause: &PgConnError) -> SourceError {
        let standby = failover::of_connection(&self.plan.postgres, cause);
        standby.filter(|_| self.is_failover).map_or_else(|| disconnected(cause), refused)
    }

    /// Drops the batches that are not acked, so that they are read again.
    pub fn discard(&self, cx: &mut SourceCtx<'_>, progress: &mut Progress) {
        progress.rewind(self.position());
        cx.request(Action::Discard);
    }

    /// Discards what was read beyond the history that a promoted or restored server shares with
    /// the previous one. Set-up judges only the saved position, not the batches in flight.
    fn follow_timeline(
        &mut self,
        cx: &mut SourceCtx<'_>,
        progress: &mut Progress,
        done: &SetupDone,
    ) -> Result<(), SourceError> {
        let (timeline, position) = (self.entry.timeline, self.position());
        let end = done.timelines.end_of(timeline).unwrap_or(Lsn::INVALID).min(done.wal_end);
        if position.end_lsn > end {
            let detail = format!(
                "timeline {timeline} ends at {end} on the server, and acks moved the position to \
                 {} during setup; setup is retried",
                position.end_lsn
            );
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
        }
        // test_decoding identifies a commit by its end, which may be the end of the log.
        let reach = Lsn(end.0.saturating_add(u64::from(self.reads_lines())));
        if !position.lies_before(reach) {
            self.entry.unfinished = None;
        }
        let read = progress.read_until();
        if !read.lies_before(reach) {
            let text = format!(
                "timeline_left: timeline {timeline} was read up to {}, but the server is now on \
                 timeline {} and shares that history only up to {end}; the WAL after that is read \
                 again, and up to {} messages were sent for transactions that no longer exist",
                read.end_lsn,
                done.timeline,
                progress.messages_beyond(end)
            );
            self.discard(cx, progress);
            cx.request(Action::CountError(text.clone()));
            cx.warn(text);
        }
        Ok(())
    }

    /// A message id contains the row's number within its transaction, and another publication may
    /// send other rows of that transaction.
    fn warn_of_renumbering(&self, cx: &mut SourceCtx<'_>) {
        let (was, now) = (&self.entry.publication, &self.plan.publication);
        let repeats = !self.entry.clean_stop || self.entry.unfinished.is_some();
        if repeats && was != now && !self.reads_lines() {
            cx.warn(format!(
                "publication_changed: rows after {} may have been sent through publication \
                 {was:?}, and {now:?} can give them other message ids; consumers must not \
                 deduplicate by id within a transaction (header lsn) from which they received rows \
                 before this start",
                Lsn(self.entry.end_lsn)
            ));
        }
    }

    /// Tells the router which routing columns the tables had before this start.
    pub fn load_routes(&self, producer: &mut Producer) {
        let tables = self.entry.routed.iter().cloned();
        producer.remember(tables.map(|table| ((table.schema, table.name), table.columns)));
    }

    /// Copies the router's routing columns into the entry.
    pub fn store_routes(&mut self, producer: &Producer) {
        let tables = producer.routed().take(MAX_ROUTED).map(|((schema, name), columns)| {
            RoutedTable { schema: schema.clone(), name: name.clone(), columns }
        });
        self.entry.routed = tables.collect();
    }

    /// Records tables that had rows, or that have taken a configured name.
    pub fn add_tables(&mut self, tables: &mut Vec<KnownTable>) {
        for table in tables.drain(..) {
            lineage::meet(&mut self.entry.tables, &self.plan.tables, table);
        }
    }

    /// Records the tables that set-up found, and releases those that the operator accepts to
    /// miss. Returns whether anything changed.
    fn review_tables(&mut self, cx: &mut SourceCtx<'_>, done: &SetupDone) -> bool {
        let before = self.entry.tables.clone();
        lineage::review(&mut self.entry.tables, &self.plan.tables, &done.facts, self.durable);
        for was in &before {
            let now = done.facts.iter().find(|fact| fact.oid == was.oid);
            let renamed = now.filter(|now| (&now.schema, &now.name) != (&was.schema, &was.name));
            let is_left_out = match (was.custody, now) {
                (Custody::Disputed, None) => self.release(was),
                // The table has its name back, and its lines under the other name were not matched.
                (Custody::Disputed, Some(_)) => renamed.is_none() && self.reads_lines(),
                _ => false,
            };
            if is_left_out {
                let why = format!("rows of what was {}.{}, under any name", was.schema, was.name);
                self.record_gap(cx, done.start_at, done.wal_end, why);
            }
            // A schema has its tables under any name.
            let is_moved =
                |schema: &str| schema != was.schema || !self.plan.tables.has_schema(schema);
            let renamed = renamed.filter(|now| is_moved(&now.schema));
            if let (Custody::Captured | Custody::Disputed, Some(now)) = (was.custody, renamed) {
                self.handle_rename(cx, was, &now.schema, &now.name);
            }
        }
        before != self.entry.tables
    }

    /// Whether a disputed table is released: by `--accept-gap`, or by leaving the configuration.
    fn release(&mut self, was: &KnownTable) -> bool {
        match self.entry.tables.iter_mut().find(|table| *table == was) {
            Some(table) if self.accept_gap => {
                table.custody = Custody::Released;
                true
            }
            kept => kept.is_none(),
        }
    }

    /// A table is captured under a new name, and must keep the routing columns that it had.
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
        self.store_routes(producer);
        let text = format!("{}.{} is captured as {schema}.{name} now", was.schema, was.name);
        match self.reads_lines() {
            true => cx.warn(format!(
                "{text}; test_decoding skipped the earlier changes under that name: unless the \
                 daemon was stopped for the rename, copy those rows by hand"
            )),
            false => cx.info(text),
        }
    }

    /// Marks a table whose new name is not configured, and returns why the source stops.
    pub fn dispute(&mut self, oid: u32, now: &TableName, seen: &str) -> (Reason, String) {
        for table in &mut self.entry.tables {
            if table.oid == oid && table.custody == Custody::Captured {
                table.custody = Custody::Disputed;
            }
        }
        let known = &self.entry.tables;
        let Some(at) = known.iter().rposition(|table| table.oid == oid) else {
            return (reason::TABLE_RENAMED, seen.to_owned());
        };
        let was = TableName { schema: known[at].schema.clone(), name: known[at].name.clone() };
        let has_heir = known[at + 1..].iter().any(|table| was.is(&table.schema, &table.name));
        let fix = fixes::renamed(&self.plan.tables, (&was, now), has_heir);
        with_fix(reason::TABLE_RENAMED, seen, &fix)
    }

    pub fn names(&self) -> Names<'_> {
        let CapturePlan { tables, decoder, publication, .. } = &*self.plan;
        Names { tables, decoder: *decoder, publication }
    }

    /// The tables that have taken a configured name since set-up.
    pub fn new_holders(&self, rows: &[Rows], wal_end: Lsn) -> Result<Vec<KnownTable>, Finding> {
        let known: HashSet<u32> = self.entry.tables.iter().map(|table| table.oid).collect();
        let mut holders = Names::holders(rows, wal_end)?;
        holders.retain(|holder| !known.contains(&holder.oid));
        Ok(holders)
    }

    /// Stops for a disputed table that the name query no longer finds. The table is dropped, and
    /// its lines may still arrive. A renamed schema is left to set-up, which refuses it.
    pub fn check_dropped(&self) -> Result<(), SourceError> {
        if self.has_renamed_schema {
            let detail = "a schema in `tables` was renamed; the capture queries the catalog again"
                .to_owned();
            return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
        }
        let disputed = self.entry.tables.iter().find(|table| table.custody == Custody::Disputed);
        disputed.filter(|_| self.reads_lines()).map_or(
            Ok(()),
            |KnownTable { schema, name, .. }| {
                let detail = format!("{schema}.{name} was renamed, and has since been dropped");
                let (reason, detail) = with_fix(reason::TABLE_RENAMED, &detail, fixes::ACCEPT);
                Err(SourceError::Fatal(reason, detail))
            },
        )
    }
}
