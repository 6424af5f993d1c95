//! Lists the upstream topics that a selection matches, one request at a time.
//!
//! A stream that a pattern names literally is listed in every pass. For the others, the list of
//! streams shows which ones have changed their number of topics. A rename, or a deletion beside a
//! creation, leaves that number as it was, so a pass also lists a few of the unchanged streams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::selection::{Selection, TopicPattern};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, Request, ServerError, StreamInfo, TopicInfo};
use crate::shard::event::{Failure, RequestError};
use crate::status::reason::{self, Reason};

/// How many of the streams that look unchanged one pass lists, those with the oldest list first.
const UNCHANGED_PER_PASS: usize = 16;

/// Why a request of the listing has failed.
pub(crate) type Problem = (Reason, String);

pub(super) struct Listing {
    pub selection: Selection,
    streams: BTreeMap<Arc<str>, Stream>,
    /// The requests that are left of the current pass.
    requests: VecDeque<Request>,
    pass: u64,
    /// What upstream has refused to list in the current pass.
    pub problems: Vec<Problem>,
}

#[derive(Default)]
struct Stream {
    created_at: u64,
    /// The number of all its topics. `None` if it has to be listed.
    count: Option<usize>,
    matching: Vec<TopicName>,
    /// The latest creation time of any of its topics.
    newest: u64,
    listed_in: u64,
}

impl Listing {
    pub fn new(selection: Selection) -> Listing {
        let (streams, requests, problems) = Default::default();
        Listing { selection, streams, requests, pass: 0, problems }
    }

    /// Starts a pass.
    pub fn begin(&mut self) {
        self.pass += 1;
        self.problems.clear();
        self.requests.clear();
        if self.selection.patterns.iter().any(|it| it.pattern.stream.literal().is_none()) {
            self.requests.push_back(Request::Streams);
        }
        let named = named_streams(&self.selection).into_iter();
        self.requests.extend(named.map(|stream| Request::Topics { stream: stream.into() }));
    }

    /// The next request of the pass, unless that is complete.
    pub fn request(&self) -> Option<&Request> {
        self.requests.front()
    }

    /// Takes the answer to [`Listing::request`]. After an error, the request is to be repeated.
    pub fn handle_answer(&mut self, answer: Result<Reply, RequestError>) -> Result<(), Problem> {
        let stream = match self.request() {
            Some(Request::Topics { stream }) => Some(stream.clone()),
            _ => None,
        };
        match (answer, &stream) {
            (Ok(Reply::Streams(streams)), None) => self.handle_streams(&streams),
            (Ok(Reply::Topics(topics)), Some(stream)) => self.handle_topics(stream, &topics),
            (Ok(_), _) => {
                let failure = Failure::Malformed("a reply of another kind".into());
                self.handle_failure(stream.as_ref(), &failure)?;
            }
            (Err(RequestError::Failed(failure)), _) => {
                self.handle_failure(stream.as_ref(), &failure)?;
            }
            (Err(RequestError::Unreachable(error)), _) => {
                return Err((error.reason(reason::UPSTREAM_UNREACHABLE), error.to_string()));
            }
        }
        self.requests.pop_front();
        Ok(())
    }

    /// The matching topics, by stream.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.streams.values().flat_map(|stream| &stream.matching)
    }

    /// The latest creation time of a topic in the listed streams, or 0.
    pub fn newest(&self) -> u64 {
        self.streams.values().map(|stream| stream.newest).max().unwrap_or(0)
    }

    /// Whether the list of streams has shown a matching one without topics.
    pub fn has_empty_streams(&self) -> bool {
        self.streams.values().any(|it| it.created_at != 0 && it.count == Some(0))
    }

    fn handle_streams(&mut self, shown: &[StreamInfo]) {
        let named = named_streams(&self.selection);
        let mut before = std::mem::take(&mut self.streams);
        self.streams.extend(named.iter().filter_map(|name| before.remove_entry(*name)));
        let mut unchanged = Vec::new();
        for info in shown {
            if named.contains(&*info.name) || !may_match(&self.selection, &info.name) {
                continue;
            }
            let name: Arc<str> = info.name.as_str().into();
            let mut stream = before.remove(&name).unwrap_or_default();
            if (stream.created_at, stream.count) == (info.created_at, Some(info.topics as usize)) {
                unchanged.push((stream.listed_in, name.clone()));
            } else {
                (stream.created_at, stream.count) = (info.created_at, None);
                self.requests.push_back(Request::Topics { stream: name.clone() });
            }
            self.streams.insert(name, stream);
        }
        unchanged.sort_unstable();
        let oldest = unchanged.into_iter().take(UNCHANGED_PER_PASS);
        self.requests.extend(oldest.map(|(_, stream)| Request::Topics { stream }));
    }

    fn handle_topics(&mut self, name: &Arc<str>, topics: &[TopicInfo]) {
        let stream = self.streams.entry(name.clone()).or_default();
        let full =
            |it: &TopicInfo| TopicName { stream: name.clone(), topic: it.name.as_str().into() };
        let matches = |topic: &TopicName| self.selection.matching(topic).is_some();
        stream.matching = topics.iter().map(full).filter(matches).collect();
        stream.matching.sort_unstable();
        stream.newest = topics.iter().map(|it| it.created_at).max().unwrap_or(0);
        (stream.count, stream.listed_in) = (Some(topics.len()), self.pass);
    }

    /// A lasting failure concerns one list only, so the pass goes on without it.
    fn handle_failure(
        &mut self,
        stream: Option<&Arc<str>>,
        failure: &Failure,
    ) -> Result<(), Problem> {
        let (what, right) = match stream {
            Some(stream) => (format!("the topics of upstream stream {stream}"), Right::ListTopics),
            None => ("upstream's streams".to_owned(), Right::ListStreams),
        };
        let problem = |reason, why: String| (reason, format!("listing {what}: {why}"));
        let why = failure.to_string();
        let error = match failure {
            Failure::TimedOut | Failure::Lost => {
                return Err(problem(reason::UPSTREAM_UNREACHABLE, why));
            }
            Failure::Refused(code) => Some(ServerError { code: *code }),
            Failure::TooLarge { .. } | Failure::Malformed(_) => None,
        };
        self.problems.push(match error {
            Some(error) if error.is_unauthorized() => {
                problem(reason::UNAUTHORIZED, right.lacking(stream.map_or("", |it| &**it), ""))
            }
            Some(error) if error.is_passing() => {
                return Err(problem(reason::LISTING_FAILED, why));
            }
            _ => problem(reason::LISTING_FAILED, why),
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
    // Only `*` matches the empty name.
    let excludes_all = |it: &TopicPattern| it.stream.matches(stream) && it.topic.matches("");
    selection.patterns.iter().any(|it| it.pattern.stream.matches(stream))
        && !selection.exclude.iter().any(excludes_all)
}
