//! The report in which a member of a group tells the other members about its sources, and the
//! merging of these reports into one status for each source.
//!
//! A report holds excerpts of the member's `/status`, so that members of different releases need to
//! agree only on that published format. Nothing here relies on a field being present.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::dead_letters::LetterCount;
use super::failover::{FailoverLoss, LossReport, micros};
use super::group::{GroupStatus, MemberStatus};
use super::template::AdviceTemplate;
use super::{Status, reason};
use crate::time::{Now, UnixMicros};

/// The longest time that a report is assumed to take from one member to another.
const TRANSIT: Duration = Duration::from_secs(1);
const CONDITION: [&str; 8] =
    ["status", "reason", "since", "detail", "seen", "advice", "cause", "remedies"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberReport {
    /// When it was made, in Unix microseconds by the member's clock.
    pub made_at: u64,
    pub sources: BTreeMap<String, MemberPart>,
    /// Since the member's previous report, a caller has asked it for lags no older than this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_lag_age_ms: Option<u64>,
}

/// One member's part of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberPart {
    /// The [`MemberStatus::units_digest`] of the units that it is about.
    pub units_digest: Option<u64>,
    pub is_paused: bool,
    /// In Unix microseconds.
    pub lag_as_of: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_loss: Option<FailoverLoss>,
    /// By the member's own record of replays, whether or not it runs the source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<LetterCount>,
    /// The feeds that `status` lacks, and those of them that are behind or do not run.
    pub omitted: usize,
    pub omitted_behind: usize,
    /// Fields of the source's object in `/status`. Without units, only its condition.
    pub status: Value,
}

impl MemberReport {
    /// The age beyond which the receiver renews its lags for the sender's caller. It is less than
    /// the caller's, because [`MemberReport::received`] makes the answer look older than it is.
    pub fn requested_lag_age(&self) -> Option<Duration> {
        self.max_lag_age_ms.map(|age| Duration::from_millis(age).saturating_sub(TRANSIT * 2))
    }

    /// The report to publish. Its times count back from `made_at`, which every release expects.
    pub fn new(mut sources: BTreeMap<String, MemberPart>, now: Now) -> MemberReport {
        for part in sources.values_mut() {
            let to_wall =
                |loss: FailoverLoss| loss.convert_clock(micros(now.mono), signed(now.wall.0));
            part.failover_loss = part.failover_loss.map(to_wall);
        }
        MemberReport { made_at: now.wall.0, sources, max_lag_age_ms: None }
    }

    /// Dates a report that was written at most `age` ago by the receiver's clocks, at the earliest.
    /// The members' clocks need not agree.
    pub fn received(mut self, now: Now, age: Duration) -> MemberReport {
        let age = (age + TRANSIT).as_micros() as u64;
        let made_at = self.made_at;
        let to_wall =
            |time| now.wall.0.saturating_sub(made_at.saturating_sub(time).saturating_add(age));
        let mono = micros(now.mono).saturating_sub_unsigned(age);
        for part in self.sources.values_mut() {
            part.lag_as_of = part.lag_as_of.map(to_wall);
            part.failover_loss =
                part.failover_loss.map(|it| it.convert_clock(signed(made_at), mono));
        }
        self
    }

    /// Dates the losses for a command, which has not seen the report arrive. Only the wall clocks
    /// tell its age, but no clock that is set makes a loss younger than the member has measured.
    pub fn read_at(mut self, now: Now) -> MemberReport {
        let wall = signed(now.wall.0.max(self.made_at.saturating_add(TRANSIT.as_micros() as u64)));
        for part in self.sources.values_mut() {
            part.failover_loss =
                part.failover_loss.map(|it| it.convert_clock(wall, micros(now.mono)));
        }
        self
    }
}

fn signed(micros: u64) -> i64 {
    micros.try_into().unwrap_or(i64::MAX)
}

/// The members of an object that have these names.
pub(crate) fn excerpt<'a>(object: &Value, names: impl IntoIterator<Item = &'a str>) -> Value {
    let fields =
        names.into_iter().filter_map(|name| Some((name.into(), object.get(name)?.clone())));
    Value::Object(fields.collect())
}

/// A condition with these further members of its object.
pub(crate) fn condition_with(object: &Value, more: &[&str]) -> Value {
    excerpt(object, CONDITION.iter().chain(more).copied())
}

/// The field `group` of a source in `/status`. `own` is the part of the member that is asked.
/// `None` if an owner is of a release that sends no reports.
pub(crate) fn combine(
    group: &GroupStatus,
    source: &str,
    own: Option<&MemberPart>,
    now: Now,
) -> Option<Value> {
    let members = Members::of(group, source, own)?;
    let parts = members.owners.iter().map(|it| it.1);
    let waiting = members.waiting(now.wall);
    let conditions = members.owners.iter().map(|(member, part)| (&*member.name, &part.status));
    let asked = (&*group.member, own.map_or(&Value::Null, |part| &part.status));
    // A member on standby says so, unless an owner has more to say.
    let standby = Some(asked).filter(|(_, it)| it["status"] == Status::Running.as_str());
    let conditions = waiting.iter().map(|it| (asked.0, it)).chain(standby).chain(conditions);
    let (member, worst) = conditions.max_by_key(|(_, it)| rank(it)).unwrap_or(asked);
    let mut whole = condition_with(worst, &["subject"]);
    whole["member"] = member.into();
    whole["totals"] = totals(&parts.clone().collect::<Vec<_>>(), waiting.is_none(), now);
    whole["findings"] = members.findings(asked.1).into();
    let others = members.owners.iter().filter(|(member, _)| !member.is_self);
    let feeds = others.clone().flat_map(|(member, part)| listed(member, &part.status["feeds"]));
    whole["feeds"] = feeds.collect();
    whole["feeds_omitted"] = sum(others.clone().map(|(_, it)| it.omitted as u64)).into();
    whole["feeds_omitted_behind"] = sum(others.map(|(_, it)| it.omitted_behind as u64)).into();
    for name in ["capture", "routed", "bottleneck"] {
        if let Some(found) = parts.clone().map(|it| &it.status[name]).find(|it| it.is_object()) {
            whole[name] = found.clone();
        }
    }
    let copying = parts.filter(|it| it.status["feeds"].get(0).is_some());
    let synced = copying.clone().filter_map(|it| it.status.get("consumer_offsets"));
    if let Some(offsets) = offsets(&synced.collect::<Vec<_>>()) {
        whole["consumer_offsets"] = offsets;
    }
    let reports: Vec<_> = copying.filter_map(|it| it.status.get("readiness")).collect();
    if !reports.is_empty() {
        whole["readiness"] = readiness(&reports, waiting.is_none());
    }
    Some(whole)
}

/// Each owner syncs its own partitions, so the oldest round and the worst of each count apply.
fn offsets(rounds: &[&Value]) -> Option<Value> {
    let mut whole = (*rounds.iter().min_by_key(|it| it["last_round"].as_str())?).clone();
    let counts = |name: &'static str| rounds.iter().filter_map(move |it| it[name].as_u64());
    whole["groups_synced"] = counts("groups_synced").min().into();
    for name in ["groups_behind", "groups_active", "groups_ahead", "groups_failed"] {
        whole[name] = counts(name).max().unwrap_or(0).into();
    }
    Some(whole)
}

/// Each owner compares the offsets of its own partitions. A repeated entry is listed once.
fn readiness(reports: &[&Value], is_complete: bool) -> Value {
    let oldest = reports.iter().map(|it| it["checked_at"].as_str()).min().flatten();
    let mut whole = json!({"checked_at": oldest.filter(|_| is_complete)});
    for list in ["obstacles", "warnings"] {
        let entries = reports.iter().filter_map(|it| it[list].as_array());
        let mut seen = BTreeSet::new();
        whole[list] = entries.flatten().filter(|it| seen.insert(it.to_string())).cloned().collect();
    }
    whole
}

/// The members' parts of one source.
#[derive(Default)]
struct Members<'a> {
    /// The parts that are about the units which their members own now.
    owners: Vec<(&'a MemberStatus, &'a MemberPart)>,
    /// Those of the other members without units.
    idle: Vec<(&'a MemberStatus, &'a MemberPart)>,
    /// The names of the owners that have yet to report.
    awaited: Vec<&'a str>,
    unowned: u64,
}

impl<'a> Members<'a> {
    fn of(
        group: &'a GroupStatus,
        source: &str,
        own: Option<&'a MemberPart>,
    ) -> Option<Members<'a>> {
        let mut members = Members::default();
        let is_paused = group.paused.contains(source);
        let has_owners = group.owners(source).next().is_some();
        for member in &group.members {
            let reported = || group.reports.get(&member.id)?.sources.get(source);
            let part = if member.is_self { own } else { reported() };
            let digest = member.units_digest(source);
            let is_current =
                |it: &&MemberPart| it.units_digest == digest && (is_paused || !it.is_paused);
            match (digest, part) {
                // It runs the source by itself, or the source has no units.
                (_, Some(part)) if member.is_self && (digest.is_some() || !has_owners) => {
                    members.owners.push((member, part));
                }
                (None, part) => {
                    members.idle.extend(part.filter(|_| !member.is_self).map(|it| (member, it)))
                }
                _ if !member.sends_reports => return None,
                (_, part) => match part.filter(is_current) {
                    Some(part) => members.owners.push((member, part)),
                    None => members.awaited.push(&member.name),
                },
            }
        }
        let units = |part: &MemberPart| part.status["units"]["total"].as_u64();
        // A command that reads etcd knows the number of units only from the reports.
        let total = own.map_or_else(|| members.owners.iter().map(|it| units(it.1)).max()?, units);
        members.unowned = total.unwrap_or(0).saturating_sub(group.share(source).1 as u64);
        Some(members)
    }

    /// The condition of the units that no current report covers, if there are any.
    fn waiting(&self, now: UnixMicros) -> Option<Value> {
        let detail = match self.unowned {
            0 if self.awaited.is_empty() => return None,
            0 => format!("waits for the report of {}", self.awaited.join(", ")),
            count => format!("{count} of its units wait for an owner"),
        };
        let reason::Reason { code, status, advice } = reason::JOINING;
        Some(json!({
            "status": status.as_str(), "reason": code, "since": now.to_string(), "detail": detail,
            "seen": "", "advice": AdviceTemplate::from(advice).to_string(),
            "cause": "", "remedies": [], "subject": "",
        }))
    }

    /// The findings of the other members. A note that several of them make is listed once.
    fn findings(&self, own: &Value) -> Vec<Value> {
        let note = |it: &Value| excerpt(it, ["topic", "reason"]).to_string();
        let own = own["findings"].as_array().into_iter().flatten();
        let mut notes: BTreeSet<String> = own.map(note).collect();
        let others = self.owners.iter().filter(|(member, _)| !member.is_self);
        let mut all: Vec<Value> = others
            .flat_map(|(member, part)| listed(member, &part.status["findings"]))
            .filter(|it| is_fault(it) || notes.insert(note(it)))
            .collect();
        for (member, MemberPart { status, .. }) in &self.idle {
            if is_fault(status) || status["reason"] == reason::UNITS_GIVEN_UP.code {
                let mut finding = condition_with(status, &[]);
                finding["topic"] = Value::Null;
                finding["member"] = member.name.as_str().into();
                all.push(finding);
            }
        }
        all
    }
}

fn is_fault(condition: &Value) -> bool {
    [Status::Degraded, Status::Error].iter().any(|it| condition["status"] == it.as_str())
}

/// A status that this release does not know is the worst.
fn rank(condition: &Value) -> (usize, bool, bool) {
    let severity = Status::severity_of(condition["status"].as_str().unwrap_or_default());
    let code = condition["reason"].as_str().unwrap_or_default();
    (severity, !code.is_empty(), code != reason::STANDBY.code)
}

/// The objects of a list, each with the name of the member.
fn listed<'a>(member: &'a MemberStatus, list: &'a Value) -> impl Iterator<Item = Value> + 'a {
    list.as_array().into_iter().flatten().filter(|it| it.is_object()).map(|it| {
        let mut it = it.clone();
        it["member"] = member.name.as_str().into();
        it
    })
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

/// A lag of zero, and the time of any lag, need a figure for every unit.
fn totals(parts: &[&MemberPart], is_complete: bool, now: Now) -> Value {
    let all = |name: &'static str| parts.iter().map(move |part| &part.status["totals"][name]);
    let floats = |name| all(name).filter_map(Value::as_f64);
    let is_known = |name| is_complete && !parts.is_empty() && all(name).all(Value::is_number);
    let loss = FailoverLoss::total(parts.iter().map(|part| part.failover_loss));
    let mut totals = json!(LossReport::of(loss.filter(|_| is_complete), now.mono));
    for name in ["messages", "bytes", "errors", "gaps", "resets"] {
        totals[name] = sum(all(name).filter_map(Value::as_u64)).into();
    }
    if !parts.is_empty() && all("gap_records").all(Value::is_number) {
        totals["gap_records"] = sum(all("gap_records").filter_map(Value::as_u64)).into();
    }
    for name in ["messages_per_second", "bytes_per_second"] {
        totals[name] = ((floats(name).fold(0.0, |a, b| a + b) * 10.0).round() / 10.0).into();
    }
    for name in ["lag_messages", "lag_bytes", "gap_messages"] {
        let known = sum(all(name).filter_map(Value::as_u64));
        totals[name] = json!((known > 0 || is_known(name)).then_some(known));
    }
    let age = floats("lag_seconds").reduce(f64::max);
    totals["lag_seconds"] = json!(age.filter(|age| *age > 0.0 || is_known("lag_seconds")));
    let mut etas = all("lag_messages").zip(all("catch_up_eta_seconds"));
    let all_fall = is_complete && etas.all(|(lag, eta)| *lag == 0 || eta.is_number());
    let eta = floats("catch_up_eta_seconds").reduce(f64::max);
    totals["catch_up_eta_seconds"] = json!(eta.filter(|_| all_fall));
    let headroom = floats("retention_headroom_seconds").reduce(f64::min);
    totals["retention_headroom_seconds"] = json!(headroom);
    let as_of = parts.iter().map(|part| part.lag_as_of).min().flatten().filter(|_| is_complete);
    totals["lag_as_of"] = json!(as_of.map(|at| UnixMicros(at).to_string()));
    if let Some(since) = all("pending_topics_since").filter_map(Value::as_str).min() {
        totals["pending_topics_since"] = since.into();
    }
    totals
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::group::Owned;
    use super::*;
    use crate::time::Millis;

    const GOLDEN: &str = include_str!("../../tests/golden/state/v1.report");
    const SECOND: u64 = 1_000_000;

    /// The daemon has only just started, so the other member's times precede its clock.
    const NOW: Now = Now { mono: Millis(500), wall: UnixMicros(60 * SECOND) };

    fn owner(name: &str, partition: u32) -> MemberStatus {
        let source = "orders".to_owned();
        let topic = Some("shop/events".to_owned());
        let owns = vec![Owned { source, topic, partitions: vec![partition] }];
        let is_self = name == "a";
        let id = name.to_owned();
        let name = name.to_owned();
        MemberStatus { id, name, is_self, owns, sends_reports: true, ..MemberStatus::default() }
    }

    /// The source at member a, which has caught up. Member b has sent the golden report, whose lag
    /// of 7 was 2 s old, by a clock that is far ahead.
    fn whole(change: impl FnOnce(&mut GroupStatus, &mut MemberPart)) -> Option<Value> {
        let report: MemberReport = serde_json::from_str(GOLDEN).unwrap();
        assert_eq!(serde_json::to_value(&report).unwrap(), GOLDEN.parse::<Value>().unwrap());
        let mut report = report.received(NOW, Duration::ZERO);
        let members = vec![owner("a", 0), owner("b", 1)];
        let mut group = GroupStatus { member: "a".into(), members, ..GroupStatus::default() };
        change(&mut group, report.sources.get_mut("orders").unwrap());
        group.reports.insert("b".into(), Arc::new(report));
        let status = json!({
            "status": "Running", "reason": "", "units": {"total": 2},
            "totals": {"lag_messages": 0, "messages": 10},
        });
        let lag_as_of = Some(60 * SECOND);
        let failover_loss = Some(FailoverLoss::since(NOW.mono));
        let own = MemberPart { lag_as_of, failover_loss, status, ..MemberPart::default() };
        combine(&group, "orders", Some(&own), NOW)
    }

    #[test]
    fn the_figures_add_up_and_the_worst_condition_names_its_member() {
        let all = whole(|_, _| {}).unwrap();
        assert_eq!(
            excerpt(&all["totals"], ["lag_messages", "messages", "lag_as_of"]),
            json!({
                "lag_messages": 7, "messages": 30, "lag_as_of": UnixMicros(57 * SECOND).to_string(),
            })
        );
        assert_eq!(
            [&all["reason"], &all["member"], &all["feeds"][0]["member"]],
            ["stalled", "b", "b"]
        );
    }

    #[test]
    fn the_loss_of_a_group_needs_every_owner_and_does_not_compare_their_clocks() {
        const LOSS: &str = include_str!("../../tests/golden/state/v1.report_loss");
        let figures = |all: Value| {
            json!([all["totals"]["failover_loss_seconds"], all["totals"]["failover_loss_messages"]])
        };
        assert_eq!(figures(whole(|_, _| {}).unwrap()), json!([null, null]), "an older release");

        let mut report: MemberReport = serde_json::from_str(GOLDEN).unwrap();
        let loss: FailoverLoss = serde_json::from_str(LOSS).unwrap();
        assert_eq!(json!(loss), LOSS.parse::<Value>().unwrap());
        report.sources.get_mut("orders").unwrap().failover_loss = Some(loss);
        let received = report.received(NOW, Duration::ZERO).sources["orders"].clone();
        assert_eq!(figures(whole(|_, part| *part = received).unwrap()), json!([4.0, 27]));
    }

    #[test]
    fn a_loss_keeps_its_age_from_one_member_to_another_whatever_their_clocks_show() {
        let sender = Now { mono: Millis(90_000), wall: UnixMicros(7_000 * SECOND) };
        let failover_loss = Some(FailoverLoss::since(Millis(50_000)));
        let part = MemberPart { failover_loss, ..MemberPart::default() };
        let report = MemberReport::new([("orders".to_owned(), part)].into(), sender);
        let seconds = |report: MemberReport| {
            LossReport::of(report.sources["orders"].failover_loss, NOW.mono).failover_loss_seconds
        };
        assert_eq!(seconds(report.clone().received(NOW, Duration::from_secs(2))), Some(43.0));
        assert_eq!(seconds(report.read_at(NOW)), Some(41.0));
    }

    #[test]
    fn a_group_that_is_ahead_at_one_owner_is_not_synced() {
        let round =
            |at, it: u64| json!({"last_round": at, "groups_synced": it, "groups_ahead": 1 - it});
        let whole = offsets(&[&round("1", 1), &round("2", 0)]).unwrap();
        let seen = ["last_round", "groups_synced", "groups_ahead"].map(|it| whole[it].clone());
        assert_eq!(seen, [json!("1"), json!(0), json!(1)]);
    }

    #[test]
    fn the_readiness_reports_of_the_owners_are_joined() {
        let report =
            |at, obstacle| json!({"checked_at": at, "obstacles": [obstacle], "warnings": ["w"]});
        let joined = readiness(&[&report("2", "a"), &report("1", "b")], true);
        assert_eq!(joined, json!({"checked_at": "1", "obstacles": ["a", "b"], "warnings": ["w"]}));
        let all = whole(|_, part| part.status["readiness"] = report("1", "b")).unwrap();
        assert_eq!(all["readiness"], report("1", "b"));
    }

    #[test]
    fn units_that_no_current_report_covers_leave_the_lag_unknown() {
        type Change = fn(&mut GroupStatus, &mut MemberPart);
        let changes: [(Change, &str); 3] = [
            (|group, _| group.members[1].owns[0].partitions = vec![2], "the report of b"),
            (|_, part| part.is_paused = true, "the report of b"),
            (|group, _| _ = group.members.pop(), "1 of its units wait"),
        ];
        for (change, words) in changes {
            let all = whole(change).unwrap();
            assert!(
                all["status"] == "Starting" && all["detail"].to_string().contains(words),
                "{all}"
            );
            assert!(
                all["totals"]["lag_messages"].is_null() && all["totals"]["lag_as_of"].is_null()
            );
        }
        assert_eq!(whole(|group, _| group.members[1].sends_reports = false), None);
    }

    #[test]
    fn a_malformed_report_is_never_taken_for_a_running_source() {
        for status in [json!(null), json!([1]), json!({"feeds": [1, "x"], "totals": 3})] {
            let all = whole(|_, part| part.status = status).unwrap();
            assert!(all["status"] != "Running" && all["totals"]["lag_messages"].is_null(), "{all}");
        }
    }
}
