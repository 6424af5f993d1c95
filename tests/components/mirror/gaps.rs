//! Messages that retention removed before they were copied become one gap record.

use super::*;

#[test]
fn retention_past_the_position_is_a_gap_recorded_once() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.drain();
    w.until("drained", |w| w.is_drained());
    w.kill();
    w.write(true, 0, 100, 200);
    w.write(true, 0, 300, 200);
    w.up.core.log("orders", "events", 0).unwrap().retain_from(300);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 500));
    let feed = w.feed(0);
    assert_eq!(feed.gaps.len(), 1);
    assert_eq!((feed.gaps[0].first, feed.gaps[0].last), (100, 299));
    assert_eq!((feed.counters.gaps, feed.counters.gap_messages), (1, 200));
    assert_eq!(feed.delta, -200);
    let down = w.read(false, 0);
    assert_eq!((down.len(), down[100].1.as_str()), (300, "message 300"));
    // The gap is behind us: a kill changes nothing.
    w.run(2 * SECOND);
    w.kill();
    w.write(true, 0, 500, 5);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 505));
    assert_eq!(w.read(false, 0).len(), 305);
    assert_eq!(w.feed(0).gaps.len(), 1);
}

#[test]
fn retention_with_policy_fail_stops_that_partition_only() {
    let fail = MirrorPlan { on_offset_expired: OnOffsetExpired::Fail, ..plan() };
    let mut w = world_with(fail, 2);
    for partition in 0..2 {
        w.write(true, partition, 0, 100);
    }
    w.start(2);
    w.until("copied", |w| copied(w, 0, 100) && copied(w, 1, 100));
    w.cut(true, false);
    w.write(true, 0, 100, 200);
    w.write(true, 0, 300, 10);
    w.write(true, 1, 100, 10);
    w.up.core.log("orders", "events", 0).unwrap().retain_from(300);
    w.cut(true, true);
    w.until("stopped", |w| w.feed(0).condition.reason == "offset_expired");
    w.until("the other goes on", |w| copied(w, 1, 110));
    assert_eq!(w.read(false, 0).len(), 100);
}

#[test]
fn a_gap_while_the_queue_is_full_keeps_order_and_survives_a_kill() {
    for at in (0..400).step_by(7) {
        let mut w = world(1);
        w.write(true, 0, 0, 100);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 100));
        w.cut(true, false);
        w.write(true, 0, 100, 200);
        w.write(true, 0, 300, 10);
        w.up.core.log("orders", "events", 0).unwrap().retain_from(300);
        w.cut(true, true);
        w.run(Duration::from_millis(1200 + at));
        w.kill();
        w.start(1);
        w.until("copied", |w| copied(w, 0, 310));
        assert_eq!(w.read(false, 0).len(), 110, "killed at {at}");
        assert_eq!(w.feed(0).counters.gap_messages, 200);
    }
}

#[test]
fn a_gap_before_large_messages_is_crossed() {
    let mut w = world(2);
    w.grant_large_slot = true;
    w.write_sized(true, 0, &[2 << 20; 8]);
    w.start(2);
    w.until("copied", |w| copied(w, 0, 8));
    w.cut(true, false);
    w.write_sized(true, 0, &[2 << 20; 8]);
    w.up.core.log("orders", "events", 0).unwrap().retain_from(12);
    w.write(true, 1, 0, 10);
    w.cut(true, true);
    w.until("crossed", |w| copied(w, 0, 16) && copied(w, 1, 10));
    assert_eq!(w.feed(0).counters.gap_messages, 4);
    assert_eq!(w.read(false, 0).len(), 12);
}

#[test]
fn the_backlog_of_a_deleted_topic_is_a_gap_and_no_lag_any_more() {
    let mut w = world(1);
    copy(&mut w, 30);
    w.cut(false, false);
    w.write(true, 0, 30, 20);
    w.until("the lag", |w| w.feed(0).lag_messages == 20);
    assert!(w.up.core.forget_topic("orders", "events"));
    w.cut(false, true);
    w.until("the gap", |w| w.feed(0).counters.gaps == 1);
    for _ in 0..2 {
        w.run(200 * SECOND);
        let feed = w.feed(0);
        let gaps: Vec<_> = feed.gaps.iter().map(|gap| (gap.first, gap.last)).collect();
        assert_eq!((gaps, feed.counters.gap_messages, feed.lag_messages), (vec![(30, 49)], 20, 0));
        w.kill();
        w.start(1);
    }
}

#[test]
fn a_deleted_backlog_is_withdrawn_only_if_its_messages_return() {
    for (is_emptied, lost) in [(false, 0), (true, 20)] {
        let mut w = world(1);
        copy(&mut w, 30);
        w.cut(false, false);
        w.write(true, 0, 30, 20);
        w.until("the lag", |w| w.feed(0).lag_messages == 20);
        let topic = w.up.core.take_topic("orders", "events").unwrap();
        w.cut(false, true);
        w.until("the gap", |w| w.feed(0).counters.gaps == 1);
        assert!(w.up.core.put_topic("orders", "events", topic));
        if is_emptied {
            w.up.core.log("orders", "events", 0).unwrap().clear();
        }
        w.run(200 * SECOND);
        assert_eq!(w.feed(0).counters.gap_messages, lost);
        assert_eq!(w.read(false, 0).len() as u64, 50 - lost);
    }
}

#[test]
fn a_gap_of_an_earlier_history_does_not_hide_one_at_the_same_offsets() {
    let lose_200 = |w: &mut World, first: u64| {
        w.cut(true, false);
        w.write(true, 0, first + 100, 200);
        w.write(true, 0, first + 300, 10);
        w.up.core.log("orders", "events", 0).unwrap().retain_from(300);
        w.cut(true, true);
        w.until("copied", |w| copied(w, 0, 310));
    };
    for is_recreated in [false, true] {
        let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(restart, 1);
        copy(&mut w, 100);
        lose_200(&mut w, 0);
        if is_recreated {
            w.up.core.forget_topic("orders", "events");
            w.run(3 * SECOND);
            w.create(true, "orders", "events", 1);
        } else {
            w.up.core.log("orders", "events", 0).unwrap().clear();
            w.cut(true, true);
        }
        w.write(true, 0, 7000, 100);
        w.until("restarted", |w| w.feed(0).epoch == 1 && copied(w, 0, 100));
        w.run(2 * SECOND);
        w.kill();
        w.start(1);
        w.run(10 * SECOND);
        lose_200(&mut w, 7000);
        assert_eq!(w.feed(0).counters.gap_messages, 400, "recreated: {is_recreated}");
    }
}

#[test]
fn a_topic_that_is_recreated_at_once_leaves_its_backlog_as_a_gap_and_nothing_else() {
    for on_history_changed in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        for (backlog, new) in [(20, 3), (20, 100), (0, 100)] {
            let mut w = world_with(MirrorPlan { on_history_changed, ..plan() }, 1);
            copy(&mut w, 30);
            if backlog > 0 {
                w.cut(false, false);
                w.write(true, 0, 30, 20);
                w.until("the lag", |w| w.feed(0).lag_messages == 20);
            }
            assert!(w.up.core.forget_topic("orders", "events"));
            w.create(true, "orders", "events", 1);
            w.write(true, 0, 7000, new);
            if backlog > 0 {
                w.cut(false, true);
            }
            w.run(200 * SECOND);
            let feed = w.feed(0);
            let gaps: Vec<_> = feed.gaps.iter().map(|gap| (gap.first, gap.last)).collect();
            let expected = Vec::from_iter((backlog > 0).then_some((30, 49)));
            assert_eq!((gaps, feed.counters.gap_messages), (expected, backlog), "{new} new");
        }
    }
}

#[test]
fn a_purged_backlog_is_counted_without_a_record_that_covers_the_new_history() {
    for (backlog, new) in [(20, 3), (20, 40), (0, 3), (0, 100)] {
        let restart = MirrorPlan { on_history_changed: OnHistoryChanged::Restart, ..plan() };
        let mut w = world_with(restart, 1);
        copy(&mut w, 30);
        w.cut(false, false);
        if backlog > 0 {
            w.write(true, 0, 30, backlog);
            w.until("the lag", |w| w.feed(0).lag_messages == backlog);
        }
        w.up.core.log("orders", "events", 0).unwrap().clear();
        w.write(true, 0, 7000, new);
        w.run(10 * SECOND);
        w.cut(false, true);
        w.run(300 * SECOND);
        let feed = w.feed(0);
        assert_eq!((feed.counters.gap_messages, feed.gaps.len()), (backlog, 0), "{new} new");
        assert_eq!(w.read(false, 0).len() as u64, 30 + new);
    }
}

#[test]
fn the_advice_for_a_deleted_topic_does_not_doubt_its_name() {
    let mut w = world(1);
    copy(&mut w, 30);
    w.kill();
    assert!(w.up.core.forget_topic("orders", "events"));
    w.start(1);
    w.until("missing", |w| w.feed(0).condition.reason == "waiting_upstream");
    let advice = AdviceTemplate::from(&w.feed(0).condition.advice).to_string();
    assert!(advice.contains("was deleted") && !advice.contains("name is wrong"), "{advice}");
}
