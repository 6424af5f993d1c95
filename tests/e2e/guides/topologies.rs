//! `topologies.md`, in which each topology starts from the same three clusters.

use std::sync::Arc;

use super::page::Page;
use super::reader::Reader;
use super::{orders, write};
use crate::support::stage::limit;
use crate::support::{Cluster, Loopbacks, eventually, when};

const COMMON: &str = "Three sites";
const TOPOLOGIES: [&str; 4] = ["Chain", "Star", "Fan-in", "Active-active"];

struct Sites {
    reader: Reader,
    /// The blocks of one topology.
    page: Page,
    east: Arc<dyn Cluster>,
    west: Arc<dyn Cluster>,
    north: Arc<dyn Cluster>,
}

impl Sites {
    /// `east` has the messages 0 to 49 in `orders/events`.
    fn for_section(heading: &str) -> Option<Sites> {
        let mut reader = Reader::new(heading, None)?;
        let north = Loopbacks::start(heading)?;
        reader.replace_address("10.2.0.1:8090", north.up.address());
        let (mut common, rest) = Page::open("guides/topologies").split(TOPOLOGIES[0]);
        reader.follow(&mut common, COMMON, 1);
        common.assert_all_ran();
        let mut page = rest.split(heading).1;
        if let Some(next) = TOPOLOGIES.iter().skip_while(|name| **name != heading).nth(1) {
            page = page.split(next).0;
        }
        let (east, west) = (reader.brokers.pair.up.clone(), reader.brokers.pair.down.clone());
        east.create_topic(&orders("events"), 1);
        write(&*east, "events", 0, 0..50);
        Some(Sites { reader, page, east, west, north: north.pair.up })
    }

    /// `west` has the messages 100 to 149 in a topic of its own.
    fn with_writers_at_west(self) -> Sites {
        self.west.create_topic(&orders("events"), 1);
        write(&*self.west, "events", 0, 100..150);
        self
    }

    #[track_caller]
    fn follow(&mut self, heading: &str, count: usize) -> String {
        self.reader.follow(&mut self.page, heading, count)
    }

    fn finish(mut self) {
        self.reader.stop();
        self.page.assert_all_ran();
    }
}

/// Waits for `count` messages, and returns the numbers in all that the topic has.
#[track_caller]
fn numbers(cluster: &dyn Cluster, topic: &str, count: u64) -> Vec<u64> {
    let name = orders(topic);
    eventually(limit(), topic, || {
        when(cluster.topic(&name).is_some() && cluster.end(&name, 0) >= count)
    });
    let messages = cluster.dump(&name, 0, 0);
    messages
        .iter()
        .map(|message| serde_json::from_slice(&message.payload).expect("a number"))
        .collect()
}

#[test]
fn a_chain_reaches_its_end() {
    let Some(mut sites) = Sites::for_section("Chain") else { return };
    sites.follow("Chain", 2);
    assert_eq!(numbers(&*sites.north, "events", 50), Vec::from_iter(0..50));
    sites.finish();
}

#[test]
fn the_second_standby_of_a_star_follows_the_new_primary() {
    let Some(mut sites) = Sites::for_section("Star") else { return };
    sites.follow("Star", 2);
    sites.reader.shell("tidegate status --wait-caught-up --timeout 1m");
    sites.reader.brokers.up.stop();
    sites.follow("Follow a new primary", 3);
    write(&*sites.west, "events", 0, 50..60);
    assert_eq!(numbers(&*sites.north, "events", 60), Vec::from_iter(0..60));
    sites.follow("Follow a new primary", 1);
    sites.finish();
}

#[test]
fn a_fan_in_keeps_the_order_of_each_site() {
    let Some(sites) = Sites::for_section("Fan-in") else { return };
    let mut sites = sites.with_writers_at_west();
    sites.follow("Fan-in", 2);
    let (east, west): (Vec<u64>, Vec<u64>) =
        numbers(&*sites.north, "events", 100).into_iter().partition(|number| *number < 100);
    assert_eq!((east, west), (Vec::from_iter(0..50), Vec::from_iter(100..150)));
    sites.finish();
}

#[test]
fn active_sites_hold_one_copy_of_each_other() {
    let Some(sites) = Sites::for_section("Active-active") else { return };
    let mut sites = sites.with_writers_at_west();
    sites.follow("Active-active", 2);
    assert_eq!(numbers(&*sites.west, "east.events", 50), Vec::from_iter(0..50));
    assert_eq!(numbers(&*sites.east, "west.events", 50), Vec::from_iter(100..150));

    sites.follow("A third active site", 2);
    let plan = sites.reader.shell("tidegate plan --source west_north");
    assert!(plan.contains(r#"`exclude = [{ stream = "*", topic = "east.*" }]`"#), "{plan}");
    sites.follow("A third active site", 1);
    assert!(!sites.reader.shell("tidegate check").contains("twice"));
    assert_eq!(numbers(&*sites.north, "east.events", 50), Vec::from_iter(0..50));
    assert_eq!(numbers(&*sites.north, "west.events", 50), Vec::from_iter(100..150));
    for second_copy in ["east.west.events", "west.east.events"] {
        assert!(sites.north.topic(&orders(second_copy)).is_none());
    }
    sites.finish();
}
