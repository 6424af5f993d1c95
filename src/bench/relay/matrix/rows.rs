//! Defines the cases that `bench relay --matrix` measures. Each row has a workload, a baseline
//! program (the peer) to compare with, and the ratios that the daemon should reach.

use std::time::Duration;

use crate::bench::relay::LINK_RUN;
use crate::bench::relay::link::{Far, Path};
use crate::bench::relay::payloads::Payloads;

/// Payload bytes of the large and of the small messages.
const LARGE: u32 = 1_000;
const SMALL: u32 = 100;
/// Payload bytes of the random messages, which are about as large as the events.
const RANDOM: u32 = 150;
/// A run has this many small messages in place of each large one, and so takes about as long.
const SMALL_PER_LARGE: u64 = 6;
/// Partitions on both sides of the comparison of shards.
const SHARDED_PARTITIONS: u32 = 8;
/// The large messages of a run. Both sides of a row copy the same number, so that their start-up
/// weighs the same. A gigabyte takes about a second at best.
const MESSAGES: u64 = 1_000_000;
/// The round trip between regions, and the loss in percent of the rows that have one.
const LONG_MILLIS: u64 = 80;
const LOSS: f64 = 0.01;
/// The same for a row that ends by time. They last for [`LINK_RUN`] at 300 MB/s, and as events
/// through a gateway.
const BACKLOG: u64 = 6_000_000;
/// Payloads that all differ are kept in memory, so a backlog of long ones has only this many bytes,
/// unless that is fewer than [`MESSAGES`].
const BACKLOG_BYTES: u64 = 1_000_000_000;
/// The messages of many partitions on a link without a limit. With 32 partitions that is five full
/// polls of the SDK loop for each, which take about as long as [`LINK_RUN`].
const PARTITIONED_MESSAGES: u64 = 1_600_000;
/// The rates of the limited links in Mbit/s. The faster one carries as many events as another row
/// has large messages, which takes about 17 s, and the thin one as many as take the same time.
const LIMITED_MBIT: u64 = 100;
const THIN_MBIT: u64 = 10;
const LIMITED_PARTITIONS: u32 = 4;
/// The link of the rows with jitter or a download, and its three variants.
const SHARED: Path = Path { bits_per_second: Some(50_000_000), ..Path::new(60, Far::Up) };
const JITTERY: Path = Path { jitter_millis: 20, ..SHARED };
const BUSY: Path = Path { downloads: 1, ..SHARED };
const BUSY_WITH_LONG_QUEUE: Path = Path { queue_millis: Some(300), ..BUSY };

/// All rows, in the order of the report.
pub const ROWS: [MatrixRow; 27] = [
    MatrixRow::sdk(LARGE, Network::Direct, 1.5, 2.0),
    MatrixRow::sdk(SMALL, Network::Direct, 3.0, 5.0),
    MatrixRow::sdk(LARGE, Network::link(1, 0.0, Far::Up), 1.2, 1.5),
    MatrixRow::sdk(SMALL, Network::link(1, 0.0, Far::Up), 2.0, 4.0),
    MatrixRow::sdk(LARGE, Network::link(5, 0.0, Far::Up), 1.5, 1.4),
    MatrixRow::long(Far::Up, 0.0, 1, 4.0),
    MatrixRow::long(Far::Up, LOSS, 1, 5.0),
    MatrixRow::long(Far::Up, LOSS, 32, 1.2),
    MatrixRow::long(Far::Down, 0.0, 1, 1.1),
    MatrixRow::long(Far::Down, LOSS, 1, 2.0),
    MatrixRow::limited(Far::Up, LIMITED_MBIT, RowPeer::SdkOnLimitedLink),
    MatrixRow::limited(Far::Down, LIMITED_MBIT, RowPeer::SdkOnLimitedLink),
    MatrixRow::limited(Far::Up, THIN_MBIT, RowPeer::SdkOnLimitedLink),
    MatrixRow::limited(Far::Up, LIMITED_MBIT, RowPeer::NoGateway { rate: 3.5 }),
    MatrixRow::limited(Far::Down, LIMITED_MBIT, RowPeer::NoGateway { rate: 3.5 }),
    MatrixRow {
        size: RANDOM,
        content: RowContent::Random,
        ..MatrixRow::limited(Far::Up, LIMITED_MBIT, RowPeer::NoGateway { rate: 0.95 })
    },
    MatrixRow {
        partitions: 1,
        network: Network::link(LONG_MILLIS, 0.0, Far::Down),
        ..MatrixRow::limited(Far::Down, LIMITED_MBIT, RowPeer::NoGateway { rate: 1.5 })
    },
    MatrixRow::events(JITTERY, RowPeer::SdkOnLimitedLink),
    MatrixRow::events(BUSY, RowPeer::SdkOnLimitedLink),
    MatrixRow::events(JITTERY, RowPeer::NoGateway { rate: 3.5 }),
    MatrixRow {
        size: RANDOM,
        content: RowContent::Random,
        ..MatrixRow::events(BUSY_WITH_LONG_QUEUE, RowPeer::NoGateway { rate: 0.95 })
    },
    MatrixRow::sdk(LARGE, Network::Real, 1.15, 1.7),
    MatrixRow::sdk(SMALL, Network::Real, 1.3, 3.5),
    MatrixRow::sdk(LARGE, Network::Tls, 1.2, 1.4),
    MatrixRow::direct(LARGE, 1, RowPeer::Copy { cpu: 1.2 }),
    MatrixRow::direct(SMALL, 1, RowPeer::Copy { cpu: 1.2 }),
    MatrixRow::direct(LARGE, SHARDED_PARTITIONS, RowPeer::OneShard { cpu: 1.1 }),
];

/// One comparison.
#[derive(Clone, Copy, Debug)]
pub struct MatrixRow {
    /// Payload bytes of a message, or their mean.
    pub size: u32,
    pub content: RowContent,
    pub partitions: u32,
    pub network: Network,
    pub peer: RowPeer,
}

/// What the messages of a row hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowContent {
    /// One payload of the row's size, over and over.
    Repeated,
    /// Realistic messages, by this name. [`MatrixRow::with_events`] sets the name and the size.
    Events(&'static str),
    /// Different random bytes in each message, which no gateway can compress.
    Random,
}

/// The servers and the connections to them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Network {
    /// Built-in brokers over plain TCP.
    Direct,
    /// The servers of `--up` and `--down`, or else built-in brokers. One is behind a link.
    Link(Path),
    /// Built-in brokers over TLS.
    Tls,
    /// The servers of `--up` and `--down`.
    Real,
}

/// The other side of a row, with the targets against it.
#[derive(Clone, Copy, Debug)]
pub enum RowPeer {
    /// The least for our rate ÷ its rate, and for its CPU time ÷ ours.
    Sdk { rate: f64, cpu: Option<f64> },
    /// The SDK loop for comparison only: the targets concern our use of the link.
    SdkOnLimitedLink,
    /// The daemon without a gateway; the least for the rate through one ÷ that rate.
    NoGateway { rate: f64 },
    /// The most for our CPU time ÷ its CPU time.
    Copy { cpu: f64 },
    /// The daemon on one shard, against two; the most for the CPU time of two ÷ that of one.
    OneShard { cpu: f64 },
}

impl Network {
    pub const fn link(round_trip_millis: u64, loss_percent: f64, far: Far) -> Network {
        Network::Link(Path { loss_percent, ..Path::new(round_trip_millis, far) })
    }
}

impl MatrixRow {
    const fn sdk(size: u32, network: Network, rate: f64, cpu: f64) -> MatrixRow {
        MatrixRow { network, ..MatrixRow::direct(size, 1, RowPeer::Sdk { rate, cpu: Some(cpu) }) }
    }

    const fn long(far: Far, loss: f64, partitions: u32, rate: f64) -> MatrixRow {
        let network = Network::link(LONG_MILLIS, loss, far);
        MatrixRow {
            network,
            ..MatrixRow::direct(LARGE, partitions, RowPeer::Sdk { rate, cpu: None })
        }
    }

    const fn limited(far: Far, megabits: u64, peer: RowPeer) -> MatrixRow {
        let bits_per_second = Some(megabits * 1_000_000);
        MatrixRow::events(Path { bits_per_second, ..Path::new(LONG_MILLIS, far) }, peer)
    }

    const fn events(path: Path, peer: RowPeer) -> MatrixRow {
        let network = Network::Link(path);
        let content = RowContent::Events("");
        MatrixRow { size: 0, content, partitions: LIMITED_PARTITIONS, network, peer }
    }

    const fn direct(size: u32, partitions: u32, peer: RowPeer) -> MatrixRow {
        MatrixRow {
            size,
            content: RowContent::Repeated,
            partitions,
            network: Network::Direct,
            peer,
        }
    }

    /// Completes a row of events with what the command line has chosen for them.
    pub(super) fn with_events(self, events: &Payloads) -> MatrixRow {
        match self.content {
            RowContent::Events(_) => MatrixRow {
                size: events.mean_size,
                content: RowContent::Events(events.name()),
                ..self
            },
            _ => self,
        }
    }

    /// The messages of a row whose content matters.
    pub(super) fn payloads(&self, events: &Payloads) -> Option<Payloads> {
        match self.content {
            RowContent::Repeated => None,
            RowContent::Random => Some(Payloads::random(self.size)),
            RowContent::Events(_) => Some(events.clone()),
        }
    }

    /// Whether the row compares two shards with one.
    pub fn is_sharded(&self) -> bool {
        matches!(self.peer, RowPeer::OneShard { .. })
    }

    pub fn path(&self) -> Option<Path> {
        if let Network::Link(path) = self.network { Some(path) } else { None }
    }

    pub fn round_trip_millis(&self) -> u64 {
        self.path().map_or(0, |path| path.round_trip_millis)
    }

    /// Whether the row has a link, and is more than a variant of another such row. The variants are
    /// the short links, loss towards the destination, and the gateway on any other path.
    pub fn is_essential(&self) -> bool {
        self.path().is_some_and(|path| {
            let is_long = path.round_trip_millis == LONG_MILLIS;
            let is_up = path.far == Far::Up;
            match self.peer {
                RowPeer::Sdk { .. } => is_long && (is_up || path.loss_percent == 0.0),
                RowPeer::NoGateway { .. } => is_long && is_up,
                _ => true,
            }
        })
    }

    /// Whether a run ends by time, because its slower side could need minutes for the messages.
    /// Against the SDK loop, several partitions are copied to the end, because the loop has 10,000
    /// messages of each in flight, which would not count.
    fn is_timed(&self) -> bool {
        self.path().is_some()
            && (self.partitions == 1 || matches!(self.peer, RowPeer::NoGateway { .. }))
    }

    /// The time after its launch at which a run ends early. `given` is the value of `--messages`.
    pub fn cut_off(&self, given: Option<u64>) -> Option<Duration> {
        let scale = (given.unwrap_or(BACKLOG) as f64 / BACKLOG as f64).max(1.0);
        self.is_timed().then(|| LINK_RUN.mul_f64(scale))
    }

    /// The messages of a run. `given` is the number for a run of large messages.
    pub fn messages(&self, given: Option<u64>) -> u64 {
        let limit = self.path().map(|path| path.bits_per_second);
        let large = given.unwrap_or(match limit {
            _ if self.is_timed() && self.content == RowContent::Repeated => BACKLOG,
            _ if self.is_timed() => {
                (BACKLOG_BYTES / u64::from(self.size.max(1))).clamp(MESSAGES, BACKLOG)
            }
            Some(None) => PARTITIONED_MESSAGES,
            _ => MESSAGES,
        });
        if let Some(bits) = limit.flatten() {
            return large.saturating_mul(bits / 1_000_000).div_ceil(LIMITED_MBIT);
        }
        if self.size == SMALL && self.content == RowContent::Repeated {
            large.saturating_mul(SMALL_PER_LARGE)
        } else {
            large
        }
    }

    /// The workload's name in reports.
    pub fn work(&self) -> String {
        let messages = match self.content {
            RowContent::Repeated if self.size == LARGE => "1,000 B".to_owned(),
            RowContent::Repeated => format!("{} B", self.size),
            RowContent::Random => format!("{} random B", self.size),
            RowContent::Events(name) => name.to_owned(),
        };
        let condition = match self.network {
            _ if self.is_sharded() => format!("{SHARDED_PARTITIONS} partitions on 2 shards"),
            Network::Direct => "no delay".to_owned(),
            Network::Link(path) => {
                let Path { round_trip_millis, loss_percent, far, bits_per_second, .. } = path;
                let server = if far == Far::Up { "upstream" } else { "destination" };
                let mut words = format!("{server} at {round_trip_millis} ms");
                if let Some(bits) = bits_per_second {
                    words += &format!(", {} Mbit/s", bits / 1_000_000);
                }
                if loss_percent > 0.0 {
                    words += &format!(", {loss_percent} % loss");
                }
                if path.jitter_millis > 0 {
                    words += &format!(", {} ms jitter", path.jitter_millis);
                }
                match path.downloads {
                    0 => {}
                    1 => words += ", 1 download",
                    count => words += &format!(", {count} downloads"),
                }
                if let Some(millis) = path.queue_millis {
                    words += &format!(", {millis} ms queue");
                }
                if self.partitions > 1 {
                    words += &format!(", {} partitions", self.partitions);
                }
                words
            }
            Network::Tls => "TLS on both sides".to_owned(),
            Network::Real => "real servers".to_owned(),
        };
        format!("{messages}, {condition}")
    }
}

impl RowPeer {
    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            RowPeer::Sdk { .. } | RowPeer::SdkOnLimitedLink => "sdk",
            RowPeer::NoGateway { .. } => "no gateway",
            RowPeer::Copy { .. } => "copy",
            RowPeer::OneShard { .. } => "1 shard",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_across_a_link_ends_by_time_or_fills_the_link_for_long() {
        for row in ROWS {
            let messages = row.messages(None);
            let cut_off = row.cut_off(None);
            match (row.path(), cut_off) {
                (None, _) => assert_eq!(cut_off, None, "{row:?}"),
                (Some(_), Some(limit)) => assert!(limit == LINK_RUN && messages > MESSAGES),
                (Some(path), None) => {
                    // An event is stored in about 200 bytes.
                    let seconds = path.payload_rate().map(|rate| messages as f64 * 200.0 / rate);
                    assert!(seconds.map_or(messages > MESSAGES, |it| it > 15.0), "{row:?}");
                }
            }
        }
    }

    #[test]
    fn the_essential_rows_have_every_kind_of_link() {
        let paths: Vec<Path> =
            ROWS.iter().filter(|row| row.is_essential()).filter_map(MatrixRow::path).collect();
        assert_eq!(paths.len(), 11);
        assert!(paths.contains(&JITTERY) && paths.contains(&BUSY));
        assert!(paths.contains(&Path::new(LONG_MILLIS, Far::Down)));
    }
}
