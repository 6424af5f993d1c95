//! `on_row_moved = "delete_old"`: the DELETE that tells a row's old place of an UPDATE.
//!
//! For hashed keys, whether an UPDATE has such a DELETE depends on its values and not on a
//! partition count. A replay therefore repeats the same pair, and a consumer that drops repeated
//! ids cannot be left with a new DELETE after an UPDATE that it has applied.
//!
//! An old `partition_id` gets no DELETE if the topic is known to lack that partition, so a replay
//! may add or omit it.

use super::encoder::RowMessage;
use crate::fanout::route::Columns;
use crate::fanout::stamp::Position;
use crate::fanout::writer::Message;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;

/// Set in the row number from which the DELETE's id is hashed. No transaction has so many rows.
pub(super) const ORDINAL_FLAG: u64 = 1 << 63;

/// The old row of an UPDATE as a DELETE, with an id and a header of its own.
pub(super) struct MovedRow<'r, 's, 'a>(pub RowMessage<'r, 's, 'a>);

impl<'r, 's, 'a> Message for MovedRow<'r, 's, 'a> {
    type Error = <RowMessage<'r, 's, 'a> as Message>::Error;

    fn identity(&mut self) -> (u128, u64) {
        self.0.identity_with(ORDINAL_FLAG)
    }

    fn position(&mut self) -> Position {
        self.0.position_with(ORDINAL_FLAG)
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

impl Columns for MovedRow<'_, '_, '_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.0.text(index)
    }
}
