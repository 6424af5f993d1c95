//! Decides whether an absent destination topic is created, awaited or reported as lost.

use super::topic::Step;
use super::{Output, Provisioner};
use crate::config::{OnDestinationLost, TopicPlan};
use crate::status::reason;
use crate::time::Now;

impl Provisioner {
    /// `changed`: this round has just created it.
    pub(super) fn absent(&mut self, now: Now, key: &TopicPlan, changed: bool) {
        let name = &key.downstream;
        let topic = &mut self.topics[key];
        let detail = format!("destination topic {name} does not exist");
        if changed {
            let detail = format!("{detail} right after it was created");
            return self.retry(now, key, reason::WAITING_DESTINATION, detail);
        }
        if topic.is_untouched() {
            topic.downstream_created_at = 0;
        }
        if topic.is_untouched() || !topic.ensuring.is_empty() {
            if !topic.may_create(now.mono) {
                if !topic.is_released() {
                    self.outputs.push(Output::Release { topic: topic.index });
                    topic.create_at = now.mono + self.plan.max_retry_interval;
                }
                topic.step = Step::FindUpstream;
                topic.due = topic.create_at;
                let detail = format!("{detail}; what is on its way there is waited for");
                return topic.report(reason::WAITING_DESTINATION, detail, now);
            }
            if self.plan.auto_create {
                let known = self.catalogue.is_some();
                topic.go(if known { Step::CreateStream } else { Step::AskOptions }, now);
                return;
            }
            return self.retry(now, key, reason::WAITING_DESTINATION, detail);
        }
        if topic.becomes_absent() {
            // An idle feed would not notice before its next message.
            self.outputs.push(Output::LookAgain { topic: topic.index, created_at: 0 });
        }
        let reason = match self.plan.on_destination_lost {
            OnDestinationLost::Fail => reason::DESTINATION_LOST,
            OnDestinationLost::Refill => reason::WAITING_DESTINATION,
        };
        self.retry(now, key, reason, detail);
    }
}
