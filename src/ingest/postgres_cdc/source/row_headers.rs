//! Writes the headers of `row_headers = true`, which say which row a change belongs to and where
//! the change lies in its transaction. Consumers compare these values across our releases, so their
//! formats must never change.
//!
//! ```text
//! tidegate_seq     uint64  the change's ordinal; a row of a snapshot has none
//! tidegate_key     string  the key's values as a JSON array, or "sha256:" and the hash of that
//! tidegate_no_key  string  why the key is missing: none, excluded or unknown
//! ```

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::moved::MOVED_ROW_ORDINAL_BIT;
use crate::config::Transform;
use crate::fanout::transform::hides_column;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::postgres::envelope::{Envelope, HEADER_KIND_UINT64};
use crate::ingest::postgres::relation::{Relation, RelationColumn};
use crate::ingest::postgres::row::{Op, Row};

const KEY: &str = "tidegate_key";
/// The buffer for a key's JSON is shrunk to this size after a longer key.
const MAX_KEPT_BYTES: usize = 4096;

pub(crate) struct RowHeaders {
    /// The transforms that keep fields from Iggy.
    hiding_transforms: Vec<Transform>,
    /// The relation version of the current table.
    table_version: Option<u32>,
    /// Why the rows of the current table have no key header, if they have none.
    no_key_reason: Option<&'static str>,
    key_json: Vec<u8>,
}

impl RowHeaders {
    pub fn new(transforms: &[Transform]) -> RowHeaders {
        let hiding_transforms = transforms.iter().filter(|it| it.hides_fields()).cloned().collect();
        RowHeaders {
            hiding_transforms,
            table_version: None,
            no_key_reason: None,
            key_json: Vec::new(),
        }
    }

    /// Prepares for a row of `table`, of which only the columns of `sent` are not excluded. A key
    /// with a hidden column is left out altogether, because the rest of it would not identify the
    /// row, and a hash would reveal the value to anyone who can guess it.
    pub fn set_table(&mut self, table: &Relation, sent: &Relation) {
        if self.table_version.replace(table.version) == Some(table.version) {
            return;
        }
        let is_shown = |column: &&RelationColumn| {
            // The JSON key is `,"name":`, and may have the name in snake case.
            let in_payload =
                || String::from_utf8_lossy(&column.json_key[2..column.json_key.len() - 2]);
            self.hiding_transforms.is_empty()
                || !hides_column(&self.hiding_transforms, &column.name)
                    && !hides_column(&self.hiding_transforms, &in_payload())
        };
        let shown = sent.columns.iter().filter(|column| column.key).filter(is_shown).count();
        self.no_key_reason = match table.columns.iter().filter(|column| column.key).count() {
            0 => Some("none"),
            count => (shown < count).then_some("excluded"),
        };
    }

    /// Makes the next [`RowHeaders::set_table`] examine its table, even if that is the current one.
    /// This is needed when the same version of a table may get other excluded columns.
    pub fn forget_table(&mut self) {
        self.table_version = None;
    }

    /// Whether `update` gives its row another key header than `old`, its old row, has.
    pub fn changes_key(&self, old: &Row<'_, '_>, update: &Row<'_, '_>) -> bool {
        let mut key = update.relation.columns.iter().enumerate().filter(|(_, column)| column.key);
        self.no_key_reason.is_none() && key.any(|(at, _)| old.column(at) != update.column(at))
    }

    pub fn write(&mut self, out: &mut Vec<u8>, envelope: &Envelope, row: &Row<'_, '_>) {
        if !row.is_from_table_snapshot() {
            let number = row.ordinal & !MOVED_ROW_ORDINAL_BIT;
            encode_typed(out, "tidegate_seq", HEADER_KIND_UINT64, &number.to_le_bytes());
        }
        if row.op == Op::Truncate {
            return;
        }
        let json = &mut self.key_json;
        let unknown = || (!envelope.write_key_array(json, row)).then_some("unknown");
        if let Some(why) = self.no_key_reason.or_else(unknown) {
            encode_header(out, "tidegate_no_key", why);
        } else if !encode_header(out, KEY, &String::from_utf8_lossy(json)) {
            encode_header(
                out,
                KEY,
                &format!("sha256:{:x}", Bytes::copy_from_slice(&Sha256::digest(json.as_slice()))),
            );
        }
        json.clear();
        json.shrink_to(MAX_KEPT_BYTES);
    }
}
