//! Tables that change their names or leave the publication (P6, G7): what is remembered of them
//! with the position, and how a capture stops for one. The rules are those of [`lineage`].

use hashbrown::HashSet;

use super::{Capture, Stage};
use crate::batch::{Custody, KnownTable};
use crate::config::{CapturePlan, Decoder};
use crate::ingest::postgres_cdc::setup::{Finding, Missed, Names};
use crate::ingest::postgres_cdc::{SetupDone, lineage};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, ServerError};
use crate::shard::pipeline::context::Ctx;
use crate::status::{Condition, condition, reason};

impl Capture {
    /// Remembers the tables that rows came from.
    pub(super) fn meet_tables(&mut self) {
        for table in self.sink.met.drain(..) {
            lineage::meet(&mut self.entry.tables, &self.spec.plan.tables, table);
        }
    }

    /// Remembers those that set-up found, and lets go of what the operator accepts to miss. Gives
    /// whether anything changed.
    pub(super) fn review_tables(&mut self, ctx: &mut Ctx<'_>, done: &SetupDone) -> bool {
        let has_met = !self.sink.met.is_empty();
        self.meet_tables();
        let before = self.entry.tables.clone();
        let durable = self.progress.durable.end_lsn;
        lineage::review(&mut self.entry.tables, &self.spec.plan.tables, &done.facts, durable);
        for was in &before {
            let now = done.facts.iter().find(|fact| fact.oid == was.oid);
            let new_name = now.filter(|now| (&now.schema, &now.name) != (&was.schema, &was.name));
            let is_left_out = match (was.custody, now) {
                (Custody::Disputed, None) => self.release(was),
                // It has its name back, and lines under the other one are not known as its own.
                (Custody::Disputed, Some(_)) => new_name.is_none() && self.reads_lines(),
                _ => false,
            };
            if is_left_out {
                let why = format!("rows of what was {}.{}, under any name", was.schema, was.name);
                self.missing(ctx, done.start_at, done.wal_end, why);
            }
            if let (Custody::Captured | Custody::Disputed, Some(now)) = (was.custody, new_name) {
                self.succeed(ctx, was, &now.schema, &now.name);
            }
        }
        has_met || before != self.entry.tables
    }

    /// Whether a disputed table is let go: by `--accept-gap`, or with its configured name.
    fn release(&mut self, was: &KnownTable) -> bool {
        match self.entry.tables.iter_mut().find(|table| *table == was) {
            Some(table) if self.spec.accept_gap => {
                table.custody = Custody::Released;
                true
            }
            kept => kept.is_none(),
        }
    }

    /// A table is captured under a new name.
    fn succeed(&mut self, ctx: &mut Ctx<'_>, was: &KnownTable, schema: &str, name: &str) {
        self.sink.renamed((&was.schema, &was.name), (schema, name));
        let mut text = format!("{}.{} is captured as {schema}.{name} now", was.schema, was.name);
        if self.reads_lines() {
            text += "; test_decoding passed over what it read under that name before: unless the \
                     daemon was stopped for the rename, copy those rows by hand";
        }
        self.note(ctx, self.reads_lines(), text);
    }

    /// An id holds the row's number among those that the server sends of its transaction (P7), and
    /// by another publication it may send other ones.
    pub(super) fn tell_of_renumbering(&self, ctx: &mut Ctx<'_>) {
        let (was, now) = (&self.entry.publication, &self.spec.plan.publication);
        let repeats = !self.entry.clean_stop || self.entry.unfinished.is_some();
        if repeats && was != now && !self.reads_lines() {
            let text = format!(
                "publication_changed: rows behind {} may have been sent by {was:?}, and {now:?} \
                 numbers them anew; consumers must not drop repeats by id in a transaction \
                 (header lsn) of which they had rows before this start",
                Lsn(self.entry.end_lsn)
            );
            self.note(ctx, true, text);
        }
    }

    /// The decoder names tables, and does not tell their numbers.
    pub(super) fn reads_lines(&self) -> bool {
        self.spec.plan.decoder == Decoder::TestDecoding
    }

    /// Marks a table that has a name which is not configured, and gives what to stop with.
    pub(super) fn dispute(&mut self, ctx: &Ctx<'_>, oid: u32, detail: String) -> Condition {
        self.meet_tables();
        for table in &mut self.entry.tables {
            if table.oid == oid && table.custody == Custody::Captured {
                table.custody = Custody::Disputed;
            }
        }
        condition(reason::TABLE_RENAMED, detail, ctx.now)
    }

    pub(super) fn names(&self) -> Names<'_> {
        let CapturePlan { tables, decoder, publication, .. } = &*self.spec.plan;
        Names { tables, decoder: *decoder, publication }
    }

    /// The database has said what the tables are called now.
    pub(super) fn named(&mut self, ctx: &mut Ctx<'_>, answer: Result<Vec<Rows>, ServerError>) {
        if !matches!(self.stage, Stage::Streaming) {
            return;
        }
        // Somebody alters a table: the next look will do.
        let is_locked = answer.as_ref().is_err_and(|error| error.code == "55P03");
        if is_locked && self.sessions.named_at.is_some() {
            return;
        }
        let read = answer.map_err(|error| error.to_string());
        let missed = match read
            .and_then(|rows| self.read_names(ctx, &rows).map_err(|odd| odd.to_string()))
        {
            Ok(missed) => missed,
            Err(why) => {
                let detail = format!("query_failed: asking what the tables are called: {why}");
                return match self.sessions.named_at {
                    Some(_) => self.note(ctx, true, detail),
                    None => self.hold(ctx, reason::CAPTURE_WAITING, detail),
                };
            }
        };
        let position = Lsn(self.entry.end_lsn);
        let sure_until = self.sessions.named_at.replace(position);
        match missed {
            Some(Missed::Unpublished(finding)) => self.refused(ctx, &finding),
            Some(Missed::Renamed { oid, was, now }) => {
                let mut detail =
                    format!("{was} was renamed to {now}, which `tables` does not name");
                if let Some(first) = sure_until.filter(|first| *first < position) {
                    detail += "; test_decoding does not tell that: copy by hand what was written \
                               to it until now";
                    self.missing(ctx, first, position, format!("rows of {now}, which was {was}"));
                }
                let stopped = self.dispute(ctx, oid, detail);
                self.fail(ctx, stopped);
            }
            None if self.reads_lines() => self.dispute_dropped(ctx),
            None => {}
        }
    }

    /// Remembers tables that have taken a configured name since set-up.
    fn read_names(&mut self, ctx: &mut Ctx<'_>, rows: &[Rows]) -> Result<Option<Missed>, Finding> {
        let known: HashSet<u32> = self.entry.tables.iter().map(|table| table.oid).collect();
        let mut holders = Names::holders(rows, self.progress.wal_end)?;
        holders.retain(|holder| !known.contains(&holder.oid));
        if !holders.is_empty() {
            self.sink.met.extend(holders);
            self.meet_tables();
            self.touch(ctx);
            if let Some(stream) = &mut self.intake.stream {
                stream.remember(&self.entry.tables);
            }
        }
        self.names().missed(rows)
    }

    /// A disputed table of which the database says nothing is dropped; its lines may still come.
    fn dispute_dropped(&mut self, ctx: &mut Ctx<'_>) {
        let disputed = self.entry.tables.iter().find(|table| table.custody == Custody::Disputed);
        if let Some(KnownTable { oid, schema, name, .. }) = disputed {
            let detail = format!("{schema}.{name} was renamed, and is dropped by now");
            let stopped = self.dispute(ctx, *oid, detail);
            self.fail(ctx, stopped);
        }
    }
}
