//! Tests the whole producer against a small model of a cluster.

mod changes;
mod jumps;
mod places;
mod removals;

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::config::DeliveryPlan;
use crate::fanout::admission::dead_letter_headers;
use crate::fanout::fixture::{plan, route, routed, routed_with, row};
use crate::fanout::route::Routed;
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::record::{Verify, scan};
use crate::iggy_wire::{OptionInfo, Relay, Request, SendTo, TopicInfo, TopicOption};
use std::time::Duration;

const COLUMNS: [(&str, bool); 3] = [("topic", false), ("stream", false), ("user", true)];

/// A cluster that keeps ids, and the producer towards it.
struct World {
    producer: Producer,
    bound: BoundRoute,
    rng: fastrand::Rng,
    now: Millis,
    streams: BTreeSet<String>,
    /// Partitions and logs of each topic.
    topics: BTreeMap<String, Vec<Vec<u128>>>,
    options: Vec<TopicOption>,
    partitions: usize,
    created_at: u64,
    /// Topics whose requests fail, with the failure.
    broken: BTreeMap<String, Failure>,
    refuse_making: Option<u32>,
    headers: Vec<Vec<u8>>,
    asked: Vec<String>,
}

impl World {
    fn new(plan: &Arc<DeliveryPlan>) -> World {
        let mut producer = Producer::new(plan.clone());
        let bound = producer.bind("public", "events", &COLUMNS).unwrap();
        let durable = TopicOption { key: "durability".into(), value: "persisted".into() };
        World {
            producer,
            bound,
            rng: fastrand::Rng::with_seed(3),
            now: Millis(0),
            streams: BTreeSet::new(),
            topics: BTreeMap::new(),
            options: vec![durable],
            partitions: 0,
            created_at: 5,
            broken: BTreeMap::new(),
            refuse_making: None,
            headers: Vec::new(),
            asked: Vec::new(),
        }
    }

    /// Routes and writes a row, and returns the routing result.
    fn write(&mut self, id: u128, texts: &[Option<&str>]) -> Routed {
        let routed = route(
            &mut self.producer.router,
            &mut self.producer.destinations,
            &self.bound,
            &row(texts),
        );
        let (dest, choice, letter) = match routed {
            Routed::Destination(dest, choice) | Routed::Held(dest, choice, _) => {
                (dest, choice, None)
            }
            Routed::Unmatched(dest) | Routed::SetAside(dest) => {
                (dest, self.producer.any_partition(dest), None)
            }
            Routed::DeadLetter(dest, reason) => {
                (dest, self.producer.any_partition(dest), Some(reason))
            }
            Routed::Dropped(_) => return routed,
        };
        let mut headers = Vec::new();
        if let Some(reason) = letter {
            dead_letter_headers(&mut headers, reason, b"s", b"t");
        }
        let label = Label { dest, choice, id, origin_us: 1_000 };
        assert_eq!(self.producer.add(label, copy_of(b"payload", &headers)), Ok(Written::Added));
        routed
    }

    fn batch(&mut self, rows: &[(u128, &str)]) -> u64 {
        for (id, topic) in rows {
            self.write(*id, &[Some(topic), Some("s"), None]);
        }
        self.producer.close(self.now)
    }

    /// Answers requests until there are none, without advancing time.
    fn run(&mut self) {
        while let Some(ask) = self.producer.next(self.now) {
            let answer = self.answer_to(&ask.request);
            self.producer.answer(self.now, ask.token, answer, &mut self.rng);
        }
    }

    /// Lets time pass to the next event, `times` times.
    fn later(&mut self, times: usize) {
        for _ in 0..times {
            if let Some(at) = self.producer.wake_at() {
                self.now = self.now.max(at);
            }
            self.run();
        }
    }

    fn answer_to(&mut self, request: &Request) -> Result<Reply, Failure> {
        match request {
            Request::Topic { stream, topic } => {
                let name = format!("{stream}/{topic}");
                self.asked.push(format!("look {name}"));
                if let Some(failure) = self.broken.get(&format!("look {name}")) {
                    return Err(failure.clone());
                }
                Ok(Reply::Topic(self.topics.get(&name).map(|logs| self.info(logs.len()))))
            }
            Request::DescribeTopicOptions => {
                Ok(Reply::Options(vec![OptionInfo { key: "durability".into() }]))
            }
            Request::CreateStream { stream } => {
                let is_new = self.streams.insert(stream.to_string());
                if is_new { Ok(Reply::Done) } else { Err(Failure::Refused(1012)) }
            }
            Request::CreateTopic { stream, topic, partitions, .. } => {
                if let Some(code) = self.refuse_making {
                    return Err(Failure::Refused(code));
                }
                let count =
                    if self.partitions > 0 { self.partitions } else { *partitions as usize };
                self.topics.insert(format!("{stream}/{topic}"), vec![Vec::new(); count]);
                Ok(Reply::Done)
            }
            Request::Send { stream, topic, to: SendTo::Partition(partition), record } => {
                self.append(&format!("{stream}/{topic}"), *partition, record)
            }
            other => panic!("{other:?}"),
        }
    }

    fn append(&mut self, name: &str, to: u32, record: &Relay) -> Result<Reply, Failure> {
        self.asked.push(format!("send {name}"));
        if let Some(failure) = self.broken.get(name) {
            return Err(failure.clone());
        }
        let logs = self.topics.get_mut(name).ok_or(Failure::Refused(20))?;
        let log = logs.get_mut(to as usize).ok_or(Failure::Refused(20))?;
        let offset = log.len() as u64;
        let record = scan(&record.stored(0, 0, 0), Verify::Full).unwrap().remove(0);
        log.extend(record.messages().map(|message| message.id));
        self.headers.extend(record.messages().map(|message| message.user_headers.to_vec()));
        Ok(Reply::Sent { base_offset: Some(offset) })
    }

    fn info(&self, partitions: usize) -> TopicInfo {
        TopicInfo {
            partitions_count: partitions as u32,
            options: self.options.clone(),
            ..TopicInfo::example("t", self.created_at)
        }
    }

    fn ids(&self, name: &str) -> Vec<u128> {
        self.topics.get(name).into_iter().flatten().flatten().copied().collect()
    }

    fn reasons(&self) -> Vec<(&'static str, String)> {
        let troubles = self.producer.delivery_problems(self.now);
        troubles
            .into_iter()
            .map(|trouble| (trouble.obstacle.as_str(), trouble.topic.to_string()))
            .collect()
    }

    fn told(&mut self) -> String {
        let words = |notice| match notice {
            Notice::Done(text) | Notice::Remark(text) | Notice::Unusual(text) => text,
        };
        self.producer.take_notices().into_iter().map(words).collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn rows_arrive_in_topics_that_were_not_there() {
    let mut world = World::new(&routed(""));
    assert_eq!(world.batch(&[(1, "a"), (2, "b"), (3, "a")]), 0);
    assert_eq!(world.producer.complete(), 0);
    world.run();
    assert_eq!((world.ids("s/a"), world.ids("s/b")), (vec![1, 3], vec![2]));
    assert_eq!((world.producer.complete(), world.producer.is_empty()), (1, true));
    let counters = world.producer.counters();
    assert_eq!((counters.routed, counters.destinations, counters.circuits_open), (3, 3, 0));
    assert_eq!(counters.created.counts.iter().sum::<u64>(), 2);
    assert!(world.told().contains("made topic s/a with 1 partitions"));
    world.batch(&[(4, "a")]);
    world.asked.clear();
    world.run();
    assert_eq!(world.asked, ["send s/a"], "a known topic is not looked at again");
}

#[test]
fn known_destinations_are_made_before_the_first_row() {
    let list = "[sources.shop.routing.admission]\nmode = \"allowlist\"\n\
                allowlist = [{ stream = \"s\", topic = \"a\" }, { stream = \"s\", topic = \"*\" }, \
                { stream = \"default\", topic = \"unknown\" }]\nstartup_prewarm_deadline = \"10s\"";
    let mut world = World::new(&routed(list));
    assert!(world.producer.is_warm(world.now), "nothing to wait for before the start");
    world.producer.start(world.now);
    assert!(!world.producer.is_warm(world.now));
    world.broken.insert("look s/a".into(), Failure::TimedOut);
    world.run();
    assert!(world.topics.contains_key("default/unknown"));
    world.later(3);
    assert!(!world.producer.is_warm(Millis(9_999)));
    assert!(world.producer.is_warm(Millis(10_000)));
    assert!(world.told().contains("s/a was not ready in time: looking up s/a: no answer in time"));
    world.broken.clear();
    world.now = Millis(20_000);
    world.run();
    assert!(!world.topics.contains_key("s/a"), "tried again when something is sent there");
    world.batch(&[(1, "a")]);
    world.run();
    assert_eq!(world.ids("s/a"), [1]);
}

#[test]
fn a_black_hole_opens_its_breaker_and_hinders_no_other() {
    let mut world = World::new(&routed(""));
    world.batch(&[(1, "a"), (2, "b")]);
    world.run();
    world.broken.insert("s/a".into(), Failure::TimedOut);
    for batch in 0..3u128 {
        world.batch(&[(10 + batch, "a"), (20 + batch, "b")]);
        world.run();
    }
    assert_eq!(world.ids("s/b"), [2, 20, 21, 22]);
    world.later(4);
    assert_eq!(world.reasons(), [("circuit_open", "s/a".to_owned())]);
    assert_eq!(world.producer.counters().circuits_open, 1);
    assert_eq!(world.producer.pinned_by().map(TopicName::to_string).as_deref(), Some("s/a"));
    let held = world.write(30, &[Some("a"), Some("s"), None]);
    assert!(matches!(held, Routed::Held(_, _, Reason::CircuitOpen)));
    world.producer.close(world.now);
    world.broken.clear();
    world.run();
    assert_eq!(world.ids("s/a"), [1], "not before it has cooled down");
    world.later(1);
    assert_eq!(world.ids("s/a"), [1, 10, 11, 12, 30]);
    assert_eq!((world.reasons(), world.producer.complete()), (vec![], 5));
    assert!(world.told().contains("s/a takes messages again"));
}

#[test]
fn refused_rows_wait_in_order_and_the_others_go() {
    let list = "[sources.shop.routing.admission]\nmode = \"denylist\"\n\
                denylist = [{ stream = \"s\", topic = \"bad\" }]";
    let mut world = World::new(&routed(list));
    world.batch(&[(1, "a"), (2, "bad"), (3, "a")]);
    world.batch(&[(4, "a"), (5, "bad")]);
    world.batch(&[(6, "a")]);
    world.run();
    assert_eq!(world.ids("s/a"), [1, 3, 4, 6]);
    assert_eq!(world.producer.complete(), 0);
    assert_eq!(world.reasons(), [("denylist", "s/bad".to_owned())]);
    let shown = world.producer.destinations();
    let bad = shown.iter().find(|shown| &*shown.topic.topic == "bad").unwrap();
    assert_eq!((bad.state, bad.held_groups), ("denylist", 2));
    assert!(bad.held_bytes > 0 && world.producer.bytes() >= bad.held_bytes as usize);
    world.producer.abandon(world.now, 0);
    assert_eq!(world.producer.complete(), 1);
    world.producer.abandon(world.now, 1);
    assert_eq!((world.producer.complete(), world.reasons()), (3, vec![]));
}

#[test]
fn a_topic_that_cannot_be_made_waits_with_its_cause() {
    let mut world = World::new(&routed(""));
    world.refuse_making = Some(41);
    world.batch(&[(1, "a")]);
    world.run();
    assert_eq!(world.reasons(), [("waiting_destination", "s/a".to_owned())]);
    let trouble = world.producer.delivery_problems(world.now).remove(0);
    assert!(trouble.detail.contains("lacks manage_topics on stream s"), "{}", trouble.detail);
    world.later(4);
    assert_eq!(world.reasons(), [("circuit_open", "s/a".to_owned())]);
    world.refuse_making = None;
    world.later(1);
    assert_eq!((world.ids("s/a"), world.producer.complete()), (vec![1], 1));
    assert_eq!(world.producer.counters().circuits_open, 0);
}

#[test]
fn a_topic_that_vanishes_is_made_again_and_is_a_loss_only_after_a_lost_connection() {
    for is_cut in [false, true] {
        let mut world = World::new(&routed(""));
        world.batch(&[(1, "a")]);
        world.run();
        world.topics.clear();
        world.created_at = 6;
        if is_cut {
            world.producer.handle_disconnect();
        }
        world.batch(&[(2, "a")]);
        world.run();
        world.later(1);
        assert_eq!(world.ids("s/a"), [2]);
        let reason = ("destination_lost_tail", "s/a".to_owned());
        assert_eq!(world.reasons(), Vec::from_iter(is_cut.then_some(reason)));
        assert_eq!(world.producer.counters().lost_tails, u64::from(is_cut));
        assert!(world.told().contains("was recreated"));
    }
}

#[test]
fn a_topic_that_is_recreated_between_two_runs_is_a_loss_only_if_it_had_acked() {
    let mut saved = BTreeMap::new();
    // Each row is one run, with the topic's creation time, whether it acks, and the losses.
    let runs = [(5, false, 0), (6, true, 0), (6, false, 0), (7, false, 1), (8, false, 0)];
    for (created_at, acks, lost) in runs {
        let mut world = World::new(&routed(""));
        world.created_at = created_at;
        world.batch(&[(1, "a")]);
        while let Some(ask) = world.producer.next(world.now)
            && (acks || !matches!(ask.token, Token::Send(..)))
        {
            let answer = world.answer_to(&ask.request);
            world.producer.answer(world.now, ask.token, answer, &mut world.rng);
            world.producer.update_saved_topics(world.now, &mut saved);
        }
        assert_eq!(world.producer.counters().lost_tails, lost, "created at {created_at}");
    }
}

#[test]
fn a_reused_offset_is_a_loss_only_if_a_crash_can_explain_it() {
    // The topic is durable, so no crash can have emptied it.
    for (is_cut, kept, lost) in [(true, 1, 1), (true, 0, 0), (false, 1, 0), (false, 0, 0)] {
        let mut world = World::new(&routed(""));
        world.batch(&[(1, "a"), (2, "a")]);
        world.run();
        world.topics.get_mut("s/a").unwrap()[0].truncate(kept);
        if is_cut {
            world.producer.handle_disconnect();
        }
        world.batch(&[(3, "a")]);
        world.run();
        assert_eq!(world.producer.counters().lost_tails, lost);
        assert_eq!(world.reasons().len() as u64, lost);
        let told = world.told();
        assert_eq!(told.contains("gave out offset 1, at least 2 was expected"), lost == 1);
        assert!(told.contains("purged"), "{told}");
    }
}

#[test]
fn what_is_not_durable_is_told_or_refused() {
    let mut world = World::new(&plan("stream = \"s\"\ntopic = \"t\"\nrequire_durable = \"warn\""));
    world.options.clear();
    world.batch(&[(1, "x")]);
    world.run();
    assert_eq!(world.ids("s/t"), [1]);
    assert!(world.told().contains("topic s/t is not durable"));
    let strict = plan("stream = \"s\"\ntopic = \"t\"");
    let mut world = World::new(&strict);
    let durable = std::mem::take(&mut world.options);
    world.batch(&[(1, "x")]);
    world.run();
    assert!(world.ids("s/t").is_empty());
    assert_eq!(world.reasons(), [("not_durable", "s/t".to_owned())]);
    world.options = durable;
    world.later(1);
    assert_eq!((world.ids("s/t"), world.reasons()), (vec![1], vec![]));
}

#[test]
fn dead_letters_carry_their_reason_wherever_it_is_found() {
    let text = "partition_key_column = \"user\"\npartition_key_encoding = \"partition_id\"\n\
                [sources.shop.routing.topic_defaults]\npartitions_count = 2\n\
                [sources.shop.routing.admission]\nmode = \"denylist\"\n\
                denylist = [{ stream = \"s\", topic = \"bad\" }]\n\
                on_admission_failure = \"dead_letter\"\n\
                dead_letter = { stream = \"dead\", topic = \"letters\" }";
    let mut world = World::new(&routed(text));
    world.write(1, &[Some("bad"), Some("s"), None]);
    // The partition id is not yet known to be out of range.
    world.write(2, &[Some("a"), Some("s"), Some("7")]);
    world.write(3, &[Some("a"), Some("s"), Some("1")]);
    world.producer.close(world.now);
    world.run();
    assert_eq!((world.ids("s/a"), world.producer.complete()), (vec![3], 1));
    world.write(4, &[Some("a"), Some("s"), Some("x")]);
    world.producer.close(world.now);
    world.run();
    let mut letters = world.ids("dead/letters");
    letters.sort_unstable();
    assert_eq!((letters, world.producer.complete()), (vec![1, 2, 4], 2));
    let headers = String::from_utf8_lossy(&world.headers.concat()).into_owned();
    assert_eq!(headers.matches("partition_id_out_of_range").count(), 2, "{headers}");
    assert_eq!(headers.matches("denylist").count(), 1);
    let rejected = world.producer.counters().rejected.rejected;
    assert_eq!(rejected[Reason::PartitionIdOutOfRange.index()], 2);
    assert_eq!(rejected[Reason::Denylist.index()], 1);
}

#[test]
fn what_waits_is_named_by_its_first_row_until_it_is_given_up() {
    let mut world = World::new(&routed(""));
    let refused = |world: &mut World, id| match world.write(id, &[Some("\0"), Some("s"), None]) {
        Routed::Held(dest, ..) => dest,
        other => panic!("{other:?}"),
    };
    let dest = refused(&mut world, 1);
    world.producer.name_kept(dest, || "row 1 of transaction 7".to_owned());
    let dest = refused(&mut world, 2);
    world.producer.name_kept(dest, || "row 2 of transaction 7".to_owned());
    let batch = world.batch(&[(3, "a")]);
    world.run();
    let detail = world.producer.delivery_problems(world.now).remove(0).detail;
    assert_eq!(detail, "the first that waits is row 1 of transaction 7");
    let held = world.producer.pending_bytes();
    assert!(held > 0 && held < 1_000, "two messages, not the room around them: {held}");
    assert!(world.producer.bytes() > held, "an empty buffer is memory all the same");
    world.producer.abandon(world.now, batch);
    assert_eq!(world.producer.pending_bytes(), 0);
    for (id, row) in [(4, "row 5 of transaction 8"), (5, "row 1 of transaction 9")] {
        let dest = refused(&mut world, id);
        world.producer.name_kept(dest, || row.to_owned());
        world.batch(&[]);
    }
    let detail = world.producer.delivery_problems(world.now).remove(0).detail;
    assert_eq!(detail, "the first that waits is row 5 of transaction 8");
    world.producer.abandon(world.now, batch + 1);
    let detail = world.producer.delivery_problems(world.now).remove(0).detail;
    assert_eq!(detail, "the first that waits is row 1 of transaction 9");
}

#[test]
fn a_message_that_fits_no_frame_is_rejected_before_sending() {
    let huge = |producer: &mut Producer| {
        let dest = producer.destinations.find(b"s", b"t").unwrap();
        let choice = producer.any_partition(dest);
        let label = Label { dest, choice, id: 9, origin_us: 1_000 };
        producer.add(label, copy_of(&vec![0; 64 << 20], b"")).unwrap()
    };
    let bound = "stream = \"s\"\ntopic = \"t\"";
    let mut world = World::new(&plan(bound));
    world.write(1, &[]);
    let Written::Held(dest) = huge(&mut world.producer) else { panic!("it is kept") };
    world.producer.name_kept(dest, || "row 9".to_owned());
    world.write(2, &[]);
    world.producer.close(world.now);
    world.run();
    assert_eq!((world.ids("s/t"), world.reasons()), (vec![1], vec![("too_large", "s/t".into())]));
    let detail = world.producer.delivery_problems(world.now).remove(0).detail;
    let named = "; the first that waits is row 9";
    assert!(detail.starts_with("a message of ") && detail.ends_with(named), "{detail}");
    let drop = "[sources.shop.routing.admission]\non_admission_failure = \"drop\"";
    let mut world = World::new(&plan(&format!("{bound}\n{drop}")));
    assert_eq!(huge(&mut world.producer), Written::Dropped);
    world.write(2, &[]);
    world.producer.close(world.now);
    world.run();
    assert_eq!((world.ids("s/t"), world.producer.complete()), (vec![2], 1));
    assert_eq!(world.producer.counters().rejected.rejected[Reason::TooLarge.index()], 1);
}

#[test]
fn a_breaker_with_nothing_behind_it_does_not_stay_open() {
    let letters = "[sources.shop.routing.admission]\non_admission_failure = \"dead_letter\"\n\
                   dead_letter = { stream = \"d\", topic = \"dead\" }\n\
                   startup_prewarm_deadline = \"1h\"";
    let mut world = World::new(&routed(letters));
    world.broken.insert("look default/unknown".into(), Failure::TimedOut);
    world.producer.start(world.now);
    world.later(8);
    assert_eq!(world.producer.counters().circuits_open, 1);
    let refused = world.write(1, &[None, None, None]);
    assert!(matches!(refused, Routed::DeadLetter(_, Reason::CircuitOpen)));
    world.broken.clear();
    world.later(1);
    assert_eq!(world.producer.counters().circuits_open, 0);
    assert!(matches!(world.write(2, &[None, None, None]), Routed::Destination(..)));
}

#[test]
fn balanced_rows_take_turns_batch_by_batch() {
    let text = "stream = \"s\"\ntopic = \"t\"\n[sources.shop.routing.topic_defaults]\n\
                partitions_count = 3";
    let mut world = World::new(&plan(text));
    for batch in 0..6u128 {
        world.write(batch * 2, &[]);
        world.write(batch * 2 + 1, &[]);
        world.producer.close(world.now);
        world.run();
    }
    let lengths: Vec<usize> = world.topics["s/t"].iter().map(Vec::len).collect();
    assert_eq!(lengths, [4, 4, 4]);
}

/// Rows are added to an open batch while its topic is not known, known, not found, found again.
#[test]
fn rows_of_one_key_keep_their_order_while_a_topic_is_looked_up_under_an_open_batch() {
    let mut world = World::new(&routed("partition_key_column = \"user\""));
    let key = [Some("a"), Some("s"), Some("7")];
    world.write(1, &key);
    world.producer.close(world.now);
    world.write(2, &key);
    world.run();
    world.write(3, &key);
    world.producer.close(world.now);
    let ask = world.producer.next(world.now).expect("a send");
    assert!(matches!(world.write(4, &key), Routed::Destination(_, KeyChoice::Partition(_))));
    world.producer.answer(world.now, ask.token, Err(Failure::Refused(2010)), &mut world.rng);
    assert!(matches!(world.write(5, &key), Routed::Destination(_, KeyChoice::Later(_))));
    world.run();
    assert!(matches!(world.write(6, &key), Routed::Destination(_, KeyChoice::Partition(_))));
    world.producer.close(world.now);
    world.later(2);
    assert_eq!(world.ids("s/a"), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_drain_waits_for_what_is_on_its_way() {
    let mut world = World::new(&routed(""));
    world.batch(&[(1, "a")]);
    world.run();
    world.batch(&[(2, "a")]);
    let ask = world.producer.next(world.now).unwrap();
    world.batch(&[(3, "a"), (4, "new")]);
    world.producer.drain(Millis(u64::MAX));
    assert!(world.producer.next(world.now).is_none());
    assert_eq!(world.producer.outstanding(), 1);
    let answer = world.answer_to(&ask.request);
    world.producer.answer(world.now, ask.token, answer, &mut world.rng);
    assert_eq!((world.producer.outstanding(), world.producer.complete()), (0, 2));
    assert!(world.producer.next(world.now).is_none() && world.producer.wake_at().is_none());
}

#[test]
fn a_drain_makes_the_topics_of_batches_that_are_begun_and_no_others() {
    let mut world = World::new(&routed(""));
    world.batch(&[(1, "a")]);
    world.run();
    world.batch(&[(2, "a"), (3, "new")]);
    let asks: Vec<ProducerRequest> =
        std::iter::from_fn(|| world.producer.next(world.now)).collect();
    world.batch(&[(4, "later")]);
    world.producer.drain(Millis(u64::MAX));
    for ask in asks {
        let answer = world.answer_to(&ask.request);
        world.producer.answer(world.now, ask.token, answer, &mut world.rng);
    }
    assert!(world.producer.is_half_done());
    world.run();
    assert_eq!((world.producer.complete(), world.producer.is_half_done()), (2, false));
    assert_eq!(world.ids("s/new"), [3]);
    assert!(!format!("{:?}", world.producer.take_notices()).contains("later"));
}

#[test]
fn a_drain_repeats_a_lookup_unless_the_topic_itself_is_the_obstacle() {
    let denied = Failure::Refused(crate::iggy_wire::ServerError::UNAUTHORIZED);
    for (failure, can_finish) in [(Failure::Lost, true), (denied, false)] {
        let mut world = World::new(&routed(""));
        world.batch(&[(1, "a")]);
        world.run();
        world.broken.insert("look s/new".to_owned(), failure);
        world.batch(&[(2, "a"), (3, "new")]);
        world.run();
        world.producer.drain(Millis(u64::MAX));
        assert_eq!((world.producer.outstanding(), world.producer.is_half_done()), (0, true));
        assert_eq!(world.producer.has_batches_to_finish(world.now), can_finish);
        world.broken.clear();
        world.later(2);
        assert_eq!(world.producer.is_half_done(), !can_finish);
        assert!(!world.producer.has_batches_to_finish(world.now));
    }
}

#[test]
fn with_one_place_rows_and_letters_of_topics_not_known_yet_go_in_their_order() {
    let mut world = World::new(&routed(
        "partition_key_column = \"user\"\npartition_key_encoding = \"partition_id\"\n\
         [sources.shop.routing.topic_defaults]\npartitions_count = 2\n\
         [sources.shop.routing.admission]\nmax_concurrent_destinations = 1\n\
         on_admission_failure = \"dead_letter\"\n\
         dead_letter = { stream = \"s\", topic = \"dead\" }",
    ));
    let rows = [("a", "0"), ("a", "1"), ("a", "7"), ("a", "0"), ("b", "9"), ("b", "1"), ("a", "8")];
    for (id, (topic, user)) in (0..).zip(rows.iter().chain(&rows)) {
        world.write(id, &[Some(topic), Some("s"), Some(user)]);
        if id % 5 == 4 {
            world.producer.close(world.now);
        }
    }
    world.producer.close(world.now);
    let mut sent = Vec::new();
    while let Some(ask) = world.producer.next(world.now) {
        if let Request::Send { topic, record, .. } = &ask.request {
            assert_eq!(world.producer.pinned_by().map(|name| &name.topic), Some(topic));
            assert!(!world.producer.has_idle(), "more to read would only be more to hold");
            let records = scan(&record.stored(0, 0, 0), Verify::Full).unwrap();
            sent.extend(records[0].messages().map(|message| message.id));
        }
        let answer = world.answer_to(&ask.request);
        world.producer.answer(world.now, ask.token, answer, &mut world.rng);
    }
    assert_eq!(sent, (0..14).collect::<Vec<_>>());
    assert_eq!(world.topics["s/dead"].concat().len(), 6);
}

#[test]
fn an_id_outside_its_topic_is_counted_once_whether_that_was_known_or_not() {
    for policy in ["error", "drop"] {
        let mut world = World::new(&routed(&format!(
            "partition_key_column = \"user\"\npartition_key_encoding = \"partition_id\"\n\
             [sources.shop.routing.topic_defaults]\npartitions_count = 2\n\
             [sources.shop.routing.admission]\non_admission_failure = \"{policy}\""
        )));
        for rejected in [2, 4] {
            for (id, user) in (0..).zip(["7", "1", "x"]) {
                world.write(id, &[Some("a"), Some("s"), Some(user)]);
            }
            world.producer.close(world.now);
            world.run();
            let counted = world.producer.counters().rejected.rejected;
            assert_eq!(counted[Reason::PartitionIdOutOfRange.index()], rejected, "{policy}");
        }
    }
}
