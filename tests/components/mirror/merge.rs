//! Queued records are merged into one send, on short and long round trips, and under every fault of
//! a merged batch.

use std::time::Duration;

use crate::config::MirrorPlan;
use crate::loopback::{Fault, Scope, Times};
use crate::status::Status;
use crate::status::report::FeedReport;

use super::world::World;
use super::{SECOND, copied, plan, world_with};

const RTT: Duration = Duration::from_millis(80);

/// A world whose destination is 80 ms away, and `count` records of one message each upstream.
fn far(count: u64) -> World {
    let mut w = world_with(plan(), 1);
    w.down.core.faults().set(Fault::Slow(RTT), Scope::any(), Times::UntilCleared);
    write_single(&mut w, 0, count);
    w
}

fn write_single(w: &mut World, from: u64, count: u64) {
    (from..from + count).for_each(|n| w.write(true, 0, n, 1));
}

fn records_per_send(feed: &FeedReport) -> u64 {
    feed.sent_records / feed.sends.max(1)
}

#[test]
fn single_messages_are_copied_many_per_round_trip() {
    let mut w = far(20_000);
    w.start(1);
    let begun = w.now;
    w.until("copied", |w| copied(w, 0, 20_000));
    assert!(w.now - begun < 3_000, "{} ms", w.now - begun);
    let feed = w.feed(0);
    assert_eq!((feed.sent_records, feed.counters.messages), (20_000, 20_000));
    assert!(records_per_send(&feed) > 1_000, "{} sends", feed.sends);
    assert_eq!(feed.round_trip, Some(RTT));
    w.assert_equal(1);
}

#[test]
fn what_is_written_meanwhile_goes_with_the_next_send_or_the_one_after() {
    let mut w = far(1);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 1));
    let mut next = 1;
    // One message every 2 ms: 40 per round trip.
    for _ in 0..1_000 {
        write_single(&mut w, next, 1);
        next += 1;
        w.run(Duration::from_millis(2));
    }
    let lag = next - w.feed(0).position;
    assert!(lag < 130, "{lag} behind: more than three round trips");
    w.until("copied", |w| copied(w, 0, next));
    let feed = w.feed(0);
    assert!(feed.sends < 60, "{} sends in 25 round trips", feed.sends);
    w.assert_equal(1);
}

#[test]
fn large_records_fill_a_batch_where_the_way_is_long_and_go_alone_where_it_is_short() {
    let sizes = [1_000_000 - 304; 40];
    let mut w = far(0);
    w.limit = 128 << 20;
    w.kill();
    w.write_sized(true, 0, &sizes);
    w.start(1);
    w.until("the sends have grown", |w| w.feed(0).position > 1);
    let begun = w.now;
    let from = w.feed(0).position;
    w.until("copied", |w| copied(w, 0, 40));
    let rate = (40 - from) * 1_000_000 / (w.now - begun);
    let bound = (8 << 20) / 80;
    assert!(rate * 10 >= bound * 8, "{rate} of {bound} bytes per ms");
    w.assert_equal(1);

    let mut w = world_with(plan(), 1);
    w.latency = 0;
    w.write_sized(true, 0, &sizes);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 40));
    let feed = w.feed(0);
    assert_eq!((feed.sends, feed.sent_records), (40, 40), "{:?}", feed.round_trip);
    w.assert_equal(1);
}

/// The most records of 1 MB in one send, if the destination answers `scope` after `delay`.
fn largest_send(delay: Duration, scope: Scope, max_batch_bytes: u32) -> u64 {
    let mut w = world_with(MirrorPlan { max_batch_bytes, ..plan() }, 1);
    w.down.core.faults().set(Fault::Slow(delay), scope, Times::UntilCleared);
    w.limit = 128 << 20;
    w.latency = 0;
    w.kill();
    w.write_sized(true, 0, &[1_000_000 - 304; 60]);
    w.start(1);
    let mut largest = 0;
    let mut position = 0;
    while position < 60 {
        w.until("an ack", |w| w.feed(0).position > position);
        largest = largest.max(w.feed(0).position - position);
        position = w.feed(0).position;
    }
    w.assert_equal(1);
    largest
}

#[test]
fn sends_grow_with_any_delay_of_the_acks_up_to_max_batch_bytes() {
    let between_zones = largest_send(Duration::from_millis(1), Scope::any(), 40 << 20);
    assert!(between_zones >= 4, "{between_zones}");
    let slow_disk = largest_send(Duration::from_millis(10), Scope::sends(), 40 << 20);
    assert!(slow_disk > 8, "{slow_disk}");
    assert_eq!(largest_send(RTT, Scope::any(), 4 << 20), 4);
}

#[test]
fn a_rare_large_message_fits_every_poll_of_a_backlog() {
    let mut w = world_with(plan(), 1);
    w.up.core.faults().set(
        Fault::Slow(Duration::from_millis(1)),
        Scope::any(),
        Times::UntilCleared,
    );
    w.limit = 128 << 20;
    w.kill();
    // The first polls are small, and reserve little.
    let size = |n| if n > 3_000 && n % 3_000 == 0 { 3_000_000 } else { 2_000 };
    let sizes: Vec<_> = (0..10_000).map(size).collect();
    sizes.chunks(10).for_each(|batch| w.write_batch(true, 0, batch));
    w.start(1);
    w.until("copied", |w| copied(w, 0, 10_000));
    assert_eq!(w.feed(0).counters.errors, 0, "{}", w.feed(0).last_error);
}

#[test]
fn a_merged_batch_is_bounded_by_max_batch_bytes() {
    let mut w = world_with(MirrorPlan { max_batch_bytes: 64 << 10, ..plan() }, 1);
    w.down.core.faults().set(Fault::Slow(RTT), Scope::any(), Times::UntilCleared);
    w.write_sized(true, 0, &[10_000; 26]);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 26));
    let feed = w.feed(0);
    assert!(feed.sends >= 5, "{} sends", feed.sends);
    assert!(records_per_send(&feed) >= 2, "{} sends", feed.sends);
    w.assert_equal(1);
}

/// Every fault that a send can meet, while many records go out as one.
#[test]
fn no_fault_of_a_merged_send_loses_or_repeats_a_message() {
    let faults = [
        Fault::DropReply,
        Fault::DropRequest,
        Fault::EmptyConfirmation,
        Fault::Reject { code: 57, applied: true },
        Fault::Reject { code: 57, applied: false },
        Fault::Reject { code: 58, applied: false },
        Fault::LateAppend { after: Duration::from_millis(1500) },
    ];
    for fault in faults {
        for skip in 0..3 {
            let mut w = world_with(plan(), 1);
            write_single(&mut w, 0, 50);
            w.start(1);
            w.until("copied", |w| copied(w, 0, 50));
            w.down.core.faults().set(Fault::Slow(RTT), Scope::sends(), Times::UntilCleared);
            write_single(&mut w, 50, 30);
            w.run(Duration::from_millis(5 + 60 * skip));
            // The rule that was set first acts first.
            w.down.core.faults().clear_all();
            w.down.core.faults().set(fault, Scope::sends(), Times::Next(1));
            w.down.core.faults().set(Fault::Slow(RTT), Scope::sends(), Times::UntilCleared);
            write_single(&mut w, 80, 200);
            w.until("copied", |w| copied(w, 0, 280));
            w.assert_equal(1);
            let feed = w.feed(0);
            assert_eq!(feed.counters.messages, 280, "{fault:?}");
            assert!(records_per_send(&feed) > 1, "{fault:?}: nothing was merged");
        }
    }
}

#[test]
fn a_kill_at_any_moment_between_merged_sends_loses_and_repeats_nothing() {
    for at in (0..600).step_by(7) {
        let mut w = far(300);
        w.start(1);
        w.run(Duration::from_millis(at));
        w.kill();
        write_single(&mut w, 300, 50);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 350));
        w.assert_equal(1);
    }
}

#[test]
fn a_tail_lost_in_the_middle_of_a_merged_batch_is_sent_again() {
    for lost in [1, 7, 99, 130] {
        let mut w = far(200);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 200));
        let before = w.feed(0);
        assert!(before.sends < 20, "{} sends", before.sends);
        w.down.core.log("orders", "events", 0).unwrap().lose_tail(lost);
        w.cut(false, true);
        write_single(&mut w, 200, 10);
        w.until("copied", |w| copied(w, 0, 210) && w.read(false, 0).len() == 210);
        w.assert_equal(1);
        assert_eq!(w.feed(0).epoch, before.epoch + 1, "{lost}");
    }
}

#[test]
fn a_foreign_message_behind_a_merged_batch_is_reported_as_diverged() {
    let mut w = far(100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    w.foreign = true;
    w.write(false, 0, 9_000, 1);
    write_single(&mut w, 100, 100);
    w.until("stopped", |w| w.feed(0).condition.status == Status::Error);
    assert_eq!(w.feed(0).condition.reason, "diverged");
}

#[test]
fn one_message_of_a_merged_batch_that_is_never_taken_is_found_among_the_others() {
    let mut w = far(0);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    w.poison = Some(b"message 13");
    write_single(&mut w, 0, 40);
    for _ in 0..200 {
        w.run(5 * SECOND);
        if w.feed(0).condition.status == Status::Error {
            break;
        }
    }
    let condition = w.feed(0).condition;
    assert_eq!(condition.reason, "bad_record");
    assert!(condition.detail.contains("upstream offset 13:"), "{}", condition.detail);
    assert_eq!(w.read(false, 0).len(), 13, "what precedes it is copied");
}
