//! Runs the judge on a toy log with every short sequence of events, and on the claims of one node
//! of a cluster.

use std::sync::Arc;
use std::time::Duration;

use super::judge::Doubt;
use super::*;
use crate::batch::TopicName;
use crate::iggy_wire::PartitionInfo;
use crate::ingest::iggy::evidence::{
    AgreedPartition, AgreedStart, AgreedTopic, Evidence, MajorityTopics,
};
use crate::sabotage::choose;
use crate::time::Millis;

const GRACE: Duration = Duration::from_secs(60);
const CREATED_AT: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Append,
    TrimOne,
    TrimAll,
    Purge,
    Delete,
    Recreate,
    /// An older topic with two messages is renamed into place.
    RenameIntoPlace,
    /// The reader looks at a server that is starting, and returns no message yet.
    LookTooEarly,
    Look,
}

const EVENTS: [Event; 9] = {
    use Event::*;
    [Append, TrimOne, TrimAll, Purge, Delete, Recreate, RenameIntoPlace, LookTooEarly, Look]
};

/// One partition. The append time of each message is unique, and so serves as its hash too.
#[derive(Clone, Debug, Default)]
struct ToyLog {
    /// Tells the logs apart. The judge never sees it.
    number: u64,
    created_at: Option<u64>,
    start: u64,
    append_times: Vec<u64>,
}

impl ToyLog {
    fn end(&self) -> u64 {
        self.append_times.len() as u64
    }

    fn lookup(&self) -> Option<TopicInfo> {
        let created_at = self.created_at?;
        let messages_count = self.end() - self.start;
        let current_offset = self.end().saturating_sub(1);
        Some(TopicInfo {
            name: "t".into(),
            created_at,
            partitions_count: 1,
            message_expiry: 0,
            compression: 1,
            max_size: 0,
            size: 0,
            messages_count,
            options: Vec::new(),
            partitions: vec![PartitionInfo { id: 0, created_at, current_offset, messages_count }],
        })
    }

    fn poll(&self, from: u64) -> ShownLog {
        let offset = from.max(self.start);
        let time = self.append_times.get(offset as usize);
        let first = time.map(|&time| ShownMessage { offset, hash: time as u32, appended_at: time });
        ShownLog::new(from, first, self.end())
    }
}

/// A log on a single server, and a reader that follows it.
#[derive(Clone, Debug)]
struct World {
    clock: u64,
    log: ToyLog,
    known: KnownLog,
    known_number: u64,
}

impl World {
    /// The reader has read a log of three messages, of which retention has removed `trimmed`.
    fn new(trimmed: u64) -> World {
        let append_times = vec![101, 102, 103];
        let log = ToyLog { number: 0, created_at: Some(CREATED_AT), start: trimmed, append_times };
        let mut world = World { clock: 200, log, known: KnownLog::default(), known_number: 0 };
        world.read();
        world
    }

    fn apply(&mut self, event: Event) -> Result<(), String> {
        self.clock += 2;
        let now = self.clock;
        let log = &mut self.log;
        let next_log = |created_at| ToyLog { number: now, created_at, ..ToyLog::default() };
        match event {
            Event::Append => log.append_times.push(now),
            Event::TrimOne => log.start = log.end().min(log.start + 1),
            Event::TrimAll => log.start = log.end(),
            Event::Purge => *log = next_log(log.created_at),
            Event::Delete => *log = next_log(None),
            Event::Recreate => *log = next_log(Some(now)),
            Event::RenameIntoPlace => {
                *log = ToyLog { append_times: vec![1, 2], ..next_log(Some(now - 200)) }
            }
            Event::LookTooEarly => return self.look_too_early(),
            Event::Look => return self.look(),
        }
        Ok(())
    }

    /// Reads the present log up to its end.
    fn read(&mut self) {
        let Some(topic_created_at) = self.log.created_at else { return };
        let is_same = std::mem::replace(&mut self.known_number, self.log.number) == self.log.number;
        let mut witness = if is_same { self.known.witness } else { Witness::default() };
        match self.log.poll(self.log.end().saturating_sub(1)).first {
            Some(last) => {
                witness.message = Some(last.identity());
                witness.handle_append_time(last.append_time());
            }
            None => witness.start = self.log.start,
        }
        self.known = KnownLog { topic_created_at, end: self.log.end(), witness, ..self.known };
    }

    /// Asks as a mirror does: a lookup, the poll of the witness, and then the judge's probes.
    fn ask(&self, judge: &mut Judge, log: &ToyLog, now: Millis) -> Verdict {
        let name = TopicName::new("s", "t");
        let by = Observer::new(&name, &Evidence::OneNode, GRACE);
        let info = log.lookup();
        let topic = KnownLog { end: 0, ..self.known };
        let verdict = judge.observe(&topic, &Observation::Lookup(info.as_ref()), &by, now);
        if verdict != Verdict::Continue {
            return verdict;
        }
        let mut poll =
            |from| judge.observe(&self.known, &Observation::Poll(log.poll(from)), &by, now);
        match poll(self.known.witness.probe_offset().unwrap_or(self.known.end)) {
            Verdict::Doubted(doubt) if doubt.probe() == Some(Probe::FirstMessage) => poll(0),
            verdict => verdict,
        }
    }

    fn look_too_early(&self) -> Result<(), String> {
        let starting =
            ToyLog { created_at: Some(self.known.topic_created_at), ..ToyLog::default() };
        let mut judge = Judge::default();
        let times = [Millis(0), Millis(1), Millis(59_999)];
        match times.map(|now| self.ask(&mut judge, &starting, now)) {
            [.., Verdict::Ended(_)] => Err("a server that is starting has ended the log".into()),
            _ => Ok(()),
        }
    }

    fn look(&mut self) -> Result<(), String> {
        let mut judge = Judge::default();
        let times = [Millis(0), Millis(1), Millis(0) + GRACE];
        let [first, second, last] = times.map(|now| self.ask(&mut judge, &self.log, now));
        let is_same_log = self.log.number == self.known_number;
        let is_same_topic = self.log.created_at == Some(self.known.topic_created_at);
        // These are the stated limits: nothing was read, or retention has trimmed the new log.
        let looks_the_same = is_same_topic && self.log.start >= self.known.end;
        let has_old_offset = is_same_topic && self.log.start < self.known.end.min(self.log.end());
        let is_ended = |verdict| matches!(verdict, Verdict::Ended(_));
        let fault = if is_same_log || looks_the_same {
            ([first, second, last] != [Verdict::Continue; 3]).then_some("the log is doubted")
        } else if !is_ended(last) {
            Some("another log is not noticed")
        } else if has_old_offset && is_ended(first) {
            Some("a purge is believed before a lookup")
        } else {
            (has_old_offset && !is_ended(second)).then_some("a proven purge waits for the grace")
        };
        self.read();
        fault.map_or(Ok(()), |fault| Err(format!("{fault}: {first:?}, {second:?}, {last:?}")))
    }

    /// Tries every sequence of up to `depth` events, each followed by a look. Returns their number.
    fn explore(&self, depth: u32) -> Result<u64, String> {
        self.clone().look()?;
        let mut count = 1;
        for event in EVENTS.into_iter().filter(|_| depth > 0) {
            let mut next = self.clone();
            let explored = next.apply(event).and_then(|()| next.explore(depth - 1));
            count += explored.map_err(|fault| format!("{event:?}, {fault}"))?;
        }
        Ok(count)
    }
}

#[test]
fn every_sequence_of_six_events_gets_the_right_verdict() {
    for trimmed in [0, 3] {
        assert_eq!(World::new(trimmed).explore(6), Ok((0..=6).map(|len| 9_u64.pow(len)).sum()));
    }
}

#[test]
fn the_toy_log_catches_a_planted_bug_in_each_rule() {
    let is_caught = || [0, 3].iter().any(|trimmed| World::new(*trimmed).explore(4).is_err());
    for bug in [
        Sabotage::StartFallIgnored,
        Sabotage::AppendTimeIgnored,
        Sabotage::ContradictionUnconfirmed,
    ] {
        choose(Some(bug));
        assert!(is_caught(), "{bug:?}");
    }
    choose(None);
    for bug in [Sabotage::EmptyAnswerIsReset, Sabotage::ForkNotNoticed] {
        choose(Some(bug));
        assert!(is_caught(), "{bug:?}");
    }
}

/// A steady majority, asked at second 70, whose partition holds these offsets.
fn majority(name: &TopicName, start: u64, end: u64) -> Evidence {
    let start = AgreedStart::Counted { lacks_below: start, holds_from: start };
    let topic = AgreedTopic {
        created_at: CREATED_AT,
        partitions: vec![AgreedPartition { end, start, absent_at: None }],
        is_disputed: false,
        has_replica_majority: true,
        has_majority_in_step: true,
    };
    Evidence::Majority(MajorityTopics {
        as_of: Some(Millis(70_000)),
        is_current: true,
        steady_for: Some(GRACE),
        moved_at: None,
        scope: Arc::default(),
        topics: Arc::new([(name.clone(), topic)].into()),
    })
}

#[test]
fn a_node_of_a_cluster_ends_a_log_only_with_the_majority() {
    let name = TopicName::new("s", "t");
    let world = World::new(3);
    let known = world.known;
    let untrimmed = ToyLog { start: 0, ..world.log.clone() };
    let emptied = ToyLog { created_at: Some(CREATED_AT), ..ToyLog::default() };
    let fell = Ending::Rewritten(Contradiction::StartFell(2));
    let doubted = |ending| Verdict::Doubted(Doubt { ending, since: Millis(0), is_likely: false });
    for (log, (start, end), is_chosen_node, expected) in [
        (&untrimmed, (3, 3), true, Verdict::Continue),
        (&untrimmed, (0, 3), true, Verdict::Ended(fell)),
        (&untrimmed, (0, 3), false, doubted(fell)),
        (&emptied, (3, 3), true, doubted(Ending::EndFell)),
        (&emptied, (0, 0), true, Verdict::Ended(Ending::EndFell)),
    ] {
        let evidence = majority(&name, start, end);
        let by = Observer { is_chosen_node, ..Observer::new(&name, &evidence, GRACE) };
        let mut judge = Judge::default();
        let poll = Observation::Poll(log.poll(2));
        judge.observe(&known, &poll, &by, Millis(0));
        judge.observe(&known, &Observation::Lookup(log.lookup().as_ref()), &by, Millis(1));
        assert_eq!(judge.observe(&known, &poll, &by, Millis(70_000)), expected, "{start}..{end}");
    }
}

#[test]
fn a_start_counts_only_if_the_majority_lacks_the_messages_below_it() {
    let name = TopicName::new("s", "t");
    let known = World::new(0).known;
    for (evidence, is_confirmed) in [
        (Evidence::OneNode, true),
        (Evidence::Pending, false),
        (majority(&name, 19, 30), false),
        (majority(&name, 20, 30), true),
    ] {
        assert_eq!(Observer::new(&name, &evidence, GRACE).confirms_start(&known, 20), is_confirmed);
    }
}
