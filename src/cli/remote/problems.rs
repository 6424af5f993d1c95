//! The text of the problems that `status` and `top` show, each with its remedies. The daemon has
//! reduced the conditions of each source to one problem for each cause.

use super::model::{Condition, DeadLetters, Outcome, Problem, Report, Source, Text};
use super::tables::span;
use crate::cli::report::without_default_config;
use crate::status::reason::{self, Reason};

#[cfg(test)]
mod page;

/// Older losses of a source are only counted.
const LOSSES_SHOWN: usize = 10;

/// A condition that an operator should know of.
#[derive(Default)]
pub(super) struct ShownProblem {
    pub title: String,
    cause: String,
    pub seen: String,
    remedies: Vec<String>,
    /// The server that cannot be reached, if that is the problem.
    unreachable: Option<Text>,
}

/// A hung state disk and the stuck shards, which leave the sources with out-of-date figures.
pub(super) fn daemon_problems(report: &Report) -> impl Iterator<Item = ShownProblem> {
    let disk = report.daemon.hung_disk.iter().map(|disk| ShownProblem {
        title: "state_dir: Error (disk_hung)".to_owned(),
        seen: format!(
            "the disk of {} has not answered for {} s, so the figures above are out of date",
            disk.state_dir, disk.seconds
        ),
        remedies: vec![reason::DISK_HUNG.advice.best_remedy().to_owned()],
        ..ShownProblem::default()
    });
    disk.chain(report.stuck_shards().map(|shard| ShownProblem {
        title: format!("shard {}: Error (shard_stuck)", shard.shard),
        seen: format!(
            "its event loop has not run for {:.0} s, so the figures of its sources are out of date",
            shard.seconds_since_turn
        ),
        remedies: vec!["restart the daemon and report the stuck shard with the log".to_owned()],
        ..ShownProblem::default()
    }))
}

/// The problems of several sources. Those that cannot reach the same server share one.
pub(super) fn of_all(report: &Report, sources: &[Source]) -> Vec<ShownProblem> {
    let mut all: Vec<ShownProblem> = Vec::new();
    for source in sources {
        for problem in problems(report, source) {
            let is_same = |known: &&mut ShownProblem| {
                known.unreachable.is_some() && known.unreachable == problem.unreachable
            };
            let Some(known) = all.iter_mut().find(is_same) else {
                all.push(problem);
                continue;
            };
            // The title begins with the keys of its sources, and a key has no colon.
            known.title = known.title.replacen(':', &format!(", {}:", source.key), 1);
            for remedy in problem.remedies {
                if !known.remedies.contains(&remedy) {
                    known.remedies.push(remedy);
                }
            }
        }
    }
    all
}

/// The source's problems, and then its outcomes.
pub(super) fn problems(report: &Report, source: &Source) -> Vec<ShownProblem> {
    let shown = source.problems.iter().map(|problem| problem.show(report, source));
    shown.chain(outcomes(report, source)).collect()
}

/// The unacknowledged losses, and the other messages that did not reach their destination as
/// configured.
pub(super) fn outcomes(report: &Report, source: &Source) -> Vec<ShownProblem> {
    let problem = |name: &str, outcome: &Outcome| {
        let Outcome { reason, subject, count, last_at, .. } = outcome;
        let count = if *count > 0 { count.to_string() } else { "possibly some".to_owned() };
        let mut title = format!("{}: {count} {} ({reason})", source.key, name.replace('_', "-"));
        title.extend((!subject.is_empty()).then(|| format!(", {subject}")));
        title.extend(report.age(last_at).map(|age| format!(", the last {} ago", span(age))));
        let remedies = remedies(&outcome.remedies, &outcome.advice);
        let seen = outcome.last_cause.to_string();
        ShownProblem { title, seen, remedies, ..ShownProblem::default() }
    };
    let losses = source.losses.as_deref().unwrap_or_default();
    let older = losses.len().saturating_sub(LOSSES_SHOWN);
    let title = format!("{}: {older} older losses; --json shows all", source.key);
    let mut all = Vec::from_iter((older > 0).then(|| ShownProblem { title, ..Default::default() }));
    for loss in &losses[older..] {
        // The command that acknowledges a loss covers the older ones too.
        all.last_mut().into_iter().for_each(|previous| previous.remedies.clear());
        all.push(problem("lost", loss));
    }
    let others = source.routed().into_iter().flat_map(|routed| &routed.outcomes);
    let others = others.filter(|it| source.losses.is_none() || *it.name != *"lost");
    all.extend(others.map(|it| problem(&it.name, it)));
    all.extend(dead_letters(source));
    all
}

fn dead_letters(source: &Source) -> Option<ShownProblem> {
    let DeadLetters { topic, waiting, expired, exact, error, .. } = &source.dead_letters;
    if *waiting == 0 && *expired == 0 && error.is_none() {
        return None;
    }
    let about = if *exact { "" } else { "about " };
    let letters = if *waiting == 1 { "letter waits" } else { "letters wait" };
    let mut title = format!("{}: {about}{waiting} dead {letters} in {topic}", source.key);
    title.extend((*expired > 0).then(|| format!(", and {expired} expired while they waited")));
    let seen = error.as_ref().map(|why| format!("they cannot be counted: {why}"));
    let remedies = remedies(&source.dead_letters.remedies, &Text::default());
    Some(ShownProblem { title, seen: seen.unwrap_or_default(), remedies, ..Default::default() })
}

/// An older daemon has only `advice`.
fn remedies(list: &[Text], advice: &Text) -> Vec<String> {
    let list = if list.is_empty() { std::slice::from_ref(advice) } else { list };
    list.iter().filter(|text| !text.is_empty()).map(|text| without_default_config(text)).collect()
}

fn has_reason(condition: &Condition, reason: Reason) -> bool {
    *condition.reason == *reason.code
}

/// Other members run the source, which is no problem.
pub(super) fn is_standby(condition: &Condition) -> bool {
    has_reason(condition, reason::STANDBY)
}

/// Whether the source cannot use one of its servers or clusters.
pub(super) fn has_outage(source: &Source) -> bool {
    source.problems.iter().any(|problem| reason::is_outage(&problem.condition.reason))
}

impl Problem {
    fn show(&self, report: &Report, source: &Source) -> ShownProblem {
        let Problem { subject, condition, count, member } = self;
        let mut title = format!("{}: {condition}", source.key);
        title.extend(report.age(&condition.since).map(|age| format!(" for {}", span(age))));
        // An outage stops every partition, but in a group it may concern only one member.
        if !reason::is_outage(&condition.reason) || report.group.is_some() {
            let member = member.as_ref().map(|it| format!(" on member {it}")).unwrap_or_default();
            let subject = format!("{subject}{member}");
            title.extend((!subject.is_empty()).then(|| format!(", {}", subject.trim_start())));
            title.extend((*count > 1).then(|| format!(" and {} more", count - 1)));
        }
        let seen = if condition.seen.is_empty() { &condition.detail } else { &condition.seen };
        let is_from = has_reason(condition, reason::UPSTREAM_UNREACHABLE);
        let is_to = has_reason(condition, reason::DESTINATION_UNREACHABLE);
        let server = is_from.then_some(&source.from).or(is_to.then_some(&source.to));
        ShownProblem {
            title,
            cause: condition.cause.to_string(),
            seen: seen.to_string(),
            remedies: remedies(&condition.remedies, &condition.advice),
            unreachable: server.filter(|name| !name.is_empty()).cloned(),
        }
    }
}

impl ShownProblem {
    /// The lines below the title.
    pub fn details(&self) -> impl Iterator<Item = String> {
        let labels = std::iter::once("to do:").chain(std::iter::repeat("   or:"));
        let facts = [("cause:", &self.cause), ("seen: ", &self.seen)];
        let lines = facts.into_iter().chain(labels.zip(&self.remedies));
        lines.filter(|(_, text)| !text.is_empty()).map(|(label, text)| format!("  {label} {text}"))
    }

    /// The title and the lines below it.
    pub fn text(&self) -> String {
        Vec::from_iter(std::iter::once(self.title.clone()).chain(self.details())).join("\n")
    }
}
