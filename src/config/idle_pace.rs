//! Derives from `idle_interval` how often a mirror polls, pings and looks up topics while it has
//! nothing to copy.
//!
//! An idle mirror repeats several kinds of request. One key scales all of them, because the idle
//! traffic would hardly fall if any one kind kept its rate.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::reader::{Section, words};

const KEY: &str = "idle_interval";
const ALLOWED: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(60);

/// How often a mirror makes each of its requests while it has nothing to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdlePace {
    interval: Duration,
    watch_pause: Duration,
}

impl Default for IdlePace {
    fn default() -> IdlePace {
        IdlePace::new(Duration::from_millis(200))
    }
}

impl IdlePace {
    pub(super) fn read(section: &Section<'_>) -> IdlePace {
        let interval = section.interval_or(KEY, IdlePace::default().interval);
        if ALLOWED.contains(&interval) {
            return IdlePace::new(interval);
        }
        let seen = humantime::format_duration(interval).to_string();
        section.fail(KEY, words(seen, "20 ms to 1 minute", "set such a time or remove the key"));
        IdlePace::default()
    }

    fn new(interval: Duration) -> IdlePace {
        IdlePace { interval, watch_pause: interval / 4 }
    }

    /// The pace of a routed mirror, which checks silent and active topics alike.
    pub fn of_routed_mirror(poll_interval: Duration) -> IdlePace {
        let interval = poll_interval.min(*ALLOWED.end());
        IdlePace { interval, watch_pause: interval }
    }

    /// The time between two checks for new messages in a silent topic.
    pub fn interval(self) -> Duration {
        self.interval
    }

    /// The shortest time between two checks of a nearby stream or topic that keeps changing.
    pub fn watch_tick(self) -> Duration {
        (self.watch_pause / 5).max(Duration::from_millis(1))
    }

    /// The pause between two checks of one that is distant, or changes less often.
    pub fn watch_pause(self) -> Duration {
        self.watch_pause
    }

    /// The limit up to which [`IdlePace::watch_pause`] grows for a stream of many topics.
    pub fn longest_watch_pause(self) -> Duration {
        self.interval * 3
    }

    /// A shard checks its own topics if the control thread has not seen upstream for this long.
    pub fn watch_timeout(self) -> Duration {
        self.interval * 5 + Duration::from_secs(2)
    }

    /// The time between two lookups that measure the lag of a paused or stopped topic.
    pub fn lag_lookup(self) -> Duration {
        self.interval * 5
    }

    /// The time between two polls that prove that an idle topic still holds the message that was
    /// copied last, and between two listings of a silent stream.
    pub fn poll(self) -> Duration {
        (self.interval * 125).min(Duration::from_secs(600))
    }

    /// How long an idle partition waits for another partition's proof before it polls. By default
    /// it stays below the 30 s after which the commands of earlier releases take a lag for unknown.
    pub fn proof_wait(self) -> Duration {
        self.poll() * 9 / 8
    }

    /// The longest time between two polls of an idle partition that relies on another's proofs. Its
    /// own poll also finds a change that leaves the counts of the whole topic as they were.
    pub fn own_poll(self) -> Duration {
        self.poll() * 10
    }

    /// How long a 0.10 server is asked to wait for a message. By default it cuts a wait at 30 s,
    /// and a wait that ends before the next ping is due makes that ping unnecessary.
    pub fn wait(self) -> Duration {
        (self.interval * 60).min(Duration::from_secs(24))
    }

    /// The time between two comparisons of the nodes of an idle upstream. With three nodes, they
    /// add about a fifth to the traffic of the checks for new messages.
    pub fn node_comparison(self) -> Duration {
        (self.interval * 20).min(self.discovery())
    }

    /// The silence after which a connection is pinged. Some address translators forget a
    /// connection after four silent minutes.
    pub fn ping(self) -> Duration {
        (self.interval * 100).min(Duration::from_secs(120))
    }

    /// Whether new partitions are found later than with the default pace.
    pub fn delays_discovery(self) -> bool {
        self.discovery() > IdlePace::default().discovery()
    }

    /// The default of `discovery_interval`.
    pub fn discovery(self) -> Duration {
        (self.interval * 25).clamp(Duration::from_secs(5), Duration::from_secs(300))
    }
}
