//! Many partitions that lag at once. [`World`] audits the memory accounting at every turn.

use crate::config::budget::{FEED_SHARE, SHARD_RESERVE};
use crate::loopback::{Fault, Scope, Times};

use super::world::World;
use super::{SECOND, Status, copied, nodes, world};

const FEEDS: u32 = 32;
const MESSAGES: u64 = 400;

/// With a pool that holds the backlog of two partitions.
fn tight(feeds: u32) -> World {
    let mut w = world(feeds);
    w.limit = SHARD_RESERVE + u64::from(feeds) * FEED_SHARE + (8 << 20);
    w.kill();
    w
}

fn fill(w: &mut World, partition: u32) {
    w.write_batch(true, partition, &[10_000; MESSAGES as usize]);
}

fn behind(latency: u64) -> World {
    let mut w = tight(FEEDS);
    w.latency = latency;
    (0..FEEDS).for_each(|partition| fill(&mut w, partition));
    w.start(FEEDS);
    w
}

fn catch_up(w: &mut World) {
    w.until("copied", |w| w.feeds().iter().all(|feed| feed.position == MESSAGES));
}

#[test]
fn near_feeds_take_turns_at_large_polls_and_far_ones_all_poll_at_once() {
    let [near, far] = [1, 40].map(|latency| {
        let mut w = behind(latency);
        catch_up(&mut w);
        w.feeds().iter().map(|feed| feed.sends).sum::<u64>() / u64::from(FEEDS)
    });
    assert!(2 * near <= far, "sends of a partition: {near} near, {far} far");
}

#[test]
fn feeds_in_line_go_on_after_either_side_was_cut() {
    for upstream in [true, false] {
        let mut w = behind(1);
        w.until("under way", |w| w.feed(FEEDS / 2).position > 50);
        w.cut(upstream, true);
        catch_up(&mut w);
        w.assert_equal(FEEDS);
    }
}

#[test]
fn a_pool_that_stalled_feeds_hold_is_waited_for_a_moment_only() {
    let mut w = tight(8);
    (0..8).for_each(|partition| fill(&mut w, partition));
    w.start(8);
    catch_up(&mut w);
    for partition in 1..8 {
        let sends = Scope::sends().partition(partition);
        w.down.core.faults().set(Fault::Slow(8 * SECOND), sends, Times::UntilCleared);
        fill(&mut w, partition);
    }
    // They have taken all there is, and a line may form again.
    w.run(3 * SECOND);
    fill(&mut w, 0);
    let begun = w.now;
    w.until("copied", |w| copied(w, 0, 2 * MESSAGES));
    assert!((100..300).contains(&(w.now - begun)), "{} ms", w.now - begun);
}

/// Partitions 1 to 7 have copied `sizes` once. They read as much again, and their destination takes
/// none of that.
fn beside_refused_feeds(nodes: usize, sizes: &[usize]) -> World {
    let mut w = tight(8);
    if nodes > 1 {
        w.plan = nodes::plan_to(&Vec::from_iter(0..nodes)).into();
        w.cluster(nodes);
    }
    w.grant_large_slot = true;
    w.start(8);
    for partition in 1..8 {
        w.write_batch(true, partition, sizes);
        w.until("copied", |w| w.feed(partition).position == sizes.len() as u64);
    }
    for partition in 1..8 {
        let refusal = Fault::Reject { code: 58, applied: false };
        w.down.core.faults().set(refusal, Scope::sends().partition(partition), Times::UntilCleared);
        w.write_batch(true, partition, sizes);
    }
    w.until("they hold much", |w| w.memory.replies > 2 << 20);
    w.run(SECOND);
    w
}

fn take_them_again(w: &mut World, sizes: &[usize]) {
    w.down.core.faults().clear_all();
    w.until("the others", |w| (1..8).all(|at| w.feed(at).position == 2 * sizes.len() as u64));
    w.assert_equal(8);
}

#[test]
fn feeds_that_are_refused_keep_no_message_of_another_from_passing() {
    // Within a share, out of the pool, through the slot.
    let sizes = [10_000, 2 << 20, 6 << 20];
    for (theirs, ours) in sizes.into_iter().flat_map(|theirs| sizes.map(|ours| (theirs, ours))) {
        let backlog = vec![theirs; (6 << 20) / theirs];
        let mut w = beside_refused_feeds(1, &backlog);
        w.write_sized(true, 0, &[ours; 3]);
        w.until(&format!("{ours} bytes pass {theirs}"), |w| w.feed(0).position == 3);
        take_them_again(&mut w, &backlog);
    }
}

#[test]
fn large_messages_that_are_refused_are_read_ever_more_rarely() {
    let mut w = beside_refused_feeds(1, &[1 << 20; 3]);
    let [early, late] = [0, 60].map(|before| {
        w.run(before * SECOND);
        let polls = w.polls(8);
        w.run(10 * SECOND);
        w.polls(8) - polls
    });
    assert!(late * 3 < early, "polls in ten seconds: first {early}, later {late}");
}

#[test]
fn feeds_that_every_node_refuses_try_with_one_message() {
    let backlog = [10_000; MESSAGES as usize];
    let mut w = beside_refused_feeds(3, &backlog);
    w.run(5 * SECOND);
    for _ in 0..3_000 {
        w.run(SECOND / 1_000);
        assert!(w.memory.replies <= 8 * FEED_SHARE, "{:?}", w.memory);
    }
    take_them_again(&mut w, &backlog);
}

#[test]
fn a_feed_that_was_refused_runs_again_when_nothing_is_left_to_send() {
    let mut w = beside_refused_feeds(1, &[10_000; MESSAGES as usize]);
    w.run(10 * SECOND);
    w.down.core.faults().clear_all();
    for partition in 1..8 {
        w.up.core.log("orders", "events", partition).unwrap().retain_from(2 * MESSAGES);
    }
    // With the connection they drop what they still hold.
    w.cut(false, true);
    w.until("running", |w| w.feeds().iter().all(|feed| feed.condition.status == Status::Running));
}

#[test]
fn what_stands_before_a_damaged_record_is_copied_although_it_was_refused_for_long() {
    let mut w = world(1);
    w.start(1);
    w.write_batch(true, 0, &[10_000; 100]);
    w.until("copied", |w| w.feed(0).position == 100);
    let refusal = Fault::Reject { code: 58, applied: false };
    w.down.core.faults().set(refusal, Scope::sends(), Times::UntilCleared);
    let damage = Fault::CorruptRecord { offset: 200 };
    w.up.core.faults().set(damage, Scope::polls(), Times::UntilCleared);
    w.write_batch(true, 0, &[10_000; 100]);
    w.write_batch(true, 0, &[10; 1]);
    w.run(10 * SECOND);
    w.down.core.faults().clear_all();
    w.until("stopped", |w| w.feed(0).condition.reason == "bad_record");
    assert_eq!(w.feed(0).position, 200);
}

#[test]
fn a_feed_that_is_refused_keeps_its_share_says_why_and_goes_on_at_once() {
    let backlog = [10_000; MESSAGES as usize];
    let mut w = beside_refused_feeds(1, &backlog);
    w.run(10 * SECOND);
    let polls = w.polls(8);
    for _ in 0..300 {
        w.run(SECOND / 10);
        assert!(w.memory.total() <= 8 * FEED_SHARE, "{:?}", w.memory);
        assert!((1..8).all(|at| w.feed(at).condition.reason == "not_accepted"));
    }
    assert!(w.polls(8) - polls < 30, "nothing is read again and again");
    let begun = w.now;
    take_them_again(&mut w, &backlog);
    assert!(w.now - begun < 2000, "{} ms", w.now - begun);
    assert!(w.feeds().iter().all(|feed| feed.condition.status == Status::Running));
}

/// A lookup lists every partition, so one lookup for each would cost their number squared.
#[test]
fn the_lookups_of_a_topic_do_not_grow_with_its_partitions() {
    let [few, many] = [250, 1000].map(|feeds| {
        let mut w = world(feeds);
        let mut written = 0;
        let mut lookups = |w: &mut World, cause: &dyn Fn(&mut World)| {
            w.write(true, feeds - 1, written, 1);
            written += 1;
            let before = w.asked().topics;
            cause(w);
            for _ in 0..200 {
                w.run(SECOND / 20);
                let feeds = w.feeds();
                let is_copied = feeds.last().is_some_and(|feed| feed.position == written);
                if is_copied && feeds.iter().all(|it| it.condition.status == Status::Running) {
                    return w.asked().topics - before;
                }
            }
            panic!("never copied: {:#?}", w.feeds());
        };
        let start = lookups(&mut w, &|w| w.start(feeds));
        let upstream_cut = lookups(&mut w, &|w| w.cut(true, true));
        let destination_cut = lookups(&mut w, &|w| w.cut(false, true));
        w.drain();
        w.until("drained", |w| w.is_drained());
        w.kill();
        let restart = lookups(&mut w, &|w| w.start(feeds));
        [start, upstream_cut, destination_cut, restart]
    });
    let is_flat = few.iter().zip(many).all(|(few, many)| many < 2 * few && many < 500);
    assert!(is_flat, "{few:?} lookups for 250 partitions, {many:?} for 1,000");
}
