//! Decides whether an upstream log is still the one that a reader knows. The plain mirror, the
//! routed mirror and the provisioner all ask here, and apply their own policies to the verdict.
//!
//! Within one log, the creation times stay, the end never falls, the start never falls, and the
//! message at an offset never changes. [`KnownLog::compare`] finds an observation that breaks one
//! of these rules. A server that is starting, or a node that lags, can break them too, so the
//! [`Judge`] keeps the finding as a doubt until the [`Observer`] can be believed.
//!
//! A new log that retention has already trimmed up to the position looks like the old one.

mod judge;
mod observer;
#[cfg(test)]
mod tests;

pub(crate) use self::judge::{Judge, Probe, Verdict};
pub(crate) use self::observer::Observer;
use crate::iggy_wire::{MessageView, Record, TopicInfo};
use crate::sabotage::Sabotage;
use crate::statefile::witness::{AppendTime, KnownMessage, Witness};

/// What a reader knows of the log of one partition.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownLog {
    pub topic_created_at: u64,
    pub partition: u32,
    pub partition_created_at: Option<u64>,
    /// The log has reached this end offset.
    pub end: u64,
    pub witness: Witness,
}

/// One reply of upstream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Observation<'a> {
    /// The topic that has the name, if any.
    Lookup(Option<&'a TopicInfo>),
    Poll(ShownLog),
}

/// What a poll has shown of a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownLog {
    /// The offset that was asked for.
    pub from: u64,
    pub first: Option<ShownMessage>,
    pub end: u64,
    /// Whether retention can explain a reply that begins above `from`. It cannot if the log has
    /// older messages, for example.
    pub may_have_expired: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownMessage {
    pub offset: u64,
    pub hash: u32,
    /// In microseconds, by upstream's clock.
    pub appended_at: u64,
}

/// How a log has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// No topic has the name.
    Deleted,
    /// A newer topic has taken the name.
    Replaced,
    /// The topic under the name was created at this earlier time. That is no recreation: it was
    /// renamed, or restored from a backup, or belongs to another cluster.
    OlderTopic(u64),
    PartitionRemoved,
    /// The partition was removed and added again.
    PartitionReplaced,
    /// The log is shorter than it was, after a purge or a crash.
    EndFell,
    /// The topic is the same, and its messages are those of another log.
    Rewritten(Contradiction),
}

/// A message that the known log cannot have, or cannot lack. Neither lag nor a server's start can
/// produce one, so it needs no grace period. Each variant has the message's offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contradiction {
    OtherMessage(u64),
    /// It is another message, and an older one. A node that has missed a purge shows that too.
    OlderMessage(u64),
    /// It was appended after a later message of the known log.
    NewerMessage(u64),
    /// It lies below the known start.
    StartFell(u64),
    MessageGone(u64),
}

impl KnownLog {
    /// Returns the ending that `seen` suggests, or `None` if this log can have given that reply.
    pub fn compare(&self, seen: &Observation<'_>) -> Option<Ending> {
        match seen {
            Observation::Lookup(None) => Some(Ending::Deleted),
            Observation::Lookup(Some(info)) => self.compare_topic(info),
            Observation::Poll(shown) => {
                let contradiction = self.find_contradiction(shown).map(Ending::Rewritten);
                contradiction.or((shown.end < self.end).then_some(Ending::EndFell))
            }
        }
    }

    fn compare_topic(&self, info: &TopicInfo) -> Option<Ending> {
        if info.created_at > self.topic_created_at {
            return Some(Ending::Replaced);
        } else if info.created_at < self.topic_created_at {
            return Some(Ending::OlderTopic(info.created_at));
        }
        let Some(row) = info.partition(self.partition) else {
            return (info.partitions_count <= self.partition).then_some(Ending::PartitionRemoved);
        };
        if self.partition_created_at.is_some_and(|known| known != row.created_at) {
            return Some(Ending::PartitionReplaced);
        }
        (row.end() < self.end).then_some(Ending::EndFell)
    }

    fn find_contradiction(&self, shown: &ShownLog) -> Option<Contradiction> {
        let Witness { start, message, appended } = self.witness;
        let skipped = shown.from..shown.first.map_or(shown.end, |first| first.offset);
        let gone = message.filter(|it| skipped.contains(&it.offset) && !shown.may_have_expired);
        let gone = gone.map(|known| Contradiction::MessageGone(known.offset));
        let Some(ShownMessage { offset, hash, appended_at }) = shown.first else { return gone };
        let known = message.filter(|known| known.offset == offset);
        let is_newer = appended.is_some_and(|it| it.rules_out(offset, appended_at));
        if known.is_some() && Sabotage::ForkNotNoticed.is_on() {
            None
        } else if known.is_some_and(|known| known.hash != hash) {
            let is_older =
                appended.is_some_and(|it| it.offset <= offset && appended_at < it.micros);
            Some(if is_older {
                Contradiction::OlderMessage(offset)
            } else {
                Contradiction::OtherMessage(offset)
            })
        } else if is_newer && !Sabotage::AppendTimeIgnored.is_on() {
            Some(Contradiction::NewerMessage(offset))
        } else if known.is_none() && offset < start && !Sabotage::StartFallIgnored.is_on() {
            Some(Contradiction::StartFell(offset))
        } else {
            gone
        }
    }
}

impl ShownLog {
    /// A reply that begins with the message `first`, to a poll from the offset `from`.
    pub fn new(from: u64, first: Option<ShownMessage>, end: u64) -> ShownLog {
        ShownLog { from, first, end, may_have_expired: true }
    }
}

impl ShownMessage {
    /// The first message of a reply. `hash` must be the function that has made the witness.
    pub fn first_of(records: &[Record], hash: fn(&MessageView<'_>) -> u32) -> Option<ShownMessage> {
        let record = records.first()?;
        let message = record.messages().next()?;
        let appended_at = record.appended_at().0;
        Some(ShownMessage { offset: message.offset, hash: hash(&message), appended_at })
    }

    pub fn identity(self) -> KnownMessage {
        KnownMessage { offset: self.offset, hash: self.hash }
    }

    pub fn append_time(self) -> AppendTime {
        AppendTime { offset: self.offset, micros: self.appended_at }
    }
}

impl Ending {
    /// Says what a poll has shown, for the operator.
    pub fn describe(self, known: &KnownLog, shown: &ShownLog) -> String {
        use Contradiction::{MessageGone, NewerMessage, OlderMessage, OtherMessage, StartFell};
        match self {
            Ending::Rewritten(OtherMessage(at) | OlderMessage(at)) => {
                format!("offset {at} holds another message than the one read there")
            }
            Ending::Rewritten(NewerMessage(at)) => {
                format!("the message at offset {at} is newer than those that were read")
            }
            Ending::Rewritten(StartFell(at)) => {
                format!("offset {at} holds a message, but the log began at {}", known.witness.start)
            }
            Ending::Rewritten(MessageGone(at)) => {
                format!("the message that was read at offset {at} is gone, and has not expired")
            }
            _ => format!("the log ends at offset {}, but was read up to {}", shown.end, known.end),
        }
    }
}
