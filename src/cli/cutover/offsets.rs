//! The last sync of consumer offsets, and the groups that it leaves unfinished.

use serde_json::{Value, json};

use super::summary::few;
use crate::batch::TopicName;
use crate::cli::clusters::{Clusters, in_parallel, with_clusters};
use crate::config::{Config, MirrorPlan};
use crate::control::offsets::{Copies, Outcome, Report, sync_once};
use crate::iggy_wire::management::{Answer, Call};
use crate::statefile::FeedState;

#[derive(Debug)]
pub(super) struct Offsets {
    report: Report,
    /// The groups that are still in use upstream, and so may move on after the sync.
    in_use: Vec<String>,
}

impl Offsets {
    pub fn sync<'a>(
        config: &Config,
        source: &MirrorPlan,
        entries: impl Iterator<Item = &'a FeedState>,
        is_dry: bool,
    ) -> Offsets {
        let in_use = in_parallel(config, source, &source.topics, async |clusters, plan| {
            let TopicName { stream, topic } = plan.upstream.clone();
            let Answer::Groups(groups) = clusters.up.call(&Call::Groups { stream, topic }).await?
            else {
                return Ok(Vec::new());
            };
            let used = groups.iter().filter(|group| group.members > 0);
            Ok(used.map(|group| format!("group {:?} of {}", group.name, plan.upstream)).collect())
        });
        let copies = Copies::saved(entries);
        let report = with_clusters(config, source, async |clusters| {
            let Clusters { up, down } = clusters;
            Ok(sync_once(&mut up.link, &mut down.link, &copies, is_dry).await)
        });
        let failed = |why: String| Report { problems: vec![why], ..Report::default() };
        // The pass lists the same groups, and reports a failure to do so.
        let in_use = in_use.into_iter().flat_map(Result::unwrap_or_default).collect();
        Offsets { report: report.unwrap_or_else(|error| failed(error.to_string())), in_use }
    }

    /// An active group counts, because its member may be a daemon's and no later run syncs it.
    pub fn failure(&self) -> Option<String> {
        let active = self.report.groups.iter().filter(|it| it.outcome == Outcome::Active);
        let active = active.map(|group| format!("{group}; stop its members there, or wait"));
        let failures: Vec<String> = self.report.failures().chain(active).collect();
        (!failures.is_empty()).then(|| format!("offsets are not synced ({})", few(&failures)))
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let in_use = self.in_use.iter().map(|group| {
            format!(
                "{group} still has members upstream, and will repeat what they read from now on"
            )
        });
        let groups = self.report.groups.iter();
        let skipped = groups.filter(|it| matches!(it.outcome, Outcome::Behind | Outcome::Active));
        in_use.chain(skipped.map(|group| format!("not synced: {group}")))
    }

    pub fn text(&self) -> String {
        let (synced, all) = (self.report.counts().synced, self.report.groups.len());
        format!("{synced} of {all} consumer groups")
    }

    pub fn json(&self) -> Value {
        let counts = self.report.counts();
        json!({
            "groups_synced": counts.synced,
            "groups_behind": counts.behind,
            "groups_active": counts.active,
            "groups_failed": counts.failed,
            "groups": self.report.groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "problems": self.report.problems,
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
