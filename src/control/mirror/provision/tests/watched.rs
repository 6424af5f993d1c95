//! The watcher's lookups stand in for those of periodic rounds.

use super::*;
use crate::ingest::iggy::watcher::{StreamSummary, WatchRequest, totals_of};

/// A running mirror whose next round is due at 5 s, and whose topic the watcher has seen at 4 s.
fn watched_world(partitions_at_lookup: u32) -> World {
    let mut world = World::new(plan(&["a"]), &[]);
    world.up.put("s", "a", 2, 100);
    assert_eq!(world.settle(), Millis(5_000));
    world.up.put("s", "a", partitions_at_lookup, 100);
    world.mono = 4_000;
    let reply = Reply::Topic(Some(info("a", &world.up.topics[&("s".into(), "a".into())])));
    let now = world.now();
    let request = WatchRequest::Lookup(TopicName::new("s", "a"));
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
        assert_eq!(world.machine.partitions_found_at(), Some(Millis(found_at)));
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

/// Gives the provisioner a summary of upstream, and before that a listing if `lists` is set.
fn watch(world: &mut World, lists: bool) {
    let topics = Vec::from_iter(world.up.topics.iter().map(|((_, name), topic)| info(name, topic)));
    let now = world.now();
    let summary = StreamSummary::from([("s".into(), totals_of(&topics))]);
    if lists {
        let request = WatchRequest::Listing { stream: "s".into(), max_reply_bytes: u64::MAX };
        world.machine.watched_replies().handle_reply(now, &request, Some(&Reply::Topics(topics)));
    }
    world.machine.watched_replies().handle_summary(now, now.mono, Some(&summary));
}

/// The lookups on both clusters in each round from 5 s to 25 s, of a mirror of silent topics that
/// the watcher has listed at 1 s.
fn lookups_of_silent_topics(count: usize, has_summaries: bool) -> [usize; 5] {
    let names = Vec::from_iter((0..count).map(|number| format!("t{number}")));
    let mut world = World::new(plan(&Vec::from_iter(names.iter().map(String::as_str))), &[]);
    names.iter().for_each(|name| world.up.put("s", name, 2, 100));
    world.mono = 100;
    world.settle();
    world.mono = 1_000;
    watch(&mut world, true);
    [1, 2, 3, 4, 5].map(|round| {
        world.mono = 100 + round * 5_000;
        world.look_ups = 0;
        has_summaries.then(|| watch(&mut world, false));
        world.settle();
        world.look_ups
    })
}

#[test]
fn many_silent_topics_skip_their_rounds_only_while_summaries_show_no_change() {
    assert_eq!(
        lookups_of_silent_topics(20, true),
        [0, 0, 0, 0, 20],
        "only the destination is asked"
    );
    assert_eq!(lookups_of_silent_topics(20, false)[1..], [40; 4]);
    assert_eq!(lookups_of_silent_topics(4, true), [4, 8, 8, 8, 8]);
}

#[test]
fn discovery_relies_on_summaries_only_if_no_topic_could_be_renamed_into_the_mirror() {
    for (unmirrored, usable_listings) in [("none", 1), ("t7", 0)] {
        let names = Vec::from_iter((0..20).map(|number| format!("t{number}")));
        let mut world = World::new(plan(&Vec::from_iter(names.iter().map(String::as_str))), &[]);
        names.iter().for_each(|name| world.up.put("s", name, 2, 100));
        for (at, lists) in [(1_000, true), (5_000, false)] {
            world.mono = at;
            watch(&mut world, lists);
        }
        let now = world.now();
        let is_mirrored = |name: &TopicName| *name.topic != *unmirrored;
        let listings = world.machine.watched_replies().current_listings(now, is_mirrored);
        assert_eq!(listings.len(), usable_listings, "{unmirrored}");
    }
}
