//! The basic types that all modules share: ids of sources and feeds, topic names, fingerprints that
//! identify a message, gaps (upstream data that will never be copied), and the maps that translate
//! upstream offsets to destination offsets.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::UnixMicros;

/// A configured upstream, named by its key in `[sources.<key>]`.
pub type SourceKey = Arc<str>;

/// One ordered unit of a source, unique in the daemon for its lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeedId(pub u32);

/// A UUID, which is displayed in its hyphenated form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Uuid(pub u128);

impl Uuid {
    /// `bits` with the version and the variant of RFC 9562 written over six of them.
    pub fn new(version: u8, bits: u128) -> Uuid {
        Uuid(bits & !(0xf << 76 | 0x3 << 62) | u128::from(version) << 76 | 0x2 << 62)
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [b, c, d] = [80, 64, 48].map(|shift| (self.0 >> shift) as u16);
        let a = self.0 >> 96;
        let e = self.0 & 0xffff_ffff_ffff;
        write!(f, "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
    }
}

/// A topic by name. Numeric ids are reused by the server after a delete and are never kept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName {
    /// Stream name, 1 to 255 bytes.
    pub stream: Arc<str>,
    /// Topic name, 1 to 255 bytes.
    pub topic: Arc<str>,
}

impl TopicName {
    /// A topic name from its two parts.
    pub fn new(stream: &str, topic: &str) -> TopicName {
        TopicName { stream: stream.into(), topic: topic.into() }
    }

    /// Whether the names of the stream and of the topic are [numeric](is_numeric_name).
    pub(crate) fn are_numeric(&self) -> [bool; 2] {
        [is_numeric_name(&self.stream), is_numeric_name(&self.topic)]
    }
}

/// Whether Iggy's Rust and Python clients take this name for a numeric id. They do so for whatever
/// parses as a `u32`, which includes `+7` and `007`.
pub(crate) fn is_numeric_name(name: &str) -> bool {
    name.parse::<u32>().is_ok()
}

/// `{}` gives `stream/topic` as commands take it. `{:#}` is for people: see [`shown_topic`].
impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match f.alternate() {
            true => f.write_str(&shown_topic(&self.stream, &self.topic)),
            false => write!(f, "{}/{}", self.stream, self.topic),
        }
    }
}

/// `stream/topic` for people. A name that begins or ends with white space is quoted, and a line
/// break or an invisible character is escaped.
pub(crate) fn shown_topic(stream: &str, topic: &str) -> String {
    let shown = |name: &str| match name.trim().len() < name.len() {
        true => format!("\"{}\"", escape_unprintable(name)),
        false => escape_unprintable(name),
    };
    format!("{}/{}", shown(stream), shown(topic))
}

/// Whether a character commands a terminal, breaks the line, reorders the text or is invisible.
pub(crate) fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
}

/// `text` with those characters written as in a Rust literal.
pub(crate) fn escape_unprintable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_unprintable(c) {
            true => shown.extend(c.escape_default()),
            false => shown.push(c),
        }
    }
    shown
}

/// The way in which a mirror copies. Its JSON is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Direction {
    /// The keys of the clusters.
    pub from: String,
    pub to: String,
    /// Stream and topic on both sides, for each topic or pattern whose copy has another name.
    pub renamed: BTreeSet<[[String; 2]; 2]>,
}

impl Direction {
    pub fn reversed(&self) -> Direction {
        let renamed = self.renamed.iter().cloned().map(|[up, down]| [down, up]).collect();
        Direction { from: self.to.clone(), to: self.from.clone(), renamed }
    }

    pub fn encode(&self) -> Vec<u8> {
        (serde_json::to_string(self).expect("it consists of strings") + "\n").into_bytes()
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} to {}", self.from, self.to)
    }
}

/// A captured table under one of its names. A name can pass to another table, but the OID is
/// stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownTable {
    /// The table's OID.
    pub oid: u32,
    /// Schema, without quotes.
    pub schema: String,
    /// Table name, without quotes.
    pub name: String,
    /// The earliest LSN at which the table is known to have been captured, under any name.
    pub since: u64,
    /// Decides how the table's rows are handled under a name that is not configured.
    pub custody: CaptureStatus,
}

/// The capture status of a [`KnownTable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureStatus {
    /// The table is captured, and its rows must be delivered.
    Captured,
    /// The table is captured under another name, from this LSN on at the latest.
    Succeeded(u64),
    /// The capture stopped because the table has a name that is not configured.
    Disputed,
    /// An operator accepted the loss of the table after that stop.
    Released,
}

/// Identifies a message without its content. Messages with equal fingerprints count as the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// Message id as stored, 0 allowed.
    pub id: u128,
    /// Absolute origin timestamp, microseconds since the Unix epoch.
    pub origin_timestamp: u64,
    /// Payload length in bytes.
    pub payload_len: u32,
    /// User headers length in bytes.
    pub headers_len: u32,
    /// XXH3-64, seed 0, of payload followed by user headers.
    pub hash: u64,
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "id {:#x}, origin time {}, payload {} bytes, headers {} bytes, hash {:016x}",
            self.id,
            UnixMicros(self.origin_timestamp),
            self.payload_len,
            self.headers_len,
            self.hash
        )
    }
}

/// Upstream offsets that will never be copied: removed by retention before they were read, or
/// skipped by the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// First missing upstream offset.
    pub first: u64,
    /// Last missing upstream offset, inclusive.
    pub last: u64,
    /// When it was found, microseconds since the Unix epoch.
    pub found_at: u64,
}

impl Gap {
    /// How many offsets are missing.
    pub fn len(&self) -> u64 {
        self.last - self.first + 1
    }

    /// Always false, because a gap holds at least one offset. Clippy requires it beside `len`.
    pub fn is_empty(&self) -> bool {
        false
    }
}

/// Upstream offsets that are copied a second time, so consumers may see them twice. Either the
/// operator declared that the destination ends below them, or the destination no longer returns its
/// only message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repeat {
    /// First repeated upstream offset.
    pub first: u64,
    /// Last repeated upstream offset, inclusive.
    pub last: u64,
    /// When that was decided, microseconds since the Unix epoch.
    pub found_at: u64,
}

impl Repeat {
    /// How many offsets are repeated.
    pub fn len(&self) -> u64 {
        self.last - self.first + 1
    }

    /// Always false, because a repeat holds at least one offset. Clippy requires it beside `len`.
    pub fn is_empty(&self) -> bool {
        false
    }
}

/// From `from_upstream` on, destination offset = upstream offset + `delta`, until the next piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaPiece {
    /// First upstream offset this piece covers.
    pub from_upstream: u64,
    /// Signed distance destination − upstream, in offsets.
    pub delta: i64,
}

/// Consecutive messages that both sides hold, by the offset of the first on each side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shared {
    pub upstream: u64,
    pub downstream: u64,
    pub len: u64,
}

/// The most pieces in an [`OffsetMap`], equal to the number of gap records in a state file.
pub const MAX_PIECES: usize = 256;

/// The piecewise mapping between upstream and destination offsets of one feed.
///
/// Each piece skips offsets on one side. A smaller delta skips upstream offsets, a gap or a hole.
/// A greater delta skips a hole in the destination, and may begin at the same upstream offset as
/// the piece before it. Only the latest [`MAX_PIECES`] are kept (I5): older ones matter only for a
/// destination that lost everything after them, which then ends below the start of the copy.
///
/// A hole is *unshared* if it may hold messages that only the destination has, as an old primary
/// does after a failback. It is marked by an empty piece before it that changes no delta.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OffsetMap(Vec<DeltaPiece>);

impl OffsetMap {
    /// The mapping of a saved state.
    pub fn from_pieces(pieces: Vec<DeltaPiece>) -> OffsetMap {
        let mut map = OffsetMap(pieces);
        map.forget_oldest();
        map
    }

    /// A history that starts with upstream offset `upstream` at destination offset `downstream`.
    pub fn starting(upstream: u64, downstream: u64) -> OffsetMap {
        let delta = distance(upstream, downstream);
        OffsetMap(vec![DeltaPiece { from_upstream: upstream, delta }])
    }

    /// Adds a piece that maps offset `upstream` to offset `downstream`. It replaces any piece under
    /// which no message was copied, or of which no message remains.
    pub fn push(&mut self, upstream: u64, downstream: u64) {
        let piece = DeltaPiece { from_upstream: upstream, delta: distance(upstream, downstream) };
        let is_idle =
            |last: &DeltaPiece| target(last) >= downstream || last.from_upstream == upstream;
        let ends_unshared = |pieces: &[DeltaPiece]| {
            pieces.last_chunk().and_then(unshared).is_some_and(|only| only.end == downstream)
        };
        while self.0.last().is_some_and(is_idle) && !ends_unshared(&self.0) {
            self.0.pop();
        }
        if self.0.last() != Some(&piece) {
            self.push_skip(upstream, downstream);
        }
    }

    /// Adds a piece after all others, and replaces none.
    pub(crate) fn push_skip(&mut self, upstream: u64, downstream: u64) {
        self.0.push(DeltaPiece { from_upstream: upstream, delta: distance(upstream, downstream) });
        self.forget_oldest();
    }

    /// Upstream offset `upstream`, which lies above the start of the last piece, goes to
    /// `downstream`, after messages that only the destination has.
    pub(crate) fn push_unshared(&mut self, upstream: u64, downstream: u64) {
        self.0.push(DeltaPiece { from_upstream: upstream, delta: self.delta(upstream) });
        self.push_skip(upstream, downstream);
    }

    /// The map of a copy that is confirmed below destination offset `common_end`, and continues
    /// from upstream offset `position` at destination offset `end`. `None` if that is a step back.
    pub(crate) fn continued(&self, common_end: u64, position: u64, end: u64) -> Option<OffsetMap> {
        let kept = self.0.iter().take_while(|piece| target(piece) < common_end);
        let mut map = OffsetMap(kept.copied().collect());
        let next = common_end.checked_add_signed(map.0.last()?.delta.checked_neg()?)?;
        if end > common_end {
            map.push_unshared(next, end);
        }
        if position > next {
            map.push_skip(position, end);
        }
        (position >= next && end >= common_end).then_some(map)
    }

    /// The destination's unshared holes, ascending.
    pub(crate) fn unshared(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.windows(3).filter_map(|pieces| unshared(pieces.first_chunk()?))
    }

    /// Where the copies end in a destination that ends at `end`, before any unshared hole there.
    pub(crate) fn shared_end(&self, end: u64) -> u64 {
        self.unshared().find(|only| only.end == end).map_or(end, |only| only.start)
    }

    /// The messages that were copied from below upstream offset `position`, ascending.
    pub(crate) fn shared(&self, position: u64) -> impl Iterator<Item = Shared> {
        self.0.iter().enumerate().filter_map(move |(index, piece)| {
            let (upstream, downstream) = (piece.from_upstream, target(piece));
            let room = self.0.get(index + 1).map_or(u64::MAX, |next| {
                let here = next.from_upstream.saturating_sub(upstream);
                here.min(target(next).saturating_sub(downstream))
            });
            let len = room.min(position.saturating_sub(upstream));
            (len > 0).then_some(Shared { upstream, downstream, len })
        })
    }

    /// The destination has skipped offsets: upstream offset `upstream` went to `downstream`.
    pub(crate) fn push_hole(&mut self, upstream: u64, downstream: u64) {
        self.0.retain(|piece| piece.from_upstream <= upstream && target(piece) < downstream);
        self.push_skip(upstream, downstream);
    }

    /// The destination was cut back to `end`, so its holes above that are gone too.
    pub(crate) fn forget_holes(&mut self, end: u64) {
        let mut before = i64::MAX;
        let mut skipped = 0i64;
        self.0.retain_mut(|piece| {
            let step = piece.delta.saturating_sub(std::mem::replace(&mut before, piece.delta));
            let is_gone = step > 0 && target(piece) > end;
            skipped = skipped.saturating_add(if is_gone { step } else { 0 });
            piece.delta = piece.delta.saturating_sub(skipped);
            !is_gone
        });
    }

    /// The destination's holes, ascending.
    fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let steps = self.0.iter().zip(self.0.iter().skip(1));
        steps.filter(|(before, piece)| piece.delta > before.delta).map(|(before, piece)| {
            piece.from_upstream.saturating_add_signed(before.delta)..target(piece)
        })
    }

    /// How many destination offsets from `from` up to `to` lie in no hole.
    pub(crate) fn count(&self, from: u64, to: u64) -> u64 {
        let overlap = |hole: Range<u64>| hole.end.min(to).saturating_sub(hole.start.max(from));
        self.holes().map(overlap).fold(to.saturating_sub(from), u64::saturating_sub)
    }

    /// The destination offset that has `count` offsets outside of holes below it.
    pub(crate) fn nth(&self, count: u64) -> u64 {
        let pass = |at: u64, hole: Range<u64>| {
            if at < hole.start { at } else { at.saturating_add(hole.end - hole.start) }
        };
        self.holes().fold(count, pass)
    }

    fn forget_oldest(&mut self) {
        self.0.drain(..self.0.len().saturating_sub(MAX_PIECES));
    }

    /// Counts the offsets of `gap` that no earlier gap covers. Gaps can overlap when a destination
    /// loses its tail and then ends before a recorded gap.
    pub fn newly_missing(&self, gap: &Gap) -> u64 {
        let [from, to] = [gap.first, gap.last + 1].map(|offset| self.downstream(offset));
        from.zip(to).map_or(gap.len(), |(from, to)| self.count(from, to))
    }

    /// The pieces, ascending.
    pub fn pieces(&self) -> &[DeltaPiece] {
        &self.0
    }

    /// Destination offset of an upstream offset; `None` below the first piece and in a gap.
    pub fn downstream(&self, upstream: u64) -> Option<u64> {
        let index = self.0.iter().rposition(|piece| piece.from_upstream <= upstream)?;
        let there = upstream.checked_add_signed(self.0.get(index)?.delta)?;
        let next = self.0.get(index + 1).map_or(u64::MAX, target);
        (there < next).then_some(there)
    }

    /// The upstream offset that belongs at destination offset `downstream`; `None` below the first
    /// piece and within a hole. Where two pieces meet the later one applies, because its gap was
    /// saved before the next send.
    pub fn upstream(&self, downstream: u64) -> Option<u64> {
        if self.holes().any(|hole| hole.start < downstream && downstream < hole.end) {
            return None;
        }
        downstream.checked_add_signed(self.piece_of(downstream)?.delta.checked_neg()?)
    }

    /// The piece that the message at destination offset `downstream` was copied under.
    pub fn piece_of(&self, downstream: u64) -> Option<DeltaPiece> {
        self.0.iter().rev().find(|piece| target(piece) <= downstream).copied()
    }

    /// Delta at an upstream offset, 0 below the first piece.
    pub fn delta(&self, upstream: u64) -> i64 {
        self.0.iter().rev().find(|piece| piece.from_upstream <= upstream).map_or(0, |p| p.delta)
    }
}

/// Destination offset of a piece's first message.
pub fn target(piece: &DeltaPiece) -> u64 {
    piece.from_upstream.saturating_add_signed(piece.delta)
}

/// The hole before the last of three pieces, if the one in the middle marks it as unshared.
fn unshared([before, mark, piece]: &[DeltaPiece; 3]) -> Option<Range<u64>> {
    let is_mark = mark.delta == before.delta && mark.from_upstream == piece.from_upstream;
    is_mark.then(|| target(mark)..target(piece))
}

fn distance(upstream: u64, downstream: u64) -> i64 {
    // Offsets come from servers that count up from 0: a distance beyond i64 would need more than
    // 2^63 messages.
    i64::try_from(i128::from(downstream) - i128::from(upstream)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_map_both_ways_across_a_gap() {
        let mut map = OffsetMap::starting(0, 1000);
        map.push(300, 1100);
        assert_eq!(map.downstream(99), Some(1099));
        assert_eq!(map.downstream(300), Some(1100));
        assert_eq!(map.downstream(100), None, "a gap has no place downstream");
        assert_eq!(map.upstream(1099), Some(99));
        assert_eq!(map.upstream(1100), Some(300), "the later piece owns the seam");
        assert_eq!(map.upstream(1150), Some(350));
        assert_eq!(map.upstream(999), None);
        assert_eq!(map.delta(350), 800);
        let missing = |first, last| map.newly_missing(&Gap { first, last, found_at: 0 });
        assert_eq!((missing(90, 299), missing(90, 309), missing(310, 319)), (10, 20, 10));
    }

    #[test]
    fn offsets_map_both_ways_across_holes_on_both_sides() {
        let mut map = OffsetMap::starting(0, 0);
        map.push_hole(0, 100);
        map.push(50, 110);
        map.push_hole(50, 200);
        map.push(70, 205);
        let down = [0, 9, 10, 50, 55, 70].map(|offset| map.downstream(offset));
        assert_eq!(down, [Some(100), Some(109), None, Some(200), None, Some(205)]);
        let up = [0, 1, 100, 110, 111, 201].map(|offset| map.upstream(offset));
        assert_eq!(up, [Some(0), None, Some(0), Some(50), None, Some(51)]);
        assert_eq!((map.count(0, 207), map.count(105, 150)), (17, 5));
        assert_eq!([0, 9, 10, 16].map(|count| map.nth(count)), [100, 109, 200, 206]);
        map.forget_holes(105);
        assert_eq!([9, 50, 70].map(|offset| map.downstream(offset)), [109, 110, 115].map(Some));
        map.forget_holes(0);
        assert_eq!((map.downstream(0), map.pieces().len()), (Some(0), 3));
    }

    #[test]
    fn unshared_messages_survive_a_gap_or_a_hole_after_them_but_not_their_loss() {
        let map = OffsetMap::starting(0, 10).continued(30, 20, 35).unwrap();
        let only =
            |map: &OffsetMap| map.unshared().map(|it| (it.start, it.end)).collect::<Vec<_>>();
        assert_eq!([19, 20].map(|offset| map.downstream(offset)), [Some(29), Some(35)]);
        assert_eq!((map.shared_end(35), map.shared_end(36), map.count(10, 36)), (30, 36, 21));
        let mut gap = map.clone();
        let mut hole = map.clone();
        let mut lost = map.clone();
        gap.push(50, 35);
        assert_eq!((only(&gap), gap.downstream(50)), (vec![(30, 35)], Some(35)));
        gap.push(20, 35);
        assert_eq!(gap, map);
        hole.push_hole(20, 1000);
        assert_eq!((only(&hole), hole.downstream(20)), (vec![(30, 35)], Some(1000)));
        lost.forget_holes(30);
        assert_eq!((only(&lost), lost.downstream(20)), (vec![], Some(30)));
        assert_eq!(map.continued(30, 19, 35), None);
    }

    #[test]
    fn endless_gaps_keep_the_latest_pieces_alone() {
        let mut map = OffsetMap::starting(0, 0);
        let gaps = 10 * MAX_PIECES as u64;
        // Every tenth message survives.
        (1..=gaps).for_each(|gap| map.push(10 * gap, gap));
        assert_eq!(map.pieces().len(), MAX_PIECES);
        assert_eq!((map.downstream(10 * gaps), map.upstream(gaps)), (Some(gaps), Some(10 * gaps)));
        let oldest = gaps + 1 - MAX_PIECES as u64;
        assert_eq!(map.upstream(oldest), Some(10 * oldest));
        assert_eq!(map.upstream(oldest - 1), None);
        let long = (0..=gaps).map(|n| DeltaPiece { from_upstream: 10 * n, delta: -9 * n as i64 });
        assert_eq!(OffsetMap::from_pieces(long.collect()), map, "as read from a file");
    }

    #[test]
    fn a_piece_that_copied_nothing_is_replaced() {
        let mut map = OffsetMap::starting(0, 0);
        map.push(10, 5);
        map.push(20, 5);
        assert_eq!(map.pieces().len(), 2);
        assert_eq!(map.upstream(5), Some(20));
        let mut fresh = OffsetMap::starting(0, 0);
        fresh.push(7, 0);
        assert_eq!(fresh.pieces(), &[DeltaPiece { from_upstream: 7, delta: -7 }]);
    }
}
