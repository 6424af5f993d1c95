//! Finds the partition key of a message for which no rule and no transform gives one.

use super::Columns;
use crate::config::{DeliveryPlan, KeyEncoding, PartitionBy, RoutingPlan};
use crate::fanout::naming::is_blank;
use crate::fanout::partition::{self, PartitionRequest};
use crate::fanout::transform::hides_column;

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
    /// Column 0 has a key that the source has made, and that is therefore valid.
    Own(KeyEncoding),
    /// Every row of the table has this hash.
    Table(u32),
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

    /// The rule for the rows of a table without a key column. `columns` has each column's name and
    /// whether it is part of the table's key.
    pub fn of_table(
        plan: &DeliveryPlan,
        (schema, name): (&str, &str),
        columns: &[(&str, bool)],
    ) -> PartitionKeyRule {
        let keys = columns.iter().enumerate().filter(|(_, (_, is_key))| *is_key);
        let indexes: Vec<usize> = keys.map(|(index, _)| index).collect();
        // A dead letter records the hash of its key, from which a hidden value could be guessed.
        let is_hidden = |index: &usize| hides_column(&plan.transforms, columns[*index].0);
        // With REPLICA IDENTITY FULL and no primary key, every UPDATE would change the key.
        let is_whole_row = indexes.len() > 1 && indexes.len() == columns.len();
        match plan.routing.partition_by {
            PartitionBy::Balanced => PartitionKeyRule::None,
            PartitionBy::Identity => PartitionKeyRule::Identity(indexes),
            PartitionBy::Auto | PartitionBy::Table if indexes.is_empty() => PartitionKeyRule::None,
            PartitionBy::Auto if !is_whole_row && !indexes.iter().any(is_hidden) => {
                PartitionKeyRule::Identity(indexes)
            }
            PartitionBy::Auto | PartitionBy::Table => {
                PartitionKeyRule::Table(partition::hash(format!("{schema}.{name}").as_bytes()))
            }
        }
    }

    /// The indexes of the row's columns that make up the key.
    pub fn key_column_indexes(&self) -> &[usize] {
        match self {
            PartitionKeyRule::None
            | PartitionKeyRule::Own(_)
            | PartitionKeyRule::Table(_)
            | PartitionKeyRule::Pinned(_) => &[],
            PartitionKeyRule::Column { index, .. }
            | PartitionKeyRule::NumberOrBlank { index, .. } => std::slice::from_ref(index),
            PartitionKeyRule::Identity(indexes) => indexes,
        }
    }

    /// Whether the key is a column that the server has not sent in this row.
    #[inline]
    pub fn is_unsent(&self, row: &impl Columns) -> bool {
        match self {
            PartitionKeyRule::Column { index, .. }
            | PartitionKeyRule::NumberOrBlank { index, .. } => row.is_unsent(*index),
            _ => false,
        }
    }

    pub fn partition_request(&self, row: &impl Columns) -> PartitionRequest {
        match self {
            PartitionKeyRule::None => PartitionRequest::Balanced,
            PartitionKeyRule::Pinned(request) => *request,
            PartitionKeyRule::Table(hash) => PartitionRequest::Hash(*hash),
            PartitionKeyRule::Own(encoding) => match row.text(0) {
                Some(text) => partition::wish(*encoding, text),
                None => PartitionRequest::Balanced,
            },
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::rules::tests::{CAPTURE, FILE, source};
    use crate::fanout::fixture::row;
    use crate::fanout::producer::Producer;

    const MQTT: &str = "kind = 'mqtt'\nbroker_url = 'mqtt://127.0.0.1'\n\
                        subscriptions = [{ filter = 'dev/#' }]";
    const RULE: &str = "[[rules]]\ntopic = 't'";

    /// What a message with the key 7 asks for in a topic of one partition, and in one of three.
    fn requests(keys: &str, routing: &str) -> [PartitionRequest; 2] {
        let mut producer = Producer::new(source(keys, &format!("{routing}\n{RULE}")).delivery);
        let route = producer.bind("public", "events", &[("id", true)]).unwrap();
        [1, 3].map(|partitions| route.wish_among(partitions, &row(&[Some("7")])))
    }

    #[test]
    fn rows_files_and_mqtt_topics_have_a_key_unless_they_are_balanced() {
        let any = PartitionRequest::Balanced;
        let by = |key: &[u8]| [any, PartitionRequest::Hash(partition::hash(key))];
        let balanced = "partition_by = 'balanced'";
        assert_eq!(requests(CAPTURE, ""), by(b"7"));
        assert_eq!(requests(&format!("{CAPTURE}\nbinary = true"), ""), by(b"public.events"));
        assert_eq!(requests(CAPTURE, balanced), [any; 2]);
        assert_eq!(requests(FILE, ""), by(&7u32.to_le_bytes()));
        assert_eq!(requests(MQTT, ""), by(b"7"));
        for kind in [FILE, MQTT] {
            assert_eq!(requests(&format!("{kind}\n{balanced}"), ""), [any; 2]);
        }
    }
}
