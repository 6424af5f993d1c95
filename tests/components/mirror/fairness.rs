//! Feeds that compete for buffer memory. [`World`] audits the books at every turn.

use crate::config::MirrorPlan;
use crate::loopback::{Fault, Scope, Times};

use super::world::World;
use super::{SECOND, Status, copied, plan, world, world_with};

/// Partitions 1 to 8 have a backlog and fill 26 MiB of buffers; each of their sends takes `slow` s.
fn beside_slow_feeds(slow: u32) -> World {
    let mut w = world_with(MirrorPlan { degraded_after: 4 * SECOND, ..plan() }, 9);
    w.limit = 26 << 20;
    w.kill();
    for partition in 1..9 {
        (0..4).for_each(|_| w.write_batch(true, partition, &[10_000; 500]));
    }
    w.start(9);
    w.until("large polls", |w| (1..9).all(|partition| copied(w, partition, 200)));
    for partition in 1..9 {
        let sends = Scope::sends().partition(partition);
        w.down.core.faults().set(Fault::Slow(slow * SECOND), sends, Times::UntilCleared);
    }
    w.run(SECOND / 2);
    w
}

#[test]
fn a_large_message_gets_its_turn_at_the_pool() {
    let mut w = beside_slow_feeds(3);
    w.write_sized(true, 0, &[3800 << 10]);
    let begun = w.now;
    w.until("copied", |w| copied(w, 0, 1));
    // The pacing takes the slow acks for a queue and shrinks the sends for about 12 s, so their
    // memory returns slowly. The other feeds must not take it meanwhile.
    assert!(w.now - begun < 21_000, "{} ms", w.now - begun);
    assert!((1..9).all(|partition| !copied(&w, partition, 2000)), "{:#?}", w.feeds());
}

#[test]
fn a_feed_without_memory_is_stalled_and_takes_the_slot_when_it_can() {
    let mut w = beside_slow_feeds(9);
    w.write_sized(true, 0, &[3800 << 10]);
    w.run(6 * SECOND);
    let shown = w.feed(0).condition;
    assert_eq!((shown.status, shown.reason), (Status::Degraded, "stalled"));
    assert!(shown.detail.contains("max_buffered_bytes"), "{}", shown.detail);
    assert_eq!(w.wishes, 1);
    w.until("copied", |w| copied(w, 0, 1));
    assert_eq!(w.feed(0).condition.status, Status::Running);
}

#[test]
fn a_feed_that_waits_for_the_slot_is_stalled() {
    let mut w = world(1);
    w.write_sized(true, 0, &[40 << 20]);
    w.start(1);
    w.run(65 * SECOND);
    let shown = w.feed(0).condition;
    assert_eq!(shown.reason, "stalled");
    assert!(shown.detail.contains("buffer for large messages"), "{}", shown.detail);
}

#[test]
fn many_more_feeds_than_shares_are_copied_beside_refused_ones() {
    const FEEDS: u32 = 48;
    let mut w = world(FEEDS);
    w.limit = 9 << 20;
    w.kill();
    for partition in 0..FEEDS {
        w.write_batch(true, partition, &[30_000; 10]);
        if partition > 7 {
            let refusal = Fault::Reject { code: 58, applied: false };
            let sends = Scope::sends().partition(partition);
            w.down.core.faults().set(refusal, sends, Times::UntilCleared);
        }
    }
    w.start(FEEDS);
    w.until("the healthy ones", |w| w.feeds().iter().take(8).all(|feed| feed.position == 10));
    w.down.core.faults().clear_all();
    w.until("all", |w| w.feeds().iter().all(|feed| feed.position == 10));
    w.assert_equal(FEEDS);
}
