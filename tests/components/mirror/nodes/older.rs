//! Nodes that lag or still show a deleted topic must not affect the copy.

use crate::loopback::catalog::Topic;

use super::*;

/// A short upstream log may be lag. If it outlasts the grace period, it is reported with advice.
fn assert_is_told_in_time(w: &mut World) {
    w.run(50 * SECOND);
    assert_eq!(w.feed(0).condition.reason, "waiting_upstream", "{:?}", w.feed(0).condition);
    // Tries are up to a minute apart by then.
    w.until("told", |w| w.feed(0).condition.reason == "upstream_behind");
    for pause in [1, 50, 200] {
        w.run(pause * SECOND);
        let condition = w.feed(0).condition;
        assert_eq!(condition.reason, "upstream_behind", "{condition:?}");
        assert_eq!(condition.status, Status::Degraded);
        assert!(
            AdviceTemplate::from(&condition.advice).to_string().contains("state reset"),
            "{condition:?}"
        );
    }
}

#[test]
fn a_purge_of_an_upstream_of_several_nodes_is_told_with_advice() {
    for policy in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        for restarted in [true, false] {
            let mut w = upstream_of_two(MirrorPlan { on_history_changed: policy, ..plan_to(&[0]) });
            copy(&mut w, 100);
            meanwhile(&mut w, restarted, |w| w.up.core.log("orders", "events", 0).unwrap().clear());
            // A new message would settle the question, because lag cannot explain it.
            assert_is_told_in_time(&mut w);
            assert_eq!(w.read(false, 0).len(), 100, "nothing is decided");
            // As advised: the position is forgotten, and what there is goes behind what was.
            w.kill();
            w.write(true, 0, 500, 20);
            w.disk.clear();
            let mut plan = MirrorPlan::clone(&w.plan);
            plan.on_nonempty_destination = OnNonemptyDestination::Append;
            w.plan = Arc::new(plan);
            w.start(1);
            w.until("copied", |w| w.read(false, 0).len() == 120);
            assert_eq!(w.feed(0).condition.status, Status::Running);
        }
    }
}

#[test]
fn an_upstream_node_that_lags_is_no_other_history() {
    for policy in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        for unsaved in [true, false] {
            let mut plan = plan_to(&[0]);
            plan.on_history_changed = policy;
            let mut w = upstream_of_two(plan);
            w.write(true, 0, 0, 100);
            w.start(1);
            w.until("copied", |w| copied(w, 0, 100));
            if unsaved {
                // Acked, but not in the state: more is there than is known to have been copied.
                w.run(2 * SECOND);
                w.save_takes = 60_000;
                w.write(true, 0, 100, 20);
                w.until("copied", |w| w.read(false, 0).len() == 120);
                w.run(Duration::from_millis(100));
                w.kill();
                w.save_takes = 2;
            } else {
                w.run(2 * SECOND);
                w.cut(true, true);
            }
            // Another node leads by now, and the one that is configured does not keep up.
            w.up.core.nodes().set_primary(Some(1));
            w.up.core.nodes().set_lag(0, if unsaved { 10 } else { 30 });
            if unsaved {
                w.start(1);
            }
            assert_is_told_in_time(&mut w);
            let feed = w.feed(0);
            assert!(feed.condition.detail.contains("several nodes"), "{}", feed.condition.detail);
            w.up.core.nodes().set_lag(0, 0);
            let all = if unsaved { 120 } else { 100 };
            w.write(true, 0, all, 5);
            w.until("went on", |w| copied(w, 0, all + 5));
            w.assert_equal(1);
            assert_eq!((w.feed(0).counters.resets, w.feed(0).epoch), (0, 0));
        }
    }
}

/// Replaces the copied topic's content and returns the current one, to model a node with another
/// view of the metadata. The feed reconnects.
fn swap_topic(w: &mut World, upstream: bool, content: Topic) -> Topic {
    let core = if upstream { &mut w.up.core } else { &mut w.down.core };
    let today = core.take_topic("orders", "events").expect("a topic");
    assert!(core.put_topic("orders", "events", content));
    w.cut(upstream, true);
    today
}

#[test]
fn an_upstream_node_that_shows_an_older_topic_is_no_other_history() {
    for policy in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
        for restarted in [true, false] {
            let mut plan = plan_to(&[0]);
            plan.on_history_changed = policy;
            let mut w = upstream_of_two(plan);
            w.write(true, 0, 0, 50);
            let older = w.up.core.take_topic("orders", "events").expect("a topic");
            w.create(true, "orders", "events", 1);
            copy(&mut w, 100);
            let today = meanwhile(&mut w, restarted, |w| swap_topic(w, true, older));
            assert_is_told_in_time(&mut w);
            let feed = w.feed(0);
            assert!(feed.condition.detail.contains("seen before"), "{}", feed.condition.detail);
            swap_topic(&mut w, true, today);
            goes_on(&mut w, 100);
            assert_eq!((w.feed(0).counters.resets, w.feed(0).epoch), (0, 0));
        }
    }
}

#[test]
fn a_newer_history_is_copied_once_though_a_lagging_node_shows_the_old_one_again() {
    let mut plan = plan_to(&[0]);
    plan.on_history_changed = OnHistoryChanged::Restart;
    let mut w = upstream_of_two(plan);
    copy(&mut w, 50);
    let older = w.up.core.take_topic("orders", "events").expect("a topic");
    w.create(true, "orders", "events", 1);
    w.write(true, 0, 0, 100);
    w.cut(true, true);
    w.until("seen", |w| w.feed(0).last_error.contains("was created at"));
    let today = swap_topic(&mut w, true, older);
    assert_is_told_in_time(&mut w);
    swap_topic(&mut w, true, today);
    w.until("copied once more", |w| w.feed(0).position == 100);
    w.run(2 * SECOND);
    assert_eq!((w.read(false, 0).len(), w.feed(0).counters.resets), (150, 1));
}

#[test]
fn a_destination_node_that_shows_an_older_topic_is_no_lost_destination() {
    for policy in [OnDestinationLost::Fail, OnDestinationLost::Refill] {
        for restarted in [true, false] {
            let mut plan = plan_to(&[0]);
            plan.on_destination_lost = policy;
            let mut w = cluster_world(plan, NODES);
            let older = w.down.core.take_topic("orders", "events").expect("a topic");
            w.create(false, "orders", "events", 1);
            copy(&mut w, 100);
            let today = meanwhile(&mut w, restarted, |w| swap_topic(w, false, older));
            w.run(200 * SECOND);
            let feed = w.feed(0);
            assert_eq!(feed.condition.reason, "destination_not_ready", "{:?}", feed.condition);
            assert!(feed.condition.detail.contains("seen before"), "{}", feed.condition.detail);
            swap_topic(&mut w, false, today);
            goes_on(&mut w, 100);
            assert_eq!((w.feed(0).counters.resets, w.feed(0).epoch), (0, 0));
        }
    }
}

#[test]
fn a_destination_node_that_knows_no_topic_yet_is_no_lost_destination() {
    for policy in [OnDestinationLost::Fail, OnDestinationLost::Refill] {
        for reached in [true, false] {
            let mut w = after_a_copy(&[0, 1, 2], 100, true);
            let mut plan = plan_to(&[0, 1, 2]);
            plan.on_destination_lost = policy;
            w.plan = Arc::new(plan);
            w.down.core.nodes().set_primary(Some(1));
            w.down.core.nodes().set_unaware(0, true);
            // Of the others all show the topic, or nobody says anything.
            w.reach_node(1, reached);
            w.reach_node(2, reached);
            w.start(1);
            w.run(200 * SECOND);
            let feed = w.feed(0);
            if reached {
                assert_eq!(feed.condition.status, Status::Running, "{:?}", feed.condition);
                assert_eq!(feed.downstream_node.as_deref(), Some("10.0.0.2:1"));
            } else {
                assert_eq!(feed.condition.reason, "destination_not_ready", "{:?}", feed.condition);
                let detail = feed.condition.detail;
                assert!(detail.contains("majority needs 2 of 3"), "{detail}");
            }
            let is_making =
                |message: &ShardMessage| matches!(message, ShardMessage::EnsureDestination { .. });
            assert!(!w.to_control.iter().any(is_making), "nothing is lost");
            w.reach_node(1, true);
            w.reach_node(2, true);
            w.down.core.nodes().set_unaware(0, false);
            goes_on(&mut w, 100);
            assert_eq!((w.feed(0).counters.resets, w.feed(0).epoch), (0, 0));
        }
    }
}

#[test]
fn a_destination_topic_that_a_majority_lacks_is_lost() {
    for configured in [&[0][..], &[0, 1, 2]] {
        let mut w = after_a_copy(configured, 100, true);
        w.down.core.forget_topic("orders", "events");
        w.reach_node(2, false);
        w.start(1);
        w.until("lost", |w| w.feed(0).condition.reason == "destination_lost");
    }
}
