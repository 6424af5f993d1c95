//! Names what limits a mirror that has a backlog, and the setting with which an operator can change
//! that limit.

use std::time::Duration;

/// From this round trip on, a path counts as long.
pub(crate) const LONG_PATH: Duration = Duration::from_millis(5);

const FULL_LINK_ADVICE: &str = "if the cluster has no `gateway` yet, run `tidegate gateway` beside \
     it, which compresses the messages; otherwise only a faster link helps. To leave more of the \
     link to others, set `max_bytes_per_second`";

/// In the order in which a source's shards take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Bottleneck {
    Cpu,
    LinkFromUpstream,
    LinkToDestination,
    Memory,
    LossFromUpstream,
    LossToDestination,
    Connections,
    ReceiveWindow,
    SendBuffer,
    Destination,
    Upstream,
}

impl Bottleneck {
    /// The values of [`Bottleneck::reason`].
    pub const REASONS: [&str; 7] =
        ["cpu", "link", "memory", "loss", "window", "destination", "upstream"];

    pub fn reason(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::LinkFromUpstream | Self::LinkToDestination => "link",
            Self::Memory => "memory",
            Self::LossFromUpstream | Self::LossToDestination => "loss",
            Self::Connections | Self::ReceiveWindow | Self::SendBuffer => "window",
            Self::Destination => "destination",
            Self::Upstream => "upstream",
        }
    }

    /// What was seen, and what to change on which host. `<from>` and `<to>` stand for the names of
    /// the upstream and the destination cluster.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Cpu => (
                "a shard uses its whole CPU",
                "raise `shards` in [daemon] if the source has several partitions, and give the \
                 daemon's host a CPU for each shard",
            ),
            Self::LinkFromUpstream => ("the link from <from> is full", FULL_LINK_ADVICE),
            Self::LinkToDestination => ("the link to <to> is full", FULL_LINK_ADVICE),
            Self::Memory => {
                ("the feeds wait for buffers", "raise `max_buffered_bytes` in [daemon]")
            }
            Self::LossFromUpstream => (
                "packets from <from> are lost",
                "run `sysctl net.ipv4.tcp_congestion_control=bbr` on the hosts of <from> and \
                 restart the daemon, or raise `max_upstream_connections` of this source",
            ),
            Self::LossToDestination => (
                "packets to <to> are lost",
                "run the daemon at the site of <to>; if `ss --tcp --info` on its host does \
                 not show bbr, remove `congestion_control` from the cluster <to>, or else \
                 run `modprobe tcp_bbr` on that host and add bbr to the sysctl \
                 net.ipv4.tcp_allowed_congestion_control; then restart the daemon",
            ),
            Self::Connections => (
                "every connection to <from> is busy",
                "raise `max_upstream_connections` of this source",
            ),
            Self::ReceiveWindow => (
                "the TCP receive window of <to> is full",
                "run `sysctl net.ipv4.tcp_rmem='4096 131072 67108864'` on the hosts of \
                 <to>, or run the daemon at the site of <to>",
            ),
            Self::SendBuffer => (
                "the TCP send buffer is full",
                "run `sysctl net.ipv4.tcp_wmem='4096 16384 67108864'` on the daemon's host and \
                 restart the daemon, or run the daemon at the site of <to>",
            ),
            Self::Destination => (
                "the feeds wait for the acks of <to>",
                "check the disks and CPUs of the hosts of <to>, and the link to them",
            ),
            Self::Upstream => (
                "the feeds wait for the replies of <from>, and more connections do not help",
                "check the disks and CPUs of the hosts of <from>, and the link to them",
            ),
        }
    }
}
