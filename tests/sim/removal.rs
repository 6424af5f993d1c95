//! Feeds are removed at random moments and added again, amid all other faults.
//!
//! A mirror feed returns with the spec of its first start, so only the carried entry can tell it
//! where to continue. It keeps its id, because the simulated control thread addresses it by that.
//! A routed source is opened from its last saved entry under a new id, so that no event of its old
//! sessions reaches it.
//!
//! A whole mirror is removed as a reload does it, half of the time with no time to drain. It
//! returns from its file alone.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::FeedId;
use crate::config::{MirrorPlan, RoutedPlan};
use crate::control::saved::SavedRouted;
use crate::shard::event::{FeedSpec, Input};
use crate::shard::pipeline::Pipeline;
use crate::shard::pipeline::leaving::RemovedSource;
use crate::time::Now;

use crate::sim::agenda::NewSource;
use crate::sim::world::World;
use crate::sim::{run, seeds};

thread_local! {
    /// Removed mirror and routed feeds, if the seeds of this thread remove any.
    static REMOVED: Cell<Option<[u64; 2]>> = const { Cell::new(None) };
    /// Mirrors that were removed after and at their deadline, if the seeds remove any.
    static RELOADED: Cell<Option<[u64; 2]>> = const { Cell::new(None) };
}

/// The most removals in the life of a shard, so that it comes to rest.
const MOST: u32 = 4;

#[derive(Default)]
pub struct Remover {
    feeds: Vec<FeedSpec>,
    /// Each with its `accept_gap`.
    routed: Vec<(FeedId, RoutedPlan, bool)>,
    leaving: Option<FeedId>,
    reloading: Option<Arc<MirrorPlan>>,
    removals: u32,
}

pub enum Again {
    Mirror(Input),
    Routed(NewSource),
}

/// Whether the input may add a feed, or belongs to a sequence that does.
fn is_from_control(input: &Input) -> bool {
    matches!(
        input,
        Input::Carry { .. }
            | Input::AddFeed(_)
            | Input::Abandon { .. }
            | Input::DestinationReady { .. }
            | Input::ReleaseDestination { .. }
            | Input::DestinationChanged { .. }
            | Input::OversizePermitGranted { .. }
            | Input::Pause { .. }
            | Input::Restart { .. }
            | Input::Drain
    )
}

impl Remover {
    pub fn note_routed(&mut self, source: &NewSource) {
        self.routed.push((source.spec.id, source.plan.clone(), source.accept_gap));
    }

    /// Never adds this feed again, because the control thread has dropped it.
    pub fn forget(&mut self, id: FeedId) {
        self.feeds.retain(|spec| spec.id != id);
        self.leaving.take_if(|it| *it == id);
    }

    /// May add a removal to the inputs of a step.
    pub fn before_step(&mut self, inputs: &mut Vec<Input>, rng: &mut fastrand::Rng) {
        if REMOVED.get().is_none() && RELOADED.get().is_none() {
            return;
        }
        let is_adding = inputs.iter().any(is_from_control);
        let is_idle = !is_adding && self.leaving.is_none() && self.reloading.is_none();
        let is_due = is_idle && self.removals < MOST && rng.u8(0..40) == 0;
        if is_due && RELOADED.get().is_some() {
            self.reloading = rng.choice(&self.feeds).map(|spec| spec.plan.clone());
            let timeout = Duration::from_secs(if rng.bool() { 0 } else { 30 });
            inputs.extend(self.reloading.iter().map(|it| Input::Remove(it.key.clone(), timeout)));
            self.removals += 1;
        } else if is_due {
            let feeds = self.feeds.iter().map(|spec| spec.id);
            let ids: Vec<_> = feeds.chain(self.routed.iter().map(|it| it.0)).collect();
            self.leaving = rng.choice(ids);
            inputs.extend(self.leaving.map(Input::Release));
            self.removals += 1;
        }
        for input in inputs {
            if let Input::AddFeed(spec) = input {
                self.feeds.push((**spec).clone());
            }
        }
    }

    /// What adds the mirror again, once it is gone from the shard with this number.
    pub fn reload(&mut self, removed: RemovedSource, number: u16, world: &mut World) -> Vec<Input> {
        let plan = self.reloading.take().expect("a removal");
        let source = removed.source;
        let mut counts = RELOADED.get().expect("it was set");
        counts[usize::from(!removed.was_drained_in_time)] += 1;
        RELOADED.set(Some(counts));
        let files = world.disk.settle_where(|key, it| (key, it) == (&*source, number)).of(&source);
        let file = files.usable().find(|file| file.shard == number);
        let (generation, entries) = file.map(|it| (it.generation, it.feeds.clone())).unzip();
        let generation = generation.unwrap_or(0);
        let entries = entries.unwrap_or_default();
        let paused = world.paused.contains(&source);
        let specs = self.feeds.extract_if(.., |spec| spec.plan.key == source);
        let feeds: Vec<_> = specs.map(|spec| Input::AddFeed(Box::new(spec))).collect();
        let first = [Input::Pause { source, paused }, Input::Carry { plan, generation, entries }];
        first.into_iter().chain(feeds).collect()
    }

    /// What adds the feed again, once it is gone.
    pub fn released(&mut self, id: FeedId, shard: &Pipeline, now: Now) -> Option<Again> {
        assert_eq!(self.leaving.take(), Some(id));
        assert!(shard.feed_reports(now).iter().all(|feed| feed.id != id));
        assert!(shard.routed_reports(now).iter().all(|feed| feed.id != id));
        let [feeds, captures] = REMOVED.get()?;
        if let Some(spec) = self.feeds.extract_if(.., |spec| spec.id == id).next() {
            REMOVED.set(Some([feeds + 1, captures]));
            return Some(Again::Mirror(Input::AddFeed(Box::new(spec))));
        }
        let (_, plan, accept_gap) = self.routed.extract_if(.., |it| it.0 == id).next()?;
        let entry = shard.carried_routed(&plan.delivery.key).first().cloned();
        let saved =
            SavedRouted { entry, carried: Vec::new(), generation: 0, set_aside: Vec::new() };
        let (spec, _) = saved.open(FeedId(id.0 + 1000), &plan, accept_gap).expect("its checkpoint");
        REMOVED.set(Some([feeds, captures + 1]));
        Some(Again::Routed(NewSource { spec: Box::new(spec), plan, accept_gap }))
    }
}

#[test]
fn a_removed_feed_that_is_added_again_loses_and_repeats_nothing() {
    let first = seeds::variable("SEED");
    let count = seeds::variable("SEEDS").unwrap_or(40);
    REMOVED.set(Some([0, 0]));
    for seed in first.map_or(0..count, |seed| seed..seed + 1) {
        eprintln!("seed {seed}");
        run::run(seed, first.is_some());
    }
    let [feeds, captures] = REMOVED.take().expect("it was set");
    assert!(first.is_some() || (feeds >= count && captures > 0), "{feeds} and {captures} removed");
}

#[test]
fn a_reloaded_mirror_loses_and_repeats_nothing_even_if_it_has_not_drained() {
    let first = seeds::variable("SEED");
    let count = seeds::variable("SEEDS").unwrap_or(40);
    RELOADED.set(Some([0, 0]));
    for seed in first.map_or(0..count, |seed| seed..seed + 1) {
        eprintln!("seed {seed}");
        run::run(seed, first.is_some());
    }
    let [drained, cut] = RELOADED.take().expect("it was set");
    assert!(first.is_some() || drained.min(cut) >= count / 2, "{drained} drained, {cut} cut short");
}
