//! The guides that move clients to another cluster: `failover.md` and `upgrade-iggy.md`.

use tidegate::loopback::ServerVersion;

use super::page::Page;
use super::reader::Reader;
use super::{PARTITIONS, fill_upstream, orders, reference, write};
use crate::support::stage::limit;
use crate::support::{Cluster, Groups, Loopbacks, Versions, eventually, when};

const SET_UP: &str = "Set up the standby";
const PLANNED: &str = "Cut over as planned";
const GONE: &str = "Fail over when upstream is gone";
const BACK: &str = "Fail back";
const BY_HAND: &str = "Fail back by hand";
/// The sections of `failover.md` that have blocks, and how many.
const SECTIONS: [(&str, usize); 4] = [(SET_UP, 3), (PLANNED, 1), (GONE, 2), (BACK, 1)];

/// Follows one whole section of `failover.md`, and returns the last output.
#[track_caller]
fn follow(reader: &mut Reader, heading: &str) -> String {
    let index = SECTIONS.iter().position(|it| it.0 == heading).expect("a section");
    let mut page = Page::open("guides/failover");
    if index > 0 {
        page = page.split(heading).1;
    }
    if let Some((next, _)) = SECTIONS.get(index + 1) {
        page = page.split(next).0;
    }
    let output = reader.follow(&mut page, heading, SECTIONS[index].1);
    page.assert_all_ran();
    output
}

/// The numbers that [`write`] has put in the messages of a partition.
fn numbers(cluster: &dyn Cluster, topic: &str, partition: u32) -> Vec<u64> {
    let messages = cluster.dump(&orders(topic), partition, 0);
    messages.iter().map(|it| serde_json::from_slice(&it.payload).expect("a number")).collect()
}

#[track_caller]
fn assert_same(one: &dyn Cluster, other: &dyn Cluster, topic: &str, partitions: u32) {
    for partition in 0..partitions {
        let [one, other] = [one, other].map(|it| it.dump(&orders(topic), partition, 0));
        assert!(!one.is_empty() && one == other, "{topic} partition {partition}");
    }
}

fn commit(cluster: &dyn Cluster, offset: u64) {
    Groups::at(&cluster.address()).commit(&orders("events"), "billing", 0, offset);
}

fn offset(cluster: &dyn Cluster) -> Option<u64> {
    Groups::at(&cluster.address()).offset(&orders("events"), "billing", 0)
}

#[test]
fn cut_over_and_fail_back() {
    let Some(mut reader) = Reader::new("cut_over_and_fail_back", None) else { return };
    let pair = reader.brokers.pair.clone();
    let (east, west) = (&*pair.up, &*pair.down);
    fill_upstream(&reader);
    // Partitions with too few messages for a search.
    east.create_topic(&orders("rare"), 2);
    write(east, "rare", 0, 0..1);
    follow(&mut reader, SET_UP);
    write(east, "events", 0, 250..260);
    commit(east, 99);
    follow(&mut reader, PLANNED);
    assert_same(east, west, "events", PARTITIONS);
    assert_eq!(offset(west), Some(99));

    write(west, "events", 0, 260..280);
    (0..2).for_each(|partition| write(west, "rare", partition, 1..3));
    west.create_topic(&orders("returns"), 1);
    write(west, "returns", 0, 0..5);
    commit(west, 269);
    follow(&mut reader, BACK);
    follow(&mut reader, PLANNED);
    reader.stop();
    assert_eq!(numbers(east, "events", 0), Vec::from_iter(0..280));
    for (topic, partitions) in [("events", PARTITIONS), ("audit", 1), ("rare", 2), ("returns", 1)] {
        assert_same(east, west, topic, partitions);
    }
    assert_eq!(offset(east), Some(269));
}

#[test]
fn fail_over_and_fail_back() {
    let Some(mut reader) = Reader::new("fail_over_and_fail_back", None) else { return };
    let pair = reader.brokers.pair.clone();
    let (east, west) = (&*pair.up, &*pair.down);
    fill_upstream(&reader);
    commit(east, 99);
    follow(&mut reader, SET_UP);
    eventually(limit(), "the group's offset", || when(offset(west) == Some(99)));
    reader.source("a finished round", |it| it["consumer_offsets"]["last_round"].is_string());

    reader.brokers.up.stop();
    // Only `east` has these: fewer than a search compares, and more.
    write(east, "events", 0, 250..255);
    write(east, "events", 1, 250..300);
    follow(&mut reader, GONE);
    (0..3).for_each(|partition| write(west, "events", partition, 1000..1020));
    commit(west, 259);

    reader.brokers.up.start().expect("the same port");
    let report = reader.shell("tidegate cutover --config tidegate.toml --source dr --force");
    assert!(report.contains("partition 1: offsets 250 to 299 on east"), "{report}");
    reader.stop();
    let mut by_hand = reference("cutover", BY_HAND);
    reader.follow(&mut by_hand, BY_HAND, 2);
    by_hand.assert_all_ran();
    follow(&mut reader, PLANNED);
    reader.stop();
    for (partition, end) in [(0, 255), (1, 300), (2, 250)] {
        let log = |end| Vec::from_iter((0..end).chain(1000..1020));
        assert_eq!(numbers(east, "events", partition), log(end));
        assert_eq!(numbers(west, "events", partition), log(250));
    }
    assert_same(east, west, "audit", 1);
    assert_eq!(offset(east), Some(264), "the same message, after five that only east has");
}

#[test]
fn upgrade_iggy() {
    let versions = Versions { up: ServerVersion::V0_9, down: ServerVersion::V0_10 };
    let Some(brokers) = Loopbacks::of("upgrade_iggy", versions, 1) else { return };
    let pair = brokers.pair.clone();
    let mut page = Page::open("guides/upgrade-iggy");
    let old = &*pair.up;
    let new = &*pair.down;
    let mut reader = Reader::at(brokers, None);
    fill_upstream(&reader);
    commit(old, 100);
    let copied = reader.follow(&mut page, "Upgrade Iggy", 1);
    assert!(copied.contains("found 1,250 equal"), "{copied}");

    write(old, "events", 0, 250..260);
    old.create_topic(&orders("returns"), 1);
    write(old, "returns", 0, 0..5);
    commit(old, 254);
    reader.follow(&mut page, "Upgrade Iggy", 1);
    for (topic, partitions) in [("events", PARTITIONS), ("audit", 1), ("returns", 1)] {
        assert_same(old, new, topic, partitions);
    }
    assert_eq!(offset(new), Some(254));
    page.assert_all_ran();
}
