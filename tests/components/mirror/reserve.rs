//! The fixed reserve of a shard under pressure. [`World`] audits the accounting at every turn: it
//! never exceeds its bound, and never counts less than is in memory.

use std::time::Duration;

use crate::batch::FeedId;
use crate::config::budget::{FEED_SHARE, SHARD_RESERVE};
use crate::config::{MirrorPlan, OnDestinationLost};
use crate::loopback::faults::Op;
use crate::loopback::{Fault, Scope, Times};
use crate::shard::event::Input;
use crate::status::Status;
use crate::status::report::FeedReport;

use super::world::World;
use super::{SECOND, copied, plan, world, world_with};

const FEEDS: u32 = 200;
/// Messages that every partition holds before the resume.
const BEFORE: u64 = 20;
const MIB: u64 = 1 << 20;
/// The bytes that a topic lookup borrows.
const LOOK: u64 = MIB / 4;

/// Hundreds of partitions, copied once and killed: every one has to compare when it starts again.
fn killed() -> World {
    let mut w = world_with(plan(), FEEDS);
    w.limit = SHARD_RESERVE + u64::from(FEEDS) * FEED_SHARE + 16 * MIB;
    w.kill();
    for partition in 0..FEEDS {
        // Some compare a full MiB, most a little. All borrow that much, for their last message.
        let mut sizes = [if partition % 20 == 0 { 60_000 } else { 500 }; BEFORE as usize];
        sizes[BEFORE as usize - 1] = 60_000;
        w.write_sized(true, partition, &sizes);
    }
    w.start(FEEDS);
    until(&mut w, "copied", |w| all(w, |feed| feed.position == BEFORE));
    w.run(5 * SECOND);
    w.kill();
    for partition in 0..FEEDS {
        w.write_sized(true, partition, &[100]);
    }
    w
}

/// Polls of both sides take this long, as far as `scope` goes.
fn slow(w: &mut World, time: Duration) {
    let polls = || Scope { op: Op::Poll, ..Scope::any() };
    w.up.core.faults().set(Fault::Slow(time), polls(), Times::UntilCleared);
    w.down.core.faults().set(Fault::Slow(time), polls(), Times::UntilCleared);
}

fn heal(w: &mut World) {
    w.up.core.faults().clear_all();
    w.down.core.faults().clear_all();
    w.up.up = true;
    w.down.up = true;
}

fn all(w: &World, is_so: impl Fn(&FeedReport) -> bool) -> bool {
    w.feeds().iter().all(is_so)
}

/// [`World::until`], looking less often: hundreds of feeds are a lot to look at.
fn until(w: &mut World, what: &str, done: impl Fn(&World) -> bool) {
    for _ in 0..6000 {
        w.run(Duration::from_millis(50));
        if done(w) {
            return;
        }
    }
    panic!("never: {what}\n{:#?}", w.feeds());
}

/// [`World::assert_equal`] without showing megabytes.
fn assert_equal(w: &mut World, partitions: u32) {
    for partition in 0..partitions {
        let texts = |side: Vec<(u64, String)>| side.into_iter().map(|(_, text)| text);
        let (up, down) = (w.read(true, partition), w.read(false, partition));
        assert!(texts(up).eq(texts(down)), "partition {partition} differs");
    }
}

fn waits(feed: &FeedReport) -> bool {
    let condition = &feed.condition;
    condition.reason == "resuming" && condition.detail.contains("waiting while other")
}

/// Everything is copied, and nothing stays lent.
fn finishes(w: &mut World) {
    until(w, "all go on", |w| all(w, |feed| feed.position == BEFORE + 1));
    // A connection that a large reply has closed may still be waiting for its next dial.
    let runs = |feed: &FeedReport| feed.condition.status == Status::Running;
    until(w, "all run, and nothing is lent", |w| all(w, runs) && w.reserve() == (0, 0));
    assert_equal(w, FEEDS);
}

/// Runs until a good part of the feeds has finished and many still wait.
fn into_the_middle(w: &mut World) {
    w.start(FEEDS);
    until(w, "in the middle", |w| {
        let running = |feed: &&FeedReport| feed.condition.status == Status::Running;
        w.feeds().iter().filter(running).count() > 20
    });
    assert!(w.reserve().1 > 100, "{:?}", w.reserve());
}

#[test]
fn hundreds_of_feeds_resume_within_the_reserve() {
    let mut w = killed();
    slow(&mut w, Duration::from_millis(150));
    w.start(FEEDS);
    let mut first = None;
    w.until("the first goes on", |w| {
        assert!(w.memory.total() <= SHARD_RESERVE, "{:?}", w.memory);
        let feeds = w.feeds();
        first = feeds.iter().find(|feed| feed.condition.status == Status::Running).cloned();
        first.is_some()
    });
    assert_eq!(first.map(|feed| feed.partition), Some(0), "first come, first served");
    let waiting = w.feeds().iter().filter(|feed| waits(feed)).count();
    assert!(waiting > FEEDS as usize - 20, "{waiting} of {FEEDS} wait");
    finishes(&mut w);
    assert!(w.most_waiting > FEEDS as usize - 20, "{} waited", w.most_waiting);
    assert!(w.most_lent > SHARD_RESERVE - 2 * MIB, "{} bytes were lent", w.most_lent);
}

/// The time until a restarted daemon has copied one more message of each partition, whose earlier
/// messages had these sizes.
fn restart_millis(feeds: u32, sizes: &[usize]) -> u64 {
    let mut w = world(feeds);
    (0..feeds).for_each(|partition| w.write_sized(true, partition, sizes));
    w.start(feeds);
    until(&mut w, "copied", |w| all(w, |feed| feed.position == sizes.len() as u64));
    w.drain();
    until(&mut w, "drained", |w| w.is_drained());
    w.kill();
    (0..feeds).for_each(|partition| w.write_sized(true, partition, &[100]));
    w.latency = 100;
    let begun = w.now;
    w.start(feeds);
    until(&mut w, "copied again", |w| all(w, |feed| feed.position > sizes.len() as u64));
    let took = w.now - begun;
    assert_equal(&mut w, feeds);
    took
}

#[test]
fn a_restart_takes_as_many_round_trips_for_hundreds_of_partitions_as_for_a_few() {
    let [few, many] = [4, 400].map(|feeds| restart_millis(feeds, &[100; BEFORE as usize]));
    assert!(many <= few + 100, "{few} ms for 4 partitions, {many} ms for 400");
}

#[test]
fn a_resume_borrows_more_if_the_earlier_messages_are_larger_than_the_last() {
    let millis = restart_millis(8, &[200_000, 200_000, 30_000, 10]);
    assert!(millis < 10_000, "{millis} ms");
}

/// The driver of [`World`] closes a connection for a reply that is too large, and the other feeds
/// on it then resume again.
#[test]
fn feeds_that_have_learned_the_size_of_their_replies_do_not_interrupt_each_other_again() {
    let millis = restart_millis(40, &[60_000, 10]);
    assert!(millis < 120_000, "{millis} ms");
}

#[test]
fn a_drain_ends_while_feeds_wait_for_the_reserve() {
    let mut w = killed();
    slow(&mut w, Duration::from_millis(150));
    into_the_middle(&mut w);
    w.drain();
    until(&mut w, "drained", |w| w.is_drained());
    assert!(w.feeds().iter().all(|feed| feed.condition.reason == "drained"));
    w.run(SECOND);
    assert_eq!(w.reserve(), (0, 0));
    assert_eq!(w.saved().unwrap().feeds.len(), FEEDS as usize);
    w.kill();
    heal(&mut w);
    w.start(FEEDS);
    finishes(&mut w);
}

#[test]
fn a_pause_empties_the_line_and_its_end_fills_it_again() {
    let mut w = killed();
    slow(&mut w, Duration::from_millis(150));
    into_the_middle(&mut w);
    let pause = |paused| Input::Pause { source: "test".into(), paused };
    w.tell(pause(true));
    until(&mut w, "all rest", |w| all(w, |feed| feed.condition.reason == "paused"));
    w.run(SECOND);
    assert_eq!(w.reserve().1, 0);
    // The lag of a paused feed is looked up once a second.
    w.until("nothing is lent", |w| w.reserve() == (0, 0));
    w.tell(pause(false));
    w.until("wait again", |w| w.reserve().1 > 50);
    finishes(&mut w);
}

#[test]
fn connections_lost_while_feeds_wait_for_the_reserve_are_survived() {
    let mut w = killed();
    slow(&mut w, Duration::from_millis(150));
    into_the_middle(&mut w);
    w.cut(false, false);
    assert!(w.reserve().1 > 100);
    w.run(SECOND);
    assert_eq!(w.reserve().1, 0, "who cannot begin does not wait");
    w.down.up = true;
    w.until("wait again", |w| w.reserve().1 > 10);
    w.cut(true, true);
    w.run(3 * SECOND);
    w.cut(false, true);
    w.cut(true, false);
    w.run(3 * SECOND);
    heal(&mut w);
    finishes(&mut w);
}

#[test]
fn a_holder_that_is_never_answered_does_not_stop_the_line() {
    let mut w = killed();
    for partition in 0..10 {
        let silent = Scope { op: Op::Poll, ..Scope::any() }.partition(partition);
        w.down.core.faults().set(Fault::DropReply, silent, Times::UntilCleared);
    }
    w.start(FEEDS);
    let goes_on = |feed: &FeedReport| feed.position == BEFORE + 1;
    until(&mut w, "the others go on", |w| all(w, |feed| feed.partition < 10 || goes_on(feed)));
    assert!(w.feeds().iter().all(|feed| goes_on(feed) == (feed.partition >= 10)));
    heal(&mut w);
    finishes(&mut w);
}

/// A reply that arrives after its feed has abandoned the request must still be accounted for.
#[test]
fn a_reply_that_outlives_its_round_stays_in_the_books() {
    let mut w = killed();
    // Upstream answers late; the destination is cut meanwhile, again and again.
    let polls = Scope { op: Op::Poll, ..Scope::any() };
    w.up.core.faults().set(Fault::Slow(4 * SECOND), polls, Times::UntilCleared);
    w.start(FEEDS);
    for _ in 0..20 {
        w.run(Duration::from_millis(1700));
        w.cut(false, true);
    }
    heal(&mut w);
    finishes(&mut w);
}

#[test]
fn cut_records_are_renumbered_where_they_lie_and_borrow_nothing() {
    let feeds = 10;
    let mut w = world_with(plan(), feeds);
    for partition in 0..feeds {
        w.write_batch(true, partition, &[10_000; 400]);
    }
    let sends = Scope::sends();
    w.down.core.faults().set(Fault::Slow(Duration::from_millis(400)), sends, Times::UntilCleared);
    w.start(feeds);
    until(&mut w, "streaming", |w| all(w, |feed| feed.sends > 0));
    // [`World`] asks at every turn that no send lies outside of the replies' buffers.
    while !all(&w, |feed| feed.position == 400) {
        w.run(Duration::from_millis(5));
        let (lent, waiting) = w.reserve();
        assert!(lent <= LOOK && waiting == 0, "{lent} lent, {waiting} wait");
    }
    assert!(all(&w, |feed| feed.sends > 1), "nothing was cut");
    assert_equal(&mut w, feeds);
}

#[test]
fn a_feed_that_waits_for_anything_else_keeps_nothing() {
    let refill = OnDestinationLost::Refill;
    let mut w = world_with(MirrorPlan { on_destination_lost: refill, ..plan() }, 1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| w.feed(0).position == 100);
    // For its destination to stop answering as if it were empty.
    let until = w.wall() + 20_000_000;
    w.down.core.starting_until(until);
    w.cut(false, true);
    w.until("held", |w| w.feed(0).condition.reason == "destination_not_ready");
    w.until("keeps nothing", |w| w.reserve() == (0, 0) && w.memory.total() == 0);
    assert_eq!(w.feed(0).condition.reason, "destination_not_ready");
    w.until("goes on", |w| w.feed(0).condition.status == Status::Running);
    // For its destination to be made again.
    w.down.core.forget_topic("orders", "events");
    w.write(true, 0, 100, 1);
    w.until("asked for it", |w| !w.to_control.is_empty());
    w.until("keeps nothing", |w| w.reserve() == (0, 0) && w.memory.total() == 0);
    let created = w.create(false, "orders", "events", 1);
    w.tell(Input::DestinationReady { feed: FeedId(0), result: Ok(created) });
    w.until("refilled", |w| w.feed(0).position == 101);
    assert_equal(&mut w, 1);
}

#[test]
fn a_send_that_timed_out_stays_in_the_books_until_its_connection_is_down() {
    let mut w = world_with(plan(), 3);
    for partition in 0..3 {
        w.write_batch(true, partition, &[10_000; 400]);
    }
    let sends = || Scope::sends();
    w.down.core.faults().set(Fault::Slow(SECOND), sends(), Times::UntilCleared);
    w.start(3);
    // The first sends have one message each. The ones that are dropped must be large.
    w.until("begun", |w| all(w, |feed| feed.position > 0) && w.memory.replies > MIB);
    w.down.core.faults().clear_all();
    w.down.core.faults().set(Fault::DropRequest, sends(), Times::Next(6));
    until(&mut w, "copied", |w| all(w, |feed| feed.position == 400));
    assert!(w.most_dying > 500_000, "{} bytes timed out", w.most_dying);
    assert_equal(&mut w, 3);
}

#[test]
fn a_feed_that_ended_gives_everything_back() {
    let mut w = world_with(plan(), 1);
    w.write_batch(true, 0, &[10_000; 100]);
    w.start(1);
    w.until("copied", |w| w.feed(0).position == 100);
    let slow = Fault::Slow(5 * SECOND);
    w.down.core.faults().set(slow, Scope::sends(), Times::UntilCleared);
    w.write_batch(true, 0, &[10_000; 100]);
    w.until("sent", |w| w.memory.replies > 500_000);
    w.up.core.forget_topic("orders", "events");
    w.create(true, "orders", "events", 1);
    w.cut(true, true);
    w.until("stopped", |w| w.feed(0).condition.reason == "history_changed");
    w.until("nothing is held", |w| w.memory.total() == 0);
}

#[test]
fn the_slot_is_kept_until_its_message_has_left_the_buffers() {
    let feeds = 14;
    let mut w = world_with(plan(), feeds);
    w.limit = SHARD_RESERVE + u64::from(feeds) * FEED_SHARE + MIB;
    w.kill();
    w.grant_large_slot = true;
    for partition in 0..feeds {
        w.write_sized(true, partition, &[6 << 20, 10]);
    }
    let sends = Scope::sends();
    w.down.core.faults().set(Fault::Slow(2 * SECOND), sends, Times::UntilCleared);
    w.start(feeds);
    until(&mut w, "copied", |w| all(w, |feed| feed.position == 2));
    assert_equal(&mut w, feeds);
}

#[test]
fn a_wish_for_the_slot_survives_a_lost_connection_and_is_granted_once() {
    let mut w = world_with(MirrorPlan { state_interval: SECOND, ..plan() }, 2);
    w.limit = SHARD_RESERVE + 2 * FEED_SHARE + MIB;
    w.kill();
    w.write_sized(true, 0, &[6 << 20, 10]);
    w.write_sized(true, 1, &[6 << 20, 10]);
    w.start(2);
    w.until("both want it", |w| w.large_wanted.len() == 2);
    for _ in 0..3 {
        w.cut(false, true);
        w.run(5 * SECOND);
        w.cut(true, true);
        w.run(5 * SECOND);
        assert_eq!(w.large_wanted.len(), 2, "nobody asks twice");
    }
    w.drain();
    until(&mut w, "drained", |w| w.is_drained());
    w.grant_large_slot = true;
    w.run(SECOND);
    assert_eq!(w.large_wanted.len(), 2, "no letter from a feed that ended");
    w.kill();
    w.to_control.clear();
    w.start(2);
    until(&mut w, "copied", |w| all(w, |feed| feed.position == 2));
    assert_equal(&mut w, 2);
}

/// Two such messages fit a poll, and with the one that proves the history they never would.
#[test]
fn no_poll_waits_for_more_room_than_there_is() {
    for size in (60_000..140_000).step_by(10_000) {
        let mut w = world(1);
        w.limit = SHARD_RESERVE + 2 * FEED_SHARE;
        w.grant_large_slot = true;
        w.kill();
        w.write_sized(true, 0, &[size; 8]);
        w.start(1);
        w.until("copied", |w| copied(w, 0, 8));
        w.write_sized(true, 0, &[size; 8]);
        w.cut(false, true);
        w.until(&format!("copied: {size}"), |w| copied(w, 0, 16));
    }
}
