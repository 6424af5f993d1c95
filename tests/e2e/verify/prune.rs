//! `prune` removes a copy only if the deletion of its original is proven, and nobody uses it.

use std::time::Duration;

use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Scope, Times};

use super::deleted::{CUTOVER, FAILBACK, PRUNE, await_list, rename, retire, standby, write};
use super::rig::{LIMIT, Rig};
use crate::support::{Daemon, Etcd, Groups, Pair, eventually, skipped, when};

const SAME_PROCESS: &str = "a real server shows that it has not restarted";

/// Creates a topic of five messages, and waits until they are copied.
fn add_topic(rig: &Rig, daemon: &Daemon, name: &str) -> TopicName {
    let topic = TopicName::new(&rig.topic.stream, name);
    let copied = rig.pair.down.topic(&topic).map_or(0, |_| rig.pair.down.end(&topic, 0));
    rig.pair.up.create_topic(&topic, 1);
    write(&*rig.pair.up, &topic, copied..copied + 5);
    eventually(LIMIT, "a copy", || {
        let is_saved = daemon.feed(&topic, 0)?["durable_position"] == 5;
        when(is_saved && rig.pair.down.end(&topic, 0) == copied + 5)
    });
    // The listing that has found the topic is shared and saved a moment later.
    std::thread::sleep(Duration::from_millis(300));
    topic
}

/// The built-in broker has no process id, so each connection counts as another server run. A
/// deletion between two runs of the daemon therefore looks like a restore from a backup.
fn standby_with_restores() -> Option<Rig> {
    Some(standby("follow")).filter(|rig| rig.pair.up.control().is_some())
}

fn only_an_outlived_topic_is_pruned_after_an_outage(rig: &Rig) {
    let Pair { up, down } = &rig.pair;
    let daemon = rig.mirror();
    let [watched, outlived, _survivor, lost] =
        ["a", "b", "c", "d"].map(|name| add_topic(rig, &daemon, name));
    up.delete_topic(&watched);
    await_list(rig, "1 of 1 copies can be removed");
    daemon.stop();
    up.delete_topic(&outlived);
    up.delete_topic(&lost);
    up.create_topic(&TopicName::new(&rig.topic.stream, "since_the_restore"), 1);
    let daemon = rig.start();
    await_list(rig, "2 of 3 copies can be removed");
    daemon.stop();

    let _daemon = rig.mirror();
    rig.says(&PRUNE, 1, &["deletion_unproven", "removed 2 of 3"]);
    rig.says(&[&PRUNE[..], &["--topic", &lost.to_string()]].concat(), 1, &["removed 0 of 1"]);
    assert_eq!(down.end(&lost, 0), 5);
}

#[test]
fn a_topic_that_a_restore_may_have_lost_keeps_its_copy() {
    let Some(rig) = standby_with_restores() else { return skipped("a restore", SAME_PROCESS) };
    only_an_outlived_topic_is_pruned_after_an_outage(&rig);
}

#[test]
fn a_group_shares_the_proof_of_a_deletion() {
    let Some(mut rig) = standby_with_restores() else { return skipped("a restore", SAME_PROCESS) };
    let etcd = Etcd::start();
    rig.coordination = etcd.table("2s");
    only_an_outlived_topic_is_pruned_after_an_outage(&rig);
}

/// Returns a daemon that has retired a topic without seeing its deletion.
fn lose_topic(rig: &Rig) -> (Daemon, TopicName) {
    let daemon = rig.mirror();
    let lost = add_topic(rig, &daemon, "lost");
    daemon.stop();
    rig.pair.up.delete_topic(&lost);
    let daemon = rig.mirror();
    await_list(rig, "deletion_unproven");
    (daemon, lost)
}

#[test]
fn the_deletion_of_a_later_topic_does_not_take_the_messages_of_a_lost_one() {
    let Some(rig) = standby_with_restores() else { return skipped("a restore", SAME_PROCESS) };
    let (daemon, lost) = lose_topic(&rig);
    add_topic(&rig, &daemon, "lost");
    await_list(&rig, "no copy of a retired topic is left");
    rig.pair.up.delete_topic(&lost);
    await_list(&rig, "deletion_unproven");
    rig.says(&PRUNE, 1, &["removed 0 of 1"]);
}

#[test]
fn a_failback_does_not_turn_a_loss_into_a_deletion() {
    let Some(rig) = standby_with_restores() else { return skipped("a restore", SAME_PROCESS) };
    let (_daemon, lost) = lose_topic(&rig);
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &[]);
    let up = &rig.pair.up;
    eventually(LIMIT, "its return", || when(up.topic(&lost).is_some() && up.end(&lost, 0) == 5));
    rig.says(&PRUNE, 0, &["no copy of a retired topic"]);
    assert_eq!(rig.pair.down.end(&lost, 0), 5);
}

#[test]
fn a_backup_with_an_earlier_name_and_fewer_messages_is_no_rename() {
    let Some(rig) = standby_with_restores() else { return skipped("a restore", SAME_PROCESS) };
    let up = &rig.pair.up;
    let daemon = rig.mirror();
    let topic = add_topic(&rig, &daemon, "later_name");
    daemon.stop();
    let earlier = rename(&**up, &topic, "earlier_name");
    up.purge(&earlier);
    write(&**up, &earlier, 0..3);
    let _daemon = rig.start();
    await_list(&rig, "deletion_unproven");
}

#[test]
fn a_copy_stays_while_a_group_reads_it_or_another_mirror_continues_it() {
    let mut rig = standby("follow");
    let (_daemon, [read, marked, listed]) = retire(&rig, ["a", "b", "c"]);
    let mut groups = Groups::at(&rig.pair.down.address());
    groups.create(&read, "reports");
    groups.join(&read, "reports");
    groups.create(&marked, "tidegate.copy-of.7.5.other/topic");
    let alone = rig.config.clone();
    rig.config = alone.clone().second_source("second", &listed);
    let phrases =
        ["in_use", "\"reports\"", "other_mirror", "other/topic", "source second", "removed 0 of 3"];
    rig.says(&PRUNE, 1, &phrases);
    groups.leave(&read, "reports");
    rig.config = alone;
    rig.says(&PRUNE, 1, &["removed 2 of 3"]);
}

#[test]
fn a_passing_error_is_retried() {
    let rig = standby("follow");
    let Some(down) = rig.pair.down.control() else {
        return skipped("a passing error", "real servers have no fault switches");
    };
    let (daemon, [deleted]) = retire(&rig, ["deleted"]);
    daemon.stop();
    // More refusals than a single request retries.
    down.fault(Fault::Reject { code: 57, applied: false }, Scope::others(), Times::Next(15));
    rig.says(&PRUNE, 0, &["removed 1 of 1"]);
    assert!(rig.pair.down.topic(&deleted).is_none());
}
