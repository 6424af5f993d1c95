//! Lets the followers of a cluster learn of a new destination topic.
//!
//! A feed starts as soon as the leader has created its topic. A node that does not show the topic
//! at that moment has not lost it, and does not belong to another cluster.

use std::ops::ControlFlow::{Break, Continue};

use crate::iggy_client::cluster::survey::COMMIT_DELAY;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{Reply, ServerError};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::parts::{FeedTransition, Flow};
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct NewTopicWait {
    first_missed_at: Option<Millis>,
}

impl NewTopicWait {
    /// Handles a node that lacks the topic. The feed asks again if it has copied nothing yet, until
    /// every healthy follower must know the topic.
    pub fn handle_miss(&mut self, now: Millis, checkpoint: &MirrorCheckpoint) -> Flow {
        let waited = now.since(*self.first_missed_at.get_or_insert(now));
        let may_be_new = waited < 2 * COMMIT_DELAY && !checkpoint.has_copied_messages();
        if may_be_new { Break(FeedTransition::Recheck) } else { Continue(()) }
    }
}

/// Whether a reply says that the node lacks the topic or its partition.
pub(super) fn is_miss(reply: &Result<Reply, Failure>) -> bool {
    match reply {
        Ok(Reply::Topic(info)) => info.is_none(),
        Err(Failure::Refused(code)) => ServerError { code: *code }.needs_lookup(),
        _ => false,
    }
}
