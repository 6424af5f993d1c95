//! The mirror's decisions on virtual time, against two broker cores with named faults.
//!
//! Every test ends in the same oracle: both sides hold the same messages in the same order, or
//! the feed stopped with the reason that the documents promise.

mod crowd;
mod destination;
mod fairness;
mod frame_limit;
mod gaps;
mod history;
mod holes;
mod idle;
mod merge;
mod nodes;
mod outages;
mod pace;
mod random;
mod reserve;
mod retention;
mod saves;
mod secrets;
pub mod setup;
mod world;

use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::config::*;
use crate::loopback::{Fault, Scope, Times};
use crate::shard::event::Input;
use crate::shard::message::ShardMessage;
use crate::statefile::store::SaveError;
use crate::status::Status;
use crate::status::template::AdviceTemplate;
use setup::*;
use world::World;

#[test]
fn a_backlog_and_what_follows_are_copied_in_order() {
    let mut w = world(3);
    for partition in 0..3 {
        for batch in 0..20 {
            w.write(true, partition, batch * 50, 50);
        }
    }
    w.start(3);
    w.until("copied", |w| (0..3).all(|p| copied(w, p, 1000)));
    for n in 1000..1040 {
        w.write(true, 1, n, 1);
        w.run(Duration::from_millis(30));
    }
    w.until("followed", |w| copied(w, 1, 1040));
    w.assert_equal(3);
    let feed = w.feed(1);
    assert_eq!((feed.condition.status, feed.lag_messages, feed.delta), (Status::Running, 0, 0));
    assert_eq!(feed.counters.messages, 1040);
    assert_eq!(feed.counters.errors, 0, "{}", feed.last_error);
}

#[test]
fn a_kill_at_any_moment_loses_and_repeats_nothing() {
    for at in 0..120 {
        let mut w = world(2);
        for partition in 0..2 {
            (0..30).for_each(|batch| w.write(true, partition, batch * 40, 40));
        }
        w.start(2);
        w.run(Duration::from_millis(at));
        w.kill();
        w.write(true, 0, 1200, 3);
        w.start(2);
        w.until("copied", |w| copied(w, 0, 1203) && copied(w, 1, 1200));
        w.assert_equal(2);
    }
}

#[test]
fn an_orderly_stop_is_clean_and_resends_nothing() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    for round in 0..3 {
        w.drain();
        w.until("drained", |w| w.is_drained());
        let saved = w.saved().unwrap();
        assert!(saved.feeds[0].clean_stop, "round {round}");
        assert_eq!(saved.feeds[0].position, 100);
        w.to_control.clear();
        w.kill();
        w.start(1);
        let started = w.now;
        w.until("running", |w| w.feed(0).condition.status == Status::Running);
        assert!(w.now - started < 1000, "a clean start does not settle: {} ms", w.now - started);
        w.run(30 * SECOND);
    }
    w.write(true, 0, 100, 1);
    w.until("one more", |w| copied(w, 0, 101));
    w.assert_equal(1);
    assert_eq!(w.read(false, 0).len(), 101);
}

#[test]
fn a_lost_reply_is_looked_up_not_resent() {
    for fault in [Fault::DropReply, Fault::DropRequest, Fault::EmptyConfirmation] {
        let mut w = world(1);
        w.start(1);
        w.until("running", |w| w.feed(0).condition.status == Status::Running);
        w.down.core.faults().set(fault, Scope::sends(), Times::Next(2));
        (0..10).for_each(|batch| w.write(true, 0, batch * 10, 10));
        w.until("copied", |w| copied(w, 0, 100));
        w.assert_equal(1);
    }
}

#[test]
fn codes_57_and_58_neither_lose_nor_repeat() {
    for (code, applied) in [(57, true), (57, false), (58, false)] {
        let mut w = world(2);
        w.start(2);
        w.down.core.faults().set(Fault::Reject { code, applied }, Scope::sends(), Times::Next(7));
        for partition in 0..2 {
            (0..10).for_each(|batch| w.write(true, partition, batch * 10, 10));
        }
        w.until("copied", |w| copied(w, 0, 100) && copied(w, 1, 100));
        w.assert_equal(2);
        assert!(w.feed(0).counters.errors + w.feed(1).counters.errors > 0);
    }
}

#[test]
fn a_late_append_within_settle_is_waited_for() {
    let mut w = world(1);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    let late = Fault::LateAppend { after: Duration::from_millis(1500) };
    w.down.core.faults().set(late, Scope::sends(), Times::Next(3));
    (0..10).for_each(|batch| w.write(true, 0, batch * 10, 10));
    w.until("copied", |w| copied(w, 0, 100));
    w.assert_equal(1);
}

#[test]
fn a_late_append_beyond_settle_is_detected() {
    let mut w = world(1);
    w.write(true, 0, 0, 10);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 10));
    let late = Fault::LateAppend { after: Duration::from_millis(3500) };
    w.down.core.faults().set(late, Scope::sends(), Times::Next(1));
    w.write(true, 0, 10, 10);
    w.run(8 * SECOND);
    w.foreign = true;
    w.write(true, 0, 20, 10);
    w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "diverged");
}

#[test]
fn a_foreign_writer_is_reported_as_diverged() {
    let mut w = world(2);
    w.write(true, 0, 0, 10);
    w.start(2);
    w.until("copied", |w| copied(w, 0, 10));
    w.foreign = true;
    w.write(false, 0, 900, 1);
    w.write(true, 0, 10, 5);
    w.write(true, 1, 0, 5);
    w.until("stopped", |w| w.feed(0).condition.reason == "diverged");
    w.until("the other goes on", |w| copied(w, 1, 5));
    // While stopped in order, too.
    let mut w = world(1);
    w.write(true, 0, 0, 10);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 10));
    w.drain();
    w.until("drained", |w| w.is_drained());
    w.kill();
    w.write(false, 0, 900, 1);
    w.start(1);
    w.until("stopped", |w| w.feed(0).condition.reason == "diverged");
}

#[test]
fn a_wrong_range_is_never_accepted() {
    for from in [0, 40, 150] {
        let mut w = world(1);
        w.write(true, 0, 0, 100);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 100));
        w.up.core.faults().set(Fault::WrongRange { from }, Scope::polls(), Times::Next(3));
        w.write(true, 0, 100, 100);
        w.until("copied", |w| copied(w, 0, 200));
        w.assert_equal(1);
        assert_eq!(w.feed(0).counters.gaps, 0);
    }
}

#[test]
fn a_poisoned_record_stops_its_partition_behind_the_good_ones() {
    let mut w = world(2);
    w.up.core.faults().set(
        Fault::CorruptRecord { offset: 57 },
        Scope::polls().partition(0),
        Times::UntilCleared,
    );
    for partition in 0..2 {
        (0..10).for_each(|batch| w.write(true, partition, batch * 10, 10));
    }
    w.start(2);
    w.until("stopped", |w| w.feed(0).condition.reason == "bad_record");
    w.until("the other goes on", |w| copied(w, 1, 100));
    assert!(w.feed(0).condition.detail.contains("57"), "{}", w.feed(0).condition.detail);
    assert_eq!(w.read(false, 0).len(), 57, "what precedes it is copied");
}

#[test]
fn damage_on_the_way_is_read_again() {
    let mut w = world(1);
    (0..10).for_each(|batch| w.write(true, 0, batch * 10, 10));
    w.up.core.faults().set(Fault::CorruptRecord { offset: 57 }, Scope::polls(), Times::Next(1));
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.assert_equal(1);
}

#[test]
fn latest_and_numbered_starts_are_durable_before_the_first_send() {
    for (initial, start) in [(InitialOffset::Latest, 100), (InitialOffset::At(40), 40)] {
        let mut w = world_with(MirrorPlan { initial_offset: initial, ..plan() }, 1);
        w.write(true, 0, 0, 100);
        w.start(1);
        w.until("saved", |w| w.saved().is_some());
        assert_eq!(w.saved().unwrap().feeds[0].position, start);
        assert!(w.read(false, 0).is_empty());
        w.kill();
        w.write(true, 0, 100, 10);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 110));
        assert_eq!(w.read(false, 0)[0].1, format!("message {start}"));
    }
}

/// An empty reply reports the same offset for a log with one message as for one with none.
#[test]
fn latest_starts_after_a_single_message() {
    let mut w = world_with(MirrorPlan { initial_offset: InitialOffset::Latest, ..plan() }, 1);
    w.write(true, 0, 0, 1);
    w.start(1);
    w.until("saved", |w| w.saved().is_some());
    assert_eq!(w.saved().unwrap().feeds[0].position, 1);
    w.write(true, 0, 1, 2);
    w.until("copied", |w| copied(w, 0, 3));
    assert_eq!(w.read(false, 0), [(0, "message 1".to_owned()), (1, "message 2".to_owned())]);
}

#[test]
fn a_late_partition_starts_at_its_first_message() {
    let mut w = world_with(MirrorPlan { initial_offset: InitialOffset::Latest, ..plan() }, 1);
    w.write(true, 0, 0, 100);
    w.start_with(1, true);
    w.until("copied", |w| copied(w, 0, 100));
    w.assert_equal(1);
}

#[test]
fn either_side_down_at_start_or_for_long_is_survived() {
    for upstream in [true, false] {
        let mut w = world(1);
        w.write(true, 0, 0, 100);
        w.cut(upstream, false);
        w.start(1);
        w.run(90 * SECOND);
        assert_eq!(w.feed(0).condition.status, Status::Degraded);
        w.cut(upstream, true);
        let back = w.now;
        w.until("copied", |w| copied(w, 0, 100));
        assert!(w.now - back < 65_000, "within the longest back-off: {} ms", w.now - back);
        w.write(true, 0, 100, 100);
        w.cut(upstream, false);
        w.run(90 * SECOND);
        w.cut(upstream, true);
        w.until("copied", |w| copied(w, 0, 200));
        w.assert_equal(1);
    }
}

#[test]
fn a_lag_is_unknown_until_upstream_says_where_it_ends() {
    let mut w = world(1);
    copy(&mut w, 100);
    w.kill();
    w.write(true, 0, 100, 50);
    w.cut(true, false);
    w.start(1);
    w.run(10 * SECOND);
    assert!(!w.feed(0).knows_end, "150 messages are there, and nobody said so");
    w.cut(true, true);
    w.until("copied", |w| copied(w, 0, 150));
    assert_eq!((w.feed(0).knows_end, w.feed(0).upstream_end), (true, 150));
}

#[test]
fn lag_grows_while_the_destination_is_away_and_after_a_stop() {
    let mut w = world(2);
    (0..2).for_each(|partition| w.write(true, partition, 0, 100));
    w.start(2);
    w.until("copied", |w| copied(w, 0, 100) && copied(w, 1, 100));
    w.cut(false, false);
    w.write(true, 0, 100, 30);
    w.write(true, 1, 100, 1);
    w.until("lag", |w| w.feed(0).lag_messages == 30 && w.feed(1).lag_messages == 1);
    w.cut(false, true);
    w.until("copied", |w| copied(w, 0, 130) && copied(w, 1, 101));
    assert_eq!((w.feed(0).lag_messages, w.feed(1).lag_messages), (0, 0));
    // Stopped for good: what is not copied is still lag.
    w.foreign = true;
    w.write(false, 0, 9000, 1);
    w.write(true, 0, 130, 5);
    w.until("stopped", |w| w.feed(0).condition.reason == "diverged");
    w.write(true, 0, 135, 5);
    w.until("lag", |w| w.feed(0).lag_messages == 10);
}

#[test]
fn balanced_feeds_need_no_partition_of_their_own_at_the_destination() {
    let mut w = World::new(MirrorPlan { partitions: Partitions::Balanced, ..plan() });
    w.create(true, "orders", "events", 3);
    w.create(false, "orders", "events", 1);
    (0..3).for_each(|partition| w.write(true, partition, 0, 50));
    w.start(3);
    w.until("copied", |w| (0..3).all(|partition| copied(w, partition, 50)));
    w.run(2 * SECOND);
    w.kill();
    (0..3).for_each(|partition| w.write(true, partition, 50, 10));
    w.start(3);
    w.until("copied", |w| (0..3).all(|partition| copied(w, partition, 60)));
    assert_eq!(w.read(false, 0).len(), 180);
}

#[test]
fn large_messages_pass_one_at_a_time() {
    let mut w = world(2);
    w.write_sized(true, 0, &[100, 3 << 20, 40 << 20, 45 << 20, 10, 50 << 20, 7]);
    w.write_sized(true, 1, &[40 << 20, 1]);
    w.grant_large_slot = true;
    w.start(2);
    w.until("copied", |w| copied(w, 0, 7) && copied(w, 1, 2));
    w.assert_equal(2);
    w.kill();
    w.write_sized(true, 0, &[45 << 20]);
    w.start(2);
    w.until("copied", |w| copied(w, 0, 8));
    w.assert_equal(2);
}

#[test]
fn a_large_message_to_compare_takes_the_slot_while_it_is_the_last_one_and_no_longer() {
    let mut w = world(1);
    w.grant_large_slot = true;
    let resume = |w: &mut World, messages: u64| {
        w.until("copied", |w| copied(w, 0, messages));
        w.run(2 * SECOND);
        let before = w.wishes;
        w.cut(false, true);
        w.run(20 * SECOND);
        assert_eq!(w.feed(0).condition.status, Status::Running);
        w.wishes - before
    };
    w.write_sized(true, 0, &[100, 3 << 20]);
    w.start(1);
    assert_eq!(resume(&mut w, 2), 1, "it fits nowhere else");
    w.write(true, 0, 2, 20);
    assert_eq!(resume(&mut w, 22), 0, "twenty small ones stand behind it");
    // Seen by no last message: one of the sixteen is large.
    w.write_sized(true, 0, &[3 << 20, 5, 5]);
    assert_eq!(resume(&mut w, 25), 1);
    w.write(true, 0, 25, 20);
    assert_eq!(resume(&mut w, 45), 0);
    w.assert_equal(1);
}

#[test]
fn a_reply_that_stays_wrong_is_asked_for_ever_more_slowly() {
    let mut w = world(2);
    (0..2).for_each(|partition| w.write(true, partition, 0, 100));
    w.start(2);
    w.until("copied", |w| copied(w, 0, 100) && copied(w, 1, 100));
    let wrong = Fault::WrongRange { from: 3 };
    w.up.core.faults().set(wrong, Scope::polls().partition(0), Times::UntilCleared);
    w.write(true, 0, 100, 10);
    w.run(30 * SECOND);
    let before = w.polls(2);
    w.run(120 * SECOND);
    assert!(w.polls(2) - before < 120, "{} polls in 120 s", w.polls(2) - before);
    w.write(true, 1, 100, 10);
    w.until("the other goes on", |w| copied(w, 1, 110));
    w.up.core.faults().clear_all();
    w.until("healed", |w| copied(w, 0, 110));
    w.assert_equal(2);
}

#[test]
fn a_connection_that_others_lose_says_nothing_about_a_record() {
    let mut w = world(1);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    w.down.core.faults().set(Fault::DropRequest, Scope::sends(), Times::UntilCleared);
    w.write(true, 0, 0, 1);
    for _ in 0..8 {
        w.run(3 * SECOND);
        w.cut(false, true);
    }
    w.down.core.faults().clear_all();
    w.until("copied", |w| copied(w, 0, 1));
    w.assert_equal(1);
}

#[test]
fn a_balanced_copy_resends_what_was_not_confirmed() {
    let balanced = MirrorPlan { partitions: Partitions::Balanced, ..plan() };
    let mut w = world_with(balanced, 1);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    w.down.core.faults().set(Fault::DropRequest, Scope::sends(), Times::Next(1));
    w.write(true, 0, 0, 10);
    w.until("copied", |w| copied(w, 0, 10));
    w.down.core.faults().set(Fault::EmptyConfirmation, Scope::sends(), Times::Next(1));
    w.write(true, 0, 10, 10);
    w.until("copied", |w| copied(w, 0, 20));
    let down = w.read(false, 0);
    assert!((0..20).all(|n| down.iter().any(|(_, text)| *text == format!("message {n}"))));
    assert_eq!(down.len(), 30, "at least once: the unconfirmed ten twice");
}

#[test]
fn many_failures_in_a_row_are_degraded_until_the_position_moves() {
    let mut w = world(1);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    let refuse = Fault::Reject { code: 58, applied: false };
    w.down.core.faults().set(refuse, Scope::sends(), Times::UntilCleared);
    w.write(true, 0, 0, 10);
    w.run(40 * SECOND);
    assert_eq!(w.feed(0).condition.status, Status::Degraded);
    for _ in 0..100 {
        w.run(Duration::from_millis(30));
        assert_eq!(w.feed(0).condition.reason, "not_accepted");
    }
    w.down.core.faults().clear_all();
    w.until("copied", |w| copied(w, 0, 10));
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
}

#[test]
fn a_log_of_one_message_is_caught_up_with() {
    let mut w = world(1);
    w.write(true, 0, 0, 1);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 1));
    w.run(90 * SECOND);
    let feed = w.feed(0);
    assert_eq!((feed.condition.status, feed.upstream_end), (Status::Running, 1));
    assert_eq!(feed.counters.errors, 0, "{}", feed.last_error);
}

#[test]
fn a_paused_source_rests_and_goes_on_exactly_where_it_stood() {
    let mut w = world(2);
    w.write(true, 0, 0, 100);
    w.write(true, 1, 0, 100);
    let pause = |paused| Input::Pause { source: "test".into(), paused };
    w.tell(pause(true));
    w.start(2);
    w.run(5 * SECOND);
    assert!((0..2).all(|p| w.feed(p).condition.reason == "paused" && w.feed(p).position == 0));
    w.tell(pause(false));
    w.until("a copy under way", |w| copied(w, 0, 1));
    w.tell(pause(true));
    w.write(true, 0, 100, 50);
    w.until("rest", |w| (0..2).all(|p| w.feed(p).condition.reason == "paused"));
    // Both links break meanwhile: resting has nothing to lose.
    w.cut(true, true);
    w.cut(false, true);
    w.run(10 * SECOND);
    assert!(w.feed(0).position < 150);
    w.drain();
    w.until("a drain", |w| w.is_drained());
    w.kill();
    w.start(2);
    w.tell(pause(false));
    w.until("the rest", |w| copied(w, 0, 150) && copied(w, 1, 100));
    w.assert_equal(2);
}

#[test]
fn a_feed_that_stopped_begins_again_when_it_is_told_to() {
    let mut w = world(1);
    w.write(true, 0, 0, 50);
    w.start(1);
    w.until("a copy", |w| copied(w, 0, 50));
    // Somebody else writes to the destination.
    w.foreign = true;
    w.write(false, 0, 900, 1);
    w.write(true, 0, 50, 10);
    w.until("a stop", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "diverged");
    w.tell(Input::Restart { source: "test".into() });
    w.run(SECOND);
    w.until("the same finding", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "diverged", "looking again papers nothing over");
}
