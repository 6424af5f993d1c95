//! Whether the clients of a mirror's upstream can move to its destination. `plan`, status and
//! `cutover` show the same report.

use serde::Serialize;

/// The most names in one detail, and the most entries of one kind in status.
const MOST_NAMED: usize = 20;

/// The kinds of entries. Their names are part of the JSON output.
pub(crate) mod kind {
    pub const OFFSETS: &str = "offsets";
    pub const OFFSETS_UNCHECKED: &str = "offsets_unchecked";
    pub const GROUP_AHEAD: &str = "group_ahead";
    pub const GROUPS_BEHIND: &str = "groups_behind";
    pub const GROUP_ONLY_AT_DESTINATION: &str = "group_only_at_destination";
    pub const OLD_MESSAGES_SKIPPED: &str = "old_messages_skipped";
    pub const UNREAD_MISSING: &str = "unread_missing";
    pub const COPIES_DROPPED: &str = "copies_dropped";
    pub const STANDALONE_CONSUMERS: &str = "standalone_consumers";
    pub const PARTITION_COUNT: &str = "partition_count";
    pub const PERMISSIONS: &str = "permissions";
    pub const PERMISSIONS_UNCHECKED: &str = "permissions_unchecked";
    pub const USERS_MISSING: &str = "users_missing";
    pub const USERS_ONLY_AT_DESTINATION: &str = "users_only_at_destination";
    pub const STREAMS_MISSING: &str = "streams_missing";
    pub const CHECK_FAILED: &str = "check_failed";
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct CutoverConcern {
    pub kind: &'static str,
    /// What was seen, and what to do.
    pub detail: String,
    /// How many consumer groups an `offsets` entry is about. Without it, the entry only says that
    /// a cluster or a topic cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<usize>,
    /// What the entry is about, if its detail has values that change between checks.
    #[serde(skip)]
    subject: Option<String>,
}

impl CutoverConcern {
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
    pub fn add(&mut self, is_obstacle: bool, kind: &'static str, detail: String) {
        self.list(is_obstacle).push(CutoverConcern { kind, detail, groups: None, subject: None });
    }

    /// Adds an obstacle or a warning about `subject`. The subject identifies the entry, so it does
    /// not count as a new one when only its `detail` changes.
    pub fn add_about(
        &mut self,
        is_obstacle: bool,
        kind: &'static str,
        subject: String,
        detail: String,
    ) {
        self.list(is_obstacle).push(CutoverConcern {
            kind,
            detail,
            groups: None,
            subject: Some(subject),
        });
    }

    fn list(&mut self, is_obstacle: bool) -> &mut Vec<CutoverConcern> {
        if is_obstacle { &mut self.obstacles } else { &mut self.warnings }
    }

    pub fn obstacle(&mut self, kind: &'static str, detail: String) {
        self.add(true, kind, detail);
    }

    pub fn offsets_obstacle(&mut self, groups: Option<usize>, detail: String) {
        self.obstacles.push(CutoverConcern { kind: kind::OFFSETS, detail, groups, subject: None });
    }

    pub fn warn(&mut self, kind: &'static str, detail: String) {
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

    /// Keeps the first entries of each kind, and counts the others.
    fn shortened(self) -> CutoverReadiness {
        let shorten = |mut list: Vec<CutoverConcern>| {
            list.sort_by_key(|it| it.kind);
            let mut short = Vec::new();
            for same in list.chunk_by(|a, b| a.kind == b.kind) {
                short.extend(same.iter().take(MOST_NAMED).cloned());
                if let more @ 1.. = same.len().saturating_sub(MOST_NAMED) {
                    let detail = format!("and more ({more}), which `tidegate plan --all` lists");
                    short.push(CutoverConcern {
                        kind: same[0].kind,
                        detail,
                        groups: None,
                        subject: Some(String::new()),
                    });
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
    fn a_failed_check_keeps_what_the_last_complete_one_found() {
        let (mut checked, mut found, mut failed) =
            <(RepeatedCheck, CutoverReadiness, CutoverReadiness)>::default();
        (0..25).for_each(|number| found.obstacle(kind::GROUP_AHEAD, format!("group {number}")));
        failed.obstacle(kind::OFFSETS, "unreachable".into());
        assert_eq!(checked.update(found.clone(), Some(6)).len(), 21);
        assert!(checked.update(found, Some(7)).is_empty());
        assert_eq!(checked.update(failed, None).len(), 1);
        let obstacles = checked.report().obstacles;
        assert_eq!((checked.at, obstacles.len(), obstacles[0].kind), (Some(7), 22, kind::OFFSETS));
        assert!(obstacles[21].detail.starts_with("and more (5)"));
        checked.update(CutoverReadiness::default(), Some(8));
        assert_eq!(checked.report(), CutoverReadiness::default());
    }
}
