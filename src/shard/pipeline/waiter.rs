//! The note that the pipeline keeps with each request in flight, so that it can hand the reply to
//! the feed that asked, and the feed can tell which of its requests has been answered.

use crate::batch::FeedId;
use crate::fanout::destinations::DestId;
use crate::fanout::producer::Token;
use crate::fanout::queues::QueueId;

/// The recipient of a reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestOrigin {
    /// The feed that made the request.
    pub feed: FeedId,
    /// The feed's attempt number when it made the request. A mirror feed counts up each time that
    /// it starts over, and ignores the replies to earlier attempts.
    pub feed_attempt_number: u32,
    pub purpose: RequestPurpose,
}

/// Why a feed made a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestPurpose {
    /// To learn the upstream topic's creation time and partitions before a mirror resumes.
    UpstreamTopic,
    /// To learn the same about the destination topic.
    DownstreamTopic,
    /// To list the nodes of the destination cluster, for all feeds of the connection.
    Roster,
    /// To list the nodes of the upstream cluster, for all feeds of the connection.
    UpstreamRoster,
    /// To learn which node leads the destination partition.
    Primary,
    /// To read the destination's end offset from another node, so that the answers of a majority of
    /// the nodes can be compared.
    Vote,
    /// To read the destination's end offset.
    Tail,
    /// To find the upstream offset at which a new mirror begins.
    Locate,
    /// To learn for how long upstream's server has been running.
    Uptime,
    /// To read the last messages of the destination, which a resume compares with upstream's.
    CompareDownstream,
    /// To read the upstream messages for that comparison.
    CompareUpstream,
    /// To read the destination's message whose fingerprint is in the state file.
    CompareSaved,
    /// To check, while copying, that the destination returns a message that it has acked.
    ReadBack,
    /// To check, while copying, that the upstream topic has not been replaced.
    Identity,
    /// To find where the upstream log begins, after a poll has skipped offsets.
    Earliest,
    /// To look up a topic once for all its idle partitions, and see which have new messages.
    Watch,
    /// To list the topics of a stream, which replaces one lookup for each idle topic.
    ListTopics,
    /// To keep the lag current for partitions that do not poll, by a lookup or a small poll.
    InactiveLookup,
    /// To read the next messages that a mirror copies.
    Poll,
    /// To write a mirror's messages to the destination.
    Send,
    /// To transmit a mirror's next send ahead of its turn, or to check a connection for that use.
    Staging,
    /// To write a routed feed's messages from one partition queue.
    RoutedSend(QueueId),
    /// To look up or create a routed feed's destination topic, or to read messages back from it.
    RoutedTopic(DestId),
    /// To check that a node which a routed feed's cluster advertises belongs to that cluster.
    VerifyNode,
}

impl From<Token> for RequestPurpose {
    fn from(token: Token) -> RequestPurpose {
        match token {
            Token::Send(queue) => RequestPurpose::RoutedSend(queue),
            Token::Ensure(destination) => RequestPurpose::RoutedTopic(destination),
        }
    }
}
