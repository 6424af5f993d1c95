//! Decides when the watched topics of one stream are checked, and with which requests.
//!
//! The checks are made in *rounds*. A round sends its requests together, and the next one begins a
//! pause after the last reply, so a slow link or server gets fewer requests. A *full* round covers
//! every watched topic. The others cover only the topics that are active.
//!
//! | the stream | has a full round |
//! |---|---|
//! | is busy: recent full rounds have found changes | after each pause |
//! | is quiet, and a summary covers it | when the summary changes, and every [`IdlePace::poll`] |
//! | is quiet, and no summary covers it | every `idle_interval` |

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::topic::{TopicChange, WatchedTopic};
use super::{StreamSummary, UNSUITABLE_RETRY_DELAY, WatchFailure, WatchRequest, WatcherOutputs};
use crate::batch::TopicName;
use crate::config::IdlePace;
use crate::iggy_wire::decode::StreamTotals;
use crate::iggy_wire::{ServerError, TopicInfo};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The bytes that one topic takes in a listing, as measured on a server of version 0.9.
const LISTED_TOPIC_BYTES: u64 = 335;
/// The bytes of a lookup and its reply, for a topic with few partitions.
const LOOKUP_BYTES: u64 = 1_100;
/// A listing must replace more than this many lookups, because the stream may turn out to have far
/// more topics than are watched.
const MAX_LOOKUPS_BEFORE_LISTING: u64 = 4;
/// The smallest reply limit of a listing, which is enough for about 3,000 topics.
const MIN_LISTING_REPLY_BYTES: u64 = 1 << 20;
/// The topics of a stream with a longer listing are looked up one by one.
const MAX_LISTING_REPLY_BYTES: u64 = 4 << 20;
/// After a listing has failed, the topics are looked up one by one for this long.
const FAILED_LISTING_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The pause is repeated for every this many topics of a round, which cost the server as much more.
const TOPICS_PER_PAUSE: usize = 256;
/// Listing this many topics costs a 0.9 server as much CPU time as one lookup.
const LISTED_TOPICS_PER_LOOKUP: u32 = 16;

/// The pause is shortened only as far as each change that is found costs this many lookups.
const LOOKUPS_PER_CHANGE: u32 = 4;

/// A round that finds a change keeps the stream busy for this many further rounds.
const BUSY_ROUNDS_PER_CHANGE: u8 = 2;
/// A stream counts as quiet after at most this many rounds without a change.
const MAX_BUSY_ROUNDS: u8 = 8;
/// The value of [`WatchedStream::changed_rounds`] at the end of a burst: 14 rounds with a change,
/// and then two without. A distant stream is then quiet at once, which saves 5 s of listings.
const END_OF_BURST: u16 = 0b1111_1111_1111_1100;

/// How much the estimate of the round trip can rise with one lookup. A server that is busy for a
/// moment must not seem distant.
const ROUND_TRIP_CREEP: Duration = Duration::from_micros(20);

/// A round whose replies have not all arrived.
#[derive(Debug)]
struct Round {
    began_at: Millis,
    topic_count: usize,
    awaited_replies: usize,
    is_full: bool,
    /// Whether the round was requested because of a change that it may be too early to find.
    was_requested: bool,
    changed_topics: u32,
    has_failed: bool,
    /// The sums over the round's listing. The stream's creation time is not known.
    listed: Option<StreamTotals>,
}

#[derive(Debug, Default)]
pub(super) struct WatchedStream {
    name: Arc<str>,
    pace: IdlePace,
    pub topics: BTreeMap<Arc<str>, WatchedTopic>,
    round: Option<Round>,
    /// The end of the pause after the latest round.
    paused_until: Millis,
    full_round_at: Millis,
    /// Whether the latest full round has left the stream to the summaries.
    is_left_to_summary: bool,
    is_full_round_requested: bool,
    has_active_topics: bool,
    /// The number of further full rounds that follow each other without waiting for a summary.
    busy_rounds: u8,
    /// One bit for each of the latest rounds, which is set if that round has found a change.
    changed_rounds: u16,
    /// When a round has last found a change, or has had a new topic.
    changed_at: Millis,
    /// The size of the longest listing so far, which includes the topics that are not watched.
    listing_bytes: u64,
    no_listing_until: Millis,
    /// The shortest time that a recent request has taken.
    round_trip: Duration,
    /// The latest time at which a summary has shown that the stream is unchanged.
    unchanged_at: Option<Millis>,
}

impl WatchedStream {
    pub fn new(name: Arc<str>, pace: IdlePace) -> WatchedStream {
        WatchedStream { name, pace, round_trip: Duration::MAX, ..WatchedStream::default() }
    }

    pub fn watch(&mut self, name: &TopicName) {
        if !self.topics.contains_key(&name.topic) {
            self.topics.insert(name.topic.clone(), WatchedTopic::new(name.clone()));
            self.unchanged_at = None;
            // The topic may be busy, as after a takeover, which only a second round can show.
            self.request_full_round();
        }
    }

    pub fn is_busy(&self) -> bool {
        self.busy_rounds > 0
    }

    pub fn request_full_round(&mut self) {
        self.is_full_round_requested = true;
    }

    /// Records that a summary which was requested at `asked_at` equals the one before it.
    pub fn handle_unchanged(&mut self, asked_at: Millis) {
        let is_checked = self.is_left_to_summary
            && !self.is_full_round_requested
            && !self.round.as_ref().is_some_and(|round| round.is_full);
        if is_checked && self.topics.values().all(WatchedTopic::is_reported) {
            self.unchanged_at = Some(asked_at);
        }
    }

    /// For each topic, the time up to which its changes have been reported.
    pub fn seen_times(&self) -> impl Iterator<Item = (&TopicName, Option<Millis>)> {
        self.topics.values().map(|topic| (&topic.name, topic.seen_at.max(self.unchanged_at)))
    }

    /// When the next round is due, which is never while one is in progress.
    pub fn next_round_at(&self) -> Millis {
        match self.round {
            Some(_) => Millis::NEVER,
            None if self.is_full_round_requested || self.has_active_topics => self.paused_until,
            None => self.full_round_at.max(self.paused_until),
        }
    }

    /// Queues the requests of a round. Returns false if no topic is wanted any more.
    pub fn begin_round(
        &mut self,
        now: Millis,
        mut is_wanted: impl FnMut(&TopicName) -> bool,
        outputs: &mut WatcherOutputs,
    ) -> bool {
        self.topics.retain(|_, topic| topic.awaits_first_lookup() || is_wanted(&topic.name));
        if self.topics.values().any(WatchedTopic::is_new) {
            // This keeps the pause before the second round short.
            self.changed_at = now;
        }
        let is_full = self.is_full_round_requested || now >= self.full_round_at;
        let is_due = |topic: &WatchedTopic| is_full || topic.is_active(now);
        let due = || self.topics.values().filter(|topic| is_due(topic));
        let topic_count = due().count();
        let listable = due().filter(|it| !it.is_hot()).count();
        let lists = now >= self.no_listing_until && self.is_listing_cheaper(listable as u64);
        let mut awaited_replies = usize::from(lists);
        if lists {
            let max_reply_bytes =
                (2 * self.listing_bytes).clamp(MIN_LISTING_REPLY_BYTES, MAX_LISTING_REPLY_BYTES);
            let stream = self.name.clone();
            outputs.requests.push_back(WatchRequest::Listing { stream, max_reply_bytes });
        }
        for topic in self.topics.values_mut().filter(|it| !lists && is_due(it)) {
            topic.look_up_in_round(now, outputs);
            awaited_replies += 1;
        }
        self.has_active_topics = false;
        self.round = (awaited_replies > 0).then(|| Round {
            began_at: now,
            topic_count: if lists { self.topics.len() } else { topic_count },
            awaited_replies,
            is_full: is_full || lists,
            was_requested: std::mem::take(&mut self.is_full_round_requested),
            changed_topics: 0,
            has_failed: false,
            listed: None,
        });
        !self.topics.is_empty()
    }

    fn is_listing_cheaper(&self, lookups: u64) -> bool {
        let listing = self.listing_bytes.max(self.topics.len() as u64 * LISTED_TOPIC_BYTES);
        lookups > MAX_LOOKUPS_BEFORE_LISTING && listing < lookups * LOOKUP_BYTES
    }

    pub fn handle_listing(
        &mut self,
        now: Millis,
        listed: Result<Vec<TopicInfo>, WatchFailure>,
        outputs: &mut WatcherOutputs,
    ) {
        if let Some(round) = self.round.as_ref().filter(|_| listed.is_ok()) {
            self.round_trip = self.round_trip.min(now.since(round.began_at));
        }
        let is_distant = self.is_distant();
        let Some(round) = &mut self.round else { return };
        round.awaited_replies -= 1;
        let retry_delay = match listed {
            Ok(listed) => {
                let bytes = listed.len() as u64 * LISTED_TOPIC_BYTES;
                self.listing_bytes = self.listing_bytes.max(bytes);
                round.listed = Some(totals_of(&listed));
                let by_name: HashMap<&str, &TopicInfo> =
                    listed.iter().map(|info| (info.name.as_str(), info)).collect();
                for (name, topic) in &mut self.topics {
                    let entry = by_name.get(&**name).copied();
                    let has_changed =
                        topic.handle_listed(round.began_at..now, entry, is_distant, outputs);
                    round.changed_topics += u32::from(has_changed);
                }
                return;
            }
            Err(WatchFailure::Lost) => return round.has_failed = true,
            Err(WatchFailure::TooLarge { size }) if u64::from(size) <= MAX_LISTING_REPLY_BYTES => {
                self.listing_bytes = size.into();
                Duration::ZERO
            }
            // A user who may read a topic may not be allowed to list its stream.
            Err(
                WatchFailure::TooLarge { .. } | WatchFailure::Refused(ServerError::UNAUTHORIZED),
            ) => UNSUITABLE_RETRY_DELAY,
            Err(_) => FAILED_LISTING_RETRY_DELAY,
        };
        self.no_listing_until = now + retry_delay;
        for topic in self.topics.values_mut() {
            round.awaited_replies += usize::from(topic.look_up_in_round(now, outputs));
        }
    }

    pub fn handle_lookup(
        &mut self,
        now: Millis,
        name: &TopicName,
        found: Result<Option<TopicInfo>, WatchFailure>,
        outputs: &mut WatcherOutputs,
    ) {
        let Some(topic) = self.topics.get_mut(&name.topic) else { return };
        let Some(lookup) = topic.end_lookup() else { return };
        let has_failed = found.is_err();
        let mut has_changed = false;
        match found {
            Ok(info) => {
                // The estimate creeps upwards, so that it follows a route that has become longer.
                let crept = self.round_trip.saturating_add(ROUND_TRIP_CREEP);
                self.round_trip = crept.min(now.since(lookup.asked_at));
                has_changed = topic.handle_found(now, lookup, info, outputs);
            }
            Err(WatchFailure::Lost) => {}
            // The feeds poll instead, and report the failure if it concerns them too.
            Err(_) => outputs.changes.push(TopicChange::unknown(name.clone())),
        }
        self.has_active_topics |= !has_failed && topic.is_active(now);
        match self.round.as_mut().filter(|_| lookup.is_in_round) {
            Some(round) => {
                round.awaited_replies -= 1;
                round.changed_topics += u32::from(has_changed);
                round.has_failed |= has_failed;
            }
            None => self.is_full_round_requested |= has_failed,
        }
    }

    /// Schedules the next round if the current one has all its replies.
    pub fn end_round_if_answered(&mut self, now: Millis, mut summary: Option<&mut StreamSummary>) {
        let Some(round) = self.round.take_if(|round| round.awaited_replies == 0) else { return };
        self.paused_until = self.end_of_pause(now, &round);
        let has_found_change = round.changed_topics > 0;
        if has_found_change {
            self.changed_at = now;
        }
        self.changed_rounds = (self.changed_rounds << 1) | u16::from(has_found_change);
        let summarized = summary.as_mut().and_then(|summary| summary.get_mut(&self.name));
        if let (END_OF_BURST, Some(listed), Some(totals)) =
            (self.changed_rounds, round.listed, summarized)
            && self.is_distant()
        {
            // The summary dates from before the burst. The next one is compared with the listing.
            *totals = StreamTotals { created_at: totals.created_at, ..listed };
            self.topics.values_mut().for_each(WatchedTopic::end_activity);
            self.busy_rounds = 0;
        }
        self.has_active_topics = self.topics.values().any(|topic| topic.is_active(now));
        if round.is_full {
            self.busy_rounds = match has_found_change {
                true => MAX_BUSY_ROUNDS.min(self.busy_rounds + BUSY_ROUNDS_PER_CHANGE),
                false => self.busy_rounds.saturating_sub(1).max(round.was_requested.into()),
            };
            let is_quiet = !self.is_busy() && !round.has_failed;
            self.is_left_to_summary = is_quiet && summary.is_some();
            self.full_round_at = match (is_quiet, summary.is_some()) {
                (false, _) => now,
                // A summary does not show a new partition, a changed option or a new name.
                (true, true) => round.began_at + self.pace.poll(),
                (true, false) => round.began_at + self.pace.interval(),
            };
        }
    }

    fn is_distant(&self) -> bool {
        self.round_trip >= LONG_PATH
    }

    /// When the round after this one may begin. It follows the sooner, the more often the stream
    /// changes and the less a round costs. On a long path it waits for a round trip, because a
    /// message needs one and a half anyway, and more rounds would mostly add traffic.
    fn end_of_pause(&self, now: Millis, round: &Round) -> Millis {
        if round.has_failed {
            return now + self.pace.interval();
        }
        let usual = self.pace.watch_pause();
        let pauses = u32::try_from(1 + round.topic_count / TOPICS_PER_PAUSE).unwrap_or(u32::MAX);
        let longest = self.round_trip.clamp(usual, usual * 6 / 5) * pauses;
        let longest = longest.min(self.pace.longest_watch_pause());

        let lookups = match round.listed {
            Some(listed) => 1 + listed.topics / LISTED_TOPICS_PER_LOOKUP,
            None => u32::try_from(round.topic_count).unwrap_or(u32::MAX),
        };
        let time_per_change = now.since(self.changed_at) / round.changed_topics.max(1);
        let pause = (time_per_change.saturating_mul(lookups) / LOOKUPS_PER_CHANGE).min(longest);
        if self.is_distant() {
            return now + pause.max(self.round_trip.saturating_mul(pauses)).min(longest);
        }
        // All streams use the same ticks, so that the server wakes up once for their requests.
        let earliest = (round.began_at + pause).max(now + now.since(round.began_at) / 2);
        let tick = self.pace.watch_tick().as_millis() as u64;
        Millis(earliest.0.max(now.0 + 1).next_multiple_of(tick))
    }
}

/// What a summary would show of a stream with these topics, apart from its creation time.
pub(crate) fn totals_of(topics: &[TopicInfo]) -> StreamTotals {
    StreamTotals {
        created_at: 0,
        topics: u32::try_from(topics.len()).unwrap_or(u32::MAX),
        messages: topics.iter().map(|it| it.messages_count).fold(0, u64::saturating_add),
        bytes: topics.iter().map(|it| it.size).fold(0, u64::saturating_add),
    }
}
