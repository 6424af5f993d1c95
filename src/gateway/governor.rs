//! Adapts the compression level ([`Effort`]) of one direction of a connection to its bottleneck.
//!
//! If compressed blocks queue up for the link and the thread has CPU time to spare, the effort
//! rises. When they no longer queue up, it returns to the default. It falls below the default in
//! two cases: the data does not compress, or compression keeps the thread busy and a trial shows
//! that a lower effort gives more throughput.
//!
//! A fast link alone is no reason to stop compressing, because traffic is often billed by the byte.

use std::time::Duration;

use super::codec::Effort;

/// The effort is reconsidered once per period. A period ends when it has lasted for `PERIOD` and at
/// least `PERIOD_BYTES` of uncompressed data have passed.
const PERIOD: Duration = Duration::from_millis(100);
const PERIOD_BYTES: usize = 512 << 10;
/// A decision for or against an effort below the default stands for this many periods. After that
/// it is tested again, because the data or the load may have changed.
const RETRY_PERIODS: u32 = 20;

/// If packing takes less than this fraction of the thread's time, the thread can afford the next
/// higher effort, which takes about three times as long.
const SPARE: f64 = 0.15;
/// If packing takes more than this fraction of the thread's time, it delays the thread's other
/// work.
const OCCUPIED: f64 = 0.6;
/// A lower effort is kept after its trial only if it multiplies the throughput by at least this
/// factor.
const WORTHWHILE_GAIN: f64 = 1.1;
/// If the packed size is more than this fraction of the original size, zstd is not worth its time.
const INCOMPRESSIBLE: f64 = 0.95;
/// If the packed size is more than this fraction of the original size, even splitting the data into
/// columns is given up. The threshold is higher because splitting takes very little time.
const UNSTRUCTURED: f64 = 0.995;

/// The measurements that a writer reports each time it has packed some blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PackingSample {
    /// The current time on a monotonic clock, whose origin does not matter.
    pub now: Duration,
    /// The time that this thread has spent packing so far, for all of its connections.
    pub thread_packing_time: Duration,
    pub original_bytes: usize,
    pub packed_bytes: usize,
    /// Whether the socket still had unsent bytes of earlier blocks when these blocks were ready.
    pub is_link_behind: bool,
}

/// The totals of the samples that were recorded since the last decision.
#[derive(Clone, Copy, Debug)]
struct Period {
    began_at: Duration,
    packing_time_before: Duration,
    original_bytes: usize,
    packed_bytes: usize,
    /// The uncompressed size of the blocks that had to wait for the link.
    waiting_bytes: usize,
}

/// The rates and ratios of a finished period, from which the next effort is chosen.
struct Load {
    bytes_per_second: f64,
    /// The packed size divided by the original size.
    ratio: f64,
    /// The fraction of the thread's time that was spent packing.
    packing_share: f64,
    is_link_limited: bool,
}

/// Chooses the effort for one direction of a connection, from the samples that it is given.
#[derive(Debug, Default)]
pub(crate) struct EffortGovernor {
    effort: Effort,
    period: Option<Period>,
    /// While a lower effort is on trial, this is the throughput in bytes per second that was
    /// measured before the trial.
    rate_to_beat: Option<f64>,
    /// For how many more periods the last decision for or against an effort below the default
    /// stands.
    settled_for: u32,
}

impl EffortGovernor {
    pub fn effort(&self) -> Effort {
        self.effort
    }

    pub fn record(&mut self, sample: PackingSample) {
        let next = Period {
            began_at: sample.now,
            packing_time_before: sample.thread_packing_time,
            original_bytes: 0,
            packed_bytes: 0,
            waiting_bytes: 0,
        };
        let period = self.period.get_or_insert(next);
        period.original_bytes += sample.original_bytes;
        period.packed_bytes += sample.packed_bytes;
        period.waiting_bytes += if sample.is_link_behind { sample.original_bytes } else { 0 };
        let elapsed = sample.now.saturating_sub(period.began_at);
        if elapsed < PERIOD || period.original_bytes < PERIOD_BYTES {
            return;
        }
        let packing_time = sample.thread_packing_time.saturating_sub(period.packing_time_before);
        let load = Load {
            bytes_per_second: period.original_bytes as f64 / elapsed.as_secs_f64(),
            ratio: period.packed_bytes as f64 / period.original_bytes as f64,
            packing_share: packing_time.div_duration_f64(elapsed),
            is_link_limited: period.waiting_bytes >= period.original_bytes / 2,
        };
        self.period = Some(next);
        self.settled_for = self.settled_for.saturating_sub(1);
        self.effort = self.choose(&load);
    }

    fn choose(&mut self, load: &Load) -> Effort {
        let effort = self.effort;
        let usual = Effort::default();
        if let Some(rate) = self.rate_to_beat.take() {
            self.settled_for = RETRY_PERIODS;
            let is_faster = load.bytes_per_second >= rate * WORTHWHILE_GAIN;
            return if is_faster { effort } else { neighbour(effort, 1) };
        }
        if effort >= usual && load.ratio > INCOMPRESSIBLE {
            self.settled_for = RETRY_PERIODS;
            return if load.ratio > UNSTRUCTURED { Effort::Plain } else { Effort::Columns };
        }
        let is_occupied = load.packing_share > OCCUPIED;
        if effort > usual && (is_occupied || !load.is_link_limited) {
            return neighbour(effort, -1);
        }
        if effort >= usual && load.is_link_limited && load.packing_share < SPARE {
            return neighbour(effort, 1);
        }
        if self.settled_for > 0 {
            return effort;
        }
        if is_occupied && !load.is_link_limited && effort > Effort::Plain {
            self.rate_to_beat = Some(load.bytes_per_second);
            return neighbour(effort, -1);
        }
        effort.max(usual)
    }
}

/// Returns the effort that is `steps` levels above `effort`, or below it if `steps` is negative. If
/// there is no such level, returns `effort` itself.
fn neighbour(effort: Effort, steps: isize) -> Effort {
    let index = Effort::LADDER.iter().position(|step| *step == effort);
    let found = index.and_then(|index| Effort::LADDER.get(index.checked_add_signed(steps)?));
    found.copied().unwrap_or(effort)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 256 << 10;
    /// The MB/s of packing at each step of the ladder.
    const SPEEDS: [f64; 5] = [5000.0, 1000.0, 300.0, 100.0, 30.0];
    const EVENTS: [f64; 5] = [1.0, 0.8, 0.2, 0.18, 0.17];
    const RANDOM: [f64; 5] = [1.0, 0.97, 0.97, 0.97, 0.97];

    /// A sender whose blocks take the longest of three times: to arrive, to pack and to send.
    #[derive(Default)]
    struct Model {
        governor: EffortGovernor,
        now: Duration,
        packing_time: Duration,
    }

    impl Model {
        /// The effort that packs the most of 20,000 blocks. The rates are in MB/s.
        fn usual_effort(&mut self, supply: f64, link: f64, ratios: [f64; 5]) -> Effort {
            let mut counts = [0; 5];
            for _ in 0..20_000 {
                let step = self.governor.effort() as usize;
                counts[step] += 1;
                let time = |rate: f64| Duration::from_secs_f64(BLOCK as f64 / 1e6 / rate);
                let packing = time(SPEEDS[step]);
                let sending = time(link / ratios[step]);
                self.packing_time += packing;
                self.now += packing.max(sending).max(time(supply));
                self.governor.record(PackingSample {
                    now: self.now,
                    thread_packing_time: self.packing_time,
                    original_bytes: BLOCK,
                    packed_bytes: (BLOCK as f64 * ratios[step]) as usize,
                    is_link_behind: sending > packing.max(time(supply)),
                });
            }
            Effort::LADDER.into_iter().max_by_key(|effort| counts[*effort as usize]).unwrap()
        }
    }

    #[test]
    fn the_effort_follows_what_limits_the_connection() {
        let mut model = Model::default();
        for (limit, supply, link, ratios, expected) in [
            ("a slow link", 1e4, 1.0, EVENTS, Effort::Strongest),
            ("the producer", 20.0, 100.0, EVENTS, Effort::Fast),
            ("the processor", 1200.0, 1e4, EVENTS, Effort::Columns),
            ("the processor, where less would fill the link", 1e4, 125.0, EVENTS, Effort::Fast),
            ("a link that leaves little time", 1e4, 5.0, EVENTS, Effort::Strong),
            ("random payloads", 1e4, 12.0, RANDOM, Effort::Columns),
            ("random bytes", 1e4, 12.0, [1.0; 5], Effort::Plain),
            ("a slow link again", 1e4, 1.0, EVENTS, Effort::Strongest),
        ] {
            assert_eq!(model.usual_effort(supply, link, ratios), expected, "{limit}");
        }
    }
}
