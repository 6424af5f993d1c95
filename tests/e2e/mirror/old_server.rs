//! Mirrors and commands whose upstream is Iggy 0.8.

use std::sync::Arc;
use std::time::Duration;

use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Message, Restart, Scope, ServerVersion, Times};

use super::{Rig, THEN, each, limit, ready, source, text, write};
use crate::support::{
    Config, Daemon, Gateway, Groups, Loopbacks, Proxy, Versions, Workload, eventually, throughout,
    when,
};

/// A mirror of one topic, whose upstream broker speaks 0.8.
struct Migration {
    rig: Rig,
    brokers: Arc<Loopbacks>,
    /// The upstream user of the commands. Its password is `iggy`.
    user: &'static str,
}

impl Migration {
    fn new(test: &str, partitions: u32) -> Option<Migration> {
        let versions = Versions { up: ServerVersion::V0_8, down: ServerVersion::V0_9 };
        let brokers = Arc::new(Loopbacks::of(test, versions, 1).filter(|_| !Gateway::is_wanted())?);
        let rig = Rig::new(&brokers.pair, partitions);
        let rig = rig.with(|config| config.up("allow_untested_server", false));
        Some(Migration { rig, brokers, user: "iggy" })
    }

    /// Stores a group's offset upstream. The tests' own client speaks 0.9.
    fn commit(&self, group: &str, partition: u32, offset: u64) {
        self.brokers.up.set_server_version(ServerVersion::V0_9);
        let mut groups = Groups::at(&self.rig.pair.up.address());
        groups.create(&self.rig.topic, group);
        groups.commit(&self.rig.topic, group, partition, offset);
        drop(groups);
        self.brokers.up.set_server_version(ServerVersion::V0_8);
    }

    fn copied_offset(&self, group: &str, partition: u32) -> Option<u64> {
        Groups::at(&self.rig.pair.down.address()).offset(&self.rig.topic, group, partition)
    }

    fn restart_upstream(&self, lose_tail: u64) {
        let restart = Restart { lose_tail, ..Restart::default() };
        self.brokers.up.restart(restart).expect("the broker's port");
    }

    /// The exit code and the output of a command.
    fn run(&self, arguments: &[&str]) -> (i32, String) {
        let Rig { home, config, .. } = &self.rig;
        let user = format!("username = {:?}", self.user);
        let text = config.text(home).replacen("username = \"iggy\"", &user, 1);
        std::fs::write(home.config_file(), text).expect("a file");
        let file = home.config_file().display().to_string();
        let (code, out, err) = home.run(&[arguments, &["--config", &file]].concat());
        (code, out + &err)
    }

    #[track_caller]
    fn succeeds(&self, arguments: &[&str]) -> String {
        let (code, output) = self.run(arguments);
        assert_eq!(code, 0, "{arguments:?}: {output}");
        output
    }

    #[track_caller]
    fn fails_with(&self, arguments: &[&str], words: &str) {
        let (code, output) = self.run(arguments);
        assert!(code != 0 && output.contains(words), "{arguments:?}: {code}: {output}");
    }

    #[track_caller]
    fn verify_and_cut_over(&self) {
        let wait = ["status", "mirror", "--wait-caught-up", "--timeout", "60s"];
        [&wait[..], &["verify"], &CUTOVER].iter().for_each(|command| _ = self.succeeds(command));
    }

    #[track_caller]
    fn assert_never_written(&self) {
        assert_eq!(self.brokers.up.old_behaviour(|old| old.writes), 0);
    }
}

const CUTOVER: [&str; 7] =
    ["cutover", "--source", "mirror", "--quiet-period", "200ms", "--timeout", "5s"];

#[track_caller]
fn shows(daemon: &mut Daemon, words: &str) {
    eventually(limit(), words, || {
        daemon.assert_running();
        when(source(daemon, "mirror")?.to_string().contains(words))
    });
}

#[test]
fn a_reader_moves_messages_options_and_offsets_and_changes_nothing_upstream() {
    let Some(mut migration) = Migration::new("a_reader_moves_messages", 2) else { return };
    let up = migration.brokers.up.clone();
    let stream = migration.rig.topic.stream.clone();
    let limited = [("message_expiry", "3600s"), ("max_topic_size", "8589934592")];
    up.create_topic_with(&stream, "empty", 2, &limited).expect("a topic");
    up.set_user("reader", "iggy", &[&format!("read_topics {stream}")]).expect("a user");
    migration.user = "reader";
    migration.rig.config = Config::new(&migration.rig.pair).pattern(&stream, "*");
    migration.rig.write_all(0..300);
    migration.commit("billing", 1, 149);
    let rig = &migration.rig;
    migration.succeeds(&["check"]);
    migration.succeeds(&["plan"]);
    assert!(migration.succeeds(&["topics", "up", "--stream", &stream]).contains("empty"));

    let mut daemon = Daemon::start_written(&rig.home, &[]);
    rig.copied(&mut daemon);
    rig.write_all(300..310);
    migration.verify_and_cut_over();
    rig.assert_exact();
    assert_eq!(migration.copied_offset("billing", 1), Some(149));
    let empty = rig.pair.down.topic(&TopicName::new(&stream, "empty")).expect("a copy");
    let settings = (empty.partitions_count, empty.message_expiry, empty.max_size);
    assert_eq!(settings, (2, 3_600_000_000, 8 << 30));
    migration.assert_never_written();
    daemon.stop();
}

#[test]
fn restarts_stop_nothing_although_they_change_the_creation_times() {
    each(&[true, false], |is_daemon_running| {
        let Some(migration) = Migration::new("restarts_stop_nothing", 2) else { return };
        let rig = &migration.rig;
        rig.write_all(0..40);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        if *is_daemon_running {
            migration.restart_upstream(0);
        } else {
            daemon.kill();
            migration.restart_upstream(0);
            daemon = rig.start();
        }
        rig.write_all(40..80);
        rig.copied(&mut daemon);
        ready(&mut daemon);
        migration.verify_and_cut_over();
        rig.assert_exact();
        daemon.stop();
    });
}

#[test]
fn a_recreation_or_a_crash_stops_the_copy_and_names_no_creation_time() {
    each(&[true, false], |is_recreated| {
        let Some(migration) = Migration::new("a_recreation_or_a_crash", 1) else { return };
        let rig = &migration.rig;
        rig.write_all(0..40);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        daemon.stop();
        match is_recreated {
            true => migration.brokers.up.recreate(&rig.topic.stream, &rig.topic.topic).unwrap(),
            false => migration.restart_upstream(10),
        }
        write(&*rig.pair.up, &rig.topic, &Workload::new(1), 0, 100..300);

        let mut daemon = rig.start();
        let feed = eventually(limit(), "a stop", || {
            daemon.feed(&rig.topic, 0).filter(|feed| feed["status"] == "Error")
        });
        assert!(text(&feed["reason"]).starts_with("history_"), "{feed:#}");
        assert_eq!(rig.down_end(0), 40);
        let (code, refusal) = migration.run(&CUTOVER);
        assert_ne!(code, 0, "{refusal}");
        let said =
            [feed.to_string(), refusal, migration.run(&["check"]).1, daemon.lines().concat()];
        assert!(said.iter().all(|text| !text.contains("1970-")), "{said:#?}");
        daemon.assert_running();
        daemon.stop();
    });
}

#[test]
fn a_trimmed_log_of_single_and_large_messages_is_copied_and_printed() {
    let Some(migration) = Migration::new("a_trimmed_log", 1) else { return };
    let rig = &migration.rig;
    let single = |number: u64, payload: Vec<u8>| {
        let message = Message { payload: payload.into(), ..rig.workload.message(0, number, THEN) };
        rig.pair.up.append(&rig.topic, 0, &[message]);
    };
    rig.write(0, 0..200);
    single(200, vec![b'x'; 20_000_000]);
    (201..3_300).for_each(|number| single(number, format!("single {number}").into()));
    let TopicName { stream, topic } = &rig.topic;
    migration.brokers.up.retain_from(stream, topic, 0, 100).expect("a partition");
    migration.commit("billing", 0, 2_999);

    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 3_200);
    let printed = migration.succeeds(&["tail", "up", &rig.topic.to_string(), "-n", "1500"]);
    assert_eq!(printed.matches("single ").count(), 1_500);
    assert!(printed.contains("single 1800") && printed.contains("single 3299"));
    migration.verify_and_cut_over();
    assert_eq!(migration.copied_offset("billing", 0), Some(2_899));
    daemon.stop();
}

#[test]
fn a_distant_backlog_is_read_ahead_and_survives_a_cut_reply() {
    let Some(migration) = Migration::new("a_distant_backlog", 1) else { return };
    let (rig, up) = (&migration.rig, &migration.brokers.up);
    for first in (0..100_000).step_by(500) {
        let small =
            |number| Message { payload: "x".into(), ..rig.workload.message(0, number, THEN) };
        rig.pair.up.append(&rig.topic, 0, &Vec::from_iter((first..first + 500).map(small)));
    }
    up.fault_once(Fault::CutMidFrame { after: 30 }, Scope::polls());
    up.fault(Fault::Slow(Duration::from_millis(20)), Scope::any(), Times::UntilCleared);
    let daemon = rig.start();
    let mut most_connections = 0;
    eventually(limit(), "the copy", || {
        most_connections = most_connections.max(up.connections());
        when(rig.down_end(0) == 100_000)
    });
    daemon.stop();
    rig.assert_exact();
    assert!(most_connections > 3, "{most_connections} connections");
}

#[test]
fn a_server_that_encrypts_is_copied_whole_and_no_failback_writes_to_it() {
    let Some(mut migration) = Migration::new("a_server_that_encrypts", 2) else { return };
    migration.brokers.up.old_behaviour(|old| old.encrypts = true);
    migration.rig.set(|config| config.source("on_bad_record", "skip"));
    let rig = &migration.rig;
    rig.write_all(0..200);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    migration.verify_and_cut_over();
    rig.assert_exact();
    migration.fails_with(&["failback", "--source", "mirror"], "Iggy 0.8");
    migration.assert_never_written();
    daemon.stop();
}

#[test]
fn a_damaged_message_is_a_bad_record_and_only_that_one_is_skipped() {
    each(&[("fail", true), ("fail", false), ("skip", true)], |&(policy, verifies)| {
        let Some(mut migration) = Migration::new("a_damaged_message", 1) else { return };
        migration.brokers.up.old_behaviour(|old| old.damaged_offsets.insert(57));
        migration.rig.set(|config| {
            config.source("on_bad_record", policy).source("verify_checksums", verifies)
        });
        let rig = &migration.rig;
        rig.write_all(0..200);
        let mut daemon = rig.start();
        let mut expected = rig.pair.up.dump(&rig.topic, 0, 0);
        if policy == "skip" {
            expected.remove(57);
        } else {
            expected.truncate(57);
            let feed = rig.reason(&mut daemon, 0, "bad_record");
            assert!(text(&feed["detail"]).contains("offset 57"), "{feed:#}");
        }
        rig.ends_at(&mut daemon, 0, expected.len() as u64);
        let copies = rig.pair.down.dump(&rig.topic, 0, 0);
        assert!(copies.iter().map(|it| &it.payload).eq(expected.iter().map(|it| &it.payload)));
        if policy == "fail" {
            let topic = rig.topic.to_string();
            rig.state(&["rebuild", "--topic", &topic, "--partition", "0", "--accept-tail", "58"]);
            rig.ends_at(&mut daemon, 0, 199);
        }
        let (_, verdict) = migration.run(&["verify"]);
        assert!(verdict.contains("offsets 57 to 57") && !verdict.contains("damaged"), "{verdict}");
        daemon.stop();
    });
}

#[test]
fn a_topic_that_appears_later_is_copied_whole_although_the_mirror_starts_at_the_end() {
    let Some(mut migration) = Migration::new("a_topic_that_appears_later", 1) else { return };
    let config = Config::new(&migration.rig.pair).pattern(&migration.rig.topic.stream, "*");
    migration.rig.config = config.source("initial_offset", "latest");
    let rig = &migration.rig;
    rig.write_all(0..20);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "");
    daemon.stop();

    let later = ["a", "b", "c", "d"].map(|name| TopicName::new(&rig.topic.stream, name));
    for topic in &later {
        rig.pair.up.create_topic(topic, 1);
        write(&*rig.pair.up, topic, &rig.workload, 0, 0..30);
    }
    let daemon = rig.start();
    let is_copied = |topic| rig.pair.down.end(topic, 0) == 30;
    eventually(limit(), "the later topics", || when(later.iter().all(is_copied)));
    assert_eq!(rig.down_end(0), 0);
    daemon.stop();
}

#[test]
fn a_routed_mirror_reads_across_a_restart() {
    let Some(mut migration) = Migration::new("a_routed_mirror_reads", 1) else { return };
    migration.rig.set(Config::routed);
    let rig = &migration.rig;
    let send = |number: u64| {
        let payload = format!(r#"{{"a":1,"number":{number}}}"#).into();
        let message = Message { payload, ..rig.workload.message(0, number, THEN) };
        rig.pair.up.append(&rig.topic, 0, &[message]);
    };
    (0..1_500).for_each(send);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 1_500);
    migration.restart_upstream(0);
    (1_500..1_510).for_each(send);
    rig.ends_at(&mut daemon, 0, 1_510);
    ready(&mut daemon);
    daemon.stop();
}

/// Carries out the first remedy of READ_ONLY_SERVER.
#[test]
fn it_is_refused_as_a_destination() {
    each(&[true, false], |has_topic| {
        let Some(mut migration) = Migration::new("it_is_refused_as_a_destination", 1) else {
            return;
        };
        let rig = &migration.rig;
        migration.brokers.down.set_server_version(ServerVersion::V0_8);
        if *has_topic {
            rig.pair.down.create_topic(&rig.topic, 1);
        }
        rig.write_all(0..10);
        migration.fails_with(&["check"], "can only be read");
        migration.fails_with(&["plan"], "can only be read");
        let mut daemon = rig.start();
        shows(&mut daemon, "can only be read");
        let writes = || migration.brokers.down.old_behaviour(|old| old.writes);
        throughout(Duration::from_millis(300), "no write", || writes() == 0);

        let Some(newer) = Loopbacks::start("it_is_refused_as_a_destination") else { return };
        let destination = &newer.pair.down;
        migration.rig.set(|config| config.down_addresses(&[destination.address()]));
        migration.succeeds(&["reload"]);
        eventually(limit(), "the copy", || when(destination.end(&migration.rig.topic, 0) == 10));
        daemon.stop();
    });
}

#[test]
fn it_is_refused_behind_a_gateway_and_for_an_unknown_user() {
    let Some(mut migration) = Migration::new("it_is_refused_behind_a_gateway", 1) else { return };
    migration.user = "nobody";
    migration.fails_with(&["check"], "invalid credentials");
    let gateway = Gateway::to(&[migration.rig.pair.up.address()]);
    migration.rig.set(|config| config.up("gateway", gateway.address()));
    migration.fails_with(&["check"], "Iggy 0.8, which a gateway cannot carry");
}

#[test]
fn iggy_0_7_is_untested_and_0_6_is_refused() {
    let Some(mut migration) = Migration::new("iggy_0_7_is_untested", 1) else { return };
    let up = migration.brokers.up.clone();
    up.old_behaviour(|old| old.older_release = Some("0.7.0"));
    migration.fails_with(&["check"], "Iggy 0.7, which is untested");

    migration.rig.set(|config| config.up("allow_untested_server", true));
    migration.rig.write_all(0..30);
    let mut daemon = migration.rig.start();
    migration.rig.copied(&mut daemon);
    daemon.stop();
    migration.rig.assert_exact();

    up.old_behaviour(|old| old.older_release = Some("0.6.0"));
    migration.fails_with(&["check"], "Iggy 0.6.0, whose messages have another layout");
}

#[test]
fn verify_reads_the_copy_once_although_upstream_limits_its_replies() {
    let Some(mut migration) = Migration::new("a comparison with 0.8", 1) else { return };
    let rig = &mut migration.rig;
    rig.write(0, 0..8_000);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    let stored = rig.pair.down.topic(&rig.topic).expect("the copy").size;
    let proxy = Proxy::start(&rig.pair.down.address());
    rig.set(|config| config.down_addresses(&[proxy.address().to_string()]));
    migration.succeeds(&["verify"]);
    let sent = proxy.reply_bytes() as u64;
    assert!((stored * 9 / 10..stored * 12 / 10).contains(&sent), "{sent} of {stored} bytes");
}
