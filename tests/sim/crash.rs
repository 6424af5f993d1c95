//! Simulates crashes of a single-node server that skips offsets when it restarts. It may also have
//! lost its last messages.

use crate::ingest::iggy::holes::is_first_after_crash;
use crate::loopback::Crash;

use crate::sim::coverage::Reach;
use crate::sim::faults::Fault;
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, WEST};

/// Crashes, and the faults that make a hole hard to judge.
const AROUND_HOLES: [Fault; 10] = [
    Fault::UpstreamSkips,
    Fault::UpstreamSkips,
    Fault::DestinationSkips,
    Fault::DestinationSkips,
    Fault::DestinationSkips,
    Fault::SendAnswerLost,
    Fault::Killed,
    Fault::Killed,
    Fault::UpstreamRetention,
    Fault::DestinationRetention,
];

/// Whether the servers of this seed skip offsets.
pub fn skips_offsets(seed: u64) -> bool {
    seed % 13 == 7
}

impl Sim {
    /// The next fault. Some seeds draw most of theirs from [`AROUND_HOLES`]. The others skip no
    /// offsets, so the seeds that once found a bug keep their stories.
    pub fn any_fault(&mut self) -> Fault {
        let mut faults = Fault::ALL.to_vec();
        if !self.is_newer(EAST) && !self.is_newer(WEST) {
            faults.retain(|it| !(Fault::PrimaryMoves..=Fault::SendsHeld).contains(it));
        }
        if !self.crashes_often {
            faults.retain(|it| !matches!(it, Fault::UpstreamSkips | Fault::DestinationSkips));
        } else if self.rng.u8(0..4) > 0 {
            faults = AROUND_HOLES.to_vec();
        }
        faults[self.rng.usize(0..faults.len())]
    }

    /// A hole may be shorter than the tail that a resume compares.
    fn any_crash(&mut self, most_lost: u64) -> Crash {
        let lose_tail = if self.rng.bool() { self.rng.u64(1..30).min(most_lost) } else { 0 };
        let skip = [3, 65_536, 65_536][self.rng.usize(0..3)];
        Crash { lose_tail, skip, keeps_current: self.rng.u8(0..3) == 0 }
    }

    /// Only a lost tail excuses anything. A log that keeps no message looks like retention.
    pub fn upstream_skips(&mut self) -> Option<Reach> {
        if self.world.clusters[EAST].nodes.len() > 1 {
            return None;
        }
        let (line, topic) = self.any_line();
        let place = (&*topic.name.stream, &*topic.name.topic);
        let partition = self.lines[line].partition;
        let messages = self.world.clusters[EAST].log(place, partition)?.messages();
        let mut crash = self.any_crash(messages.saturating_sub(1));
        let log = self.world.clusters[EAST].log(place, partition)?;
        let from = log.next();
        // Only an unused partition continues at an offset that the mirror takes for its first.
        if log.end() == 0 {
            crash.skip = Crash::default().skip;
        } else if is_first_after_crash(from + crash.skip) {
            crash.skip += 1;
        }
        log.crash(crash);
        self.lines[line].holes.push(from..log.next());
        self.world.story.tell(|| format!("{}/{partition} meets {crash:?} upstream", topic.name));
        self.cut(EAST);
        if crash.lose_tail > 0 {
            self.lines[line].upstream_changed();
        }
        if crash.lose_tail > 0 || self.rng.bool() {
            let count = self.rng.u64(1..20);
            self.write(line, count);
        }
        Some(Reach::Partition(topic.name, partition))
    }

    /// Nothing is excused beyond what a lost tail excuses anywhere.
    pub fn destination_skips(&mut self) -> Option<Reach> {
        if self.world.clusters[WEST].nodes.len() > 1 {
            return None;
        }
        let (line, topic) = self.any_line();
        let place = (&*topic.name.stream, &*topic.name.topic);
        let partition = self.lines[line].partition;
        let messages = self.world.clusters[WEST].log(place, partition)?.messages();
        // What is old enough for retention is on disk, and so is the message behind it.
        let kept = u64::from(!self.lines[line].expired.is_empty());
        let mut crash = self.any_crash(messages.saturating_sub(kept));
        // An empty partition that reports its old end counts as trimmed.
        crash.keeps_current &= crash.lose_tail < messages;
        self.forget_late(WEST);
        self.cut(WEST);
        let of_captures = self.any_crash(u64::MAX);
        self.captures.crash(&mut self.world, of_captures);
        let log = self.world.clusters[WEST].log(place, partition)?;
        log.crash(crash);
        if crash.lose_tail > 0 {
            self.lines[line].destination_lost_tail();
        }
        if crash.lose_tail == messages && messages > 0 {
            self.lines[line].destination_emptied();
        }
        self.world.story.tell(|| format!("{}/{partition} meets {crash:?} there", topic.name));
        Some(Reach::Partition(topic.name, partition))
    }
}
