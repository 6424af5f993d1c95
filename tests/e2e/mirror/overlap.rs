//! Under `follow`, a changed log whose messages the copy already has at other offsets.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use super::{Rig, THEN, each, limit, loopbacks, source};
use crate::support::{Daemon, Pair, eventually, throughout, when};

fn following(pair: &Pair) -> Rig {
    Rig::new(pair, 1).with(|config| config.source("on_history_changed", "follow"))
}

/// Appends messages that were produced long ago, one in each second, as a refill does.
fn write_old(rig: &Rig, numbers: Range<u64>) {
    let message = |number| rig.workload.message(0, number, THEN + number * 1_000_000);
    rig.pair.up.append(&rig.topic, 0, &Vec::from_iter(numbers.map(message)));
}

fn write_now(rig: &Rig, numbers: Range<u64>) {
    let now = UNIX_EPOCH.elapsed().expect("a time").as_micros() as u64;
    let message = |number| rig.workload.message(0, number, now);
    rig.pair.up.append(&rig.topic, 0, &Vec::from_iter(numbers.map(message)));
}

/// Purges upstream, and waits until the mirror has begun to copy the empty log.
fn purge(rig: &Rig, daemon: &Daemon) {
    let saved_at = |position: u64| {
        eventually(limit(), "a save", || {
            let feed = daemon.feed(&rig.topic, 0)?;
            when(feed["durable_position"] == position && feed["reason"] == "")
        })
    };
    saved_at(rig.up_end(0));
    rig.pair.up.purge(&rig.topic);
    saved_at(0);
}

#[test]
fn a_refilled_upstream_stops_the_copy_and_a_rebuild_continues_it() {
    // The first message of the refill, and the new messages that precede it.
    each(&[(100, 0), (150, 0), (50, 0), (100, 3)], |&(first, strays)| {
        let Some(brokers) = loopbacks("a refilled upstream") else { return };
        let rig = following(&brokers.pair);
        write_old(&rig, 0..30);
        let mut daemon = rig.start();
        rig.ends_at(&mut daemon, 0, 30);
        purge(&rig, &daemon);
        write_old(&rig, 100..200);
        rig.ends_at(&mut daemon, 0, 130);

        purge(&rig, &daemon);
        if strays > 0 {
            write_old(&rig, 200..200 + strays);
            rig.ends_at(&mut daemon, 0, 130 + strays);
        }
        write_old(&rig, first..210);
        let shown = rig.reason(&mut daemon, 0, "history_changed");
        assert_eq!(rig.down_end(0), 130 + strays);
        assert!(shown["remedies"][0].to_string().contains("state rebuild"), "{shown:#}");
        let position = (strays + 200 + strays - first).to_string();
        let topic = rig.topic.to_string();
        rig.state(&["rebuild", "--topic", &topic, "--partition", "0", "--accept-tail", &position]);
        rig.ends_at(&mut daemon, 0, 140);
        rig.reason(&mut daemon, 0, "");
    });
}

#[test]
fn a_refill_that_is_read_together_with_new_messages_stops_the_copy() {
    let Some(brokers) = loopbacks("a refill in a backlog") else { return };
    let rig = following(&brokers.pair);
    write_old(&rig, 100..200);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 100);
    purge(&rig, &daemon);
    write_old(&rig, 200..203);
    rig.ends_at(&mut daemon, 0, 103);
    daemon.stop();

    write_old(&rig, 203..206);
    write_old(&rig, 100..150);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "history_changed");
    assert!(rig.down_end(0) <= 106, "the refill is repeated");
}

#[test]
fn a_balanced_copy_follows_a_purge_and_stops_at_a_refill() {
    let Some(brokers) = loopbacks("a balanced refill") else { return };
    let rig = following(&brokers.pair).with(|config| config.source("partitions", "balanced"));
    write_old(&rig, 0..30);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 30);
    purge(&rig, &daemon);
    write_old(&rig, 100..120);
    rig.ends_at(&mut daemon, 0, 50);
    purge(&rig, &daemon);
    write_old(&rig, 100..120);
    rig.reason(&mut daemon, 0, "history_changed");
    assert_eq!(rig.down_end(0), 50);
}

#[test]
fn a_restored_state_directory_finds_its_place_after_several_purges() {
    let Some(brokers) = loopbacks("a restored state") else { return };
    let rig = following(&brokers.pair);
    write_now(&rig, 0..5);
    let daemon = rig.start();
    eventually(limit(), "a save", || when(daemon.feed(&rig.topic, 0)?["durable_position"] == 5));
    daemon.kill();
    let files = std::fs::read_dir(rig.home.state_dir()).expect("the state").flatten();
    let backup =
        Vec::from_iter(files.filter_map(|it| Some((it.path(), std::fs::read(it.path()).ok()?))));

    let mut daemon = rig.start();
    write_now(&rig, 5..10);
    rig.ends_at(&mut daemon, 0, 10);
    for (numbers, end) in [(100..120, 30), (200..203, 33)] {
        purge(&rig, &daemon);
        write_now(&rig, numbers);
        rig.ends_at(&mut daemon, 0, end);
        eventually(limit(), "a save", || {
            when(daemon.feed(&rig.topic, 0)?["durable_position"] != 0)
        });
    }
    daemon.kill();
    backup.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("a file"));

    write_now(&rig, 203..205);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 35);
    let feed = rig.reason(&mut daemon, 0, "");
    throughout(Duration::from_millis(500), "nothing is repeated", || rig.down_end(0) == 35);
    let losses = source(&daemon, "mirror").expect("a source")["losses"].clone();
    assert!(feed["gaps"] == 0 && losses.as_array().is_none_or(Vec::is_empty), "{feed} {losses}");
}
