//! The unacknowledged losses of a shared source move with its state, and every member shows them.

use std::collections::BTreeSet;

use tidegate::loopback::Crash;

use super::{Rig, SOURCE};
use crate::support::fleet::LONG_LEASE;
use crate::support::{Config, Daemon, Workload, eventually, skipped, stage::limit, when};

/// Waits until each of `members` shows this many lost messages.
#[track_caller]
fn until_lost(rig: &mut Rig, members: &[usize], expected: u64) {
    rig.fleet.until(&format!("{expected} lost messages on {members:?}"), |fleet| {
        members.iter().all(|member| {
            let source = fleet.source(*member, SOURCE);
            let Some(losses) = source["losses"].as_array() else { return false };
            losses.iter().filter_map(|loss| loss["count"].as_u64()).sum::<u64>() == expected
        })
    });
}

/// Appends 10 messages, and lets retention remove them if they `expire`.
fn append(rig: &Rig, expire: bool) {
    let workload = Workload::new(1);
    let end = rig.pair.up.end(&rig.topic, 0);
    let mut messages = Vec::from_iter((end..end + 10).map(|it| workload.message(0, it, 1)));
    if expire {
        // This message fills the segment.
        messages[9].payload = vec![7; 1 << 20].into();
    }
    rig.pair.up.append(&rig.topic, 0, &messages);
    if expire {
        rig.pair.up.trim(&rig.topic, 0, 0);
    }
}

/// Waits until the file of each member has this many entries.
#[track_caller]
fn until_copied(rig: &Rig, entries: usize) {
    for member in [0, 1] {
        let file = rig.fleet.homes[member].state_dir().join(format!("{SOURCE}.losses"));
        eventually(limit(), "the copy of the ledger", || {
            let ledger: serde_json::Value =
                serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
            when(ledger["losses"].as_array()?.len() == entries)
        });
    }
}

#[test]
fn losses_are_adopted_shared_acknowledged_anywhere_and_exported() {
    let mut rig = Rig::new(LONG_LEASE, 1);
    let options = [("segment_size", "1048576"), ("messages_required_to_save", "1")];
    rig.pair.up.create_topic_with(&rig.topic, 1, &options);
    let config = Config::new(&rig.pair).topic(&rig.topic);
    let run_alone = |rig: &Rig, member: usize, copied: u64| {
        let daemon = Daemon::start(&rig.fleet.homes[member], &config);
        append(rig, false);
        eventually(limit(), "the copy", || when(rig.pair.down.end(&rig.topic, 0) == copied));
        daemon
    };
    run_alone(&rig, 0, 10).stop();
    append(&rig, true);
    run_alone(&rig, 0, 20).stop();

    rig.configure(&[0, 1], &config);
    append(&rig, true);
    append(&rig, false);
    rig.fleet.start(0);
    until_lost(&mut rig, &[0], 20);
    rig.fleet.start(1);
    until_lost(&mut rig, &[0, 1], 20);
    until_copied(&rig, 1);
    rig.fleet.command(1, &["acknowledge", SOURCE]);
    until_lost(&mut rig, &[0, 1], 0);
    until_copied(&rig, 0);

    rig.fleet.until("the copy", |_| rig.pair.down.end(&rig.topic, 0) == 30);
    rig.fleet.stop(0);
    rig.fleet.stop(1);
    append(&rig, true);
    append(&rig, false);
    rig.fleet.start(0);
    until_lost(&mut rig, &[0], 10);
    rig.fleet.stop(0);
    rig.fleet.command(1, &["state", "export", "--yes"]);
    let daemon = run_alone(&rig, 1, 50);
    eventually(limit(), "the exported loss", || {
        when(daemon.status()?["sources"][0]["losses"][0]["count"] == 10)
    });
}

#[test]
fn the_next_owner_of_a_balanced_mirror_sends_again_what_a_crash_has_taken() {
    let mut rig = Rig::new(LONG_LEASE, 1);
    let Some(down) = rig.pair.down.control().cloned() else {
        return skipped("a crash under a balanced mirror", "it needs the built-in broker");
    };
    rig.create_topic();
    let config = Config::new(&rig.pair).topic(&rig.topic).source("partitions", "balanced");
    (0..3).for_each(|_| append(&rig, false));
    let is_complete = |rig: &Rig| {
        let copies = crate::support::stage::got_in(&*rig.pair.down, &rig.topic).concat();
        copies.iter().map(|copy| &copy.raw).collect::<BTreeSet<_>>().len() == 30
    };
    let crash = || down.crash(Crash { lose_tail: 7, ..Crash::default() }).expect("a restart");
    let alone = Daemon::start(&rig.fleet.homes[0], &config);
    eventually(limit(), "every message", || when(is_complete(&rig)));
    alone.stop();
    rig.configure(&[0, 1], &config);
    // The group adopts the state. The second start is a takeover, and the third a restart.
    for member in [0, 1, 1] {
        crash();
        assert!(!is_complete(&rig));
        rig.fleet.start(member);
        eventually(limit(), "every message", || when(is_complete(&rig)));
        rig.fleet.stop(member);
    }
}
