//! What was deleted upstream stays deleted: `failback`, `prune` and `verify`.

use std::ops::Range;

use tidegate::batch::TopicName;

use super::rig::{LIMIT, Rig};
use crate::support::{Cluster, Daemon, Etcd, Groups, Pair, eventually, when};

pub const CUTOVER: [&str; 4] = ["cutover", "mirror", "--quiet-period", "100ms"];
pub const FAILBACK: [&str; 4] = ["failback", "mirror", "--quiet-period", "0s"];
const CAUGHT_UP: [&str; 5] = ["status", "mirror", "--wait-caught-up", "--timeout", "1m"];
pub const PRUNE: [&str; 3] = ["prune", "mirror", "--yes"];

/// A mirror of a whole stream, whose first topic has two partitions of 20 messages.
pub fn standby(policy: &str) -> Rig {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.has_pattern = true;
    rig.config = rig.config.clone().up("settle", "100ms").source("on_history_changed", policy);
    rig.config = rig.config.clone().source("reset_grace", "1s");
    rig
}

pub fn write(cluster: &dyn Cluster, topic: &TopicName, numbers: Range<u64>) {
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
pub fn await_list(rig: &Rig, phrase: &str) {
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

/// Kills the mirror when the copy of a new topic has eight messages, and its saved position fewer.
fn kill_before_a_save(rig: &mut Rig, name: &str) -> TopicName {
    let Pair { up, down } = &rig.pair.clone();
    let topic = TopicName::new(&rig.topic.stream, name);
    up.create_topic(&topic, 1);
    write(&**up, &topic, 0..5);
    // The built-in broker has no process id, so only a newer topic can prove a deletion.
    up.create_topic(&TopicName::new(&rig.topic.stream, "newer"), 1);
    let daemon = rig.mirror();
    await_end(&**down, &topic, 5);
    daemon.stop();
    let usual = rig.config.clone();
    rig.config = usual.clone().source("state_interval", "10m");
    let daemon = rig.start();
    write(&**up, &topic, 5..6);
    await_end(&**down, &topic, 6);
    write(&**up, &topic, 6..8);
    await_end(&**down, &topic, 8);
    daemon.kill();
    rig.config = usual;
    topic
}

pub fn rename(cluster: &dyn Cluster, topic: &TopicName, name: &str) -> TopicName {
    Groups::at(&cluster.address()).rename(topic, name);
    TopicName::new(&topic.stream, name)
}

#[test]
fn copies_beyond_the_saved_position_of_a_deleted_topic_do_not_return() {
    let mut rig = standby("follow");
    let deleted = kill_before_a_save(&mut rig, "deleted");
    rig.pair.up.delete_topic(&deleted);
    let _daemon = rig.start();
    await_list(&rig, "unknown_writer");
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &["8 old messages", "it is not copied back"]);
    rig.says(&CAUGHT_UP, 0, &[]);
    assert!(rig.pair.up.topic(&deleted).is_none());
    rig.says(&PRUNE, 1, &["unknown_writer", "delete the copy with an Iggy client"]);
}

#[test]
fn a_renamed_topic_proves_who_has_written_beyond_the_saved_position() {
    for (has_other_writer, code, result) in [(false, 0, "removable"), (true, 1, "unknown_writer")] {
        let mut rig = standby("follow");
        let old = kill_before_a_save(&mut rig, "old");
        let Pair { up, down } = &rig.pair;
        let new = rename(&**up, &old, "new");
        write(&**up, &new, 8..10);
        if has_other_writer {
            write(&**down, &old, 100..101);
        }
        let _daemon = rig.start();
        await_list(&rig, result);
        rig.says(&CUTOVER, 0, &[]);
        rig.says(&FAILBACK, 0, &[]);
        rig.says(&PRUNE, code, &[result]);
        assert_eq!(down.topic(&old).is_some(), has_other_writer);
    }
}

#[test]
fn the_copy_of_a_topic_that_was_purged_before_its_deletion_is_removed() {
    for later in [0, 3] {
        let rig = standby("follow");
        let Pair { up, down } = &rig.pair;
        let purged = TopicName::new(&rig.topic.stream, "purged");
        up.create_topic(&purged, 1);
        write(&**up, &purged, 0..5);
        let daemon = rig.mirror();
        await_end(&**down, &purged, 5);
        up.purge(&purged);
        eventually(LIMIT, "the purge", || when(daemon.feed(&purged, 0)?["position"] == 0));
        (0..later).for_each(|number| write(&**up, &purged, 10 + number..11 + number));
        await_end(&**down, &purged, 5 + later);
        up.delete_topic(&purged);
        await_list(&rig, "1 of 1 copies can be removed");
        rig.says(&PRUNE, 0, &["removed 1 of 1"]);
    }
}

#[test]
fn the_old_copy_of_a_renamed_topic_stays_until_the_new_one_is_complete() {
    for is_name_reused in [false, true] {
        let mut rig = standby("follow");
        let Pair { up, down } = &rig.pair.clone();
        let old = TopicName::new(&rig.topic.stream, "old");
        up.create_topic(&old, 1);
        write(&**up, &old, 0..5);
        let daemon = rig.mirror();
        await_end(&**down, &old, 5);
        daemon.stop();

        // The new copy cannot begin until somebody creates its topic.
        rig.config = rig.config.clone().source("auto_create", false);
        let new = rename(&**up, &old, "new");
        let daemon = rig.start();
        if is_name_reused {
            up.create_topic(&old, 1);
            write(&**up, &old, 10..12);
            await_end(&**down, &old, 7);
            up.delete_topic(&old);
        }
        await_list(&rig, "rename_incomplete");
        rig.says(&[&PRUNE[..], &["--topic", &old.to_string()]].concat(), 1, &["removed 0 of 1"]);
        down.create_topic(&new, 1);
        await_list(&rig, "1 of 1 copies can be removed");
        assert_eq!(down.end(&new, 0), 5);

        daemon.stop();
        down.delete_topic(&new);
        rig.says(&PRUNE, 1, &["rename_incomplete", "removed 0 of 1"]);
    }
}

/// Leaves what remains of a topic that is deleted after its copy was created and marked, but before
/// a position is saved.
fn delete_before_a_position(rig: &Rig, topic: &TopicName) {
    let Pair { up, down } = &rig.pair;
    let created_at = up.topic(topic).expect("the original").created_at;
    down.create_topic(topic, 2);
    let mark = format!("tidegate.copy-of.{created_at}.{}.{topic}", topic.stream.len());
    Groups::at(&down.address()).create(topic, &mark);
    up.delete_topic(topic);
}

fn fail_back_copies_without_positions(mut rig: Rig, is_restored: bool) {
    let Pair { up, down } = &rig.pair.clone();
    let [begun, empty, discarded, used, new] = ["begun", "empty", "discarded", "used", "new"]
        .map(|name| TopicName::new(&rig.topic.stream, name));
    rig.mirror().stop();
    // The state has the start of this topic, and nothing about the others.
    let usual = rig.config.clone();
    rig.config = usual.clone().source("auto_create", false);
    up.create_topic(&begun, 2);
    write(&**up, &begun, 0..1);
    let daemon = rig.start();
    eventually(LIMIT, "a saved start", || when(rig.run(&["state", "show"]).1.contains("/begun")));
    daemon.stop();
    rig.config = usual;
    for topic in [&empty, &discarded, &used] {
        up.create_topic(topic, 2);
    }
    for topic in [&begun, &empty, &discarded, &used] {
        delete_before_a_position(&rig, topic);
    }
    write(&**down, &discarded, 0..5);
    // In a group, the latest save stands in for the time of the cutover.
    rig.write(&**up, 0, 20..21);
    rig.config = rig.config.clone().source("reset_grace", "10m").down("request_timeout", "2s");
    let _daemon = rig.mirror();
    rig.says(&CUTOVER, 0, &[]);
    write(&**down, &used, 0..2);
    down.create_topic(&new, 1);

    let names =
        [&begun, &empty, &discarded, &used].map(|it| format!("{it} partition 0: the topic"));
    let dry_run = [&FAILBACK[..], &["--dry-run"]].concat();
    let text = rig.says(&dry_run, 0, &names.each_ref().map(String::as_str));
    assert!(text.contains("5 old messages") && !text.contains(&new.to_string()), "{text}");
    rig.says(&FAILBACK, 0, &[]);
    await_end(&**up, &used, 2);
    eventually(LIMIT, "the new topic", || up.topic(&new));
    rig.says(&CAUGHT_UP, 0, &[]);
    if is_restored {
        await_end(&**up, &discarded, 5);
        eventually(LIMIT, "the empty topics", || up.topic(&begun).and(up.topic(&empty)));
        return;
    }
    assert!([&begun, &empty, &discarded].iter().all(|topic| up.topic(topic).is_none()));
    rig.says(&PRUNE, 1, &["unknown_writer", "removed 2 of 3"]);
    write(&**down, &discarded, 5..6);
    await_end(&**up, &discarded, 1);
}

#[test]
fn a_deleted_topic_without_a_position_does_not_return() {
    fail_back_copies_without_positions(standby("follow"), false);
}

#[test]
fn a_deleted_topic_without_a_position_does_not_return_in_a_group() {
    let etcd = Etcd::start();
    let mut rig = standby("follow");
    rig.coordination = etcd.table("2s");
    fail_back_copies_without_positions(rig, false);
}

#[test]
fn a_deleted_topic_without_a_position_is_named_before_it_returns() {
    fail_back_copies_without_positions(standby("fail"), true);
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
