//! Feeds are removed at random moments and added again, amid all other faults.
//!
//! A mirror feed returns with the spec of its first start, so only the carried entry can tell it
//! where to continue. It keeps its id, because the simulated control thread addresses it by that.
//! A capture is opened from its last saved entry under a new id, so that no event of its old
//! sessions reaches it.

use std::cell::Cell;

use crate::batch::FeedId;
use crate::shard::event::{CaptureSpec, Event, FeedSpec, FromControl};
use crate::shard::pipeline::Pipeline;
use crate::statefile::routed::Checkpoint;
use crate::time::Now;

use crate::sim::{run, seeds};

thread_local! {
    /// Removed mirror feeds and captures, if the seeds of this thread remove any.
    static REMOVED: Cell<Option<[u64; 2]>> = const { Cell::new(None) };
}

/// The most removals in the life of a shard, so that it comes to rest.
const MOST: u32 = 4;

#[derive(Default)]
pub struct Remover {
    feeds: Vec<FeedSpec>,
    captures: Vec<CaptureSpec>,
    leaving: Option<FeedId>,
    removals: u32,
}

impl Remover {
    pub fn before_step(&mut self, shard: &mut Pipeline, events: &[Event], rng: &mut fastrand::Rng) {
        if REMOVED.get().is_none() {
            return;
        }
        let is_adding = events.iter().any(|event| matches!(event, Event::Control(_)));
        if !is_adding && self.leaving.is_none() && self.removals < MOST && rng.u8(0..40) == 0 {
            let feeds = self.feeds.iter().map(|spec| spec.id);
            let ids: Vec<_> = feeds.chain(self.captures.iter().map(|spec| spec.id)).collect();
            self.leaving = rng.choice(ids).inspect(|id| shard.remove_feed(*id));
            self.removals += 1;
        }
        for event in events {
            match event {
                Event::Control(FromControl::AddFeed(spec)) => self.feeds.push((**spec).clone()),
                Event::Control(FromControl::AddCapture(it)) => self.captures.push((**it).clone()),
                _ => {}
            }
        }
    }

    /// The event that adds the feed again, once it is gone.
    pub fn after_step(&mut self, shard: &Pipeline, now: Now) -> Option<Event> {
        let id = self.leaving.take_if(|id| {
            shard.snapshot(now).iter().all(|feed| feed.id != *id)
                && shard.captures(now).iter().all(|capture| capture.id != *id)
        })?;
        let [feeds, captures] = REMOVED.get()?;
        if let Some(spec) = self.feeds.extract_if(.., |spec| spec.id == id).next() {
            REMOVED.set(Some([feeds + 1, captures]));
            return Some(Event::Control(FromControl::AddFeed(Box::new(spec))));
        }
        let mut spec = self.captures.extract_if(.., |spec| spec.id == id).next()?;
        spec.id.0 += 1000;
        spec.saved = shard.carried_routed(&spec.plan.key).iter().find_map(|entry| {
            let Checkpoint::Slot(slot) = entry.checkpoint.clone() else { return None };
            (slot.slot == spec.plan.slot).then(|| entry.delivery.clone().with_slot(*slot))
        });
        REMOVED.set(Some([feeds, captures + 1]));
        Some(Event::Control(FromControl::AddCapture(Box::new(spec))))
    }
}

#[test]
fn a_removed_feed_that_is_added_again_loses_and_repeats_nothing() {
    let (first, count) = (seeds::variable("SEED"), seeds::variable("SEEDS").unwrap_or(40));
    REMOVED.set(Some([0, 0]));
    for seed in first.map_or(0..count, |seed| seed..seed + 1) {
        eprintln!("seed {seed}");
        run::run(seed, first.is_some());
    }
    let [feeds, captures] = REMOVED.take().expect("it was set");
    assert!(first.is_some() || (feeds >= count && captures > 0), "{feeds} and {captures} removed");
}
