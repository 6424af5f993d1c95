//! Decides the number of shards and `max_buffered_bytes`, where the configuration says `"auto"`.
//!
//! [`decide`] is pure. [`Sizing::plan`] applies it to this machine.

use std::collections::BTreeSet;
use std::fmt;

use super::StartError;
use super::machine::Machine;
use super::placement::{Placement, topic_count};
use super::saved::known_feeds;
use crate::config::budget::{self, FEED_SHARE, SHARD_BUFFERS, SHARD_RESERVE};
use crate::config::value::show_size;
use crate::config::{Config, Shards};
use crate::os::pin::{allowed_cpus, choose_cpus};
use crate::statefile::inspect::FoundFile;

const MIB: u64 = 1 << 20;
/// What the process may need beyond its buffers: 64 MiB, and a largest message of 64 MiB.
const HEADROOM: u64 = 128 * MIB;
/// The least automatic budget, with which one shard holds two batches of 8 MiB.
const MIN_BUFFERS: u64 = 32 * MIB;

/// The shards and buffers of a daemon.
#[derive(Debug)]
pub(crate) struct Sizing {
    /// One CPU per shard.
    pub cpus: Vec<u16>,
    /// Whether the shards are pinned to `cpus`. If not, only the number of `cpus` matters.
    pub is_pinned: bool,
    /// The effective `max_buffered_bytes`.
    pub buffers: u64,
}

/// What a configuration asks for.
struct ResourceDemand {
    shards: Shards,
    /// `None` for `"auto"`.
    buffers: Option<u64>,
    /// The largest `max_batch_bytes`.
    batch: u64,
    /// The topics of mirrors, and the routed sources.
    topics: usize,
    /// Whether feeds can appear. A mirror learns its partitions later, and upstream can add more.
    has_mirrors: bool,
    /// The topic number and partition of each feed that is known so far.
    feeds: BTreeSet<(usize, u32)>,
}

impl Sizing {
    /// The sizing on this machine, given the partitions in the state files `found`.
    pub fn plan(config: &Config, found: &[FoundFile]) -> Result<Sizing, StartError> {
        let machine = Machine::read();
        let allowed = allowed_cpus()?;
        let mut cpus = choose_cpus(config.daemon.shards, &allowed)?;
        let batches = config.mirrors.iter().map(|it| budget::planned_batch(it.max_batch_bytes));
        let batches = batches.chain(config.routed.iter().map(|it| it.delivery.max_batch_bytes));
        let demand = ResourceDemand {
            shards: config.daemon.shards,
            buffers: (!config.has_auto_buffers).then_some(config.daemon.max_buffered_bytes),
            batch: batches.max().map_or(0, u64::from),
            topics: topic_count(config),
            has_mirrors: !config.mirrors.is_empty(),
            feeds: known_feeds(config, found),
        };
        let (shards, buffers) = decide(&demand, machine);
        cpus.truncate(usize::from(shards));
        let sizing = Sizing { cpus, is_pinned: machine.should_pin(&allowed), buffers };
        budget::check_minimum(buffers, sizing.shards())?;
        Ok(sizing)
    }

    pub fn shards(&self) -> u16 {
        u16::try_from(self.cpus.len()).unwrap_or(u16::MAX)
    }
}

impl fmt::Display for Sizing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = self.shards();
        let buffers = show_size(self.buffers);
        write!(f, "on this machine: shards = {shards}, max_buffered_bytes = \"{buffers}\"")
    }
}

/// The number of shards and the bytes of all their buffers.
fn decide(demand: &ResourceDemand, machine: Machine) -> (u16, u64) {
    let (least, most) = match demand.shards {
        Shards::Count(count) => (count, count),
        Shards::Auto if demand.has_mirrors => (1, machine.cpus),
        Shards::Auto => (1, machine.cpus.min(demand.topics.try_into().unwrap_or(u16::MAX)).max(1)),
    };
    let buffers = demand.buffers.unwrap_or_else(|| {
        let needed = u64::from(least) * (SHARD_RESERVE + FEED_SHARE);
        (u64::from(most) * SHARD_BUFFERS).min(ceiling(machine)).max(needed)
    });
    let fullest =
        |shards| Placement { topics: demand.topics, shards }.fullest(demand.feeds.iter().copied());
    (budget::auto_shards(buffers, most, demand.batch, fullest).max(least), buffers)
}

/// The most that automatic buffers may take. Beyond one shard's worth, they leave half of the
/// cgroup's limit to socket buffers, plug-ins and the page cache, and three quarters of the RAM to
/// other programs.
fn ceiling(Machine { ram, memory_limit, .. }: Machine) -> u64 {
    let share = (memory_limit / 2).min(ram / 4).max(SHARD_BUFFERS);
    let room = memory_limit.min(ram).saturating_sub(HEADROOM);
    share.min(room).max(MIN_BUFFERS) / MIB * MIB
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;
    const NO_LIMIT: u64 = u64::MAX;

    fn mirror() -> ResourceDemand {
        ResourceDemand {
            shards: Shards::Auto,
            buffers: None,
            batch: 8 * MIB,
            topics: 1,
            has_mirrors: true,
            feeds: [(0, 0)].into(),
        }
    }

    /// The shards and the MiB of buffers.
    fn sized(demand: &ResourceDemand, cpus: u16, ram: u64, memory_limit: u64) -> (u16, u64) {
        let (shards, buffers) = decide(demand, Machine { cpus, ram, memory_limit });
        (shards, buffers / MIB)
    }

    #[test]
    fn the_defaults_follow_the_machine() {
        for (cpus, ram, limit, expected) in [
            (1, GIB, NO_LIMIT, (1, 128)),
            (2, 4 * GIB, NO_LIMIT, (2, 256)),
            (8, 16 * GIB, NO_LIMIT, (8, 1024)),
            (32, 64 * GIB, NO_LIMIT, (32, 4096)),
            (128, 512 * GIB, NO_LIMIT, (128, 16_384)),
            // A quarter of the RAM, but not less than one shard's worth.
            (32, 8 * GIB, NO_LIMIT, (32, 2048)),
            (2, 470 * MIB, NO_LIMIT, (2, 128)),
            // Containers: half of the limit, and always the headroom.
            (8, 64 * GIB, 4 * GIB, (8, 1024)),
            (8, 64 * GIB, GIB, (8, 512)),
            (128, 512 * GIB, GIB, (21, 512)),
            (8, 64 * GIB, 256 * MIB, (5, 128)),
            (8, 64 * GIB, 200_000_000, (2, 62)),
            (8, 64 * GIB, 128 * MIB, (1, 32)),
            (8, 64 * GIB, 0, (1, 32)),
        ] {
            assert_eq!(sized(&mirror(), cpus, ram, limit), expected, "{cpus}, {ram}, {limit}");
        }
    }

    #[test]
    fn a_stated_value_is_kept_and_the_other_follows_it() {
        let shards = |count| ResourceDemand { shards: Shards::Count(count), ..mirror() };
        assert_eq!(sized(&shards(1), 32, 64 * GIB, NO_LIMIT), (1, 128));
        assert_eq!(sized(&shards(24), 2, 64 * GIB, NO_LIMIT), (24, 3072), "beyond the CPU quota");
        assert_eq!(sized(&shards(8), 8, 64 * GIB, 128 * MIB), (8, 66), "their reserves");
        let buffers = |bytes| ResourceDemand { buffers: Some(bytes), ..mirror() };
        assert_eq!(sized(&buffers(128 * MIB), 32, 64 * GIB, NO_LIMIT), (5, 128));
        assert_eq!(sized(&buffers(8 * GIB), 4, 64 * GIB, GIB), (4, 8192));
    }

    #[test]
    fn routed_sources_get_no_more_shards_than_they_can_use() {
        for (topics, expected) in [(0, (1, 128)), (1, (1, 128)), (3, (3, 384)), (40, (32, 4096))] {
            let feeds = (0..topics).map(|topic| (topic, 0)).collect();
            let routed = ResourceDemand { topics, has_mirrors: false, feeds, ..mirror() };
            assert_eq!(sized(&routed, 32, 64 * GIB, NO_LIMIT), expected);
        }
    }

    proptest! {
        #[test]
        fn the_defaults_start_and_leave_the_headroom(
            cpus in 1_u16..300, ram in 0..64 * GIB, memory_limit in 0..4 * GIB,
        ) {
            let (shards, buffers) = decide(&mirror(), Machine { cpus, ram, memory_limit });
            let memory = ram.min(memory_limit);
            prop_assert!(shards <= cpus && budget::check_minimum(buffers, shards).is_ok());
            prop_assert!(buffers + HEADROOM <= memory || buffers == MIN_BUFFERS);
            prop_assert!(buffers >= SHARD_BUFFERS || memory < SHARD_BUFFERS + HEADROOM);
        }
    }
}
