//! Implements `on_row_moved = "delete_old"`. When an UPDATE moves a row to another destination or
//! key, the old one gets a DELETE.
//!
//! With hashed keys, the row's values decide whether there is a DELETE, and the partition count
//! does not. An UPDATE that is read again after a restart therefore yields the same two messages.
//! That matters to a consumer that drops repeated ids, which could otherwise see a new DELETE after
//! an UPDATE that it has applied.
//!
//! With `partition_id`, there is no DELETE if the topic is known to lack the old partition. Reading
//! the UPDATE again may therefore add or omit that DELETE.

use super::encoder::RowMessage;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{MessageOrigin, PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;
use crate::ingest::postgres::row::{Op, Row};

/// The bit that is set in the row's ordinal (its index in the transaction) to derive the id of the
/// DELETE. No transaction has so many rows, so the id differs from that of every row.
pub(super) const MOVED_ROW_ORDINAL_BIT: u64 = 1 << 63;

/// Whether `update` changes none of the columns that `route` reads. Most UPDATEs are of that kind,
/// and this test spares them from being routed twice.
pub(super) fn keeps_routing_columns(route: &BoundRoute, update: &Row<'_, '_>) -> bool {
    let old = Row { op: Op::Delete, new: None, ..*update };
    route.columns_read_by_routing().all(|(index, _)| old.text(index) == update.text(index))
}

/// A row's message with the headers of `row_headers`, if that is set.
pub(super) struct MarkedRowMessage<'r, 's, 'a> {
    pub message: RowMessage<'r, 's, 'a>,
    /// Whether the message presents the old row of an UPDATE as a DELETE. It then has its own id
    /// and the header `tidegate_moved`.
    pub is_moved: bool,
}

impl<'r, 's, 'a> SourceMessage for MarkedRowMessage<'r, 's, 'a> {
    type Error = <RowMessage<'r, 's, 'a> as SourceMessage>::Error;

    fn identity(&mut self) -> (u128, u64) {
        self.message.id_and_origin_time(if self.is_moved { MOVED_ROW_ORDINAL_BIT } else { 0 })
    }

    fn position(&mut self) -> MessagePosition {
        self.message.dedup_key_with_flag(if self.is_moved { MOVED_ROW_ORDINAL_BIT } else { 0 })
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        self.message.write_payload(out, stripped)
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.message.write_headers(out);
        self.message.write_row_headers(out);
        if self.is_moved {
            encode_header(out, "tidegate_moved", "true");
        }
    }

    fn key(&self) -> Vec<u8> {
        self.message.key()
    }

    fn describe(&self) -> String {
        format!("{}{}", if self.is_moved { "moved " } else { "" }, self.message.describe())
    }

    fn describe_with_key(&self, key: &str) -> String {
        format!(
            "{}{}",
            if self.is_moved { "moved " } else { "" },
            self.message.describe_with_key(key)
        )
    }

    fn origin(&self) -> MessageOrigin<'_> {
        self.message.origin()
    }

    /// The old value of a moved row has had its own message, or its own dead letter.
    fn payload_defect(&self, error: &Self::Error) -> Option<PayloadDefect> {
        self.message.payload_defect(error).filter(|_| !self.is_moved)
    }

    fn check_text(&self) -> Result<(), Self::Error> {
        self.message.check_text()
    }

    fn mark_held(&mut self) {
        self.message.mark_held();
    }
}

impl Columns for MarkedRowMessage<'_, '_, '_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.message.text(index)
    }

    fn is_unsent(&self, index: usize) -> bool {
        self.message.is_unsent(index)
    }
}
