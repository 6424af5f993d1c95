//! A mirror whose polls of a new topic are answered from a deleted one, as Iggy 0.9 does until it
//! has removed that topic's files.

use tidegate::batch::TopicName;

use super::{Rig, each, ready, text, write};
use crate::support::{Loopbacks, Versions, Workload};

/// Carries out the first remedy of DESTINATION_REMOVING.
#[test]
fn the_messages_of_a_deleted_topic_do_not_make_a_new_destination_nonempty() {
    let Some(brokers) = Loopbacks::of("deleted_destination", Versions::default(), 1) else {
        return;
    };
    each(&["fail", "append"], |policy| {
        let rig = Rig::new(&brokers.pair, 1).with(|config| {
            config.source("on_nonempty_destination", *policy).source("reset_grace", "60s")
        });
        let TopicName { stream, topic } = &rig.topic;
        rig.write(0, 0..30);
        rig.pair.down.create_topic(&rig.topic, 1);
        write(&*rig.pair.down, &rig.topic, &Workload::new(1), 0, 0..100);
        brokers.down.recreate_before_removal(stream, topic).expect("a topic");

        let mut daemon = rig.start();
        let feed = rig.reason(&mut daemon, 0, "destination_not_ready");
        assert!(text(&feed["advice"]).contains("has removed them"), "{feed:#}");
        brokers.down.finish_removal(stream, topic).expect("a topic");
        rig.copied(&mut daemon);
        ready(&mut daemon);
        assert_eq!(rig.reason(&mut daemon, 0, "")["delta"], 0);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn the_messages_of_a_deleted_upstream_topic_do_not_make_its_successor_a_fork() {
    let Some(brokers) = Loopbacks::of("deleted_upstream", Versions::default(), 1) else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("on_history_changed", "follow"));
    let TopicName { stream, topic } = &rig.topic;
    write(&*rig.pair.up, &rig.topic, &Workload::new(1), 0, 0..100);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 100);
    daemon.stop();
    brokers.up.recreate_before_removal(stream, topic).expect("a topic");

    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "waiting_upstream");
    brokers.up.finish_removal(stream, topic).expect("a topic");
    rig.write(0, 0..40);
    rig.ends_at(&mut daemon, 0, 140);
}

/// Carries out the first remedy of UPSTREAM_REMOVING.
#[test]
fn the_messages_of_a_deleted_upstream_topic_are_not_copied_and_do_not_move_the_start() {
    let Some(brokers) = Loopbacks::of("deleted_upstream", Versions::default(), 1) else { return };
    each(&["earliest", "latest", "2020-01-01T00:00:00Z"], |start| {
        let rig = Rig::new(&brokers.pair, 1).with(|config| config.source("initial_offset", *start));
        let TopicName { stream, topic } = &rig.topic;
        write(&*rig.pair.up, &rig.topic, &Workload::new(1), 0, 0..100);
        brokers.up.retain_from(stream, topic, 0, 20).expect("a partition");
        brokers.up.recreate_before_removal(stream, topic).expect("a topic");

        let mut daemon = rig.start();
        let feed = rig.reason(&mut daemon, 0, "waiting_upstream");
        assert!(text(&feed["advice"]).contains("has removed them"), "{feed:#}");
        brokers.up.finish_removal(stream, topic).expect("a topic");
        rig.write(0, 0..140);
        rig.ends_at(&mut daemon, 0, 140);
        ready(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn a_position_is_not_rebuilt_from_a_deleted_copy() {
    let Some(brokers) = Loopbacks::of("deleted_copy", Versions::default(), 1) else { return };
    let rig = Rig::new(&brokers.pair, 1);
    rig.write(0, 0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    brokers.down.recreate_before_removal(&rig.topic.stream, &rig.topic.topic).expect("a topic");

    let config = rig.home.config_file().display().to_string();
    let (code, out, err) =
        rig.home.run(&["state", "rebuild", "--config", &config, "--source", "mirror", "--yes"]);
    let shown = out + &err;
    assert!(code != 0 && shown.contains("of a deleted topic"), "{code}: {shown}");
}
