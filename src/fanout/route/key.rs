//! Where a route finds the partition key of a row.

use super::Columns;
use crate::config::KeyEncoding;
use crate::fanout::partition::{self, PartitionRequest};

/// The position at which a transformed message has the hash of the key that a transform chose, as
/// four little-endian bytes.
pub(in crate::fanout) const CHOSEN_KEY: usize = usize::MAX - 2;

#[derive(Clone, Debug)]
#[repr(u8)]
pub(super) enum Key {
    None,
    Column {
        index: usize,
        encoding: KeyEncoding,
    },
    Identity(Vec<usize>),
    /// [`CHOSEN_KEY`], and this key for a message without that one.
    Chosen(Box<Key>),
}

impl Key {
    /// The positions of the row's own columns.
    pub fn indexes(&self) -> &[usize] {
        match self {
            Key::None => &[],
            Key::Column { index, .. } => std::slice::from_ref(index),
            Key::Identity(indexes) => indexes,
            Key::Chosen(otherwise) => otherwise.indexes(),
        }
    }

    pub fn request(&self, row: &impl Columns) -> PartitionRequest {
        match self {
            Key::None => PartitionRequest::Balanced,
            Key::Column { index, encoding } => match row.text(*index) {
                Some(text) => partition::wish(*encoding, text),
                None => PartitionRequest::Balanced,
            },
            Key::Identity(indexes) => {
                partition::identity(indexes.len(), indexes.iter().map(|index| row.text(*index)))
            }
            Key::Chosen(otherwise) => match row.text(CHOSEN_KEY).and_then(<[u8]>::first_chunk) {
                Some(hash) => PartitionRequest::Hash(u32::from_le_bytes(*hash)),
                None => otherwise.request(row),
            },
        }
    }
}
