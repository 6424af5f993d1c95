//! Tables that change their names or leave the publication (P6, G7): what is remembered of them
//! with the position, and how a capture stops for one. The rules are those of [`lineage`].

use super::{Capture, Stage};
use crate::batch::Custody;
use crate::config::CapturePlan;
use crate::ingest::postgres_cdc::setup::{Missed, Names};
use crate::ingest::postgres_cdc::{SetupDone, lineage};
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
use crate::shard::pipeline::feed::{Ctx, condition};
use crate::shard::reason;

impl Capture {
    /// Remembers the tables that rows came from.
    pub(super) fn meet_tables(&mut self) {
        for table in self.sink.met.drain(..) {
            lineage::meet(&mut self.entry.tables, &self.spec.plan.tables, table);
        }
    }

    /// Remembers those that set-up found, and lets go of what the operator accepts to miss. Gives
    /// whether anything changed.
    pub(super) fn review_tables(&mut self, ctx: &Ctx<'_>, done: &SetupDone) -> bool {
        let before = self.entry.tables.clone();
        self.meet_tables();
        let (known, durable) = (&mut self.entry.tables, self.progress.durable.end_lsn);
        lineage::review(known, &self.spec.plan.tables, &done.facts, durable);
        let mut released = Vec::new();
        for table in known {
            if self.spec.accept_gap && table.custody == Custody::Disputed {
                table.custody = Custody::Released;
                released.push(format!("{}.{}", table.schema, table.name));
            }
        }
        for was in released {
            let why = format!("rows of the table that was {was}, and all its later ones");
            self.missing(ctx, done.start_at, done.wal_end, why);
        }
        before != self.entry.tables
    }

    /// Stops for a table that has a name which is not configured.
    pub(super) fn dispute(&mut self, ctx: &mut Ctx<'_>, oid: u32, detail: String) {
        self.meet_tables();
        for table in &mut self.entry.tables {
            if table.oid == oid && table.custody == Custody::Captured {
                table.custody = Custody::Disputed;
            }
        }
        self.fail(ctx, condition(reason::TABLE_RENAMED, detail, ctx.now));
    }

    pub(super) fn names(&self) -> Names<'_> {
        let CapturePlan { tables, decoder, publication, .. } = &*self.spec.plan;
        Names { tables, decoder: *decoder, publication }
    }

    /// The database has said what the tables are called now.
    pub(super) fn named(&mut self, ctx: &mut Ctx<'_>, answer: &[Rows]) {
        if !matches!(self.stage, Stage::Streaming) {
            return;
        }
        let position = Lsn(self.entry.end_lsn);
        let sure_until = self.sessions.named_at.replace(position);
        match self.names().missed(answer).ok().flatten() {
            Some(Missed::Unpublished(finding)) => self.refused(ctx, &finding),
            Some(Missed::Renamed { oid, was, now }) => {
                let mut detail =
                    format!("{was} was renamed to {now}, which `tables` does not name");
                if let Some(first) = sure_until.filter(|first| *first < position) {
                    detail += "; test_decoding does not tell that: copy by hand what was written \
                               to it until now";
                    self.missing(ctx, first, position, format!("rows of {now}, which was {was}"));
                }
                self.dispute(ctx, oid, detail);
            }
            None => {}
        }
    }
}
