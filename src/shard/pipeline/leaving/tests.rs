//! The order of a removal's steps. `tests/sim/removal.rs` removes mirrors with sends in flight.

use super::*;
use crate::config::{Config, SystemSecrets};
use crate::control::saved::routed_start;
use crate::net::error::ConnFailure;
use crate::shard::event::{Input, Output};
use crate::shard::pipeline::paths::Pacing;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::statefile::StateFiles;
use crate::statefile::store::SaveError;
use crate::time::Now;

const TIMEOUT: Duration = Duration::from_secs(5);
const DEADLINE: Millis = Millis(5_000);

/// A shard whose dials and saves end only when the test says so.
struct Shard {
    pipeline: Pipeline,
    config: Config,
    files: StateFiles,
    now: Now,
    inputs: Vec<Input>,
    /// The generation and the image of the save in flight.
    saving: Option<(u64, Vec<u8>)>,
    /// The highest slot that was dialled.
    slots: u32,
    wake: Wake,
}

impl Shard {
    fn new() -> Shard {
        let text = "[daemon]\nstate_dir = \"s\"\n[clusters.a]\naddress = \"a:1\"\ntoken = \"t\"\n\
                    [sources.r]\nkind = \"random\"\nto = \"a\"\nstream = \"s\"\ntopic = \"t\"\n";
        let config = Config::parse(text, "t.toml", &SystemSecrets).unwrap();
        let pipeline = Pipeline::new(PipelineConfig {
            shard: 0,
            buffer_limit: 64 << 20,
            seed: 7,
            pacing: Pacing::SharedBy(1),
        });
        let (files, now, inputs, saving, slots, wake) = Default::default();
        Shard { pipeline, config, files, now, inputs, saving, slots, wake }
    }

    /// Starts the source from its file, which begins its first save.
    fn add(&mut self, id: u32) {
        let plan = &self.config.routed[0];
        let saved = routed_start(plan, &self.files).unwrap();
        let (spec, _) = saved.open(FeedId(id), plan, false).unwrap();
        self.inputs.push(Input::AddRouted(Box::new(spec)));
        assert_eq!(self.run(), []);
    }

    fn run(&mut self) -> Vec<RemovedSource> {
        let mut removed = Vec::new();
        loop {
            let mut out = Vec::new();
            self.wake = self.pipeline.advance(self.now, self.inputs.drain(..), &mut out);
            for output in out {
                match output {
                    Output::Removed(it) => removed.push(it),
                    Output::Persist { generation, image, .. } => {
                        assert!(self.saving.replace((generation, image)).is_none(), "two saves");
                    }
                    Output::Connect { conn, .. } => self.slots = self.slots.max(conn.0),
                    Output::Close { conn } => {
                        self.inputs.push(Input::ConnDown { conn, cause: ConnFailure::Closed });
                    }
                    _ => {}
                }
            }
            if self.inputs.is_empty() {
                return removed;
            }
        }
    }

    fn end_save(&mut self, is_good: bool) -> Vec<RemovedSource> {
        let (generation, image) = self.saving.take().expect("a save in flight");
        let mut result = Err(SaveError::DiskFull { step: "write", path: "s".into() });
        if is_good {
            result = Ok(());
            self.files = StateFiles::default();
            self.files.add("r", 0, "r.0.state".into(), Ok(&image));
        }
        self.inputs.push(Input::Persisted { source: "r".into(), generation, result });
        self.run()
    }

    /// Removes the source, and lets every save succeed.
    fn remove(&mut self) -> RemovedSource {
        self.inputs.push(Input::Remove("r".into(), TIMEOUT));
        let mut removed = self.run();
        while removed.is_empty() {
            removed = self.end_save(true);
        }
        removed.remove(0)
    }

    fn is_empty(&self) -> bool {
        let pipeline = &self.pipeline;
        pipeline.routed_reports(self.now).is_empty()
            && pipeline.buffered().0 == 0
            && self.saving.is_none()
    }
}

#[test]
fn a_source_that_comes_and_goes_leaves_nothing_and_its_generations_grow() {
    let mut shard = Shard::new();
    let mut generation = 0;
    let mut slots = None;
    for id in 0..50 {
        shard.add(id);
        shard.inputs.push(Input::Pause { source: "r".into(), paused: true });
        let expected = RemovedSource {
            source: "r".into(),
            feeds: vec![FeedId(id)],
            was_drained_in_time: true,
        };
        assert_eq!(shard.remove(), expected);
        assert!(shard.is_empty() && shard.pipeline.paused_sources.is_empty());
        let saved = shard.files.usable().next().unwrap().generation;
        assert!(saved > std::mem::replace(&mut generation, saved));
        assert_eq!(shard.pipeline.saves(), (generation, 0));
        assert_eq!(shard.slots, *slots.get_or_insert(shard.slots), "the slots are used again");
    }
}

#[test]
fn a_save_in_flight_is_awaited_beyond_the_deadline() {
    let mut shard = Shard::new();
    shard.add(0);
    shard.inputs.push(Input::Remove("r".into(), TIMEOUT));
    assert_eq!(shard.run(), []);
    shard.now.mono = Millis(3_600_000);
    assert_eq!(shard.run(), []);
    let removed = shard.end_save(false);
    assert!(
        matches!(removed[..], [RemovedSource { was_drained_in_time: false, .. }])
            && shard.is_empty()
    );
}

#[test]
fn a_failing_save_is_retried_until_the_deadline() {
    let mut shard = Shard::new();
    shard.add(0);
    shard.inputs.push(Input::Remove("r".into(), TIMEOUT));
    let mut removed = shard.run();
    let mut failures = 0;
    while removed.is_empty() {
        if shard.saving.is_some() {
            removed = shard.end_save(false);
            failures += 1;
        } else {
            shard.now.mono = shard.wake.expect("a timer").max(Millis(shard.now.mono.0 + 1));
            removed = shard.run();
        }
    }
    assert_eq!((shard.now.mono, removed[0].was_drained_in_time), (DEADLINE, false));
    assert!(failures > 1 && shard.is_empty());
    assert_eq!(shard.pipeline.saves(), (0, failures));
}

#[test]
fn a_shard_without_the_source_answers_at_once() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.remove(),
        RemovedSource { source: "r".into(), feeds: Vec::new(), was_drained_in_time: true }
    );
}
