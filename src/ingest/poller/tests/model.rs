//! Tests the polling source against a simulated server. Its rows appear late, many have the same
//! time, and those come in any order. The server also fails, exceeds the reply limit and refuses
//! long time ranges, while the source is rewound, paused and restarted.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use super::*;
use crate::fanout::producer::Producer;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::poller::source::Stage;
use crate::ingest::source::{BatchId, Stop};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::time::{Millis, Now, UnixMicros};

const SECOND: i64 = 1_000_000_000;
/// The default look-back, within which a row appears.
const LOOK_BACK: i64 = 60 * SECOND;
const FIRST: i64 = 1_000 * SECOND;
const MAX_REPLY: usize = 4096;
/// The most times that one query of InfluxDB 3 may touch.
const MAX_FILES: usize = 4;

/// A row, which can be read from the time `appears` on.
#[derive(Clone, Copy)]
struct Point {
    time: i64,
    number: u64,
    appears: i64,
}

struct Server {
    rows: Vec<Point>,
    /// The time up to which rows have appeared. It falls behind the clock while writers stall.
    now: i64,
    /// The user's query compares with `>=`.
    is_inclusive: bool,
    /// Flux limits each series by itself, and a sequence number is unique only in its shard.
    series: u64,
}

impl Server {
    fn new(rng: &mut fastrand::Rng) -> Server {
        let mut rows = Vec::new();
        let mut time = FIRST;
        for _ in 0..rng.u8(1..16) {
            time += rng.choice([1, 2, 1_000_000, 7 * SECOND, 25 * SECOND, 90 * SECOND]).unwrap();
            for _ in 0..rng.choice([1, 1, 2, 5, 14]).unwrap() {
                let appears = time + if rng.bool() { 0 } else { rng.i64(0..LOOK_BACK - SECOND) };
                rows.push(Point { time, number: rows.len() as u64, appears });
            }
        }
        rows.push(Point { time: i64::MAX / 2, number: 999, appears: 0 });
        Server { rows, now: FIRST, is_inclusive: rng.bool(), series: rng.u64(1..4) }
    }

    fn answer(&mut self, query: &Query, rng: &mut fastrand::Rng) -> Answer {
        let request: Value = serde_json::from_str(&query.body).unwrap();
        rng.shuffle(&mut self.rows);
        self.rows.sort_by_key(|row| row.time);
        let body = match (request["q"].as_str(), request["query"].as_str()) {
            (Some(text), _) => self.sql(text),
            (_, Some(text)) => Some(self.flux(text, rng)),
            _ => Some(self.search(&request)),
        };
        match (rng.u8(..30), body) {
            (0, _) => Answer::Refused(503, "busy".into()),
            (1, _) => Answer::Body(b"<html>".to_vec()),
            (_, None) => Answer::Refused(500, "file limit".into()),
            (_, Some(body)) if body.len() > MAX_REPLY => Answer::TooLarge,
            (_, Some(body)) => Answer::Body(body.into_bytes()),
        }
    }

    fn visible(&self) -> impl Iterator<Item = &Point> {
        self.rows.iter().filter(|row| row.appears <= self.now)
    }

    /// The rows in the range of a query, and its limit.
    fn select(&self, text: &str) -> (Vec<Point>, usize) {
        let words = || text.split([' ', '\'', ',', ')', '\n']);
        let times: Vec<i64> = words().filter_map(Timestamp::parse).map(|it| it.0).collect();
        let end = times.get(1).map_or(i64::MAX, |end| *end);
        let range = times[0] + i64::from(!self.is_inclusive)..end;
        let rows = self.visible().filter(|row| range.contains(&row.time)).copied();
        (rows.collect(), words().find_map(|word| word.parse().ok()).unwrap())
    }

    fn sql(&self, text: &str) -> Option<String> {
        let (rows, limit) = self.select(text);
        let line = |Point { time, number, .. }: &Point| {
            format!("{{\"time\":\"{}\",\"value\":{number}}}\n", Timestamp(*time))
        };
        let files = BTreeSet::from_iter(rows.iter().map(|row| row.time / (10 * SECOND)));
        (files.len() <= MAX_FILES).then(|| match text.contains("count(*)") {
            true => format!("{{\"tidegate_rows\":{}}}\n", rows.len()),
            false => rows.iter().take(limit).map(line).collect(),
        })
    }

    fn flux(&self, text: &str, rng: &mut fastrand::Rng) -> String {
        let (rows, limit) = self.select(text);
        let start = rng.u8(..);
        if text.contains("sum(") {
            return format!(",table,tidegate_rows\n,0,{}\n", rows.len());
        }
        let table = |series| {
            let rows =
                rows.iter().filter(move |row| row.number % self.series == series).take(limit);
            rows.map(move |it| format!(",{series},{start},{},{}\n", Timestamp(it.time), it.number))
        };
        let head = "#datatype,long,long,string,long\n,table,_start,_time,_value\n";
        head.to_owned() + &(0..self.series).flat_map(table).collect::<String>()
    }

    fn search(&self, request: &Value) -> String {
        let range = &request["query"]["bool"]["filter"][1]["range"]["@timestamp"];
        let bound = |word: &str| range[word].as_str().map(|it| Timestamp::parse(it).unwrap().0);
        let range = bound("gte").unwrap_or(0)..=bound("lte").unwrap_or(i64::MAX);
        let key = |row: &Point| (row.time / 1_000_000, row.number / self.series);
        let after = &request["search_after"];
        let after = after[0].as_i64().zip(after[1].as_u64());
        let is_wanted = |row: &&Point| range.contains(&row.time) && Some(key(row)) > after;
        let mut rows: Vec<_> = self.visible().filter(is_wanted).collect();
        rows.sort_by_key(|row| key(row));
        let hits = rows.iter().take(request["size"].as_u64().unwrap() as usize).map(|row| {
            let source = json!({ "value": row.number, "text": "x".repeat(400) });
            let id = row.number;
            json!({ "_index": "i", "_id": id.to_string(), "_source": source, "sort": key(row) })
        });
        let mut reply = search_reply(&hits.collect::<Vec<_>>());
        reply["hits"]["total"] = json!({ "value": rows.len() });
        reply.to_string()
    }
}

/// One run of the daemon, in which the test plays the feed and the worker.
struct Process {
    source: Poller,
    producer: Producer,
    now: Now,
    asked: Option<Query>,
    /// The batches that are not acked, each with the length of the log at its end.
    sealed: VecDeque<(BatchId, usize)>,
    errors: Vec<String>,
}

impl Process {
    fn start(
        routed: &RoutedPlan,
        capacity: usize,
        saved: Option<&Checkpoint>,
        now: Now,
    ) -> Process {
        let mut source = Poller::new("key", &plan_of(routed), saved).unwrap();
        source.scan.capacity = capacity;
        let producer = Producer::new(routed.delivery.clone());
        let (sealed, errors) = Default::default();
        let mut process = Process { source, producer, now, asked: None, sealed, errors };
        process.restart(|_, _| {});
        process
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>) -> T) -> T {
        let mut rng = fastrand::Rng::with_seed(0);
        let mut actions = Vec::new();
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
            match action {
                Action::Worker(WorkerRequest::Poller(query)) => {
                    assert!(self.asked.replace(query).is_none(), "two requests are outstanding");
                }
                Action::CountError(text) => self.errors.push(text),
                _ => {}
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

    /// Takes one step, and returns the id and the number of each row that it appends.
    fn work(&mut self, server: &mut Server, rng: &mut fastrand::Rng) -> Vec<(u128, u64)> {
        let event = match self.asked.take() {
            Some(query) => SourceEvent::Worker(WorkerEvent::Poller(server.answer(&query, rng))),
            None if self.source.input().wanted.is_some() => {
                SourceEvent::Credit { linger: Duration::ZERO }
            }
            None => return self.poll(),
        };
        match self.call(|source, cx| source.handle_event(cx, event)) {
            Ok(()) => {}
            Err(SourceError::Retry(..)) => self.restart(|_, _| {}),
            Err(other) => panic!("{other:?}"),
        }
        Vec::new()
    }

    fn poll(&mut self) -> Vec<(u128, u64)> {
        let mut rows = Vec::new();
        if let Stage::Received(page, _) = &self.source.stage {
            rows.extend(page.rows.iter().filter_map(|row| {
                let value: Value =
                    serde_json::from_slice(row.payload.as_ref()?.as_ref().ok()?).ok()?;
                Some((row.id, value["value"].as_u64()?))
            }));
        }
        let before = self.producer.open_messages();
        self.call(|source, cx| source.poll(cx)).unwrap();
        rows.truncate((self.producer.open_messages() - before) as usize);
        rows
    }
}

fn now_at(nanos: i64) -> Now {
    Now { mono: Millis(nanos as u64 / 1_000_000), wall: UnixMicros(nanos as u64 / 1_000) }
}

/// The log is cut back to the position that the source returns to. It must end up with every row
/// exactly once, and a row that is read again must have the same id.
fn run(seed: u64, routed: &RoutedPlan) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut server = Server::new(&mut rng);
    let mut ids = HashMap::new();
    let mut log = Vec::new();
    // A full journal relies on the clock, so only a large one outlasts writers that stall.
    let (capacity, delay) = rng.choice([(4, 0), (20, 0), (999, 0), (999, 600 * SECOND)]).unwrap();
    let end = server.rows.iter().map(|row| row.appears).max().unwrap() + delay + 10 * SECOND;
    let mut clock = FIRST + rng.choice([0, 0, 500 * SECOND]).unwrap();
    let start = |saved: Option<&_>, clock| Process::start(routed, capacity, saved, now_at(clock));
    let mut process = start(None, clock);
    let mut acked = 0;
    let mut saved = (None, 0);
    for batch in 0.. {
        assert!(batch < 100_000, "seed {seed}: the source does not finish");
        clock += rng.i64(0..SECOND);
        process.now = now_at(clock);
        server.now = clock - delay;
        match rng.u8(..120) {
            0..15 if process.source.unsealed().moves_position => {
                process.source.sealed(batch, 0);
                process.sealed.push_back((batch, log.len()));
            }
            15..30 => {
                let Some((id, end)) = process.sealed.pop_front() else { continue };
                process.source.acked(id + 1);
                acked = end;
            }
            30..40 => saved = (Some(process.source.checkpoint()), acked),
            40 if batch < 3_000 => process.restart(|_, _| {}),
            41 if batch < 3_000 => {
                process.restart(|source, cx| source.rewind(cx));
                process.sealed.clear();
                log.truncate(acked);
            }
            42 if batch < 3_000 => {
                process = start(saved.0.as_ref(), clock);
                acked = saved.1;
                log.truncate(acked);
            }
            _ => log.extend(process.work(&mut server, &mut rng)),
        }
        for (id, number) in &log[acked..] {
            assert_eq!(ids.entry(*number).or_insert(*id), id, "seed {seed}");
        }
        assert_eq!(process.errors, [""; 0], "seed {seed}");
        assert!(process.source.scan.cursor.acked().1 <= capacity + 100, "seed {seed}");
        if process.source.lag_as_of() > Some(now_at(end).mono) {
            break;
        }
    }
    let mut numbers: Vec<u64> = log[..acked].iter().map(|it| it.1).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..server.rows.len() as u64 - 1), "seed {seed}");
    assert_eq!(BTreeSet::from_iter(ids.values()).len(), numbers.len(), "seed {seed}");
}

fn dialects() -> [String; 3] {
    let sql = sql("WHERE time > '$cursor' ORDER BY time LIMIT $limit");
    let all = [SEARCH.to_owned(), flux("range(start: $cursor) $limit"), sql];
    all.map(|keys| format!("{keys}max_reply_bytes = {MAX_REPLY}\n"))
}

#[test]
fn every_row_is_read_once_with_a_stable_id() {
    for keys in dialects() {
        for size in [1, 3, 10] {
            let routed = routed(&format!("{keys}batch_size = {size}"));
            (0..12).for_each(|seed| run(size * 100_000 + seed, &routed));
        }
    }
}

#[test]
fn a_row_that_is_later_than_the_look_back_is_reported_once() {
    for keys in dialects() {
        let point = |number: u64, late| {
            let time = FIRST + number as i64 * 100 * SECOND;
            Point { time, number, appears: if late { 3 * FIRST } else { 0 } }
        };
        let rows = (0..6).map(|number| point(number, number == 1)).collect();
        let mut server = Server { rows, now: 0, is_inclusive: false, series: 1 };
        let mut process = Process::start(&routed(&keys), 999, None, now_at(2 * FIRST));
        let mut rng = fastrand::Rng::with_seed(1);
        let mut read = 0;
        for second in 0..2_000 {
            server.now = 2 * FIRST + second * SECOND;
            process.now = now_at(server.now);
            read += process.work(&mut server, &mut rng).len();
        }
        assert_eq!((read, process.errors.len()), (5, 1), "{keys}");
        assert!(process.errors[0].starts_with("1 rows appeared behind"), "{:?}", process.errors);
    }
}
