//! The rows of the matrix: each workload, its peer and its targets.

/// Payload bytes of the large and of the small messages.
const LARGE: u32 = 1_000;
const SMALL: u32 = 100;
/// A run has this many small messages in place of each large one, and so takes about as long.
const SMALL_PER_LARGE: u64 = 6;
/// Partitions on both sides of the comparison of shards.
const SHARDED_PARTITIONS: u32 = 8;

/// All rows, in the order of the report.
pub const ROWS: [Row; 12] = [
    Row::sdk(LARGE, Network::Direct, 1.5, 2.0),
    Row::sdk(SMALL, Network::Direct, 3.0, 5.0),
    Row::sdk(LARGE, Network::Delayed { millis: 1 }, 1.2, 1.5),
    Row::sdk(SMALL, Network::Delayed { millis: 1 }, 2.0, 4.0),
    Row::sdk(LARGE, Network::Delayed { millis: 5 }, 1.5, 1.4),
    Row::sdk(LARGE, Network::Delayed { millis: 80 }, 2.5, 1.4),
    Row::sdk(LARGE, Network::Real, 1.15, 1.7),
    Row::sdk(SMALL, Network::Real, 1.3, 3.5),
    Row::sdk(LARGE, Network::Tls, 1.2, 1.4),
    Row { size: LARGE, network: Network::Direct, peer: RowPeer::Copy { cpu: 1.2 } },
    Row { size: SMALL, network: Network::Direct, peer: RowPeer::Copy { cpu: 1.2 } },
    Row { size: LARGE, network: Network::Direct, peer: RowPeer::OneShard { cpu: 1.1 } },
];

/// One comparison.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Payload bytes of a message.
    pub size: u32,
    pub network: Network,
    pub peer: RowPeer,
}

/// The servers and the connections to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// Built-in brokers over plain TCP.
    Direct,
    /// Built-in brokers that delay each reply.
    Delayed { millis: u64 },
    /// Built-in brokers over TLS.
    Tls,
    /// The servers of `--up` and `--down`.
    Real,
}

/// The other side of a row, with the targets against it.
#[derive(Clone, Copy, Debug)]
pub enum RowPeer {
    /// The least for our rate ÷ its rate, and for its CPU time ÷ ours.
    Sdk { rate: f64, cpu: f64 },
    /// The most for our CPU time ÷ its CPU time.
    Copy { cpu: f64 },
    /// The daemon on one shard, against two; the most for the CPU time of two ÷ that of one.
    OneShard { cpu: f64 },
}

impl Row {
    const fn sdk(size: u32, network: Network, rate: f64, cpu: f64) -> Row {
        Row { size, network, peer: RowPeer::Sdk { rate, cpu } }
    }

    /// Whether the row compares two shards with one.
    pub fn is_sharded(&self) -> bool {
        matches!(self.peer, RowPeer::OneShard { .. })
    }

    pub fn partitions(&self) -> u32 {
        if self.is_sharded() { SHARDED_PARTITIONS } else { 1 }
    }

    pub fn round_trip_millis(&self) -> u64 {
        if let Network::Delayed { millis } = self.network { millis } else { 0 }
    }

    /// The messages of a run, if a run of large messages has `large`.
    pub fn messages(&self, large: u64) -> u64 {
        if self.size == SMALL { large.saturating_mul(SMALL_PER_LARGE) } else { large }
    }

    /// The workload's name in reports.
    pub fn work(&self) -> String {
        let size = if self.size == LARGE { "1,000".to_owned() } else { self.size.to_string() };
        let condition = match self.network {
            _ if self.is_sharded() => format!("{SHARDED_PARTITIONS} partitions on 2 shards"),
            Network::Direct => "no delay".to_owned(),
            Network::Delayed { millis } => format!("{millis} ms round trip"),
            Network::Tls => "TLS on both sides".to_owned(),
            Network::Real => "real servers".to_owned(),
        };
        format!("{size} B, {condition}")
    }
}

impl RowPeer {
    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            RowPeer::Sdk { .. } => "sdk",
            RowPeer::Copy { .. } => "copy",
            RowPeer::OneShard { .. } => "1 shard",
        }
    }
}
