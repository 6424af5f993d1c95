//! Lists the upstream topics that a selection matches. The streams are listed side by side.
//!
//! A stream that a pattern names literally is listed in every pass. Other streams are listed when
//! the list of streams shows that their number of topics has changed. A rename, or a deletion
//! together with a creation, does not change that number, so each pass also lists a few streams
//! that look unchanged. A new connection may lead to another server, so every stream is listed
//! again on it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join;

use super::server_run::ServerRun;
use super::shared::SharedListings;
use crate::batch::TopicName;
use crate::config::selection::{Selection, TopicPattern};
use crate::iggy_client::admin::{AdminError, AdminErrorCause, ClusterAdmin, each_side_by_side};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, ServerError, StreamInfo, TopicInfo};
use crate::statefile::departures::SeenTopics;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// How many of the streams that look unchanged one pass lists, those with the oldest list first.
const UNCHANGED_PER_PASS: usize = 16;

/// Why a request of the listing has failed.
pub(crate) type ListingProblem = (Reason, String);

/// What is known of upstream's topics.
#[derive(Clone, Default)]
pub(crate) struct TopicListing {
    pub(super) selection: Selection,
    streams: BTreeMap<Arc<str>, ListedStream>,
    pass: u64,
    /// The connection on which the latest pass has listed the streams, if it has.
    streams_listed_on: Option<Option<u64>>,
    server: Option<ServerRun>,
    /// The topics of the streams that the next pass need not list.
    listed: BTreeMap<Arc<str>, Vec<TopicInfo>>,
    pub(super) shared: Rc<SharedListings>,
    /// The tick of the current pass, if it may use the `shared` lists.
    pub(super) tick: Option<Millis>,
    /// What upstream has refused to list in the current pass.
    pub(super) problems: Vec<ListingProblem>,
    /// The grant whose lack is the first of `problems`.
    pub(super) missing_grant: Option<String>,
    /// The entries of `exclude` that have not matched anything yet.
    pub(super) unmatched_exclusions: Vec<TopicPattern>,
}

/// A listing after a pass.
pub(crate) struct ListingResult {
    pub(super) listing: TopicListing,
    /// Why the pass is incomplete and has to be repeated.
    pub(super) failure: Option<ListingProblem>,
}

/// What a listing shows of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListedTopic {
    pub created_at: u64,
    pub partitions: u32,
}

impl ListedTopic {
    pub fn of(info: &TopicInfo) -> ListedTopic {
        ListedTopic { created_at: info.created_at, partitions: info.partitions_count }
    }
}

#[derive(Clone, Default)]
struct ListedStream {
    created_at: u64,
    /// The number of all its topics. `None` if it has to be listed.
    count: Option<usize>,
    matching: BTreeMap<TopicName, ListedTopic>,
    /// The latest creation time of any of its topics.
    newest: u64,
    listed_in: u64,
    /// The connection on which it was listed.
    connection: Option<u64>,
}

impl TopicListing {
    pub fn new(selection: Selection) -> TopicListing {
        let unmatched_exclusions = selection.exclude.clone();
        TopicListing { selection, unmatched_exclusions, ..TopicListing::default() }
    }

    /// Lets the next pass use these topics instead of listing their stream.
    pub fn use_listed(&mut self, stream: Arc<str>, topics: Vec<TopicInfo>) {
        self.listed.insert(stream, topics);
    }

    /// Makes one pass. What an incomplete one has learned is kept.
    pub async fn refresh(mut self, upstream: &impl ClusterAdmin) -> ListingResult {
        self.pass += 1;
        self.problems.clear();
        self.missing_grant = None;
        let failure = self.list(upstream).await.err();
        ListingResult { listing: self, failure }
    }

    /// The same, and identifies the server once for each connection. `unique` is a random number.
    pub async fn refresh_and_identify(
        self,
        upstream: &impl ClusterAdmin,
        unique: u64,
    ) -> ListingResult {
        let known = self.server.filter(|it| Some(it.connection) == upstream.connection());
        let identify = async {
            if known.is_some() { known } else { ServerRun::identify(upstream, unique).await }
        };
        let (mut result, server) = join(self.refresh(upstream), identify).await;
        result.listing.server = server;
        result
    }

    /// The matching topics, if one identified server has shown all of them.
    pub(super) fn seen_topics(&self) -> Option<SeenTopics> {
        let server = self.server.filter(|_| self.problems.is_empty())?;
        let connections = self.streams.values().map(|stream| stream.connection);
        let mut connections = connections.chain(self.streams_listed_on);
        let topics = self.streams.values().flat_map(|stream| stream.matching.values());
        connections
            .all(|connection| connection == Some(server.connection))
            .then(|| SeenTopics::new(server.id, topics.map(|topic| topic.created_at)))
    }

    /// The connection to the identified server.
    pub(super) fn connection(&self) -> Option<u64> {
        self.server.map(|server| server.connection)
    }

    async fn list(&mut self, upstream: &impl ClusterAdmin) -> Result<(), ListingProblem> {
        let unexpected = || AdminError::unexpected_reply(upstream.key());
        let listed = std::mem::take(&mut self.listed);
        let mut due: Vec<Arc<str>> =
            named_streams(&self.selection).into_iter().map(Arc::from).collect();
        if self.selection.patterns.iter().any(|include| include.pattern.stream.literal().is_none())
        {
            let answer = self.shared.list(upstream, self.tick, None).await;
            match answer {
                Ok(Reply::Streams(streams)) => {
                    due.extend(self.handle_streams(&streams, upstream.connection()));
                }
                other => self.handle_failure(None, &other.err().unwrap_or_else(unexpected))?,
            }
        }
        let lists = each_side_by_side(&due, async |stream| {
            let connection = self.streams.get(stream).and_then(|it| it.connection);
            if let Some(topics) = listed.get(stream).filter(|_| connection == upstream.connection())
            {
                return Ok((topics.clone(), connection));
            }
            match self.shared.list(upstream, self.tick, Some(stream.clone())).await? {
                Reply::Topics(topics) => Ok((topics, upstream.connection())),
                _ => Err(unexpected()),
            }
        });
        let lists = lists.await;
        let mut outcome = Ok(());
        for (stream, list) in due.iter().zip(lists) {
            match list {
                Ok((topics, connection)) => self.handle_topics(stream, &topics, connection),
                Err(error) => outcome = outcome.and(self.handle_failure(Some(stream), &error)),
            }
        }
        outcome
    }

    /// The matching topics, by stream.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.streams.values().flat_map(|stream| stream.matching.keys())
    }

    pub fn shows(&self, topic: &TopicName) -> bool {
        self.get(topic).is_some()
    }

    pub fn get(&self, topic: &TopicName) -> Option<ListedTopic> {
        self.streams.get(&topic.stream)?.matching.get(topic).copied()
    }

    /// Makes the next pass list this stream, even if it looks unchanged.
    pub(super) fn mark_changed(&mut self, stream: &str) {
        if let Some(stream) = self.streams.get_mut(stream) {
            stream.count = None;
        }
    }

    /// The latest creation time of a topic in the listed streams, or 0.
    pub fn newest(&self) -> u64 {
        self.streams.values().map(|stream| stream.newest).max().unwrap_or(0)
    }

    /// Whether the list of streams has shown a matching one without topics.
    pub fn has_empty_streams(&self) -> bool {
        self.streams.values().any(|it| it.created_at != 0 && it.count == Some(0))
    }

    /// Returns the streams to list in this pass, besides those that are named literally.
    fn handle_streams(&mut self, shown: &[StreamInfo], connection: Option<u64>) -> Vec<Arc<str>> {
        self.streams_listed_on = Some(connection);
        let named = named_streams(&self.selection);
        let mut before = std::mem::take(&mut self.streams);
        self.streams.extend(named.iter().filter_map(|name| before.remove_entry(*name)));
        let mut due = Vec::new();
        let mut unchanged = Vec::new();
        for info in shown {
            self.unmatched_exclusions.retain(|it| !excludes_stream(it, &info.name));
            if named.contains(&*info.name) || !may_match(&self.selection, &info.name) {
                continue;
            }
            let name: Arc<str> = info.name.as_str().into();
            let mut stream = before.remove(&name).unwrap_or_default();
            if (stream.created_at, stream.count) == (info.created_at, Some(info.topics as usize))
                && stream.connection == connection
            {
                unchanged.push((stream.listed_in, name.clone()));
            } else {
                stream.created_at = info.created_at;
                stream.count = None;
                due.push(name.clone());
            }
            self.streams.insert(name, stream);
        }
        unchanged.sort_unstable();
        let oldest = unchanged.into_iter().take(UNCHANGED_PER_PASS);
        due.extend(oldest.map(|(_, stream)| stream));
        due
    }

    fn handle_topics(&mut self, name: &Arc<str>, topics: &[TopicInfo], connection: Option<u64>) {
        let stream = self.streams.entry(name.clone()).or_default();
        let full =
            |it: &TopicInfo| TopicName { stream: name.clone(), topic: it.name.as_str().into() };
        let all = topics.iter().map(|it| (full(it), ListedTopic::of(it)));
        stream.matching = all.filter(|(name, _)| self.selection.matching(name).is_some()).collect();
        self.unmatched_exclusions.retain(|it| !topics.iter().any(|topic| it.matches(&full(topic))));
        stream.newest = topics.iter().map(|it| it.created_at).max().unwrap_or(0);
        stream.count = Some(topics.len());
        stream.listed_in = self.pass;
        stream.connection = connection;
    }

    /// A lasting failure concerns one list only, so the pass goes on without it.
    fn handle_failure(
        &mut self,
        stream: Option<&Arc<str>>,
        error: &AdminError,
    ) -> Result<(), ListingProblem> {
        let (what, right) = match stream {
            Some(stream) => (format!("the topics of upstream stream {stream}"), Right::ListTopics),
            None => ("upstream's streams".to_owned(), Right::ListStreams),
        };
        let problem = |reason, why: String| (reason, format!("listing {what}: {why}"));
        let why = error.cause.to_string();
        if let AdminErrorCause::Unreachable(cause) = &error.cause {
            return Err((cause.status_reason(reason::UPSTREAM_UNREACHABLE), why));
        }
        let refusal = error.refusal();
        if error.is_unavailable() {
            let reason = refusal.map_or(reason::UPSTREAM_UNREACHABLE, |_| reason::LISTING_FAILED);
            return Err(problem(reason, why));
        }
        let is_unauthorized = refusal.is_some_and(ServerError::is_unauthorized);
        let stream_name = stream.map_or("", |name| &**name);
        if is_unauthorized && self.problems.is_empty() {
            self.missing_grant = Some(right.grant(stream_name, ""));
        }
        self.problems.push(match is_unauthorized {
            true => problem(reason::UNAUTHORIZED, right.lacking(stream_name, "")),
            false => problem(reason::LISTING_FAILED, why),
        });
        if let Some(stream) = stream.and_then(|name| self.streams.get_mut(name)) {
            stream.count = None;
        }
        Ok(())
    }
}

/// The streams that patterns name literally.
fn named_streams(selection: &Selection) -> BTreeSet<&str> {
    selection.patterns.iter().filter_map(|it| it.pattern.stream.literal()).collect()
}

/// Whether the selection can match a topic of this stream.
fn may_match(selection: &Selection, stream: &str) -> bool {
    selection.patterns.iter().any(|it| it.pattern.stream.matches(stream))
        && !selection.exclude.iter().any(|it| excludes_stream(it, stream))
}

fn excludes_stream(exclusion: &TopicPattern, stream: &str) -> bool {
    // Only `*` matches the empty name.
    exclusion.stream.matches(stream) && exclusion.topic.matches("")
}
