//! Whether the clients of a mirror's upstream can move to its destination. `plan`, status and
//! `cutover` show the same report.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// The most names in one detail, and the most entries of one kind in status.
const MOST_NAMED: usize = 20;

/// The kinds of entries. Their codes are part of the JSON output, and `tidegate migrate` takes them
/// after `--accept-risk`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub(crate) enum ConcernKind {
    #[value(skip)]
    CheckFailed,
    ConsumerUnknown,
    CopiesDropped,
    DestinationInUse,
    GroupAhead,
    GroupOnlyAtDestination,
    GroupsBehind,
    IdsDiffer,
    Offsets,
    OffsetsShift,
    #[value(skip)]
    OffsetsUnchecked,
    OldMessagesSkipped,
    OptionsDiffer,
    PartitionCount,
    PasswordDiffers,
    Permissions,
    PermissionsUnchecked,
    #[value(skip)]
    StandaloneConsumers,
    StreamsMissing,
    TokensMissing,
    TopicsLeftBehind,
    TopicsUnchecked,
    UnreadMissing,
    UsersMissing,
    UsersOnlyAtDestination,
}

impl fmt::Display for ConcernKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct CutoverConcern {
    pub kind: ConcernKind,
    /// What was seen, and what to do.
    pub detail: String,
    /// The detail without its remedy, for a command that has remedies of its own.
    #[serde(skip)]
    pub seen: String,
    /// How many consumer groups an `offsets` entry is about. Without it, the entry only says that
    /// a cluster or a topic cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<usize>,
    /// What the entry is about, if its detail has values that change between checks.
    #[serde(skip)]
    pub subject: Option<String>,
}

impl CutoverConcern {
    fn new(kind: ConcernKind, seen: String) -> CutoverConcern {
        CutoverConcern { kind, detail: seen.clone(), seen, groups: None, subject: None }
    }

    /// Adds the remedy to the detail.
    pub fn advise(&mut self, remedy: &str) {
        self.detail = format!("{}: {remedy}", self.seen);
    }

    /// Whether a cluster could not be read, so that the differences are unknown.
    pub fn is_failure(&self) -> bool {
        self.kind == ConcernKind::CheckFailed
            || (self.kind == ConcernKind::Offsets && self.groups.is_none())
    }

    fn is_about_the_same(&self, other: &CutoverConcern) -> bool {
        let [one, two] = [self, other].map(|it| it.subject.as_ref().unwrap_or(&it.detail));
        self.kind == other.kind && one == two
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct CutoverReadiness {
    /// What would make a client lose messages, skip them, or see the wrong ones.
    pub obstacles: Vec<CutoverConcern>,
    pub warnings: Vec<CutoverConcern>,
}

impl CutoverReadiness {
    pub fn add(
        &mut self,
        is_obstacle: bool,
        kind: ConcernKind,
        seen: String,
    ) -> &mut CutoverConcern {
        self.list(is_obstacle).push_mut(CutoverConcern::new(kind, seen))
    }

    /// Adds an obstacle or a warning about `subject`. The subject identifies the entry, so it does
    /// not count as a new one when only its `detail` changes.
    pub fn add_about(
        &mut self,
        is_obstacle: bool,
        kind: ConcernKind,
        subject: String,
        seen: String,
    ) -> &mut CutoverConcern {
        let concern = self.add(is_obstacle, kind, seen);
        concern.subject = Some(subject);
        concern
    }

    fn list(&mut self, is_obstacle: bool) -> &mut Vec<CutoverConcern> {
        if is_obstacle { &mut self.obstacles } else { &mut self.warnings }
    }

    pub fn obstacle(&mut self, kind: ConcernKind, detail: String) {
        self.add(true, kind, detail);
    }

    pub fn offsets_obstacle(&mut self, groups: Option<usize>, seen: String) -> &mut CutoverConcern {
        let concern = self.add(true, ConcernKind::Offsets, seen);
        concern.groups = groups;
        concern
    }

    pub fn warn(&mut self, kind: ConcernKind, detail: String) {
        self.add(false, kind, detail);
    }

    pub fn extend(&mut self, other: CutoverReadiness) {
        self.obstacles.extend(other.obstacles);
        self.warnings.extend(other.warnings);
    }

    /// Each entry, with whether it is an obstacle.
    pub fn entries(&self) -> impl Iterator<Item = (bool, &CutoverConcern)> {
        let obstacles = self.obstacles.iter().map(|it| (true, it));
        obstacles.chain(self.warnings.iter().map(|it| (false, it)))
    }

    pub fn retain(&mut self, is_kept: impl Fn(&CutoverConcern) -> bool) {
        self.obstacles.retain(&is_kept);
        self.warnings.retain(&is_kept);
    }

    /// The report for a move that must change nothing for the clients. Each difference is an
    /// obstacle, unless its kind is `accepted`.
    pub fn strict(&self, accepted: &BTreeSet<ConcernKind>) -> CutoverReadiness {
        let mut all = Vec::from_iter(self.entries().map(|(_, it)| it.clone()));
        // Every mirror has this entry.
        all.retain(|it| it.kind != ConcernKind::StandaloneConsumers);
        all.sort_by_key(|it| it.kind);
        let (warnings, obstacles) =
            all.into_iter().partition(|it| accepted.contains(&it.kind) && !it.is_failure());
        CutoverReadiness { obstacles, warnings }
    }

    /// Keeps the first entries of each kind, and counts the others.
    fn shortened(self) -> CutoverReadiness {
        let shorten = |mut list: Vec<CutoverConcern>| {
            list.sort_by_key(|it| it.kind);
            let mut short = Vec::new();
            for same in list.chunk_by(|a, b| a.kind == b.kind) {
                short.extend(same.iter().take(MOST_NAMED).cloned());
                if let more @ 1.. = same.len().saturating_sub(MOST_NAMED) {
                    let detail = format!("and more ({more}), which `tidegate plan --all` lists");
                    let count = CutoverConcern::new(same[0].kind, detail);
                    short.push(CutoverConcern { subject: Some(String::new()), ..count });
                }
            }
            short
        };
        CutoverReadiness { obstacles: shorten(self.obstacles), warnings: shorten(self.warnings) }
    }
}

/// The first of `names`, and how many follow.
pub(crate) fn list(names: &[String], separator: &str) -> String {
    let shown = names[..names.len().min(MOST_NAMED)].join(separator);
    match names.len().saturating_sub(MOST_NAMED) {
        0 => shown,
        more => format!("{shown}{separator}and {more} more"),
    }
}

/// The result of a check that the daemon repeats. It outlasts the loss of a cluster, when it is
/// all that an operator can still learn.
#[derive(Clone, Debug, Default)]
pub(crate) struct RepeatedCheck {
    /// When the last complete check ended, in microseconds since the Unix epoch.
    pub at: Option<u64>,
    complete: CutoverReadiness,
    /// What a later check has found before it failed.
    partial: CutoverReadiness,
}

impl RepeatedCheck {
    /// `completed_at` is `None` if the check could not read everything. Returns the entries that
    /// were not reported before.
    pub fn update(
        &mut self,
        found: CutoverReadiness,
        completed_at: Option<u64>,
    ) -> Vec<CutoverConcern> {
        let found = found.shortened();
        let before = self.report();
        let is_new =
            |it: &&CutoverConcern| before.entries().all(|(_, known)| !known.is_about_the_same(it));
        let new = found.entries().map(|(_, it)| it).filter(is_new).cloned().collect();
        match completed_at {
            Some(_) => {
                *self =
                    RepeatedCheck { at: completed_at, complete: found, ..RepeatedCheck::default() }
            }
            None => self.partial = found,
        }
        new
    }

    pub fn report(&self) -> CutoverReadiness {
        let mut report = self.partial.clone();
        for (is_obstacle, entry) in self.complete.entries() {
            if self.partial.entries().all(|(_, newer)| newer.kind != entry.kind) {
                report.list(is_obstacle).push(entry.clone());
            }
        }
        report
    }
}

/// What status shows.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadinessStatus {
    /// The time of the oldest part of the report. `None` until every check has been complete once.
    pub checked_at: Option<u64>,
    pub report: CutoverReadiness,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_strict_report_has_only_accepted_differences_as_warnings() {
        let mut report = CutoverReadiness::default();
        report.warn(ConcernKind::IdsDiffer, "ids".into());
        report.warn(ConcernKind::StandaloneConsumers, "always".into());
        report.offsets_obstacle(Some(1), "a group".into());
        report.offsets_obstacle(None, "unreachable".into());
        let strict = report.strict(&[ConcernKind::Offsets].into());
        let entries = Vec::from_iter(strict.entries().map(|(refuses, it)| (refuses, &*it.seen)));
        assert_eq!(entries, [(true, "ids"), (true, "unreachable"), (false, "a group")]);
    }

    #[test]
    fn a_kind_is_accepted_by_the_code_that_is_printed_and_documented() {
        let manual = include_str!("../../docs/reference/migrate.md");
        for kind in ConcernKind::value_variants() {
            assert_eq!(ConcernKind::from_str(&kind.to_string(), false), Ok(*kind));
            assert!(manual.contains(&format!("`{kind}`")), "{kind}");
        }
    }

    #[test]
    fn a_failed_check_keeps_what_the_last_complete_one_found() {
        let (mut checked, mut found, mut failed) =
            <(RepeatedCheck, CutoverReadiness, CutoverReadiness)>::default();
        (0..25)
            .for_each(|number| found.obstacle(ConcernKind::GroupAhead, format!("group {number}")));
        failed.obstacle(ConcernKind::Offsets, "unreachable".into());
        assert_eq!(checked.update(found.clone(), Some(6)).len(), 21);
        assert!(checked.update(found, Some(7)).is_empty());
        assert_eq!(checked.update(failed, None).len(), 1);
        let obstacles = checked.report().obstacles;
        assert_eq!(
            (checked.at, obstacles.len(), obstacles[0].kind),
            (Some(7), 22, ConcernKind::Offsets)
        );
        assert!(obstacles[21].detail.starts_with("and more (5)"));
        checked.update(CutoverReadiness::default(), Some(8));
        assert_eq!(checked.report(), CutoverReadiness::default());
    }
}
