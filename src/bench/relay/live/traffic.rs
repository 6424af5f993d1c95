//! Produces the live traffic of `bench live`, and remembers how many messages each partition has
//! received. The seeds are fixed, so every run sends the same messages to the same partitions.
#![allow(clippy::disallowed_methods)] // reads the clock and sleeps

use std::time::{Duration, Instant};

use super::partition::MirroredPartition;
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::relay::direct_access::DirectAccess;
use crate::bench::relay::payloads::{MESSAGE_HEADER, Payloads, RECORD_HEADER};
use crate::bench::wait::ConditionWaiter;

const SEED: u64 = 1;

/// Sends of one size at even intervals, to partitions that are drawn by Zipf's law: the partition
/// of rank `n` gets a share that is proportional to `1 / n`.
pub(super) struct SendSeries {
    /// The partitions, in the order of their ranks.
    pub partitions: Vec<MirroredPartition>,
    /// For each partition, the sum of the weights up to its own.
    cumulative_weights: Vec<f64>,
    rng: fastrand::Rng,
    /// The number of messages in a send.
    record: u32,
    sends_per_second: f64,
    sends: u64,
}

impl SendSeries {
    /// `partitions` must not be empty. They get their ranks at random.
    pub fn new(mut partitions: Vec<MirroredPartition>, record: u32, sends_per_second: f64) -> Self {
        let mut rng = fastrand::Rng::with_seed(SEED);
        rng.shuffle(&mut partitions);
        let sums = (1..=partitions.len()).scan(0.0, |sum, rank| {
            *sum += 1.0 / rank as f64;
            Some(*sum)
        });
        let cumulative_weights = sums.collect();
        SendSeries { partitions, cumulative_weights, rng, record, sends_per_second, sends: 0 }
    }

    /// The number of messages that the series has sent so far.
    pub fn messages(&self) -> u64 {
        self.sends * u64::from(self.record)
    }

    /// The time from the first send to the next one.
    fn next_due(&self) -> Duration {
        Duration::from_secs_f64(self.sends as f64 / self.sends_per_second)
    }

    fn draw_index(&mut self) -> usize {
        let point = self.rng.f64() * self.cumulative_weights[self.partitions.len() - 1];
        self.cumulative_weights.partition_point(|sum| *sum < point)
    }
}

/// Makes the sends that are due within `duration`, and returns the bytes that upstream stores for
/// them. If upstream is too slow for the rate, this takes longer, and no send is left out.
pub(super) fn produce(
    all_series: &mut [SendSeries],
    upstream: &mut DirectAccess,
    payloads: &mut Payloads,
    duration: Duration,
    waiter: &ConditionWaiter,
) -> Result<u64, BenchError> {
    let begun = Instant::now();
    let mut stored_bytes = 0;
    while let Some(series) = all_series.iter_mut().min_by_key(|series| series.next_due())
        && series.next_due() < duration
    {
        waiter.check_interrupt("the last send")?;
        std::thread::sleep(series.next_due().saturating_sub(begun.elapsed()));
        let index = series.draw_index();
        let messages = payloads.next_record(series.record, now());
        series.partitions[index].append(upstream, &messages)?;
        series.sends += 1;
        let sizes = messages.iter().map(|it| u64::from(MESSAGE_HEADER) + it.payload.len() as u64);
        stored_bytes += RECORD_HEADER + sizes.sum::<u64>();
    }
    upstream.flush()?;
    Ok(stored_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_of_a_partition_is_inverse_to_its_rank() {
        let partition = |id| MirroredPartition::new("s", &("a".to_owned(), "b".to_owned()), id);
        let mut series = SendSeries::new((0..4).map(partition).collect(), 1, 1.0);
        let mut draws = [0_u32; 4];
        (0..25_000).for_each(|_| draws[series.draw_index()] += 1);
        for (seen, expected) in draws.into_iter().zip([12_000, 6_000, 4_000, 3_000]) {
            assert!(seen.abs_diff(expected) < 300, "{draws:?}");
        }
    }
}
