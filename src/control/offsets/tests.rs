//! The translation, and passes over two model servers. The simulator has the real wire and faults.

use std::collections::BTreeMap;

use super::copies::{Copied, Translated};
use super::report::Outcome;
use super::*;
use crate::batch::{MAX_PIECES, OffsetMap, TopicName, target};
use crate::config::TopicPlan;
use crate::iggy_wire::management::GroupInfo;
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::shard::event::Failure;
use crate::time::{Millis, Now};

fn copied(map: OffsetMap, position: u64) -> Copied {
    Copied { epoch: 0, position, map, created_at: (1, 1) }
}

#[test]
fn the_next_message_at_the_destination_is_the_copy_of_the_next_one_upstream() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut up, mut down) = (rng.u64(0..3) * 7, rng.u64(0..3) * 5);
        let (mut map, mut pairs) = (OffsetMap::starting(up, down), Vec::new());
        let older = down.checked_sub(1);
        for _ in 0..rng.usize(0..30) {
            match rng.u8(0..8) {
                0 => {
                    up += rng.u64(1..5);
                    map.push(up, down);
                    continue;
                }
                1 => {
                    down += rng.u64(1..5);
                    map.push_hole(up, down);
                }
                _ => {}
            }
            pairs.push((up, down));
            (up, down) = (up + 1, down + 1);
        }
        let copied = copied(map, up);
        for stored in (0..up + 3).map(Some).chain([None, Some(u64::MAX)]) {
            let (translated, first) = (copied.translate(stored), &copied.map.pieces()[0]);
            if target(first) > 0 && stored < first.from_upstream.checked_sub(1) {
                let unmapped = stored.map(|_| Translated::Unmapped(first.from_upstream));
                assert_eq!(translated, unmapped.unwrap_or(Translated::Exact(None)), "seed {seed}");
                continue;
            }
            let (Translated::Exact(offset) | Translated::Capped(offset)) = translated else {
                panic!("seed {seed}: {stored:?} is unmapped");
            };
            let next_here = pairs.iter().find(|(_, there)| Some(*there) > offset);
            let next_upstream = pairs.iter().find(|(there, _)| Some(*there) > stored);
            assert_eq!(next_here, next_upstream, "seed {seed}: {stored:?} to {offset:?}");
            assert!(older <= offset && offset < Some(down), "seed {seed}: {offset:?}");
            assert_eq!(matches!(translated, Translated::Capped(_)), stored >= Some(up));
        }
    }
}

#[test]
fn messages_below_a_new_rebuilt_or_shortened_map_are_never_skipped() {
    let after_reset = copied(OffsetMap::starting(100, 100), 120);
    assert_eq!(after_reset.translate(Some(50)), Translated::Unmapped(100));
    let rebuilt = Copied { epoch: 1, ..copied(OffsetMap::starting(100, 90), 120) };
    assert_eq!(rebuilt.translate(Some(50)), Translated::Unmapped(100));
    assert_eq!(rebuilt.translate(None), Translated::Exact(None));
    assert_eq!(rebuilt.translate(Some(99)), Translated::Exact(Some(89)));
    let restarted = Copied { epoch: 1, ..copied(OffsetMap::starting(0, 90), 20) };
    assert_eq!(restarted.translate(None), Translated::Exact(Some(89)));
    let mut map = OffsetMap::starting(0, 0);
    (1..=MAX_PIECES as u64).for_each(|n| map.push(n * 10, n * 5));
    assert_eq!(copied(map, 9_999).translate(Some(2)), Translated::Unmapped(10));
}

#[test]
fn the_offsets_left_to_read_include_those_before_the_copy_and_no_gap() {
    let mut map = OffsetMap::starting(10, 0);
    map.push(50, 10);
    let copied = copied(map, 60);
    assert_eq!([0, 15, 30, 55, 99].map(|next| copied.offsets_from(next)), [30, 15, 10, 5, 0]);
}

#[derive(Default)]
struct Group {
    offset: Option<u64>,
    consumers: u32,
    is_joined: bool,
}

/// Upstream and the destination. Every topic of a side has the same groups and one partition.
#[derive(Default)]
struct Servers {
    groups: [BTreeMap<String, Group>; 2],
    is_replaced: [bool; 2],
    calls: Vec<(Side, Call)>,
}

fn refused(code: u32) -> Ending {
    Err(RequestError::Failed(Failure::Refused(code)))
}

impl Servers {
    /// Group `g` has processed offset 4 upstream, which is 14 at the destination.
    fn new() -> Servers {
        let mut servers = Servers::default();
        servers.g(Side::Upstream).offset = Some(4);
        servers
    }

    fn g(&mut self, side: Side) -> &mut Group {
        self.groups[side as usize].entry("g".into()).or_default()
    }

    fn answer(&mut self, side: Side, call: Call) -> Ending {
        self.calls.push((side, call.clone()));
        let info = |(name, it): (&String, &Group)| GroupInfo {
            name: name.clone(),
            members: it.consumers + u32::from(it.is_joined),
            may_be_external: false,
        };
        match call {
            Call::Groups { .. } => {
                return Ok(Answer::Groups(self.groups[side as usize].iter().map(info).collect()));
            }
            Call::Offset { .. } => return Ok(Answer::Offset(self.g(side).offset)),
            Call::Plain(Request::Topic { .. }) => {
                let created_at = 1 + u64::from(self.is_replaced[side as usize]);
                return Ok(Answer::Plain(Reply::Topic(Some(topic_info(created_at)))));
            }
            Call::CreateGroup { .. } => _ = self.g(side),
            Call::JoinGroup { .. } => self.g(side).is_joined = true,
            Call::LeaveGroup { .. } => self.g(side).is_joined = false,
            Call::StoreOffset { .. } if !self.g(side).is_joined => return refused(5009),
            Call::StoreOffset { offset, .. } => self.g(side).offset = offset,
            other => panic!("{other:?}"),
        }
        Ok(Answer::Done)
    }

    /// `before` sees each call first, and may answer it.
    fn pass(
        &mut self,
        is_dry: bool,
        mut before: impl FnMut(&mut Servers, &Call) -> Option<Ending>,
    ) -> Report {
        let copies = copies(1, 10);
        let mut pass = Pass::new(&copies, Rules { is_dry, ..Rules::default() });
        loop {
            match pass.poll_next(&copies) {
                Next::Call(side, call) => {
                    let ending = before(self, &call).unwrap_or_else(|| self.answer(side, call));
                    pass.handle_ending(ending);
                }
                Next::Sleep(_) | Next::Disconnect => {}
                Next::Done => return pass.into_report(),
            }
        }
    }

    /// One round, which rests from call number `rest_at` on.
    fn round(&mut self, rounds: &mut Rounds, copies: &Copies, rest_at: usize) {
        let mono = Millis(rounds.figures().rounds * 1_000);
        self.calls.clear();
        while let Next::Call(side, call) =
            rounds.poll_next(Now { mono, ..Now::default() }, copies, self.calls.len() >= rest_at)
        {
            rounds.handle_ending(self.answer(side, call));
        }
    }
}

fn topic_info(created_at: u64) -> TopicInfo {
    TopicInfo {
        name: "t".into(),
        created_at,
        partitions_count: 1,
        message_expiry: 0,
        compression: 1,
        max_size: 0,
        size: 0,
        messages_count: 0,
        options: Vec::new(),
        partitions: Vec::new(),
    }
}

fn plan(number: usize) -> TopicPlan {
    let name = TopicName::new("s", &format!("t{number}"));
    TopicPlan { upstream: name.clone(), downstream: name }
}

fn copies(topics: usize, position: u64) -> Copies {
    let mut copies = Copies::default();
    for number in 0..topics {
        copies.set(plan(number), 0, Some(copied(OffsetMap::starting(0, 10), position)));
    }
    copies
}

fn rounds() -> Rounds {
    Rounds::new(Duration::from_secs(1), Rules::default())
}

#[test]
fn a_dry_pass_reports_what_a_real_one_does_and_only_reads() {
    let mut servers = Servers::new();
    servers.groups[0].insert("tidegate.mark".into(), Group::default());
    let lines = |report: Report| report.groups.iter().map(|it| it.to_string()).collect::<Vec<_>>();
    let dry = lines(servers.pass(true, |_, _| None));
    assert_eq!(dry, ["group \"g\" of s/t0: synced; new at the destination; partition 0 to 14"]);
    assert!(servers.calls.iter().all(|(_, call)| call.is_read()));
    assert_eq!(lines(servers.pass(false, |_, _| None)), dry);
    let there = servers.g(Side::Downstream);
    assert_eq!((there.offset, there.is_joined), (Some(14), false));
}

#[test]
fn a_consumer_that_comes_at_any_moment_before_the_store_is_left_alone() {
    for (stays, last_call) in [(true, 9), (false, 8)] {
        for moment in 0..=last_call {
            let mut servers = Servers::new();
            servers.g(Side::Downstream).offset = Some(11);
            let report = servers.pass(false, |servers, _| {
                let is_now = servers.calls.len() == moment;
                let there = servers.g(Side::Downstream);
                match (is_now, stays) {
                    (true, true) => there.consumers = 1,
                    (true, false) => there.offset = Some(17),
                    _ => {}
                }
                None
            });
            let there = servers.g(Side::Downstream);
            let expected = if stays { (11, Outcome::Active) } else { (17, Outcome::Ahead) };
            assert_eq!((there.offset.unwrap(), report.groups[0].outcome.clone()), expected);
            assert!(!there.is_joined, "at call {moment}");
        }
    }
}

#[test]
fn a_group_with_members_is_active_only_while_it_is_behind() {
    use Outcome::{Active, Synced};
    for is_dry in [false, true] {
        for (offset, outcome) in [(None, Active), (Some(13), Active), (Some(14), Synced)] {
            let mut servers = Servers::new();
            *servers.g(Side::Downstream) = Group { offset, consumers: 1, is_joined: false };
            let report = servers.pass(is_dry, |_, _| None);
            assert_eq!((&report.groups[0].outcome, report.groups[0].moves.len()), (&outcome, 0));
            assert!(servers.calls.iter().all(|(_, call)| call.is_read()));
        }
    }
}

#[test]
fn a_stop_or_a_failure_at_any_call_leaves_the_group() {
    for moment in 0..13 {
        let mut servers = Servers::new();
        servers.round(&mut rounds(), &copies(1, 10), moment);
        assert!(!servers.g(Side::Downstream).is_joined, "stopped at call {moment}");

        let (mut servers, mut rounds, copies) = (Servers::new(), rounds(), copies(1, 10));
        while let Next::Call(side, call) = rounds.poll_next(Now::default(), &copies, false) {
            let is_leave = matches!(call, Call::LeaveGroup { .. });
            let is_lost = servers.calls.len() == moment;
            let ending = if is_lost && is_leave { refused(57) } else { servers.answer(side, call) };
            let lost = || Err(RequestError::Failed(Failure::TimedOut));
            rounds.handle_ending(if is_lost { lost() } else { ending });
        }
        rounds.poll_next(Now::default(), &copies, false);
        assert!(rounds.condition().is_some(), "call {moment} failed");
        servers.round(&mut rounds, &copies, usize::MAX);
        let there = servers.g(Side::Downstream);
        assert_eq!((there.offset, there.is_joined), (Some(14), false), "call {moment} failed");
        assert!(rounds.condition().is_none());
    }
}

#[test]
fn an_offset_ahead_of_the_copy_is_capped_and_finished_later() {
    let (mut servers, mut rounds) = (Servers::new(), rounds());
    servers.round(&mut rounds, &copies(1, 2), usize::MAX);
    assert_eq!((servers.g(Side::Downstream).offset, rounds.figures().groups.behind), (Some(11), 1));
    servers.round(&mut rounds, &copies(1, 9), usize::MAX);
    assert_eq!((servers.g(Side::Downstream).offset, rounds.figures().groups.synced), (Some(14), 1));
}

#[test]
fn topics_without_consumers_cost_no_call_to_the_destination_until_a_full_round() {
    let (mut servers, mut rounds, many) = (Servers::default(), rounds(), copies(100, 10));
    (0..2).for_each(|_| servers.round(&mut rounds, &many, usize::MAX));
    assert!(servers.calls.len() == 100 && servers.calls.iter().all(|it| it.0 == Side::Upstream));
    servers.g(Side::Downstream).offset = Some(12);
    (0..6).for_each(|_| servers.round(&mut rounds, &copies(1, 10), usize::MAX));
    assert_eq!(rounds.checked().report().warnings[0].kind, "group_only_at_destination");
    assert_eq!(servers.g(Side::Downstream).offset, Some(12));
}

#[test]
fn a_group_is_ahead_only_of_an_exact_position_and_the_daemon_never_rewinds_it() {
    for (upstream, position, ahead) in [(Some(4), 10, 1), (None, 10, 1), (Some(9), 5, 0)] {
        let (mut servers, mut rounds) = (Servers::new(), rounds());
        servers.g(Side::Upstream).offset = upstream;
        servers.g(Side::Downstream).offset = Some(17);
        servers.round(&mut rounds, &copies(1, position), usize::MAX);
        assert_eq!((rounds.figures().groups.ahead, rounds.figures().groups.synced), (ahead, 0));
        assert!(servers.calls.iter().all(|(_, call)| call.is_read()));
    }
}

#[test]
fn nothing_is_written_for_a_replaced_topic_or_under_an_old_epoch() {
    for side in 0..2 {
        let mut servers = Servers::new();
        servers.is_replaced[side] = true;
        let failures: Vec<_> = servers.pass(false, |_, _| None).failures().collect();
        assert!(failures[0].ends_with("the topic was deleted or replaced"), "{failures:?}");
        assert!(servers.groups[1].is_empty());
    }
    let (mut servers, mut copies) = (Servers::new(), copies(1, 10));
    let mut pass = Pass::new(&copies, Rules::default());
    while let Next::Call(side, call) = pass.poll_next(&copies) {
        let refilled = Copied { epoch: 1, ..copied(OffsetMap::starting(3, 0), 10) };
        copies.set(plan(0), 0, Some(refilled));
        pass.handle_ending(servers.answer(side, call));
    }
    assert_eq!((servers.g(Side::Downstream).offset, pass.into_report().counts().behind), (None, 1));
}

#[test]
fn a_store_is_repeated_while_the_partition_learns_its_owner_and_not_for_ever() {
    for (refusals, offset) in [(3, Some(14)), (u32::MAX, None)] {
        let (mut servers, mut left) = (Servers::new(), refusals);
        let report = servers.pass(false, |_, call| {
            let is_refused = matches!(call, Call::StoreOffset { .. }) && left > 0;
            left -= u32::from(is_refused);
            is_refused.then(|| refused([57, 58, 5009][left as usize % 3]))
        });
        let there = servers.g(Side::Downstream);
        assert_eq!((there.offset, there.is_joined), (offset, false));
        assert_eq!(report.counts().failed, u64::from(offset.is_none()));
    }
}
