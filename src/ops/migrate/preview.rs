//! Finds out, before a pass, what will move, what will not, and why the pass must not begin. It
//! collects the findings of `plan` and `check`, and changes nothing.

use std::collections::BTreeSet;

use super::REPEAT;
use super::directory::{self, SOURCE};
use crate::config::{Config, TopicPlan};
use crate::iggy_client::admin::AdminError;
use crate::iggy_wire::dialect::Dialect;
use crate::ops::check::check_servers;
use crate::ops::check::online::dry_run::{MirrorDryRun, TopicAction, TopicDryRun};
use crate::ops::clusters::MirrorConnections;
use crate::ops::cutover::inventory::UpstreamInventory;
use crate::ops::cutover::summary::few;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::finding::{Class, Finding};
use crate::ops::verify::SavedEntries;
use crate::ops::{plan, statedir, verify};
use crate::statefile::StateFiles;
use crate::status::readiness::{CutoverReadiness, kind};

pub(crate) struct ClusterFacts {
    pub address: String,
    pub dialect: Dialect,
}

pub(crate) struct MigrationPreview {
    pub old: ClusterFacts,
    pub new: ClusterFacts,
    pub plan: MirrorDryRun,
    /// One line for each thing that stays behind.
    pub not_moved: Vec<String>,
    /// What `--finish` would refuse for.
    pub obstacles: Vec<String>,
    /// Why no pass can begin.
    pub refusals: Vec<String>,
}

impl MigrationPreview {
    /// With `trusts_daemon`, a problem of a topic whose copy has begun is no refusal. The daemon
    /// then judges it by the configured policies.
    pub(super) fn ask(
        config: &Config,
        connections: &mut MirrorConnections,
        trusts_daemon: bool,
    ) -> Result<MigrationPreview, CommandFailure> {
        let mirror = directory::mirror(config)?;
        let (files, saved) = match statedir::check_directory(&config.daemon.state_dir) {
            Ok(()) => verify::read_state(config, SOURCE)?,
            Err(_) => (StateFiles::default(), SavedEntries::new()),
        };
        let mut findings = check_servers(config, &files);
        findings.retain(|finding| finding.class.is_wrong());
        let (of_topics, general): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_about_topic);
        if let Some(gravest) = general.first() {
            let exit = if gravest.class == Class::Peer { Exit::Peer } else { Exit::Findings };
            return Err((exit, Vec::from_iter(general.iter().map(Finding::text)).join("\n")));
        }
        let (plan, readiness) = plan::plan_mirror(config, mirror, connections, &files, false)?;
        let readiness = readiness.unwrap_or_default();
        let asked = connections.run(async |both| {
            let inventory = UpstreamInventory::read(config, mirror, both, &saved, &files).await?;
            let (old, new) = (both.up.dialect().await?, both.down.dialect().await?);
            Ok::<_, AdminError>((inventory.unmatched, old, new))
        });
        let (unmatched, old, new) = asked.map_err(|error| (Exit::Peer, error.to_string()))?;

        let is_left_to_daemon = |name: &TopicPlan| trusts_daemon && saved.contains_key(name);
        let mut blocked = plan.topics.iter().filter(|it| it.action == TopicAction::Blocked);
        let mut refusals = Vec::new();
        if blocked.any(|it| !is_left_to_daemon(&it.name)) || !plan.selected.refused.is_empty() {
            let why = "some topics cannot be copied; --exclude leaves them out. If a rehearsal has \
                       filled a topic of the new cluster, you can delete it there.";
            refusals.push(why.to_owned());
            refusals.extend(of_topics.iter().map(Finding::text));
            refusals.push(REPEAT.to_owned());
        }
        let returning = Vec::from_iter(plan.selected.skipped.iter().map(|it| it.0.to_string()));
        if !returning.is_empty() {
            refusals.push(format!(
                "some topics of --from are copies from the cluster of --to ({}); check whether the \
                 two are swapped, or leave these topics out with --exclude",
                few(&returning)
            ));
        }
        if !unmatched.is_empty() {
            refusals.push(format!("the old cluster lacks the topics to copy: {}", few(&unmatched)));
        }
        Ok(MigrationPreview {
            old: ClusterFacts { address: mirror.from.addresses.join(", "), dialect: old },
            new: ClusterFacts { address: mirror.to.addresses.join(", "), dialect: new },
            not_moved: not_moved(&plan, &readiness),
            obstacles: readiness.obstacles.iter().map(|it| it.detail.clone()).collect(),
            plan,
            refusals,
        })
    }
}

/// Such a finding blocks its topic in the plan, unless a policy deals with it.
fn is_about_topic(finding: &Finding) -> bool {
    finding.class == Class::Other && finding.source() != finding.subject
}

fn not_moved(plan: &MirrorDryRun, readiness: &CutoverReadiness) -> Vec<String> {
    let of_kind = |kinds: &'static [&str]| {
        let warnings = readiness.warnings.iter().filter(|it| kinds.contains(&it.kind));
        warnings.map(|it| it.detail.clone())
    };
    let mut lines = Vec::from_iter(of_kind(&[
        kind::USERS_MISSING,
        kind::PERMISSIONS,
        kind::PERMISSIONS_UNCHECKED,
        kind::STREAMS_MISSING,
    ]));
    lines.push("passwords and access tokens, because Iggy does not reveal them".to_owned());
    let consumers = "the offsets of consumers outside groups, unless --consumer NAME adds them";
    lines.push(format!("{consumers}, because Iggy cannot list these consumers"));

    let mut add = |what: &str, topics: Vec<String>| {
        lines.extend((!topics.is_empty()).then(|| format!("{what} ({})", few(&topics))));
    };
    let names = |is_named: &dyn Fn(&TopicDryRun) -> bool| {
        Vec::from_iter(
            plan.topics.iter().filter(|it| is_named(it)).map(|it| it.name.upstream.to_string()),
        )
    };
    let unknown: BTreeSet<_> = plan.topics.iter().flat_map(|it| &it.unknown_options).collect();
    for key in unknown {
        let what = format!("the option {key}, which the new cluster does not have");
        add(&what, names(&|topic| topic.unknown_options.contains(key)));
    }
    let options = plan.topics.iter().flat_map(|topic| &topic.options);
    let kept: BTreeSet<_> = options.filter(|it| !it.changed).map(|it| it.key).collect();
    for key in kept {
        let what = format!("the option {key}, which an existing topic of the new cluster keeps");
        add(&what, names(&|topic| topic.options.iter().any(|it| it.key == key && !it.changed)));
    }
    let age = "the age of the messages, so their expiry counts anew from the copy";
    add(age, names(&|topic| topic.has_expiry));
    let beyond = "the oldest messages of topics that exceed their size limit, because the new \
                  cluster enforces it; to keep them, raise the limit on the old cluster first";
    add(beyond, names(&|topic| topic.exceeds_size_limit));
    let selected = &plan.selected;
    add("the excluded topics", selected.excluded.iter().map(ToString::to_string).collect());
    let deleted = selected.deleted.iter().map(|it| it.upstream.to_string());
    add("the deletion of topics that were copied before; their copies stay", deleted.collect());
    lines
}
