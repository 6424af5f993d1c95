//! Logs that end before their copy has begun, renames, and the copies of what upstream has deleted.

use super::*;
use crate::config::{Config, SystemSecrets};
use crate::iggy_client::admin::testing::{QueuedAdmin, run_by_round_trips};
use crate::iggy_wire::PartitionInfo;
use crate::status::template::ConditionAdvice;

const FOLLOW: &str = "on_history_changed = \"follow\"\n";
const LATEST: &str = "initial_offset = \"latest\"\n";

type Topics = BTreeMap<String, TopicInfo>;

/// A topic whose partitions have these numbers of messages.
fn topic(created_at: u64, counts: &[u64]) -> TopicInfo {
    let row = |(id, &messages_count): (u32, &u64)| PartitionInfo {
        id,
        created_at,
        current_offset: messages_count.saturating_sub(1),
        messages_count,
    };
    let model = ModelTopic { partitions: counts.len() as u32, created_at, options: Vec::new() };
    TopicInfo { partitions: (0..).zip(counts).map(row).collect(), ..info("", &model) }
}

/// The positions in both partitions of `s/t`.
fn saved() -> [FeedState; 2] {
    let name = TopicName::new("s", "t");
    [0, 1].map(|partition| FeedState {
        upstream_created_at: 10,
        downstream_created_at: 90,
        counters: Counters { messages: 1, ..Counters::default() },
        ..FeedState::fresh(name.clone(), name.clone(), partition)
    })
}

/// A mirror of the stream `s`, whose topic `t` has 30 messages.
struct Mirror {
    machine: Provisioner,
    destinations: Destinations,
    upstream: Topics,
    /// `None` while the destination is down.
    copies: Option<Topics>,
    now: Now,
    losses: Vec<u64>,
}

impl Mirror {
    fn start(keys: &str, saved: &[FeedState], control: &ControlState) -> Mirror {
        let text = format!(
            "[daemon]\nstate_dir = \"/s\"\n[clusters.a]\naddress = \"a:1\"\ntoken = \"t\"\n\
             [clusters.b]\naddress = \"b:1\"\ntoken = \"t\"\n\
             [sources.m]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"b\"\n\
             include = [{{ stream = \"s\", topic = \"*\" }}]\n{keys}"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap();
        let now = Now { mono: Millis(0), wall: UnixMicros(fleet::EPOCH) };
        let plan = config.mirrors[0].clone();
        let mut machine = Provisioner::new(now, plan, saved, control, 1);
        let mut destinations = Destinations::default();
        machine.discover(now, &config.mirrors[0].selection, saved, &mut destinations, 1);
        let upstream = [("t".into(), topic(10, &[20, 10]))].into();
        Mirror { machine, destinations, upstream, copies: None, now, losses: Vec::new() }
    }

    /// Replaces upstream's topics, and lets the mirror notice.
    fn show(&mut self, topics: Option<(&str, TopicInfo)>) {
        self.upstream = topics.into_iter().map(|(name, info)| (name.into(), info)).collect();
        self.run();
    }

    fn run(&mut self) {
        for _ in 0..200 {
            self.now.mono.0 += 1000;
            self.now.wall.0 += 1_000_000;
            self.list();
            while let NextCall::Ask { topic, side, call } = self.machine.next_call(self.now) {
                let answer = self.answer(side, &call);
                self.machine.handle_answer(self.now, &topic, answer);
            }
            self.losses.extend(self.machine.take_losses(self.now).iter().map(|it| it.count));
        }
    }

    fn list(&mut self) {
        let Some(listing) = self.machine.poll_listing(self.now) else { return };
        let admin = QueuedAdmin::new("a");
        let listed = run_by_round_trips(&[&admin], listing.refresh(&admin), |calls| {
            for (_, queued) in calls {
                let topics = self.upstream.clone().into_iter();
                let topics = topics.map(|(name, info)| TopicInfo { name, ..info });
                queued.answer(Ok(Reply::Topics(topics.collect())));
            }
        });
        let losses = self.machine.handle_listed(self.now, listed, &mut self.destinations);
        self.losses.extend(losses.iter().map(|loss| loss.count));
    }

    fn answer(&mut self, side: Side, call: &Request) -> Result<Reply, CallError> {
        let topics = match (side, &mut self.copies) {
            (Side::Upstream, _) => &mut self.upstream,
            (Side::Downstream, Some(copies)) => copies,
            (Side::Downstream, None) => {
                let error = ConnFailure::Dial { address: "b:1".into(), why: "refused".into() };
                return Err(CallError::Unreachable(error));
            }
        };
        Ok(match call {
            Request::Topic { topic, .. } => Reply::Topic(topics.get(&**topic).cloned()),
            Request::CreatePartitions { add, .. } => {
                topics.values_mut().for_each(|info| info.partitions_count += add);
                Reply::Done
            }
            Request::ClusterMetadata => Reply::Cluster(Vec::new()),
            Request::Groups { .. } => Reply::Groups(Vec::new()),
            _ => Reply::Done,
        })
    }

    /// The events for the feed of partition 0 of `s/t`.
    fn events(&mut self) -> Vec<MirrorEvent> {
        let events = self.machine.take_events().into_iter();
        events.filter(|(place, _)| *place == (0, 0)).map(|(_, event)| event).collect()
    }
}

#[test]
fn every_ending_of_an_uncopied_log_is_reported_once_during_an_outage_or_a_pause() {
    let endings = [
        (topic(11, &[40, 40]), [35, 80]),
        (topic(10, &[2, 0]), [35, 2]),
        (topic(10, &[25]), [10, 25]),
    ];
    for (keys, is_paused) in [("", false), (FOLLOW, true)] {
        for (next, expected) in endings.clone() {
            let mut mirror = Mirror::start(keys, &[], &ControlState::default());
            mirror.machine.rest(mirror.now, is_paused);
            mirror.run();
            mirror.show(Some(("t", topic(10, &[25, 10]))));
            mirror.show(Some(("t", next)));
            mirror.show(None);
            assert_eq!(mirror.losses, expected, "{keys}");
        }
    }
}

#[test]
fn a_purge_is_reported_although_another_member_begins_in_the_new_log() {
    for (end_after, expected) in [(20, None), (3, Some(20))] {
        let mut mirror = Mirror::start(FOLLOW, &[], &ControlState::default());
        mirror.run();
        let name = mirror.machine.name(0).clone();
        mirror.machine.handle_shared_entry(&name, &saved()[0]);
        mirror.show(Some(("t", topic(10, &[end_after, 10]))));
        // The next purge is the feed's to report.
        mirror.show(Some(("t", topic(10, &[1, 10]))));
        assert_eq!(mirror.losses, Vec::from_iter(expected), "{end_after}");
    }
}

#[test]
fn the_account_of_a_renamed_topic_is_closed_under_its_last_name() {
    let mut mirror = Mirror::start("", &[], &ControlState::default());
    mirror.run();
    for name in ["u", "t"] {
        mirror.show(Some((name, topic(10, &[20, 10]))));
        assert!(mirror.losses.is_empty());
    }
    mirror.show(None);
    assert_eq!(mirror.losses, [30]);
}

#[test]
fn messages_that_were_copied_under_a_former_name_are_no_loss() {
    let saved = saved().map(|entry| FeedState { position: 10, ..entry });
    let mut mirror = Mirror::start("", &saved, &ControlState::default());
    mirror.show(Some(("u", topic(10, &[20, 10]))));
    mirror.show(Some(("v", topic(10, &[20, 10]))));
    mirror.show(Some(("v", topic(10, &[20]))));
    assert!(mirror.losses.is_empty());
    mirror.show(Some(("v", topic(10, &[15]))));
    mirror.show(None);
    assert_eq!(mirror.losses, [10, 15]);
}

#[test]
fn the_backlog_at_a_rename_is_reported_under_the_former_name() {
    let saved = saved().map(|entry| FeedState { position: 10, ..entry });
    let mut mirror = Mirror::start("", &saved, &ControlState::default());
    let former = mirror.machine.topics.values_mut().next().unwrap();
    former.bearers.set_end(10, 0, 16);
    mirror.show(Some(("u", topic(10, &[20, 10]))));
    mirror.show(Some(("u", topic(10, &[1, 0]))));
    assert_eq!(mirror.losses, [6, 4]);
}

#[test]
fn feeds_hear_of_a_rename_first_unless_the_new_copy_skips_their_backlog() {
    let told = [MirrorEvent::Renamed(10), MirrorEvent::UpstreamDeleted(true)];
    let both = format!("{FOLLOW}{LATEST}");
    for (keys, expected) in [("", &told[..]), (LATEST, &told[1..]), (both.as_str(), &told[..])] {
        let mut mirror = Mirror::start(keys, &saved(), &ControlState::default());
        mirror.show(Some(("u", topic(10, &[20, 10]))));
        let mut events = mirror.events();
        if expected.len() == told.len() {
            assert_eq!(events.remove(1), MirrorEvent::EndAfterRename { created_at: 10, end: 20 });
        }
        assert_eq!(events, expected, "{keys}");
        let lasting = mirror.machine.lasting_events(0).filter(|event| told.contains(event));
        assert_eq!(lasting.collect::<Vec<_>>(), expected, "{keys}");
    }
}

#[test]
fn a_retired_topic_is_forgotten_when_its_copy_is_gone_and_not_during_an_outage() {
    let mut control = ControlState::default();
    control.set_retired(&TopicName::new("s", "t"), Some(1));
    let mut mirror = Mirror::start("", &saved(), &control);
    mirror.show(None);
    mirror.copies = Some([("t".into(), topic(90, &[20, 10]))].into());
    mirror.run();
    assert!(mirror.events().is_empty());
    mirror.copies = Some(Topics::new());
    mirror.run();
    assert_eq!(mirror.events(), [MirrorEvent::Forget]);
}

#[test]
fn the_copy_of_a_partition_may_be_deleted_only_after_its_original() {
    let mut mirror = Mirror::start(FOLLOW, &saved(), &ControlState::default());
    mirror.copies = Some([("t".into(), topic(90, &[20]))].into());
    mirror.run();
    assert_eq!(mirror.machine.findings()[0].condition.reason, "destination_lost");
    mirror.show(Some(("t", topic(10, &[20]))));
    assert!(mirror.machine.findings().is_empty());

    let mut grown = topic(10, &[20, 5]);
    grown.partitions[1].created_at = 50;
    mirror.show(Some(("t", grown)));
    assert!(mirror.machine.findings().is_empty());
    assert_eq!(mirror.copies.unwrap()["t"].partitions_count, 2);
}

#[test]
fn a_member_that_may_not_add_partitions_yet_asks_nothing_of_the_operator() {
    let mut mirror = Mirror::start(FOLLOW, &saved(), &ControlState::default());
    *mirror.machine.sharing() = Some(Sharing::default());
    mirror.copies = Some([("t".into(), topic(90, &[20, 10]))].into());
    mirror.show(Some(("t", topic(10, &[20, 10, 0]))));
    let waiting = &mirror.machine.findings()[0].condition;
    assert_eq!(
        waiting.advice,
        ConditionAdvice::OfReason(reason::PARTITIONS_PENDING.advice),
        "{waiting:?}"
    );
}
