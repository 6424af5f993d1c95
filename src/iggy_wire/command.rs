//! Defines Iggy's requests and replies as Rust values. Every request identifies streams and topics
//! by name, because the server reuses a numeric id immediately after a delete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::decode::StreamTotals;
use super::error::WireError;
use super::grants::Grants;
use super::management::{Consumer, GroupInfo};
use super::record::Relay;
use super::users::{Ids, TokenInfo, UserInfo};
use crate::secret::Secret;
use crate::time::UnixMicros;

/// The segment size of a topic that does not report one.
const LARGEST_SEGMENT: u64 = 1 << 30;

/// Where a poll starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollFrom {
    /// The first message with an offset at or above this one.
    Offset(u64),
    /// The earliest message the partition still has.
    First,
    /// The last `count` messages.
    Last,
}

/// Which partition a send goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendTo {
    /// This partition.
    Partition(u32),
    /// The server picks, round robin.
    Balanced,
}

/// One option of a topic, as text (kind 2 of the option list; numbers are accepted as text).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicOption {
    /// Key, as the server's option catalogue names it.
    pub key: String,
    /// Value in the server's text form.
    pub value: String,
}

/// One request. Every variant has exactly one kind of [`Reply`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the fields have the names that Iggy gives them")]
pub enum Request {
    /// Code 1 → [`Reply::Done`].
    Ping,
    /// Code 12 → [`Reply::Cluster`].
    ClusterMetadata,
    /// Code 13, scope topic → [`Reply::Options`].
    DescribeTopicOptions,
    /// Code 201 → [`Reply::Streams`].
    Streams,
    /// Code 200 → [`Reply::Stream`].
    Stream { stream: Arc<str> },
    /// Code 301 → [`Reply::Topics`].
    Topics { stream: Arc<str> },
    /// Code 300 → [`Reply::Topic`].
    Topic { stream: Arc<str>, topic: Arc<str> },
    /// Operation 128 → [`Reply::Done`]; "exists" (1012) is a server error for the caller to handle.
    CreateStream { stream: Arc<str> },
    /// Operation 132 → [`Reply::Topic`]; "exists" is 2013.
    CreateTopic {
        stream: Arc<str>,
        topic: Arc<str>,
        /// Number of partitions, at most 1000.
        partitions: u32,
        /// Options the server's catalogue knows.
        options: Vec<TopicOption>,
    },
    /// Operation 136 → [`Reply::Done`]. The server **adds** `add` partitions.
    CreatePartitions {
        stream: Arc<str>,
        topic: Arc<str>,
        /// How many to add, 1 to 1000.
        add: u32,
    },
    /// Code 100 → [`Reply::Polled`]. Never with a group, never with auto-commit.
    Poll {
        stream: Arc<str>,
        topic: Arc<str>,
        /// Partition, 0-based.
        partition: u32,
        /// Where to start.
        from: PollFrom,
        /// How many messages at most; the server has no byte limit.
        count: u32,
    },
    /// → [`Reply::Offset`]: the first message that was appended at or after `time`.
    FirstSince { stream: Arc<str>, topic: Arc<str>, partition: u32, time: UnixMicros },
    /// → [`Reply::Polled`]: up to `count` messages, from the first that was appended at or after
    /// `time`.
    PollSince { stream: Arc<str>, topic: Arc<str>, partition: u32, time: UnixMicros, count: u32 },
    /// Code 103 → [`Reply::Primary`]; a server that does not know the code answers 3.
    Primary {
        stream: Arc<str>,
        topic: Arc<str>,
        /// Partition, 0-based.
        partition: u32,
    },
    /// Operation 160 → [`Reply::Sent`].
    Send {
        stream: Arc<str>,
        topic: Arc<str>,
        /// Partition or balanced.
        to: SendTo,
        /// The record to append.
        record: Relay,
    },
    /// Operation 3 → [`Reply::Done`].
    Logout,

    // The remaining requests manage a cluster. One that names no reply gets `Reply::Done`.
    /// → [`Reply::Groups`]. A missing topic has no groups, or is refused as not found.
    Groups { stream: Arc<str>, topic: Arc<str> },
    /// "Exists" is 5004.
    CreateGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// Removes the group's offsets too.
    DeleteGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// The membership lasts as long as the session.
    JoinGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// "Not a member" is 5006.
    LeaveGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// → [`Reply::Offset`]: the last message that the consumer has processed. Needs no membership.
    Offset { stream: Arc<str>, topic: Arc<str>, consumer: Consumer, partition: u32 },
    /// In a group, only the member that owns the partition may store, and only the offset of a
    /// message that has been appended (4100). `None` deletes the offset.
    StoreOffset {
        stream: Arc<str>,
        topic: Arc<str>,
        consumer: Consumer,
        partition: u32,
        offset: Option<u64>,
    },
    /// Changes these options and no others.
    UpdateTopic { stream: Arc<str>, topic: Arc<str>, options: Vec<TopicOption> },
    /// → [`Reply::Ids`].
    StreamIds,
    /// → [`Reply::StreamTotals`].
    StreamTotals,
    /// → [`Reply::Ids`].
    TopicIds { stream: Arc<str> },
    /// → [`Reply::Users`].
    Users,
    /// → [`Reply::UserId`]: the user of this session.
    OwnUser,
    /// → [`Reply::Grants`]. A missing user has none.
    Grants { user: Arc<str> },
    /// Replaces all permissions of the user.
    SetGrants { user: Arc<str>, grants: Grants },
    /// Creates an active user without permissions. "Exists" is 46.
    CreateUser { user: Arc<str>, password: Secret },
    /// → [`Reply::Tokens`]: the personal access tokens of this session's user.
    Tokens,
    /// Only a stream that this program has created is ever deleted.
    DeleteStream { stream: Arc<str> },
    /// Only `tidegate prune` deletes a topic that holds messages of users.
    DeleteTopic { stream: Arc<str>, topic: Arc<str> },
    /// → [`Reply::QueryBody`]: the statistics of the node.
    Stats,
}

/// The answer to a [`Request`] the server accepted.
#[derive(Clone, Debug)]
pub enum Reply {
    /// Nothing but success.
    Done,
    /// Nodes of the cluster.
    Cluster(Vec<Node>),
    /// Topic options this server knows.
    Options(Vec<OptionInfo>),
    /// All streams.
    Streams(Vec<StreamInfo>),
    /// One stream, `None` when it does not exist.
    Stream(Option<StreamInfo>),
    /// All topics of a stream, without options and partition rows; empty when the stream does not
    /// exist.
    Topics(Vec<TopicInfo>),
    /// One topic, `None` when it or its stream does not exist.
    Topic(Option<TopicInfo>),
    /// Batch records.
    Polled(Polled),
    /// The node that leads the partition, as far as the node asked knows.
    Primary(Node),
    /// The confirmed first offset of the batch. `None` is an empty confirmation, after which the
    /// outcome and the position are unknown.
    Sent {
        /// Offset the server gave to the first message.
        base_offset: Option<u64>,
    },
    /// The consumer groups of a topic.
    Groups(Vec<GroupInfo>),
    /// An offset, if there is one.
    Offset(Option<u64>),
    /// The numeric ids of streams or topics.
    Ids(Ids),
    /// The size of each stream, by name.
    StreamTotals(BTreeMap<Arc<str>, StreamTotals>),
    /// All users.
    Users(Vec<UserInfo>),
    /// The id of a user.
    UserId(u32),
    /// The permissions of a user.
    Grants(Grants),
    /// Personal access tokens, without their secrets.
    Tokens(Vec<TokenInfo>),
    /// A body that the caller decodes itself.
    QueryBody(Bytes),
}

/// Reply to a poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Polled {
    /// Partition the server answered for.
    pub partition: u32,
    /// Last committed offset; 0 both for "empty" and for "one message at offset 0".
    pub current_offset: u64,
    /// Messages in `records`.
    pub count: u32,
    /// Batch records back to back, see [`super::record::scan`].
    pub records: Bytes,
}

impl Polled {
    /// Refuses a reply whose count contradicts its records.
    pub(super) fn checked(self) -> Result<Polled, WireError> {
        if (self.count == 0) != self.records.is_empty() {
            return Err(WireError::Invalid {
                what: "poll reply",
                seen: format!("{} messages in {} bytes", self.count, self.records.len()),
                expected: "records exactly when the count is not 0",
            });
        }
        Ok(self)
    }

    /// Bytes of the reply's body: one buffer that lives as long as any record refers to it.
    pub fn body_len(&self) -> u64 {
        let records = u64::try_from(self.records.len()).unwrap_or(u64::MAX);
        records.saturating_add(4 + 8 + 4)
    }
}

/// One node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Node name.
    pub name: String,
    /// Advertised address.
    pub ip: String,
    /// Advertised TCP port.
    pub tcp_port: u16,
    /// Role 0: the metadata leader.
    pub leader: bool,
    /// Status 0.
    pub healthy: bool,
}

/// One row of the server's topic option catalogue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionInfo {
    /// Key, for example `message_expiry`.
    pub key: String,
}

/// A stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamInfo {
    /// Name.
    pub name: String,
    /// Creation time, microseconds since the Unix epoch: the stream's identity.
    pub created_at: u64,
    /// Number of topics.
    pub topics: u32,
}

impl Reply {
    /// The size of the reply's body, if it answers a poll.
    pub(crate) fn polled_bytes(&self) -> Option<u64> {
        if let Reply::Polled(polled) = self { Some(polled.body_len()) } else { None }
    }
}

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    /// Name.
    pub name: String,
    /// Creation time, microseconds since the Unix epoch: the topic's identity.
    pub created_at: u64,
    /// Number of partitions.
    pub partitions_count: u32,
    /// Expiry in microseconds, `u64::MAX` never, 0 server default.
    pub message_expiry: u64,
    /// 1 none, 2 gzip.
    pub compression: u8,
    /// Bytes, `u64::MAX` unlimited, 0 server default.
    pub max_size: u64,
    /// Bytes stored; trails the appends a little.
    pub size: u64,
    /// Messages stored; trails the appends a little.
    pub messages_count: u64,
    /// Options set explicitly and derived, explicit first, as (key, text value); empty in
    /// [`Reply::Topics`], which is asked for often.
    pub options: Vec<TopicOption>,
    /// Partition rows, dense from 0; empty in [`Reply::Topics`].
    pub partitions: Vec<PartitionInfo>,
}

impl TopicInfo {
    /// Whether every partition ends at offset 0, as after the topic's creation or a purge.
    pub(crate) fn is_unwritten(&self) -> bool {
        !self.partitions.is_empty() && self.partitions.iter().all(|row| row.end() == 0)
    }

    /// Whether retention can have removed a message of this age. A size limit is shared by the
    /// partitions, and removes one segment at a time, which may be larger than `segment_size`.
    pub(crate) fn may_have_removed(&self, age: Duration) -> bool {
        let is_set = |limit: u64| limit != 0 && limit != u64::MAX;
        let segment = self.options.iter().find(|option| option.key == "segment_size");
        let segment = segment.and_then(|it| it.value.parse().ok()).unwrap_or(LARGEST_SEGMENT);
        let share = self.max_size / u64::from(self.partitions_count.max(1));
        let is_full = self.size.saturating_add(segment.saturating_mul(2)) >= share;
        (is_set(self.message_expiry) && age >= Duration::from_micros(self.message_expiry))
            || (is_set(self.max_size) && is_full)
    }

    /// Whether retention can have removed any message so far.
    pub(crate) fn may_have_removed_any(&self, now: UnixMicros) -> bool {
        self.may_have_removed_since(UnixMicros(0), now)
    }

    /// The same for a message that was appended after `since`. Its age comes from two clocks, so it
    /// is taken to be a minute more.
    pub(crate) fn may_have_removed_since(&self, since: UnixMicros, now: UnixMicros) -> bool {
        let age = Duration::from_micros(now.0.saturating_sub(self.created_at.max(since.0)));
        self.may_have_removed(age + Duration::from_secs(60))
    }

    /// The same for one partition. An empty one that still reports an end was trimmed, whatever
    /// the options are.
    pub(crate) fn may_have_trimmed(&self, partition: u32, now: UnixMicros) -> bool {
        let is_trimmed = |row: &PartitionInfo| row.messages_count == 0 && row.current_offset > 0;
        self.partition(partition).is_some_and(is_trimmed) || self.may_have_removed_any(now)
    }

    /// The row of a partition.
    pub fn partition(&self, id: u32) -> Option<&PartitionInfo> {
        let row = usize::try_from(id).ok().and_then(|at| self.partitions.get(at));
        row.filter(|row| row.id == id).or_else(|| self.partitions.iter().find(|row| row.id == id))
    }
}

/// A partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionInfo {
    /// 0-based id.
    pub id: u32,
    /// Creation time, microseconds since the Unix epoch.
    pub created_at: u64,
    /// Last committed offset, 0 when empty; trails the appends a little.
    pub current_offset: u64,
    /// Messages stored.
    pub messages_count: u64,
}

impl PartitionInfo {
    /// The offset of the next append. A sole message that retention has removed is not counted.
    pub(crate) fn end(&self) -> u64 {
        let is_unwritten = self.messages_count == 0 && self.current_offset == 0;
        if is_unwritten { 0 } else { self.current_offset.saturating_add(1) }
    }

    /// The offset of the first message. It is too high if the log has holes.
    pub(crate) fn start(&self) -> u64 {
        self.end().saturating_sub(self.messages_count)
    }

    /// Whether the partition has had no message yet, and was created after `time`.
    ///
    /// Iggy 0.9 reuses the id of a deleted topic at once. Until it has removed the old partition,
    /// it answers polls of the new one with the deleted messages. Passing a polled message's append
    /// time therefore tells whether it is one of them. The server refuses sends during the removal,
    /// so a partition that has messages is never affected.
    pub(crate) fn is_empty_and_newer_than(&self, time: UnixMicros) -> bool {
        self.end() == 0 && time.0 < self.created_at
    }
}

#[cfg(test)]
mod example {
    use super::TopicInfo;

    impl TopicInfo {
        /// An empty topic of one partition with the server's defaults, as a listing shows it.
        pub(crate) fn example(name: &str, created_at: u64) -> TopicInfo {
            TopicInfo {
                name: name.into(),
                created_at,
                partitions_count: 1,
                message_expiry: 0,
                compression: 1,
                max_size: 0,
                size: 0,
                messages_count: 0,
                options: Vec::new(),
                partitions: Vec::new(),
            }
        }
    }
}
