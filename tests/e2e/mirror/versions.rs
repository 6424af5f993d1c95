//! Mirrors between servers of 0.9 and 0.10, in any mix.

use serde_json::Value;
use tidegate::loopback::{Control, Fault, Producer, Restart, Scope, ServerVersion};

use super::{Rig, THEN, each, limit, loopbacks, ready, source, text};
use crate::support::{Daemon, Loopbacks, Pair, eventually};

const OLD: ServerVersion = ServerVersion::V0_9;
const NEW: ServerVersion = ServerVersion::V0_10;

#[track_caller]
fn assert_no_sessions(sides: [&Control; 2]) {
    for side in sides.into_iter().filter(|side| side.server_version() == NEW) {
        assert_eq!((side.sessions(), side.misnumbered_batches()), (0, 0));
    }
}

#[test]
fn a_topic_of_4096_partitions_is_looked_up_on_servers_of_0_10() {
    let Some(brokers) = loopbacks("a_topic_of_4096_partitions") else { return };
    let rig = Rig::without_topic(&brokers.pair, 1);
    rig.pair.up.create_topic(&rig.topic, 512);
    (1..8).for_each(|_| rig.pair.up.add_partitions(&rig.topic, 512));
    brokers.up.set_server_version(NEW);
    brokers.down.set_server_version(NEW);
    // Each partition looks both topics up, so the first that runs shows that the replies fit.
    let daemon = rig.start();
    daemon.says(r#""message":"running","source":"mirror","topic""#);
    daemon.kill();
}

#[test]
fn any_mix_of_versions_copies_messages_and_topic_options() {
    each(&[(OLD, NEW), (NEW, OLD), (NEW, NEW)], |&(from, to)| {
        let Some(brokers) = loopbacks("any_mix_of_versions") else { return };
        let (up, down) = (&brokers.up, &brokers.down);
        up.set_server_version(from);
        down.set_server_version(to);
        let rig = Rig::without_topic(&brokers.pair, 2);
        let (stream, topic) = (&*rig.topic.stream, &*rig.topic.topic);
        let options = [
            ("message_expiry", "3600s"),
            ("max_topic_size", "4294967296"),
            ("compression_algorithm", "gzip"),
        ];
        up.create_topic_with(stream, topic, 2, &options).expect("a topic");
        rig.write_all(0..100);
        if from == NEW {
            // One small record, and one that is sent on as it lies.
            for (sequence, len) in [(0, 10), (1, 100_000)] {
                let mut message = rig.workload.message(0, 100 + u64::from(sequence), THEN);
                message.payload = vec![7; len].into();
                let producer = Producer { id: 9 << 20, epoch: 3, sequence };
                up.append_as(producer, stream, topic, 0, &[message]).expect("a batch");
            }
        }
        down.fault_once(Fault::Reject { code: 57, applied: true }, Scope::sends());
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        for (round, side) in (2..).zip([up, down]) {
            side.restart(Restart::default()).expect("the broker's port");
            rig.write_all(round * 100..round * 100 + 50);
            rig.copied(&mut daemon);
        }
        ready(&mut daemon);
        daemon.stop();
        rig.assert_exact();

        let config = rig.home.config_file().display().to_string();
        let (code, out, err) = rig.home.run(&["check", "--config", &config]);
        assert_eq!(code, 0, "{out}{err}");
        rig.state(&["rebuild"]);
        assert_no_sessions([up, down]);
        // The tests' own client speaks 0.9.
        down.set_server_version(OLD);
        let copy = rig.pair.down.topic(&rig.topic).expect("the copy");
        assert_eq!(
            (copy.message_expiry, copy.max_size, copy.compression),
            (3_600_000_000, 1 << 32, 2)
        );
    });
}

#[test]
fn clusters_of_0_10_with_moving_primaries_copy_every_message_once() {
    let test = "clusters_of_0_10_with_moving_primaries";
    let Some((east, west)) = Loopbacks::with_nodes(test, 3).zip(Loopbacks::with_nodes(test, 3))
    else {
        return;
    };
    let pair = Pair { up: east.pair.down.clone(), down: west.pair.down.clone() };
    for side in [&east.down, &west.down] {
        side.set_server_version(NEW);
        side.nodes(|nodes| nodes.spread_primaries(3));
    }
    let rig = Rig::new(&pair, 3);
    west.down.nodes(|nodes| nodes.set_leader(2));
    rig.write_all(0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    for round in 1..4 {
        rig.write_all(round * 100..round * 100 + 50);
        for (side, partition) in [(&east.down, round % 3), (&west.down, (round + 1) % 3)] {
            side.nodes(|nodes| nodes.move_primary(partition as u32, (partition as usize + 1) % 3));
        }
        rig.write_all(round * 100 + 50..round * 100 + 100);
        rig.copied(&mut daemon);
    }
    // A node goes away for good on each side.
    for side in [&east, &west] {
        side.down.nodes(|nodes| nodes.set_primary(Some(2)));
        side.nodes[1].stop();
    }
    rig.write_all(400..450);
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
    assert_no_sessions([&east.down, &west.down]);
}

#[test]
fn status_names_a_primary_that_is_unreachable_or_belongs_to_another_cluster() {
    let test = "status_names_a_primary";
    let Some((east, west)) = Loopbacks::with_nodes(test, 2).zip(Loopbacks::with_nodes(test, 2))
    else {
        return;
    };
    let pair = Pair { up: east.pair.down.clone(), down: west.pair.down.clone() };
    for side in [&east.down, &west.down] {
        side.set_server_version(NEW);
        side.nodes(|nodes| nodes.spread_primaries(2));
    }
    let rig = Rig::new(&pair, 2);
    rig.write_all(0..10);
    // The destination's second node advertises the address of an upstream node.
    let advertise = |node: &Control| {
        west.down.nodes(|nodes| nodes.advertise(1, "127.0.0.1", node.address().port()));
    };
    advertise(&east.nodes[0]);
    west.down.create_topic("s", "load", 2);
    let load = "[sources.load]\nkind = \"random\"\nto = \"down\"\nstream = \"s\"\n\
                topic = \"load\"\ninterval = \"100ms\"\nrequire_durable = \"off\"\n";
    std::fs::write(rig.home.config_file(), rig.config.text(&rig.home) + load).expect("written");
    let mut daemon = Daemon::start_written(&rig.home, &[]);
    let names = |shown: Value, node: &Control, cause: &str| {
        let detail = text(&shown["detail"]);
        let is_named = detail.starts_with(&format!("{} cannot be reached", node.address()));
        assert!(is_named && detail.contains(cause) && detail.contains("partition 1"), "{detail}");
    };
    names(rig.reason(&mut daemon, 1, "destination_unreachable"), &east.nodes[0], "another cluster");
    let generator = |daemon: &Daemon, reason: &str| {
        eventually(limit(), reason, || source(daemon, "load").filter(|it| it["reason"] == reason))
    };
    names(generator(&daemon, "destination_unreachable"), &east.nodes[0], "another cluster");
    rig.ends_at(&mut daemon, 0, 10);
    advertise(&west.nodes[1]);
    rig.copied(&mut daemon);
    generator(&daemon, "");

    for (round, side, reason) in
        [(1, &east, "upstream_unreachable"), (2, &west, "destination_unreachable")]
    {
        side.nodes[1].stop();
        rig.write_all(round * 10..round * 10 + 10);
        // The loss of the socket has the same reason, and comes first.
        let shown = eventually(limit(), reason, || {
            let feed = daemon.feed(&rig.topic, 1)?;
            (feed["reason"] == reason && text(&feed["detail"]).contains("primary")).then_some(feed)
        });
        names(shown, &side.nodes[1], "refused");
        rig.ends_at(&mut daemon, 0, round * 10 + 10);
        side.nodes[1].start().expect("the node's port");
        rig.copied(&mut daemon);
        rig.reason(&mut daemon, 1, "");
    }
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn both_clusters_are_upgraded_under_a_running_mirror() {
    let Some(brokers) = loopbacks("both_clusters_are_upgraded") else { return };
    let sides = [&brokers.up, &brokers.down];
    sides.iter().for_each(|side| side.set_server_version(OLD));
    let rig = Rig::new(&brokers.pair, 1);
    rig.write_all(0..50);
    let mut daemon = rig.start();
    for (round, side) in (1..).zip(sides) {
        rig.copied(&mut daemon);
        side.stop();
        side.set_server_version(NEW);
        side.start().expect("the broker's port");
        rig.write_all(round * 50..round * 50 + 50);
    }
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
    assert_no_sessions(sides);
}

#[test]
fn a_tail_that_the_byte_limit_cuts_is_compared_to_its_end() {
    let Some(brokers) = loopbacks("a_tail_that_the_byte_limit_cuts") else { return };
    for side in [&brokers.up, &brokers.down] {
        side.set_server_version(NEW);
    }
    let rig = Rig::new(&brokers.pair, 1);
    // The last message is small, so resume asks for all of them at once.
    let mut messages: Vec<_> =
        (0..12).map(|number| rig.workload.message(0, number, THEN)).collect();
    messages[..11].iter_mut().for_each(|message| message.payload = vec![7; 600_000].into());
    rig.pair.up.append(&rig.topic, 0, &messages);
    for round in 1..3 {
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        ready(&mut daemon);
        daemon.stop();
        if round == 1 {
            rig.state(&["rebuild"]);
            rig.write_all(12..20);
        }
    }
    rig.assert_exact();
}
