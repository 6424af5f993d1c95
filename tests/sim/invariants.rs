//! The invariants that must hold after every step (I1 to I5 in ARCHITECTURE.md). I6 concerns
//! threads, which the simulator lacks; `tests/tidy` and `clippy.toml` enforce it.

use crate::batch::{OffsetMap, SourceKey, TopicName};
use crate::config::budget::{FEED_SHARE, OVERSIZE_PERMIT_BYTES, SHARD_RESERVE};
use crate::status::Status;
use crate::status::report::FeedReport;

use crate::sim::daemon::{Daemon, Shard};
use crate::sim::scenario::{Topic, WEST};
use crate::sim::shadow::Line;
use crate::sim::world::World;

/// The most scheduled events, because all requests are bounded (I5).
const MOST_DUE: usize = 2000;
/// One read, and the 32 spare buffers for its next rows, bytes.
const CAPTURE_AT_REST: u64 = FEED_SHARE + 32 * (6 << 10);

/// Checks every shard that took a turn.
pub fn check(world: &World, daemon: &Daemon, topics: &[Topic], lines: &[Line]) {
    if world.agenda.len() >= MOST_DUE {
        let due = world.agenda.all().filter(|due| !daemon.wires.has_outlived(due)).count();
        assert!(due < MOST_DUE, "I5: {due} things are due");
    }
    for (number, shard) in (0..).zip(&daemon.shards) {
        if !shard.has_turned {
            continue;
        }
        buffers(shard);
        for feed in shard.pipeline.feed_reports(world.agenda.clock()) {
            positions(world, number, &feed);
            stops(topics, lines, &feed);
        }
    }
}

/// Checks that held, reserved and lent memory stays within its bounds.
fn buffers(shard: &Shard) {
    let (held, limit) = shard.pipeline.buffered();
    let (lent, _) = shard.pipeline.reserve();
    let most =
        limit - SHARD_RESERVE + lent + shard.memory.slot.map_or(0, |_| OVERSIZE_PERMIT_BYTES);
    assert!(held <= most, "{held} bytes are held, {most} are allowed");
    let seen = shard.memory.bytes();
    assert!(seen <= held, "{seen} bytes are on their way, {held} are in the books");
    assert!(lent <= SHARD_RESERVE, "{lent} bytes of the reserve are lent");
}

/// I1: durable ≤ watermark, and what is called durable is on disk.
fn positions(world: &World, shard: u16, feed: &FeedReport) {
    let durable = feed.durable_position;
    let position = feed.position;
    let entry = world.disk.entry(&feed.source, shard, &feed.upstream, feed.partition);
    // By the disk: status shows no more as durable than the position anyway.
    let on_disk = entry.map_or((0, 0), |entry| (entry.epoch, entry.position));
    assert!(on_disk <= (feed.epoch, position), "I1: {on_disk:?} is on disk: {feed:?}");
    let saved =
        entry.map_or(0, |entry| if entry.epoch == feed.epoch { entry.position } else { durable });
    assert!(durable <= saved, "I1: {durable} is called durable, {saved} is on disk: {feed:?}");
}

/// A feed may stop permanently only for a reason that a fault justifies.
fn stops(topics: &[Topic], lines: &[Line], feed: &FeedReport) {
    if feed.condition.status != Status::Error {
        return;
    }
    let is_it =
        |line: &&Line| topics[line.topic].name == feed.upstream && line.partition == feed.partition;
    let line = lines.iter().find(is_it).expect("a partition that is written to");
    let is_excused = line.excuses.contains(feed.condition.reason);
    assert!(is_excused, "stopped without a cause: {feed:#?}");
}

/// What is on disk must lead to the message about to be sent, whether the send is applied or not:
/// this is what makes a kill at this instant harmless. A feed `may_be_misled` if it reaches a
/// failed node.
pub fn check_send(
    world: &mut World,
    (source, shard): (&SourceKey, u16),
    (stream, topic, partition): (&str, &str, u32),
    first: u64,
    may_be_misled: bool,
) {
    let Some(log) = world.clusters[WEST].log((stream, topic), partition) else { return };
    let end = log.stored_end();
    let is_empty = log.messages() == 0;
    let name = TopicName::new(stream, topic);
    let entry = world.disk.entry(source, shard, &name, partition);
    let replaced_at = world.replaced.get(&name).copied().unwrap_or_default();
    if entry.is_some_and(|entry| entry.downstream_created_at <= replaced_at) {
        // Nobody can know yet that this is another topic.
        return;
    }
    let which = format!("upstream offset {first} to {name}/{partition}");
    let entry = entry.unwrap_or_else(|| panic!("I1: {which} is sent without a saved state"));
    assert!(!entry.clean_stop, "I1: {which} is sent while the disk says that all was in order");
    if world.shared.contains(&(name, partition)) {
        // Its end says nothing about the copy.
        return;
    }
    let map = OffsetMap::from_pieces(entry.deltas.clone());
    if is_empty && end == 1 && map.upstream(0) == Some(first) {
        // A log whose only message has expired reports the same end as an unused one. The feed
        // learns the difference from the offset of this send, and the oracle checks the result.
        return;
    }
    let leads_to = map.upstream(end);
    if may_be_misled && leads_to < Some(first) {
        // A node that has kept a lost tail shows the expected end, and then refuses the send.
        return;
    }
    assert_eq!(leads_to, Some(first), "I1: {which} at {end}, the disk leads elsewhere");
}

/// The accounted bytes beyond what outstanding requests may return and what captures keep for
/// reuse.
pub fn held_for_nobody(world: &World, shard: &Shard) -> u64 {
    let reads = shard.pipeline.routed_reports(world.agenda.clock()).len() as u64 * CAPTURE_AT_REST;
    shard.pipeline.buffered().0.saturating_sub(shard.memory.bytes() + reads)
}

/// Nobody waits for the reserve.
pub fn check_rest(daemon: &Daemon) {
    for shard in &daemon.shards {
        let (lent, waiting) = shard.pipeline.reserve();
        assert!(waiting == 0, "{lent} bytes stay lent, {waiting} wait");
    }
}
