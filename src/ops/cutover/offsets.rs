//! What a cutover reports about the last sync of consumer offsets.

use serde_json::{Value, json};

use crate::control::offsets::Report;
use crate::status::readiness::kind;

#[derive(Debug)]
pub(super) struct Offsets(pub Report);

impl Offsets {
    /// The groups that are still in use upstream, and so may move on after the sync.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.groups.iter().filter(|it| it.is_in_use).map(|group| {
            let name = group.name();
            format!("{name} still has members upstream, and will repeat what they read from now on")
        })
    }

    pub fn text(&self) -> String {
        format!("{} of {} consumer groups", self.0.counts().synced, self.0.groups.len())
    }

    /// The groups that were moved back.
    pub fn rewound(&self) -> impl Iterator<Item = String> {
        let groups = self.0.groups.iter().filter(|it| it.moves.iter().any(|it| it.to < it.from));
        groups.map(ToString::to_string)
    }

    pub fn json(&self) -> Value {
        let counts = self.0.counts();
        json!({
            "groups_synced": counts.synced,
            "groups_behind": counts.behind,
            "groups_active": counts.active,
            "groups_ahead": counts.ahead,
            "groups_failed": counts.failed,
            "groups": self.0.groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "problems": self.0.problems,
        })
    }
}

/// What a daemon's status tells about the offsets once upstream is gone.
pub(super) fn last_sync(source: &Value) -> String {
    let when = match source["consumer_offsets"]["last_round"].as_str() {
        Some(time) => format!("were last synced at {time}"),
        None => "were never synced, or not since the daemon's last start".to_owned(),
    };
    format!("consumer offsets {when}; consumers will repeat what they have read since")
}

/// The daemon's last readiness report, which cannot be renewed once upstream is gone.
pub(super) fn last_readiness(source: &Value) -> Vec<String> {
    let report = &source["readiness"];
    let Some(at) = report["checked_at"].as_str() else {
        return vec!["users, permissions and groups that are ahead cannot be compared".to_owned()];
    };
    let lists = ["obstacles", "warnings"].into_iter().filter_map(|it| report[it].as_array());
    // These two only repeat that upstream is gone.
    let is_news = |it: &&Value| it["kind"] != kind::OFFSETS && it["kind"] != kind::CHECK_FAILED;
    let details = lists.flatten().filter(is_news).filter_map(|it| it["detail"].as_str());
    details.map(|detail| format!("as of {at}, {detail}")).collect()
}
