//! The translation, and passes over two model servers. The simulator has the real wire and faults.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use super::copies::{CopiedPartition, Translated};
use super::report::OffsetSyncOutcome;
use super::*;
use crate::batch::{MAX_PIECES, OffsetMap, TopicName, target};
use crate::config::TopicPlan;
use crate::control::mirror::provision::Side;
use crate::iggy_client::admin::MAX_IN_FLIGHT;
use crate::iggy_client::admin::testing::{QueuedAdmin, run_by_round_trips};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::management::GroupInfo;
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::status::readiness::ConcernKind;
use crate::time::Now;

mod following;
mod quiet;

type Ending = Result<Reply, CallError>;

const SIDES: [Side; 2] = [Side::Upstream, Side::Downstream];

fn copied(map: OffsetMap, position: u64) -> CopiedPartition {
    CopiedPartition { epoch: 0, position, map, created_at: (1, 1) }
}

#[test]
fn the_next_message_at_the_destination_is_the_copy_of_the_next_one_upstream() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut up, mut down) = (rng.u64(0..3) * 7, rng.u64(0..3) * 5);
        let mut map = OffsetMap::starting(up, down);
        let mut pairs = Vec::new();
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
            let translated = copied.translate(stored);
            let first = &copied.map.pieces()[0];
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
    let rebuilt = CopiedPartition { epoch: 1, ..copied(OffsetMap::starting(100, 90), 120) };
    assert_eq!(rebuilt.translate(Some(50)), Translated::Unmapped(100));
    assert_eq!(rebuilt.translate(None), Translated::Exact(None));
    assert_eq!(rebuilt.translate(Some(99)), Translated::Exact(Some(89)));
    let restarted = CopiedPartition { epoch: 1, ..copied(OffsetMap::starting(0, 90), 20) };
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
    shows_statistics: bool,
    calls: Vec<(Side, Request)>,
}

fn refused(code: u32) -> Ending {
    Err(CallError::Failed(Failure::Refused(code)))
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

    fn answer(&mut self, side: Side, call: Request) -> Ending {
        self.calls.push((side, call.clone()));
        let info = |(name, it): (&String, &Group)| GroupInfo {
            id: 0,
            name: name.clone(),
            members: it.consumers + u32::from(it.is_joined),
            may_be_external: false,
        };
        match call {
            Request::Groups { .. } => {
                return Ok(Reply::Groups(self.groups[side as usize].iter().map(info).collect()));
            }
            Request::Stats if self.shows_statistics => {
                return Ok(quiet::statistics(self.groups[side as usize].len() as u32));
            }
            Request::Stats => return refused(41),
            Request::Offset { .. } => return Ok(Reply::Offset(self.g(side).offset)),
            Request::Topic { .. } => {
                let created_at = 1 + u64::from(self.is_replaced[side as usize]);
                return Ok(Reply::Topic(Some(topic_info(created_at))));
            }
            Request::CreateGroup { group, .. } => {
                self.groups[side as usize].entry(group.to_string()).or_default();
            }
            Request::DeleteGroup { group, .. } => _ = self.groups[side as usize].remove(&*group),
            Request::JoinGroup { .. } => self.g(side).is_joined = true,
            Request::LeaveGroup { .. } => self.g(side).is_joined = false,
            Request::StoreOffset { .. } if !self.g(side).is_joined => return refused(5009),
            Request::StoreOffset { offset, .. } => self.g(side).offset = offset,
            other => panic!("{other:?}"),
        }
        Ok(Reply::Done)
    }

    /// Runs `work` against the servers. `before` sees each call first, and may answer it. The work
    /// is cancelled from call number `cancel_at` on.
    fn serve<T>(
        &mut self,
        copies: &RefCell<Copies>,
        cancel_at: usize,
        work: impl AsyncFnOnce(&SyncScope<'_, QueuedAdmin>) -> T,
        mut before: impl FnMut(&mut Servers, Side, &Request) -> Option<Ending>,
    ) -> T {
        let [upstream, destination] = &["east", "west"].map(QueuedAdmin::new);
        let answered = Cell::new(0);
        let is_cancelled = &|| answered.get() >= cancel_at;
        let scope = SyncScope { upstream, destination, copies, is_cancelled };
        self.calls.clear();
        run_by_round_trips(&[upstream, destination], work(&scope), |calls| {
            for (side, queued) in calls {
                let ending = before(self, SIDES[side], &queued.call);
                let ending =
                    ending.unwrap_or_else(|| self.answer(SIDES[side], queued.call.clone()));
                queued.answer(ending);
                answered.set(answered.get() + 1);
            }
        })
    }

    fn pass(
        &mut self,
        is_dry: bool,
        mut before: impl FnMut(&mut Servers, &Request) -> Option<Ending>,
    ) -> Report {
        let rules = Rules { is_dry, ..Rules::default() };
        let pass = async |scope: &SyncScope<'_, _>| sync_once(scope, &rules).await;
        self.serve(&copies(1, 10), usize::MAX, pass, |servers, _, call| before(servers, call))
    }

    /// One round, which is cancelled from call number `cancel_at` on.
    fn round(&mut self, rounds: &OffsetSyncRounds, copies: &RefCell<Copies>, cancel_at: usize) {
        let round = async |scope: &SyncScope<'_, _>| rounds.run(scope, Now::default).await;
        self.serve(copies, cancel_at, round, |_, _, _| None);
    }
}

fn topic_info(created_at: u64) -> TopicInfo {
    TopicInfo::example("t", created_at)
}

fn plan(number: usize) -> TopicPlan {
    let name = TopicName::new("s", &format!("t{number}"));
    TopicPlan { upstream: name.clone(), downstream: name }
}

fn copies(topics: usize, position: u64) -> RefCell<Copies> {
    let mut copies = Copies::default();
    for number in 0..topics {
        copies.set(plan(number), 0, Some(copied(OffsetMap::starting(0, 10), position)));
    }
    RefCell::new(copies)
}

fn creates_receipt(call: &Request) -> bool {
    matches!(call, Request::CreateGroup { group, .. } if is_receipt(group))
}

fn rounds() -> OffsetSyncRounds {
    OffsetSyncRounds::new(Rules::default())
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
    for (stays, last_call) in [(true, 11), (false, 10)] {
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
            let expected = if stays {
                (11, OffsetSyncOutcome::Active)
            } else {
                (17, OffsetSyncOutcome::Ahead)
            };
            assert_eq!((there.offset.unwrap(), report.groups[0].outcome.clone()), expected);
            assert!(!there.is_joined, "at call {moment}");
        }
    }
}

#[test]
fn a_group_with_members_is_active_only_while_it_is_behind() {
    use OffsetSyncOutcome::{Active, Synced};
    for is_dry in [false, true] {
        for (offset, outcome) in [(None, Active), (Some(13), Active), (Some(14), Synced)] {
            let mut servers = Servers::new();
            *servers.g(Side::Downstream) = Group { offset, consumers: 1, is_joined: false };
            let report = servers.pass(is_dry, |_, _| None);
            assert_eq!((&report.groups[0].outcome, report.groups[0].moves.len()), (&outcome, 0));
            assert!(
                servers
                    .calls
                    .iter()
                    .all(|(_, call)| call.is_read() || (!is_dry && creates_receipt(call)))
            );
        }
    }
}

#[test]
fn a_stop_or_a_failure_at_any_call_leaves_the_group() {
    for moment in 0..16 {
        let mut servers = Servers::new();
        servers.round(&rounds(), &copies(1, 10), moment);
        assert!(!servers.g(Side::Downstream).is_joined, "stopped at call {moment}");

        let mut servers = Servers::new();
        let rounds = rounds();
        let copies = copies(1, 10);
        let round = async |scope: &SyncScope<'_, _>| rounds.run(scope, Now::default).await;
        servers.serve(&copies, usize::MAX, round, |servers, side, call| {
            let is_lost = servers.calls.len() == moment;
            if is_lost && matches!(call, Request::LeaveGroup { .. }) {
                servers.calls.push((side, call.clone()));
            } else if is_lost {
                let _ = servers.answer(side, call.clone());
            }
            is_lost.then_some(Err(CallError::Failed(Failure::TimedOut)))
        });
        assert!(rounds.condition().is_some(), "call {moment} failed");
        servers.round(&rounds, &copies, usize::MAX);
        let there = servers.g(Side::Downstream);
        assert_eq!((there.offset, there.is_joined), (Some(14), false), "call {moment} failed");
        assert!(rounds.condition().is_none());
    }
}

#[test]
fn an_offset_ahead_of_the_copy_is_capped_and_finished_later() {
    let mut servers = Servers::new();
    let rounds = rounds();
    servers.round(&rounds, &copies(1, 2), usize::MAX);
    assert_eq!((servers.g(Side::Downstream).offset, rounds.figures().groups.behind), (Some(11), 1));
    servers.round(&rounds, &copies(1, 9), usize::MAX);
    assert_eq!((servers.g(Side::Downstream).offset, rounds.figures().groups.synced), (Some(14), 1));
}

#[test]
fn a_group_that_reads_live_traffic_is_behind_only_if_the_copy_does_not_reach_it() {
    for (position, behind) in [(5, 0), (4, 1)] {
        let rounds = OffsetSyncRounds::new(Rules { awaits_copies: true, ..Rules::default() });
        let live = copies(1, 2);
        let round = async |scope: &SyncScope<'_, _>| rounds.run(scope, Now::default).await;
        Servers::new().serve(&live, usize::MAX, round, |_, _, _| {
            live.swap(&copies(1, position));
            None
        });
        assert_eq!(rounds.figures().groups.behind, behind);
    }
}

#[test]
fn an_outage_or_a_stopped_feed_keeps_the_known_obstacles() {
    for (offset, consumers) in [(11, 1), (17, 0)] {
        let mut servers = Servers::new();
        let rounds = rounds();
        let copies = copies(1, 10);
        *servers.g(Side::Downstream) = Group { offset: Some(offset), consumers, is_joined: false };
        servers.round(&rounds, &copies, usize::MAX);
        let known = rounds.checked().report().obstacles;
        for lost in SIDES {
            let round = async |scope: &SyncScope<'_, _>| rounds.run(scope, Now::default).await;
            servers.serve(&copies, usize::MAX, round, |_, side, _| {
                (side == lost).then_some(Err(CallError::Failed(Failure::TimedOut)))
            });
            assert!(rounds.checked().report().obstacles.contains(&known[0]));
        }
        let stopped = RefCell::new(Copies::default());
        stopped.borrow_mut().set(plan(0), 0, None);
        servers.round(&rounds, &stopped, usize::MAX);
        assert_eq!(rounds.checked().report().obstacles, known);
        servers.groups[1].clear();
        servers.round(&rounds, &copies, usize::MAX);
        assert!(rounds.checked().report().obstacles.is_empty());
    }
}

#[test]
fn a_topic_without_consumers_is_compared_with_the_destination_once_in_six_rounds() {
    let mut servers = Servers::default();
    let rounds = rounds();
    let few = copies(16, 10);
    servers.round(&rounds, &few, usize::MAX);
    let mut calls = [0, 0];
    for _ in 0..6 {
        servers.round(&rounds, &few, usize::MAX);
        servers.calls.iter().for_each(|(side, _)| calls[*side as usize] += 1);
    }
    assert_eq!(calls, [16 * (6 + 1), 16 * 2]);
    servers.g(Side::Downstream).offset = Some(12);
    (0..6).for_each(|_| servers.round(&rounds, &copies(1, 10), usize::MAX));
    assert_eq!(rounds.checked().report().warnings[0].kind, ConcernKind::GroupOnlyAtDestination);
    assert_eq!(servers.g(Side::Downstream).offset, Some(12));
}

#[test]
fn a_group_is_ahead_only_of_an_exact_position_and_the_daemon_never_rewinds_it() {
    for (upstream, position, ahead) in [(Some(4), 10, 1), (None, 10, 1), (Some(9), 5, 0)] {
        let mut servers = Servers::new();
        let rounds = rounds();
        servers.g(Side::Upstream).offset = upstream;
        servers.g(Side::Downstream).offset = Some(17);
        servers.round(&rounds, &copies(1, position), usize::MAX);
        assert_eq!((rounds.figures().groups.ahead, rounds.figures().groups.synced), (ahead, 0));
        assert!(servers.calls.iter().all(|(_, call)| call.is_read() || creates_receipt(call)));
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
    let mut servers = Servers::new();
    let copies = copies(1, 10);
    let rules = Rules::default();
    let pass = async |scope: &SyncScope<'_, _>| sync_once(scope, &rules).await;
    let report = servers.serve(&copies, usize::MAX, pass, |_, _, _| {
        let refilled = CopiedPartition { epoch: 1, ..copied(OffsetMap::starting(3, 0), 10) };
        copies.borrow_mut().set(plan(0), 0, Some(refilled));
        None
    });
    assert_eq!((servers.g(Side::Downstream).offset, report.counts().behind), (None, 1));
}

#[test]
fn a_store_is_repeated_while_the_partition_learns_its_owner_and_not_for_ever() {
    for (refusals, offset) in [(3, Some(14)), (u32::MAX, None)] {
        let mut servers = Servers::new();
        let mut left = refusals;
        let report = servers.pass(false, |_, call| {
            let is_refused = matches!(call, Request::StoreOffset { .. }) && left > 0;
            left -= u32::from(is_refused);
            is_refused.then(|| refused([57, 58, 5009][left as usize % 3]))
        });
        let there = servers.g(Side::Downstream);
        assert_eq!((there.offset, there.is_joined), (offset, false));
        assert_eq!(report.counts().failed, u64::from(offset.is_none()));
    }
}

#[test]
fn a_group_is_joined_again_when_its_connection_has_ended() {
    let mut servers = Servers::new();
    let report = servers.pass(false, |servers, _| {
        if servers.calls.len() == 11 {
            assert!(std::mem::take(&mut servers.g(Side::Downstream).is_joined));
        }
        None
    });
    let there = servers.g(Side::Downstream);
    assert_eq!((there.offset, there.is_joined, report.counts().synced), (Some(14), false, 1));
}

/// A pass over 20 topics of 12 partitions with 5 groups each, all of which must move. It is
/// cancelled after `cancel_after` round trips. Returns its report and its round trips, given that
/// one round trip answers a window of calls at each cluster.
fn large_pass(cancel_after: usize) -> (Report, usize) {
    let copies = &RefCell::new(Copies::default());
    for (topic, partition) in (0..20).flat_map(|topic| (0..12).map(move |id| (topic, id))) {
        let copied = copied(OffsetMap::starting(0, 10), 10);
        copies.borrow_mut().set(plan(topic), partition, Some(copied));
    }
    let [upstream, destination] = &["east", "west"].map(QueuedAdmin::new);
    let round_trips = Cell::new(0);
    let rules = Rules::default();
    let is_cancelled = &|| round_trips.get() >= cancel_after;
    let scope = SyncScope { upstream, destination, copies, is_cancelled };
    let mut joined = BTreeSet::new();
    let report = run_by_round_trips(&[upstream, destination], sync_once(&scope, &rules), |calls| {
        round_trips.set(round_trips.get() + calls.len().div_ceil(MAX_IN_FLIGHT));
        let mut offsets_in_flight = BTreeSet::new();
        for (side, queued) in calls {
            if let Request::Offset { topic, consumer, partition, .. }
            | Request::StoreOffset { topic, consumer, partition, .. } = &queued.call
            {
                assert!(offsets_in_flight.insert((topic.clone(), consumer.name(), *partition)));
            }
            let answer = match queued.call.clone() {
                Request::Groups { topic, .. } => {
                    let group = |number| {
                        let name = format!("g{number}");
                        let is_joined = joined.contains(&(topic.clone(), name.as_str().into()));
                        GroupInfo { id: 0, name, members: is_joined.into(), may_be_external: false }
                    };
                    Reply::Groups((0..5).map(group).collect())
                }
                Request::Offset { .. } => Reply::Offset((side == 0).then_some(4)),
                Request::Topic { .. } => {
                    let info = TopicInfo { partitions_count: 12, ..topic_info(1) };
                    Reply::Topic(Some(info))
                }
                Request::JoinGroup { topic, group, .. } => {
                    assert!(joined.insert((topic, group)));
                    Reply::Done
                }
                Request::LeaveGroup { topic, group, .. } => {
                    assert!(joined.remove(&(topic, group)));
                    Reply::Done
                }
                _ => Reply::Done,
            };
            queued.answer(Ok(answer));
        }
    });
    assert!(joined.is_empty(), "cancelled after {cancel_after} round trips");
    (report, round_trips.get())
}

#[test]
fn twelve_hundred_offsets_move_in_few_round_trips_with_one_request_for_each() {
    let (report, round_trips) = large_pass(usize::MAX);
    assert_eq!(report.groups.iter().map(|group| group.moves.len()).sum::<usize>(), 1200);
    assert!(round_trips <= 60, "{round_trips} round trips");
}

#[test]
fn a_cancelled_pass_leaves_all_its_groups() {
    for cancel_after in [20, 25, 30, 40] {
        let (report, _) = large_pass(cancel_after);
        assert!(report.counts().synced < 100, "cancelled after {cancel_after} round trips");
    }
}
