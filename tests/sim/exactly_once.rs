//! Every thirteenth seed turns on `exactly_once`. No topic may then get a message twice, unless its
//! source has logged that it might. The checks of each kind of source show that no message is
//! skipped.

use std::collections::BTreeSet;

use crate::batch::SourceKey;
use crate::fanout::stamp::MessageStamp;
use crate::sabotage::{Sabotage, choose};

use crate::sim::REGRESSIONS;
use crate::sim::scenario::WEST;
use crate::sim::seeds::{self, Outcome};
use crate::sim::world::World;

const TO: &str = "to = \"west\"\n";

/// What the sources of such a seed have reported.
#[derive(Default)]
pub struct Reports {
    doubts: Vec<(SourceKey, String)>,
}

pub fn is_on(seed: u64) -> bool {
    seed % 13 == 5 && !REGRESSIONS.contains(&seed)
}

/// Gives these `[sources.…]` tables the key, apart from those of webhooks.
pub fn configure(seed: u64, sources: String) -> String {
    let with_key = |table: &str| match is_on(seed) && !table.contains("kind = \"http\"") {
        true => table.replace(TO, &format!("{TO}exactly_once = true\n")),
        false => table.to_owned(),
    };
    sources.split_inclusive("[sources.").map(with_key).collect()
}

impl Reports {
    pub fn has(&self, source: &str) -> bool {
        self.doubts.iter().any(|(key, _)| **key == *source)
    }

    pub fn handle_note(&mut self, source: &SourceKey, text: &str) {
        if text.starts_with("possible_repeats") {
            self.doubts.push((source.clone(), text.to_owned()));
        }
    }
}

/// Checks a topic of `source` at rest, if the seed has the key.
pub fn judge(world: &mut World, source: &str, topic: (&str, &str), partitions: u32) {
    let Some(reports) = &world.exactly_once else { return };
    let name = format!(" of {}/{}: ", topic.0, topic.1);
    let concerns = |text: &str| text.contains(&name) || !text.contains("partition ");
    if reports.doubts.iter().any(|(key, text)| **key == *source && concerns(text)) {
        return;
    }
    let mut ids = BTreeSet::new();
    for found in (0..partitions).flat_map(|partition| world.clusters[WEST].read(topic, partition)) {
        let stamp = MessageStamp::read(&found.headers).expect("a stamp");
        let is_new = ids.insert((found.id, stamp.position));
        assert!(is_new, "{source} sent {:#x} to {topic:?} twice, and did not say so", found.id);
    }
}

#[test]
fn offsets_that_hide_uncovered_messages_are_caught() {
    choose(Some(Sabotage::LatestEndSaved));
    let is_caught = |it| matches!(it, Outcome::Failed(why) if why.contains("did not say so"));
    // Only about one in fifty of these seeds meets the bug, and any change of timing picks others.
    assert!((2500..12_000).filter(|seed| is_on(*seed)).map(seeds::attempt).any(is_caught));
}

#[test]
#[ignore = "a part of every_seed"]
fn seeds_with_exactly_once() {
    seeds::run_those(is_on);
}
