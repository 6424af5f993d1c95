//! The consumer group of a standby's topics, which an administrator also rewinds and deletes.
//!
//! The group consumes only upstream. At a quiet point, a failover must leave it the messages that
//! it has yet to read there, and none that it has read.

use crate::sim::cluster::Cluster;
use crate::sim::scenario::{EAST, STREAM, WEST};
use crate::sim::world::World;

const GROUP: &str = "readers";

/// Moves the group to any message of a partition, or deletes it.
pub fn act(world: &mut World, rng: &mut fastrand::Rng, topic: &str, partition: u32) {
    let names = (STREAM, topic, GROUP);
    let east = &mut world.clusters[EAST];
    let offset = rng.choice(east.read((STREAM, topic), partition)).map(|found| found.offset);
    let deletes = rng.u8(0..5) == 0;
    if deletes {
        east.core.forget_group(names);
    }
    if !deletes || rng.bool() {
        east.core.set_group_offset(names, partition, offset);
    }
    let stored = east.core.group_offset(names, partition);
    world.story.tell(|| format!("the group of {topic} is at {stored:?} in partition {partition}"));
}

/// Moves the group's offset back to the end of a log that has shrunk, as the server does.
pub fn handle_shorter_log(world: &mut World, topic: &str, partition: u32) {
    let names = (STREAM, topic, GROUP);
    let east = &mut world.clusters[EAST];
    if let Some(stored) = east.core.group_offset(names, partition) {
        let last = east.read((STREAM, topic), partition).last().map(|found| found.offset);
        east.core.set_group_offset(names, partition, last.min(Some(stored)));
    }
}

/// The payloads of the messages that the group has read in one cluster, and of the others.
fn split(cluster: &mut Cluster, topic: &str, partition: u32) -> [Vec<Vec<u8>>; 2] {
    let stored = cluster.core.group_offset((STREAM, topic, GROUP), partition);
    let found = cluster.read((STREAM, topic), partition);
    [true, false].map(|is_read| {
        let part = found.iter().filter(|it| (Some(it.offset) <= stored) == is_read);
        part.map(|it| it.payload.clone()).collect()
    })
}

/// Checks a partition whose copy is complete.
pub fn check(world: &mut World, topic: &str, partition: u32) {
    let [read, due] = split(&mut world.clusters[EAST], topic, partition);
    let [_, unread] = split(&mut world.clusters[WEST], topic, partition);
    assert!(unread.ends_with(&due), "the group would skip messages of {topic}, {partition}");
    let repeats = unread.iter().any(|payload| read.contains(payload));
    assert!(!repeats, "the group would read messages of {topic}, {partition} again");
}
