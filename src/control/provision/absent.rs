//! A destination topic that is not there: made, made again, waited for, or lost (M6, M8).

use super::topic::Step;
use super::{Output, Provisioner};
use crate::config::OnDestinationLost;
use crate::status::reason;
use crate::time::Now;

impl Provisioner {
    /// `changed`: this round has just created it.
    pub(super) fn absent(&mut self, now: Now, index: usize, changed: bool) {
        let name = &self.plan.topics[index].downstream;
        let topic = &mut self.topics[index];
        let detail = format!("destination topic {name} does not exist");
        if changed {
            let detail = format!("{detail} right after it was created");
            return self.retry(now, index, reason::WAITING_DESTINATION, detail);
        }
        if topic.is_untouched() {
            topic.downstream_created_at = 0;
        }
        if topic.is_untouched() || !topic.ensuring.is_empty() {
            if !topic.may_create(now.mono) {
                if !topic.is_released() {
                    self.outputs.push(Output::Release { topic: index });
                    topic.create_at = now.mono + self.plan.max_retry_interval;
                }
                topic.step = Step::FindUpstream;
                topic.due = topic.create_at;
                let detail = format!("{detail}; what is on its way there is waited for");
                return topic.say(reason::WAITING_DESTINATION, detail, now);
            }
            if self.plan.auto_create {
                let known = self.catalogue.is_some();
                topic.go(if known { Step::CreateStream } else { Step::AskOptions }, now);
                return;
            }
            return self.retry(now, index, reason::WAITING_DESTINATION, detail);
        }
        if topic.goes() {
            // One that is idle would not notice before the next message.
            self.outputs.push(Output::LookAgain { topic: index, created_at: 0 });
        }
        let reason = match self.plan.on_destination_lost {
            OnDestinationLost::Fail => reason::DESTINATION_LOST,
            OnDestinationLost::Refill => reason::WAITING_DESTINATION,
        };
        self.retry(now, index, reason, detail);
    }
}
