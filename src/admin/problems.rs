//! Reduces the conditions of a source to its *problems*. Each cause appears once, however many
//! partitions, topics or tasks it stops. `tidegate status`, `top` and the console show this list.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::report::{ConditionReport, TopicNameReport};
use crate::status::Status;
use crate::status::reason::{self, Reason};

/// Further findings of a source with the same reason are only counted.
const FINDINGS_PER_REASON: usize = 3;
/// During an outage, these say nothing that the outage does not.
const EFFECTS_OF_OUTAGES: [Reason; 3] =
    [reason::OFFSETS_NOT_SYNCED, reason::CONNECTING, reason::STALLED];

/// A condition, and what it concerns.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Problem {
    #[serde(flatten)]
    condition: ConditionReport,
    /// The first topic or partition that has it, or empty for the whole source.
    subject: String,
    /// The number of topics and partitions that have it.
    count: usize,
    /// Set if another member of the group reports it.
    member: Option<String>,
}

/// The conditions of a source, from which its problems follow.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    pub(super) worst: Problem,
    pub(super) findings: Vec<Problem>,
    pub(super) feeds: Vec<Problem>,
    pub(super) routed: Option<Problem>,
}

impl Problem {
    pub(super) fn new(condition: &ConditionReport, subject: String) -> Problem {
        let count = usize::from(!subject.is_empty());
        Problem { condition: condition.clone(), subject, count, member: None }
    }

    /// Reads a source, a finding or a feed in the format of `/status`.
    fn read(part: &Value) -> Problem {
        let topic = |field| TopicNameReport::deserialize(&part[field]).ok();
        let read = Problem::deserialize(part).unwrap_or_default();
        let subject = match (topic("topic"), topic("upstream")) {
            (Some(topic), _) => topic.to_string(),
            (_, Some(upstream)) => upstream.with_partition(&part["partition"]),
            _ => read.subject,
        };
        Problem { member: read.member, ..Problem::new(&read.condition, subject) }
    }

    fn has_reason(&self, reason: Reason) -> bool {
        self.condition.reason == reason.code
    }

    fn is_like(&self, other: &Problem) -> bool {
        self.condition.reason == other.condition.reason
            && self.condition.status == other.condition.status
    }

    /// Problems with different remedies stay apart, because each may name its own topic.
    fn has_cause_of(&self, other: &Problem) -> bool {
        let [one, two] = [self, other].map(|it| &it.condition);
        let are_of_topics = self.count > 0 && other.count > 0;
        let says_same = one.remedies == two.remedies && (are_of_topics || one.detail == two.detail);
        self.is_like(other) && (reason::is_outage(&one.reason) || says_same)
    }

    /// Adds this problem to `all`, which keeps at most `limit` of one reason apart.
    fn add_to(self, all: &mut Vec<Problem>, limit: usize) {
        let same_cause = all.iter().position(|known| known.has_cause_of(&self));
        let mut same_reason = (0..all.len()).filter(|at| all[*at].is_like(&self));
        let Some(at) = same_cause.or_else(|| same_reason.nth(limit - 1)) else {
            return all.push(self);
        };
        let known = &mut all[at];
        if known.count == 0 && self.count > 0 {
            known.subject = self.subject;
            known.member = self.member;
        }
        known.count += self.count;
        // These timestamps have one length, so their texts sort as the times do.
        if self.condition.since < known.condition.since {
            known.condition.since = self.condition.since;
        }
    }
}

impl Conditions {
    /// Adds a source in the format of `/status`, such as the view of a whole group. That view has
    /// only the findings and the feeds of the members other than the `asked` one.
    pub(crate) fn joined_with(mut self, source: &Value, asked: &str) -> Conditions {
        let listed = |field| source[field].as_array().into_iter().flatten().map(Problem::read);
        self.findings.extend(listed("findings"));
        self.feeds.extend(listed("feeds"));
        self.worst = Problem::read(source);
        self.worst.member.take_if(|member| member == asked);
        let routed = [&source["capture"], &source["routed"]].into_iter().find(|it| it.is_object());
        let member = self.worst.member.clone();
        self.routed = routed.map(|it| Problem { member, ..Problem::read(it) });
        self
    }

    /// The problems, worst first.
    pub(crate) fn problems(self) -> Vec<Problem> {
        let Conditions { worst, findings, feeds, routed } = self;
        let mut all = Vec::new();
        findings.into_iter().for_each(|it| it.add_to(&mut all, FINDINGS_PER_REASON));
        let mut of_feeds = Vec::new();
        feeds.into_iter().for_each(|it| it.add_to(&mut of_feeds, 1));
        of_feeds.into_iter().chain(routed).for_each(|it| it.add_to(&mut all, usize::MAX));
        if !all.iter().any(|it| it.is_like(&worst)) {
            all.push(worst.clone());
        }
        let has_outage = all.iter().any(|it| reason::is_outage(&it.condition.reason));
        all.retain(|it| {
            let is_effect = EFFECTS_OF_OUTAGES.into_iter().any(|reason| it.has_reason(reason));
            !(it.condition.is_quiet()
                || it.has_reason(reason::STANDBY)
                || (has_outage && is_effect))
        });
        all.sort_by_key(|it| {
            (Reverse(Status::severity_of(&it.condition.status)), !it.is_like(&worst))
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn part(reason: &str, topic: &str, since: &str) -> Value {
        let topic = json!({"stream": "shop", "topic": topic});
        let detail = format!("{topic} has no answer");
        json!({
            "status": "Degraded", "reason": reason, "topic": topic, "detail": detail,
            "since": since,
        })
    }

    fn problems(source: Value) -> Value {
        let all = Conditions::default().joined_with(&source, "a").problems();
        let row = |it: &Problem| {
            json!([it.condition.reason, it.subject, it.count, it.condition.since, it.member])
        };
        all.iter().map(row).collect()
    }

    #[test]
    fn a_cause_appears_once_with_its_count_and_its_earliest_time() {
        let topics = (0..200).map(|at| part("create_refused", &format!("t{at} "), "2"));
        let mut findings = Vec::from_iter(topics);
        findings[7]["since"] = "1".into();
        let source =
            json!({"status": "Degraded", "reason": "create_refused", "findings": findings});
        assert_eq!(problems(source), json!([["create_refused", "shop/\"t0 \"", 200, "1", null]]));
    }

    #[test]
    fn an_outage_hides_its_effects_but_no_other_problem() {
        let mut failed = part("diverged", "", "3");
        failed["upstream"] = failed["topic"].take();
        failed["upstream"]["topic"] = "c".into();
        (failed["partition"], failed["status"]) = (4.into(), "Error".into());
        failed["member"] = "b".into();
        let findings = ["stalled", "destination_unreachable"].map(|reason| part(reason, "a", "2"));
        let source = json!({
            "status": "Error", "reason": "diverged", "findings": findings, "feeds": [failed],
        });
        let expected = json!([
            ["diverged", "shop/c partition 4", 1, "3", "b"],
            ["destination_unreachable", "shop/a", 1, "2", null],
        ]);
        assert_eq!(problems(source), expected);
    }
}
