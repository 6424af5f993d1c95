//! From messages of the server to the sink: rows are taken in, all else is handed back.

use super::sink::{RowError, Sink};
use crate::ingest::postgres_cdc::backlog::Backlog;
use crate::ingest::postgres_cdc::{Item, Spill, Stream, StreamError};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::{Lsn, replication};

/// Tag of CopyData.
const COPY_DATA: u8 = b'd';

/// What an item asks of the capture beyond its row.
pub(super) enum After {
    Nothing,
    /// `rows`: some of it are in the batch under construction.
    Ended {
        final_lsn: Lsn,
        end_lsn: Lsn,
        rows: bool,
    },
    Keepalive {
        wal_end: Lsn,
        reply_requested: bool,
    },
    Spill(Spill),
    TooLarge,
}

/// Why reading cannot go on.
pub(super) enum Trouble {
    Stream(StreamError),
    Row(RowError),
}

impl Sink {
    /// Takes messages of the server in: new rows until the batch is full or has `enough` bytes, and
    /// at most one of another kind. What that is beyond a row comes back.
    pub(super) fn take(
        &mut self,
        stream: &mut Stream,
        messages: &mut Messages<'_>,
        backlog: &mut Backlog,
        enough: usize,
    ) -> Result<After, Trouble> {
        for (_, body) in messages.by_ref().filter(|(tag, _)| *tag == COPY_DATA) {
            if let Some(at) = replication::sent_at(body) {
                backlog.sent(at);
            }
            let Some(row) = stream.inserted(body) else {
                return self.item(stream.message(body).map_err(Trouble::Stream)?);
            };
            self.row(&row).map_err(Trouble::Row)?;
            if self.outlet.is_full() || self.outlet.open_bytes() >= enough {
                break;
            }
        }
        Ok(After::Nothing)
    }

    /// Takes an item in; what it is beyond a row comes back.
    #[inline(never)]
    pub(super) fn item(&mut self, item: Item<'_, '_>) -> Result<After, Trouble> {
        Ok(match item {
            Item::Row(row) => {
                self.row(&row).map_err(Trouble::Row)?;
                After::Nothing
            }
            Item::TooLarge { row, size } => {
                self.too_large(&row, size).map_err(Trouble::Row)?;
                After::TooLarge
            }
            Item::TransactionEnd { end_lsn, final_lsn, .. } => {
                After::Ended { final_lsn, end_lsn, rows: self.last.take().is_some() }
            }
            Item::Keepalive { wal_end, reply_requested } => {
                After::Keepalive { wal_end, reply_requested }
            }
            Item::Spill(op) => After::Spill(op),
            Item::Nothing => After::Nothing,
        })
    }
}
