//! A destination that closes the connection on a frame above its limit.

use crate::shard::message::ShardMessage;

use super::world::World;
use super::{SECOND, Status, copied, world};

const MIB: usize = 1 << 20;

fn notes(w: &World) -> Vec<&str> {
    let notes = w.to_control.iter().filter_map(|message| match message {
        ShardMessage::Note { text, .. } => Some(text.as_str()),
        _ => None,
    });
    notes.collect()
}

#[test]
fn merged_and_single_batches_are_split_and_the_limit_is_reported() {
    // More partitions than connections, so that a reset also takes the sends of others.
    for (feeds, batches, messages, limit) in
        [(1, 200, 50, 2 * MIB), (1, 1, 10_000, 2 * MIB), (1, 40, 50, 65_536), (20, 1, 900, MIB / 4)]
    {
        let mut w = world(feeds);
        w.frame_limit = limit;
        for partition in 0..feeds {
            (0..batches).for_each(|_| w.write_batch(true, partition, &vec![1000; messages]));
        }
        w.start(feeds);
        let begun = w.now;
        let end = batches * messages as u64;
        w.until("copied", |w| w.feeds().iter().all(|feed| feed.position == end));
        assert!(w.now - begun < 30_000, "{} ms at {limit}", w.now - begun);
        w.assert_equal(feeds);
        let shown = w.feed(0).condition;
        assert_eq!((shown.status, shown.reason), (Status::Running, "send_limited"));
        let found: usize = shown.detail.split(' ').nth(4).unwrap().parse().unwrap();
        // It may exceed the real limit if no whole number of batches lies between the two.
        assert!((limit / 4..limit * 3 / 2).contains(&found), "{}", shown.detail);
        assert!(notes(&w).last().unwrap().starts_with("sends are limited"), "{:?}", notes(&w));
    }
}

#[test]
fn a_limit_that_is_gone_is_lifted() {
    let mut w = world(1);
    w.frame_limit = MIB / 4;
    w.write_batch(true, 0, &[1000; 4000]);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 4000));
    w.frame_limit = usize::MAX;
    w.run(60 * SECOND);
    let sends = w.feed(0).sends;
    w.write_batch(true, 0, &[1000; 4000]);
    w.until("copied", |w| copied(w, 0, 8000));
    assert!(w.feed(0).sends - sends < 6, "{} sends", w.feed(0).sends - sends);
    assert_eq!(w.feed(0).condition.reason, "");
    assert!(notes(&w).last().unwrap().contains("no longer limited"), "{:?}", notes(&w));
}

#[test]
fn outages_set_no_limit() {
    let mut w = world(1);
    w.write_batch(true, 0, &[100_000; 200]);
    w.start(1);
    w.until("a first message", |w| copied(w, 0, 1));
    for _ in 0..6 {
        let sends = w.feed(0).sends;
        w.until("a send", |w| w.feed(0).sends > sends || copied(w, 0, 200));
        w.cut(false, false);
        w.run(5 * SECOND);
        w.cut(false, true);
    }
    w.until("copied", |w| copied(w, 0, 200));
    assert_eq!(notes(&w), [""; 0]);
}

#[test]
fn a_message_above_the_limit_is_named_and_passes_once_the_limit_is_raised() {
    let mut w = world(2);
    w.frame_limit = 2 * MIB;
    w.grant_large_slot = true;
    w.write_batch(true, 0, &[1000, 2 * MIB - 2000, 1000, 3 * MIB, 1000]);
    w.start(2);
    w.until("named", |w| w.feed(0).condition.reason == "message_too_large");
    w.write(true, 1, 0, 10);
    for _ in 0..200 {
        w.run(SECOND / 2);
        let shown = w.feed(0).condition;
        assert_eq!((shown.status, shown.reason), (Status::Degraded, "message_too_large"));
        assert!(shown.detail.contains("upstream offset 3,"), "{}", shown.detail);
    }
    assert_eq!((w.feed(0).position, w.feed(1).position), (3, 10));
    w.frame_limit = 4 * MIB;
    w.until("copied", |w| copied(w, 0, 5));
    w.assert_equal(2);
    assert_eq!(w.feed(0).condition.status, Status::Running);
}
