//! What a failover would lose: the writes upstream that a mirror's destination may not have yet.
//!
//! The figures grow until the next measurement, so they are computed whenever they are shown. The
//! time is an upper bound, and the number of messages is an estimate.

use std::time::Duration;

use indicatif::HumanCount;
use serde::{Deserialize, Serialize};

use crate::time::Millis;

const MICROS_PER_HOUR: f64 = 3.6e9;

/// One measurement, of a feed or of a whole source. Its times are microseconds of the daemon's
/// monotonic clock, so that setting the wall clock cannot lower the bound. They are negative if
/// another member has measured them before this daemon started. In a published
/// [report](super::member_report::MemberReport) they are Unix times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailoverLoss {
    /// The destination has acked every message that upstream appended before this time.
    pub copied_until: i64,
    /// The destination lacked `messages` of those that upstream had at the time `counted_at`.
    pub messages: u64,
    pub counted_at: i64,
    /// The recent rate of writes upstream, which is assumed to have continued since `counted_at`.
    pub messages_per_hour: u64,
}

/// The loss at one moment, as `/status` shows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LossReport {
    pub failover_loss_seconds: Option<f64>,
    pub failover_loss_messages: Option<u64>,
}

/// A time of the monotonic clock in the unit of a [`FailoverLoss`].
pub(crate) fn micros(time: Millis) -> i64 {
    0_i64.saturating_add_unsigned(time.0.saturating_mul(1000))
}

impl FailoverLoss {
    /// The loss of a source of which only the time is known up to which no topic is overlooked.
    pub fn since(copied_until: Millis) -> FailoverLoss {
        FailoverLoss { copied_until: micros(copied_until), ..FailoverLoss::default() }
    }

    /// Adds up the parts of a source. The sum is unknown if any part is, or if there is none.
    pub fn total(parts: impl IntoIterator<Item = Option<FailoverLoss>>) -> Option<FailoverLoss> {
        let parts: Vec<FailoverLoss> = parts.into_iter().collect::<Option<_>>()?;
        let counted_at = parts.iter().map(|part| part.counted_at).max()?;
        let messages: f64 = parts.iter().map(|part| part.messages_at(counted_at)).sum();
        let rates = parts.iter().map(|part| part.messages_per_hour);
        Some(FailoverLoss {
            copied_until: parts.iter().map(|part| part.copied_until).min()?,
            messages: messages.round() as u64,
            counted_at,
            messages_per_hour: rates.fold(0, u64::saturating_add),
        })
    }

    /// Converts the times from a clock that shows `from` to one that shows `to` at the same moment.
    pub fn convert_clock(self, from: i64, to: i64) -> FailoverLoss {
        let convert = |time| to.saturating_sub_unsigned(age(time, from));
        let (copied_until, counted_at) = (convert(self.copied_until), convert(self.counted_at));
        FailoverLoss { copied_until, counted_at, ..self }
    }

    fn messages_at(self, time: i64) -> f64 {
        let hours = age(self.counted_at, time) as f64 / MICROS_PER_HOUR;
        self.messages as f64 + self.messages_per_hour as f64 * hours
    }
}

fn age(time: i64, now: i64) -> u64 {
    now.saturating_sub(time).try_into().unwrap_or(0)
}

impl LossReport {
    pub fn of(loss: Option<FailoverLoss>, now: Millis) -> LossReport {
        let now = micros(now);
        // The time is rounded up to a tenth of a second, so that it remains an upper bound.
        let tenths = |loss: FailoverLoss| age(loss.copied_until, now).div_ceil(100_000);
        LossReport {
            failover_loss_seconds: loss.map(|loss| tenths(loss) as f64 / 10.0),
            failover_loss_messages: loss.map(|loss| loss.messages_at(now).round() as u64),
        }
    }

    /// The sentence that the commands print.
    pub fn text(self) -> String {
        let Some((seconds, messages)) = self.failover_loss_seconds.zip(self.failover_loss_messages)
        else {
            return "what a failover now would lose is unknown".to_owned();
        };
        let time = match seconds < 60.0 {
            true => format!("{seconds}s"),
            false => {
                humantime::format_duration(Duration::from_secs(seconds.ceil() as u64)).to_string()
            }
        };
        let count = HumanCount(messages);
        let plural = if messages == 1 { "" } else { "s" };
        format!(
            "a failover now would lose at most the writes of the last {time}, about {count} \
             message{plural}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    fn part(copied_until: i64, messages: u64, counted_at: i64, per_second: u64) -> FailoverLoss {
        let copied_until = copied_until * SECOND;
        let counted_at = counted_at * SECOND;
        FailoverLoss { copied_until, messages, counted_at, messages_per_hour: per_second * 3600 }
    }

    #[test]
    fn the_oldest_part_gives_the_time_and_each_adds_its_unseen_writes() {
        let total = FailoverLoss::total([Some(part(7, 5, 8, 1000)), Some(part(9, 0, 9, 10))]);
        let text = |now| LossReport::of(total, Millis(now)).text();
        assert!(text(10_001).ends_with("the last 3.1s, about 2,016 messages"));
        assert!(text(100_000).ends_with("the last 1m 33s, about 92,915 messages"));
    }

    #[test]
    fn an_unknown_part_makes_the_whole_unknown() {
        assert_eq!(FailoverLoss::total([Some(part(7, 5, 8, 1)), None]), None);
        assert_eq!(FailoverLoss::total([]), None);
        assert!(LossReport::of(None, Millis(1)).text().ends_with("unknown"));
    }
}
