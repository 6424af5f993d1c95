//! Positions on a disk that is full, slow or fails.

use crate::batch::FeedId;
use crate::shard::event::FeedSpec;
use crate::statefile::FeedState;

use super::*;

#[test]
fn saves_keep_the_entries_of_feeds_that_do_not_run_here_yet_or_any_more() {
    let mut w = world(2);
    (0..2).for_each(|partition| w.write(true, partition, 0, 20));
    w.start(2);
    w.until("saved", |w| (0..2).all(|partition| w.feed(partition).durable_position == 20));
    w.kill();
    let before = w.saved().expect("a file");
    let mut gone = before.feeds[0].clone();
    gone.upstream = TopicName::new("orders", "gone");
    let entries = [&before.feeds[..], &[gone.clone()]].concat();
    let plan = w.plan.clone();
    let generation = before.generation;
    w.tell(Input::Carry { plan, generation, entries });
    w.write(true, 0, 20, 5);
    w.start(1);
    w.until("saved", |w| w.feed(0).durable_position == 25);
    let kept = w.saved().expect("a file").feeds;
    let of = |name: &TopicName, partition| {
        let mut found = kept.iter().filter(|f| f.upstream == *name && f.partition == partition);
        (found.next().cloned(), found.count())
    };
    let events = &w.plan.topics[0].upstream;
    assert_eq!(of(&gone.upstream, 0), (Some(gone), 0));
    assert_eq!(of(events, 1), (before.feeds.iter().find(|f| f.partition == 1).cloned(), 0));
    let (running, twice) = of(events, 0);
    assert_eq!((running.expect("running").position, twice), (25, 0), "replaced, not doubled");
    w.kill();
    w.start(2);
    w.until("resumed", |w| w.feed(1).condition.status == Status::Running && copied(w, 0, 25));
    w.assert_equal(2);
}

#[test]
fn a_carried_entry_of_an_older_epoch_does_not_replace_the_saved_one() {
    let mut w = world(1);
    w.write(true, 0, 0, 20);
    w.start(1);
    w.until("saved", |w| w.feed(0).durable_position == 20);
    w.kill();
    let file = w.saved().expect("a file");
    let plan = w.plan.clone();
    let generation = file.generation;
    let older = file.feeds[0].clone();
    let newer = FeedState { epoch: older.epoch + 1, sequence: 0, ..older.clone() };
    let epoch = newer.epoch;
    w.tell(Input::Carry { plan: plan.clone(), generation, entries: vec![older] });
    w.tell(Input::AddFeed(Box::new(FeedSpec {
        id: FeedId(0),
        plan,
        topic: 0,
        partition: 0,
        first_count: 1,
        generation,
        upstream_created_at: newer.upstream_created_at,
        downstream_created_at: newer.downstream_created_at,
        saved: Some(newer),
    })));
    w.run(SECOND);
    assert_eq!(w.feed(0).epoch, epoch);
}

#[test]
fn a_full_disk_pauses_the_flow_and_resumes_by_itself() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    w.start(1);
    w.until("copied", |w| copied(w, 0, 100));
    let full = || SaveError::DiskFull { step: "write", path: "test.0.state.tmp".into() };
    w.save_errors = (0..4).map(|_| full()).collect();
    w.run(2 * SECOND);
    w.write(true, 0, 100, 1);
    w.until("seen", |w| w.feed(0).condition.reason == "disk_full");
    let before = w.read(false, 0).len();
    w.write(true, 0, 101, 50);
    w.run(SECOND / 2);
    assert_eq!(w.read(false, 0).len(), before, "nothing is sent while saves fail");
    w.until("resumed", |w| copied(w, 0, 151) && w.feed(0).condition.status == Status::Running);
    w.assert_equal(1);
}

#[test]
fn a_failed_save_of_the_first_position_sends_nothing() {
    let mut w = world(1);
    w.write(true, 0, 0, 100);
    let eio = SaveError::Io { step: "fdatasync", path: "x".into(), why: "EIO".into() };
    w.save_errors = vec![eio; 3];
    w.start(1);
    w.run(SECOND / 2);
    assert_eq!(w.feed(0).condition.reason, "save_failed");
    assert!(w.read(false, 0).is_empty());
    w.until("copied", |w| copied(w, 0, 100));
    w.assert_equal(1);
}

#[test]
fn a_slow_save_is_waited_for_across_a_lost_connection() {
    // A first start, and a gap: what is being saved must be on disk before anything is sent,
    // even if the destination's connection is lost and found again meanwhile.
    for cut_at in [0, 100, 1000, 2500] {
        let mut w = world(1);
        w.save_takes = 4000;
        w.write(true, 0, 0, 100);
        w.start(1);
        w.run(Duration::from_millis(50 + cut_at));
        w.cut(false, true);
        w.until("copied", |w| copied(w, 0, 100));
        w.cut(true, false);
        w.write(true, 0, 100, 200);
        w.write(true, 0, 300, 50);
        w.up.core.log("orders", "events", 0).unwrap().retain_from(300);
        w.cut(true, true);
        w.until("the gap", |w| w.feed(0).counters.gaps == 1);
        w.run(Duration::from_millis(cut_at));
        w.cut(false, true);
        w.run(Duration::from_millis(1500));
        w.kill();
        w.start(1);
        w.until("copied", |w| copied(w, 0, 350));
        assert_eq!(w.read(false, 0).len(), 150, "cut {cut_at} ms into the save");
    }
}
