//! Runs the ledger on a toy log with every short sequence of events, and checks its stored format.

use super::*;
use crate::batch::TopicName;
use crate::ingest::iggy::evidence::Evidence;

const GRACE: Duration = Duration::from_secs(60);
const CREATED_AT: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Event {
    Append,
    TrimAll,
    /// A restore takes the last message.
    LoseTail,
    Purge,
    Delete,
    Recreate,
    AddAgain,
    LookUp,
    /// The reader copies one message, after it has settled every doubt.
    Copy,
}

const EVENTS: [Event; 9] = {
    use Event::*;
    [Append, TrimAll, LoseTail, Purge, Delete, Recreate, AddAgain, LookUp, Copy]
};

#[derive(Clone, Copy, Debug, Default)]
struct ToyLog {
    /// The creation times of the topic and of the partition.
    created_at: (u64, u64),
    start: u64,
    end: u64,
    /// The highest end that it has ever had, and that the ledger was shown.
    written: u64,
    seen: u64,
    copied: u64,
}

/// The logs that one partition has had on a single server, and a reader with a ledger.
#[derive(Clone, Debug)]
struct World {
    clock: Millis,
    logs: Vec<ToyLog>,
    exists: bool,
    ledger: Ledger,
    /// The index of the read log, and the position in it.
    read: usize,
    position: u64,
    certain: u64,
    suspected: u64,
}

fn lookup(log: &ToyLog) -> TopicInfo {
    let (created_at, partition_created_at) = log.created_at;
    let messages_count = log.end - log.start;
    let current_offset = log.end.saturating_sub(1);
    let row =
        PartitionInfo { id: 0, created_at: partition_created_at, current_offset, messages_count };
    TopicInfo {
        name: "t".into(),
        created_at,
        partitions_count: 1,
        message_expiry: 0,
        compression: 1,
        max_size: 0,
        size: 0,
        messages_count,
        options: Vec::new(),
        partitions: vec![row],
    }
}

fn observe<T>(with: impl FnOnce(&Observer<'_>) -> T) -> T {
    thread_local!(static NAME: TopicName = TopicName::new("s", "t"));
    NAME.with(|name| with(&Observer::new(name, &Evidence::OneNode, GRACE)))
}

impl World {
    /// The reader has copied two of four messages.
    fn new() -> World {
        let created_at = (CREATED_AT, CREATED_AT);
        let log = ToyLog { created_at, start: 0, end: 4, written: 4, seen: 4, copied: 2 };
        let mut world = World {
            clock: Millis(1000),
            logs: vec![log],
            exists: true,
            ledger: Ledger::reading(0, CREATED_AT, 4),
            read: 0,
            position: 2,
            certain: 0,
            suspected: 0,
        };
        world.look_up();
        world
    }

    fn log(&mut self) -> &mut ToyLog {
        self.logs.last_mut().expect("a log")
    }

    fn begin_log(&mut self, created_at: (u64, u64)) {
        self.logs.push(ToyLog { created_at, ..ToyLog::default() });
        self.exists = true;
    }

    /// Applies an event, and then saves and loads the ledger. Returns false if it cannot happen.
    fn apply(&mut self, event: Event) -> bool {
        self.clock.0 += 1;
        let now = self.clock.0;
        let log = *self.log();
        let is_read = self.read + 1 == self.logs.len();
        match event {
            Event::Recreate => self.begin_log((now, now)),
            Event::LookUp => self.look_up(),
            Event::Copy => self.copy(1),
            _ if !self.exists => return false,
            // No reply can show that a restored log has grown again, or that retention has hidden
            // a purge.
            Event::Append if log.end < log.written => return false,
            Event::TrimAll if log.end < log.written || self.follows_purge() => return false,
            Event::Append => *self.log() = ToyLog { end: log.end + 2, written: log.end + 2, ..log },
            Event::TrimAll => self.log().start = log.end,
            Event::LoseTail if is_read && log.end > self.position.max(log.start).max(1) => {
                self.log().end -= 1
            }
            // Only a copied message tells two logs of one partition apart.
            Event::Purge if is_read && log.copied > 0 => self.begin_log(log.created_at),
            Event::LoseTail | Event::Purge => return false,
            Event::Delete => self.exists = false,
            Event::AddAgain => self.begin_log((log.created_at.0, now)),
        }
        self.ledger = Ledger::decode(&self.ledger.encode(UnixMicros(0))).expect("a ledger");
        true
    }

    fn follows_purge(&self) -> bool {
        matches!(&self.logs[self.read..], [read, .., last] if read.created_at == last.created_at)
    }

    /// Looks the topic up and polls the last copied message, as a feed does that is paused.
    fn look_up(&mut self) {
        let info = self.exists.then(|| lookup(self.logs.last().expect("a log")));
        let now = Now { mono: self.clock, wall: UnixMicros(self.clock.0) };
        self.ledger.record_position(self.position);
        if self.exists {
            self.log().seen = self.log().seen.max(self.log().end);
        }
        if self.exists && self.follows_purge() {
            let end = self.log().end;
            self.ledger.observe_other_log(end);
        }
        observe(|by| self.ledger.observe_lookup(info.as_ref(), by, now));
        let log = *self.log();
        if self.exists && self.read + 1 == self.logs.len() && log.copied > 0 {
            observe(|by| self.ledger.observe_poll(log.end, by, now.mono));
        }
        self.count(None);
    }

    fn count(&mut self, loss: Option<LogLoss>) {
        for loss in self.ledger.take_losses(|_| true).into_iter().chain(loss) {
            self.certain += loss.certain_end - loss.first;
            self.suspected += loss.end - loss.certain_end;
        }
    }

    fn copy(&mut self, most: u64) {
        self.look_up();
        self.clock = self.clock + GRACE;
        self.look_up();
        let now = self.clock;
        let log = *self.log();
        if !self.exists || self.read + 1 < self.logs.len() {
            assert!(self.ledger.balance().ending.is_some(), "an ending is not noticed");
            let loss = self.ledger.close(LossCause::Rewritten, 0, now);
            self.count(loss);
            if !self.exists {
                self.ledger.close_later_logs(now);
                return self.count(None);
            }
            let row = lookup(&log).partitions.pop();
            let head = self.ledger.begin_reading(log.created_at.0, row, log.start, now);
            self.count(head);
            self.read = self.logs.len() - 1;
            self.position = log.start;
        }
        self.ledger.record_position(self.position);
        self.certain += self.ledger.observe_start(log.start, now);
        observe(|by| self.ledger.observe_poll(log.end, by, now));
        self.count(None);
        let from = self.position.max(log.start);
        self.position = log.end.min(from + most);
        self.log().copied += self.position - from;
    }

    /// Copies all that is left, and checks the equation.
    fn check(mut self) -> Result<(), String> {
        self.copy(1000);
        let sum = |of: fn(&ToyLog) -> u64| self.logs.iter().map(of).sum::<u64>();
        let seen_lost = sum(|log| log.seen - log.copied);
        let lost = sum(|log| log.written - log.copied);
        let has_lost_tail = self.logs.iter().any(|log| log.end < log.written);
        let reported = self.certain + self.suspected;
        let fault = if reported < seen_lost {
            "a loss is silent"
        } else if self.certain > lost || (reported > lost && !has_lost_tail) {
            "a loss is false"
        } else if self.ledger.balance().end > self.position || self.ledger.has_later_log() {
            "something still waits"
        } else {
            return Ok(());
        };
        Err(format!("{fault}: {self:?}"))
    }

    /// Tries every sequence of up to `depth` events. Returns their number.
    fn explore(&self, depth: u32) -> Result<u64, String> {
        self.clone().check()?;
        let mut count = 1;
        for event in EVENTS.into_iter().filter(|_| depth > 0) {
            let mut next = self.clone();
            if next.apply(event) {
                count += next.explore(depth - 1).map_err(|fault| format!("{event:?}, {fault}"))?;
            }
        }
        Ok(count)
    }
}

#[test]
fn whatever_was_seen_is_copied_or_reported_after_any_six_events() {
    let count = World::new().explore(6).unwrap();
    assert!(count > 100_000, "{count}");
}

/// A ledger with a read log that has ended, a later log, and a waiting loss.
fn sample() -> Ledger {
    let mut world = World::new();
    for event in [Event::Recreate, Event::Append, Event::LookUp, Event::Recreate, Event::Append] {
        world.apply(event);
    }
    let now = Now { mono: world.clock, wall: UnixMicros(world.clock.0) };
    let info = lookup(world.log());
    observe(|by| world.ledger.observe_lookup(Some(&info), by, now));
    world.ledger
}

#[test]
fn the_golden_ledger_keeps_its_bytes_and_its_meaning() {
    let golden = include_bytes!("../../../../tests/golden/state/v1.mirror_ledger");
    assert_eq!(sample().encode(UnixMicros(0)), golden);
    let mut ledger = Ledger::decode(golden).unwrap();
    let ending = Some(LossCause::Replaced);
    let expected = Balance { end: 4, ending, is_closed: false, later_end: 2, later_waiting: 2 };
    assert_eq!(ledger.balance(), expected);
    assert_eq!(ledger.take_losses(|_| true).iter().map(LogLoss::count).sum::<u64>(), 2);
}

#[test]
fn a_backlog_that_was_saved_without_a_ledger_is_lost_with_its_log() {
    let name = TopicName::new("s", "t");
    let entry = FeedState { position: 10, ..FeedState::fresh(name.clone(), name, 0) };
    let saved = SavedLog { backlog_end: Some(510), ..SavedLog::default() };
    let mut ledger = Ledger::of_entry(&entry, &saved);
    ledger.record_position(entry.position);
    let loss = ledger.close(LossCause::Deleted, 0, Millis(0)).unwrap();
    assert_eq!((loss.offsets(), loss.is_certain()), (10..510, true));
    assert_eq!(ledger.close(LossCause::Deleted, 0, Millis(0)), None);
}

#[test]
fn offsets_that_a_reader_skips_without_a_permission_are_a_loss() {
    let mut ledger = Ledger::reading(0, CREATED_AT, 100);
    let mut accept = |offsets| {
        ledger.accept((), ShownMessages { offsets, appended_at: 1, log_end: 100 }, Millis(0));
        Vec::from_iter(ledger.take_losses(|_| true).iter().map(|it| (it.first, it.end)))
    };
    assert_eq!([accept(0..10), accept(10..20), accept(25..30)], [vec![], vec![], vec![(20, 25)]]);
    ledger.record_position(30);
    assert_eq!(ledger.pass(50, Passing::Expired, Millis(0)).lost(), 20);
    ledger.accept((), ShownMessages { offsets: 50..60, appended_at: 1, log_end: 100 }, Millis(0));
    assert!(!ledger.has_losses());
}

#[test]
fn damaged_bytes_are_refused_or_give_a_usable_ledger() {
    let intact = sample().encode(UnixMicros(0));
    for seed in 0..20_000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut bytes = intact.clone();
        for _ in 0..rng.usize(1..4) {
            bytes[rng.usize(..intact.len())] = rng.u8(..);
        }
        let Some(mut ledger) = Ledger::decode(&bytes) else { continue };
        let again = Ledger::decode(&ledger.encode(UnixMicros(0))).expect("its own bytes");
        assert_eq!(again.balance(), ledger.balance(), "seed {seed}");
        ledger.close(LossCause::Deleted, 0, Millis(0));
        ledger.begin_reading(CREATED_AT, None, 0, Millis(0));
    }
}

#[test]
fn offsets_that_were_reported_early_are_left_out_of_one_gap_only() {
    let mut log = Log { reported: 100..500, ..Log::new(CREATED_AT, 0, 500) };
    let left_out = [0..50, 50..300, 300..600, 90..600].map(|passed| log.take_reported(passed));
    assert_eq!(left_out, [0, 200, 200, 0]);
}
