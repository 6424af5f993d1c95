//! `initial_offset` as a time.

use super::fleet::{EPOCH, Fleet};
use super::*;
use crate::time::Timestamp;

/// Starts a daemon at this many microseconds after the model's start.
fn start(fleet: &mut Fleet, after: i64, control: &ControlState) {
    let start_time = Some(Timestamp((EPOCH.cast_signed() + after) * 1000));
    let options = MirrorPlan { start_time, ..MirrorPlan::example() };
    fleet.daemons.clear();
    fleet.start_with([0, 1], None, &options, (&[], control));
    fleet.run(1, 0);
}

fn three_messages() -> Fleet {
    let mut fleet = Fleet::default();
    fleet.create(0, "x", 0).messages = vec![EPOCH - 30, EPOCH - 20, EPOCH - 10];
    fleet
}

fn file(fleet: &mut Fleet) -> ControlState {
    fleet.daemons[0].machine.records().unsaved().cloned().unwrap_or_default()
}

fn offset(fleet: &mut Fleet) -> Option<u64> {
    file(fleet).starts.values().next()?.offsets.get(&0).copied()
}

#[test]
fn a_start_is_the_first_message_since_then_or_the_end() {
    for (after, expected) in [(-2 * EPOCH.cast_signed(), 0), (-30, 0), (-29, 1), (-10, 2), (-9, 3)]
    {
        let mut fleet = three_messages();
        start(&mut fleet, after, &ControlState::default());
        assert_eq!((offset(&mut fleet), fleet.daemons[0].feeds.len()), (Some(expected), 1));
    }
}

#[test]
fn a_saved_start_holds_until_the_time_is_changed() {
    let mut fleet = three_messages();
    start(&mut fleet, -20, &ControlState::default());
    let saved = file(&mut fleet);
    fleet.calls.clear();
    start(&mut fleet, -20, &saved);
    assert!(!fleet.calls.iter().any(|call| matches!(call, Request::FirstSince { .. })));
    start(&mut fleet, -10, &saved);
    assert_eq!(offset(&mut fleet), Some(2));
}

#[test]
fn a_time_to_come_is_waited_for() {
    let mut fleet = three_messages();
    start(&mut fleet, 20_000_000, &ControlState::default());
    fleet.run(10, 0);
    assert_eq!((fleet.reasons(0), fleet.content(1)), (vec!["waiting_start"], vec![]));
    fleet.topic(0, "x").messages.push(EPOCH + 11_000_000);
    fleet.run(10, 0);
    assert_eq!((offset(&mut fleet), fleet.reasons(0)), (Some(4), vec![]));
}

#[test]
fn a_server_that_answers_no_message_yet_fixes_no_start() {
    let mut fleet = three_messages();
    fleet.fault =
        Some(|it| matches!(it, Request::FirstSince { .. }).then_some(Ok(Reply::Offset(None))));
    start(&mut fleet, -20, &ControlState::default());
    assert_eq!((offset(&mut fleet), fleet.reasons(0)), (None, vec!["waiting_upstream"]));
    fleet.fault = None;
    fleet.run(5, 0);
    assert_eq!(offset(&mut fleet), Some(1));
}

#[test]
fn a_topic_that_is_created_later_starts_at_its_first_message() {
    let mut fleet = Fleet::default();
    start(&mut fleet, 600_000_000, &ControlState::default());
    fleet.create(0, "x", 3);
    fleet.run(5, 0);
    assert_eq!((offset(&mut fleet), fleet.content(1)), (Some(0), vec![("x", 3)]));
}
