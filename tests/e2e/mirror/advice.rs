//! The advice of each stop, followed to the letter, brings the mirror back.

use iggy_binary_protocol::WireIdentifier;
use iggy_binary_protocol::requests::partitions::DeletePartitionsRequest;
use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Message, Scope, Times};

use super::saved_stops::copy;
use super::{Rig, each, limit, loopbacks, ready, text, write};
use crate::support::{
    Advice, Client, Config, Daemon, Loopbacks, Pair, Proxy, Switches, Workload, eventually, unique,
    when,
};

const DELETE_PARTITIONS: u8 = 137;

/// A topic whose name needs quoting in a shell.
fn rig(pair: &Pair, partitions: u32) -> Rig {
    let mut rig = Rig::without_topic(pair, partitions);
    rig.topic = TopicName::new(&unique("e2e"), "it's $HOME");
    rig.config = Config::new(pair).topic(&rig.topic);
    pair.up.create_topic(&rig.topic, partitions);
    rig
}

/// Waits for the stop, and returns the source's report. The log and `/readyz` have its advice too.
#[track_caller]
fn stopped(rig: &Rig, daemon: &mut Daemon, reason: &str) -> Value {
    let source = rig.source_reason(daemon, reason);
    let quoted = source["advice"].to_string();
    daemon.says(&quoted);
    eventually(limit(), "the advice in /readyz", || {
        daemon.get("/readyz").ok().filter(|(_, body)| body.contains(&quoted))
    });
    source
}

/// The first finding of `tidegate check`.
#[track_caller]
fn finding(rig: &Rig) -> Value {
    let config = rig.home.config_file().display().to_string();
    let (_, out, _) = rig.home.run(&["check", "--json", "--config", &config]);
    serde_json::from_str::<Value>(&out).expect("JSON")["findings"][0].clone()
}

/// Causes a stop after 20 copied messages. Returns its reason, the words of the alternative to
/// follow, and the destination's end once all that upstream has is dealt with.
/// Returns `None` if the case is skipped.
fn cause(
    case: &str,
    brokers: &Switches,
    rig: &mut Rig,
) -> Option<(&'static str, &'static str, u64)> {
    let TopicName { stream, topic } = &rig.topic.clone();
    let state_file = rig.home.state_dir().join("mirror.0.state");
    Some(match case {
        "retention" => {
            rig.set(|config| config.source("on_offset_expired", "fail"));
            rig.write(0, 20..40);
            brokers.up.built_in(case)?.retain_from(stream, topic, 0, 30).expect("a partition");
            ("offset_expired", "", 30)
        }
        "upstream replaced" => {
            rig.pair.up.delete_topic(&rig.topic);
            rig.pair.up.create_topic(&rig.topic, 1);
            rig.write(0, 100..110);
            ("history_changed", "recreated", 30)
        }
        "upstream crashed" => {
            brokers.up.built_in(case)?.lose_tail(stream, topic, 0, 10).expect("a partition");
            rig.write(0, 100..120);
            ("history_changed", "", 40)
        }
        "upstream crashed, follow" => {
            rig.set(|config| config.source("on_history_changed", "follow"));
            return cause("upstream crashed", brokers, rig);
        }
        "upstream purged" => {
            rig.pair.up.purge(&rig.topic);
            rig.write(0, 100..130);
            ("history_changed", "purge", 50)
        }
        "foreign writer" | "foreign writer and retention" => {
            write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..5);
            rig.write(0, 20..40);
            if case == "foreign writer" {
                return Some(("diverged", "", 45));
            }
            brokers.up.built_in(case)?.retain_from(stream, topic, 0, 30).expect("a partition");
            ("diverged", "", 35)
        }
        "destination purged and written" => {
            rig.pair.down.purge(&rig.topic);
            write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..1);
            ("diverged", "has lost acked messages", 21)
        }
        "destination cut and written" => {
            brokers.down.built_in(case)?.lose_tail(stream, topic, 0, 10).expect("a partition");
            write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..1);
            ("diverged", "has lost acked messages", 21)
        }
        "destination deleted" => {
            rig.pair.down.delete_topic(&rig.topic);
            ("destination_lost", "", 20)
        }
        "state removed" | "state removed, append" => {
            std::fs::remove_file(state_file).expect("a state file");
            let is_append = case.ends_with("append");
            if is_append {
                ("nonempty_destination", "append", 40)
            } else {
                ("nonempty_destination", "", 20)
            }
        }
        "state damaged" | "control file damaged" => {
            let control_file = rig.home.state_dir().join("mirror.control");
            let file = if case == "state damaged" { state_file } else { control_file };
            std::fs::write(file, "damaged").expect("written");
            ("state_unreadable", "", 20)
        }
        _ => {
            brokers.up.fault(
                Fault::CorruptRecord { offset: 22 },
                Scope::polls(),
                Times::UntilCleared,
            );
            (20..25).for_each(|number| rig.write(0, number..number + 1));
            ("bad_record", "", 24)
        }
    })
}

fn follow_in_each(cases: &[&str]) {
    each(cases, |case| {
        let brokers = Switches::start();
        let mut rig = rig(&brokers.pair, 1);
        copy(&rig, 20).stop();
        let Some((reason, words, end)) = cause(case, &brokers, &mut rig) else { return };
        let mut daemon = rig.start();
        let source = stopped(&rig, &mut daemon, reason);
        assert_eq!(finding(&rig)["advice"], source["advice"]);
        let advice = Advice::of(&source).choose(words);
        let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
        ready(&mut daemon);
        rig.ends_at(&mut daemon, 0, end);
        rig.write(0, 200..210);
        rig.ends_at(&mut daemon, 0, end + 10);
        daemon.stop();
        assert_eq!(rig.saved("stops"), None);
    });
}

/// Carries out the first remedy of OFFSET_EXPIRED, HISTORY_LOST and BAD_RECORD.
#[test]
fn advice_recovers_from_what_happened_upstream() {
    follow_in_each(&[
        "retention",
        "upstream replaced",
        "upstream crashed",
        "upstream purged",
        "bad record",
    ]);
}

/// Carries out the first remedy of HISTORY_FORKED.
#[test]
fn advice_recovers_from_a_change_that_cannot_be_followed() {
    follow_in_each(&["upstream crashed, follow"]);
}

/// Carries out the first remedy of DIVERGED and DESTINATION_LOST.
#[test]
fn advice_recovers_from_what_happened_to_the_destination() {
    follow_in_each(&["foreign writer", "foreign writer and retention", "destination deleted"]);
}

/// Carries out the first remedy of ACKED_LOST.
#[test]
fn advice_copies_again_what_the_destination_acked_and_lost() {
    follow_in_each(&["destination purged and written", "destination cut and written"]);
}

/// Carries out the first remedy of NONEMPTY_DESTINATION and STATE_UNREADABLE.
#[test]
fn advice_recovers_from_lost_state() {
    follow_in_each(&[
        "state removed",
        "state removed, append",
        "state damaged",
        "control file damaged",
    ]);
}

#[test]
fn advice_repeats_no_batch_that_landed_behind_another_writer() {
    let pair = Pair::start();
    let rig = rig(&pair, 1);
    let mut daemon = copy(&rig, 20);
    write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..5);
    rig.write(0, 20..30);
    let advice = Advice::of(&stopped(&rig, &mut daemon, "diverged"));
    rig.write(0, 30..40);
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    ready(&mut daemon);
    rig.ends_at(&mut daemon, 0, 45);
    daemon.stop();
}

/// Carries out the first remedy of MISSING_UPSTREAM.
#[test]
fn advice_starts_a_mirror_whose_upstream_was_missing() {
    let rig = Rig::without_topic(&Pair::start(), 1).with(|config| {
        config.source("on_missing_upstream", "fail").source("initial_offset", "latest")
    });
    let mut daemon = rig.start();
    let advice = Advice::of(&stopped(&rig, &mut daemon, "missing_upstream"));
    assert_eq!(rig.saved("stops").expect("a stop")[0]["reason"], "missing_upstream");
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(0, 0..10);
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.ends_at(&mut daemon, 0, 10);
    daemon.stop();
    assert_eq!(rig.saved("stops"), None);
}

/// Carries out the first remedy of PARTITION_REMOVED.
#[test]
fn advice_forgets_a_partition_that_was_removed_upstream() {
    each(&["", "forget"], |words| remove_and_add_a_partition(words));
}

fn remove_and_add_a_partition(words: &str) {
    let pair = Pair::start();
    let rig = rig(&pair, 2);
    let mut daemon = copy(&rig, 20);
    let named = |name| WireIdentifier::named(name).expect("a name");
    let stream_id = named(&*rig.topic.stream);
    let topic_id = named(&*rig.topic.topic);
    let request = DeletePartitionsRequest { stream_id, topic_id, partitions_count: 1 };
    let client = Client::connect(&rig.pair.up.address()).expect("a login");
    client.operate(DELETE_PARTITIONS, &request).expect("an answer").expect("a removal");
    let feed = eventually(limit(), "the removal", || {
        daemon.assert_running();
        daemon.feed(&rig.topic, 1).filter(|feed| text(&feed["advice"]).contains("removed"))
    });
    assert_eq!(finding(&rig)["advice"], feed["advice"]);
    let mut daemon =
        Advice::of(&feed).choose(words).follow(&rig.home, Some(daemon), None).expect("a daemon");
    ready(&mut daemon);
    rig.write(0, 20..30);
    rig.ends_at(&mut daemon, 0, 30);
    assert_eq!(rig.down_end(1), 20);
    rig.pair.up.add_partitions(&rig.topic, 1);
    rig.write(1, 100..105);
    rig.ends_at(&mut daemon, 1, 25);
    daemon.stop();
}

/// Runs `state reset` for the rig's topic, and returns its output.
#[track_caller]
fn reset(rig: &Rig, flags: &[&str]) -> String {
    let config = rig.home.config_file().display().to_string();
    let topic = rig.topic.to_string();
    let command =
        ["state", "reset", "--config", &config, "--source", "mirror", "--topic", &topic, "--yes"];
    let (code, out, err) = rig.home.run(&[&command[..], flags].concat());
    assert_eq!(code, 0, "{out}{err}");
    out
}

#[test]
fn an_append_copies_one_running_partition_from_its_first_message_and_applies_once() {
    let mut rig = rig(&Pair::start(), 2);
    copy(&rig, 20).stop();
    rig.set(|config| config.source("initial_offset", "latest"));
    let mut daemon = rig.start();
    ready(&mut daemon);
    let said = reset(&rig, &["--partition", "1", "--append"]);
    assert!(said.contains("reached offset 20") && said.contains("is repeated"), "{said}");
    rig.ends_at(&mut daemon, 1, 40);
    daemon.stop();
    assert_eq!(rig.down_end(0), 20);

    reset(&rig, &["--partition", "1"]);
    rig.reason(&mut rig.start(), 1, "nonempty_destination");
}

#[test]
fn a_second_refill_changes_nothing() {
    each(&["preserve", "balanced"], |partitions| {
        let rig = rig(&Pair::start(), 2).with(|it| it.source("partitions", *partitions));
        let total = || rig.pair.down.total(&rig.topic, 2);
        copy(&rig, 20).stop();
        rig.pair.down.delete_topic(&rig.topic);
        // No daemon has seen the loss, and none has begun the refill when it is ordered again.
        assert!(reset(&rig, &["--refill"]).contains("removed"));
        assert!(reset(&rig, &["--refill"]).contains("nothing was changed"));
        let mut daemon = rig.start();
        eventually(limit(), "the refill", || when(total() == 40));
        assert!(reset(&rig, &["--refill"]).contains("nothing was changed"));
        rig.write_all(20..25);
        eventually(limit(), "the new messages", || when(total() >= 50));
        ready(&mut daemon);
        daemon.stop();
        assert_eq!(total(), 50);
    });
}

#[test]
fn a_refill_leaves_a_partition_that_has_stopped_for_another_reason() {
    let Some(brokers) = loopbacks("a refill of one partition") else { return };
    let rig = rig(&brokers.pair, 3);
    let TopicName { stream, topic } = &rig.topic;
    copy(&rig, 20).stop();
    rig.pair.down.purge(&rig.topic);
    let mut daemon = rig.start();
    (0..3).for_each(|partition| _ = rig.reason(&mut daemon, partition, "destination_lost"));
    for partition in [1, 2] {
        reset(&rig, &["--partition", &partition.to_string(), "--refill"]);
        rig.ends_at(&mut daemon, partition, 20);
    }
    daemon.stop();
    brokers.up.lose_tail(stream, topic, 1, 10).expect("a partition");
    rig.write(1, 100..120);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 1, "history_changed");

    let said = reset(&rig, &["--refill"]);
    assert_eq!(said.matches("is repeated").count(), 1, "{said}");
    rig.ends_at(&mut daemon, 0, 20);
    rig.write(2, 20..25);
    rig.ends_at(&mut daemon, 2, 25);
    rig.reason(&mut daemon, 1, "history_changed");
    daemon.stop();
}

#[test]
fn check_only_warns_of_a_purge_that_the_mirror_follows() {
    let rig = rig(&Pair::start(), 1).with(|it| it.source("on_history_changed", "follow"));
    copy(&rig, 20).stop();
    rig.pair.up.purge(&rig.topic);
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&["check", "--json", "--config", &config]);
    assert!(code == 0 && out.contains("nothing if all its messages are new"), "{out}{err}");
}

#[test]
fn advice_skips_a_message_above_the_frame_limit() {
    let brokers = Switches::start();
    let rig = rig(&brokers.pair, 1);
    let mut daemon = copy(&rig, 20);
    // Above the largest message of the workload.
    brokers.down.limit_frames(96 << 10);
    let payload = vec![0; 128 << 10].into();
    rig.pair.up.append(&rig.topic, 0, &[Message { payload, ..rig.workload.message(0, 20, 0) }]);
    rig.write(0, 21..30);
    let advice = Advice::of(&rig.source_reason(&mut daemon, "message_too_large")).choose("skip");
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.ends_at(&mut daemon, 0, 29);
    ready(&mut daemon);
    daemon.stop();
}

#[test]
fn advice_continues_after_the_purge_of_an_upstream_of_several_nodes() {
    let Some(mut brokers) = Loopbacks::with_nodes("advice_continues", 3) else { return };
    std::mem::swap(&mut brokers.pair.up, &mut brokers.pair.down);
    let rig = rig(&brokers.pair, 1);
    copy(&rig, 20).stop();
    rig.pair.up.purge(&rig.topic);
    // A majority would confirm the purge, and `on_history_changed` would apply.
    brokers.nodes[1..].iter().for_each(|node| node.stop());
    let mut daemon = rig.start();
    let advice = Advice::of(&rig.source_reason(&mut daemon, "upstream_behind")).choose("purged");
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    ready(&mut daemon);
    rig.write(0, 100..105);
    rig.ends_at(&mut daemon, 0, 25);
    daemon.stop();
}

#[test]
fn advice_ends_a_copy_onto_itself() {
    let pair = Pair::start();
    let mut rig = rig(&pair, 1);
    rig.write(0, 0..10);
    let proxy = Proxy::start(&rig.pair.up.address());
    let one_server = Config::between(rig.pair.up.address(), proxy.address());
    rig.config = one_server.clone().topic(&rig.topic);
    let mut daemon = rig.start();
    let advice = Advice::of(&rig.source_reason(&mut daemon, "onto_itself"));
    // The new name is the operator's choice, so the advice has no step for it.
    let advice = advice.choose("to_topic");
    let renamed = TopicName::new(&rig.topic.stream, "copy");
    let config = one_server.topic_to(&rig.topic, &renamed).text(&rig.home);
    std::fs::write(rig.home.config_file(), config).expect("a configuration file");
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    ready(&mut daemon);
    eventually(limit(), "the copy", || when(rig.pair.up.end(&renamed, 0) == 10));
    daemon.stop();
    assert_eq!(rig.up_end(0), 10);
}

/// Carries out the first remedy of REVERSED.
#[test]
fn a_failback_stops_under_every_policy_and_its_advice_repeats_nothing() {
    each(
        &[("fail", "fail", 0), ("restart", "refill", 5), ("fail", "fail", 30)],
        |&(history, destination, uncopied)| {
            let pair = Pair::start();
            let mut rig = rig(&pair, 1);
            copy(&rig, 20).stop();
            rig.write(0, 500..500 + uncopied);
            rig.pair = Pair { up: pair.down.clone(), down: pair.up.clone() };
            rig.config = Config::new(&rig.pair).topic(&rig.topic);
            rig.set(|it| {
                it.source("on_history_changed", history).source("on_destination_lost", destination)
            });
            rig.write(0, 20..30);
            let mut daemon = rig.start();
            let source = stopped(&rig, &mut daemon, "history_changed");
            rig.reason(&mut daemon, 0, "history_changed");
            assert_eq!(finding(&rig)["advice"], source["advice"]);
            assert!(!daemon.status().expect("status").to_string().contains("refill"));
            let mut daemon =
                Advice::of(&source).follow(&rig.home, Some(daemon), None).expect("a daemon");
            ready(&mut daemon);
            rig.ends_at(&mut daemon, 0, 30 + uncopied);
            daemon.stop();
        },
    );
}
