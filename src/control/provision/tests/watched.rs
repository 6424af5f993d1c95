//! The watcher's lookups stand in for those of periodic rounds.

use super::*;
use crate::shard::mirror::watcher::WatchRequest;

/// A running mirror whose next round is due at 5 s, and whose topic the watcher has seen at 4 s.
fn watched_world(partitions_at_lookup: u32) -> World {
    let mut world = World::new(plan(&["a"]), &[]);
    world.up.put("s", "a", 2, 100);
    assert_eq!(world.settle(), Millis(5_000));
    world.up.put("s", "a", partitions_at_lookup, 100);
    world.mono = 4_000;
    let reply = Reply::Topic(Some(info("a", &world.up.topics[&("s".into(), "a".into())])));
    let (now, request) = (world.now(), WatchRequest::Lookup(TopicName::new("s", "a")));
    world.machine.watched_replies().handle_reply(now, &request, Some(&reply));
    world.look_ups = 0;
    world
}

#[test]
fn an_unchanged_lookup_replaces_one_request_and_keeps_its_date() {
    let mut world = watched_world(2);
    for (at, look_ups, found_at) in [(5_000, 1, 4_000), (10_000, 3, 10_000)] {
        world.mono = at;
        world.settle();
        assert_eq!(world.look_ups, look_ups);
        assert_eq!(world.machine.partitions_found_at(), Some(UnixMicros(found_at * 1000)));
    }
}

#[test]
fn a_changed_topic_is_looked_up_again() {
    let mut world = watched_world(3);
    world.up.put("s", "a", 4, 100);
    world.mono = 5_000;
    world.settle();
    assert_eq!(world.added.len(), 4);
}

#[test]
fn a_command_that_waits_for_the_present_state_gets_a_new_lookup() {
    let mut world = watched_world(2);
    world.up.put("s", "a", 3, 100);
    world.mono = 4_100;
    world.machine.hurry_all(world.now());
    world.settle();
    assert_eq!(world.added.len(), 3);
}
