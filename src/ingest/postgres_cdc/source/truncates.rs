//! Sends the TRUNCATE with which the repair of a table's copies begins.
//!
//! The message must follow every change that made the copies stale. A watermark is therefore
//! written first, and the message is appended once the replication stream has passed it. Nothing
//! here is saved: until the message is acked, [`Migrations`] asks for it again.
//!
//! A table that still exists is truncated only while its snapshot is ready to send the rows.

use super::QueryResult;
use super::encoder::RowEncoder;
use super::sessions::{CaptureQueryPurpose, CaptureSession};
use crate::config::TableName;
use crate::ingest::io::SourceCtx;
use crate::ingest::postgres::row::{ORDINAL_FLAG, TxHead};
use crate::ingest::postgres_cdc::migrations::Migrations;
use crate::ingest::postgres_cdc::setup::facts::records;
use crate::ingest::postgres_cdc::snapshot::sql;
use crate::ingest::source::{BatchId, SourceError};
use crate::pg_wire::Lsn;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The watermark is being written.
    Asking,
    /// The messages wait for the stream to pass this watermark.
    Waiting(Lsn),
    /// The last message is in the open batch.
    Appended,
    Sealed(BatchId),
}

#[derive(Debug, Default)]
pub(super) struct Truncates {
    stage: Stage,
    /// The tables whose message is not appended yet.
    tables: Vec<TableName>,
    /// Whether a repair may have made a step since the last look, or was interrupted.
    pub may_be_due: bool,
}

impl Truncates {
    /// Begins again, because the messages may not be delivered.
    pub fn interrupt(&mut self) {
        *self = Truncates { may_be_due: true, ..Truncates::default() };
    }

    /// Whether the repairs should be looked at now. A look that may have to write a watermark waits
    /// until the session is free.
    pub fn needs_look(&self, query: &CaptureSession) -> bool {
        self.may_be_due && (self.has_watermark() || query.is_up() && query.outstanding().is_none())
    }

    fn has_watermark(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Asking)
    }

    pub fn is_idle(&self) -> bool {
        self.stage == Stage::Idle
    }

    /// Writes a watermark if a TRUNCATE is due, or if the session that was writing one has ended.
    /// The snapshot of the table `ready` could send its rows now.
    pub fn begin(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
        migrations: &mut Migrations,
        ready: Option<&TableName>,
    ) {
        if self.has_watermark() {
            // The ack of the current messages brings the next look.
            self.may_be_due = false;
            return;
        }
        *self = Truncates { tables: migrations.begin_truncates(ready), ..Truncates::default() };
        if !self.tables.is_empty() {
            self.stage = Stage::Asking;
            self.may_be_due = true;
            query.query(cx, CaptureQueryPurpose::TruncateWatermark, sql::watermark());
        }
    }

    pub fn handle_watermark(
        &mut self,
        cx: &mut SourceCtx<'_>,
        answer: QueryResult,
        migrations: &mut Migrations,
    ) {
        if self.stage != Stage::Asking {
            return;
        }
        let watermark = answer.map_err(|error| error.to_string()).and_then(|rows| {
            let row = records("a watermark", &rows).next().ok_or("no row")?;
            row.parsed("lsn").map_err(|finding| finding.to_string())
        });
        self.stage = watermark.map(Stage::Waiting).unwrap_or_else(|why| {
            cx.warn(format!("query_failed: no table can be repaired without a watermark: {why}"));
            migrations.cancel_truncates();
            Stage::Idle
        });
    }

    /// Whether messages can be appended, if the stream has `reached` this LSN.
    pub fn is_ready(&self, reached: Lsn) -> bool {
        matches!(self.stage, Stage::Waiting(watermark) if watermark <= reached)
    }

    /// Appends the message of the next table, if it `is_still_due`.
    pub fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
        is_still_due: impl FnOnce(&TableName) -> bool,
    ) -> Result<(), SourceError> {
        self.may_be_due = true;
        if let (Stage::Waiting(final_lsn), Some(table)) = (self.stage, self.tables.pop())
            && is_still_due(&table)
        {
            let tx = TxHead { xid: 0, final_lsn, commit_time_us: cx.now.wall.0.cast_signed() };
            let ordinal = self.tables.len() as u64 | ORDINAL_FLAG;
            encoder.append_truncate_for_repair(&mut cx.batch, &table, tx, ordinal)?;
        }
        if self.tables.is_empty() {
            self.stage = Stage::Appended;
        }
        Ok(())
    }

    /// Whether the open batch must be sealed even if it has no message.
    pub fn awaits_seal(&self) -> bool {
        self.stage == Stage::Appended
    }

    pub fn sealed(&mut self, batch: BatchId) {
        if self.awaits_seal() {
            self.stage = Stage::Sealed(batch);
        }
    }

    /// Returns whether the batches `below` this one have completed the messages.
    pub fn acked(&mut self, below: BatchId) -> bool {
        let is_done = matches!(self.stage, Stage::Sealed(batch) if batch < below);
        if is_done {
            self.stage = Stage::Idle;
            self.may_be_due = true;
        }
        is_done
    }
}
