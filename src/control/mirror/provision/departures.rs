//! Records how each discovered topic has left its name, which decides whether `tidegate prune` may
//! remove its copy. [`crate::statefile::departures`] has the rule.

use super::Provisioner;
use super::topic::ProvisionedTopic;
use crate::statefile::departures::{Departure, Departures, SeenTopics};

impl Provisioner {
    /// Compares a listing with the one before, and saves it for the next comparison.
    pub(super) fn record_departures(&mut self, current: SeenTopics) {
        let Some(discovery) = &self.discovery else { return };
        let records = &mut self.rounds.records;
        let previous = records.state().seen_topics().cloned().unwrap_or_default();
        if current.topics.is_empty() && current.server_run != previous.server_run {
            // The server may be starting, and its next listing may prove more.
            return;
        }
        for topic in self.topics.values().filter(|it| it.is_discovered && !it.added.is_empty()) {
            let name = &topic.name.upstream;
            let listed = discovery.listed(name).map(|it| it.created_at);
            let mut departures = records.state().departures(name);
            for departed in topic.bearers.creation_times().filter(|it| Some(*it) != listed) {
                record_departure(&mut departures, topic, departed, (&previous, &current));
            }
            listed.into_iter().for_each(|present| departures.remove(present));
            records.set_departures(name, departures);
        }
        records.set_seen_topics(current);
        self.rounds.sharing.iter_mut().for_each(|sharing| sharing.has_new_listing = true);
    }
}

/// Judges the upstream topic with the creation time `departed`, if there is news of it.
fn record_departure(
    departures: &mut Departures,
    topic: &ProvisionedTopic,
    departed: u64,
    (previous, current): (&SeenTopics, &SeenTopics),
) {
    let was_listed = previous.topics.contains(&departed);
    let is_listed = current.topics.contains(&departed);
    let known = departures.of(departed);
    let has_news = match known {
        // A topic that only a lookup has shown may be newer than the listing.
        None => was_listed || departed == topic.saved_upstream,
        Some(Departure::Renamed | Departure::RenamedUnwatched) => !is_listed,
        Some(Departure::Unexplained | Departure::Deleted) => is_listed,
    };
    if has_news {
        departures.insert(departed, previous.judge(departed, current));
    }
    if has_news && known.is_none() {
        departures.set_known_marks(topic.checks.loop_guard.own_marks(departed));
    }
}
