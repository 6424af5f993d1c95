//! Recovers a lost position from the destination. The search is pure: polls come out and replies go
//! in.
//!
//! ```text
//! destination's end ─▶ its last messages ─▶ upstream's end ─▶ the whole upstream log ─▶ verdict
//!                  └───────── accept ────────────┴─▶ where both sides agree last ─▶ verdict
//! ```
//!
//! [`matching`] finds the destination's tail in the upstream log, and [`entry`] builds the state
//! entry. If the tail is not upstream, or the operator names the position, a saved offset map lets
//! [`fork`] find where the logs part and [`sift`] find the copied messages after that. Memory use
//! is one reply per side. An implausible reply (a jump, or a log without the messages it counts) is
//! requested again on a new connection. A jump that persists is a hole.
#![warn(clippy::disallowed_methods, reason = "the search is pure, unlike the command around it")]

pub(crate) mod agreement;
pub mod entry;
pub mod fork;
pub mod matching;
mod refusal;
pub(crate) mod reverse;
pub mod sift;

use self::fork::Fork;
use self::matching::{Matcher, Place};
pub use self::refusal::Refusal;
use self::sift::Sift;
use crate::batch::{Fingerprint, OffsetMap, target};
use crate::config::budget::OVERSIZE_PERMIT_BYTES;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Polled, Record, ServerError, Verify};
use crate::ingest::iggy::fingerprint::{end_of_last_poll, fingerprint};
use crate::ingest::iggy::holes::LastBelow;

/// The number of destination messages to search for upstream.
pub const TAIL_MESSAGES: u64 = 16;
/// With fewer equal messages than this, the operator must confirm the position.
pub const COMPARE_LEAST: u64 = 4;
/// Largest reply; a single message that is larger gets [`LARGEST_REPLY`].
const REPLY_LIMIT: u64 = 8 * 1024 * 1024;
/// Largest reply of all: one message.
pub const LARGEST_REPLY: u64 = OVERSIZE_PERMIT_BYTES;
/// Bytes a poll of the upstream log aims at.
const POLL_BYTES: u64 = 2 * 1024 * 1024;
/// Most messages of one poll.
const POLL_MOST: u64 = 65_536;
/// Messages of the first poll, when their size is not known.
const POLL_FIRST: u64 = 64;
/// The most attempts of a request without a usable reply.
const TRIES: u32 = 8;

/// The search for the position of one partition.
#[derive(Debug)]
pub struct Search {
    stage: SearchStage,
    accept: Option<u64>,
    /// The partition's message count on each side. An empty reply is not trusted if the count is
    /// above zero.
    counted: Counted,
    end: u64,
    tail: DestinationTail,
    below: LastBelow,
    upstream_end: u64,
    matcher: Matcher,
    /// The offset map that was saved for the partition.
    map: Option<OffsetMap>,
    fork: Fork,
    sift: Sift,
    /// The destination's message whose upstream counterpart is being polled.
    copy: Option<Fingerprint>,
    /// Next offset to read, on the side that is being read.
    cursor: u64,
    /// Where the upstream log and the destination begin, once that is known.
    first: Option<u64>,
    destination_first: Option<u64>,
    /// Offsets in upstream holes that the scan has passed and the map lacks.
    unmapped: u64,
    count: u64,
    wide: bool,
    /// Where a reply jumped from and to.
    jump: Option<(u64, u64)>,
    tries: u32,
}

/// The partition's message counts in the topics' metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counted {
    /// Upstream.
    pub upstream: u64,
    /// At the destination.
    pub destination: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchStage {
    End,
    Tail,
    UpstreamEnd,
    /// Searches for the message before a hole, or before an end that names a lost message.
    Below(Side),
    /// Where a log begins, which tells a hole from retention.
    First(Side),
    Scan,
    /// A message of the destination, to find the fork.
    Copy,
    /// That message's upstream counterpart.
    Original,
    /// Reads one side's messages after the fork.
    Sift(Side),
}

impl Search {
    /// Starts a search. `accept` is the operator's next upstream offset, and `map` is the saved
    /// mapping of the same two topics.
    pub fn new(accept: Option<u64>, counted: Counted, map: Option<OffsetMap>) -> Search {
        Search {
            stage: SearchStage::End,
            accept,
            counted,
            end: 0,
            tail: DestinationTail::default(),
            below: LastBelow::default(),
            upstream_end: 0,
            matcher: Matcher::new(Vec::new()),
            map,
            fork: Fork::default(),
            sift: Sift::default(),
            copy: None,
            cursor: 0,
            first: None,
            destination_first: None,
            unmapped: 0,
            count: TAIL_MESSAGES,
            wide: false,
            jump: None,
            tries: 0,
        }
    }

    /// The next poll.
    pub fn ask(&self) -> ReadRequest {
        let side = self.side();
        let limit = if self.wide { LARGEST_REPLY } else { REPLY_LIMIT };
        let (from, count) = match self.stage {
            SearchStage::End | SearchStage::UpstreamEnd => (PollFrom::Last, 1),
            SearchStage::Below(_) => (PollFrom::Offset(self.below.probe().unwrap_or(0)), 1),
            SearchStage::First(_) => (PollFrom::First, 1),
            // A second poll must confirm that a log begins above 0.
            SearchStage::Scan if self.cursor == 0 && self.jump.is_some() => {
                (PollFrom::First, self.count)
            }
            SearchStage::Tail | SearchStage::Scan | SearchStage::Sift(_) => {
                (PollFrom::Offset(self.cursor), self.count)
            }
            SearchStage::Copy | SearchStage::Original => (PollFrom::Offset(self.cursor), 1),
        };
        ReadRequest { side, from, count: u32::try_from(count).unwrap_or(u32::MAX), limit }
    }

    /// The progress through the upstream log, and its end.
    pub fn progress(&self) -> Option<(u64, u64)> {
        (self.stage == SearchStage::Scan).then_some((self.cursor, self.upstream_end))
    }

    /// Offsets that upstream has skipped below the place, as far as the saved map lacks them.
    pub(crate) fn unmapped(&self) -> u64 {
        self.unmapped
    }

    /// The destination offset after the last message that is equal where the saved map says,
    /// unless copies follow among other messages.
    pub(crate) fn common_end(&self) -> Option<u64> {
        let found = self.fork.found().filter(|_| self.sift.met == 0)?;
        Some(self.offset_of(found - 1) + 1)
    }

    /// Handles the reply to [`Search::ask`].
    pub fn polled(&mut self, polled: &Polled) -> Step {
        let records = match polled.scan(Verify::FramingOnly) {
            Ok(records) => records,
            Err(error) => return self.again(error.to_string()),
        };
        match self.stage {
            SearchStage::End => self.destination_end(polled, &records),
            SearchStage::Tail => self.destination_tail(&records),
            SearchStage::UpstreamEnd => self.upstream_end(polled, &records),
            SearchStage::Below(side) => self.probed(side, polled, &records),
            SearchStage::First(side) => self.began(side, &records),
            SearchStage::Scan => self.scanned(polled, &records),
            SearchStage::Copy | SearchStage::Original => self.one(&records),
            SearchStage::Sift(side) => self.sifted(side, polled, &records),
        }
    }

    /// Handles the failure of [`Search::ask`].
    pub fn failed(&mut self, failure: &Failure) -> Step {
        if let Failure::TooLarge { size } = failure {
            if self.wide {
                let why = format!("a message of {size} bytes, at most {LARGEST_REPLY} can be read");
                return self.no_answer(why);
            }
            self.wide = self.ask().count == 1;
            self.count = (self.count / 4).max(1);
            return Step::AskAgain(self.ask());
        }
        self.again(match failure {
            Failure::Refused(code) => ServerError { code: *code }.to_string(),
            Failure::TimedOut => "no answer within request_timeout".to_owned(),
            Failure::Malformed(why) => format!("an answer that does not decode: {why}"),
            Failure::Lost | Failure::TooLarge { .. } => "the connection was lost".to_owned(),
        })
    }

    fn side(&self) -> Side {
        match self.stage {
            SearchStage::End | SearchStage::Tail | SearchStage::Copy => Side::Destination,
            SearchStage::UpstreamEnd | SearchStage::Scan | SearchStage::Original => Side::Upstream,
            SearchStage::Sift(side) | SearchStage::Below(side) | SearchStage::First(side) => side,
        }
    }

    fn destination_end(&mut self, polled: &Polled, records: &[Record]) -> Step {
        self.end = end_of_last_poll(polled, records);
        if self.end == 0 && self.counted.destination > 0 {
            let counted = self.counted.destination;
            return self
                .again(format!("a poll returned no message, but the partition reports {counted}"));
        }
        if records.is_empty() && self.counted.destination > 0 {
            return self.search_below(Side::Destination, self.end);
        }
        if records.is_empty() && self.end > 0 {
            // Retention has left no tail to read.
            return self.enter(SearchStage::UpstreamEnd);
        }
        self.read_tail()
    }

    fn search_below(&mut self, side: Side, limit: u64) -> Step {
        self.below = LastBelow::new(limit, 0);
        self.enter(SearchStage::Below(side))
    }

    fn probed(&mut self, side: Side, polled: &Polled, records: &[Record]) -> Step {
        if polled.current_offset == 0 {
            return self.again("a log that was not empty before".to_owned());
        }
        if let Err(why) = self.below.handle_reply(records.first().map(Record::first_offset)) {
            return self.again(why);
        }
        match (side, self.below.end()) {
            _ if self.below.probe().is_some() => self.next(),
            (Side::Upstream, end) => {
                self.upstream_end = end.unwrap_or(self.upstream_end);
                self.read_upstream()
            }
            (Side::Destination, end) if self.tail.messages().is_empty() => {
                self.end = end.unwrap_or(self.end);
                self.read_tail()
            }
            (Side::Destination, Some(end)) => self.read_tail_before(end),
            (Side::Destination, None) => self.enter(SearchStage::UpstreamEnd),
        }
    }

    fn read_tail(&mut self) -> Step {
        if self.accept.is_some() {
            return self.enter(SearchStage::UpstreamEnd);
        }
        if self.end == 0 {
            return Step::Done(Verdict::Empty);
        }
        self.read_tail_before(self.end)
    }

    fn read_tail_before(&mut self, end: u64) -> Step {
        self.cursor = self.tail.begin_stretch(end);
        self.enter(SearchStage::Tail)
    }

    /// Collects the tail, which takes several replies if messages are large. Retention at the
    /// destination may have shortened it.
    fn destination_tail(&mut self, records: &[Record]) -> Step {
        let Some(cursor) = self.tail.read(self.cursor, records) else {
            let from = self.cursor;
            let end = self.end;
            return self.again(format!("no message from offset {from} on, the log ends at {end}"));
        };
        self.cursor = cursor;
        self.wide = false;
        match self.tail.wants_below() {
            _ if self.tail.is_reading() => self.next(),
            Some(first) => self.search_below(Side::Destination, first),
            None => self.enter(SearchStage::UpstreamEnd),
        }
    }

    fn upstream_end(&mut self, polled: &Polled, records: &[Record]) -> Step {
        self.upstream_end = end_of_last_poll(polled, records);
        if self.upstream_end == 0 && self.counted.upstream > 0 {
            let counted = self.counted.upstream;
            return self
                .again(format!("a poll returned no message, but the partition reports {counted}"));
        }
        if records.is_empty() && self.counted.upstream > 0 {
            return self.search_below(Side::Upstream, self.upstream_end);
        }
        if records.is_empty() && self.upstream_end > 0 && self.accept.is_none() {
            return Step::Done(Verdict::Refused(self.nowhere()));
        }
        self.read_upstream()
    }

    fn read_upstream(&mut self) -> Step {
        let upstream_end = self.upstream_end;
        match self.accept {
            Some(position) if position > upstream_end => {
                Step::Done(Verdict::Refused(Refusal::BehindEnd { position, upstream_end }))
            }
            Some(_) => self.find_fork(),
            None if self.tail.messages().is_empty() => Step::Done(Verdict::Refused(self.nowhere())),
            None => {
                let tail = self.tail.messages().iter().map(|(_, fingerprint)| *fingerprint);
                self.matcher = Matcher::new(tail.collect());
                self.cursor = 0;
                self.count = POLL_FIRST;
                if upstream_end == 0 {
                    return self.verdict();
                }
                self.enter(SearchStage::Scan)
            }
        }
    }

    fn scanned(&mut self, polled: &Polled, records: &[Record]) -> Step {
        let before = self.cursor;
        for record in records {
            let first = record.first_offset();
            if first > self.cursor && !self.is_hole(first) {
                return self.again(format!("a jump from offset {} to {first}", self.cursor));
            }
            for message in record.messages() {
                if message.offset < self.cursor {
                    continue;
                }
                self.first.get_or_insert(message.offset);
                match self.is_left_out(message.offset) {
                    true => self.matcher.hole(0),
                    false => self.matcher.message(message.offset, &fingerprint(&message)),
                }
                self.cursor = message.offset + 1;
            }
        }
        if self.cursor == before {
            let from = self.cursor;
            let end = self.upstream_end;
            return self.again(format!("no message from offset {from} on, the log ends at {end}"));
        }
        self.wide = false;
        self.adapt(polled);
        if self.cursor >= self.upstream_end || self.matcher.places().len() > 1 {
            return self.verdict();
        }
        self.next()
    }

    /// Whether the saved map says that the copy has skipped this upstream offset.
    fn is_left_out(&self, offset: u64) -> bool {
        let Some(map) = &self.map else { return false };
        let has_begun = map.pieces().first().is_some_and(|first| first.from_upstream <= offset);
        has_begun && map.downstream(offset).is_none()
    }

    /// Whether the log has a hole from the cursor to `first`. Two replies must agree on it.
    fn is_hole(&mut self, first: u64) -> bool {
        let jump = (self.cursor, first);
        if self.jump != Some(jump) {
            self.jump = Some(jump);
            return false;
        }
        self.jump = None;
        self.tries = 0;
        let is_mapped = self.map.as_ref().is_none_or(|map| map.downstream(self.cursor).is_none());
        if self.first.is_some() && !is_mapped && self.matcher.places().is_empty() {
            self.unmapped += first - self.cursor;
        }
        // All offsets below the start of a log are missing.
        let missing = if self.first.is_none() { u64::MAX } else { first - self.cursor };
        self.matcher.hole(missing);
        self.cursor = first;
        true
    }

    /// Sizes the next poll from this reply's messages, growing by at most a factor of two.
    fn adapt(&mut self, polled: &Polled) {
        let bytes = (polled.records.len() as u64).max(1);
        let fitting = POLL_BYTES * u64::from(polled.count.max(1)) / bytes;
        self.count = fitting.clamp(1, self.count.saturating_mul(2)).min(POLL_MOST);
    }

    /// The destination's tail is not upstream, or the operator has named the position.
    fn find_fork(&mut self) -> Step {
        if let Some(map) = &self.map {
            // The search counts offsets without the destination's holes.
            let first = map.pieces().first().map_or(self.end, target);
            self.fork = Fork::between(map.count(0, first), map.count(0, self.end));
        }
        self.compare_next()
    }

    /// The destination offset of a place in the search for the fork.
    fn offset_of(&self, place: u64) -> u64 {
        self.map.as_ref().map_or(place, |map| map.nth(place)).min(self.end)
    }

    fn compare_next(&mut self) -> Step {
        while let Some(at) = self.fork.at().map(|at| self.offset_of(at)) {
            if self.counterpart(at).is_some_and(|there| there < self.upstream_end) {
                self.cursor = at;
                return self.enter(SearchStage::Copy);
            }
            self.fork.saw(Some(false));
        }
        let at = self.offset_of(self.fork.parted());
        let Some(position) = self.counterpart(at) else { return self.conclude() };
        self.sift = Sift::new(at, position);
        self.sift_next()
    }

    fn sift_next(&mut self) -> Step {
        let Some((side, from)) = self.sift.wants(self.end, self.upstream_end) else {
            return self.conclude();
        };
        self.cursor = from;
        self.jump = None;
        self.enter(SearchStage::Sift(side))
    }

    /// Takes messages after the fork. The search ends if a side no longer has them.
    fn sifted(&mut self, side: Side, polled: &Polled, records: &[Record]) -> Step {
        let from = self.cursor;
        let end = if side == Side::Upstream { self.upstream_end } else { self.end };
        let Some(first) = records.first().map(Record::first_offset) else {
            return self.again(format!("no message from offset {from} on"));
        };
        if first > from && self.jump.replace((from, first)) == Some((from, first)) {
            if self.fork.found().is_none() {
                return self.conclude();
            }
            // Both sides have an older message, so this is a hole.
            self.sift.skip(side, first);
            return self.sift_next();
        }
        if first != from {
            return self.again(format!("a jump from offset {from} to {first}"));
        }
        let messages = records.iter().flat_map(Record::messages).zip(from..end);
        let unbroken = messages.take_while(|(message, offset)| message.offset == *offset);
        self.sift.read(side, unbroken.map(|(message, _)| fingerprint(&message)).collect());
        self.adapt(polled);
        self.sift_next()
    }

    fn conclude(&self) -> Step {
        let end = self.end;
        let at = self.offset_of(self.fork.parted());
        let Sift { position, met, .. } = &self.sift;
        let surplus = self.map.as_ref().map_or(0, |map| map.count(at, end));
        let agreed = (self.fork.found().is_some() || *met > 0).then_some(*position);
        if let Some(position) = self.accept {
            return Step::Done(Verdict::Accepted { end, position, agreed });
        }
        // A batch was copied after a hole. Continuing before it would copy it twice.
        let has_later = self.matcher.nearest().is_some_and(|near| {
            near.offset >= *position
                && self.tail.messages().get(near.index).is_some_and(|it| it.0 >= at)
        });
        Step::Done(Verdict::Refused(match (agreed.filter(|_| !has_later), *met) {
            (None, _) => self.nowhere(),
            (Some(position), 0) => Refusal::Forked { end, position, surplus },
            (Some(position), met) => Refusal::Mingled { end, at, position, met },
        }))
    }

    /// The upstream offset that corresponds to destination offset `at`.
    fn counterpart(&self, at: u64) -> Option<u64> {
        self.map.as_ref()?.upstream(at)
    }

    /// Takes one message of either side. A log returns a later one if it is gone.
    fn one(&mut self, records: &[Record]) -> Step {
        let Some(message) = records.iter().flat_map(Record::messages).next() else {
            return self.again(format!("no message from offset {} on", self.cursor));
        };
        let seen = (message.offset == self.cursor).then(|| fingerprint(&message));
        if self.stage == SearchStage::Copy && seen.is_some() {
            self.copy = seen;
            self.cursor = self.counterpart(self.cursor).unwrap_or(0);
            return self.enter(SearchStage::Original);
        }
        let side = self.side();
        let first = if side == Side::Upstream { self.first } else { self.destination_first };
        self.fork.saw(match (seen, first) {
            (Some(seen), _) => Some(Some(seen) == self.copy),
            (None, None) => return self.enter(SearchStage::First(side)),
            // A message that is missing above the start of its log was lost in a hole.
            (None, Some(first)) => (first < self.cursor).then_some(false),
        });
        self.compare_next()
    }

    fn began(&mut self, side: Side, records: &[Record]) -> Step {
        let first = records.first().map(Record::first_offset);
        match side {
            _ if first.is_none() => return self.again("no first message".to_owned()),
            Side::Upstream => self.first = first,
            Side::Destination => self.destination_first = first,
        }
        self.compare_next()
    }

    fn nowhere(&self) -> Refusal {
        Refusal::Nowhere {
            end: self.end,
            tail: self.tail.messages().len() as u64,
            first: self.first.unwrap_or(self.upstream_end),
            upstream_end: self.upstream_end,
            nearest: self.matcher.nearest(),
        }
    }

    fn verdict(&mut self) -> Step {
        let end = self.end;
        let tail = self.tail.messages().len() as u64;
        let last = self.tail.messages().last().map(|(_, fingerprint)| *fingerprint);
        let refusal = match (self.matcher.places(), last) {
            ([first, second, ..], _) => Refusal::TwoPlaces { end, first: *first, second: *second },
            ([place], _) if place.compared < COMPARE_LEAST => {
                Refusal::TooFew { end, place: *place }
            }
            ([place], Some(last)) => {
                let from = place.from.max((place.offset + 1).saturating_sub(self.tail.unbroken()));
                let place = Place { from, ..*place };
                return Step::Done(Verdict::Found { end, place, tail, last });
            }
            // A match of the destination's last messages is better evidence than the fork.
            _ if self.matcher.nearest().is_some_and(|near| near.index as u64 + 1 == tail) => {
                self.nowhere()
            }
            _ => return self.find_fork(),
        };
        Step::Done(Verdict::Refused(refusal))
    }

    fn enter(&mut self, stage: SearchStage) -> Step {
        self.stage = stage;
        self.wide = false;
        self.next()
    }

    fn next(&mut self) -> Step {
        self.tries = 0;
        Step::Ask(self.ask())
    }

    /// Repeats a request whose reply cannot be used, and in the end gives up with `why`.
    pub(crate) fn again(&mut self, why: String) -> Step {
        self.tries += 1;
        if self.tries > TRIES {
            return self.no_answer(why);
        }
        Step::AskAgain(self.ask())
    }

    fn no_answer(&self, why: String) -> Step {
        if let (
            Some(position),
            SearchStage::Copy
            | SearchStage::Original
            | SearchStage::First(_)
            | SearchStage::Sift(_),
        ) = (self.accept, self.stage)
        {
            // The comparison only affects the gap and repeat records, so the position is still
            // accepted.
            return Step::Done(Verdict::Accepted { end: self.end, position, agreed: None });
        }
        Step::Done(Verdict::Refused(Refusal::NoAnswer { side: self.side(), why }))
    }
}

/// Which cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Where messages were copied from.
    Upstream,
    /// Where they were copied to.
    Destination,
}

/// A poll of the partition on one side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    /// Which side.
    pub side: Side,
    /// Where to start.
    pub from: PollFrom,
    /// How many messages.
    pub count: u32,
    /// Largest reply, bytes.
    pub limit: u64,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send this poll.
    Ask(ReadRequest),
    /// Send this poll after a pause, on a new connection.
    AskAgain(ReadRequest),
    /// Finished.
    Done(Verdict),
}

/// The result of the search.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// The destination holds no message and never did.
    Empty,
    /// The destination's last messages occur at exactly one place upstream.
    Found {
        /// Where the destination ends.
        end: u64,
        /// The place.
        place: Place,
        /// Messages of the tail.
        tail: u64,
        /// The destination's last message.
        last: Fingerprint,
    },
    /// The operator's position, checked against the end offsets of both logs.
    Accepted {
        /// Where the destination ends.
        end: u64,
        /// Next upstream offset to copy.
        position: u64,
        /// The upstream offset up to which the destination holds the copy, if that could be seen.
        agreed: Option<u64>,
    },
    /// No position can be derived from the two logs.
    Refused(Refusal),
}

#[derive(Debug, Default)]
struct DestinationTail {
    /// Offsets and fingerprints, ascending.
    messages: Vec<(u64, Fingerprint)>,
    /// The consecutive messages that were read of the current stretch.
    stretch: Vec<(u64, Fingerprint)>,
    stretch_end: u64,
}

impl DestinationTail {
    pub fn messages(&self) -> &[(u64, Fingerprint)] {
        &self.messages
    }

    /// The next stretch ends at `end`. Returns the offset to read from.
    pub fn begin_stretch(&mut self, end: u64) -> u64 {
        self.stretch_end = end;
        end.saturating_sub(TAIL_MESSAGES - self.messages.len() as u64)
    }

    /// Takes the reply to a poll at `from`. Returns the next offset, unless nothing was of use.
    pub fn read(&mut self, from: u64, records: &[Record]) -> Option<u64> {
        let mut next = from;
        for message in records.iter().flat_map(Record::messages) {
            if (next..self.stretch_end).contains(&message.offset) {
                if message.offset > next {
                    self.stretch.clear();
                }
                self.stretch.push((message.offset, fingerprint(&message)));
                next = message.offset + 1;
            }
        }
        if next == self.stretch_end {
            self.messages.splice(..0, self.stretch.drain(..));
        }
        (next > from).then_some(next)
    }

    pub fn is_reading(&self) -> bool {
        !self.stretch.is_empty()
    }

    /// The first offset, if the tail is short and there may be messages below it.
    pub fn wants_below(&self) -> Option<u64> {
        let (first, _) = *self.messages.first()?;
        (first > 0 && (self.messages.len() as u64) < TAIL_MESSAGES).then_some(first)
    }

    /// How many messages follow the last hole.
    pub fn unbroken(&self) -> u64 {
        let last = self.messages.chunk_by(|one, next| one.0 + 1 == next.0).next_back();
        last.map_or(0, |stretch| stretch.len() as u64)
    }
}

#[cfg(test)]
mod tests;
