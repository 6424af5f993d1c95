//! The source against a model of one upstream topic. The test plays the feed and the worker.

use std::collections::BTreeSet;

use super::*;
use crate::config::{RoutedPlan, parse_routed_mirror};
use crate::fanout::producer::Producer;
use crate::fanout::writer::BatchWriter;
use crate::iggy_wire::record::{self, build_record};
use crate::iggy_wire::{self as wire, PartitionInfo, PollFrom, Reply, Request, TopicInfo};
use crate::statefile::routed::OpaqueCheckpoint;
use crate::time::UnixMicros;

/// A partition: the offset, id and payload size of each message, and the next offset. The id is
/// also the time of the append.
#[derive(Clone, Default)]
struct Log {
    messages: Vec<(u64, u128, usize)>,
    end: u64,
}

struct Rig {
    plan: RoutedPlan,
    logs: Vec<Log>,
    created_at: u64,
    ids: u128,
    source: RoutedMirror,
    producer: Producer,
    now: Millis,
    /// The ticket, the call and the reply limit of each request in flight.
    asked: VecDeque<(u64, Request, u32)>,
    /// The memory that the feed has for the source.
    memory: u64,
    polls: usize,
    connection: u64,
    /// The most connections that a call was allowed.
    lanes: usize,
    /// The payload bytes of all replies, including those that were too large.
    served_bytes: usize,
    is_saving: bool,
    saved: Option<Checkpoint>,
    batches: u64,
    /// The ids that were appended since the last ack, and those that were acked.
    pending: Vec<u128>,
    delivered: Vec<u128>,
    warnings: String,
}

impl Rig {
    fn new(keys: &str, partitions: usize) -> Rig {
        let include = "include = [{ stream = 's', topic = 't' }]";
        let keys = format!("to = 'b'\n{include}\nrouting = {{}}\nreset_grace = '2s'\n{keys}");
        let plan = parse_routed_mirror(&keys).unwrap();
        let mut rig = Rig {
            source: RoutedMirror::new(plan.mirror().unwrap().clone(), None).unwrap(),
            producer: Producer::new(plan.delivery.clone()),
            plan,
            logs: vec![Log::default(); partitions],
            created_at: 1,
            ids: 0,
            now: Millis(1),
            asked: VecDeque::new(),
            memory: 64 << 20,
            polls: 0,
            connection: 1,
            lanes: 0,
            served_bytes: 0,
            is_saving: false,
            saved: None,
            batches: 0,
            pending: Vec::new(),
            delivered: Vec::new(),
            warnings: String::new(),
        };
        rig.restart();
        rig
    }

    fn write(&mut self, partition: usize, count: u64, size: usize) {
        let log = &mut self.logs[partition];
        for _ in 0..count {
            self.ids += 1;
            log.messages.push((log.end, self.ids, size));
            log.end += 1;
        }
    }

    fn answer(&mut self, call: Request, limit: u32) -> LinkAnswer {
        let poll = match call {
            poll @ Request::Poll { .. } => poll,
            Request::StreamTotals => return LinkAnswer::TooLarge(limit + 1),
            Request::PollSince { stream, topic, partition, time, count } => {
                let log = &self.logs[partition as usize];
                let first = log.messages.iter().find(|it| it.1 >= time.0.into());
                let from = PollFrom::Offset(first.map_or(log.end, |it| it.0));
                Request::Poll { stream, topic, partition, from, count }
            }
            request => return self.reply(&request, limit),
        };
        self.polls += 1;
        match self.reply(&poll, limit) {
            LinkAnswer::Reply(Reply::Polled(polled)) => {
                LinkAnswer::Polled(polled, Some(self.connection))
            }
            LinkAnswer::TooLarge(size) if size <= 2 << 20 => LinkAnswer::TooLarge(size),
            too_large => {
                self.connection += 1;
                too_large
            }
        }
    }

    fn reply(&mut self, request: &Request, limit: u32) -> LinkAnswer {
        let Request::Poll { partition, from, count, .. } = *request else {
            let is_lookup = matches!(request, Request::Topic { .. });
            let reply = if is_lookup { Reply::Topic(Some(self.info())) } else { Reply::Done };
            return LinkAnswer::Reply(reply);
        };
        let log = &self.logs[partition as usize];
        let from = if let PollFrom::Offset(offset) = from { offset } else { 0 };
        let mut records = Vec::<u8>::new();
        let mut found = 0;
        for &(offset, id, size) in
            log.messages.iter().filter(|it| it.0 >= from).take(count as usize)
        {
            let payload = &vec![b'x'; size];
            let message = record::Message { id, payload, ..Default::default() };
            let record = build_record(&[message]).unwrap();
            records.extend_from_slice(&record.stored(partition, offset, id as u64));
            self.served_bytes += size;
            found += 1;
        }
        if records.len() > limit as usize {
            return LinkAnswer::TooLarge(records.len() as u32);
        }
        let current_offset = log.end.saturating_sub(1);
        let records = records.into();
        let polled = wire::Polled { partition, current_offset, count: found, records };
        LinkAnswer::Reply(Reply::Polled(polled))
    }

    fn info(&self) -> TopicInfo {
        let row = |(id, log): (u32, &Log)| PartitionInfo {
            id,
            created_at: self.created_at,
            current_offset: log.end.saturating_sub(1),
            messages_count: log.messages.len() as u64,
        };
        TopicInfo {
            name: "t".into(),
            created_at: self.created_at,
            partitions_count: self.logs.len() as u32,
            message_expiry: 1,
            compression: 1,
            max_size: 0,
            size: self.logs.iter().flat_map(|log| &log.messages).map(|it| it.2 as u64).sum(),
            messages_count: self.logs.iter().map(|log| log.messages.len() as u64).sum(),
            options: Vec::new(),
            partitions: (0..).zip(&self.logs).map(row).collect(),
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut RoutedMirror, &mut SourceCtx<'_>) -> T) -> T {
        let mut rng = fastrand::Rng::with_seed(0);
        let mut actions = Vec::new();
        let yield_at = self.producer.open_bytes() + 500;
        let batch = BatchWriter::new(&mut self.producer, yield_at, false);
        let now = Now { mono: self.now, wall: UnixMicros(9) };
        let mut cx = SourceCtx { now, rng: &mut rng, batch, is_idle: false, actions: &mut actions };
        let result = call(&mut self.source, &mut cx);
        for action in actions {
            match action {
                Action::Worker(WorkerRequest::Link(request)) => {
                    if let LinkRequest::Call { ticket, call, limit, spare_lanes } = *request {
                        self.lanes = self.lanes.max(1 + spare_lanes);
                        self.asked.push_back((ticket, call, limit));
                    }
                }
                Action::SaveNow => self.is_saving = true,
                Action::Log { text, .. } => self.warnings += &text,
                _ => {}
            }
        }
        result
    }

    /// Polls the source, and notes the messages of its page that the position has passed.
    fn poll(&mut self) -> Result<(), SourceError> {
        if self.producer.is_full() {
            self.seal();
        }
        let mut page_ids = Vec::new();
        if let Some(page) = &self.source.page {
            page_ids.extend(page.records.iter().flat_map(wire::Record::messages).map(|it| it.id));
        }
        let before = self.producer.open_messages();
        let result = self.call(|source, cx| source.poll(cx));
        self.pending.extend(&page_ids[..(self.producer.open_messages() - before) as usize]);
        result.map(drop)
    }

    /// Answers one request, and gives the source a turn.
    fn step(&mut self) -> Result<(), SourceError> {
        self.now.0 += 20;
        self.answer_next()?;
        self.save_if_wanted()?;
        self.poll()?;
        self.grant_reads();
        Ok(())
    }

    fn save_if_wanted(&mut self) -> Result<(), SourceError> {
        if std::mem::take(&mut self.is_saving) {
            self.saved = Some(self.source.checkpoint());
            self.call(|source, cx| source.handle_event(cx, SourceEvent::Saved))?;
        }
        Ok(())
    }

    fn answer_next(&mut self) -> Result<(), SourceError> {
        let Some((ticket, call, limit)) = self.asked.pop_front() else { return Ok(()) };
        let event =
            WorkerEvent::Link(ticket, Box::new((self.answer(call, limit), Delivery::default())));
        self.call(|source, cx| source.handle_event(cx, SourceEvent::Worker(event)))
    }

    fn grant_reads(&mut self) {
        while let input @ Input { reads_side_by_side: true, .. } = self.source.input() {
            let used = input.held + input.reading.unwrap_or(0);
            assert!(used <= self.memory, "{used} bytes are used without the oversize permit");
            self.source.plan_read(Now { mono: self.now, wall: UnixMicros(9) }, self.memory - used);
            if self.source.input().wanted.is_none() {
                return;
            }
            let credit = SourceEvent::Credit { linger: Default::default() };
            self.call(|source, cx| source.handle_event(cx, credit)).unwrap();
        }
        assert!(self.asked.len() <= 1, "an oversized request runs alone");
    }

    /// Answers all requests in flight after 40 ms, and appends their messages.
    fn round_trip(&mut self) {
        self.now.0 += 20;
        while !self.asked.is_empty() {
            self.answer_next().unwrap();
        }
        while self.source.page.is_some() {
            self.poll().unwrap();
        }
        self.step().unwrap();
        self.ack();
    }

    /// Appends the pages that have arrived, including those that were read ahead.
    fn append_all_answers(&mut self) {
        while self.source.page.is_some() {
            self.poll().unwrap();
            self.grant_reads();
        }
    }

    fn seal(&mut self) {
        self.source.sealed(self.batches, self.producer.open_messages());
        self.producer.close(self.now);
        self.batches += 1;
    }

    fn ack(&mut self) {
        self.seal();
        self.source.acked(self.batches);
        self.delivered.append(&mut self.pending);
    }

    fn restart(&mut self) {
        self.call(|source, cx| {
            source.rewind(cx);
            source.stop(cx, Stop::Suspend);
        });
        self.pending.clear();
        self.producer = Producer::new(self.plan.delivery.clone());
        self.is_saving = false;
        self.call(|source, cx| source.start(cx)).unwrap();
    }

    fn crash(&mut self) {
        let plan = self.plan.mirror().unwrap().clone();
        self.source = RoutedMirror::new(plan, self.saved.as_ref()).unwrap();
        self.asked = VecDeque::new();
        self.restart();
    }

    /// Runs for longer than `reset_grace` and `discovery_interval`. Returns the code of a stop.
    fn settle(&mut self) -> Option<&'static str> {
        for _ in 0..600 {
            let result = self.step();
            self.ack();
            match result {
                Ok(()) => {}
                Err(error) if matches!(error.kind(), SourceError::BadMessage(..)) => {
                    return Some(error.into_problem().reason.code);
                }
                Err(error) => panic!("{error:?}"),
            }
        }
        None
    }
}

#[test]
fn crashes_and_rewinds_lose_no_message_and_keep_the_order() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut rig = Rig::new("", 2);
        for _ in 0..400 {
            let partition = rng.usize(..rig.logs.len());
            match rng.u8(..100) {
                0 => rig.crash(),
                1 => rig.restart(),
                2 if rig.logs.len() < 4 => rig.logs.push(Log::default()),
                3 if rig.logs[partition].end > 0 => {
                    rig.logs[partition].end += 1000;
                    rig.write(partition, 1, 10);
                }
                4 => rig.write(partition, 1, 20_000),
                5..10 => rig.write(partition, rng.u64(1..9), 10),
                10..14 => rig.seal(),
                14..18 => rig.ack(),
                18..21 => rig.saved = Some(rig.source.checkpoint()),
                21..30 => rng.shuffle(rig.asked.make_contiguous()),
                _ => rig.step().unwrap(),
            }
        }
        assert_eq!(rig.settle(), None, "seed {seed}");
        for log in &rig.logs {
            let written: Vec<u128> = log.messages.iter().map(|it| it.1).collect();
            let mut seen = BTreeSet::new();
            let first = rig.delivered.iter().filter(|id| written.contains(id) && seen.insert(**id));
            assert_eq!(first.copied().collect::<Vec<_>>(), written, "seed {seed}");
        }
        assert_eq!(rig.source.status(rig.now).lag_messages, Some(0), "seed {seed}");
    }
}

#[test]
fn partitions_are_polled_side_by_side_and_then_only_when_they_have_grown() {
    let mut rig = Rig::new("", 64);
    (0..64).for_each(|partition| rig.write(partition, 100, 200));
    (0..12).for_each(|_| rig.round_trip());
    assert_eq!(rig.delivered.len(), 6400);

    (0..20).for_each(|_| rig.round_trip());
    rig.polls = 0;
    rig.write(37, 1, 200);
    (0..8).for_each(|_| rig.round_trip());
    assert_eq!((rig.delivered.len(), rig.polls), (6401, 1));
}

#[test]
fn one_distant_partition_is_read_over_several_connections_and_each_message_only_once() {
    for (keys, lanes) in [("", 4..=64), ("max_upstream_connections = 4", 4..=4)] {
        let mut rig = Rig::new(keys, 1);
        rig.write(0, 20_000, 1000);
        let mut rng = fastrand::Rng::with_seed(1);
        // Pacing spreads the requests over the round trip, so time must pass in small steps. Each
        // element is the number of requests that were sent in one of the last 40 ms.
        let mut sent = VecDeque::from([0; 40]);
        for _ in 0..6000 {
            rig.now.0 += 1;
            let due = sent.pop_front().unwrap();
            let later = (rig.asked.len() - due).min(4);
            rng.shuffle(&mut rig.asked.make_contiguous()[..due + later]);
            (0..due).for_each(|_| rig.answer_next().unwrap());
            rig.save_if_wanted().unwrap();
            rig.poll().unwrap();
            rig.grant_reads();
            rig.append_all_answers();
            rig.ack();
            sent.push_back(rig.asked.len() - sent.iter().sum::<usize>());
        }
        assert!(rig.delivered.iter().copied().eq(1..=20_000), "{}", rig.delivered.len());
        assert!(lanes.contains(&rig.lanes), "{}", rig.lanes);
        assert!(rig.served_bytes < 22_000_000, "{}", rig.served_bytes);
    }
}

#[test]
fn a_purge_and_a_refill_among_the_ranges_of_a_backlog_never_mix_two_logs() {
    for steps in 5..40 {
        let mut rig = Rig::new("on_history_changed = 'restart'", 1);
        let mut rng = fastrand::Rng::with_seed(steps);
        rig.write(0, 2000, 1000);
        for _ in 0..steps {
            rng.shuffle(rig.asked.make_contiguous());
            rig.step().unwrap();
            rig.append_all_answers();
        }
        rig.logs[0] = Log::default();
        rig.write(0, 2100, 1000);
        rng.shuffle(rig.asked.make_contiguous());
        for _ in 0..200 {
            rig.round_trip();
            rig.append_all_answers();
        }
        let old = rig.delivered.iter().take_while(|id| **id <= 2000).count() as u128;
        assert!(rig.delivered.iter().copied().eq((1..=old).chain(2001..=4100)), "{steps} steps");
    }
}

#[test]
fn the_requests_stay_within_any_memory_and_a_larger_one_runs_alone() {
    for memory in [256 << 10, 1 << 20, 4 << 20] {
        let mut rig = Rig { memory, ..Rig::new("", 8) };
        (0..8).for_each(|partition| rig.write(partition, 30, 10_000));
        rig.write(3, 1, 5 << 20);
        (0..600).for_each(|_| rig.round_trip());
        assert_eq!(rig.delivered.len(), 241, "{memory} bytes");
    }
}

#[test]
fn latest_is_saved_before_the_first_poll_and_new_partitions_start_at_their_first_message() {
    let mut rig = Rig::new("initial_offset = 'latest'", 1);
    rig.write(0, 3, 10);
    while !rig.asked.iter().any(|it| matches!(it.1, Request::Poll { .. })) {
        rig.step().unwrap();
    }
    rig.logs.push(Log::default());
    rig.write(0, 1, 10);
    rig.write(1, 1, 10);
    rig.crash();
    assert_eq!(rig.settle(), None);
    rig.delivered.sort_unstable();
    assert_eq!(rig.delivered, [4, 5]);
}

#[test]
fn retention_is_reported_or_stops_the_source() {
    for (keys, stop, delivered) in [
        ("", None, &[1, 2, 5, 6][..]),
        ("on_offset_expired = 'fail'", Some("offset_expired"), &[1, 2][..]),
    ] {
        let mut rig = Rig::new(keys, 1);
        rig.write(0, 2, 10);
        rig.settle();
        rig.write(0, 4, 10);
        rig.logs[0].messages.drain(..4);
        assert_eq!((rig.settle(), &rig.delivered[..]), (stop, delivered));
        assert_eq!(rig.warnings.contains("removed offsets 2 to 3"), stop.is_none());
    }
}

#[test]
fn a_purge_and_a_refill_at_any_step_across_a_gap_are_noticed() {
    for steps in 0..60 {
        let mut rig = Rig::new("on_history_changed = 'restart'", 1);
        rig.write(0, 2, 10);
        rig.settle();
        rig.write(0, 4, 10);
        rig.logs[0].messages.drain(..4);
        (0..steps).for_each(|_| rig.step().unwrap());
        rig.logs[0] = Log::default();
        rig.write(0, 9, 10);
        assert_eq!(rig.settle(), None);
        assert!(rig.delivered.ends_with(&Vec::from_iter(7..=15)), "{steps}: {:?}", rig.delivered);
    }
}

#[test]
fn another_history_stops_the_source_or_is_copied_from_its_first_message() {
    let changes: [fn(&mut Rig); 4] = [
        // Purged and shorter, purged and longer, recreated, and a lost tail before a hole.
        |rig| rig.logs[0] = Log::default(),
        |rig| {
            rig.logs[0] = Log::default();
            rig.write(0, 9, 10);
        },
        |rig| (rig.logs[0], rig.created_at) = (Log::default(), 2),
        |rig| {
            rig.logs[0].messages.pop();
            rig.logs[0].end = 65_537;
        },
    ];
    for (change, policy) in changes.into_iter().flat_map(|it| [(it, "fail"), (it, "restart")]) {
        let mut rig = Rig::new(&format!("on_history_changed = '{policy}'"), 1);
        rig.write(0, 3, 10);
        rig.settle();
        change(&mut rig);
        rig.write(0, 1, 10);
        assert_eq!(rig.settle(), (policy == "fail").then_some("history_changed"));
        let now = rig.logs[0].messages.iter().map(|it| it.1).filter(|_| policy == "restart");
        assert_eq!(rig.delivered[3..], now.collect::<Vec<_>>());
    }
}

#[test]
fn a_start_at_the_end_and_a_large_message_are_compared_after_a_stall() {
    for (keys, size) in [("initial_offset = 'latest'", 10), ("", 20_000)] {
        let mut rig = Rig::new(keys, 1);
        rig.write(0, 3, size);
        rig.settle();
        while !rig.asked.is_empty() {
            rig.step().unwrap();
        }
        rig.logs[0] = Log::default();
        rig.write(0, 9, 10);
        rig.now.0 += 60_000;
        assert_eq!(rig.settle(), Some("history_changed"), "{keys}");
    }
}

#[test]
fn a_large_last_message_is_not_read_again_and_a_refilled_log_is_still_noticed() {
    for size in [1_000, 20_000, 1_200_000] {
        let mut rig = Rig::new("", 1);
        for _ in 0..10 {
            rig.write(0, 1, size);
            (0..25).for_each(|_| rig.step().map(|()| rig.ack()).unwrap());
        }
        assert_eq!(rig.delivered.len(), 10);
        assert!(rig.served_bytes <= 13 * size, "{} bytes of {size}", rig.served_bytes);
        rig.logs[0] = Log::default();
        rig.write(0, 10, size);
        assert_eq!(rig.settle(), Some("history_changed"), "{size}");
    }
}

#[test]
fn a_purge_is_noticed_between_any_two_polls_of_a_backlog_of_large_messages() {
    for (size, steps) in [20_000, 400_000, 700_000]
        .into_iter()
        .flat_map(|size| (0..24).map(move |steps| (size, steps)))
    {
        let mut rig = Rig::new("", 1);
        rig.write(0, 1, size);
        rig.settle();
        rig.write(0, 200, size);
        (0..steps).for_each(|_| rig.step().map(|()| rig.ack()).unwrap());
        // The ids are also the times of the appends, in microseconds.
        rig.logs[0] = Log::default();
        rig.ids = u128::from(rig.now.0) * 1000;
        rig.write(0, 300, size);
        assert_eq!(rig.settle(), Some("history_changed"), "{size} bytes, {steps} steps");
        assert!(rig.delivered.iter().all(|id| *id <= 201), "{size} bytes, {steps} steps");
    }
}

#[test]
fn a_topic_that_takes_the_name_of_an_empty_one_is_noticed_before_its_messages_are_sent() {
    for steps in 0..8 {
        let mut rig = Rig::new("", 1);
        rig.settle();
        (0..steps).for_each(|_| rig.step().unwrap());
        rig.created_at = 0;
        rig.write(0, 3, 10);
        assert_eq!(rig.settle(), Some("history_changed"));
        assert!(rig.delivered.is_empty() && rig.pending.is_empty(), "{steps} steps");
    }
}

#[test]
fn a_backlog_of_large_messages_is_read_about_once() {
    for size in [20_000, 400_000, 700_000] {
        let mut rig = Rig::new("", 1);
        rig.write(0, 60, size);
        assert_eq!((rig.settle(), rig.delivered.len()), (None, 60));
        assert!(rig.served_bytes <= 80 * size, "{} bytes of {size}", rig.served_bytes);
    }
}

#[test]
fn messages_that_a_server_shows_late_are_read_and_the_last_one_is_not_repeated_meanwhile() {
    for size in [20_000, 700_000] {
        let mut rig = Rig::new("", 1);
        rig.write(0, 4, size);
        let hidden = rig.logs[0].messages.split_off(2);
        assert_eq!((rig.settle(), rig.delivered.len()), (None, 2));
        let served_bytes = rig.served_bytes;
        rig.settle();
        assert_eq!(rig.served_bytes, served_bytes, "{size}");
        rig.logs[0].messages.extend(hidden);
        assert_eq!((rig.settle(), &rig.delivered[..]), (None, &[1, 2, 3, 4][..]), "{size}");
    }
}

#[test]
fn idle_partitions_with_huge_last_messages_keep_a_new_connection() {
    let mut rig = Rig::new("poll_interval = '1ms'", 2);
    (0..2).for_each(|partition| rig.write(partition, 1, 4 << 20));
    rig.settle();
    rig.connection = 100;
    assert_eq!((rig.settle(), rig.connection), (None, 100));
}

#[test]
fn a_restarted_server_whose_clock_has_gone_back_is_compared_by_its_last_message() {
    let mut rig = Rig::new("", 1);
    rig.ids = 100;
    rig.write(0, 3, 20_000);
    rig.settle();
    rig.logs[0] = Log::default();
    rig.ids = 0;
    rig.connection = 2;
    rig.write(0, 3, 20_000);
    assert_eq!(rig.settle(), Some("history_changed"));
}

#[test]
fn the_position_follows_to_a_copy_with_any_offsets_and_to_nothing_else() {
    for (shift, size, has_last) in
        [(0, 10, true), (70, 10, true), (7, 2 << 20, true), (0, 9, false)]
    {
        let mut rig = Rig::new("", 3);
        rig.write(0, 40, 10);
        rig.write(1, 2, size);
        rig.settle();
        rig.logs[1].messages.truncate(1 + usize::from(has_last));
        for log in &mut rig.logs {
            log.messages.iter_mut().for_each(|message| message.0 += shift);
            log.end += shift;
        }
        (0..3).for_each(|partition| rig.write(partition, 1, 10));
        rig.created_at = 2;
        rig.restart();
        assert_eq!(rig.settle(), (!has_last).then_some("history_changed"));
        rig.delivered.sort_unstable();
        assert_eq!(rig.delivered, (1..=if has_last { 45 } else { 42 }).collect::<Vec<_>>());
    }
}

#[test]
fn a_hole_is_crossed_and_logged_also_after_a_large_message() {
    for size in [10, 3 << 20] {
        let mut rig = Rig::new("", 1);
        rig.write(0, 2, size);
        rig.settle();
        rig.logs[0].end = 65_537;
        rig.write(0, 1, 10);
        assert_eq!((rig.settle(), &rig.delivered[..]), (None, &[1, 2, 3][..]));
        assert!(rig.warnings.contains("offsets 2 to 65536"), "{}", rig.warnings);
    }
}

#[test]
fn a_checkpoint_of_version_1_opens_and_is_written_again_unchanged() {
    let bytes = b"\x01\x01s\x01t\x01\x01\x07\x04\x00\x05\x03\x09\x01\x01\x00\x00\x02\x08\x01\
                  \x03\x06\x02\x02";
    let display = "s/t/0=5 s/t/1=0 s/t/2=8 s/t/3=6 (2 offsets expired)".to_owned();
    let saved =
        OpaqueCheckpoint { kind: "iggy_routed".into(), version: 1, bytes: bytes.into(), display };
    let mut rig = Rig::new("", 1);
    rig.saved = Some(Checkpoint::Opaque(saved));
    rig.crash();
    assert_eq!(Some(rig.source.checkpoint()), rig.saved);
}

#[test]
fn a_checkpoint_with_witnesses_is_frozen() {
    let bytes = include_bytes!("../../../tests/golden/state/v1.iggy_routed_witness").to_vec();
    let display = "s/t/0=5 s/t/1=8".to_owned();
    let saved = OpaqueCheckpoint { kind: "iggy_routed".into(), version: 1, bytes, display };
    let saved = Checkpoint::Opaque(saved);
    let position = MirrorPosition::decode(&saved).unwrap();
    let [read, emptied] = [0, 1].map(|partition| position.cursor(0, partition));
    assert_eq!((read.reply.appended_at, read.reply.end, emptied.witness().start), (100, 20, 8));
    assert_eq!(position.checkpoint(), saved);
}

#[test]
fn a_checkpoint_with_ledgers_begins_with_the_one_that_an_earlier_release_reads() {
    let earlier = include_bytes!("../../../tests/golden/state/v1.iggy_routed_witness");
    let ledger = include_bytes!("../../../tests/golden/state/v1.mirror_ledger");
    let bytes = [&earlier[..], &[1, 1, 0, ledger.len() as u8], ledger].concat();
    let display = "s/t/0=5 s/t/1=8".to_owned();
    let saved = OpaqueCheckpoint { kind: "iggy_routed".into(), version: 1, bytes, display };
    let saved = Checkpoint::Opaque(saved);
    let position = MirrorPosition::decode(&saved).unwrap();
    assert_eq!(position.topics[0].ledgers[&0], ledger);
    assert_eq!(position.checkpoint(), saved);
}

#[test]
fn the_offsets_of_iggys_connector_are_continued() {
    let mut rig = Rig::new("", 1);
    rig.write(0, 7, 10);
    let state = b"\x93\x81\x00\x04\x05\x00";
    rig.saved = Some(import(rig.plan.mirror().unwrap(), state).unwrap());
    rig.crash();
    assert_eq!((rig.settle(), &rig.delivered[..]), (None, &[6, 7][..]));
}

#[test]
fn another_message_with_the_same_offset_and_id_has_another_position() {
    let topic = TopicName::new("s", "t");
    let position = |view| UpstreamMessage { topic: &topic, key: "0", view }.position();
    let view =
        MessageView { offset: 5, id: 7, origin_timestamp: 1, payload: b"old", user_headers: &[] };
    let others = [
        MessageView { payload: b"new", ..view },
        MessageView { origin_timestamp: 2, ..view },
        MessageView { offset: 6, ..view },
    ];
    assert!(!others.map(position).contains(&position(view)));
}
