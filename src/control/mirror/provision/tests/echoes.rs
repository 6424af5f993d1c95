//! Mirrors in opposite directions and in rings, in many orders of their requests.

use super::fleet::{EPOCH, Fleet, Override, names};
use super::*;

const SEEDS: u64 = 40;

fn append(fleet: &mut Fleet, cluster: usize, topic: &str) {
    fleet.topic(cluster, topic).messages.push(EPOCH);
}

/// Starts a daemon that has copied nothing yet from cluster 0's `x` to cluster 1's.
fn resume(fleet: &mut Fleet, clusters: [usize; 2]) {
    let entry = FeedState {
        downstream: TopicName::new("s", "x"),
        position: 0,
        upstream_created_at: fleet.topic(0, "x").created_at,
        ..saved("x", 0, fleet.topic(1, "x").created_at)
    };
    fleet.start_with(clusters, None, &MirrorPlan::example(), (&[entry], &Default::default()));
}

#[test]
fn a_chain_is_copied_and_the_mirror_that_closes_it_is_refused() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 1);
    for clusters in [[0, 1], [1, 2], [2, 0]] {
        fleet.start(clusters, None);
        fleet.run(20, 0);
    }
    assert_eq!([0, 1, 2].map(|it| fleet.content(it)), [[("x", 1)]; 3]);
    assert_eq!([0, 1, 2].map(|it| fleet.topic(it, "x").groups.len()), [0, 1, 2]);
    assert_eq!([0, 1, 2].map(|it| fleet.reasons(it)), [vec![], vec![], vec!["echo"]]);
}

#[test]
fn of_two_opposite_mirrors_that_start_at_once_exactly_one_runs() {
    for (seed, prefix) in (0..SEEDS).zip([None, Some("")].into_iter().cycle()) {
        let mut fleet = Fleet::default();
        for clusters in [[0, 1], [1, 0]] {
            fleet.create(clusters[0], "x", 0);
            fleet.start(clusters, prefix);
        }
        fleet.run(40, seed);
        let winner = usize::from(fleet.daemons[0].feeds.is_empty());
        let refusal = if prefix.is_some() { "copy_skipped" } else { "echo" };
        assert_eq!((fleet.reasons(winner), fleet.reasons(1 - winner)), (vec![], vec![refusal]));
        assert!(fleet.topic(winner, "x").groups.is_empty(), "seed {seed}");
        append(&mut fleet, winner, "x");
        fleet.run(6, seed);
        assert_eq!([0, 1].map(|it| fleet.content(it)), [[("x", 1)]; 2], "seed {seed}");
    }
}

#[test]
fn patterns_with_prefixes_never_copy_a_copy_back() {
    for seed in 0..SEEDS {
        let mut fleet = Fleet::default();
        fleet.create(0, "x", 1);
        fleet.create(1, "y", 0);
        fleet.start([0, 1], Some("east."));
        fleet.start([1, 0], Some("west."));
        fleet.run(40, seed);
        assert_eq!(fleet.content(0), [("west.y", 0), ("x", 1)], "seed {seed}");
        assert_eq!(fleet.content(1), [("east.x", 1), ("y", 0)], "seed {seed}");
        assert_eq!([0, 1].map(|it| fleet.reasons(it)), [["copy_skipped"]; 2]);
        let daemon = &mut fleet.daemons[1];
        let skips = daemon.notices.iter().filter(|it| format!("{it:?}").contains("is skipped"));
        assert_eq!((skips.count(), daemon.machine.topics().count()), (1, 1));
        assert!(daemon.machine.records().start_of(&names("east.x", "west.east.x")).is_none());
    }
}

#[test]
fn a_ring_of_patterns_ends_before_the_cluster_of_the_original() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 1);
    for (clusters, prefix) in [([0, 1], "a."), ([1, 2], "b."), ([2, 0], "c.")] {
        fleet.start(clusters, Some(prefix));
    }
    fleet.run(60, 0);
    let content = [0, 1, 2].map(|it| fleet.content(it));
    assert_eq!(content, [[("x", 1)], [("a.x", 1)], [("b.a.x", 1)]]);
}

#[test]
fn a_ring_whose_marks_come_too_late_stops_once_messages_flow() {
    let mut fleet = Fleet::default();
    (0..3).for_each(|cluster| fleet.create(cluster, "x", 0).expiry = 0);
    for clusters in [[1, 2], [0, 1], [2, 0]] {
        fleet.start(clusters, None);
        fleet.run(6, 0);
    }
    assert!(fleet.daemons.iter().all(|daemon| daemon.feeds.len() == 1));
    append(&mut fleet, 0, "x");
    fleet.run(12, 0);
    let stored = fleet.topic(0, "x").messages.len();
    fleet.run(60, 0);
    assert_eq!(fleet.topic(0, "x").messages.len(), stored);
    assert!((0..3).any(|daemon| fleet.reasons(daemon) == ["echo"]));
}

#[test]
fn an_older_copy_is_marked_after_its_feeds_start_and_an_idle_one_costs_no_request() {
    let mut fleet = Fleet::default();
    (0..2).for_each(|cluster| fleet.create(cluster, "x", 0).expiry = 0);
    resume(&mut fleet, [0, 1]);
    assert!(matches!(fleet.daemons[0].machine.take_outputs()[..], [Output::Add(_)]));
    fleet.run(600, 0);
    assert_eq!((fleet.topic(1, "x").groups.len(), fleet.calls.len()), (1, 4));
    for _ in 0..120 {
        append(&mut fleet, 0, "x");
        fleet.run(5, 0);
    }
    assert!((10..=15).contains(&(fleet.calls.len() - 4)), "{} in ten minutes", fleet.calls.len());
}

#[test]
fn a_mirror_that_cannot_write_leaves_no_mark_on_the_original() {
    let mut fleet = Fleet::default();
    (0..2).for_each(|cluster| fleet.create(cluster, "x", 1).expiry = 0);
    fleet.start([1, 0], None);
    fleet.run(20, 0);
    assert!(fleet.topic(0, "x").groups.is_empty());
}

#[test]
fn a_source_whose_sides_were_swapped_removes_its_old_mark() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 0);
    fleet.start([0, 1], None);
    fleet.run(1, 0);
    fleet.daemons.clear();
    resume(&mut fleet, [1, 0]);
    fleet.run(1, 0);
    assert_eq!(fleet.reasons(0), ["history_changed"]);
    assert!((0..2).all(|cluster| fleet.topic(cluster, "x").groups.is_empty()));
}

#[test]
fn a_copy_whose_marks_are_removed_is_no_longer_skipped() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 1);
    fleet.start([0, 1], None);
    fleet.run(1, 0);
    fleet.daemons.clear();
    fleet.start([1, 0], Some("west."));
    fleet.run(20, 0);
    assert_eq!(fleet.content(0), [("x", 1)]);
    fleet.topic(1, "x").groups.clear();
    append(&mut fleet, 1, "x");
    fleet.run(20, 0);
    assert_eq!((fleet.content(0), fleet.reasons(0)), (vec![("west.x", 2), ("x", 1)], vec![]));
}

#[test]
fn without_groups_a_listed_topic_is_copied_with_one_warning_and_a_pattern_waits() {
    let faults: [Override; 2] = [
        |call| matches!(call, Request::Groups { .. }).then_some(Err(Failure::Refused(41))),
        |call| matches!(call, Request::CreateGroup { .. }).then_some(Err(Failure::Refused(41))),
    ];
    for (case, prefix) in [(0, None), (1, None), (0, Some("")), (1, Some(""))] {
        let mut fleet = Fleet::default();
        fleet.fault = Some(faults[case]);
        fleet.create(0, "x", 1);
        fleet.start([0, 1], prefix);
        fleet.run(120, 0);
        assert!(fleet.calls.iter().filter(|call| faults[case](call).is_some()).count() < 15);
        let daemon = &fleet.daemons[0];
        let warnings = daemon.notices.iter().filter(|it| matches!(it, Notice::Unusual(_))).count();
        let expected = if prefix.is_some() { (0, 0, vec!["unauthorized"]) } else { (1, 1, vec![]) };
        assert_eq!((daemon.feeds.len(), warnings, fleet.reasons(0)), expected);
    }
}

#[test]
fn no_feed_starts_while_the_outcome_of_its_mark_is_unknown() {
    let mut fleet = Fleet::default();
    fleet.fault =
        Some(|it| matches!(it, Request::CreateGroup { .. }).then_some(Err(Failure::TimedOut)));
    fleet.create(0, "x", 1);
    fleet.start([0, 1], None);
    fleet.run(10, 0);
    assert_eq!(
        (fleet.content(1), fleet.reasons(0)),
        (vec![("x", 0)], vec!["destination_unreachable"])
    );
    fleet.fault = None;
    fleet.run(61, 0);
    assert_eq!((fleet.topic(1, "x").groups.len(), fleet.content(1)), (1, vec![("x", 1)]));
}

#[test]
fn a_skipped_copy_costs_no_write_of_its_own() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 1);
    fleet.start([0, 1], None);
    fleet.run(1, 0);
    fleet.daemons.clear();
    // The first sight is saved before the origin is looked up.
    fleet.fault = Some(|it| matches!(it, Request::Groups { .. }).then_some(Err(Failure::TimedOut)));
    fleet.start([1, 0], Some("west."));
    fleet.run(1, 0);
    fleet.daemons[0].machine.records().handle_saved();
    fleet.fault = None;
    fleet.run(20, 0);
    assert_eq!(fleet.reasons(0), ["copy_skipped"]);
    let records = fleet.daemons[0].machine.records();
    assert!(!records.is_urgent() && records.unsaved().is_some_and(ControlState::is_empty));
}
