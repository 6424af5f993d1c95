//! Crashes that leave no message before the hole, which retention can leave too.

use crate::config::{MirrorPlan, OnDestinationLost, OnHistoryChanged};
use crate::loopback::Crash;
use crate::loopback::core::Core;
use crate::status::Status;

use super::world::World;
use super::{SECOND, copied, copy, meanwhile, plan, world, world_with};

const YEAR: u64 = 365 * 86_400 * 1_000_000;

/// A partition of 30 messages loses them all, and continues at offset 65,537.
fn lose_everything(core: &mut Core, keeps_current: bool) {
    let crash = Crash { lose_tail: 30, skip: 65_537 - 30, keeps_current };
    core.log("orders", "events", 0).unwrap().crash(crash);
}

/// A destination with 30 copies and this `message_expiry`.
fn copied_with_expiry(micros: u64) -> World {
    let mut w = world(1);
    w.down.core.set_message_expiry("orders", "events", micros);
    copy(&mut w, 30);
    // The offset of a send over a hole cannot be on disk before it.
    w.foreign = true;
    w
}

fn assert_running(w: &mut World) {
    w.run(2 * SECOND);
    let feed = w.feed(0);
    assert_eq!((feed.condition.status, feed.counters.gaps), (Status::Running, 0), "{feed:?}");
}

/// Such a partition looks trimmed until its next append skips offsets.
#[test]
fn on_destination_lost_decides_about_a_total_loss_behind_the_old_end() {
    for (killed, expiry) in [(false, u64::MAX), (true, u64::MAX), (false, YEAR)] {
        let mut w = copied_with_expiry(expiry);
        meanwhile(&mut w, killed, |w| {
            lose_everything(&mut w.down.core, true);
            w.cut(false, true);
        });
        w.run(30 * SECOND);
        w.write(true, 0, 30, 10);
        w.until("stopped", |w| w.feed(0).condition.reason == "destination_lost");
        w.kill();
        w.start(1);
        w.until("stopped again", |w| w.feed(0).condition.reason == "destination_lost");
        w.kill();
        w.plan = MirrorPlan { on_destination_lost: OnDestinationLost::Refill, ..plan() }.into();
        w.start(1);
        w.until("sent again", |w| w.read(false, 0).len() == 50);
        assert_running(&mut w);
        let texts = w.read(false, 0).into_iter().map(|(_, text)| text);
        assert!(texts.eq((30..40).chain(0..40).map(|n| format!("message {n}"))));
        let repeats: Vec<_> = w.feed(0).repeats.iter().map(|it| (it.first, it.last)).collect();
        assert_eq!(repeats, [(30, 39)]);
    }
}

#[test]
fn the_expiry_of_an_old_topic_does_not_explain_the_loss_of_new_copies() {
    let mut w = copied_with_expiry(100_000_000);
    w.run(200 * SECOND);
    // A message's number is its time since the start, in microseconds.
    w.write(true, 0, 200_000_000, 10);
    w.until("copied", |w| copied(w, 0, 40));
    let crash = Crash { lose_tail: 40, skip: 65_537 - 40, keeps_current: true };
    w.down.core.log("orders", "events", 0).unwrap().crash(crash);
    w.cut(false, true);
    w.write(true, 0, 200_000_010, 10);
    w.until("stopped", |w| w.feed(0).condition.reason == "destination_lost");
}

#[test]
fn a_destination_whose_retention_may_explain_the_loss_says_so() {
    let mut w = copied_with_expiry(1);
    lose_everything(&mut w.down.core, true);
    w.cut(false, true);
    w.write(true, 0, 30, 10);
    w.until("copied", |w| copied(w, 0, 40));
    assert_running(&mut w);
    assert_eq!(w.read(false, 0).len(), 10);
    assert!(w.feed(0).last_error.contains("no message below offset 65537"), "{:?}", w.feed(0));
}

#[test]
fn a_batch_that_lands_after_an_unseen_loss_stops_the_feed() {
    for (lose_tail, reason) in [(3, "diverged"), (30, "destination_lost")] {
        let mut w = copied_with_expiry(u64::MAX);
        let crash = Crash { lose_tail, keeps_current: true, ..Crash::default() };
        w.down.core.log("orders", "events", 0).unwrap().crash(crash);
        w.write(true, 0, 30, 10);
        w.until("stopped", |w| w.feed(0).condition.reason == reason);
        let detail = w.feed(0).condition.detail;
        assert!(detail.contains("acked messages are gone"), "{detail}");
    }
}

#[test]
fn an_upstream_that_lost_everything_is_another_history_and_no_gap() {
    for killed in [false, true] {
        for on_history_changed in [OnHistoryChanged::Fail, OnHistoryChanged::Restart] {
            let mut w = world_with(MirrorPlan { on_history_changed, ..plan() }, 1);
            copy(&mut w, 30);
            meanwhile(&mut w, killed, |w| {
                lose_everything(&mut w.up.core, false);
                w.write(true, 0, 30, 10);
                w.cut(true, true);
            });
            if on_history_changed == OnHistoryChanged::Fail {
                w.until("stopped", |w| w.feed(0).condition.reason == "history_changed");
                assert_eq!((w.read(false, 0).len(), w.feed(0).counters.gaps), (30, 0));
                continue;
            }
            w.until("copied", |w| copied(w, 0, 65_547));
            assert_running(&mut w);
            assert_eq!(w.read(false, 0).len(), 40);
        }
    }
}

#[test]
fn an_upstream_whose_retention_may_explain_the_loss_has_a_gap() {
    let mut w = world(1);
    w.up.core.set_message_expiry("orders", "events", 1);
    copy(&mut w, 30);
    lose_everything(&mut w.up.core, false);
    w.write(true, 0, 30, 10);
    w.cut(true, true);
    w.until("copied", |w| copied(w, 0, 65_547));
    assert_eq!((w.read(false, 0).len(), w.feed(0).counters.gaps), (40, 1));
}

#[test]
fn an_unused_upstream_with_retention_has_a_hole_and_says_what_is_assumed() {
    let mut w = world(1);
    w.up.core.set_message_expiry("orders", "events", 1);
    w.start(1);
    w.until("running", |w| w.feed(0).condition.status == Status::Running);
    w.up.core.log("orders", "events", 0).unwrap().crash(Crash::default());
    w.write(true, 0, 0, 10);
    w.until("copied", |w| copied(w, 0, 65_547));
    assert_running(&mut w);
    assert!(w.feed(0).last_error.contains("begins at offset 65537"), "{:?}", w.feed(0));
}
