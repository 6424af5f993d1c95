//! Decides whether running consumers must be restarted when they move to a mirror's destination.
//!
//! Iggy's client remembers the last offset that it has read in each partition, also across a
//! reconnect, and silently drops every message up to that offset. A consumer can therefore keep
//! running only if each offset that it may have read names the same message on both clusters.

use serde_json::{Value, json};

use crate::statefile::FeedState;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConsumerRestart {
    Unneeded,
    /// Some copies have other names than their originals. The text names one such topic.
    NamesDiffer(String),
    /// Some copies have other offsets than their originals. The text names one such partition.
    OffsetsDiffer(String),
    /// Consumers may have read messages that the destination lacks.
    MessagesMissing,
}

/// Whether some messages of a partition have other offsets in the copy.
pub(super) fn is_shifted(copy: &FeedState) -> bool {
    copy.deltas.iter().any(|piece| piece.delta != 0)
}

impl ConsumerRestart {
    /// `is_complete` says that the copies are known to have all of upstream's messages.
    pub fn of(copies: &[FeedState], is_complete: bool) -> Self {
        if let Some(copy) = copies.iter().find(|copy| copy.upstream != copy.downstream) {
            Self::NamesDiffer(format!("{} is {}", copy.upstream, copy.downstream))
        } else if let Some(copy) = copies.iter().find(|copy| is_shifted(copy)) {
            Self::OffsetsDiffer(format!("{} partition {}", copy.downstream, copy.partition))
        } else if is_complete {
            Self::Unneeded
        } else {
            Self::MessagesMissing
        }
    }

    /// The advice for consumers that move from the cluster `from` to the cluster `to`.
    pub fn text(&self, from: &str, to: &str) -> String {
        let cause = match self {
            Self::Unneeded => {
                return format!(
                    "consumers that use the client of Iggy 0.9 can keep running when they move to \
                     {to}, because messages have the same offsets there as on {from}"
                );
            }
            Self::NamesDiffer(example) => {
                format!("they need the names of the copies, for example {example} on {to}")
            }
            Self::OffsetsDiffer(example) => {
                format!("messages have other offsets on {to}, for example in {example}")
            }
            Self::MessagesMissing => {
                format!("{to} is not known to have every message of {from} at the same offset")
            }
        };
        format!(
            "restart the consumers when they move to {to}, and stop them before they can reach \
             it; {cause}, and a client that remembers its offsets from {from} can skip or repeat \
             messages"
        )
    }

    pub fn json(&self, from: &str, to: &str) -> Value {
        let reason = match self {
            Self::Unneeded => "offsets_equal",
            Self::NamesDiffer(_) => "names_differ",
            Self::OffsetsDiffer(_) => "offsets_differ",
            Self::MessagesMissing => "messages_missing",
        };
        json!({"needed": *self != Self::Unneeded, "reason": reason, "detail": self.text(from, to)})
    }
}
