//! Copies the offsets of consumers to the destination of a mirror.
//!
//! A [`OffsetSyncPass`] visits every topic once. It reads each group's offsets upstream, translates
//! them through the offset maps ([`copies`]), and advances the destination's group where that is
//! needed and allowed ([`group`]). [`OffsetSyncRounds`] keeps the results of the passes that
//! [`task`] repeats in the daemon, which leave out the [`quiet`] topics.
//!
//! A pass advances a group only if its [`receipts`] show that nobody else has written it. Under
//! `on_history_changed = "follow"` it also rewinds and deletes such groups ([`follow`]).
//! It reports the consumers that it moves past unread messages of an earlier upstream log
//! ([`skips`]).

mod copies;
mod follow;
mod group;
mod pass;
mod quiet;
mod receipts;
mod report;
mod rounds;
mod skips;
pub(in crate::control) mod task;
#[cfg(test)]
mod tests;
mod topic;

pub(crate) use self::copies::Copies;
use self::group::IfAhead;
pub(crate) use self::pass::SyncScope;
use self::pass::{OffsetSyncPass, PassMemory};
pub(crate) use self::receipts::is_receipt;
pub(crate) use self::report::Report;
pub(crate) use self::rounds::OffsetSyncRounds;
pub(crate) use self::topic::OWN_PREFIX;
use crate::config::ConsumerId;
use crate::iggy_client::admin::ClusterAdmin;
use crate::iggy_wire::management::Consumer;

/// Makes one pass, for a command. The caller closes the connections.
pub(crate) async fn sync_once(scope: &SyncScope<'_, impl ClusterAdmin>, rules: &Rules) -> Report {
    OffsetSyncPass::new(scope, rules, &PassMemory::default()).run(0, false).await
}

/// What a pass may do, and which consumers it knows besides the groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    /// It only reads.
    pub is_dry: bool,
    /// It moves a consumer that is ahead at the destination back to upstream's position.
    pub rewinds: bool,
    /// It rewinds or deletes a consumer as upstream has, if only the sync has written it.
    pub follows: bool,
    /// The copies advance during the pass, so it waits briefly for one that a consumer has passed.
    pub awaits_copies: bool,
    /// It gives no first receipt to the offsets that it stores, because that uses up a group id.
    pub spares_group_ids: bool,
    /// The names of the consumers that may be ahead, and stay so.
    pub kept: Vec<String>,
    pub standalone: Vec<Consumer>,
}

impl Rules {
    pub fn with_standalone(self, consumers: &[ConsumerId]) -> Rules {
        let consumer = |it: &ConsumerId| match it {
            ConsumerId::Name(name) => Consumer::Named(name.clone()),
            ConsumerId::Number(id) => Consumer::Numbered(*id),
        };
        // A consumer that is named twice would have two stores in flight for one offset.
        let mut standalone = Vec::new();
        for consumer in consumers.iter().map(consumer) {
            if !standalone.contains(&consumer) {
                standalone.push(consumer);
            }
        }
        Rules { standalone, ..self }
    }

    fn if_ahead(&self, consumer: &Consumer) -> IfAhead {
        match self.kept.iter().any(|it| **it == *consumer.name()) {
            true => IfAhead::Keep,
            false if self.rewinds => IfAhead::Rewind,
            false => IfAhead::Refuse,
        }
    }
}
