//! Decides whether sources have caught up on every daemon that runs them. The code is pure.
//!
//! A member usually speaks for its whole group. With owners of older releases, or with `--member`,
//! each report counts only for its own units. A shared source has then caught up when every unit
//! has an owner, the reports agree on the owners, and each owner has caught up by its own report.
//! Only the operator names the members to ask. An address from etcd is shown and never used,
//! because a request may carry the admin token.

use std::time::Duration;

use super::Error;
use super::catch_up::{CatchUp, CatchUpProgress};
use super::model::{Group, Member, Report, Source, Text};
use crate::cli::Exit;

/// The missing owners that an error names.
const MAX_NAMED: usize = 10;

/// The state of one wait, for each daemon that is asked.
#[derive(Default)]
pub(super) struct Owners(Vec<CatchUp>);

/// The answer of a daemon, or why there is none.
pub(super) type DaemonAnswer<'a> = Result<&'a Report, &'a str>;

/// A member that has its lease and the source.
struct Witness<'a> {
    /// Among the daemons that are asked.
    place: usize,
    report: &'a Report,
    group: &'a Group,
    source: &'a Source,
}

impl Owners {
    /// Takes the reports of one round, in the same order each time. `sources` are of `first`.
    pub fn handle_reports(
        &mut self,
        elapsed: Duration,
        first: &Report,
        others: &[DaemonAnswer<'_>],
        sources: &[Source],
    ) -> Result<Vec<CatchUpProgress>, Error> {
        check_group(first, others)?;
        self.0.resize_with(1 + others.len(), CatchUp::default);
        let answers: Vec<DaemonAnswer<'_>> =
            [Ok(first)].into_iter().chain(others.to_vec()).collect();
        let progress = |source: &Source| match source.units {
            Some(_) if source.whole.is_none() => {
                self.judge_shared(elapsed, first, &answers, source)
            }
            _ => self.0[0].handle_source(elapsed, first, source),
        };
        sources.iter().map(progress).collect()
    }

    fn judge_shared(
        &mut self,
        elapsed: Duration,
        first: &Report,
        answers: &[DaemonAnswer<'_>],
        source: &Source,
    ) -> Result<CatchUpProgress, Error> {
        let key = &source.key;
        let witnesses = witnesses(answers, key);
        let mut parts = Vec::new();
        for it in witnesses.iter().filter(|it| it.source.units.is_some_and(|it| it.owned > 0)) {
            let mut part = self.0[it.place].handle_source(elapsed, it.report, it.source)?;
            if answers.len() > 1 {
                part.line = format!("{}, on {}", part.line, it.group.member);
            }
            parts.push(part);
        }
        let waiting = |why: String| CatchUpProgress {
            is_caught_up: false,
            fraction: 0.0,
            line: format!("{key}: {why}"),
        };
        let is_owned = |it: &Witness<'_>| owners(it.group, key).next().is_some();
        if !witnesses.iter().any(is_owned) {
            // This fails for a source that cannot start. A mirror without topics has no units.
            let own = self.0[0].handle_source(elapsed, first, source)?;
            if witnesses.first().is_none_or(|it| it.place > 0) {
                return Ok(waiting(source.condition.to_string()));
            }
            parts.push(own);
        }
        if let Some(why) = uncovered(answers, &witnesses, key)? {
            return Ok(waiting(why));
        }
        let slowest = parts.into_iter().min_by(|a, b| a.fraction.total_cmp(&b.fraction));
        Ok(slowest.unwrap_or_else(|| waiting("no owner has reported".to_owned())))
    }
}

fn check_group(first: &Report, others: &[DaemonAnswer<'_>]) -> Result<(), Error> {
    for other in others.iter().flatten() {
        // A member that has just started shows its shared sources before its group.
        let is_shared = |it: &Report| it.sources.iter().any(|source| source.units.is_some());
        let is_same = match (&first.group, &other.group) {
            (Some(first), Some(other)) => first.name == other.name,
            _ => is_shared(first) && is_shared(other),
        };
        if !is_same {
            return Err(Error::usage(
                "a daemon that --member names is not in one group with the first daemon; name \
                 only members of the group that `tidegate status` shows",
            ));
        }
    }
    Ok(())
}

fn witnesses<'a>(answers: &[DaemonAnswer<'a>], key: &Text) -> Vec<Witness<'a>> {
    let witness = |(place, answer): (usize, &DaemonAnswer<'a>)| {
        let report: &'a Report = answer.ok()?;
        let group = report.group.as_ref().filter(|it| it.has_lease && it.own().is_some())?;
        let source = report.sources.iter().find(|it| it.key == *key)?;
        Some(Witness { place, report, group, source })
    };
    answers.iter().enumerate().filter_map(witness).collect()
}

fn owners<'a>(group: &'a Group, key: &'a Text) -> impl Iterator<Item = &'a Member> {
    group.members.iter().filter(move |member| member.owned(key).next().is_some())
}

/// Why the witnesses do not speak for all units yet. Fails if they never will.
fn uncovered(
    answers: &[DaemonAnswer<'_>],
    witnesses: &[Witness<'_>],
    key: &Text,
) -> Result<Option<String>, Error> {
    let unowned = witnesses.iter().filter_map(|it| Some(it.source.units?.unowned)).max();
    if let Some(count) = unowned.filter(|count| *count > 0) {
        return Ok(Some(format!("{count} of its units wait for an owner")));
    }
    let Some(first) = witnesses.first() else { return Ok(None) };
    let units = |group: &'_ Group| -> Vec<(Text, Option<Text>, Vec<u32>)> {
        let owned = group.members.iter().flat_map(|it| it.owned(key).map(move |own| (it, own)));
        owned.map(|(it, own)| (it.id.clone(), own.topic.clone(), own.partitions.clone())).collect()
    };
    let expected = units(first.group);
    if witnesses.iter().any(|it| units(it.group) != expected) {
        return Ok(Some("its units are moving".to_owned()));
    }
    let asked: Vec<&Member> = witnesses.iter().filter_map(|it| it.group.own()).collect();
    let missing = owners(first.group, key).filter(|owner| asked.iter().all(|it| it.id != owner.id));
    let missing: Vec<&Member> = missing.collect();
    let Some(owner) = missing.first() else { return Ok(None) };
    if let Some(why) = answers.iter().find_map(|it| it.err()) {
        return Ok(Some(format!("its owner {} has not answered: {why}", owner.label())));
    }
    // A daemon that has restarted, or has lost its lease, is still listed under its former id.
    let is_former = |owner: &&Member| asked.iter().any(|it| it.home == owner.home);
    let is_joined = |it: &&Report| it.group.as_ref().is_some_and(|it| it.own().is_some());
    if missing.iter().all(is_former) || !answers.iter().flatten().all(is_joined) {
        return Ok(Some(format!("its owner {} has not reported", owner.label())));
    }
    let mut names: Vec<String> = missing.iter().take(MAX_NAMED).map(|it| it.label()).collect();
    names.extend((missing.len() > MAX_NAMED).then(|| "others".to_owned()));
    Err(Error::Other(
        Exit::Findings,
        format!(
            "whether {key} has caught up is not known, because a member reports only its own \
             units, and these owners were not asked: {}; add --member ADDRESS for every other \
             member of the group",
            names.join(", ")
        ),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::fixture::{member_report, mirror, report, set};
    use super::*;

    /// The report of the member at `place`, where each member owns these partitions with this lag.
    fn of(place: usize, owners: &[&[u32]], unowned: &[u32], lag: u64) -> Report {
        let source = mirror(&vec![Some(lag); owners[place].len()], Some(0));
        member_report(source, place, owners, unowned)
    }

    /// The outcome after ten seconds with the same answers.
    fn wait(first: &Report, others: &[DaemonAnswer<'_>]) -> Result<CatchUpProgress, String> {
        let mut wait = Owners::default();
        let mut round = |second| {
            let all =
                wait.handle_reports(Duration::from_secs(second), first, others, &first.sources);
            all.map(|mut all| all.remove(0)).map_err(|error| error.to_string())
        };
        round(0).and_then(|_| round(10))
    }

    #[track_caller]
    fn assert_waits(first: &Report, others: &[DaemonAnswer<'_>], words: &str) {
        let CatchUpProgress { is_caught_up, line, .. } = wait(first, others).unwrap();
        assert!(!is_caught_up && line.contains(words), "{line}");
    }

    const SPLIT: &[&[u32]] = &[&[0, 2], &[1], &[]];

    #[test]
    fn one_member_speaks_only_for_a_source_that_it_owns_whole() {
        assert!(wait(&of(0, &[&[0, 1], &[]], &[], 0), &[]).unwrap().is_caught_up);
        assert_waits(&of(0, &[&[0], &[]], &[1], 0), &[], "1 of its units wait for an owner");
        assert_waits(&of(0, &[&[]], &[0], 0), &[], "1 of its units wait for an owner");
        for place in [0, 2] {
            let error = wait(&of(place, SPLIT, &[], 0), &[]).unwrap_err();
            assert!(error.contains("m1 (admin 10.0.0.1:8099); add --member"), "{error}");
        }
    }

    #[test]
    fn every_owner_must_have_caught_up() {
        let [a, b, standby] = [0, 1, 2].map(|place| of(place, SPLIT, &[], 0));
        assert!(wait(&standby, &[Ok(&a), Ok(&b)]).unwrap().is_caught_up);
        assert!(wait(&a, &[Ok(&b), Err("down")]).unwrap().is_caught_up, "it owns nothing");
        assert_waits(&a, &[Ok(&of(1, SPLIT, &[], 5))], "lag 5 msg, not falling, on m1");
        assert_waits(&a, &[Err("down")], "m1 (admin 10.0.0.1:8099) has not answered: down");
        assert_waits(&a, &[Ok(&of(1, &[&[0, 1], &[2], &[]], &[], 0))], "its units are moving");
        assert!(wait(&a, &[Ok(&a)]).is_err(), "one member that is asked twice");
        let alone = report([mirror(&[Some(0)], Some(0))]);
        assert!(wait(&a, &[Ok(&alone)]).unwrap_err().contains("not in one group"));
    }

    #[test]
    fn a_member_without_a_lease_is_no_witness() {
        let mut cut_off = of(0, &[&[0]], &[], 0);
        cut_off.group.as_mut().unwrap().has_lease = false;
        assert_waits(&cut_off, &[], "orders: ");
        let mut restarted = of(2, &[&[0], &[], &[]], &[], 0);
        let members = &mut restarted.group.as_mut().unwrap().members;
        members[0].home = members[2].home.clone();
        assert_waits(&restarted, &[], "its owner m0 (admin 10.0.0.0:8099) has not reported");
    }

    #[test]
    fn a_source_without_units_ends_the_wait_if_it_is_empty_or_cannot_start() {
        let mut empty: Value = mirror(&[], Some(0));
        empty["totals"]["lag_messages"] = json!(0);
        assert!(wait(&member_report(empty.clone(), 0, &[&[]], &[]), &[]).unwrap().is_caught_up);
        set(&mut empty, "Error", "shared_state_missing");
        let error = wait(&member_report(empty, 0, &[&[]], &[]), &[]).unwrap_err();
        assert!(error.contains("fix shared_state_missing"), "{error}");
    }
}
