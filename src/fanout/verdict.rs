//! Decides what has become of a message that a destination has acked.
//!
//! Iggy does not say why a message is gone, so every writer infers it from polls, topic lookups and
//! the offsets of later acks. The writers differ in when they ask and in what they do about a loss,
//! but all of them describe the replies as [`Evidence`] and pass that to [`judge`].

use crate::iggy_wire::PartitionInfo;

/// A single server that has crashed continues at least this many offsets above its last ack. It
/// reserves 65,536 offsets at a time, and renews the reservation when half of them are used.
const LEAST_SKIP_AFTER_CRASH: u64 = 32_768;

/// What a partition shows of a message that it has acked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A poll returns the message.
    Returned,
    /// A later message has been given its offset, or a lower one.
    OffsetReused,
    /// The partition has older and later messages, but not this one.
    Hole,
    /// The partition begins shortly after the message.
    BeginsLater,
    /// The partition begins so far after the message that a crash may have skipped the offsets.
    BeginsAfterSkip,
    /// The partition has no message, but still reports an end after this one.
    Trimmed,
    /// The partition ends at offset 0, as if it had never had a message.
    Unwritten,
    /// The partition ends before the message.
    EndsEarlier,
    /// The partition counts the message, but a poll does not return it.
    Unreadable,
    /// The topic has another creation time than the one that acked the message.
    TopicReplaced,
}

/// What the writer knows apart from the partition's content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Circumstances {
    /// Whether the writer has been without a connection since it last saw the message. A crash
    /// breaks every connection, whereas a purge breaks none.
    pub may_have_crashed: bool,
    /// Whether the topic's retention can have removed the message.
    pub may_have_expired: bool,
    /// Whether the topic writes a message to disk before it acks it.
    pub is_durable: bool,
    /// Whether a follower may have answered, which can lag for any length of time.
    pub may_lag: bool,
    /// Whether the evidence has lasted so long that a starting server cannot explain it.
    pub has_lasted: bool,
}

impl Circumstances {
    /// The circumstances in which nothing excuses a missing message.
    pub const NO_EXCUSE: Circumstances = Circumstances {
        may_have_crashed: true,
        may_have_expired: false,
        is_durable: false,
        may_lag: false,
        has_lasted: true,
    };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Intact,
    /// The server may be starting, so the writer must ask again later.
    Pending,
    /// A lagging follower may have answered, so asking again would prove nothing.
    Unknown,
    /// Retention has removed the message.
    Expired,
    /// An operator has purged or deleted the topic, or deleted its oldest segments.
    Removed,
    /// The server has lost the message.
    Lost,
    /// A crash and an operator would both leave this evidence, so a report must name both.
    LostOrRemoved,
}

impl Verdict {
    /// Whether the writer must send the message again, or else report it.
    pub fn is_loss(self) -> bool {
        matches!(self, Verdict::Lost | Verdict::LostOrRemoved)
    }
}

pub(crate) fn judge(evidence: Evidence, circumstances: Circumstances) -> Verdict {
    use Evidence::*;
    let Circumstances { may_have_crashed, may_have_expired, is_durable, may_lag, has_lasted } =
        circumstances;
    match evidence {
        Returned => Verdict::Intact,
        // Retention and operators remove the oldest messages first, so they leave no hole.
        Hole => Verdict::Lost,
        BeginsLater | BeginsAfterSkip | Trimmed if may_have_expired => Verdict::Expired,
        BeginsLater => Verdict::Removed,
        OffsetReused | TopicReplaced | Trimmed if !may_have_crashed => Verdict::Removed,
        OffsetReused | TopicReplaced | BeginsAfterSkip => Verdict::LostOrRemoved,
        Trimmed if is_durable => Verdict::Removed,
        Unwritten | EndsEarlier if !may_have_crashed && !may_lag => Verdict::Removed,
        _ if !has_lasted => Verdict::Pending,
        _ if may_lag => Verdict::Unknown,
        Unwritten if is_durable => Verdict::Removed,
        Unwritten | EndsEarlier | Trimmed => Verdict::LostOrRemoved,
        Unreadable => Verdict::Lost,
    }
}

impl Evidence {
    /// The evidence if a poll at the message's `offset` has returned a later message. `oldest` is
    /// the offset of the partition's first message, and `row` comes from a lookup of the topic.
    pub fn of_later_message(offset: u64, oldest: u64, row: Option<&PartitionInfo>) -> Evidence {
        match oldest.checked_sub(offset) {
            None => Evidence::Hole,
            Some(_) if row.is_some_and(|row| is_counted(offset, row)) => Evidence::Unreadable,
            Some(..LEAST_SKIP_AFTER_CRASH) => Evidence::BeginsLater,
            Some(_) => Evidence::BeginsAfterSkip,
        }
    }

    /// The evidence if a poll at the message's `offset` has returned nothing, and has reported the
    /// end `polled_end`.
    pub fn of_empty_poll(
        offset: u64,
        polled_end: u64,
        row: Option<&PartitionInfo>,
        may_have_expired: bool,
    ) -> Evidence {
        let looked_up_end = row.map_or(0, PartitionInfo::end);
        let end = polled_end.max(looked_up_end);
        match row.map(|row| row.messages_count) {
            // A partition reports no end after its only message has expired. And in a cluster of
            // version 0.10, a node without a replica counts nothing, so only the poll has the end.
            None | Some(0) if may_have_expired && end.max(1) > offset => Evidence::Trimmed,
            Some(0) if looked_up_end > offset => Evidence::Trimmed,
            Some(0) if end == 0 => Evidence::Unwritten,
            _ if end <= offset => Evidence::EndsEarlier,
            _ => Evidence::Unreadable,
        }
    }
}

/// Whether the partition counts so many messages that the one at `offset` must be among them.
/// Retention removes the oldest messages, and lowers the count.
pub(crate) fn is_counted(offset: u64, row: &PartitionInfo) -> bool {
    row.end() > offset && row.messages_count >= row.end() - offset
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    /// The offset of the acked message.
    const ACKED: u64 = 99;

    /// The evidence of a partition whose polls return these ranges of offsets, and whose lookup
    /// reports `count` messages and this `end`.
    fn shown(returned: &[(u64, u64)], count: u64, end: u64, may_have_expired: bool) -> Evidence {
        let current_offset = end.saturating_sub(1);
        let row = PartitionInfo { id: 0, created_at: 1, current_offset, messages_count: count };
        match returned.iter().find(|(_, last)| *last >= ACKED) {
            Some((first, _)) if *first <= ACKED => Evidence::Returned,
            Some(_) => Evidence::of_later_message(ACKED, returned[0].0, Some(&row)),
            None => Evidence::of_empty_poll(ACKED, end, Some(&row), may_have_expired),
        }
    }

    #[test]
    fn each_way_in_which_a_message_disappears_has_its_verdict() {
        const BOTH: Verdict = LostOrRemoved;
        let cut = Circumstances::NO_EXCUSE;
        let columns = [
            cut,
            Circumstances { may_have_crashed: false, ..cut },
            Circumstances { may_have_expired: true, ..cut },
            Circumstances { is_durable: true, ..cut },
            Circumstances { may_lag: true, ..cut },
            Circumstances { has_lasted: false, ..cut },
        ];
        type Row = (&'static str, &'static [(u64, u64)], u64, u64, [Verdict; 6]);
        let rows: [Row; 9] = [
            ("nothing happens", &[(0, 99)], 100, 100, [Intact; 6]),
            ("older segments go", &[(50, 99)], 50, 100, [Intact; 6]),
            ("a hole", &[(0, 49), (65_537, 65_537)], 51, 65_538, [Lost; 6]),
            (
                "its segment goes",
                &[(100, 120)],
                21,
                121,
                [Removed, Removed, Expired, Removed, Removed, Removed],
            ),
            ("all segments go", &[], 0, 100, [BOTH, Removed, Expired, Removed, Unknown, Pending]),
            ("a short log", &[(0, 49)], 50, 50, [BOTH, Removed, BOTH, BOTH, Unknown, Pending]),
            ("an empty log", &[], 0, 0, [BOTH, Removed, BOTH, Removed, Unknown, Pending]),
            ("a skip", &[(65_537, 65_537)], 1, 65_538, [BOTH, BOTH, Expired, BOTH, BOTH, BOTH]),
            ("a damaged segment", &[(0, 49)], 100, 100, [Lost, Lost, Lost, Lost, Unknown, Pending]),
        ];
        for (way, returned, count, end, expected) in rows {
            let verdict =
                |it: Circumstances| judge(shown(returned, count, end, it.may_have_expired), it);
            assert_eq!(columns.map(verdict), expected, "{way}");
        }
        for evidence in [Evidence::OffsetReused, Evidence::TopicReplaced] {
            let expected = [BOTH, Removed, BOTH, BOTH, BOTH, BOTH];
            assert_eq!(columns.map(|it| judge(evidence, it)), expected, "{evidence:?}");
        }
        let only_from_memory = shown(&[(110, 120)], 121, 121, false);
        assert_eq!(only_from_memory, Evidence::Unreadable);
    }
}
