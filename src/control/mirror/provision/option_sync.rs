//! Decides when a destination's options are updated, and describes the differences that remain.
//!
//! A lower limit deletes messages, and a lagging upstream node may show an old one. It is therefore
//! applied only after upstream has shown it for `reset_grace`, unless the topic's first round finds
//! that it deletes nothing yet. Each request changes one option, so that a refusal holds back no
//! other.
//!
//! With `"append"` or `"balanced"`, and without `sync_topic_options`, limits are only raised.
//! Nothing is updated while the copy holds another writer's messages, or after the upstream topic
//! was replaced. Servers fix the segment size, the durability and the thresholds for saving when a
//! topic is created, so these are never updated.

use std::collections::BTreeMap;

use super::options::Difference;
use crate::config::MirrorPlan;
use crate::iggy_wire::TopicOption;
use crate::time::Millis;

/// The differences of one topic, by key.
#[derive(Default)]
pub(super) struct OptionSync {
    known: BTreeMap<&'static str, TrackedDifference>,
    /// The option that is being updated.
    current: &'static str,
}

struct TrackedDifference {
    difference: Difference,
    /// See [`Difference::why_kept`].
    why_kept: Option<&'static str>,
    /// No update is sent before this time.
    due: Millis,
    outcome: Option<Result<(), String>>,
}

impl OptionSync {
    /// Takes the differences that a lookup of both sides shows.
    pub fn handle_lookup(
        &mut self,
        now: Millis,
        found: Vec<Difference>,
        plan: &MirrorPlan,
        syncs: bool,
    ) {
        let mut before = std::mem::take(&mut self.known);
        for difference in found {
            let known = before.remove(difference.key).filter(|it| it.difference == difference);
            let due = if difference.lowers_a_limit() { now + plan.reset_grace } else { now };
            let why_kept = difference.why_kept(plan, syncs);
            let tracked =
                known.unwrap_or(TrackedDifference { difference, why_kept, due, outcome: None });
            self.known.insert(tracked.difference.key, tracked);
        }
    }

    /// Ends the wait of the lower limits that have not been sent yet.
    pub fn skip_grace(&mut self, now: Millis) {
        self.known.values_mut().filter(|it| it.outcome.is_none()).for_each(|it| it.due = now);
    }

    /// Selects the next update, if one is due.
    pub fn poll(&mut self, now: Millis) -> bool {
        let due = self.known.values().find(|it| it.why_kept.is_none() && it.due <= now);
        self.current = due.map_or("", |it| it.difference.key);
        due.is_some()
    }

    pub fn update(&self) -> Vec<TopicOption> {
        let value = self.known.get(self.current).map(|it| it.difference.upstream.clone());
        value.map(|value| TopicOption { key: self.current.into(), value }).into_iter().collect()
    }

    /// Takes the outcome of the update, which is not sent again before `again`: a lagging node may
    /// show the old value until then. Returns the change, if it is done and not a repeat.
    pub fn handle_outcome(&mut self, outcome: Result<(), String>, again: Millis) -> Option<String> {
        let tracked = self.known.get_mut(self.current)?;
        let is_news = outcome.is_ok() && tracked.outcome != Some(Ok(()));
        tracked.outcome = Some(outcome);
        tracked.due = again;
        let it = &tracked.difference;
        let (old, new) = (it.readable(&it.destination), it.readable(&it.upstream));
        is_news.then(|| format!("{} is changed from {old} to {new}", it.key))
    }

    /// The differences that remain, each with its cause, or an empty string. `off` says why no
    /// update is sent, if none is.
    pub fn describe(&self, off: Option<&str>) -> String {
        let describe =
            |TrackedDifference { difference, why_kept, outcome, .. }: &TrackedDifference| {
                let why = match (outcome, why_kept.or(off)) {
                    (_, Some(why)) => why,
                    (Some(Ok(())), _) => return None,
                    (Some(Err(why)), _) => why.as_str(),
                    (None, _) => "a lower limit is applied after reset_grace",
                };
                Some(format!("{difference} ({why})"))
            };
        self.known.values().filter_map(describe).collect::<Vec<_>>().join(", ")
    }
}
