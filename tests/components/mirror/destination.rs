//! Destinations that are deleted or replaced, lost messages, or hold foreign ones.

use super::*;

#[test]
fn a_lost_tail_is_sent_again_under_a_new_epoch() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.down.core.log("orders", "events", 0).unwrap().lose_tail(30);
    w.cut(false, true);
    w.until("noticed", |w| w.feed(0).epoch == 1);
    assert_eq!(w.feed(0).counters.messages, 100, "what was shown never falls");
    w.until("again", |w| copied(w, 0, 100));
    w.assert_equal(1);
    assert_eq!((w.feed(0).counters.resets, w.feed(0).counters.messages), (1, 100));
    // The same while stopped.
    w.run(2 * SECOND);
    w.kill();
    w.down.core.log("orders", "events", 0).unwrap().lose_tail(20);
    w.write(true, 0, 100, 10);
    w.start(1);
    w.until("again", |w| w.feed(0).epoch == 2 && copied(w, 0, 110));
    w.assert_equal(1);
    assert_eq!(w.feed(0).counters.messages, 110);
}

#[test]
fn a_destination_that_is_starting_is_not_taken_for_empty() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    let until = 1_700_000_000_000_000 + (w.now + 20_000) * 1000;
    w.down.core.starting_until(until);
    w.cut(false, true);
    w.write(true, 0, 100, 10);
    w.until("copied", |w| copied(w, 0, 110));
    w.assert_equal(1);
    assert_eq!(w.feed(0).epoch, 0);
}

#[test]
fn a_nonempty_destination_without_state_needs_a_word() {
    let mut w = world(1);
    w.write(false, 0, 5000, 1000);
    w.write(true, 0, 0, 10);
    w.start(1);
    w.until("stopped", |w| w.feed(0).condition.reason == "nonempty_destination");
    w.run(3 * SECOND);
    assert_eq!((w.feed(0).lag_messages, w.feed(0).upstream_end), (10, 10));
    let append = MirrorPlan { on_nonempty_destination: OnNonemptyDestination::Append, ..plan() };
    let mut w = world_with(append, 1);
    w.write(false, 0, 5000, 1000);
    w.write(true, 0, 0, 10);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 10));
    let feed = w.feed(0);
    assert_eq!((feed.delta, feed.lag_messages, feed.upstream_end), (1000, 0, 10));
    w.run(120 * SECOND);
    assert_eq!(w.feed(0).lag_messages, 0);
    w.kill();
    w.write(true, 0, 10, 10);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 20));
    assert_eq!(w.read(false, 0).len(), 1020);
}

#[test]
fn a_wiped_destination_stops_or_is_refilled() {
    for policy in [OnDestinationLost::Fail, OnDestinationLost::Refill] {
        let mut w = world_with(MirrorPlan { on_destination_lost: policy, ..plan() }, 1);
        copy(&mut w, 100);
        w.kill();
        w.down.core.forget_topic("orders", "events");
        w.run(SECOND);
        w.create(false, "orders", "events", 1);
        w.start(1);
        if policy == OnDestinationLost::Fail {
            w.until("stopped", |w| w.feed(0).condition.reason == "destination_lost");
            assert!(w.read(false, 0).is_empty());
        } else {
            w.until("refilled", |w| w.feed(0).epoch == 1 && copied(w, 0, 100));
            w.assert_equal(1);
        }
    }
}

#[test]
fn a_destination_deleted_while_running_is_refilled_on_request() {
    let refill = MirrorPlan { on_destination_lost: OnDestinationLost::Refill, ..plan() };
    let mut w = world_with(refill, 1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.down.core.forget_topic("orders", "events");
    w.write(true, 0, 100, 1);
    w.until("asked for it", |w| !w.to_control.is_empty());
    let created = w.create(false, "orders", "events", 1);
    let feed = crate::batch::FeedId(0);
    w.tell(Input::DestinationReady { feed, result: Ok(created) });
    w.until("refilled", |w| copied(w, 0, 101) && w.feed(0).epoch == 1);
    w.assert_equal(1);
}

#[test]
fn a_feed_lets_go_of_its_destination_and_goes_on_where_it_stood() {
    let mut w = world(2);
    (0..2).for_each(|partition| w.write(true, partition, 0, 100));
    w.start(2);
    w.until("copied", |w| copied(w, 0, 100) && copied(w, 1, 100));
    // With a send on its way that is appended after the connection is gone.
    let late = Fault::LateAppend { after: Duration::from_millis(500) };
    w.down.core.faults().set(late, Scope::sends().partition(1), Times::Next(1));
    (0..2).for_each(|partition| w.write(true, partition, 100, 10));
    w.run(Duration::from_millis(60));
    let feeds: Vec<_> = w.feeds().iter().map(|feed| feed.id).collect();
    for feed in feeds {
        w.tell(Input::ReleaseDestination { feed });
    }
    w.until("answers", |w| {
        let released = |m: &&ShardMessage| matches!(m, ShardMessage::DestinationReleased { .. });
        w.to_control.iter().filter(released).count() == 2
    });
    w.until("copied", |w| copied(w, 0, 110) && copied(w, 1, 110));
    w.assert_equal(2);
}

#[test]
fn a_longer_destination_is_never_taken_for_a_lost_upstream_tail() {
    for extra in [1, 20] {
        let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(restart, 1);
        copy(&mut w, 100);
        w.kill();
        w.foreign = true;
        w.write(false, 0, 900, extra);
        w.start(1);
        w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
        assert_eq!(w.feed(0).condition.reason, "diverged");
        assert_eq!(w.read(false, 0).len() as u64, 100 + extra);
    }
}

#[test]
fn a_destination_topic_that_is_away_for_a_moment_is_not_lost() {
    for policy in [OnDestinationLost::Fail, OnDestinationLost::Refill] {
        let mut w = world_with(MirrorPlan { on_destination_lost: policy, ..plan() }, 1);
        w.write(true, 0, 0, 100);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 100));
        let topic = w.down.core.take_topic("orders", "events").unwrap();
        w.cut(false, true);
        w.run(SECOND);
        w.down.core.put_topic("orders", "events", topic);
        w.write(true, 0, 100, 10);
        w.until("copied", |w| copied(w, 0, 110));
        w.assert_equal(1);
        assert_eq!(w.feed(0).epoch, 0);
    }
}

#[test]
fn a_destination_replaced_while_running_is_lost_and_not_diverged() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.down.core.forget_topic("orders", "events");
    w.create(false, "orders", "events", 1);
    w.foreign = true;
    w.write(true, 0, 100, 5);
    w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "destination_lost");
}

#[test]
fn a_restart_papers_over_no_foreign_message() {
    for elsewhere in [Some(3), Some(103), Some(900), None] {
        let again = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(again, 1);
        copy(&mut w, 100);
        w.kill();
        w.foreign = true;
        w.write(false, 0, 900, 1);
        w.write(true, 0, 100, 5);
        if let Some(from) = elsewhere {
            w.up.core.faults().set(Fault::WrongRange { from }, Scope::polls(), Times::Next(1));
        } else {
            w.up.core.log("orders", "events", 0).unwrap().retain_from(100);
        }
        w.start(1);
        w.run(30 * SECOND);
        let seen = (w.feed(0).condition.reason, w.read(false, 0).len());
        assert_eq!(seen, ("diverged", 101), "{elsewhere:?}");
    }
}
