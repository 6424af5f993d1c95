//! The requests and outputs of a provisioner.

use std::sync::Arc;

use crate::batch::{FeedId, TopicName};
use crate::config::{MirrorPlan, TopicPlan};
use crate::iggy_wire::{Request, TopicInfo};
use crate::shard::event::FeedSpec;
use crate::statefile::FeedState;
use crate::time::Millis;

/// Which cluster of the source a request goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// `from`.
    Upstream,
    /// `to`.
    Downstream,
}

/// The provisioner's next action. [`super::Provisioner::handle_answer`] takes a call's answer.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "returned and matched at once, never stored")]
pub(crate) enum NextCall {
    Ask {
        topic: TopicPlan,
        side: Side,
        call: Request,
    },
    /// Until this time, or until an answer arrives.
    Sleep(Millis),
}

/// An upstream topic with partitions that have no feeds yet.
pub(crate) struct Unstarted<'a> {
    /// The topic's index in the provisioner.
    pub index: usize,
    pub name: &'a TopicName,
    pub info: &'a TopicInfo,
    /// Those partitions, each with its first offset to copy once that is fixed.
    pub starts: Vec<(u32, Option<u64>)>,
    /// Upstream is not known to be unreachable.
    pub is_current: bool,
}

/// A feed to run.
#[derive(Clone, Debug, PartialEq)]
pub struct NewFeed {
    /// Index into the plan's topics.
    pub topic: usize,
    /// Partition on both sides.
    pub partition: u32,
    /// Newest saved entry.
    pub saved: Option<FeedState>,
    /// How many partitions the upstream topic had at its first start.
    pub first_count: u32,
    /// Creation time of the upstream topic.
    pub upstream_created_at: u64,
    /// Creation time of the destination topic.
    pub downstream_created_at: u64,
}

impl NewFeed {
    /// The spec for the feed's shard. `generation` is the highest one in the source's files.
    pub fn spec(self, id: FeedId, plan: Arc<MirrorPlan>, generation: u64) -> FeedSpec {
        FeedSpec {
            id,
            plan,
            topic: self.topic,
            partition: self.partition,
            saved: self.saved,
            first_count: self.first_count,
            generation,
            upstream_created_at: self.upstream_created_at,
            downstream_created_at: self.downstream_created_at,
        }
    }
}

/// A decision for the control thread to carry out.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Run this feed.
    Add(Box<NewFeed>),
    /// The answer to [`super::Provisioner::ensure`].
    Ready {
        /// The feed that requested it.
        feed: FeedId,
        /// Creation time of the destination topic, or why there is none.
        result: Result<u64, String>,
    },
    /// The destination will be created again. Its feeds must first release it, which is reported
    /// with [`super::Provisioner::released`].
    Release {
        /// Index into the plan's topics.
        topic: usize,
    },
    /// The destination is gone or was replaced. Its feeds must identify it before they send.
    LookAgain {
        /// Index into the plan's topics.
        topic: usize,
        /// The creation time of the current topic, or 0 if there is none.
        created_at: u64,
    },
    /// A line for the log.
    Notice(Notice),
}

/// See [`Output::Notice`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A destination was created or grown.
    Done(String),
    /// The copy differs from the original, or the original was created by the mirror.
    Unusual(String),
}
