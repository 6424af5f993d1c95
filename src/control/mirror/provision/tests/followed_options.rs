//! The destination's options after upstream's have changed.

use super::fleet::{Fleet, Override};
use super::*;
use crate::control::mirror::provision::option_sync::OptionSync;
use crate::control::mirror::provision::options::Difference;

const HOUR: u64 = 3_600_000_000;

/// A running copy of a topic with an expiry of 24 hours.
fn copied(prefix: Option<&'static str>, sync_topic_options: Option<bool>) -> Fleet {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 1).expiry = 24 * HOUR;
    let options = MirrorPlan { sync_topic_options, ..MirrorPlan::example() };
    fleet.start_with([0, 1], prefix, &options, (&[], &ControlState::default()));
    fleet.run(1, 0);
    fleet.daemons[0].notices.clear();
    fleet
}

/// Sets upstream's expiry, and returns the copy's after some time.
fn change(fleet: &mut Fleet, hours: u64, seconds: u64) -> u64 {
    fleet.topic(0, "x").expiry = hours * HOUR;
    fleet.run(seconds, 0);
    fleet.topic(1, "x").expiry / HOUR
}

fn updates(fleet: &Fleet) -> usize {
    fleet.calls.iter().filter(|call| matches!(call, Request::UpdateTopic { .. })).count()
}

#[test]
fn a_raised_limit_is_followed_under_every_setting() {
    for prefix in [Some(""), None] {
        for sync in [None, Some(false), Some(true)] {
            let mut fleet = copied(prefix, sync);
            assert_eq!(change(&mut fleet, 720, 120), 720);
            assert_eq!(fleet.reasons(0), [""; 0]);
        }
    }
}

#[test]
fn patterns_follow_a_lower_limit_by_default_and_every_other_difference_is_reported_once() {
    let pattern = Some("");
    let listed = None;
    let cases = [
        (pattern, None, 1),
        (pattern, Some(false), 24),
        (listed, None, 24),
        (listed, Some(true), 1),
    ];
    for (prefix, sync, hours) in cases {
        let mut fleet = copied(prefix, sync);
        assert_eq!(change(&mut fleet, 1, 120), hours);
        // A limit that is applied is reported before and after reset_grace too.
        let notices = if hours == 24 { 1 } else { 3 };
        assert_eq!(fleet.daemons[0].notices.len(), notices, "{:?}", fleet.daemons[0].notices);
        let findings = fleet.daemons[0].machine.findings();
        assert_eq!(findings.len(), usize::from(hours == 24));
        for Condition { status, detail, .. } in findings.into_iter().map(|it| it.condition) {
            assert_eq!(status, Status::Running);
            assert!(detail.contains("1h upstream and 24h at the destination"), "{detail}");
        }
        change(&mut fleet, hours, 6);
        assert_eq!(fleet.reasons(0), [""; 0]);
    }
}

#[test]
fn a_lower_limit_follows_only_if_it_lasts() {
    let mut fleet = copied(Some(""), None);
    assert_eq!(change(&mut fleet, 1, 50), 24, "a lagging node may show an old value");
    assert_eq!(change(&mut fleet, 24, 10), 24);
    assert_eq!(change(&mut fleet, 1, 50), 24);
    assert_eq!((change(&mut fleet, 1, 20), updates(&fleet)), (1, 1));
}

#[test]
fn a_refused_or_unseen_update_is_repeated_slowly_or_never() {
    let cases: [(Override, usize, &[&str]); 3] = [
        (|it| is_update(it, Err(Failure::Refused(41))), 3, &["options_differ"]),
        (|it| is_update(it, Err(Failure::Refused(4042))), 1, &["options_differ"]),
        (|it| is_update(it, Ok(Reply::Done)), 3, &[]),
    ];
    for (fault, count, reasons) in cases {
        let mut fleet = copied(Some(""), None);
        fleet.fault = Some(fault);
        change(&mut fleet, 720, 150);
        assert_eq!((updates(&fleet), fleet.daemons[0].notices.len()), (count, 1));
        assert_eq!(fleet.reasons(0), reasons);
    }
}

fn is_update(call: &Request, result: Result<Reply, Failure>) -> Option<Result<Reply, Failure>> {
    matches!(call, Request::UpdateTopic { .. }).then_some(result)
}

#[test]
fn a_limit_never_deletes_messages_that_came_from_another_topic() {
    let mut replaced = copied(Some(""), None);
    replaced.create(0, "x", 1);
    assert_eq!(change(&mut replaced, 1, 120), 24);
    let mut foreign = Fleet::default();
    (0..2).for_each(|cluster| foreign.create(cluster, "x", 1).expiry = 24 * HOUR);
    foreign.start([0, 1], Some(""));
    assert_eq!(change(&mut foreign, 1, 120), 24);
}

#[test]
fn other_messages_in_a_partition_without_a_position_are_kept_after_a_restart() {
    let mut fleet = Fleet::default();
    let mut create = |cluster| {
        let stored = fleet.create(cluster, "x", cluster);
        stored.expiry = 24 * HOUR;
        stored.created_at
    };
    let name = TopicName::new("s", "x");
    let entry = FeedState {
        upstream_created_at: create(0),
        downstream_created_at: create(1),
        ..FeedState::fresh(name.clone(), name, 1)
    };
    let options = MirrorPlan { sync_topic_options: Some(true), ..MirrorPlan::example() };
    fleet.start_with([0, 1], None, &options, (&[entry], &ControlState::default()));
    assert_eq!((change(&mut fleet, 1, 120), fleet.reasons(0)), (24, vec!["options_differ"]));
}

#[test]
fn a_mirror_that_accepts_other_messages_raises_a_limit_and_never_lowers_one() {
    let appending =
        MirrorPlan { on_nonempty_destination: OnNonemptyDestination::Append, ..plan(&[]) };
    for plan in [appending, MirrorPlan { partitions: Partitions::Balanced, ..plan(&[]) }] {
        for (upstream, follows) in [("3", true), ("1", false)] {
            let upstream = upstream.into();
            let destination = "2".into();
            let found = vec![Difference { key: "message_expiry", upstream, destination }];
            let mut sync = OptionSync::default();
            sync.handle_lookup(Millis(0), found, &plan, true);
            assert_eq!(sync.poll(Millis(3_600_000)), follows);
            assert_eq!(sync.describe(None).contains("other writers"), !follows);
        }
    }
}

#[test]
fn a_topic_that_is_replaced_before_its_copy_starts_is_followed() {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 0);
    fleet.start([0, 1], Some(""));
    fleet.run(1, 0);
    assert_eq!(fleet.content(1), [], "a new topic waits for a mark");
    fleet.create(0, "x", 1).expiry = 24 * HOUR;
    fleet.run(10, 0);
    assert_eq!(change(&mut fleet, 720, 10), 720);
}
