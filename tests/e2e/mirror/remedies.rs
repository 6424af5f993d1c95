//! The first remedy of each finding that does not stop a mirror for good, carried out as an
//! operator would. `advice` has the stops.
//!
//! A unit test of the command line requires that every reason of a mirror is named by a test here
//! or elsewhere, in a comment with the words "first remedy of" and the name of its constant.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;
use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Message, Scope, ServerVersion, Times};
use tidegate::time::UnixMicros;

use super::saved_stops::copy;
use super::{Rig, each, limit, loopbacks, ready, source, text, write};
use crate::support::{
    Advice, Config, Daemon, Groups, Loopbacks, Pair, Proxy, Switches, Versions, eventually, when,
};

/// Waits until the source, a finding or a partition has this reason, and returns its first remedy,
/// which must contain `words`.
#[track_caller]
fn first_remedy(daemon: &mut Daemon, reason: &str, words: &str) -> Advice {
    let shown = eventually(3 * limit(), reason, || {
        daemon.assert_running();
        let source = source(daemon, "mirror")?;
        let lists = [&source["findings"], &source["feeds"]];
        let parts = lists.into_iter().filter_map(|list| list.as_array()).flatten();
        parts.chain([&source]).find(|part| part["reason"] == reason).cloned()
    });
    let remedy = Advice::of(&json!({ "advice": shown["remedies"][0] }));
    assert!(remedy.contains(words), "{shown:#}");
    remedy
}

/// Writes the changed configuration, and runs the steps of the remedy.
#[track_caller]
fn reconfigure(rig: &Rig, remedy: &Advice, daemon: Daemon) -> Daemon {
    std::fs::write(rig.home.config_file(), rig.config.text(&rig.home)).expect("the configuration");
    remedy.follow(&rig.home, Some(daemon), None).expect("a daemon")
}

/// The finding goes away, and the copy is complete.
#[track_caller]
fn assert_healed(rig: &Rig, mut daemon: Daemon) {
    rig.copied(&mut daemon);
    rig.source_reason(&mut daemon, "");
    daemon.stop();
    rig.assert_exact();
}

fn reject(code: u32) -> Fault {
    Fault::Reject { code, applied: false }
}

/// A mirror of every topic in the stream of a topic that does not exist yet.
fn with_pattern(pair: &Pair) -> Rig {
    let mut rig = Rig::without_topic(pair, 1);
    rig.config = Config::new(pair).pattern(&rig.topic.stream, "*");
    rig
}

/// Carries out the first remedy of UNAUTHORIZED, SEND_REFUSED, NOT_ACCEPTED and UNANSWERED.
#[test]
fn a_destination_that_is_repaired_gets_the_waiting_messages() {
    let cases = [
        (reject(41), "unauthorized", "grant the user"),
        (reject(4006), "send_refused", "correct the error that down reports"),
        (reject(58), "not_accepted", "check whether down has a leader"),
        (Fault::DropRequest, "unanswered", "check the log of down"),
    ];
    each(&cases, |&(fault, reason, words)| {
        let brokers = Switches::start();
        let rig = Rig::new(&brokers.pair, 1)
            .with(|config| config.down("request_timeout", "500ms").down("settle", "50ms"));
        rig.write(0, 0..10);
        brokers.down.fault(fault, Scope::sends(), Times::UntilCleared);
        let mut daemon = rig.start();
        first_remedy(&mut daemon, reason, words);
        brokers.down.clear_all();
        assert_healed(&rig, daemon);
    });
}

/// Carries out the first remedy of BATCH_REFUSED and BAD_RECORDS.
#[test]
fn refused_messages_are_copied_after_a_reload_or_a_restart() {
    let cases = [
        (4023, "fail", "send_refused", "lower `max_batch_bytes`"),
        (4022, "skip", "bad_record", "correct the reported error"),
    ];
    each(&cases, |&(code, policy, reason, words)| {
        let brokers = Switches::start();
        let mut rig = Rig::new(&brokers.pair, 1).with(|it| it.source("on_bad_record", policy));
        rig.write(0, 0..110);
        brokers.down.fault(reject(code), Scope::sends(), Times::UntilCleared);
        let mut daemon = rig.start();
        let remedy = first_remedy(&mut daemon, reason, words);
        brokers.down.clear_all();
        rig.set(|config| config.source("max_batch_bytes", "256KiB"));
        assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
    });
}

/// Carries out the first remedy of STALLED.
#[test]
fn a_stall_ends_when_the_destination_answers() {
    let Some(brokers) = loopbacks("a stall ends") else { return };
    let rig = Rig::new(&brokers.pair, 1)
        .with(|config| config.source("degraded_after", "1s").down("request_timeout", "60s"));
    rig.write(0, 0..10);
    brokers.down.fault_once(Fault::HoldReply, Scope::sends());
    let mut daemon = rig.start();
    eventually(limit(), "a held reply", || when(brokers.down.held() > 0));
    first_remedy(&mut daemon, "stalled", "check the load");
    brokers.down.release_held();
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of WAITING_UPSTREAM, WAITING_DESTINATION and NO_TOPICS.
#[test]
fn a_topic_that_appears_later_is_copied() {
    let cases = [
        ("waiting_upstream", "wait if up is still starting"),
        ("waiting_destination", "create the topic"),
        ("no_topics", "no action is needed"),
    ];
    each(&cases, |&(reason, words)| {
        let pair = Pair::start();
        let (rig, lacking) = match reason {
            "waiting_upstream" => (Rig::without_topic(&pair, 1), &pair.up),
            "no_topics" => (with_pattern(&pair), &pair.up),
            _ => (Rig::new(&pair, 1).with(|it| it.source("auto_create", false)), &pair.down),
        };
        let mut daemon = rig.start();
        first_remedy(&mut daemon, reason, words);
        lacking.create_topic(&rig.topic, 1);
        rig.write(0, 0..10);
        assert_healed(&rig, daemon);
    });
}

/// Carries out the first remedy of WAITING_START.
#[test]
fn a_copy_begins_when_its_time_has_come() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs();
    let start = UnixMicros((now + 10) * 1_000_000).to_string();
    let rig = Rig::new(&Pair::start(), 1).with(|config| config.source("initial_offset", start));
    let mut daemon = rig.start();
    first_remedy(&mut daemon, "waiting_start", "wait for that time");
    rig.reason(&mut daemon, 0, "");
    rig.write(0, 0..10);
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of LISTING_FAILED.
#[test]
fn a_listing_is_repeated_until_upstream_gives_it() {
    let Some(brokers) = loopbacks("a listing is repeated") else { return };
    let rig = with_pattern(&brokers.pair);
    let mut daemon = rig.start();
    rig.source_reason(&mut daemon, "no_topics");
    brokers.up.fault(reject(4006), Scope::others(), Times::UntilCleared);
    first_remedy(&mut daemon, "listing_failed", "the log of up");
    brokers.up.clear_all();
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(0, 0..10);
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of TOO_MANY_TOPICS.
#[test]
fn a_higher_limit_admits_the_topic_that_was_left_out() {
    let mut rig = with_pattern(&Pair::start()).with(|config| config.source("max_topics", 1));
    rig.pair.up.create_topic(&TopicName::new(&rig.topic.stream, "first"), 1);
    let mut daemon = rig.start();
    rig.source_reason(&mut daemon, "");
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(0, 0..10);
    let remedy = first_remedy(&mut daemon, "too_many_topics", "raise max_topics");
    rig.set(|config| config.source("max_topics", 2));
    assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
}

/// Carries out the first remedy of TOPIC_REFUSED.
#[test]
fn a_topic_whose_name_is_too_long_is_copied_under_another() {
    let mut rig = with_pattern(&Pair::start()).with(|config| config.source("topic_prefix", "x-"));
    let long = TopicName::new(&rig.topic.stream, &"n".repeat(254));
    rig.pair.up.create_topic(&long, 1);
    write(&*rig.pair.up, &long, &rig.workload, 0, 0..10);
    let mut daemon = rig.start();
    let remedy = first_remedy(&mut daemon, "topic_refused", "to_topic");
    let short = rig.topic.clone();
    rig.set(|config| config.topic_to(&long, &short));
    let mut daemon = reconfigure(&rig, &remedy, daemon);
    rig.ends_at(&mut daemon, 0, 10);
    ready(&mut daemon);
    daemon.stop();
}

/// Carries out the first remedy of THROTTLED.
#[test]
fn a_higher_bandwidth_limit_ends_the_delay() {
    let mut rig =
        Rig::new(&Pair::start(), 1).with(|config| config.source("max_bytes_per_second", "100KiB"));
    // The first of these passes, and the others would wait for a minute each.
    for number in 0..3 {
        let message = rig.workload.message(0, number, 0);
        rig.pair.up.append(
            &rig.topic,
            0,
            &[Message { payload: vec![0; 6 << 20].into(), ..message }],
        );
    }
    let mut daemon = rig.start();
    let remedy = first_remedy(&mut daemon, "throttled", "raise max_bytes_per_second");
    rig.set(|config| config.source("max_bytes_per_second", "1GiB"));
    assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
}

/// Carries out the first remedy of MIRRORED_TOO_LARGE.
#[test]
fn a_higher_frame_limit_lets_the_large_message_pass() {
    let brokers = Switches::start();
    let rig = Rig::new(&brokers.pair, 1);
    let mut daemon = copy(&rig, 10);
    brokers.down.limit_frames(96 << 10);
    let payload = vec![0; 128 << 10].into();
    rig.pair.up.append(&rig.topic, 0, &[Message { payload, ..rig.workload.message(0, 10, 0) }]);
    first_remedy(&mut daemon, "message_too_large", "raise message_bus.max_message_size on down");
    brokers.down.limit_frames(64 << 20);
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

/// Carries out the first remedy of ONTO_ITSELF.
#[test]
fn the_right_address_ends_a_copy_onto_itself() {
    let mut rig = Rig::new(&Pair::start(), 1);
    rig.write(0, 0..10);
    let proxy = Proxy::start(&rig.pair.up.address());
    let right = rig.config.clone();
    rig.config = Config::between(rig.pair.up.address(), proxy.address()).topic(&rig.topic);
    let mut daemon = rig.start();
    let remedy = first_remedy(&mut daemon, "onto_itself", "correct the addresses");
    rig.config = right;
    assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
}

/// Carries out the first remedy of LOGIN_REFUSED and PAUSED.
#[test]
fn the_right_password_and_a_resume_start_the_copy() {
    let rig = Rig::new(&Pair::start(), 1);
    rig.write(0, 0..10);
    let wrong = rig.config.text(&rig.home).replacen("password = \"iggy", "password = \"wrong", 1);
    std::fs::write(rig.home.config_file(), wrong).expect("the configuration");
    let mut daemon = Daemon::start_written(&rig.home, &[]);
    let remedy = first_remedy(&mut daemon, "login_refused", "correct the credentials");
    let mut daemon = reconfigure(&rig, &remedy, daemon);
    rig.copied(&mut daemon);

    let config = rig.home.config_file().display().to_string();
    assert_eq!(rig.home.run(&["pause", "--config", &config, "mirror"]).0, 0);
    let remedy = first_remedy(&mut daemon, "paused", "resume it");
    rig.write(0, 10..20);
    assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
}

/// Carries out the first remedy of OPTIONS_DIFFER.
#[test]
fn an_option_is_copied_once_the_user_may_change_it() {
    const HOUR: u64 = 3_600_000_000;
    let Some(brokers) = loopbacks("an option is copied") else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("sync_topic_options", true));
    let mut daemon = copy(&rig, 10);
    let grants = ["read_streams", "read_topics", "poll_messages", "send_messages"];
    brokers.down.set_user("iggy", "iggy", &grants).expect("a user");
    Groups::at(&rig.pair.up.address()).set_option(&rig.topic, "message_expiry", HOUR);
    first_remedy(&mut daemon, "options_differ", "correct the reported error");
    brokers.down.set_user("iggy", "iggy", &["manage_streams"]).expect("a user");
    let expiry = || rig.pair.down.topic(&rig.topic).map(|info| info.message_expiry);
    eventually(limit(), "the option", || when(expiry() == Some(HOUR)));
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of DESTINATION_NOT_READY.
#[test]
fn a_destination_that_shows_its_topic_again_is_not_taken_for_lost() {
    let Some(brokers) = Loopbacks::of("a destination starts", Versions::default(), 3) else {
        return;
    };
    let rig = Rig::new(&brokers.pair, 1);
    copy(&rig, 10).stop();
    rig.write(0, 10..20);
    brokers.down.nodes(|nodes| nodes.set_unaware(0, true));
    let mut daemon = rig.start();
    first_remedy(&mut daemon, "destination_not_ready", "wait while down starts");
    brokers.down.nodes(|nodes| nodes.set_unaware(0, false));
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of UPSTREAM_BEHIND.
#[test]
fn the_copy_continues_when_a_lagging_node_has_caught_up() {
    let Some(mut brokers) = Loopbacks::of("a lagging node", Versions::default(), 3) else { return };
    std::mem::swap(&mut brokers.pair.up, &mut brokers.pair.down);
    let addresses: Vec<_> = brokers.nodes.iter().map(|node| node.address().to_string()).collect();
    let mut rig = Rig::new(&brokers.pair, 1);
    rig.config = Config::between(addresses.join(","), brokers.up.address()).topic(&rig.topic);
    copy(&rig, 20).stop();
    brokers.down.nodes(|nodes| {
        nodes.set_primary(Some(1));
        nodes.set_lag(0, 10);
    });
    // The daemon would move to any other node that answers.
    brokers.nodes[1..].iter().for_each(|node| node.stop());
    let mut daemon = rig.start();
    first_remedy(&mut daemon, "upstream_behind", "wait if that node lags");
    brokers.down.nodes(|nodes| nodes.set_lag(0, 0));
    rig.write(0, 20..30);
    rig.copied(&mut daemon);
    brokers.nodes[1].start().expect("the node's port");
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of FOREIGN_NODE, which only server 0.9 can cause.
#[test]
fn a_corrected_address_of_a_node_is_used() {
    let versions = Versions { down: ServerVersion::V0_9, ..Versions::chosen() };
    let Some(brokers) = Loopbacks::of("a corrected address", versions, 3) else { return };
    let addresses: Vec<_> = brokers.nodes.iter().map(|node| node.address().to_string()).collect();
    let rig = Rig::new(&brokers.pair, 1).with(|config| config.down_addresses(&addresses));
    let advertise = |address: std::net::SocketAddr| {
        brokers.down.nodes(|nodes| {
            nodes.advertise(2, &address.ip().to_string(), address.port());
            nodes.set_leader(2);
            nodes.set_primary(Some(2));
        });
    };
    advertise(brokers.up.address());
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    first_remedy(&mut daemon, "foreign_node", "correct the address");
    // A node takes a new address when it restarts.
    advertise(brokers.nodes[2].address());
    brokers.nodes.iter().for_each(|node| node.disconnect_all());
    rig.write(0, 10..20);
    assert_healed(&rig, daemon);
}

/// Carries out the first remedy of UNREADABLE_COPY.
#[test]
fn a_restored_destination_is_continued_after_a_rebuild() {
    each(&[0, 10], |&missing_in_backup| {
        let Some(brokers) = loopbacks("a restored destination") else { return };
        let rig = Rig::new(&brokers.pair, 1);
        let mut daemon = rig.start();
        ready(&mut daemon);
        let beyond_the_end = Fault::WrongRange { from: 1 << 40 };
        brokers.down.fault(beyond_the_end, Scope::polls(), Times::UntilCleared);
        rig.write(0, 0..20);
        let remedy = first_remedy(&mut daemon, "diverged", "restore down from a backup");
        brokers.down.clear_all();
        let TopicName { stream, topic } = &rig.topic;
        brokers.down.lose_tail(stream, topic, 0, missing_in_backup).expect("a partition");
        rig.write(0, 20..30);
        assert_healed(&rig, reconfigure(&rig, &remedy, daemon));
    });
}

/// Carries out the first remedy of OTHER_MIRROR.
#[test]
fn two_sites_share_a_topic_as_routed_mirrors() {
    let (Some(one), Some(other)) = (loopbacks("two sites"), loopbacks("two sites")) else { return };
    let first = Rig::new(&one.pair, 1);
    copy(&first, 10).stop();
    let pair = Pair { up: other.pair.up.clone(), down: one.pair.down.clone() };
    let mut second = Rig::without_topic(&pair, 1);
    second.topic = first.topic.clone();
    second.config = Config::new(&pair).topic(&first.topic);
    pair.up.create_topic(&second.topic, 1);
    second.write(0, 100..105);
    let mut daemon = second.start();
    first_remedy(&mut daemon, "nonempty_destination", "routed mirror with exactly_once");
    daemon.stop();

    let start_routed = |rig: &Rig, initial_offset: &str| {
        rig.state(&["reset"]);
        let plain = rig.config.text(&rig.home);
        let (clusters, _) = plain.split_once("[sources.mirror]").expect("a source");
        let TopicName { stream, topic } = &rig.topic;
        let routed = format!(
            "{clusters}[sources.mirror]\nkind = 'iggy'\nfrom = 'up'\nto = 'down'\n\
             include = [{{ stream = {stream:?}, topic = {topic:?} }}]\nexactly_once = true\n\
             initial_offset = {initial_offset}\nrouting.topic_defaults.partitions_count = 1\n\
             require_durable = 'warn'\n"
        );
        std::fs::write(rig.home.config_file(), routed).expect("the configuration");
        Daemon::start_written(&rig.home, &[])
    };
    let mut daemons = [start_routed(&first, "10"), start_routed(&second, "'earliest'")];
    first.write(0, 10..20);
    first.ends_at(&mut daemons[0], 0, 25);
    daemons.iter_mut().for_each(ready);
}

#[test]
fn status_names_the_clusters_and_systemd_and_a_stop_is_no_recovery() {
    let rig = Rig::without_topic(&Pair::start(), 1);
    let plain = rig.config.text(&rig.home);
    let lines = plain.lines().filter(|line| !line.starts_with("token = "));
    let without_commands: String = lines.map(|line| format!("{line}\n")).collect();
    std::fs::write(rig.home.config_file(), without_commands).expect("the configuration");
    let path = rig.home.path().join("notify");
    let _manager = std::os::unix::net::UnixDatagram::bind(&path).expect("a socket");
    let environment = [("NOTIFY_SOCKET", path.to_str().expect("a path"))];
    let mut daemon = Daemon::start_written(&rig.home, &environment);
    let shown = rig.source_reason(&mut daemon, "waiting_upstream");
    let advice = text(&shown["advice"]);
    assert!(advice.contains("`systemctl ") && !advice.contains("tidegate run"), "{advice}");
    let detail = text(&shown["detail"]);
    let seen = text(&shown["seen"]);
    assert!(detail.contains("upstream") && !seen.contains("upstream"), "{shown:#}");
    let config = rig.home.config_file().display().to_string();
    let (_, out, _) = rig.home.run(&["status", "--config", &config]);
    assert!(seen.contains("up") && out.contains(&format!("seen:  {seen}")), "{out}");

    daemon.says("\"degraded\"");
    daemon.terminate();
    let lines = daemon.lines();
    assert!(lines.iter().all(|line| !line.contains("recovered")), "{lines:#?}");
}

/// The first remedy of OLDER_UPSTREAM_TOPIC. A mirror without patterns does not see the renames, so
/// they look like an address that leads to another cluster.
#[test]
fn an_older_topic_is_not_followed_and_the_copy_continues_when_its_own_is_back() {
    // The built-in broker renames topics only as Iggy 0.9.
    let versions = Versions { up: ServerVersion::V0_9, ..Versions::chosen() };
    let Some(brokers) = Loopbacks::of("an older topic", versions, 1) else { return };
    let pair = brokers.pair.clone();
    let rig = Rig::without_topic(&pair, 1).with(|it| it.source("on_history_changed", "follow"));
    let named = |name| TopicName::new(&rig.topic.stream, name);
    let exchange = |kept_as, replacement| {
        let mut upstream = Groups::at(&pair.up.address());
        upstream.rename(&rig.topic, kept_as);
        upstream.rename(&named(replacement), &rig.topic.topic);
    };
    pair.up.create_topic(&named("older"), 1);
    write(&*pair.up, &named("older"), &rig.workload, 0, 100..150);
    pair.up.create_topic(&rig.topic, 1);
    copy(&rig, 10).stop();

    exchange("own", "older");
    let mut daemon = rig.start();
    first_remedy(&mut daemon, "history_changed", "lead to the right cluster");
    assert_eq!(rig.down_end(0), 10);
    exchange("older", "own");
    rig.write(0, 10..20);
    assert_healed(&rig, daemon);
}
