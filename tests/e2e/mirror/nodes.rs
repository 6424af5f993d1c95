//! A destination of three nodes over TCP: elections, lagging followers, nodes that go away.

use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Restart, Scope, Times};

use super::{Rig, each, limit, loopbacks, ready, source, text};
use crate::support::{Loopbacks, Port, eventually, when};

const NODES: usize = 3;

/// The information about the cluster that the daemon has.
#[derive(Clone, Copy, Debug)]
struct Known {
    /// Whether servers report the leader of a partition.
    routes: bool,
    /// How many of the nodes are configured.
    configured: usize,
}

impl Known {
    fn all() -> Vec<Known> {
        [true, false]
            .map(|routes| [1, NODES].map(|configured| Known { routes, configured }))
            .concat()
    }

    fn rig(self, brokers: &Loopbacks, partitions: u32) -> Rig {
        let listed = &brokers.nodes[..self.configured];
        let addresses: Vec<String> = listed.iter().map(|node| node.address().to_string()).collect();
        brokers.down.nodes(|nodes| nodes.set_routes(self.routes));
        Rig::new(&brokers.pair, partitions).with(|config| config.down_addresses(&addresses))
    }
}

#[test]
fn a_leader_that_has_lost_its_peers_is_left() {
    for partitions in ["preserve", "balanced"] {
        each(&Known::all(), |known| {
            let Some(brokers) = Loopbacks::with_nodes("a leader without peers", NODES) else {
                return;
            };
            let rig = known.rig(&brokers, 1).with(|it| it.source("partitions", partitions));
            rig.write_all(0..100);
            let mut daemon = rig.start();
            rig.copied(&mut daemon);
            brokers.down.cut_off(0);
            rig.write_all(100..150);
            rig.copied(&mut daemon);
            daemon.stop();
            if partitions == "preserve" {
                rig.assert_exact();
            }
        });
    }
}

#[test]
fn a_topic_is_created_although_the_first_node_is_a_deposed_leader() {
    each(&Known::all(), |known| {
        let Some(brokers) = Loopbacks::with_nodes("a deposed leader", NODES) else { return };
        let rig = known.rig(&brokers, 1);
        brokers.down.cut_off(0);
        rig.write_all(0..100);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn a_tail_that_only_a_former_leader_has_is_sent_again() {
    copy_after_a_lost_tail(10);
}

#[test]
fn an_idle_partition_sends_the_tail_of_a_former_leader_again() {
    copy_after_a_lost_tail(0);
}

fn copy_after_a_lost_tail(new_messages: u64) {
    each(&Known::all(), |known| {
        let Some(brokers) = Loopbacks::with_nodes("a former leader's tail", NODES) else { return };
        let rig = known.rig(&brokers, 1);
        rig.write_all(0..100);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        daemon.stop();
        // The first node keeps its log, and knows that it no longer leads.
        brokers.down.nodes(|nodes| {
            nodes.set_leader(1);
            nodes.set_primary(Some(2));
        });
        brokers.down.cut_off(0);
        brokers.down.lose_tail(&rig.topic.stream, &rig.topic.topic, 0, 30).expect("the topic");
        rig.write_all(100..100 + new_messages);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn a_dead_letter_finds_the_leader_and_the_primary() {
    each(&Known::all(), |known| {
        let Some(brokers) = Loopbacks::with_nodes("a dead letter's nodes", NODES) else { return };
        let table: toml::Table = "stream = 'ops'\ntopic = 'bad'".parse().expect("TOML");
        let rig = known
            .rig(&brokers, 1)
            .with(|it| it.source("on_bad_record", "dead_letter").source("dead_letter", table));
        brokers.down.nodes(|nodes| {
            nodes.set_leader(2);
            nodes.set_primary(Some(1));
        });
        let sends = Scope::sends().topic(&rig.topic.stream, &rig.topic.topic);
        brokers.down.fault(
            Fault::Reject { code: 4018, applied: false },
            sends,
            Times::UntilCleared,
        );
        rig.write_all(0..1);
        let daemon = rig.start();
        let letters = TopicName::new("ops", "bad");
        eventually(limit(), "the dead letter", || when(rig.pair.down.end(&letters, 0) > 0));
        daemon.stop();
    });
}

#[test]
fn a_cluster_that_elects_and_lags_gets_every_message_once() {
    each(&Known::all(), |known| {
        let test = "a_cluster_that_elects_and_lags_gets_every_message_once";
        let Some(brokers) = Loopbacks::with_nodes(test, NODES) else { return };
        let rig = known.rig(&brokers, 2);
        brokers.down.nodes(|nodes| {
            // Three different ones: where the daemon comes first, the leader of the metadata,
            // which creates the topic, and the primary of the partitions.
            nodes.set_leader(2);
            nodes.set_primary(Some(1));
            (0..NODES).for_each(|node| nodes.set_lag(node, 9));
        });
        rig.write_all(0..200);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        ready(&mut daemon);

        // An election while messages flow.
        rig.write_all(200..230);
        brokers.down.nodes(|nodes| nodes.set_primary(Some(2)));
        rig.write_all(230..260);
        rig.copied(&mut daemon);

        // A crash of the daemon, and a leader that is another one afterwards.
        rig.write_all(260..300);
        daemon.kill();
        brokers.down.nodes(|nodes| nodes.set_primary(Some(1)));
        let mut daemon = rig.start();
        rig.copied(&mut daemon);

        // The leader goes away for good.
        rig.write_all(300..320);
        brokers.down.nodes(|nodes| nodes.set_primary(Some(0)));
        brokers.nodes[1].stop();
        rig.write_all(320..350);
        rig.copied(&mut daemon);
        ready(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn one_node_that_calls_itself_by_a_wrong_address_is_used_where_it_answers() {
    let test = "one_node_that_calls_itself_by_a_wrong_address_is_used_where_it_answers";
    let Some(brokers) = loopbacks(test) else { return };
    // Nobody listens there.
    let nowhere = Port::hold();
    for side in [&brokers.up, &brokers.down] {
        side.nodes(|nodes| nodes.advertise(0, "127.0.0.1", nowhere.number()));
    }
    let rig = Rig::new(&brokers.pair, 2);
    rig.write_all(0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    // A restarted server has no sessions, so the sender has to log in again.
    for (round, side) in (1..).zip([&brokers.down, &brokers.up, &brokers.down]) {
        side.restart(Restart::default()).expect("the broker's port");
        rig.write_all(round * 100..round * 100 + 100);
        rig.copied(&mut daemon);
        ready(&mut daemon);
    }
    for partition in 0..2 {
        let feed = rig.reason(&mut daemon, partition, "");
        assert_eq!((&feed["gaps"], &feed["resets"]), (&0.into(), &0.into()), "{feed:#}");
    }
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_leader_that_leads_to_another_cluster_makes_nothing_there() {
    let test = "a_leader_that_leads_to_another_cluster_makes_nothing_there";
    let Some(brokers) = Loopbacks::with_nodes(test, NODES) else { return };
    let addresses: Vec<String> =
        brokers.nodes.iter().map(|node| node.address().to_string()).collect();
    let rig = Rig::new(&brokers.pair, 2)
        .with(|config| config.down_addresses(&addresses))
        .with(|config| config.daemon("shards", 1));
    // The third node leads everything and calls itself by an address of the upstream cluster.
    let strange = brokers.up.address();
    brokers.down.nodes(|nodes| {
        nodes.advertise(2, &strange.ip().to_string(), strange.port());
        nodes.set_leader(2);
        nodes.set_primary(Some(2));
    });
    rig.write_all(0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    if brokers.down.server_version() != tidegate::loopback::ServerVersion::V0_9 {
        crate::support::skipped(test, "no finding: on 0.10 a foreign node refuses the session");
        daemon.stop();
        return rig.assert_exact();
    }
    let found = eventually(limit(), "a finding", || {
        let source = source(&daemon, "mirror")?;
        let mut findings = source["findings"].as_array()?.clone().into_iter();
        findings.find(|finding| finding["reason"] == "foreign_node")
    });
    assert!(text(&found["detail"]).contains(&strange.to_string()), "{found}");
    eventually(limit(), "the node that is sent to", || {
        let source = source(&daemon, "mirror")?;
        when((0..2).all(|feed| source["feeds"][feed]["downstream_node"] == addresses[2]))
    });
    daemon.stop();
    rig.assert_exact();
}
