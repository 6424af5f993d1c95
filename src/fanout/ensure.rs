//! The state machine that looks up one destination's topic and creates it if it is missing.
//!
//! ```text
//! look up ─▶ found: its partitions and durability are known, done
//!    └▶ missing: query supported options ─▶ create stream ─▶ create topic ─▶ look up again
//! ```
//!
//! "Already exists" counts as success, and the final lookup decides the outcome. Options that the
//! server does not support are omitted and reported. A server without `durability` is configured to
//! save and sync every message instead.

use std::collections::BTreeSet;
use std::time::Duration;

use super::failure::Failure;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, Durability, TopicDefaults};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo, TopicOption};
use crate::time::Millis;

/// A topic as the server describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicFacts {
    /// Partitions, at least 1.
    pub partitions: u32,
    /// Creation time, microseconds since the Unix epoch.
    pub created_at: u64,
    /// Why an ack does not mean that the message is on disk; `None` if it does.
    pub not_durable: Option<String>,
}

/// The settings for creating a topic.
#[derive(Clone, Copy, Debug)]
pub struct TopicSpec<'a> {
    /// The topic's name.
    pub topic: &'a TopicName,
    /// The partition count and the options.
    pub defaults: &'a TopicDefaults,
    /// Create the topic if it is missing.
    pub auto_create: bool,
    /// The topic options that the server supports, once queried.
    pub catalogue: Option<&'a BTreeSet<String>>,
}

/// The lookup state of one destination.
#[derive(Clone, Debug, Default)]
pub struct Ensure {
    step: EnsureStep,
    /// When the creation began.
    making_since: Option<Millis>,
    /// The server refused to create the stream, but may still create the topic.
    is_stream_denied: bool,
    /// The latest attempt failed for lack of a grant.
    was_denied: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum EnsureStep {
    #[default]
    Look,
    Options,
    Stream,
    Topic,
    LookAgain,
}

/// The effect of a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Send the next request.
    Next,
    /// The topic exists. The duration is that of its creation, if it was created.
    Ready(TopicFacts, Option<Duration>),
    /// The options that the server supports. Send the next request.
    Catalogue(BTreeSet<String>),
    /// The attempt failed. The next attempt begins with a lookup.
    Failed {
        /// The error text.
        why: String,
        /// The destination's breaker counts the failure: see [`Failure::counts`].
        counts: bool,
    },
}

impl Ensure {
    /// The next request for a topic of this source. Its dead-letter topic gets no retention, not
    /// even the server's default, because a letter is often the only copy of its message.
    pub(crate) fn request_for(
        &mut self,
        now: Millis,
        spec: &TopicSpec<'_>,
        plan: &DeliveryPlan,
    ) -> Request {
        if plan.routing.admission.dead_letter.as_ref() != Some(spec.topic) {
            return self.next_request(now, spec, plan.segment_size);
        }
        let defaults = &TopicDefaults {
            message_expiry: Some(u64::MAX),
            max_topic_size: Some(u64::MAX),
            ..spec.defaults.clone()
        };
        self.next_request(now, &TopicSpec { defaults, ..*spec }, plan.segment_size)
    }

    fn next_request(
        &mut self,
        now: Millis,
        spec: &TopicSpec<'_>,
        segment_size: Option<u64>,
    ) -> Request {
        let (stream, topic) = (spec.topic.stream.clone(), spec.topic.topic.clone());
        if self.step == EnsureStep::Options && spec.catalogue.is_some() {
            self.step = EnsureStep::Stream;
        }
        match self.step {
            EnsureStep::Look | EnsureStep::LookAgain => Request::Topic { stream, topic },
            EnsureStep::Options => Request::DescribeTopicOptions,
            EnsureStep::Stream => {
                self.making_since.get_or_insert(now);
                Request::CreateStream { stream }
            }
            EnsureStep::Topic => {
                let none = BTreeSet::new();
                let known = spec.catalogue.unwrap_or(&none);
                let partitions = spec.defaults.partitions_count;
                let options = topic_options(spec.defaults, segment_size, known).0;
                Request::CreateTopic { stream, topic, partitions, options }
            }
        }
    }

    /// Whether the last request creates a stream, which the user may be denied without harm.
    pub(crate) fn creates_stream(&self) -> bool {
        self.step == EnsureStep::Stream
    }

    /// Whether the last request looks up a topic that has just been created.
    pub(crate) fn confirms_creation(&self) -> bool {
        self.step == EnsureStep::LookAgain
    }

    /// Whether the latest [`Outcome::Failed`] was for lack of a grant.
    pub(crate) fn was_denied(&self) -> bool {
        self.was_denied
    }

    /// Handles the reply to the last request.
    pub fn answer(
        &mut self,
        now: Millis,
        spec: &TopicSpec<'_>,
        answer: Result<Reply, Failure>,
    ) -> Outcome {
        let step = self.step;
        match (step, answer) {
            (EnsureStep::Look | EnsureStep::LookAgain, Ok(Reply::Topic(found))) => {
                self.handle_lookup(now, spec, found)
            }
            (EnsureStep::Options, Ok(Reply::Options(options))) => {
                self.step = EnsureStep::Stream;
                Outcome::Catalogue(options.into_iter().map(|option| option.key).collect())
            }
            // A server that does not support this request supports no relevant option.
            (EnsureStep::Options, Err(Failure::Refused(code)))
                if (ServerError { code }).is_unsupported() =>
            {
                self.step = EnsureStep::Stream;
                Outcome::Catalogue(BTreeSet::new())
            }
            (EnsureStep::Stream, Ok(_)) => self.go(EnsureStep::Topic),
            (EnsureStep::Topic, Ok(_)) => self.go(EnsureStep::LookAgain),
            (EnsureStep::Stream | EnsureStep::Topic, Err(Failure::Refused(code))) => {
                self.refused(spec, step, ServerError { code })
            }
            (_, Ok(_)) => {
                self.failed(spec, &Failure::Malformed("unexpected reply type".to_owned()))
            }
            (_, Err(failure)) => self.failed(spec, &failure),
        }
    }

    fn handle_lookup(
        &mut self,
        now: Millis,
        spec: &TopicSpec<'_>,
        found: Option<TopicInfo>,
    ) -> Outcome {
        let Some(info) = found.filter(|info| info.partitions_count > 0) else {
            let missing = format!("topic {} does not exist", spec.topic);
            return match self.step {
                EnsureStep::LookAgain => {
                    self.fail(format!("{missing} right after it was made"), true)
                }
                _ if !spec.auto_create => {
                    self.fail(format!("{missing}, and auto_create = false"), true)
                }
                _ => self.go(EnsureStep::Options),
            };
        };
        let took = self.making_since.take().map(|since| now.since(since));
        *self = Ensure::default();
        let not_durable = durability_problem(&info);
        let partitions = info.partitions_count;
        let created_at = info.created_at;
        Outcome::Ready(TopicFacts { partitions, created_at, not_durable }, took)
    }

    fn refused(&mut self, spec: &TopicSpec<'_>, step: EnsureStep, error: ServerError) -> Outcome {
        if error.is_exists() || error.is_already_applied() {
            return self.go(if step == EnsureStep::Stream {
                EnsureStep::Topic
            } else {
                EnsureStep::LookAgain
            });
        }
        // The stream may already exist, and the user may be allowed to create topics in it.
        if step == EnsureStep::Stream && error.is_unauthorized() {
            self.is_stream_denied = true;
            return self.go(EnsureStep::Topic);
        }
        let lacks_stream = self.is_stream_denied && error.is_not_found();
        self.step = if lacks_stream { EnsureStep::Stream } else { step };
        let code = if lacks_stream { ServerError::UNAUTHORIZED } else { error.code };
        self.failed(spec, &Failure::Refused(code))
    }

    fn failed(&mut self, spec: &TopicSpec<'_>, failure: &Failure) -> Outcome {
        let (what, right) = match self.step {
            EnsureStep::Look | EnsureStep::LookAgain => ("looking up", Right::ReadTopic),
            EnsureStep::Options => ("asking for the options of", Right::ReadTopic),
            EnsureStep::Stream => ("making the stream of", Right::CreateStream),
            EnsureStep::Topic => ("making", Right::CreateTopic),
        };
        let why = failure.describe(right, spec.topic);
        let outcome = self.fail(format!("{what} {}: {why}", spec.topic), failure.counts());
        self.was_denied = failure.is_denied();
        outcome
    }

    fn fail(&mut self, why: String, counts: bool) -> Outcome {
        self.step = EnsureStep::Look;
        self.is_stream_denied = false;
        self.was_denied = false;
        Outcome::Failed { why, counts }
    }

    fn go(&mut self, step: EnsureStep) -> Outcome {
        self.step = step;
        Outcome::Next
    }
}

/// The options to create a topic with, and a description of each unsupported one that has no
/// substitute.
pub(crate) fn topic_options(
    defaults: &TopicDefaults,
    segment_size: Option<u64>,
    catalogue: &BTreeSet<String>,
) -> (Vec<TopicOption>, Vec<String>) {
    const UNKNOWN: &str = "the server does not know the option";
    let mut kept = Vec::new();
    let mut left_out = Vec::new();
    let mut set = |key: &str, value: String| {
        let known = catalogue.contains(key);
        if known {
            kept.push(TopicOption { key: key.to_owned(), value });
        }
        known
    };
    let wanted = [
        ("compression_algorithm", defaults.compression_algorithm.clone()),
        ("message_expiry", defaults.message_expiry.map(|micros| micros.to_string())),
        ("max_topic_size", defaults.max_topic_size.map(|bytes| bytes.to_string())),
        ("segment_size", segment_size.map(|bytes| bytes.to_string())),
        ("replication_factor", defaults.replication_factor.map(|copies| copies.to_string())),
    ];
    for (key, value) in wanted {
        if let Some(value) = value
            && !set(key, value.clone())
        {
            left_out.push(format!("{key} = {value}: {UNKNOWN}"));
        }
    }
    let persisted = defaults.durability == Durability::Persisted;
    let durability = if persisted { "persisted" } else { "replicated" };
    if !set("durability", durability.to_owned()) && persisted {
        let every = set("messages_required_to_save", "1".to_owned());
        let synced = set("enforce_fsync", "true".to_owned());
        if !(every && synced) {
            left_out.push(format!("durability = persisted: {UNKNOWN}, nor a substitute"));
        }
    }
    (kept, left_out)
}

/// Why acks of this topic do not mean that the message is on disk.
pub fn durability_problem(info: &TopicInfo) -> Option<String> {
    let option = |key: &str| {
        info.options.iter().find(|option| option.key == key).map(|option| option.value.as_str())
    };
    let seen = match option("durability") {
        Some("persisted") => return None,
        Some(other) => format!("durability = {other}"),
        None => {
            let every = option("messages_required_to_save").unwrap_or("unknown");
            let synced = option("enforce_fsync").unwrap_or("unknown");
            if (every, synced) == ("1", "true") {
                return None;
            }
            format!(
                "no durability option, messages_required_to_save = {every}, \
                 enforce_fsync = {synced}"
            )
        }
    };
    Some(format!("{seen}: a crash of the server can lose what it has acked"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::OptionInfo;

    const RELEASE: &[&str] = &["compression_algorithm", "message_expiry", "durability"];
    const EDGE: &[&str] = &["message_expiry", "messages_required_to_save", "enforce_fsync"];

    fn defaults() -> TopicDefaults {
        TopicDefaults {
            partitions_count: 4,
            compression_algorithm: None,
            replication_factor: None,
            message_expiry: None,
            max_topic_size: None,
            durability: Durability::Persisted,
        }
    }

    fn info(partitions_count: u32, options: &[(&str, &str)]) -> TopicInfo {
        let option = |(key, value): &(&str, &str)| TopicOption {
            key: (*key).into(),
            value: (*value).into(),
        };
        TopicInfo {
            partitions_count,
            options: options.iter().map(option).collect(),
            ..TopicInfo::example("orders", 77)
        }
    }

    /// Drives a machine with given answers; returns the requests and the last outcome.
    struct Driven {
        ensure: Ensure,
        catalogue: Option<BTreeSet<String>>,
        auto_create: bool,
        asked: Vec<String>,
        now: Millis,
    }

    impl Driven {
        fn new() -> Driven {
            let ensure = Ensure::default();
            Driven { ensure, catalogue: None, auto_create: true, asked: Vec::new(), now: Millis(0) }
        }

        fn step(&mut self, answer: Result<Reply, Failure>) -> Outcome {
            let topic = TopicName::new("commerce", "orders");
            let defaults = defaults();
            let catalogue = self.catalogue.clone();
            let spec = TopicSpec {
                topic: &topic,
                defaults: &defaults,
                auto_create: self.auto_create,
                catalogue: catalogue.as_ref(),
            };
            self.now = self.now + Duration::from_millis(10);
            let request = self.ensure.next_request(self.now, &spec, None);
            let words = format!("{request:?}");
            self.asked.push(words.split([' ', '{']).next().unwrap_or_default().to_owned());
            let outcome = self.ensure.answer(self.now, &spec, answer);
            if let Outcome::Catalogue(known) = &outcome {
                self.catalogue = Some(known.clone());
            }
            outcome
        }
    }

    fn keys(keys: &[&str]) -> Reply {
        Reply::Options(keys.iter().map(|key| OptionInfo { key: (*key).into() }).collect())
    }

    fn missing() -> Result<Reply, Failure> {
        Ok(Reply::Topic(None))
    }

    #[test]
    fn a_topic_that_is_there_needs_one_look() {
        let mut driven = Driven::new();
        let found = driven.step(Ok(Reply::Topic(Some(info(3, &[("durability", "persisted")])))));
        let facts = TopicFacts { partitions: 3, created_at: 77, not_durable: None };
        assert_eq!(found, Outcome::Ready(facts, None));
    }

    #[test]
    fn what_is_missing_is_made_and_looked_at() {
        let mut driven = Driven::new();
        assert_eq!(driven.step(missing()), Outcome::Next);
        assert!(matches!(driven.step(Ok(keys(RELEASE))), Outcome::Catalogue(_)));
        assert_eq!(driven.step(Ok(Reply::Done)), Outcome::Next);
        assert_eq!(driven.step(Ok(Reply::Topic(Some(info(4, &[]))))), Outcome::Next);
        let Outcome::Ready(facts, Some(took)) = driven.step(Ok(Reply::Topic(Some(info(4, &[])))))
        else {
            panic!("ready");
        };
        assert_eq!((facts.partitions, took), (4, Duration::from_millis(20)));
        assert!(facts.not_durable.is_some());
        let steps = ["Topic", "DescribeTopicOptions", "CreateStream", "CreateTopic", "Topic"];
        assert_eq!(driven.asked, steps);
    }

    #[test]
    fn somebody_else_being_faster_is_success() {
        let mut driven = Driven::new();
        driven.catalogue = Some(BTreeSet::new());
        driven.step(missing());
        assert_eq!(driven.step(Err(Failure::Refused(1012))), Outcome::Next);
        assert_eq!(driven.step(Err(Failure::Refused(2013))), Outcome::Next);
        let found = driven.step(Ok(Reply::Topic(Some(info(1, &[])))));
        assert!(matches!(found, Outcome::Ready(TopicFacts { partitions: 1, .. }, Some(_))));
        assert_eq!(driven.asked, ["Topic", "CreateStream", "CreateTopic", "Topic"]);
    }

    #[test]
    fn any_failure_begins_again_with_a_look() {
        for (failure, counts) in [
            (Failure::TimedOut, true),
            (Failure::Lost, false),
            (Failure::Refused(57), false),
            (Failure::Refused(4042), true),
        ] {
            let mut driven = Driven::new();
            driven.catalogue = Some(BTreeSet::new());
            driven.step(missing());
            driven.step(Ok(Reply::Done));
            let Outcome::Failed { why, counts: counted } = driven.step(Err(failure.clone())) else {
                panic!("{failure}: failed");
            };
            assert_eq!(counted, counts, "{failure}");
            assert!(why.starts_with("making commerce/orders: "), "{why}");
            driven.step(missing());
            assert_eq!(driven.asked.last().map(String::as_str), Some("Topic"), "{failure}");
        }
    }

    #[test]
    fn a_server_without_a_catalogue_gets_no_options() {
        let mut driven = Driven::new();
        driven.step(missing());
        let answer = driven.step(Err(Failure::Refused(3)));
        assert_eq!(answer, Outcome::Catalogue(BTreeSet::new()));
        driven.step(Ok(Reply::Done));
        assert_eq!(driven.asked[2], "CreateStream");
    }

    #[test]
    fn without_permission_for_streams_the_topic_is_tried_and_the_cause_is_told() {
        let mut driven = Driven::new();
        driven.catalogue = Some(BTreeSet::new());
        driven.step(missing());
        assert_eq!(driven.step(Err(Failure::Refused(41))), Outcome::Next);
        let Outcome::Failed { why, .. } = driven.step(Err(Failure::Refused(1009))) else {
            panic!("failed");
        };
        assert!(why.contains("lacks the global manage_streams"), "{why}");
    }

    #[test]
    fn nothing_is_made_where_that_is_forbidden_or_without_effect() {
        let mut driven = Driven::new();
        driven.auto_create = false;
        let Outcome::Failed { why, counts } = driven.step(missing()) else { panic!("failed") };
        assert!(counts && why.contains("auto_create = false"), "{why}");
        let mut driven = Driven::new();
        driven.catalogue = Some(BTreeSet::new());
        driven.step(missing());
        driven.step(Ok(Reply::Done));
        driven.step(Ok(Reply::Done));
        let Outcome::Failed { why, .. } = driven.step(missing()) else { panic!("failed") };
        assert!(why.contains("right after it was made"), "{why}");
    }

    #[test]
    fn options_follow_the_catalogue_and_durability_has_a_stand_in() {
        let known = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect();
        let mut wanted = defaults();
        wanted.message_expiry = Some(u64::MAX);
        wanted.compression_algorithm = Some("gzip".into());
        wanted.replication_factor = Some(3);
        let shown = |(kept, left_out): (Vec<TopicOption>, Vec<String>)| {
            let kept: Vec<String> =
                kept.into_iter().map(|option| format!("{}={}", option.key, option.value)).collect();
            (kept.join(" "), left_out.join("; "))
        };
        let (kept, left_out) = shown(topic_options(&wanted, None, &known(RELEASE)));
        let expiry = format!("message_expiry={}", u64::MAX);
        assert_eq!(kept, format!("compression_algorithm=gzip {expiry} durability=persisted"));
        assert!(left_out.starts_with("replication_factor = 3"), "{left_out}");
        let (kept, left_out) = shown(topic_options(&wanted, None, &known(EDGE)));
        assert_eq!(kept, format!("{expiry} messages_required_to_save=1 enforce_fsync=true"));
        assert!(!left_out.contains("durability"), "{left_out}");
        let (kept, left_out) = shown(topic_options(&defaults(), None, &known(&[])));
        assert_eq!(kept, "");
        assert!(left_out.contains("nor a substitute"), "{left_out}");
        let replicated = TopicDefaults { durability: Durability::Replicated, ..defaults() };
        assert_eq!(shown(topic_options(&replicated, None, &known(EDGE))), Default::default());
    }

    #[test]
    fn only_what_is_on_disk_before_the_ack_is_durable() {
        let problem = |options: &[(&str, &str)]| durability_problem(&info(1, options));
        assert_eq!(problem(&[("durability", "persisted")]), None);
        let every = ("messages_required_to_save", "1");
        assert_eq!(problem(&[every, ("enforce_fsync", "true")]), None);
        for options in [
            &[("durability", "replicated")][..],
            &[every],
            &[every, ("enforce_fsync", "false")],
            &[("messages_required_to_save", "1024"), ("enforce_fsync", "true")],
            &[],
        ] {
            let why = problem(options).unwrap();
            assert!(why.contains("can lose what it has acked"), "{options:?}: {why}");
        }
    }
}
