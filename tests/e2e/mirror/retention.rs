//! Partitions that retention has emptied. They still report their last offset.

use serde_json::Value;
use tidegate::loopback::Message;

use super::saved_stops::copy;
use super::{Rig, THEN, each, limit, number, ready};
use crate::support::{Daemon, Pair, compare_logs, eventually, when};

/// The smallest segments, written at once.
const SEGMENTS: [(&str, &str); 2] =
    [("segment_size", "1048576"), ("messages_required_to_save", "1")];

/// A mirror that has copied 31 messages, of which the destination has none left.
fn emptied(pair: &Pair, is_upstream_too: bool, state_interval: &str) -> (Rig, Daemon) {
    let rig = Rig::without_topic(pair, 1).with(|it| it.source("state_interval", state_interval));
    [&pair.up, &pair.down].iter().for_each(|it| it.create_topic_with(&rig.topic, 1, &SEGMENTS));
    let daemon = rig.start();
    rig.write(0, 0..30);
    // This message fills the segment.
    let payload = vec![7; 1 << 20].into();
    pair.up.append(&rig.topic, 0, &[Message { payload, ..rig.workload.message(0, 30, THEN) }]);
    eventually(limit(), "the ack", || when(daemon.feed(&rig.topic, 0)?["position"] == 31));
    pair.down.trim(&rig.topic, 0, 0);
    if is_upstream_too {
        pair.up.trim(&rig.topic, 0, 0);
    }
    (rig, daemon)
}

/// The copy continues with the next message, without a repeat or a gap.
#[track_caller]
fn assert_continues(rig: &Rig, mut daemon: Daemon) {
    ready(&mut daemon);
    rig.write(0, 31..36);
    let feed = eventually(limit(), "the new messages", || {
        daemon.feed(&rig.topic, 0).filter(|feed| feed["position"] == 36)
    });
    assert_eq!(["gaps", "resets", "messages"].map(|it| number(&feed[it])), [0, 0, 36], "{feed:#}");
    daemon.stop();
    assert!(rig.pair.down.dump(&rig.topic, 0, 0) == rig.pair.up.dump(&rig.topic, 0, 31));
}

#[test]
fn nothing_is_sent_again_to_a_destination_that_retention_emptied() {
    let cases = ["running", "pause", "stop", "kill"].map(|how| [(how, false), (how, true)]);
    each(cases.as_flattened(), |&(how, is_upstream_too)| {
        // No ack is saved before the kill.
        let (rig, mut daemon) = emptied(&Pair::start(), is_upstream_too, "1h");
        match how {
            "running" => {}
            "pause" => {
                for (order, reason) in [("pause", "paused"), ("resume", "")] {
                    let answer = daemon.order(&format!("/sources/mirror/{order}"));
                    assert_eq!(answer.expect("an answer").0, 200);
                    rig.reason(&mut daemon, 0, reason);
                }
            }
            _ => {
                (if how == "stop" { Daemon::stop } else { Daemon::kill })(daemon);
                daemon = rig.start();
            }
        }
        assert_continues(&rig, daemon);
    });
}

#[test]
fn the_commands_accept_a_destination_that_retention_emptied() {
    each(&[false, true], |&is_upstream_too| {
        let (rig, daemon) = emptied(&Pair::start(), is_upstream_too, "50ms");
        daemon.stop();
        let config = rig.home.config_file().display().to_string();
        let run = |arguments: &[&str], expected| {
            let arguments = [arguments, &["--json", "--config", &config]].concat();
            let (code, out, err) = rig.home.run(&arguments);
            assert_eq!(code, expected, "{arguments:?}: {out}{err}");
            serde_json::from_str::<Value>(&out).expect("JSON")
        };
        run(&["check"], 0);
        // The copy lacks messages for as long as upstream holds them.
        let verified = run(&["verify"], i32::from(!is_upstream_too));
        assert_eq!(verified.to_string().contains("missing_copy"), !is_upstream_too, "{verified}");
        assert_eq!(run(&["plan"], 0)["totals"]["messages"], 0);
        let rebuild = ["state", "rebuild", "--source", "mirror", "--yes"];
        assert_eq!(run(&rebuild, 0)["partitions"][0]["result"], "unchanged");

        // Without the saved position nothing tells where the copy ends.
        rig.state(&["reset"]);
        let refusal = run(&rebuild, 1)["partitions"][0].to_string();
        assert!(refusal.contains("retention") && refusal.contains("--accept-tail"), "{refusal}");
        let topic = rig.topic.to_string();
        rig.state(&["rebuild", "--topic", &topic, "--partition", "0", "--accept-tail", "31"]);
        let mut daemon = rig.start();
        ready(&mut daemon);
        rig.write(0, 31..36);
        rig.ends_at(&mut daemon, 0, 36);
        daemon.stop();
        assert!(rig.pair.down.dump(&rig.topic, 0, 0) == rig.pair.up.dump(&rig.topic, 0, 31));
    });
}

#[test]
fn the_log_names_the_cause_of_an_epoch_and_no_later_error() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|it| it.source("on_history_changed", "restart"));
    let mut daemon = copy(&rig, 10);
    daemon.says("running");
    assert_eq!(daemon.order("/sources/mirror/pause").expect("an answer").0, 200);
    rig.reason(&mut daemon, 0, "paused");
    pair.up.delete_topic(&rig.topic);
    pair.up.create_topic(&rig.topic, 1);
    // The first poll of the new topic exceeds its reply limit.
    let payload = vec![7; 500_000].into();
    pair.up.append(
        &rig.topic,
        0,
        &vec![Message { payload, ..rig.workload.message(0, 0, THEN) }; 2],
    );
    rig.write(0, 2..10);
    assert_eq!(daemon.order("/sources/mirror/resume").expect("an answer").0, 200);
    let line = daemon.says("new epoch");
    assert!(line.contains("was created at"), "{line}");
    rig.ends_at(&mut daemon, 0, 20);
    let feed = rig.reason(&mut daemon, 0, "").to_string();
    assert!(!feed.contains("TooLarge"), "{feed}");
    daemon.stop();
}

#[test]
fn an_idle_feed_stops_when_its_only_message_is_gone_until_the_operator_decides() {
    let pair = Pair::start();
    each(&["refill", "rebuild"], |&remedy| {
        let mut rig = Rig::without_topic(&pair, 1);
        let options = [SEGMENTS[0], SEGMENTS[1], ("message_expiry", "50s")];
        pair.up.create_topic_with(&rig.topic, 1, &SEGMENTS);
        pair.down.create_topic_with(&rig.topic, 1, &options);
        let payload = vec![7; 1 << 20].into();
        pair.up.append(&rig.topic, 0, &[Message { payload, ..rig.workload.message(0, 0, THEN) }]);
        let mut daemon = rig.start();
        eventually(limit(), "the ack", || when(daemon.feed(&rig.topic, 0)?["position"] == 1));
        pair.down.expire(&rig.topic, 0);
        rig.reason(&mut daemon, 0, "destination_lost");
        daemon.stop();
        let repeated = u64::from(remedy == "refill");
        if remedy == "refill" {
            rig.set(|config| config.source("on_destination_lost", "refill"));
        } else {
            let name = rig.topic.to_string();
            rig.state(&["rebuild", "--topic", &name, "--partition", "0", "--accept-tail", "1"]);
        }
        rig.write(0, 1..6);
        let daemon = rig.start();
        let feed = eventually(limit(), "the new messages", || {
            daemon.feed(&rig.topic, 0).filter(|feed| feed["position"] == 6)
        });
        daemon.stop();
        let repeats = feed["recent_repeats"].as_array().map_or(0, Vec::len) as u64;
        assert_eq!((number(&feed["gaps"]), repeats), (1 - repeated, repeated), "{feed:#}");
        let up = pair.up.seen(&rig.topic, 0, 1 - repeated);
        let down = pair.down.seen(&rig.topic, 0, 0);
        assert!(compare_logs(&up, &down).is_exact());
    });
}
