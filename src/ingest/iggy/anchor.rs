//! Ties each reply of an Iggy partition to the log that was read before.
//!
//! No reply names its log. After a purge and a refill, or after another topic has taken the name,
//! the offsets would seem to continue. A reader therefore keeps the last message that it has
//! accepted, its *anchor*, and accepts new messages only from a reply that has a [`Tie`] to it.
//!
//! A reply that misses its tie is no verdict. The reader drops it and polls the anchor, whose
//! fingerprint decides. Append times are compared only with each other, and only on the connection
//! that has shown the anchor, because a server's clock may go back at a restart.

use super::fingerprint::fingerprint;
use crate::batch::Fingerprint;
use crate::iggy_wire::Record;
use crate::sabotage::Sabotage;
use crate::time::UnixMicros;

/// An anchor of up to this size is usually read again, because it is no larger than the headers of
/// a poll.
const MAX_OVERLAP_BYTES: usize = 600;

/// The same limit at the end of a long log. A 0.9 server has that end in memory, but answers a poll
/// by time from its disk, with at least five times the CPU time. A long path may be billed by the
/// byte, so its limit is lower.
const MAX_NEARBY_OVERLAP_BYTES: usize = 64 << 10;
const MAX_DISTANT_OVERLAP_BYTES: usize = 8 << 10;

/// By default, a server writes a log to its disk when it has this many messages or bytes.
const SHORT_LOG_MESSAGES: u64 = 1_024;
const SHORT_LOG_BYTES: u64 = 1 << 20;
/// A larger anchor is cheap to read again if its reply was at least this many times as large.
const REPLY_BYTES_PER_OVERLAP_BYTE: u64 = 8;
/// After a missed tie, this many polls use the overlap. Otherwise every poll would cost two while
/// the records differ in length, or while the server's clock is behind its own log.
const OVERLAPS_AFTER_MISS: u8 = 8;

/// How one poll is tied to the anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tie {
    /// The poll starts one message early, and that message must equal the anchor.
    Overlap,
    /// The anchor ends its record, and the poll starts at this time, just after it. The reply must
    /// begin at the cursor, whereas that of a refilled log would begin at its first message.
    Time(UnixMicros),
    /// The anchor is inside a record that was appended at this time. The poll starts at the cursor,
    /// and the reply must begin with the rest of that record.
    Record(UnixMicros),
    /// The reader has no anchor, or no other tie works. It must not pass the messages on before a
    /// later lookup has shown the same topic.
    Later,
}

impl Tie {
    /// Whether a reply misses the tie. `first` is the offset and the append time of its first
    /// message, and `end` is the log's end offset if it has none. The caller checks an overlap.
    pub fn is_missed(self, cursor: u64, first: Option<(u64, UnixMicros)>, end: u64) -> bool {
        match self {
            Tie::Time(_) => first.map_or(end, |(offset, _)| offset) != cursor,
            Tie::Record(_) if Sabotage::RecordTieUnchecked.is_on() => false,
            Tie::Record(appended_at) => first != Some((cursor, appended_at)),
            Tie::Overlap | Tie::Later => false,
        }
    }
}

/// Whether upstream is near, far, or far and idle. This decides how the next poll checks that the
/// log is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    Nearby,
    Distant,
    /// No message is expected, so the anchor would be most of the traffic on a long path.
    DistantIdle,
}

/// What an accepted reply has shown of its last message, which becomes the anchor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AnchorReply {
    /// The offset after the message, and that of the log's end.
    pub next_offset: u64,
    pub log_end: u64,
    pub appended_at: UnixMicros,
    pub message_len: usize,
    /// The number of messages in its record, up to and including the anchor.
    pub record_len: u64,
    /// The number of messages in the record before, if the reply has that too.
    pub previous_record_len: Option<u64>,
    pub reply_bytes: u64,
}

impl AnchorReply {
    /// Whether the anchor's bytes cost more than the server's work for another tie.
    fn is_overlap_costlier(&self, path_kind: PathKind) -> bool {
        let message_len = self.message_len as u64;
        let is_short_log =
            self.log_end < SHORT_LOG_MESSAGES && self.log_end * message_len < SHORT_LOG_BYTES;
        let limit = match path_kind {
            _ if self.next_offset < self.log_end => MAX_OVERLAP_BYTES,
            PathKind::Distant | PathKind::DistantIdle if is_short_log => return true,
            _ if is_short_log => MAX_OVERLAP_BYTES,
            PathKind::DistantIdle => MAX_OVERLAP_BYTES,
            PathKind::Distant => MAX_DISTANT_OVERLAP_BYTES,
            PathKind::Nearby => MAX_NEARBY_OVERLAP_BYTES,
        };
        self.message_len > limit && message_len > self.reply_bytes / REPLY_BYTES_PER_OVERLAP_BYTE
    }
}

/// Chooses the cheapest tie for each poll. The reader keeps the anchor's fingerprint itself,
/// because that is part of its position.
#[derive(Debug, Default)]
pub(crate) struct Anchor {
    latest: Option<AnchorReply>,
    /// Whether the anchor must be read again before its append time is used.
    is_in_doubt: bool,
    /// Whether an overlap has returned nothing but the anchor, although later messages exist. The
    /// next message then does not fit beside it.
    fills_reply: bool,
    /// The number of messages in the latest record whose end was seen.
    whole_record_len: u64,
    /// How many ties have been missed at this anchor.
    misses: u8,
    overlaps_left: u8,
}

impl Anchor {
    /// The tie for the next poll of a reader whose anchor is the message before `cursor`.
    pub fn choose_tie(&self, cursor: u64, path_kind: PathKind) -> Tie {
        let latest = self.latest.filter(|it| it.next_offset == cursor && !self.is_in_doubt);
        let Some(reply) = latest else { return Tie::Overlap };
        let is_at_log_end = cursor >= reply.log_end;
        let avoids_overlap = reply.is_overlap_costlier(path_kind);
        // A reply that the server has cut short does not show whether its last record is whole.
        let likely_ends_record = is_at_log_end || reply.record_len == self.whole_record_len.max(1);
        // If the anchor alone fills a reply, an overlap makes no progress. The reader then tries
        // the likelier of the two other ties, then the second one, and then a later check.
        let ends_record = match (self.fills_reply, self.misses) {
            (true, 0) => likely_ends_record,
            (true, 1) => !likely_ends_record,
            (true, _) => return Tie::Later,
            _ if avoids_overlap && self.overlaps_left == 0 => likely_ends_record,
            _ => return Tie::Overlap,
        };
        match ends_record {
            false => Tie::Record(reply.appended_at),
            true => Tie::Time(UnixMicros(reply.appended_at.0.saturating_add(1))),
        }
    }

    /// Takes a reply that the reader has accepted. `is_repeated` means that it has no new message.
    pub fn handle_reply(&mut self, reply: AnchorReply, is_repeated: bool) {
        let record_start = reply.next_offset.saturating_sub(reply.record_len);
        let ended = self.latest.replace(reply).filter(|it| it.next_offset == record_start);
        let whole = (reply.next_offset >= reply.log_end).then_some(reply.record_len);
        let whole = whole.or(reply.previous_record_len).or(ended.map(|it| it.record_len));
        self.whole_record_len = whole.unwrap_or(self.whole_record_len);
        self.is_in_doubt = false;
        self.fills_reply = is_repeated && reply.next_offset < reply.log_end;
        self.misses = if is_repeated { self.misses } else { 0 };
        self.overlaps_left = self.overlaps_left.saturating_sub(1);
    }

    /// The latest reply that has brought an anchor.
    pub fn latest(&self) -> Option<AnchorReply> {
        self.latest
    }

    /// Takes a reply that has missed its tie.
    pub fn handle_miss(&mut self) {
        self.require_overlap();
        self.misses = self.misses.saturating_add(1);
        self.overlaps_left = OVERLAPS_AFTER_MISS;
    }

    /// Makes the next poll read the anchor again, as it must on a new connection.
    pub fn require_overlap(&mut self) {
        self.is_in_doubt = true;
    }
}

/// Whether `records`, which were polled from `offset`, begin with the message `expected`. The
/// result is `None` if they lack that offset, which retention may have removed.
pub(crate) fn begins_with(records: &[Record], offset: u64, expected: Fingerprint) -> Option<bool> {
    let first = records.iter().flat_map(Record::messages).next();
    first.filter(|message| message.offset == offset).map(|it| fingerprint(&it) == expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPENDED_AT: UnixMicros = UnixMicros(7);
    const BY_TIME: Tie = Tie::Time(UnixMicros(8));

    /// A reply with one large message, from a long log whose records have three messages each.
    fn reply(next_offset: u64) -> AnchorReply {
        AnchorReply {
            next_offset,
            log_end: 1000,
            appended_at: APPENDED_AT,
            message_len: 5000,
            record_len: (next_offset - 1) % 3 + 1,
            previous_record_len: None,
            reply_bytes: 5300,
        }
    }

    #[test]
    fn large_messages_are_not_read_again_once_the_length_of_their_records_is_known() {
        let mut anchor = Anchor::default();
        let inside = Tie::Record(APPENDED_AT);
        let ties = (3..=7).map(|cursor| {
            anchor.handle_reply(reply(cursor), false);
            anchor.choose_tie(cursor, PathKind::Nearby)
        });
        assert_eq!(ties.skip(1).collect::<Vec<_>>(), [inside, inside, BY_TIME, inside]);
    }

    #[test]
    fn an_anchor_that_fills_its_reply_tries_both_ties_before_it_relies_on_a_lookup() {
        let mut anchor = Anchor::default();
        for expected in [BY_TIME, Tie::Record(APPENDED_AT), Tie::Later] {
            assert_eq!(anchor.choose_tie(1, PathKind::Nearby), Tie::Overlap);
            anchor.handle_reply(reply(1), true);
            assert_eq!(anchor.choose_tie(1, PathKind::Nearby), expected);
            anchor.handle_miss();
        }
    }

    #[test]
    fn the_end_of_a_long_log_is_polled_by_time_only_if_the_anchor_outweighs_a_read_from_disk() {
        for (message_len, path, expected) in [
            (1_000, PathKind::Nearby, Tie::Overlap),
            (1_000, PathKind::Distant, Tie::Overlap),
            (1_000, PathKind::DistantIdle, BY_TIME),
            (20_000, PathKind::Nearby, Tie::Overlap),
            (20_000, PathKind::Distant, BY_TIME),
            (100_000, PathKind::Nearby, BY_TIME),
        ] {
            let mut anchor = Anchor::default();
            anchor.handle_reply(AnchorReply { log_end: 5000, message_len, ..reply(5000) }, false);
            assert_eq!(anchor.choose_tie(5000, path), expected, "{message_len} B, {path:?}");
        }
    }

    #[test]
    fn a_missed_tie_is_followed_by_overlaps_for_a_while() {
        let mut anchor = Anchor::default();
        anchor.handle_miss();
        let first_other = (1..100).find(|cursor| {
            anchor.handle_reply(reply(*cursor), false);
            anchor.choose_tie(*cursor, PathKind::Nearby) != Tie::Overlap
        });
        assert_eq!(first_other, Some(OVERLAPS_AFTER_MISS.into()));
    }

    #[test]
    fn a_reply_must_continue_exactly_where_its_tie_says() {
        let inside = Tie::Record(APPENDED_AT);
        let later = UnixMicros(9);
        for (tie, first, end, is_missed) in [
            (BY_TIME, Some((5, later)), 0, false),
            (BY_TIME, Some((0, later)), 0, true),
            (BY_TIME, None, 5, false),
            (BY_TIME, None, 6, true),
            (inside, Some((5, APPENDED_AT)), 0, false),
            (inside, Some((5, later)), 0, true),
            (inside, None, 5, true),
        ] {
            assert_eq!(tie.is_missed(5, first, end), is_missed, "{tie:?} {first:?} {end}");
        }
    }
}
