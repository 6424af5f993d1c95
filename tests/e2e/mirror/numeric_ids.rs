//! Copies get the numeric ids of their originals.

use std::collections::BTreeMap;

use iggy_binary_protocol::codes;
use tidegate::batch::TopicName;

use super::{Rig, limit, ready, write};
use crate::support::{Config, Groups, Loopbacks, eventually, when};

/// A mirror of everything, whose upstream is still empty.
fn mirror_of_all(both: &Loopbacks) -> Rig {
    let rig = Rig::without_topic(&both.pair, 1);
    rig.with(|_| Config::new(&both.pair).pattern("*", "*"))
}

fn create_with_message(rig: &Rig, stream: &str, topic: &str) -> TopicName {
    let name = TopicName::new(stream, topic);
    rig.pair.up.create_topic(&name, 1);
    write(&*rig.pair.up, &name, &rig.workload, 0, 0..1);
    name
}

fn sessions(rig: &Rig) -> [Groups; 2] {
    [&rig.pair.up, &rig.pair.down].map(|it| Groups::at(&it.address()))
}

fn client_groups(session: &mut Groups, topic: &TopicName) -> BTreeMap<String, u32> {
    let mut groups = session.group_ids(topic);
    groups.retain(|name, _| !name.starts_with("tidegate.copy-of.") && !name.contains(".synced."));
    groups
}

#[test]
fn streams_topics_and_groups_keep_their_ids_around_holes_and_a_stream_is_created_once() {
    let Some(both) = Loopbacks::start("numeric ids") else { return };
    let rig = mirror_of_all(&both);
    let [mut up, mut down] = sessions(&rig);
    up.create_stream("gone");
    // The names sort in the opposite order of the ids.
    let name = |number| create_with_message(&rig, "shop", &format!("t{number:02}"));
    let mut topics: Vec<_> = (0..50).rev().map(name).collect();
    up.create_stream("empty");
    topics.push(create_with_message(&rig, "billing", "payments"));
    both.pair.up.delete_stream("gone");
    [40, 20, 0].into_iter().for_each(|at| both.pair.up.delete_topic(&topics.remove(at)));
    ["gone", "readers", "lost", "auditors"].iter().for_each(|group| up.create(&topics[0], group));
    ["gone", "lost"].iter().for_each(|group| up.delete(&topics[0], group));

    let mut daemon = rig.start();
    eventually(limit(), "the copies", || {
        when(down.has_stream("empty") && topics.iter().all(|it| both.pair.down.end(it, 0) == 1))
    });
    ready(&mut daemon);
    daemon.stop();
    for stream in ["shop", "empty", "billing"] {
        assert_eq!(down.stream_id(stream), up.stream_id(stream), "{stream}");
    }
    assert!(topics.iter().all(|topic| down.topic_id(topic) == up.topic_id(topic)));
    assert_eq!(client_groups(&mut down, &topics[0]), up.group_ids(&topics[0]));
    assert!(!down.has_stream("tidegate.placeholder.0"));
    assert_eq!(down.topic_id(&TopicName::new("shop", "tidegate.placeholder.20")), None);
    assert_eq!(both.down.requests(codes::CREATE_TOPIC_CODE), 48 + 3);
    assert_eq!(both.down.requests(codes::DELETE_TOPIC_CODE), 3);
    // The empty stream may come first or last, with one or two placeholders of its own.
    assert!((4..=6).contains(&both.down.requests(codes::CREATE_STREAM_CODE)));
}

#[test]
fn later_topics_and_groups_get_the_ids_that_are_still_to_be_had() {
    let Some(both) = Loopbacks::start("later numeric ids") else { return };
    let rig = mirror_of_all(&both).with(|config| config.source("sync_consumer_offsets", true));
    let [mut up, mut down] = sessions(&rig);
    let [gone, kept] = ["gone", "kept"].map(|topic| create_with_message(&rig, "shop", topic));
    both.pair.up.delete_topic(&gone);
    let daemon = rig.start();
    eventually(limit(), "the copy", || when(both.pair.down.end(&kept, 0) == 1));
    daemon.stop();

    let later = ["z", "a"].map(|topic| create_with_message(&rig, "shop", topic));
    ["first", "second", "gone", "fourth"].iter().for_each(|group| up.commit(&kept, group, 0, 0));
    up.delete(&kept, "gone");
    let daemon = rig.start();
    eventually(limit(), "the later topics and groups", || {
        let is_copied = later.iter().all(|topic| both.pair.down.end(topic, 0) == 1);
        when(is_copied && down.offset(&kept, "first", 0).is_some())
    });
    daemon.stop();
    assert_eq!(later.map(|topic| down.topic_id(&topic)), [Some(0), Some(2)]);
    // The mark has had the id 0 since the first run.
    let groups = client_groups(&mut down, &kept);
    assert_eq!((groups.len(), groups["second"], groups["fourth"]), (3, 1, 3));
}

#[test]
fn a_start_removes_what_a_killed_daemon_has_left_and_no_pattern_copies_it() {
    let Some(both) = Loopbacks::start("placeholders") else { return };
    let rig = mirror_of_all(&both);
    let [mut up, mut down] = sessions(&rig);
    let topic = create_with_message(&rig, "shop", "orders");
    let placeholder = TopicName::new("shop", "tidegate.placeholder.1");
    let in_use = TopicName::new("tidegate.placeholder.2", "tidegate.placeholder.0");
    for (side, session) in [(&both.pair.down, &mut down), (&both.pair.up, &mut up)] {
        side.create_topic(&placeholder, 0);
        session.create_stream("tidegate.placeholder.1");
    }
    both.pair.down.create_topic(&topic, 1);
    both.pair.down.create_topic(&in_use, 1);
    let daemon = rig.start();
    eventually(limit(), "the removal", || {
        let is_left = down.has_stream(&placeholder.topic) || down.topic_id(&placeholder).is_some();
        when(!is_left && both.pair.down.end(&topic, 0) == 1)
    });
    daemon.stop();
    assert!(down.topic_id(&in_use).is_some());
    assert_eq!(both.down.requests(codes::CREATE_TOPIC_CODE), 0);
}
