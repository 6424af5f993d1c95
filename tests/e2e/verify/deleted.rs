//! What was deleted upstream stays deleted: `failback`, `prune` and `verify`.

use std::ops::Range;

use tidegate::batch::TopicName;

use super::rig::{LIMIT, Rig};
use crate::support::{Cluster, Daemon, Etcd, Pair, eventually, when};

const CUTOVER: [&str; 4] = ["cutover", "mirror", "--quiet-period", "100ms"];
const FAILBACK: [&str; 4] = ["failback", "mirror", "--quiet-period", "0s"];
const CAUGHT_UP: [&str; 5] = ["status", "mirror", "--wait-caught-up", "--timeout", "1m"];
const PRUNE: [&str; 3] = ["prune", "mirror", "--yes"];

/// A mirror of a whole stream, whose first topic has two partitions of 20 messages.
fn standby(policy: &str) -> Rig {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.has_pattern = true;
    rig.config = rig.config.clone().up("settle", "100ms").source("on_history_changed", policy);
    rig.config = rig.config.clone().source("reset_grace", "1s");
    rig
}

fn write(cluster: &dyn Cluster, topic: &TopicName, numbers: Range<u64>) {
    cluster.append(topic, 0, &Vec::from_iter(numbers.map(|number| Rig::message(0, number))));
}

/// Starts the mirror, which copies these topics of five messages and then sees them deleted.
pub fn retire<const N: usize>(rig: &Rig, names: [&str; N]) -> (Daemon, [TopicName; N]) {
    let topics = names.map(|name| TopicName::new(&rig.topic.stream, name));
    for topic in &topics {
        rig.pair.up.create_topic(topic, 1);
        write(&*rig.pair.up, topic, 0..5);
    }
    let daemon = rig.mirror();
    for topic in &topics {
        eventually(LIMIT, "a copy", || when(daemon.feed(topic, 0)?["durable_position"] == 5));
        rig.pair.up.delete_topic(topic);
    }
    await_list(rig, &format!("{N} of {N} copies can be removed"));
    (daemon, topics)
}

#[track_caller]
fn await_list(rig: &Rig, phrase: &str) {
    eventually(LIMIT, phrase, || {
        when(rig.run(&["prune", "mirror", "--dry-run"]).1.contains(phrase))
    });
}

#[track_caller]
fn await_end(cluster: &dyn Cluster, topic: &TopicName, end: u64) {
    eventually(LIMIT, "the new messages", || when(cluster.end(topic, 0) >= end));
    assert_eq!(cluster.end(topic, 0), end, "{topic}");
}

fn only_new_messages_return(rig: &Rig) {
    let Pair { up, down } = &rig.pair;
    let (daemon, [unused, pruned, early, late, refilled]) = retire(rig, ["a", "b", "c", "d", "e"]);
    rig.says(&CUTOVER, 0, &["the copies of 5 deleted topics", &unused.to_string()]);
    write(&**down, &early, 10..12);
    rig.says(&FAILBACK, 0, &["it is not copied back", "only the 2 later ones"]);
    await_end(&**up, &early, 2);
    daemon.stop();

    down.purge(&refilled);
    eventually(LIMIT, "the purge", || when(down.end(&refilled, 0) == 0));
    write(&**down, &refilled, 10..15);
    let _daemon = rig.start();
    await_end(&**up, &refilled, 5);
    write(&**down, &late, 10..13);
    await_end(&**up, &late, 3);
    rig.says(&["prune", "mirror", "--yes", "--topic", &pruned.to_string()], 0, &["removed 1 of 1"]);
    rig.says(&CAUGHT_UP, 0, &[]);
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&["verify"], 0, &["down still has the copies of 1 deleted topics"]);

    // Back in the first direction, the unused copy is that of a retired topic again.
    rig.says(&FAILBACK, 0, &[]);
    await_list(rig, "1 of 1 copies can be removed");
    assert!(up.topic(&unused).is_none() && up.topic(&pruned).is_none());
    up.create_topic(&unused, 1);
    write(&**up, &unused, 20..22);
    await_end(&**down, &unused, 7);
}

#[test]
fn a_deleted_topic_returns_only_with_the_messages_that_clients_write_to_its_copy() {
    only_new_messages_return(&standby("follow"));
}

#[test]
fn a_group_keeps_deleted_topics_deleted_too() {
    let etcd = Etcd::start();
    let mut rig = standby("follow");
    rig.coordination = etcd.table("2s");
    only_new_messages_return(&rig);
}

#[test]
fn purged_messages_and_deleted_topics_return_only_on_request_and_with_notice() {
    let cases: [(&str, &[&str], bool); 3] =
        [("follow", &[], false), ("follow", &["--restore-deleted"], true), ("restart", &[], true)];
    for (policy, flags, is_restored) in cases {
        let rig = standby(policy);
        let Pair { up, down } = &rig.pair;
        let (mut daemon, [deleted]) = retire(&rig, ["deleted"]);
        up.purge(&rig.topic);
        eventually(LIMIT, "the purge", || when(up.total(&rig.topic, 2) == 0));
        rig.write(&**up, 1, 100..103);
        rig.catch_up(&mut daemon);
        rig.says(&CUTOVER, 0, &[]);
        rig.write(&**down, 0, 200..201);

        let effect = if is_restored { "up gets them again" } else { "only the 1 later ones" };
        let dry_run = [&FAILBACK[..], flags, &["--dry-run"]].concat();
        rig.says(&dry_run, 0, &["was purged", "20 old messages", effect, "was deleted"]);
        rig.says(&[&FAILBACK[..], flags].concat(), 0, &[]);
        rig.says(&CAUGHT_UP, 0, &[]);
        let ends = [up.end(&rig.topic, 0), up.end(&rig.topic, 1), up.end(&deleted, 0)];
        assert_eq!(ends, if is_restored { [21, 3, 5] } else { [1, 3, 0] });
        rig.says(&["verify"], 0, &[]);
    }
}

#[test]
fn a_topic_that_the_old_primary_loses_after_the_cutover_is_restored() {
    let rig = standby("follow");
    let lost = super::cutover::add_topic(&rig);
    let _daemon = rig.mirror();
    rig.says(&CUTOVER, 0, &[]);
    rig.pair.up.delete_topic(&lost);
    rig.says(&FAILBACK, 0, &[]);
    await_end(&*rig.pair.up, &lost, 1);
}

#[test]
fn the_purge_of_a_sole_message_fails_no_command_and_is_not_undone() {
    let rig = standby("follow");
    let Pair { up, down } = &rig.pair;
    let sole = super::cutover::add_topic(&rig);
    let daemon = rig.mirror();
    eventually(LIMIT, "a copy", || when(daemon.feed(&sole, 0)?["durable_position"] == 1));
    daemon.stop();
    up.purge(&sole);
    eventually(LIMIT, "the purge", || when(up.end(&sole, 0) == 0));
    rig.says(&["verify"], 0, &[]);
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &["was purged"]);
    write(&**down, &sole, 10..12);
    let _daemon = rig.start();
    await_end(&**up, &sole, 2);
}

#[test]
fn prune_removes_only_confirmed_copies_that_hold_nothing_else() {
    let rig = standby("fail");
    let Pair { up, down } = &rig.pair;
    let (daemon, [plain, written, refilled, replaced, returned]) =
        retire(&rig, ["a", "b", "c", "d", "e"]);
    rig.says(&["verify"], 0, &["5 deleted topics", &plain.to_string()]);
    rig.says(&["prune", "mirror"], 2, &["add --yes"]);
    rig.says(&["prune", "mirror", "--topic", &rig.topic.to_string()], 2, &["has retired no topic"]);
    daemon.stop();
    write(&**down, &written, 10..11);
    down.purge(&refilled);
    eventually(LIMIT, "the purge", || when(down.end(&refilled, 0) == 0));
    write(&**down, &refilled, 10..15);
    down.delete_topic(&replaced);
    down.create_topic(&replaced, 1);
    up.create_topic(&returned, 1);

    let report = rig.json(&PRUNE, 1);
    let results =
        Vec::from_iter(report["copies"].as_array().unwrap().iter().map(|it| &it["result"]));
    assert_eq!(results, ["removed", "other_messages", "other_messages", "original_exists"]);
    assert_eq!(report["copies"][0]["messages"], 5);
    assert!(down.topic(&plain).is_none());
    for topic in [&rig.topic, &written, &refilled, &replaced, &returned] {
        assert!(down.topic(topic).is_some(), "{topic}");
    }
}

#[test]
fn an_upstream_without_any_of_its_topics_counts_as_lost() {
    let rig = standby("follow");
    let _daemon = rig.mirror();
    rig.pair.up.delete_topic(&rig.topic);
    await_list(&rig, "all_vanished");
    rig.says(&PRUNE, 1, &["may have lost its data", "removed 0 of 1"]);
    rig.says(&[&CUTOVER[..], &["--force"]].concat(), 0, &[]);
    rig.says(&FAILBACK, 0, &[]);
    await_end(&*rig.pair.up, &rig.topic, 20);
}

#[test]
fn copies_beyond_the_saved_position_of_a_deleted_topic_do_not_return() {
    let mut rig = standby("follow");
    let Pair { up, down } = &rig.pair.clone();
    let deleted = TopicName::new(&rig.topic.stream, "deleted");
    up.create_topic(&deleted, 1);
    write(&**up, &deleted, 0..5);
    let daemon = rig.mirror();
    await_end(&**down, &deleted, 5);
    daemon.stop();
    let usual = rig.config.clone();
    rig.config = usual.clone().source("state_interval", "10m");
    let daemon = rig.start();
    write(&**up, &deleted, 5..6);
    await_end(&**down, &deleted, 6);
    write(&**up, &deleted, 6..8);
    await_end(&**down, &deleted, 8);
    daemon.kill();
    up.delete_topic(&deleted);
    rig.config = usual;
    let _daemon = rig.start();
    await_list(&rig, "other_messages");
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &["8 old messages", "it is not copied back"]);
    rig.says(&CAUGHT_UP, 0, &[]);
    assert!(up.topic(&deleted).is_none());
    rig.says(&PRUNE, 1, &["other_messages"]);
}

#[test]
fn a_stream_proves_a_deletion_even_if_only_later_topics_are_left() {
    for (is_stream_lost, verdict) in
        [(false, "1 of 1 copies can be removed"), (true, "all_vanished")]
    {
        let rig = standby("follow");
        let Pair { up, down } = &rig.pair;
        let daemon = rig.mirror();
        match is_stream_lost {
            true => up.delete_stream(&rig.topic.stream),
            false => up.delete_topic(&rig.topic),
        }
        let later = TopicName::new(&rig.topic.stream, "later");
        up.create_topic(&later, 1);
        write(&**up, &later, 0..5);
        eventually(LIMIT, "a copy", || when(daemon.feed(&later, 0)?["durable_position"] == 5));
        await_list(&rig, verdict);
        rig.says(&CUTOVER, 0, &[]);
        rig.says(&FAILBACK, 0, &[]);
        write(&**down, &later, 5..6);
        await_end(&**up, &later, 6);
        rig.says(&CAUGHT_UP, 0, &[]);
        if is_stream_lost {
            await_end(&**up, &rig.topic, 20);
        } else {
            assert!(up.topic(&rig.topic).is_none());
        }
    }
}

#[test]
fn a_removed_partition_returns_without_its_old_messages() {
    let rig = standby("follow");
    let Pair { up, down } = &rig.pair;
    let _daemon = rig.mirror();
    up.remove_last_partition(&rig.topic);
    rig.says(&["verify"], 0, &["20 messages compared"]);
    rig.says(&CUTOVER, 0, &[]);
    rig.write(&**down, 1, 100..102);
    rig.says(&FAILBACK, 0, &["the partition was removed", "only the 2 later ones"]);
    rig.says(&CAUGHT_UP, 0, &[]);
    assert_eq!(up.end(&rig.topic, 1), 2);
}
