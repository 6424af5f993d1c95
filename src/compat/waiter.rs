//! The released `RequestOrigin` and `RequestPurpose` of a request, and their conversions.

use crate::batch::FeedId;
use crate::fanout::producer::Token;
use crate::shard::event::{ConnId, Ticket};
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};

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
        let (conn, RequestOrigin { feed, feed_attempt_number: round, purpose }) =
            self.take_pending_request(ticket)?;
        Some((conn, ReleasedWaiter { feed, round, purpose: purpose.into() }))
    }
}

impl From<ReleasedWaiter> for RequestOrigin {
    fn from(ReleasedWaiter { feed, round, purpose }: ReleasedWaiter) -> RequestOrigin {
        RequestOrigin { feed, feed_attempt_number: round, purpose: purpose.into() }
    }
}

impl From<ReleasedPurpose> for RequestPurpose {
    fn from(value: ReleasedPurpose) -> RequestPurpose {
        match value {
            ReleasedPurpose::UpstreamTopic => RequestPurpose::UpstreamTopic,
            ReleasedPurpose::DownstreamTopic => RequestPurpose::DownstreamTopic,
            ReleasedPurpose::Roster => RequestPurpose::Roster,
            ReleasedPurpose::UpstreamRoster => RequestPurpose::UpstreamRoster,
            ReleasedPurpose::Primary => RequestPurpose::Primary,
            ReleasedPurpose::Vote => RequestPurpose::Vote,
            ReleasedPurpose::Tail => RequestPurpose::Tail,
            ReleasedPurpose::Locate => RequestPurpose::Locate,
            ReleasedPurpose::CompareDownstream => RequestPurpose::CompareDownstream,
            ReleasedPurpose::CompareUpstream => RequestPurpose::CompareUpstream,
            ReleasedPurpose::CompareSaved => RequestPurpose::CompareSaved,
            ReleasedPurpose::Identity => RequestPurpose::Identity,
            ReleasedPurpose::Earliest => RequestPurpose::Earliest,
            ReleasedPurpose::Watch => RequestPurpose::Watch,
            ReleasedPurpose::Poll => RequestPurpose::Poll,
            ReleasedPurpose::Send => RequestPurpose::Send,
            ReleasedPurpose::List => RequestPurpose::ListTopics,
            ReleasedPurpose::Look => RequestPurpose::InactiveLookup,
            ReleasedPurpose::Vet => RequestPurpose::VerifyNode,
            ReleasedPurpose::Capture(token) => token.into(),
        }
    }
}

impl From<RequestPurpose> for ReleasedPurpose {
    fn from(value: RequestPurpose) -> ReleasedPurpose {
        match value {
            RequestPurpose::UpstreamTopic => ReleasedPurpose::UpstreamTopic,
            RequestPurpose::DownstreamTopic => ReleasedPurpose::DownstreamTopic,
            RequestPurpose::Roster => ReleasedPurpose::Roster,
            RequestPurpose::UpstreamRoster => ReleasedPurpose::UpstreamRoster,
            RequestPurpose::Primary => ReleasedPurpose::Primary,
            RequestPurpose::Vote => ReleasedPurpose::Vote,
            RequestPurpose::Tail => ReleasedPurpose::Tail,
            RequestPurpose::Locate => ReleasedPurpose::Locate,
            RequestPurpose::CompareDownstream => ReleasedPurpose::CompareDownstream,
            RequestPurpose::CompareUpstream => ReleasedPurpose::CompareUpstream,
            RequestPurpose::CompareSaved | RequestPurpose::ReadBack => {
                ReleasedPurpose::CompareSaved
            }
            RequestPurpose::Identity => ReleasedPurpose::Identity,
            RequestPurpose::Earliest => ReleasedPurpose::Earliest,
            RequestPurpose::Watch => ReleasedPurpose::Watch,
            RequestPurpose::Poll => ReleasedPurpose::Poll,
            RequestPurpose::Send => ReleasedPurpose::Send,
            RequestPurpose::ListTopics => ReleasedPurpose::List,
            RequestPurpose::InactiveLookup => ReleasedPurpose::Look,
            RequestPurpose::VerifyNode => ReleasedPurpose::Vet,
            RequestPurpose::RoutedSend(queue) => ReleasedPurpose::Capture(Token::Send(queue)),
            RequestPurpose::RoutedTopic(topic) => ReleasedPurpose::Capture(Token::Ensure(topic)),
        }
    }
}
