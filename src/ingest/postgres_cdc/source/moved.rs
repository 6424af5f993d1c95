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
use crate::fanout::route::Columns;
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;

/// The bit that is set in the row's ordinal (its index in the transaction) to derive the id of the
/// DELETE. No transaction has so many rows, so the id differs from that of every row.
pub(super) const MOVED_ROW_ORDINAL_BIT: u64 = 1 << 63;

/// Presents the old row of an UPDATE as a DELETE, with its own id and the header `tidegate_moved`.
pub(super) struct MovedRowDelete<'r, 's, 'a>(pub RowMessage<'r, 's, 'a>);

impl<'r, 's, 'a> SourceMessage for MovedRowDelete<'r, 's, 'a> {
    type Error = <RowMessage<'r, 's, 'a> as SourceMessage>::Error;

    fn identity(&mut self) -> (u128, u64) {
        self.0.id_and_origin_time(MOVED_ROW_ORDINAL_BIT)
    }

    fn position(&mut self) -> MessagePosition {
        self.0.dedup_key_with_flag(MOVED_ROW_ORDINAL_BIT)
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        self.0.write_payload(out, stripped)
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.0.write_headers(out);
        encode_header(out, "tidegate_moved", "true");
    }

    fn key(&self) -> Vec<u8> {
        self.0.key()
    }

    fn describe(&self) -> String {
        format!("moved {}", self.0.describe())
    }

    fn describe_with_key(&self, key: &str) -> String {
        format!("moved {}", self.0.describe_with_key(key))
    }

    fn mark_held(&mut self) {
        self.0.mark_held();
    }
}

impl Columns for MovedRowDelete<'_, '_, '_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.0.text(index)
    }
}
