//! What a failover would lose: the writes upstream that a mirror's destination may not have yet.
//!
//! The figures grow until the next measurement, so they are computed whenever they are shown. The
//! time is an upper bound, and the number of messages is an estimate.

use std::time::Duration;

use indicatif::HumanCount;
use serde::{Deserialize, Serialize};

use crate::time::UnixMicros;

const MICROS_PER_HOUR: f64 = 3.6e9;

/// One measurement, of a feed or of a whole source. Its times are Unix microseconds by the clock of
/// the daemon that holds it. The members of a group exchange it in this form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailoverLoss {
    /// The destination has acked every message that upstream appended before this time.
    pub copied_until: u64,
    /// The destination lacked `messages` of those that upstream had at the time `counted_at`.
    pub messages: u64,
    pub counted_at: u64,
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

impl FailoverLoss {
    /// The loss of a source of which only the time is known up to which no topic is overlooked.
    pub fn since(copied_until: UnixMicros) -> FailoverLoss {
        FailoverLoss { copied_until: copied_until.0, ..FailoverLoss::default() }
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

    fn messages_at(self, time: u64) -> f64 {
        let hours = time.saturating_sub(self.counted_at) as f64 / MICROS_PER_HOUR;
        self.messages as f64 + self.messages_per_hour as f64 * hours
    }
}

impl LossReport {
    pub fn of(loss: Option<FailoverLoss>, now: UnixMicros) -> LossReport {
        // The time is rounded up to a tenth of a second, so that it remains an upper bound.
        let tenths = |loss: FailoverLoss| now.0.saturating_sub(loss.copied_until).div_ceil(100_000);
        LossReport {
            failover_loss_seconds: loss.map(|loss| tenths(loss) as f64 / 10.0),
            failover_loss_messages: loss.map(|loss| loss.messages_at(now.0).round() as u64),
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

    const SECOND: u64 = 1_000_000;

    fn part(copied_until: u64, messages: u64, counted_at: u64, per_second: u64) -> FailoverLoss {
        let copied_until = copied_until * SECOND;
        let counted_at = counted_at * SECOND;
        FailoverLoss { copied_until, messages, counted_at, messages_per_hour: per_second * 3600 }
    }

    #[test]
    fn the_oldest_part_gives_the_time_and_each_adds_its_unseen_writes() {
        let total = FailoverLoss::total([Some(part(7, 5, 8, 1000)), Some(part(9, 0, 9, 10))]);
        let text = |now| LossReport::of(total, UnixMicros(now)).text();
        assert!(text(10 * SECOND + 1).ends_with("the last 3.1s, about 2,015 messages"));
        assert!(text(100 * SECOND).ends_with("the last 1m 33s, about 92,915 messages"));
    }

    #[test]
    fn an_unknown_part_makes_the_whole_unknown() {
        assert_eq!(FailoverLoss::total([Some(part(7, 5, 8, 1)), None]), None);
        assert_eq!(FailoverLoss::total([]), None);
        assert!(LossReport::of(None, UnixMicros(1)).text().ends_with("unknown"));
    }
}
