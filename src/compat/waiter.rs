//! The released `Waiter` and `Purpose` of a request, and their conversions.

use crate::batch::FeedId;
use crate::fanout::producer::Token;
use crate::shard::event::{ConnId, Ticket};
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::waiter::{Purpose, Waiter};

/// The recipient of a reply. The round identifies replies to an abandoned attempt.
#[derive(Clone, Copy, Debug)]
pub struct ReleasedWaiter {
    /// The feed that made the request.
    pub feed: FeedId,
    /// The feed's round at the time of the request.
    pub round: u32,
    /// The purpose of the request.
    pub purpose: ReleasedPurpose,
}

/// The purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleasedPurpose {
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

impl Conns {
    /// The slot and the recipient of this reply.
    pub fn answered(&mut self, ticket: Ticket) -> Option<(ConnId, ReleasedWaiter)> {
        let (conn, Waiter { feed, round, purpose }) = self.take_waiter(ticket)?;
        Some((conn, ReleasedWaiter { feed, round, purpose: purpose.into() }))
    }
}

impl From<ReleasedWaiter> for Waiter {
    fn from(ReleasedWaiter { feed, round, purpose }: ReleasedWaiter) -> Waiter {
        Waiter { feed, round, purpose: purpose.into() }
    }
}

impl From<ReleasedPurpose> for Purpose {
    fn from(value: ReleasedPurpose) -> Purpose {
        match value {
            ReleasedPurpose::UpstreamTopic => Purpose::UpstreamTopic,
            ReleasedPurpose::DownstreamTopic => Purpose::DownstreamTopic,
            ReleasedPurpose::Roster => Purpose::Roster,
            ReleasedPurpose::UpstreamRoster => Purpose::UpstreamRoster,
            ReleasedPurpose::Primary => Purpose::Primary,
            ReleasedPurpose::Vote => Purpose::Vote,
            ReleasedPurpose::Tail => Purpose::Tail,
            ReleasedPurpose::Locate => Purpose::Locate,
            ReleasedPurpose::CompareDownstream => Purpose::CompareDownstream,
            ReleasedPurpose::CompareUpstream => Purpose::CompareUpstream,
            ReleasedPurpose::CompareSaved => Purpose::CompareSaved,
            ReleasedPurpose::Identity => Purpose::Identity,
            ReleasedPurpose::Earliest => Purpose::Earliest,
            ReleasedPurpose::Watch => Purpose::Watch,
            ReleasedPurpose::Poll => Purpose::Poll,
            ReleasedPurpose::Send => Purpose::Send,
            ReleasedPurpose::List => Purpose::ListTopics,
            ReleasedPurpose::Look => Purpose::InactiveLookup,
            ReleasedPurpose::Vet => Purpose::VerifyNode,
            ReleasedPurpose::Capture(token) => token.into(),
        }
    }
}

impl From<Purpose> for ReleasedPurpose {
    fn from(value: Purpose) -> ReleasedPurpose {
        match value {
            Purpose::UpstreamTopic => ReleasedPurpose::UpstreamTopic,
            Purpose::DownstreamTopic => ReleasedPurpose::DownstreamTopic,
            Purpose::Roster => ReleasedPurpose::Roster,
            Purpose::UpstreamRoster => ReleasedPurpose::UpstreamRoster,
            Purpose::Primary => ReleasedPurpose::Primary,
            Purpose::Vote => ReleasedPurpose::Vote,
            Purpose::Tail => ReleasedPurpose::Tail,
            Purpose::Locate => ReleasedPurpose::Locate,
            Purpose::CompareDownstream => ReleasedPurpose::CompareDownstream,
            Purpose::CompareUpstream => ReleasedPurpose::CompareUpstream,
            Purpose::CompareSaved => ReleasedPurpose::CompareSaved,
            Purpose::Identity => ReleasedPurpose::Identity,
            Purpose::Earliest => ReleasedPurpose::Earliest,
            Purpose::Watch => ReleasedPurpose::Watch,
            Purpose::Poll => ReleasedPurpose::Poll,
            Purpose::Send => ReleasedPurpose::Send,
            Purpose::ListTopics => ReleasedPurpose::List,
            Purpose::InactiveLookup => ReleasedPurpose::Look,
            Purpose::VerifyNode => ReleasedPurpose::Vet,
            Purpose::RoutedSend(queue) => ReleasedPurpose::Capture(Token::Send(queue)),
            Purpose::RoutedTopic(topic) => ReleasedPurpose::Capture(Token::Ensure(topic)),
        }
    }
}
