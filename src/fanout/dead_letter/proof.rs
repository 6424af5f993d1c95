//! Proves that a text in a dead letter's payload is the value of a column.
//!
//! A payload may spell a value differently from the server, and may have the column's name in
//! several places. A letter of a row therefore has a short hash of each column's name and text, in
//! the headers `tidegate_columns.0`, `tidegate_columns.1` and so on. A replay uses a text from the
//! payload only if its hash is among them.

use twox_hash::XxHash3_64;

use super::DeadLetterMessage;
use crate::config::{Selector, row_paths};
use crate::fanout::naming::BoundTable;
use crate::fanout::route::Columns;
use crate::fanout::transform::MessageParts;
use crate::iggy_wire::build::encode_header;

const PREFIX: &str = "tidegate_columns.";
const HASH_DIGITS: usize = 12;
const HASHES_PER_HEADER: usize = 255 / HASH_DIGITS;

/// How the text that the rules read relates to the server's, which is that of a partition key.
#[derive(Clone, Copy)]
pub(super) enum Spelling {
    Same = 0,
    Converted = 1,
}

/// The hash of a column with this text, or of one that is NULL.
pub(super) fn hash(name: &str, text: Option<&[u8]>, spelling: Spelling) -> String {
    let seed = XxHash3_64::oneshot(name.as_bytes()) ^ spelling as u64;
    let hash = text.map_or(seed, |text| XxHash3_64::oneshot_with_seed(seed, text));
    format!("{:0HASH_DIGITS$x}", hash >> (64 - 4 * HASH_DIGITS))
}

/// Appends the hashes of the columns that the payload of this row has.
pub(super) fn write(out: &mut Vec<u8>, table: &BoundTable, row: &dyn Columns) {
    let hashes = table.payload_columns.iter().filter_map(|(column, name)| {
        let text = column.name_in(row);
        let text = text.as_deref();
        // A transform may have removed a part of a document, which a hash would let others guess.
        let is_document = matches!(text, Some([b'{' | b'[', ..]));
        let spelling =
            if text == row.text(column.index) { Spelling::Same } else { Spelling::Converted };
        (!is_document && !row.is_unsent(column.index)).then(|| hash(name, text, spelling))
    });
    for (number, hashes) in Vec::from_iter(hashes).chunks(HASHES_PER_HEADER).enumerate() {
        encode_header(out, &format!("{PREFIX}{number}"), &hashes.concat());
    }
}

impl DeadLetterMessage<'_> {
    /// Whether the column had this text, or was NULL.
    pub(super) fn proves(&self, name: &str, text: Option<&[u8]>, spelling: Spelling) -> bool {
        let wanted = hash(name, text, spelling);
        let headers = self.added.iter().filter(|it| it.key.starts_with(PREFIX.as_bytes()));
        headers.flat_map(|it| it.value.chunks(HASH_DIGITS)).any(|it| it == wanted.as_bytes())
    }

    /// The text that the column had in one of these spellings, if the payload has it. `Some(None)`
    /// is NULL.
    pub(super) fn proven_column(
        &self,
        name: &str,
        spellings: &[Spelling],
    ) -> Option<Option<Vec<u8>>> {
        let parts = MessageParts { payload: self.payload, headers: &[], may_be_web_form: false };
        let texts = row_paths().filter_map(|row| {
            let path = row.iter().copied().chain([name]).map(str::to_owned).collect();
            let value = parts.any_depth(&Selector::Field(path));
            value.kind.is_scalar().then(|| Some(value.text.into_owned()))
        });
        let mut candidates = std::iter::once(None).chain(texts);
        candidates.find(|text| spellings.iter().any(|it| self.proves(name, text.as_deref(), *it)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fanout::fixture::row;
    use crate::fanout::naming::RoutingColumn;

    #[test]
    fn only_a_text_that_the_column_had_is_taken_from_the_payload() {
        let names = ["tenant", "price", "time", "none"];
        let columns =
            names.iter().enumerate().map(|(at, it)| (RoutingColumn::new(at), (*it).into()));
        let table = BoundTable { payload_columns: columns.collect(), ..BoundTable::default() };
        let mut headers = Vec::new();
        encode_header(&mut headers, "tidegate_reason", "no_destination");
        write(&mut headers, &table, &row(&[Some("acme"), Some("1.50"), Some("03-01 10:00"), None]));
        let payload =
            br#"{"data":{"tenant":"globex"},"tenant":"acme","price":1.50,"time":"03-01T10:00"}"#;
        let letter = DeadLetterMessage::parse(payload, &headers);
        let text = |text: &str| Some(Some(text.as_bytes().to_vec()));
        let found = names.map(|name| letter.proven_column(name, &[Spelling::Same]));
        assert_eq!(found, [text("acme"), text("1.50"), None, Some(None)]);
    }

    #[test]
    fn the_stored_hashes_stay_the_same() {
        const GOLDEN: &str = include_str!("../../../tests/golden/letter_column_hashes.txt");
        let hashes = [
            hash("kind", Some(b"paid".as_slice()), Spelling::Same),
            hash("kind", None, Spelling::Same),
            hash("is_new", Some(b"true".as_slice()), Spelling::Converted),
        ];
        assert_eq!(hashes.concat(), GOLDEN.trim_end());
    }
}
