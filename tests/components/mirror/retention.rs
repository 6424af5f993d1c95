//! Retention on either side is not mistaken for a divergence.

use crate::config::{InitialOffset, MirrorPlan, OnDestinationLost, OnOffsetExpired, Partitions};
use crate::loopback::{Fault, Scope, Times};
use crate::status::Status;

use super::world::World;
use super::{SECOND, copied, copy, meanwhile, plan, world, world_with};

/// What happens between the copy and the next resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Break {
    Cut,
    Stopped,
    Killed,
}

fn retain(w: &mut World, upstream: bool, from: u64) {
    let core = if upstream { &mut w.up.core } else { &mut w.down.core };
    core.set_message_expiry("orders", "events", 1);
    core.log("orders", "events", 0).unwrap().retain_from(from);
}

#[test]
fn a_copy_goes_on_whatever_retention_left_on_either_side() {
    for how in [Break::Cut, Break::Stopped, Break::Killed] {
        let downs = [(50, true), (99, true), (100, true), (50, false), (100, false)];
        for (up, (down, has_expiry)) in
            [0, 50, 99, 100].into_iter().flat_map(|up| downs.map(|down| (up, down)))
        {
            let mut w = world(1);
            (0..10).for_each(|tens| w.write(true, 0, 10 * tens, 10));
            w.start(1);
            w.until("copied", |w| copied(w, 0, 100));
            w.run(2 * SECOND);
            match how {
                Break::Cut => w.cut(false, false),
                Break::Stopped => {
                    w.drain();
                    w.until("drained", |w| w.is_drained());
                    w.kill();
                }
                Break::Killed => w.kill(),
            }
            retain(&mut w, true, up);
            retain(&mut w, false, down);
            if !has_expiry {
                w.down.core.set_message_expiry("orders", "events", u64::MAX);
            }
            w.write(true, 0, 100, 10);
            match how {
                Break::Cut => w.cut(false, true),
                _ => w.start(1),
            }
            w.until(&format!("copied: {how:?}, {up} and {down}"), |w| copied(w, 0, 110));
            w.run(2 * SECOND);
            let feed = w.feed(0);
            assert_eq!(feed.condition.status, Status::Running, "{:?}", feed.condition);
            assert_eq!((feed.epoch, feed.counters.gaps), (0, 0), "{how:?}, {up} and {down}");
            let left = w.read(false, 0);
            let expected = (110 - left.len() as u64..110).map(|n| (n, format!("message {n}")));
            assert!(left.len() >= 10 && left == expected.collect::<Vec<_>>(), "{left:?}");
        }
    }
}

#[test]
fn a_gap_around_an_earlier_one_counts_what_is_new_alone() {
    let mut w = world(1);
    copy(&mut w, 100);
    w.cut(true, false);
    (10..20).for_each(|tens| w.write(true, 0, 10 * tens, 10));
    retain(&mut w, true, 150);
    w.cut(true, true);
    w.until("copied", |w| copied(w, 0, 200));
    assert_eq!(w.feed(0).counters.gap_messages, 50);
    w.down.core.log("orders", "events", 0).unwrap().lose_tail(60);
    retain(&mut w, true, 160);
    w.cut(false, true);
    w.until("sent again", |w| w.feed(0).epoch == 1 && copied(w, 0, 200));
    let feed = w.feed(0);
    let gaps: Vec<_> = feed.gaps.iter().map(|gap| (gap.first, gap.last)).collect();
    assert_eq!((gaps, feed.counters.gap_messages), (vec![(100, 149), (90, 159)], 70));
    w.write(true, 0, 200, 5);
    w.until("copied", |w| copied(w, 0, 205));
    assert_eq!(w.feed(0).counters.messages, feed.counters.messages + 5, "news is counted at once");
}

/// Where a gap leads to the end of the log, the messages right before the position were never
/// copied: they prove nothing.
#[test]
fn a_gap_that_left_messages_out_is_no_other_history() {
    for partitions in [Partitions::Preserve, Partitions::Balanced] {
        for (upstream, killed) in [(false, false), (true, false), (false, true)] {
            let latest = MirrorPlan {
                initial_offset: InitialOffset::Latest,
                on_offset_expired: OnOffsetExpired::InitialOffset,
                partitions,
                ..plan()
            };
            let mut w = world_with(latest, 1);
            w.start_with(1, true);
            w.write(true, 0, 0, 100);
            w.until("copied", |w| copied(w, 0, 100));
            w.cut(true, false);
            (10..50).for_each(|tens| w.write(true, 0, 10 * tens, 10));
            retain(&mut w, true, 300);
            w.cut(true, true);
            w.until("the gap", |w| w.feed(0).position == 500);
            w.run(2 * SECOND);
            if killed {
                w.kill();
                w.start(1);
            } else {
                w.cut(upstream, true);
            }
            w.run(10 * SECOND);
            w.write(true, 0, 500, 10);
            w.until("copied", |w| copied(w, 0, 510));
            let feed = w.feed(0);
            assert_eq!((feed.counters.gap_messages, feed.counters.messages), (400, 110));
            assert_eq!(w.read(false, 0).len(), 110);
        }
    }
}

#[test]
fn a_log_that_retention_emptied_before_it_was_copied_is_a_gap_to_its_end() {
    for (policy, killed) in [
        (OnOffsetExpired::EarliestAvailable, false),
        (OnOffsetExpired::EarliestAvailable, true),
        (OnOffsetExpired::Fail, false),
    ] {
        let mut w = world_with(MirrorPlan { on_offset_expired: policy, ..plan() }, 1);
        copy(&mut w, 100);
        w.cut(true, false);
        meanwhile(&mut w, killed, |w| {
            w.write(true, 0, 100, 100);
            retain(w, true, 200);
            w.cut(true, true);
        });
        w.run(30 * SECOND);
        let waiting = w.feed(0).condition;
        assert_eq!(waiting.reason, "waiting_upstream", "a server may be starting: {waiting:?}");
        if policy == OnOffsetExpired::Fail {
            w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
            assert_eq!(w.feed(0).condition.reason, "offset_expired");
            continue;
        }
        w.until("the gap", |w| copied(w, 0, 200));
        w.run(100 * SECOND);
        let feed = w.feed(0);
        assert_eq!(feed.condition.status, Status::Running, "{:?}", feed.condition);
        assert_eq!((feed.gaps[0].first, feed.gaps[0].last, feed.gaps.len()), (100, 199, 1));
        w.write(true, 0, 200, 10);
        w.until("copied", |w| copied(w, 0, 210));
        assert_eq!((w.read(false, 0).len(), w.feed(0).counters.gaps), (110, 1));
    }
}

/// A server that answers nothing for messages it has is not ready, however long that takes.
#[test]
fn a_gap_needs_a_log_that_begins_behind_it() {
    let mut w = world(1);
    copy(&mut w, 100);
    let nothing = Fault::WrongRange { from: 200 };
    w.up.core.faults().set(nothing, Scope::polls(), Times::UntilCleared);
    w.write(true, 0, 100, 100);
    w.run(300 * SECOND);
    let feed = w.feed(0);
    assert_eq!((feed.condition.reason, feed.counters.gaps), ("waiting_upstream", 0));
    w.up.core.faults().clear_all();
    w.until("copied", |w| copied(w, 0, 200));
    w.assert_equal(1);
    assert_eq!(w.feed(0).counters.gaps, 0);
}

#[test]
fn a_log_that_counts_messages_and_shows_none_is_waited_for() {
    for is_first_start in [false, true] {
        let mut w = world(1);
        if is_first_start {
            w.write(true, 0, 0, 100);
            w.start(1);
        } else {
            copy(&mut w, 100);
        }
        w.withholds = true;
        w.write(true, 0, 100, 100);
        w.run(300 * SECOND);
        let feed = w.feed(0);
        assert!(feed.position <= 100 && feed.gaps.is_empty(), "{feed:?}");
        w.until("it says so", |w| w.feed(0).condition.reason == "waiting_upstream");
        w.withholds = false;
        w.until("copied", |w| copied(w, 0, 200));
        w.assert_equal(1);
    }
}

/// An empty destination says the same whether it lost its only message or retention took it.
#[test]
fn on_destination_lost_decides_about_an_only_message_that_may_have_expired() {
    for case in 0..8 {
        let [is_lost, is_upstream, killed] = [1, 2, 4].map(|bit| case & bit > 0);
        let mut w = emptied(OnDestinationLost::Fail, is_lost, is_upstream);
        meanwhile(&mut w, killed, |_| ());
        w.write(true, 0, 1, 5);
        w.until("the stop", |w| w.feed(0).condition.reason == "destination_lost");
        let feed = w.feed(0);
        assert!(feed.condition.detail.contains("only message"), "{:?}", feed.condition);
        assert_eq!((feed.position, feed.gaps.len(), feed.repeats.len()), (1, 0, 0), "case {case}");
        assert_eq!(w.read(false, 0), [], "case {case}");
    }
}

#[test]
fn without_retention_an_only_message_is_a_lost_tail_after_a_crash() {
    let mut w = world(1);
    copy(&mut w, 1);
    w.cut(false, false);
    w.down.core.log("orders", "events", 0).unwrap().clear();
    w.cut(false, true);
    w.until("sent again", |w| !w.read(false, 0).is_empty());
    w.write(true, 0, 1, 5);
    w.until("copied", |w| copied(w, 0, 6));
    w.assert_equal(1);
    let feed = w.feed(0);
    assert_eq!((feed.gaps.len(), feed.repeats.len(), feed.counters.messages), (0, 0, 6));
}

/// One message was copied to a topic with retention, and the destination shows it no more.
fn emptied(on_destination_lost: OnDestinationLost, is_lost: bool, is_upstream: bool) -> World {
    let mut w = world_with(MirrorPlan { on_destination_lost, ..plan() }, 1);
    copy(&mut w, 1);
    w.until("saved", |w| w.feed(0).durable_position == 1);
    retain(&mut w, false, 1);
    if is_lost {
        w.down.core.log("orders", "events", 0).unwrap().clear();
    }
    retain(&mut w, true, u64::from(!is_upstream));
    w.cut(false, true);
    w
}

#[test]
fn the_doubt_about_an_only_message_outlives_connections_acks_and_the_daemon() {
    for case in 0..16 {
        let [is_lost, is_upstream, killed, loses_ack] = [1, 2, 4, 8].map(|bit| case & bit > 0);
        let mut w = emptied(OnDestinationLost::Refill, is_lost, is_upstream);
        if loses_ack {
            w.down.core.faults().set(Fault::DropReply, Scope::sends(), Times::Next(1));
        }
        w.until("believed", |w| w.saved().unwrap().feeds[0].epoch == 1);
        meanwhile(&mut w, killed, |w| w.cut(false, true));
        w.write(true, 0, 1, 5);
        w.until("appended", |w| !w.read(false, 0).is_empty());
        meanwhile(&mut w, killed, |_| ());
        w.until(&format!("copied: case {case}"), |w| copied(w, 0, 6));
        w.write(true, 0, 6, 5);
        w.until("copied", |w| copied(w, 0, 11));
        let texts = (u64::from(!is_upstream)..11).map(|n| format!("message {n}"));
        let expected: Vec<_> = (u64::from(!is_lost)..).zip(texts).collect();
        assert_eq!(w.read(false, 0), expected, "case {case}");
        let feed = w.feed(0);
        assert_eq!(feed.condition.status, Status::Running, "{:?}", feed.condition);
        let gaps: Vec<_> = feed.gaps.iter().map(|it| (it.first, it.last)).collect();
        assert_eq!(gaps, vec![(0, 0); usize::from(is_lost && !is_upstream)], "case {case}");
        let repeats: Vec<_> = feed.repeats.iter().map(|it| (it.first, it.last)).collect();
        assert_eq!(repeats, vec![(0, 0); usize::from(!is_lost && is_upstream)], "case {case}");
        assert!(!gaps.is_empty() || feed.counters.messages == 11, "case {case}: {feed:?}");
    }
}
