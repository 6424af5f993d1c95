//! Decides which of the next letters of several partitions the source has read first.
//!
//! The letters of one key share a partition, unless an earlier release wrote them or the topic has
//! gained partitions. Their order then follows from the origin time and from the place upstream in
//! the header `tidegate_row`. The phrases that are parsed here are therefore a stored format.

use std::collections::{BTreeMap, BTreeSet};

use crate::fanout::dead_letter::DeadLetterMessage;
use crate::iggy_wire::MessageView;
use crate::pg_wire::Lsn;

/// Sorts letters in the order in which their source has read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadOrder {
    origin_us: u64,
    /// The commit's LSN or the line's offset. Many messages can have one origin time.
    position: u64,
    row_in_transaction: u64,
    /// The ids of MQTT messages ascend.
    id: u128,
}

impl ReadOrder {
    pub fn of(message: &MessageView<'_>) -> ReadOrder {
        let label = row_label(message).unwrap_or_default();
        let line = || Some((number_after(label, "the line at offset ")?, 0));
        let (position, row_in_transaction) = captured_row(label).or_else(line).unwrap_or_default();
        ReadOrder {
            origin_us: message.origin_timestamp,
            position,
            row_in_transaction,
            id: message.id,
        }
    }
}

/// The upstream offsets of the letters that a replay of a routed mirror has yet to take. Their
/// origin times come from the producers, and so say nothing certain about their order.
#[derive(Default)]
pub(super) struct PendingUpstreamOffsets {
    by_upstream_partition: BTreeMap<String, BTreeSet<u64>>,
}

impl PendingUpstreamOffsets {
    pub fn insert(&mut self, message: &MessageView<'_>) {
        if let Some((partition, offset)) = upstream_place(message) {
            self.by_upstream_partition.entry(partition.to_owned()).or_default().insert(offset);
        }
    }

    pub fn remove(&mut self, message: &MessageView<'_>) {
        if !self.by_upstream_partition.is_empty()
            && let Some((partition, offset)) = upstream_place(message)
            && let Some(offsets) = self.by_upstream_partition.get_mut(partition)
        {
            offsets.remove(&offset);
        }
    }

    /// Whether a letter with a lower offset in the same upstream partition is still to come.
    pub fn has_earlier_letter(&self, message: &MessageView<'_>) -> bool {
        let is_behind = |(partition, offset): (&str, u64)| {
            let first = self.by_upstream_partition.get(partition).and_then(BTreeSet::first);
            first.is_some_and(|first| *first < offset)
        };
        !self.by_upstream_partition.is_empty() && upstream_place(message).is_some_and(is_behind)
    }
}

/// The letter's place upstream. The elements of a split message have that of the message.
fn row_label<'a>(message: &MessageView<'a>) -> Option<&'a str> {
    let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
    let label = letter.header("tidegate_row")?;
    let whole = label.strip_prefix("element ").and_then(|rest| rest.split_once(" of "));
    Some(whole.map_or(label, |(_, whole)| whole))
}

/// Reads `offset 7 of shop/orders partition 0`.
fn upstream_place<'a>(message: &MessageView<'a>) -> Option<(&'a str, u64)> {
    let (offset, partition) = row_label(message)?.strip_prefix("offset ")?.split_once(" of ")?;
    Some((partition, offset.parse().ok()?))
}

/// Reads the LSN and the row's number from `row 3 (UPDATE in public.t) of transaction 9, committed
/// at 0/16B3748, key …`.
fn captured_row(label: &str) -> Option<(u64, u64)> {
    let row = number_after(label.strip_prefix("moved ").unwrap_or(label), "row ")?;
    let commit = label.split_once(", committed at ")?.1.split(',').next()?;
    Some((commit.parse::<Lsn>().ok()?.0, row))
}

fn number_after(label: &str, prefix: &str) -> Option<u64> {
    label.strip_prefix(prefix)?.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::build::encode_header;

    fn with_letter<T>(label: &str, id: u128, read: impl FnOnce(&MessageView<'_>) -> T) -> T {
        let mut headers = Vec::new();
        encode_header(&mut headers, "tidegate_reason", "denylist");
        encode_header(&mut headers, "tidegate_row", label);
        let user_headers = &headers;
        read(&MessageView { offset: 0, id, origin_timestamp: 5, payload: b"1", user_headers })
    }

    #[test]
    fn letters_with_one_origin_time_follow_their_place_upstream() {
        let row = |number: u32, lsn: &str| {
            format!("row {number} (UPDATE in public.t) of transaction 7, committed at {lsn}, key 1")
        };
        let line = |offset: u32| format!("the line at offset {offset} of /var/log/a.log");
        for (first, second) in [
            (row(9, "0/A0"), row(10, "0/A0")),
            (row(2, "0/FF"), row(1, "1/0")),
            (format!("moved {}", row(1, "0/A0")), format!("element 1 of {}", row(2, "0/A0"))),
            (line(99), line(100)),
        ] {
            let order = |label, id| with_letter(label, id, ReadOrder::of);
            assert!(order(&first, 2) < order(&second, 1), "{first} and {second}");
        }
    }

    #[test]
    fn a_mirrored_letter_waits_for_the_lower_offsets_of_its_upstream_partition() {
        let labels = ["offset 9 of s/t partition 0", "offset 10 of s/t partition 0"];
        let other = "offset 50 of s/t partition 1";
        let mut pending = PendingUpstreamOffsets::default();
        for label in [labels[0], labels[1], other] {
            with_letter(label, 1, |letter| pending.insert(letter));
        }
        let waits = |pending: &PendingUpstreamOffsets, label| {
            with_letter(label, 1, |letter| pending.has_earlier_letter(letter))
        };
        assert!(waits(&pending, labels[1]) && !waits(&pending, labels[0]));
        assert!(!waits(&pending, other));
        with_letter(labels[0], 1, |letter| pending.remove(letter));
        assert!(!waits(&pending, labels[1]));
    }
}
