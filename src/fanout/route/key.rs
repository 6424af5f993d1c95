//! Finds the partition key of a message for which no rule and no transform gives one.

use super::Columns;
use crate::config::{KeyEncoding, RoutingPlan};
use crate::fanout::naming::is_blank;
use crate::fanout::partition::{self, PartitionRequest};

/// Where a route finds the partition key of a row.
#[derive(Clone, Debug)]
#[repr(u8)]
pub(super) enum PartitionKeyRule {
    None,
    Column {
        index: usize,
        encoding: KeyEncoding,
    },
    /// A column with a number, in which a blank value counts as NULL.
    NumberOrBlank {
        index: usize,
        encoding: KeyEncoding,
    },
    Identity(Vec<usize>),
    /// The partition was decided in advance, and so was the destination. No rule changes them.
    Pinned(PartitionRequest),
}

impl PartitionKeyRule {
    /// The rule for `partition_key_column`, which has this index.
    pub fn of_column(index: usize, routing: &RoutingPlan) -> PartitionKeyRule {
        let encoding = routing.partition_key_encoding;
        if encoding != KeyEncoding::Bytes && routing.admission.takes_blank_as_null() {
            PartitionKeyRule::NumberOrBlank { index, encoding }
        } else {
            PartitionKeyRule::Column { index, encoding }
        }
    }

    /// The indexes of the row's columns that make up the key.
    pub fn key_column_indexes(&self) -> &[usize] {
        match self {
            PartitionKeyRule::None | PartitionKeyRule::Pinned(_) => &[],
            PartitionKeyRule::Column { index, .. }
            | PartitionKeyRule::NumberOrBlank { index, .. } => std::slice::from_ref(index),
            PartitionKeyRule::Identity(indexes) => indexes,
        }
    }

    pub fn partition_request(&self, row: &impl Columns) -> PartitionRequest {
        match self {
            PartitionKeyRule::None => PartitionRequest::Balanced,
            PartitionKeyRule::Pinned(request) => *request,
            PartitionKeyRule::Column { index, encoding } => match row.text(*index) {
                Some(text) => partition::wish(*encoding, text),
                None => PartitionRequest::Balanced,
            },
            PartitionKeyRule::NumberOrBlank { index, encoding } => match row.text(*index) {
                Some(text) if !is_blank(text) => partition::wish(*encoding, text),
                _ => PartitionRequest::Balanced,
            },
            PartitionKeyRule::Identity(indexes) => {
                partition::identity(indexes.len(), indexes.iter().map(|index| row.text(*index)))
            }
        }
    }
}
