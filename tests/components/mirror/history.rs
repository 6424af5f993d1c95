//! An upstream log that was replaced, or only appears to be.

use super::*;

#[test]
fn an_upstream_that_is_starting_is_not_taken_for_another_history() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    let until = 1_700_000_000_000_000 + (w.now + 30_000) * 1000;
    w.up.core.starting_until(until);
    w.cut(true, true);
    w.run(10 * SECOND);
    assert_eq!(w.feed(0).condition.reason, "waiting_upstream");
    w.write(true, 0, 100, 10);
    w.until("copied", |w| copied(w, 0, 110));
    w.assert_equal(1);
}

#[test]
fn an_upstream_that_lost_its_tail_stops_or_restarts_by_policy() {
    for policy in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        let mut w = world_with(MirrorPlan { on_history_changed: policy, ..plan() }, 1);
        w.write(true, 0, 0, 100);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 100));
        w.up.core.log("orders", "events", 0).unwrap().lose_tail(40);
        w.cut(true, true);
        w.run(50 * SECOND);
        assert_eq!(w.feed(0).condition.reason, "waiting_upstream", "grace");
        if policy == OnHistoryChanged::Fail {
            w.until("stopped", |w| w.feed(0).condition.reason == "history_changed");
            says_what_upstream_lost(&w);
        } else {
            w.until("restarted", |w| w.feed(0).epoch == 1 && copied(w, 0, 60));
            w.run(SECOND);
            let down = w.read(false, 0);
            assert_eq!(down.len(), 160, "the old history stays, the new one follows");
            assert_eq!(w.feed(0).delta, 100);
        }
    }
}

#[test]
fn a_reset_log_that_grew_past_the_old_end_is_noticed() {
    let mut w = world(1);
    copy(&mut w, 100);
    w.up.core.log("orders", "events", 0).unwrap().clear();
    w.write(true, 0, 5000, 150);
    w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "history_changed");
    says_what_upstream_lost(&w);
    assert_eq!(w.read(false, 0).len(), 100, "nothing of the new history was copied");
}

/// The topic is the same: it is not called another one, and no advice alone makes duplicates.
#[track_caller]
fn says_what_upstream_lost(w: &World) {
    let condition = w.feed(0).condition;
    assert!(condition.detail.contains("is still the one created at"), "{condition:?}");
    assert!(
        AdviceTemplate::from(&condition.advice).to_string().contains("tidegate state rebuild"),
        "{condition:?}"
    );
}

#[test]
fn another_log_in_place_of_a_stopped_one_is_upstreams_change_not_the_destinations() {
    for policy in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        let mut w = world_with(MirrorPlan { on_history_changed: policy, ..plan() }, 1);
        copy(&mut w, 100);
        w.kill();
        w.up.core.log("orders", "events", 0).unwrap().clear();
        w.write(true, 0, 5000, 150);
        w.start(1);
        if policy == OnHistoryChanged::Fail {
            w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
            assert_eq!(w.feed(0).condition.reason, "history_changed");
            says_what_upstream_lost(&w);
            assert_eq!(w.read(false, 0).len(), 100, "nothing of the new history was copied");
        } else {
            w.until("restarted", |w| w.feed(0).epoch == 1 && copied(w, 0, 150));
            assert_eq!((w.read(false, 0).len(), w.feed(0).delta), (250, 100));
        }
    }
}

#[test]
fn a_lost_tail_of_the_old_copy_is_counted_before_a_recreated_topic_is_copied() {
    for (killed, lost) in [(false, 0), (false, 7), (true, 0), (true, 7)] {
        let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(restart, 1);
        copy(&mut w, 100);
        meanwhile(&mut w, killed, |w| {
            w.up.core.forget_topic("orders", "events");
            w.create(true, "orders", "events", 1);
            w.write(true, 0, 7000, 10);
            w.down.core.log("orders", "events", 0).unwrap().lose_tail(lost);
            w.cut(false, true);
        });
        w.until("restarted", |w| w.feed(0).epoch > 0 && w.feed(0).position == 10);
        let seen = (w.feed(0).counters.gap_messages, w.read(false, 0).len() as u64);
        assert_eq!(seen, (lost, 110 - lost), "killed: {killed}");
    }
}

#[test]
fn a_recreated_upstream_topic_is_another_history() {
    for more in [10, 100, 500] {
        let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(restart, 1);
        copy(&mut w, 100);
        w.up.core.forget_topic("orders", "events");
        w.run(3 * SECOND);
        assert_eq!(w.feed(0).condition.reason, "waiting_upstream");
        w.create(true, "orders", "events", 1);
        w.write(true, 0, 7000, more);
        w.until("restarted", |w| w.feed(0).epoch == 1 && copied(w, 0, more));
        let down = w.read(false, 0);
        assert_eq!(down.len() as u64, 100 + more);
        assert_eq!(down[100].1, "message 7000");
        assert_eq!(w.feed(0).lag_messages, 0);
    }
}

#[test]
fn a_known_backlog_that_a_purge_takes_is_a_gap_even_if_the_refill_is_longer() {
    let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
    let mut w = world_with(restart, 1);
    copy(&mut w, 100);
    w.cut(false, false);
    w.run(10 * SECOND);
    w.write(true, 0, 100, 50);
    w.until("the lag", |w| w.feed(0).lag_messages == 50);
    w.run(SECOND);
    w.up.core.log("orders", "events", 0).unwrap().clear();
    w.write(true, 0, 5000, 200);
    w.run(10 * SECOND);
    w.cut(false, true);
    w.until("restarted", |w| w.feed(0).epoch == 1 && copied(w, 0, 200));
    assert_eq!((w.feed(0).counters.gap_messages, w.read(false, 0).len()), (50, 300));
}

#[test]
fn the_first_messages_of_a_partition_are_not_sent_if_another_topic_has_taken_its_name() {
    for millis in (0..400).step_by(37) {
        let mut w = world(1);
        w.start(1);
        w.run(Duration::from_millis(100 + millis));
        w.up.core.forget_topic("orders", "events");
        w.create(true, "orders", "events", 1);
        w.write(true, 0, 7000, 10);
        w.until("stopped", |w| w.feed(0).condition.reason == "history_changed");
        let seen = (w.read(false, 0).len(), w.feed(0).counters.gap_messages);
        assert_eq!(seen, (0, 0), "after {millis} ms");
    }
}

#[test]
fn the_copy_of_a_log_whose_messages_have_all_expired_begins_at_once() {
    let mut w = world(1);
    w.write(true, 0, 0, 3000);
    w.up.core.log("orders", "events", 0).unwrap().retain_from(3000);
    w.start(1);
    w.run(2 * SECOND);
    let feed = w.feed(0);
    assert_eq!(
        (feed.condition.status, feed.position, feed.lag_messages),
        (Status::Running, 3000, 0)
    );
}
