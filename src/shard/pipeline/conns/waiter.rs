//! Who waits for a reply, and what for.

use crate::batch::FeedId;
use crate::fanout::producer::Token;

/// The recipient of a reply. The round identifies replies to an abandoned attempt.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// The feed that made the request.
    pub feed: FeedId,
    /// The feed's round at the time of the request.
    pub round: u32,
    /// The purpose of the request.
    pub purpose: Purpose,
}

/// The purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Identity of the upstream topic, before resuming.
    UpstreamTopic,
    /// Identity of the destination topic, before resuming.
    DownstreamTopic,
    /// The nodes of the destination cluster, requested on behalf of the whole slot.
    Roster,
    /// The nodes of the upstream cluster.
    UpstreamRoster,
    /// Which node leads the destination partition.
    Primary,
    /// The destination's end offset on another node.
    Vote,
    /// Where the destination ends.
    Tail,
    /// Where a first start begins.
    Locate,
    /// Last messages of the destination.
    CompareDownstream,
    /// The same messages upstream.
    CompareUpstream,
    /// The destination's message at the saved fingerprint.
    CompareSaved,
    /// Identity of the upstream topic while copying.
    Identity,
    /// Where the upstream log begins, after a jump.
    Earliest,
    /// A topic lookup for idle partitions.
    Watch,
    /// A stream listing that replaces many such lookups.
    List,
    /// A topic lookup for partitions that do not poll.
    Look,
    /// The next messages.
    Poll,
    /// A send.
    Send,
    /// A request of a capture.
    Capture(Token),
    /// Whether an advertised node belongs to the capture's cluster.
    Vet,
}
