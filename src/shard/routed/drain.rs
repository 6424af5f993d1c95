//! The time limits of a routed feed's orderly stop.

use std::time::Duration;

use crate::time::Millis;

/// A destination that has had no connection, or has served no request, for this long counts as
/// down. The time suffices for a new connection and for the search for a leader.
const DESTINATION_PATIENCE: Duration = Duration::from_secs(5);

/// An orderly stop in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Drain {
    /// No request starts from this time on.
    pub send_until: Millis,
    /// When the destination last served a request, or else when the stop began.
    pub served_at: Millis,
}

impl Drain {
    /// Begins a stop that must end at `until`. The last tenth of the time is left for the acks and
    /// the last save.
    pub fn new(now: Millis, until: Millis) -> Drain {
        Drain { send_until: now + until.since(now) / 10 * 9, served_at: now }
    }

    /// The time until which the stop waits for a retry or a connection. `down_since` is the time
    /// since which no connection has been up.
    pub fn waits_until(self, down_since: Option<Millis>) -> Millis {
        let silent_since = down_since.map_or(self.served_at, |since| since.min(self.served_at));
        self.send_until.min(silent_since + DESTINATION_PATIENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_waits_while_the_destination_serves_requests_and_leaves_time_for_the_save() {
        let mut drain = Drain::new(Millis(10_000), Millis(40_000));
        assert_eq!(drain.waits_until(None), Millis(15_000));
        assert_eq!(drain.waits_until(Some(Millis(12_000))), Millis(15_000));
        assert_eq!(drain.waits_until(Some(Millis(1_000))), Millis(6_000), "it is known to be down");
        drain.served_at = Millis(20_000);
        assert_eq!(drain.waits_until(None), Millis(25_000));
        drain.served_at = Millis(36_000);
        assert_eq!(drain.waits_until(None), Millis(37_000));
    }
}
