//! Defines the key that orders and identifies a polled row: its tracking value followed by its
//! primary key. Keys stay in the encoding of a Postgres DataRow message. Message ids are derived
//! from them here too.

use serde::{Deserialize, Serialize};
use twox_hash::{XxHash3_64, XxHash3_128};

use crate::pg_wire::data_row::{Values, put_value};

/// The longest key. A checkpoint holds a few of them for each table.
pub(super) const MAX_KEY_BYTES: usize = 2048;

/// The tracking value, followed by the primary key. `initial_offset` is a tracking value alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct CursorKey(Vec<u8>);

impl CursorKey {
    pub fn of<'t>(texts: impl IntoIterator<Item = &'t str>) -> CursorKey {
        let mut wire = Vec::new();
        texts.into_iter().for_each(|text| put_value(&mut wire, text.as_bytes()));
        CursorKey(wire)
    }

    /// A tracking value whose rows may be unsent. It is followed by NULL, which no row's key has.
    pub fn imported(text: &str) -> CursorKey {
        let CursorKey(wire) = CursorKey::of([text]);
        CursorKey([&wire[..], &(-1_i32).to_be_bytes()].concat())
    }

    pub fn is_imported(&self) -> bool {
        Values::new(&self.0).nth(1) == Some(None)
    }

    /// Overwrites `key` without allocating.
    #[inline]
    pub fn set(key: &mut Option<CursorKey>, wire: &[u8]) {
        let CursorKey(bytes) = key.get_or_insert_default();
        bytes.clear();
        bytes.extend_from_slice(wire);
    }

    pub fn wire(&self) -> &[u8] {
        &self.0
    }

    pub fn wire_len(&self) -> usize {
        self.0.len()
    }

    /// The tracking value, if it is an integer.
    pub fn number(&self) -> Option<i64> {
        texts(&self.0).next()?.parse().ok()
    }

    /// Whether the tracking value is a UUID of version 4, whatever the type of its column.
    pub fn is_random_uuid(&self) -> bool {
        texts(&self.0).next().is_some_and(|text| {
            let digits = text.replace('-', "");
            digits.len() == 32
                && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
                && digits.as_bytes()[12] == b'4'
        })
    }

    pub fn texts(&self) -> Vec<String> {
        texts(&self.0).take(if self.is_imported() { 1 } else { usize::MAX }).collect()
    }
}

/// The values in `wire` as text.
pub(super) fn texts(wire: &[u8]) -> impl Iterator<Item = String> {
    Values::new(wire).map(|value| String::from_utf8_lossy(value.unwrap_or_default()).into_owned())
}

/// Gives the rows of one table their message ids. Frozen, because consumers deduplicate by them.
#[derive(Clone, Copy)]
pub(super) struct PolledRowIds {
    seed: u64,
}

impl PolledRowIds {
    /// `resets`: how often the table was started over. A key may name another row after that.
    pub fn new(schema: &str, table: &str, resets: u64) -> PolledRowIds {
        PolledRowIds {
            seed: XxHash3_64::oneshot_with_seed(resets, &CursorKey::of([schema, table]).0),
        }
    }

    /// The id of a row's key, which a destructive source extends by the row's `xmin`. Never 0.
    #[inline]
    pub fn id(self, wire: &[u8]) -> u128 {
        XxHash3_128::oneshot_with_seed(self.seed, wire).max(1)
    }
}
