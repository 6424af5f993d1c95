//! Runs the checks of `tidegate check` for a reload, before it stops any source.
//!
//! Only a risk refuses the reload. A source can wait for a server or a table that is missing, as it
//! does at a start, and it looks for its risks again when it connects.

use std::sync::Arc;

use super::{advise_and_sort, numeric_finding, online, used_destinations, with_known_state};
use crate::batch::SourceKey;
use crate::config::{Config, ConfigDifference};
use crate::ops::finding::{Class, Finding};
use crate::ops::state::saved::SavedState;
use crate::status::advice::Advisor;

/// Fails with the risks of the sources that `config` adds or changes. Blocks.
pub(crate) fn refuse_risks(config: &Config, difference: &ConfigDifference) -> Result<(), String> {
    // A source without changed keys is only tried again, which must not block other changes.
    let changed = difference.changed.iter().filter(|(_, keys)| !keys.is_empty());
    let changed = Vec::from_iter(changed.map(|(source, _)| source.clone()));
    let mut risks = findings(config, &difference.added, false);
    risks.extend(findings(config, &changed, true));
    risks.retain(|finding| finding.class == Class::Risk);
    risks.dedup();
    if risks.is_empty() {
        return Ok(());
    }
    let risks = advise_and_sort(risks, &Advisor::new(config).running(true));
    Err(Vec::from_iter(risks.iter().map(Finding::text)).join("\n"))
}

/// The findings about these `sources`. `running` is true if the daemon runs them already.
fn findings(config: &Config, sources: &[SourceKey], running: bool) -> Vec<Finding> {
    if sources.is_empty() {
        return Vec::new();
    }
    // State that cannot be read keeps the sources from starting, and they report that.
    let Ok(saved) = SavedState::read(config) else { return Vec::new() };
    let mut plan = with_known_state(config, &saved);
    plan.routed.retain(|it| sources.contains(&it.delivery.key));
    plan.mirrors.retain(|it| sources.contains(&it.key));
    // Only the clusters of a mirror can have a risk, and its topics may be very many.
    for mirror in plan.mirrors.iter_mut().map(Arc::make_mut) {
        mirror.topics.clear();
        Arc::make_mut(&mut mirror.selection).patterns.clear();
    }
    let mut findings = online::check(&plan, &saved.files, running || saved.has_members);
    for source in &plan.routed {
        findings.extend(numeric_finding(source, &used_destinations(source, &saved.files)));
    }
    findings
}
