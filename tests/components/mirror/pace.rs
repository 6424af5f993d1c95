//! The latency and the polling cost for partitions that are only sometimes busy.

use std::time::Duration;

use super::world::World;
use super::{copied, world};

/// The watcher looks four times for each change that it finds, on ticks of 10 ms.
#[test]
fn what_comes_at_a_steady_pace_is_found_soon_and_polled_about_once() {
    for gap in [4, 10, 40, 120] {
        let mut w = world(1);
        w.start(1);
        let mut longest = 0;
        let mut before = 0;
        for n in 0..40 {
            if n == 20 {
                longest = 0;
                before = w.polls(1);
            }
            let begun = w.now;
            w.write(true, 0, n, 1);
            w.until("copied", |w| copied(w, 0, n + 1));
            longest = longest.max(w.now - begun);
            w.run(Duration::from_millis(gap - (w.now - begun).min(gap)));
        }
        let polls = (w.polls(1) - before) / 20;
        // The lookup, the poll, the send and their answers take a millisecond each way.
        assert!(longest <= gap / 3 + 17, "{longest} ms for one of every {gap} ms");
        assert!(polls <= 1, "{polls} polls for one of every {gap} ms");
    }
}

/// The pause after a reply that brought something is no measure of the messages' pace.
#[test]
fn a_far_partition_that_always_has_something_is_polled_without_a_rest() {
    let mut w = world(1);
    w.latency = 40;
    w.start(1);
    let write = |w: &mut World, from: u64| {
        (from..from + 100).for_each(|n| {
            w.write(true, 0, n, 1);
            w.run(Duration::from_millis(25));
        });
    };
    write(&mut w, 0);
    let before = w.polls(1);
    write(&mut w, 100);
    let polls = w.polls(1) - before;
    assert!(polls >= 2_500 / 90, "{polls} polls in 2,500 ms, one takes 80");
}

#[test]
fn what_follows_soon_after_a_silence_waits_for_one_round_of_the_watcher() {
    let mut w = world(1);
    w.start(1);
    let mut longest = 0;
    for pair in 0..40 {
        w.run(Duration::from_millis(300));
        w.write(true, 0, 2 * pair, 1);
        w.until("copied", |w| copied(w, 0, 2 * pair + 1));
        w.run(Duration::from_millis(5));
        let begun = w.now;
        w.write(true, 0, 2 * pair + 1, 1);
        w.until("copied", |w| copied(w, 0, 2 * pair + 2));
        longest = longest.max(w.now - begun);
    }
    assert!(longest <= 50, "{longest} ms");
}
