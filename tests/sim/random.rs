//! A source of `kind = "random"` in every fifth seed, and what must hold of its messages.

use std::collections::HashMap;

use twox_hash::XxHash3_128;

use crate::sim::daemon::Daemon;
use crate::sim::exactly_once;
use crate::sim::scenario::WEST;
use crate::sim::world::World;

const KEY: &str = "random";
const TOPIC: (&str, &str) = ("generated", "messages");

/// The configured source, and what the destination holds of it.
pub struct Generator {
    /// Its `[sources.…]` table.
    pub config: String,
    max_count: u64,
    partitions: u32,
    /// The highest saved count that was checked.
    checked: u64,
}

impl Generator {
    /// Draws from a generator of its own, so that the other seeds keep their stories.
    pub fn of(seed: u64) -> Option<Generator> {
        let mut rng = seed.is_multiple_of(5).then(|| fastrand::Rng::with_seed(!seed))?;
        let max_count = rng.u64(1..600);
        let partitions = rng.u32(1..4);
        let interval = [0, 20, 300, 1000][rng.usize(0..4)];
        let (stream, topic) = TOPIC;
        let config = format!(
            "[sources.{KEY}]\nkind = \"random\"\nto = \"west\"\nstream = {stream:?}\n\
             topic = {topic:?}\ninterval = \"{interval}ms\"\nmessages_range = [{}, 30]\n\
             payload_size = {}\nmax_count = {max_count}\nmax_batch_bytes = \"4KiB\"\n\
             retry_interval = \"50ms\"\nmax_retry_interval = \"1s\"\n\
             topic_defaults = {{ partitions_count = {partitions} }}\n",
            rng.u32(0..=30),
            rng.u32(0..300),
        );
        Some(Generator { config, max_count, partitions, checked: 0 })
    }

    /// I1: every message below the count on disk is at the destination. Checked after every step.
    pub fn check(&mut self, world: &mut World) {
        let Some((seed, count)) = saved(world) else { return };
        assert!(count >= self.checked, "the saved count fell from {} to {count}", self.checked);
        if count > self.checked {
            let there = self.delivered(world);
            let lost = (self.checked..count).find(|n| !there.contains_key(&id(seed, *n)));
            assert_eq!(lost, None, "I1: the count {count} is saved, and a message is missing");
            self.checked = count;
        }
    }

    pub fn is_at_rest(&self, world: &World, daemon: &Daemon) -> bool {
        let feeds =
            daemon.shards.iter().flat_map(|it| it.pipeline.routed_reports(world.agenda.clock()));
        let mut feeds = feeds.filter(|feed| *feed.source == *KEY);
        let done = self.max_count.to_string();
        feeds.any(|feed| feed.status.position == done && feed.pending_batches == 0)
            && self.checked == self.max_count
    }

    /// At rest the destination holds `max_count` messages and no other, some perhaps twice.
    pub fn judge(&self, world: &mut World) {
        assert_eq!(self.delivered(world).len() as u64, self.max_count);
        exactly_once::judge(world, KEY, TOPIC, self.partitions);
    }

    /// The payload of each id at the destination. A repeat must equal the first copy.
    fn delivered(&self, world: &mut World) -> HashMap<u128, Vec<u8>> {
        let mut payloads = HashMap::new();
        for found in (0..self.partitions).flat_map(|n| world.clusters[WEST].read(TOPIC, n)) {
            let before = payloads.insert(found.id, found.payload.clone());
            assert!(before.is_none_or(|it| it == found.payload), "{:x} has two payloads", found.id);
        }
        payloads
    }
}

/// The seed and the count in the durable checkpoint.
fn saved(world: &World) -> Option<(u64, u64)> {
    let bytes = &world.disk.checkpoint(KEY)?.checkpoint.bytes;
    let (seed, count): (Option<u64>, u64) = postcard::from_bytes(bytes).expect("a checkpoint");
    Some((seed?, count))
}

fn id(seed: u64, number: u64) -> u128 {
    let hash = XxHash3_128::oneshot_with_seed(seed, &number.to_le_bytes());
    hash & !(0xf << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62
}
