//! Discovery against a model of upstream's names, alone and inside the provisioner.

use std::cell::RefCell;

use futures_util::FutureExt;

use super::*;
use crate::config::{Config, SystemSecrets};
use crate::control::mirror::provision::{Output, Provisioner, Side, next_request};
use crate::iggy_client::admin::ClusterAdmin;
use crate::iggy_client::admin::testing::{QueuedAdmin, run_by_round_trips};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::{Reply, Request, ServerError, StreamInfo, TopicInfo};
use crate::statefile::StateFiles;

const ALL: &str = "include = [{ stream = \"*\", topic = \"*\" }]\n";
/// The time of the first start, in microseconds.
const START: u64 = 1_000_000_000;

/// `keys` continue the source `m`, from `a` to the cluster `to`.
fn config(to: &str, keys: &str) -> Config {
    let text = format!(
        "[daemon]\nstate_dir = \"/s\"\n[clusters.a]\naddress = \"a:1\"\ntoken = \"t\"\n\
         [clusters.b]\naddress = \"b:1\"\ntoken = \"t\"\n\
         [sources.m]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"{to}\"\n{keys}"
    );
    Config::parse(&text, "t.toml", &SystemSecrets).unwrap()
}

fn name(text: &str) -> TopicName {
    let (stream, topic) = text.split_once('/').unwrap();
    TopicName::new(stream, topic)
}

fn at(seconds: u64) -> Now {
    Now { mono: Millis(seconds * 1000), wall: UnixMicros(START + seconds * 1_000_000) }
}

#[derive(Default)]
struct Upstream {
    /// With their creation times.
    topics: BTreeMap<TopicName, u64>,
    /// The stream whose topics may not be listed.
    denied: &'static str,
    lists: usize,
    round_trips: usize,
}

impl Upstream {
    fn of(names: &[&str]) -> Upstream {
        Upstream { topics: names.iter().map(|it| (name(it), 1)).collect(), ..Upstream::default() }
    }

    fn refresh(&mut self, listing: TopicListing) -> ListingResult {
        let admin = QueuedAdmin::new("a");
        run_by_round_trips(&[&admin], listing.refresh(&admin), |calls| {
            self.round_trips += 1;
            for (_, queued) in calls {
                let request = &queued.call;
                let reply = self.answer(request);
                queued.answer(reply);
            }
        })
    }

    fn answer(&mut self, request: &Request) -> Result<Reply, CallError> {
        self.lists += 1;
        match request {
            Request::Streams => {
                let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
                self.topics.keys().for_each(|it| *counts.entry(&it.stream).or_default() += 1);
                let info = |(name, topics): (&str, u32)| StreamInfo {
                    name: name.to_owned(),
                    created_at: 1,
                    topics,
                };
                Ok(Reply::Streams(counts.into_iter().map(info).collect()))
            }
            Request::Topics { stream } if **stream == *self.denied => {
                Err(CallError::Failed(Failure::Refused(ServerError::UNAUTHORIZED)))
            }
            Request::Topics { stream } => {
                let own = self.topics.iter().filter(|(it, _)| it.stream == *stream);
                Ok(Reply::Topics(own.map(|(it, at)| TopicInfo::example(&it.topic, *at)).collect()))
            }
            Request::Topic { stream, topic } => {
                let found = self.topics.get(&TopicName::new(stream, topic));
                Ok(Reply::Topic(found.map(|at| TopicInfo::example(topic, *at))))
            }
            Request::Stats => Err(CallError::Failed(Failure::Refused(ServerError::UNAUTHORIZED))),
            other => panic!("upstream is asked {other:?}"),
        }
    }
}

struct Rig {
    discovery: Discovery,
    destinations: Destinations,
    seconds: u64,
}

impl Rig {
    fn new(config: &Config) -> Rig {
        let plan = config.mirrors.iter().find(|it| &*it.key == "m").unwrap().clone();
        let discovery = Discovery::new(at(0), plan.clone(), &plan.selection, 1).unwrap();
        let destinations = Destinations::new(config, &StateFiles::default());
        Rig { discovery, destinations, seconds: 0 }
    }

    /// One pass, 40 s after the last.
    fn pass(&mut self, upstream: &mut Upstream) -> DiscoveryChanges {
        self.seconds += 40;
        let now = at(self.seconds);
        let listing = self.discovery.poll_listing(now).unwrap();
        self.discovery.handle_listed(now, upstream.refresh(listing));
        self.discovery.poll_changes(now, &mut self.destinations).unwrap()
    }

    fn added(&mut self, upstream: &mut Upstream) -> Vec<String> {
        self.pass(upstream).added.iter().map(|it| it.upstream.to_string()).collect()
    }

    fn findings(&self) -> Vec<(&str, &str)> {
        let findings = self.discovery.findings().iter();
        findings.map(|it| (it.condition.reason, it.condition.detail.as_str())).collect()
    }
}

#[test]
fn a_literal_stream_takes_one_request_and_listed_topics_keep_their_entry() {
    let keys = "include = [{ stream = \"s\", topic = \"*\" }, \
                { stream = \"s\", topic = \"b\", to_topic = \"other\" }]";
    let mut rig = Rig::new(&config("b", keys));
    let mut upstream = Upstream::of(&["t/a"]);
    assert_eq!(rig.findings()[0].0, "discovering");
    assert!(rig.added(&mut upstream).is_empty());
    assert_eq!(rig.findings(), [("no_topics", "no upstream topic is selected by s/*")]);
    let mut upstream = Upstream::of(&["s/a", "s/b", "s/other", "t/a"]);
    assert_eq!((rig.added(&mut upstream), upstream.lists), (vec!["s/a".to_owned()], 1));
    assert_eq!(rig.findings(), [("topic_refused", "source m copies s/b to s/other already")]);
}

#[test]
fn unchanged_streams_take_turns_and_a_changed_one_is_listed_at_once() {
    let mut rig = Rig::new(&config("b", ALL));
    let mut upstream = Upstream::default();
    upstream.topics.extend((0..40).map(|n| (name(&format!("s{n}/a")), 1)));
    assert_eq!((rig.added(&mut upstream).len(), upstream.lists), (40, 41));
    upstream.topics.insert(name("s9/new"), 2);
    assert_eq!(rig.added(&mut upstream), ["s9/new"]);
    assert_eq!(upstream.lists, 41 + 18);
    upstream.topics.remove(&name("s8/a"));
    upstream.topics.insert(name("s8/renamed"), 1);
    let later: Vec<String> = (0..3).flat_map(|_| rig.added(&mut upstream)).collect();
    assert_eq!(later, ["s8/renamed"]);
}

#[test]
fn five_hundred_streams_are_listed_in_two_round_trips() {
    let mut rig = Rig::new(&config("b", ALL));
    let mut upstream = Upstream::default();
    upstream.topics.extend((0..500).map(|n| (name(&format!("s{n}/a")), 1)));
    assert_eq!((rig.added(&mut upstream).len(), upstream.round_trips), (500, 2));
}

#[test]
fn a_missing_grant_is_named_and_is_no_deletion() {
    let mut rig = Rig::new(&config("b", ALL));
    let mut upstream = Upstream::of(&["s/a"]);
    rig.pass(&mut upstream);
    upstream.denied = "s";
    upstream.topics.insert(name("t/a"), 2);
    assert_eq!(rig.added(&mut upstream), ["t/a"]);
    assert!((0..3).all(|_| rig.pass(&mut upstream).deleted.is_empty()));
    let [("unauthorized", detail)] = rig.findings()[..] else { panic!("{:?}", rig.findings()) };
    assert!(detail.ends_with("read_topics on stream s"), "{detail}");
    assert_eq!(rig.discovery.listed_at(), Some(at(40).mono));
}

#[test]
fn an_absence_is_a_deletion_after_reset_grace_until_the_topic_returns() {
    let mut rig = Rig::new(&config("b", ALL));
    let mut upstream = Upstream::of(&["s/a"]);
    let topic = rig.pass(&mut upstream).added.remove(0);
    let passes = [(); 4].map(|()| rig.pass(&mut Upstream::default()).deleted);
    assert_eq!(passes, [vec![], vec![], vec![(topic.clone(), true)], vec![]]);
    let changes = rig.pass(&mut upstream);
    assert_eq!((changes.added, changes.deleted), (vec![], vec![(topic, false)]));
}

#[test]
fn a_listing_is_doubted_only_if_all_topics_have_vanished_from_it() {
    let mut rig = Rig::new(&config("b", ALL));
    rig.pass(&mut Upstream::of(&["s/a", "s/b"]));
    rig.pass(&mut Upstream::of(&["s/a"]));
    let listed_at = rig.discovery.listed_at();
    assert_eq!(rig.findings(), []);
    rig.pass(&mut Upstream::default());
    assert!(matches!(rig.findings()[..], [("waiting_upstream", _)]), "{:?}", rig.findings());
    assert_eq!(rig.discovery.listed_at(), listed_at);
}

#[test]
fn a_destination_has_one_writer_in_the_daemon() {
    let keys = format!(
        "{ALL}[sources.r]\nkind = \"random\"\nto = \"b\"\nstream = \"s\"\ntopic = \"routed\"\n"
    );
    let config = config("b", &keys);
    let mut rig = Rig::new(&config);
    let other = MirrorPlan { key: "other".into(), ..MirrorPlan::clone(&config.mirrors[0]) };
    let taken = TopicPlan { upstream: name("x/y"), downstream: name("s/taken") };
    rig.destinations.claim(&other, &taken).unwrap();
    assert_eq!(rig.added(&mut Upstream::of(&["s/ok", "s/routed", "s/taken"])), ["s/ok"]);
    let details: Vec<&str> = rig.findings().into_iter().map(|(_, detail)| detail).collect();
    let expected = [
        "source r writes other messages to s/routed",
        "source other copies x/y to s/taken already",
    ];
    assert_eq!(details, expected);
}

#[test]
fn within_one_cluster_no_copy_is_copied() {
    let keys = format!("{ALL}stream_prefix = \"dr-\"");
    let mut upstream = Upstream::of(&["dr-gone/a", "dr-s/a", "s/a"]);
    assert_eq!(Rig::new(&config("a", &keys)).added(&mut upstream), ["s/a"]);
    assert_eq!(Rig::new(&config("b", &keys)).added(&mut upstream).len(), 3);
}

#[test]
fn saved_topics_are_resumed_beyond_the_limit_unless_their_destination_has_changed() {
    let mut rig = Rig::new(&config("b", &format!("{ALL}max_topics = 1")));
    let entries = [("s/b", "s/b"), ("s/c", "s/c"), ("s/d", "old/d")]
        .map(|(up, down)| FeedState::fresh(name(up), name(down), 0));
    let mut control = ControlState::default();
    control.set_first_listing(5);
    assert_eq!(rig.discovery.resume(&entries, &control, &mut rig.destinations).len(), 2);
    assert!(rig.added(&mut Upstream::of(&["s/a", "s/b", "s/c"])).is_empty());
    let detail = "the patterns have added max_topics = 1; not copied: 1, such as s/a";
    assert_eq!(rig.findings(), [("too_many_topics", detail)]);
}

/// A provisioner whose destination has every topic.
struct Daemon {
    machine: Provisioner,
    destinations: Destinations,
}

impl Daemon {
    fn start(now: Now, file: &ControlState) -> Daemon {
        let config = config("b", &format!("{ALL}initial_offset = \"latest\""));
        let mut machine = Provisioner::new(now, config.mirrors[0].clone(), &[], file, 1);
        let mut destinations = Destinations::default();
        machine.discover(now, &config.mirrors[0].selection, &[], &mut destinations, 1);
        Daemon { machine, destinations }
    }

    /// Answers at most `requests`, and returns the topic and `first_count` of each new feed.
    fn run(&mut self, now: Now, upstream: &mut Upstream, requests: usize) -> Vec<(String, u32)> {
        for _ in 0..requests {
            if let Some(listing) = self.machine.poll_listing(now) {
                self.machine.handle_listed(now, upstream.refresh(listing), &mut self.destinations);
            }
            let Ok((topic, side, request)) = next_request(&mut self.machine, now) else { break };
            let answer = match (side, &request) {
                (Side::Upstream, _) => upstream.answer(&request),
                (_, Request::Topic { topic, .. }) => {
                    Ok(Reply::Topic(Some(TopicInfo::example(topic, 7))))
                }
                _ => Ok(Reply::Cluster(Vec::new())),
            };
            self.machine.handle_answer(now, &topic, answer);
        }
        let names: Vec<_> = self.machine.topics().map(|it| it.upstream.to_string()).collect();
        let feed = |output| match output {
            Output::Add(feed) => Some((names[feed.topic].clone(), feed.first_count)),
            _ => None,
        };
        self.machine.take_outputs().into_iter().filter_map(feed).collect()
    }
}

#[test]
fn initial_offset_ends_with_the_first_listing_however_upstreams_clock_lags() {
    let mut upstream = Upstream::of(&["s/old"]);
    let mut daemon = Daemon::start(at(0), &ControlState::default());
    assert_eq!(daemon.run(at(0), &mut upstream, 100), [("s/old".to_owned(), 1)]);
    let file = daemon.machine.records().unsaved().unwrap().clone();
    let file = ControlState::decode(&file.encode(), "m.control").unwrap();
    upstream.topics.insert(name("s/young"), 2);
    let later = at(3600);
    let feeds = Daemon::start(later, &file).run(later, &mut upstream, 100);
    assert_eq!(feeds, [("s/old".to_owned(), 1), ("s/young".to_owned(), 0)]);
}

#[test]
fn a_new_topic_does_not_wait_for_the_rounds_of_the_old_ones() {
    let mut upstream = Upstream::default();
    upstream.topics.extend((0..1000).map(|n| (name(&format!("s/t{n}")), 1)));
    let mut daemon = Daemon::start(at(0), &ControlState::default());
    assert_eq!(daemon.run(at(0), &mut upstream, 100_000).len(), 1000);
    upstream.topics.insert(name("s/z"), 2);
    assert_eq!(daemon.run(at(10), &mut upstream, 10), [("s/z".to_owned(), 0)]);
}

#[test]
fn a_listing_of_the_watcher_replaces_one_request_and_keeps_its_date() {
    let mut rig = Rig::new(&config("b", "include = [{ stream = \"s\", topic = \"*\" }]"));
    let mut upstream = Upstream::of(&["s/a", "s/b"]);
    let mut listing = rig.discovery.poll_listing(at(2)).unwrap();
    listing.use_listed("s".into(), vec![TopicInfo::example("a", 1)]);
    rig.discovery.antedate_pass(at(1));
    rig.discovery.handle_listed(at(2), upstream.refresh(listing));
    let changes = rig.discovery.poll_changes(at(2), &mut rig.destinations).unwrap();
    assert_eq!((changes.added.len(), upstream.lists), (1, 0));
    assert_eq!(rig.discovery.listed_at(), Some(at(1).mono));
    assert_eq!(rig.added(&mut upstream), ["s/b"]);
}

/// An upstream without statistics, behind a numbered connection.
struct Connected(RefCell<Upstream>, u64, Arc<str>);

impl ClusterAdmin for Connected {
    fn key(&self) -> &Arc<str> {
        &self.2
    }

    async fn attempt(&self, request: &Request) -> Result<Reply, CallError> {
        self.0.borrow_mut().answer(request)
    }

    async fn sleep(&self, _: Duration) {}

    async fn close(&self) {}

    fn connection(&self) -> Option<u64> {
        Some(self.1)
    }
}

#[test]
fn a_new_connection_is_another_server_run_and_lists_even_the_streams_that_look_unchanged() {
    let mut listing = TopicListing::new((*config("b", ALL).mirrors[0].selection).clone());
    // The connection, a random number, the topics' first creation time and the expected run.
    for (connection, unique, first, run) in [(1, 7, 100, 7), (1, 8, 100, 7), (2, 9, 200, 9)] {
        let topics = (0..40).map(|number| (name(&format!("s{number}/t")), first + number));
        let upstream = Upstream { topics: topics.collect(), ..Upstream::default() };
        let admin = Connected(RefCell::new(upstream), connection, "a".into());
        listing = listing.refresh_and_identify(&admin, unique).now_or_never().unwrap().listing;
        assert_eq!(listing.seen_topics(), Some(SeenTopics::new(run, first..first + 40)));
    }
}
