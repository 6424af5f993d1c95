//! Compares the clocks of two clusters, from which the lag of a copy is read. A server stamps a
//! message between its send and its ack, which places the server's clock against this host's to
//! within half of that time.

use bytes::Bytes;

use super::OwnStream;
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::plain_message;
use crate::bench::relay::direct_access::DirectAccess;

/// The quickest of this many sends counts.
const PROBES: u64 = 8;

/// How far one clock is ahead of another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClockSkew {
    pub micros: i64,
    /// The most by which that can be wrong.
    pub error_micros: u64,
}

impl ClockSkew {
    /// Measures how far the destination's clock is ahead of upstream's.
    pub fn measure(up: &OwnStream, down: &OwnStream) -> Result<ClockSkew, BenchError> {
        Ok(ClockSkew::of_cluster(down, "clock-down")?.minus(ClockSkew::of_cluster(up, "clock-up")?))
    }

    fn of_cluster(stream: &OwnStream, topic: &str) -> Result<ClockSkew, BenchError> {
        stream.create_topics(&[topic.to_owned()], 1)?;
        let partition = (stream.name(), topic, 0);
        let mut access = DirectAccess::over(&stream.client);
        let mut sends = Vec::new();
        for id in 1..=PROBES {
            let sent_at = now();
            access.append(partition, &[plain_message(id.into(), sent_at, Bytes::from("now"))])?;
            access.flush()?;
            sends.push((sent_at, now()));
        }
        let records = access.read_all(partition)?;
        BenchError::check_count("probes of a clock", records.len() as u64, PROBES)?;
        let probes = sends.into_iter().zip(records).map(|((sent_at, acked_at), record)| {
            ClockSkew::of_probe(sent_at, record.appended_at().0, acked_at)
        });
        Ok(probes.min_by_key(|probe| probe.error_micros).unwrap_or_default())
    }

    fn of_probe(sent_at: u64, appended_at: u64, acked_at: u64) -> ClockSkew {
        ClockSkew {
            micros: appended_at.wrapping_sub(sent_at.midpoint(acked_at)).cast_signed(),
            error_micros: acked_at.abs_diff(sent_at) / 2,
        }
    }

    fn minus(self, other: ClockSkew) -> ClockSkew {
        ClockSkew {
            micros: self.micros.saturating_sub(other.micros),
            error_micros: self.error_micros + other.error_micros,
        }
    }

    /// The time from an append upstream to that of its copy, each by its own cluster's clock.
    pub fn lag(self, appended_at: u64, copied_at: u64) -> u64 {
        copied_at.saturating_sub(appended_at.saturating_add_signed(self.micros))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_does_not_depend_on_the_clocks() {
        for (up, down) in [(9_000, 1_000), (1_000, 9_000), (5_000, 5_000)] {
            let far = ClockSkew::of_probe(5_000, up + 40, 5_080);
            let skew = ClockSkew::of_probe(5_000, down + 1, 5_002).minus(far);
            assert_eq!(skew.lag(up + 100, down + 250), 150);
            assert_eq!(skew.error_micros, 41);
        }
    }
}
