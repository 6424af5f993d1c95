//! The source against a model server that has large groups of equal times, returns them in any
//! order, fails and exceeds the reply limit, while the source is rewound, paused and restarted.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::mpsc;
use std::time::Duration;

use super::*;
use crate::fanout::producer::Producer;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::poller::dialect::{Page, Row};
use crate::ingest::source::{BatchId, CheckpointFormat, Stop};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::time::{Millis, Now, UnixMicros};

/// The wall clock, in microseconds. One row lies within the lag, and is never read.
const WALL: u64 = 100_000_000;
const RECENT: i64 = 99_000_000_000;
const MAX_REPLY: usize = 4096;

/// A dialect that reports the id and the number of each row that the source passes.
struct Logged<D>(D, mpsc::Sender<(u128, u64)>);

impl<D: Dialect> Dialect for Logged<D> {
    const FORMAT: CheckpointFormat = D::FORMAT;
    type Cursor = D::Cursor;
    type Key = (D::Key, u128, u64);

    fn query(&self, cursor: &D::Cursor, bounds: Bounds) -> Query {
        self.0.query(cursor, bounds)
    }

    fn page(
        &mut self,
        cursor: &mut D::Cursor,
        bounds: Bounds,
        body: &[u8],
    ) -> Result<Page<Self::Key>, SourceError> {
        let Page { rows, bytes, has_more } = self.0.page(cursor, bounds, body)?;
        let rows = rows.into_iter().map(|Row { key, id, time, payload }| {
            let value: Value = serde_json::from_slice(payload.as_ref().unwrap()).unwrap();
            Row { key: (key, id, value["value"].as_u64().unwrap()), id, time, payload }
        });
        Ok(Page { rows: rows.collect(), bytes, has_more })
    }

    fn advance(&self, cursor: &mut D::Cursor, (key, id, number): Self::Key) {
        self.1.send((id, number)).unwrap();
        self.0.advance(cursor, key);
    }
}

/// The time and the number of each row.
struct Server {
    rows: Vec<(i64, u64)>,
    /// The user's query compares with `>=`.
    is_inclusive: bool,
    /// Flux limits each series by itself.
    series: u64,
}

impl Server {
    fn new(rng: &mut fastrand::Rng) -> Server {
        let (mut rows, mut time) = (Vec::new(), 10_000_000_000);
        for _ in 0..rng.u8(1..8) {
            time += rng.choice([1, 1, 2, 1_000_000]).unwrap();
            for _ in 0..rng.choice([1, 2, 5, 14]).unwrap() {
                rows.push((time, rows.len() as u64));
            }
        }
        rows.push((RECENT, 999));
        Server { rows, is_inclusive: rng.bool(), series: rng.u64(1..4) }
    }

    fn answer(&mut self, query: &Query, rng: &mut fastrand::Rng) -> Answer {
        let request: Value = serde_json::from_str(&query.body).unwrap();
        rng.shuffle(&mut self.rows);
        self.rows.sort_by_key(|(time, _)| *time);
        let body = match (request["q"].as_str(), request["query"].as_str()) {
            (Some(text), _) => self.sql(text),
            (_, Some(text)) => self.flux(text, rng),
            _ => self.search(&request),
        };
        match rng.u8(..12) {
            0 => Answer::Refused(503, "busy".into()),
            1 => Answer::Body(b"<html>".to_vec()),
            _ if body.len() > MAX_REPLY => Answer::TooLarge,
            _ => Answer::Body(body.into_bytes()),
        }
    }

    fn select(&self, text: &str, is_in: impl Fn(u64) -> bool) -> Vec<(Timestamp, u64)> {
        let words: Vec<&str> = text.split(' ').collect();
        let from = Timestamp::parse(words[0]).unwrap().0 + i64::from(!self.is_inclusive);
        let rows = self.rows.iter().filter(|(time, number)| *time >= from && is_in(*number));
        rows.take(words[1].parse().unwrap()).map(|(time, n)| (Timestamp(*time), *n)).collect()
    }

    fn sql(&self, text: &str) -> String {
        let line = |(time, n)| format!("{{\"time\":\"{time}\",\"value\":{n}}}\n");
        self.select(text, |_| true).into_iter().map(line).collect()
    }

    fn flux(&self, text: &str, rng: &mut fastrand::Rng) -> String {
        let (head, start) =
            ("#datatype,long,long,string,long\n,table,_start,_time,_value\n", rng.u8(..));
        let table = |series| {
            let rows = self.select(text, |number| number % self.series == series).into_iter();
            rows.map(move |(time, n)| format!(",{series},{start},{time},{n}\n"))
        };
        head.to_owned() + &(0..self.series).flat_map(table).collect::<String>()
    }

    fn search(&self, request: &Value) -> String {
        let range = &request["query"]["bool"]["filter"][1]["range"]["@timestamp"];
        let until = Timestamp::parse(range["lte"].as_str().unwrap()).unwrap().0;
        let after = &request["search_after"];
        let after = after[0].as_i64().map(|time| (time, after[1].as_str().unwrap().to_owned()));
        let sorted: BTreeSet<_> = self.rows.iter().map(|(at, n)| (*at, n.to_string())).collect();
        let hits = sorted.iter().filter(|it| Some(*it) > after.as_ref() && it.0 <= until);
        let hits = hits.take(request["size"].as_u64().unwrap() as usize).map(|(time, id)| {
            let source = json!({ "value": id.parse::<u64>().unwrap(), "text": "x".repeat(500) });
            json!({ "_index": "i", "_id": id, "_source": source, "sort": [time, id, "i"] })
        });
        search_reply(&hits.collect::<Vec<_>>()).to_string()
    }
}

/// One run of the daemon, in which the test plays the feed and the worker.
struct Process<D: Dialect> {
    source: Poller<Logged<D>>,
    producer: Producer,
    now: Now,
    asked: Option<Query>,
    /// The batches that are not acked, each with the length of the log at its end.
    sealed: VecDeque<(BatchId, usize)>,
}

impl<D: Dialect> Process<D> {
    fn start(routed: &RoutedPlan, dialect: Logged<D>, saved: Option<&Checkpoint>) -> Process<D> {
        let source = Poller::new("key", &plan_of(routed), dialect, saved).unwrap();
        let producer = Producer::with_plan(routed.delivery.clone());
        let now = Now { mono: Millis(60_000), wall: UnixMicros(WALL) };
        let mut process = Process { source, producer, now, asked: None, sealed: VecDeque::new() };
        process.restart(|_, _| {});
        process
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>) -> T) -> T {
        let (mut rng, mut actions) = (fastrand::Rng::with_seed(0), Vec::new());
        let yield_at = self.producer.open_bytes() + 200;
        let batch = BatchWriter::new(&mut self.producer, yield_at, false);
        let mut cx = SourceCtx {
            now: self.now,
            rng: &mut rng,
            batch,
            is_idle: false,
            actions: &mut actions,
        };
        let result = call(&mut self.source, &mut cx);
        for action in actions {
            if let Action::Worker(WorkerRequest::Poller(query)) = action {
                assert!(self.asked.replace(query).is_none(), "two requests are outstanding");
            }
        }
        result
    }

    fn restart(&mut self, meanwhile: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>)) {
        self.call(|source, cx| {
            source.stop(cx, Stop::Suspend);
            meanwhile(source, cx);
            source.start(cx).unwrap();
        });
    }

    fn work(&mut self, server: &mut Server, rng: &mut fastrand::Rng) {
        let event = match self.asked.take() {
            Some(query) => SourceEvent::Worker(WorkerEvent::Poller(server.answer(&query, rng))),
            None if self.source.input().wanted.is_some() => {
                SourceEvent::Credit { linger: Duration::ZERO }
            }
            None => {
                self.now.mono.0 += 10_000;
                self.call(|source, cx| source.poll(cx)).unwrap();
                return;
            }
        };
        match self.call(|source, cx| source.handle_event(cx, event)) {
            Ok(()) => {}
            Err(SourceError::Retry(..)) => self.restart(|_, _| {}),
            Err(other) => panic!("{other:?}"),
        }
    }
}

/// The log is cut back to the position that the source returns to. It must end up with every row
/// exactly once, and a row that is read again must have the same id.
fn run<D: Dialect>(seed: u64, routed: &RoutedPlan, dialect: impl Fn() -> D) {
    let (mut rng, (sender, passed)) = (fastrand::Rng::with_seed(seed), mpsc::channel());
    let mut log: Vec<(u128, u64)> = Vec::new();
    let (mut server, mut ids) = (Server::new(&mut rng), HashMap::new());
    let start =
        |saved: Option<&_>| Process::start(routed, Logged(dialect(), sender.clone()), saved);
    let (mut process, mut acked, mut saved) = (start(None), 0, (None, 0));
    for batch in 0.. {
        assert!(batch < 50_000, "seed {seed}: the source does not finish");
        match rng.u8(..40) {
            0..6 if process.source.unsealed().moves_position => {
                process.source.sealed(batch, 0);
                process.sealed.push_back((batch, log.len()));
            }
            6..12 => {
                let Some((id, end)) = process.sealed.pop_front() else { continue };
                process.source.acked(id + 1);
                acked = end;
            }
            12..16 => saved = (Some(process.source.checkpoint()), acked),
            16 => process.restart(|_, _| {}),
            17 => {
                process.restart(|source, cx| source.rewind(cx));
                process.sealed.clear();
                log.truncate(acked);
            }
            18 => {
                (process, acked) = (start(saved.0.as_ref()), saved.1);
                log.truncate(acked);
            }
            _ => process.work(&mut server, &mut rng),
        }
        log.extend(passed.try_iter());
        for (id, number) in &log[acked..] {
            assert_eq!(ids.entry(*number).or_insert(*id), id, "seed {seed}");
        }
        if process.source.lag_as_of().is_some() {
            break;
        }
    }
    let mut numbers: Vec<u64> = log[..acked].iter().map(|it| it.1).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..server.rows.len() as u64 - 1), "seed {seed}");
    assert_eq!(BTreeSet::from_iter(ids.values()).len(), numbers.len(), "seed {seed}");
}

#[test]
fn every_document_is_read_once_with_a_stable_id() {
    for size in [1, 3, 10] {
        let routed = routed(&format!("{SEARCH}batch_size = {size}\nmax_reply_bytes = {MAX_REPLY}"));
        (0..25).for_each(|seed| run(seed, &routed, || search_of(&routed)));
    }
}

#[test]
fn every_point_is_read_once_with_a_stable_id() {
    for (keys, size) in [FLUX, SQL].into_iter().flat_map(|keys| [1, 3, 10].map(|it| (keys, it))) {
        let routed = routed(&format!("{keys}batch_size = {size}\nmax_reply_bytes = {MAX_REPLY}"));
        (0..25).for_each(|seed| run(seed, &routed, || influx_of(&routed)));
    }
}
