//! Finds out, before a pass, what will move, what will differ, and why the pass must not begin. It
//! collects the findings of `plan` and `check`, and changes nothing.

use std::collections::BTreeMap;

use super::directory::{self, SOURCE};
use super::occupied::{CopyEnds, OccupiedTopics};
use super::users::{Passwords, UserSurvey};
use super::{MigrationDisplay, MigrationRequest};
use crate::config::{Config, TopicPlan};
use crate::control::mirror::offsets::{Report, Rules};
use crate::control::mirror::readiness::Mode;
use crate::iggy_client::admin::AdminError;
use crate::iggy_wire::dialect::Dialect;
use crate::ops::check::check_servers;
use crate::ops::check::online::dry_run::{self, MirrorDryRun, TopicAction, TopicDryRun};
use crate::ops::clusters::MirrorConnections;
use crate::ops::cutover::inventory::UpstreamInventory;
use crate::ops::cutover::summary::few;
use crate::ops::differences::{Acceptance, ClusterComparison};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::finding::{Class, Finding};
use crate::ops::verify::SavedEntries;
use crate::ops::{readiness, statedir, verify};
use crate::statefile::{FeedState, StateFiles};
use crate::status::readiness::{ConcernKind, CutoverReadiness};

const SWAPPED: &str = "check whether --from and --to are swapped";

/// After the finish, the clients change the new cluster, so only these differences still count.
const LASTING: [ConcernKind; 6] = [
    ConcernKind::PasswordDiffers,
    ConcernKind::Permissions,
    ConcernKind::PermissionsUnchecked,
    ConcernKind::TokensMissing,
    ConcernKind::TopicsLeftBehind,
    ConcernKind::UsersMissing,
];

pub(crate) struct ClusterFacts {
    pub address: String,
    pub dialect: Dialect,
}

pub(crate) struct MigrationPreview {
    pub old: ClusterFacts,
    pub new: ClusterFacts,
    pub plan: MirrorDryRun,
    pub users: UserSurvey,
    /// The topics whose copies an earlier migration has begun.
    pub to_adopt: Vec<TopicPlan>,
    /// What will differ after the finish. The obstacles are the differences that are not accepted.
    pub differences: CutoverReadiness,
    pub(super) acceptance: Acceptance,
    /// Why no pass can begin.
    pub refusals: Vec<String>,
}

impl MigrationPreview {
    pub(super) fn ask(
        request: &MigrationRequest<'_>,
        config: &Config,
        connections: &mut MirrorConnections,
        passwords: &Passwords,
    ) -> Result<MigrationPreview, CommandFailure> {
        let watchdog = request.start_watchdog();
        let mirror = directory::mirror(config)?;
        let is_cut_over = request.dir.is_cut_over()?;
        let (files, saved) = match statedir::check_directory(&config.daemon.state_dir) {
            Ok(()) => verify::read_state(config, SOURCE)?,
            Err(_) => (StateFiles::default(), SavedEntries::new()),
        };
        let of_topics = check_clusters(config, connections, &files)?;
        watchdog.note_progress();
        let plan = connections
            .run(async |both| dry_run::ask(config, both, mirror, &files, false).await)?;
        watchdog.note_progress();
        let asked = connections.run(async |both| {
            let inventory = UpstreamInventory::read(config, mirror, both, &saved, &files).await?;
            let occupied = OccupiedTopics::find(&plan.selected.plan, both, &saved).await?;
            let old = both.up.dialect().await?;
            let new = both.down.dialect().await?;
            Ok::<_, AdminError>((inventory.unmatched, occupied, old, new))
        });
        let (unmatched, occupied, old, new) = asked.map_err(|it| (Exit::Peer, it.to_string()))?;

        let mut refusals = Vec::from_iter(suspect_swap(request, &plan, &occupied));
        if refusals.is_empty() && !unmatched.is_empty() {
            let names = few(&unmatched);
            refusals.push(format!("the old cluster lacks the topics to copy ({names})"));
            refusals.push(format!("Correct --include, or {SWAPPED}."));
        }
        if refusals.is_empty() {
            // The daemon judges a topic whose copy has begun, by the configured policies.
            let trusts_daemon = !request.is_dry_run && !is_cut_over;
            let is_handled = |name: &TopicPlan| {
                occupied.unsaved.contains(name) || (trusts_daemon && saved.contains_key(name))
            };
            refusals = uncopyable(&plan, &of_topics, is_handled);
        }
        let users = UserSurvey::take(config, connections, passwords, &request.accepted, &watchdog)?;
        let mut preview = MigrationPreview {
            old: ClusterFacts { address: mirror.from.addresses.join(", "), dialect: old },
            new: ClusterFacts { address: mirror.to.addresses.join(", "), dialect: new },
            plan,
            acceptance: Acceptance {
                kinds: request.accepted.clone(),
                of_logins: users.differences.clone(),
            },
            users,
            to_adopt: occupied.unsaved,
            differences: CutoverReadiness::default(),
            refusals,
        };
        if preview.refusals.is_empty() {
            watchdog.note_progress();
            let (mut forecast, _) = preview.compare(config, connections, &saved, Mode::Dry)?;
            let is_created = |name| preview.users.missing.iter().any(|(user, _)| *user == name);
            forecast.retain(|it| match it.kind {
                ConcernKind::GroupsBehind => false,
                ConcernKind::UsersMissing => !it.subject.clone().is_some_and(is_created),
                _ => true,
            });
            preview.differences = if is_cut_over { lasting(forecast) } else { forecast };
        }
        Ok(preview)
    }

    /// Returns the positions of the copies to adopt. If one of them turns out to be no copy, it
    /// adds a refusal instead.
    pub(super) fn find_copy_ends(
        &mut self,
        config: &Config,
        display: &mut dyn MigrationDisplay,
    ) -> Result<Vec<FeedState>, CommandFailure> {
        if self.refusals.is_empty() && !self.to_adopt.is_empty() {
            display.show_step("finding the ends of the copies that the new cluster already has");
            let ends = CopyEnds::find(config, &self.to_adopt)?;
            if ends.unmatched.is_empty() {
                return Ok(ends.entries);
            }
            self.differences = CutoverReadiness::default();
            self.refusals.push(format!(
                "the cluster of --to holds messages that the one of --from lacks ({}); {SWAPPED}.\n\
                 If they are not, leave these topics out with --exclude, or name an empty cluster \
                 in --to.",
                few(&Vec::from_iter(ends.unmatched))
            ));
        }
        self.to_adopt.clear();
        Ok(Vec::new())
    }

    /// Compares the clusters, and moves no consumer offset.
    pub(super) fn compare(
        &self,
        config: &Config,
        connections: &mut MirrorConnections,
        saved: &SavedEntries,
        mode: Mode<'_>,
    ) -> Result<(CutoverReadiness, Report), CommandFailure> {
        let source = directory::mirror(config)?;
        let comparison = ClusterComparison {
            config,
            source,
            names: &readiness::names(source),
            topics: &self.plan.selected.plan.topics,
            entries: saved.values().flat_map(BTreeMap::values).collect(),
        };
        let rules = Rules { is_dry: true, ..Rules::default() };
        let (found, offsets) =
            connections.run(async |both| comparison.run(both, rules, mode).await);
        Ok((self.acceptance.judge(found), offsets))
    }

    /// What no comparison can show, or what every migration changes.
    pub fn limits(&self) -> Vec<String> {
        let mut lines = vec![
            "the offsets of named consumers outside groups, unless --consumer NAME adds them, \
             because Iggy cannot list these consumers"
                .to_owned(),
            "passwords and access tokens, which are checked only for --from and --users".to_owned(),
        ];
        let mut add = |what: &str, topics: Vec<String>| {
            lines.extend((!topics.is_empty()).then(|| format!("{what} ({})", few(&topics))));
        };
        let names = |is_named: &dyn Fn(&TopicDryRun) -> bool| {
            let named = self.plan.topics.iter().filter(|it| is_named(it));
            Vec::from_iter(named.map(|it| it.name.upstream.to_string()))
        };
        let age = "the age of the messages, so their expiry counts anew from the copy";
        add(age, names(&|topic| topic.has_expiry));
        let beyond = "the oldest messages of topics that exceed their size limit, because the new \
                      cluster enforces it; to keep them, raise the limit on the old cluster first";
        add(beyond, names(&|topic| topic.exceeds_size_limit));
        let deleted = self.plan.selected.deleted.iter().map(|it| it.upstream.to_string());
        add("the deletion of topics that were copied before; their copies stay", deleted.collect());
        lines
    }
}

/// The differences that still count after the finish.
pub(super) fn lasting(mut report: CutoverReadiness) -> CutoverReadiness {
    report.retain(|it| LASTING.contains(&it.kind) || it.is_failure());
    report
}

/// Fails unless both clusters can be used. Returns the findings about single topics, each of which
/// blocks its topic in the plan unless a policy deals with it.
fn check_clusters(
    config: &Config,
    connections: &mut MirrorConnections,
    files: &StateFiles,
) -> Result<Vec<Finding>, CommandFailure> {
    let wrong = check_servers(config, files).into_iter().filter(|it| it.class.is_wrong());
    let (of_topics, general): (Vec<_>, Vec<_>) =
        wrong.partition(|it| it.class == Class::Other && it.source() != it.subject);
    let Some(gravest) = general.first() else { return Ok(of_topics) };
    let exit = if gravest.class == Class::Peer { Exit::Peer } else { Exit::Findings };
    match connections.run(async |both| both.down.dialect().await) {
        Ok(new) if new.is_translated() => {
            Err((exit, format!("--to runs {new}, to which Tidegate cannot write; {SWAPPED}")))
        }
        _ => Err((exit, Vec::from_iter(general.iter().map(Finding::text)).join("\n"))),
    }
}

/// The refusal of a destination that holds what the source lacks. It advises no deletion, because
/// those messages may exist nowhere else.
fn suspect_swap(
    request: &MigrationRequest<'_>,
    plan: &MirrorDryRun,
    occupied: &OccupiedTopics,
) -> Option<String> {
    let returning = Vec::from_iter(plan.selected.skipped.iter().map(|it| it.0.to_string()));
    if !returning.is_empty() {
        return Some(format!(
            "some topics of --from are copies from the cluster of --to ({}); {SWAPPED}, or leave \
             these topics out with --exclude",
            few(&returning)
        ));
    }
    let risk = ConcernKind::DestinationInUse;
    let foreign = Vec::from_iter(occupied.foreign.iter().map(ToString::to_string));
    (!foreign.is_empty() && !request.accepted.contains(&risk)).then(|| {
        format!(
            "the cluster of --to holds messages that this migration has not copied ({}); \
             {SWAPPED}.\nIf they are not, add --accept-risk {risk}. Those messages then stay, and \
             a topic that both clusters have must be a copy, or be left out with --exclude.",
            few(&foreign)
        )
    })
}

fn uncopyable(
    plan: &MirrorDryRun,
    findings: &[Finding],
    is_handled: impl Fn(&TopicPlan) -> bool,
) -> Vec<String> {
    let mut lines = Vec::from_iter(plan.selected.refused.iter().map(verify::refusal_text));
    for topic in &plan.topics {
        if topic.action == TopicAction::Blocked && !is_handled(&topic.name) {
            let subjects = [&topic.name.upstream, &topic.name.downstream]
                .map(|name| format!("sources.{SOURCE}: {name:#}"));
            let own = findings.iter().filter(|it| subjects.contains(&it.subject));
            lines.extend(own.map(Finding::text));
        }
    }
    if !lines.is_empty() {
        lines.insert(0, "some topics cannot be copied; --exclude leaves them out".to_owned());
    }
    lines
}
