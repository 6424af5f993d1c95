//! Servers that skip offsets after a crash, on either side.

use serde_json::Value;
use tidegate::loopback::{Control, Crash, Fault, Scope};

use super::{Rig, each, limit, loopbacks, number, write};
use crate::support::{Daemon, Workload, compare_logs, eventually, when};

fn crash(broker: &Control, lose_tail: u64, keeps_current: bool) {
    broker.crash(Crash { lose_tail, keeps_current, ..Crash::default() }).expect("a restart");
}

impl Rig {
    fn with_short_waits(self) -> Rig {
        self.with(|config| config.source("reset_grace", "500ms").down("settle", "200ms"))
    }

    /// Waits until the destination holds upstream's messages, each once, and nothing is pending.
    #[track_caller]
    fn in_step(&self, daemon: &mut Daemon) -> Value {
        let up = self.pair.up.seen(&self.topic, 0, 0);
        let end = up.last().map_or(0, |last| last.offset + 1);
        let feed = eventually(limit(), "the copy", || {
            daemon.assert_running();
            let feed = daemon.feed(&self.topic, 0)?;
            assert_ne!(feed["status"], "Error", "{feed:#}");
            let is_saved = feed["durable_position"] == end && feed["lag_messages"] == 0;
            when(is_saved && feed["reason"] == "" && self.copies() >= up.len())?;
            Some(feed)
        });
        let report = compare_logs(&up, &self.pair.down.seen(&self.topic, 0, 0));
        assert_eq!([report.lost, report.duplicates, report.reordered, report.foreign], [0; 4]);
        assert_eq!(number(&feed["gap_messages"]), 0, "{feed:#}");
        feed
    }

    fn copies(&self) -> usize {
        self.pair.down.seen(&self.topic, 0, 0).len()
    }
}

#[test]
fn holes_on_either_side_are_crossed_while_streaming() {
    let Some(brokers) = loopbacks("holes while streaming") else { return };
    let rig = Rig::new(&brokers.pair, 1).with_short_waits();
    let mut daemon = rig.start();
    rig.in_step(&mut daemon);
    // Both empty, each side alone, twice in a row, and both at once.
    let (up, down) = (&brokers.up, &brokers.down);
    let rounds: [&[&Control]; 5] =
        [&[up, down], &[up], &[down], &[up, up, down, down], &[down, up]];
    for (round, crashed) in (0..).zip(rounds) {
        crashed.iter().for_each(|broker| crash(broker, 0, false));
        rig.write(0, 10 * round..10 * round + 10);
        let feed = rig.in_step(&mut daemon);
        assert_eq!((number(&feed["messages"]), number(&feed["resets"])), (10 * round + 10, 0));
    }
    daemon.stop();
}

#[test]
fn a_topic_with_old_holes_is_copied_and_its_position_rebuilt() {
    let Some(brokers) = loopbacks("old holes") else { return };
    let rig = Rig::new(&brokers.pair, 1).with_short_waits();
    for round in 0..12 {
        crash(&brokers.up, 0, false);
        rig.write(0, 3 * round..3 * round + 3);
    }
    let mut daemon = rig.start();
    rig.in_step(&mut daemon);
    crash(&brokers.down, 0, false);
    rig.write(0, 36..40);
    rig.in_step(&mut daemon);
    daemon.stop();
    // Two messages follow the destination's hole, and both sides report an end that they lost.
    rig.write(0, 40..45);
    crash(&brokers.up, 3, true);
    crash(&brokers.down, 2, true);
    rig.state(&["reset"]);
    rig.state(&["rebuild"]);
    let mut daemon = rig.start();
    rig.in_step(&mut daemon);
    rig.write(0, 45..50);
    rig.in_step(&mut daemon);
    daemon.stop();
}

#[test]
fn a_tail_that_the_destination_lost_before_its_hole_is_sent_again() {
    each(&[(7, false), (7, true), (30, false)], |&(lost, keeps_current)| {
        let Some(brokers) = loopbacks("a lost tail before a hole") else { return };
        let rig = Rig::new(&brokers.pair, 1).with_short_waits();
        rig.write(0, 0..30);
        let mut daemon = rig.start();
        for end in [40, 50] {
            rig.in_step(&mut daemon);
            crash(&brokers.down, lost, keeps_current);
            rig.write(0, end - 10..end);
        }
        assert_eq!(number(&rig.in_step(&mut daemon)["messages"]), 50);
        daemon.stop();
    });
}

#[test]
fn a_kill_between_the_send_over_a_hole_and_its_save_repeats_nothing() {
    let Some(brokers) = loopbacks("a kill at a hole") else { return };
    let rig = Rig::new(&brokers.pair, 1).with_short_waits();
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    rig.in_step(&mut daemon);
    crash(&brokers.up, 0, false);
    crash(&brokers.down, 0, false);
    brokers.down.fault_once(Fault::HoldReply, Scope::sends());
    rig.write(0, 10..13);
    eventually(limit(), "the send", || when(rig.copies() > 10));
    daemon.kill();
    rig.write(0, 13..20);
    let mut daemon = rig.start();
    assert_eq!(number(&rig.in_step(&mut daemon)["messages"]), 20);
    daemon.stop();
}

#[test]
fn a_foreign_message_after_a_hole_stops_the_feed() {
    each(&[true, false], |while_running| {
        let Some(brokers) = loopbacks("a foreign writer at a hole") else { return };
        let rig = Rig::new(&brokers.pair, 1).with_short_waits();
        rig.write(0, 0..10);
        let mut daemon = rig.start();
        rig.in_step(&mut daemon);
        let running = if *while_running { Some(daemon) } else { Some(daemon.kill()).and(None) };
        crash(&brokers.down, 0, false);
        write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..1);
        rig.write(0, 10..20);
        let mut daemon = running.unwrap_or_else(|| rig.start());
        rig.reason(&mut daemon, 0, "diverged");
        daemon.stop();
    });
}

#[test]
fn an_upstream_hole_that_hides_copied_messages_is_another_history() {
    each(&[(true, 3), (false, 3), (false, 20)], |&(while_running, lost)| {
        let Some(brokers) = loopbacks("a lost tail upstream") else { return };
        let rig = Rig::new(&brokers.pair, 1).with_short_waits();
        rig.write(0, 0..30);
        let mut daemon = rig.start();
        rig.in_step(&mut daemon);
        let running = if while_running { Some(daemon) } else { Some(daemon.stop()).and(None) };
        crash(&brokers.up, lost, true);
        rig.write(0, 30..40);
        let mut daemon = running.unwrap_or_else(|| rig.start());
        rig.reason(&mut daemon, 0, "history_changed");
        daemon.stop();
        let config = rig.home.config_file().display().to_string();
        let (code, out, err) = rig.home.run(&["check", "--config", &config]);
        assert!(
            code != 0 && [&out, &err].iter().any(|it| it.contains("no message at offset 29")),
            "{out}{err}"
        );
        rig.state(&["rebuild", "--topic", &rig.topic.to_string(), "--accept-tail", "auto"]);
        let daemon = rig.start();
        eventually(limit(), "the new messages", || when(rig.copies() >= 40));
        daemon.stop();
        let [up, down] = [&rig.pair.up, &rig.pair.down].map(|side| side.seen(&rig.topic, 0, 0));
        let report = compare_logs(&up, &down);
        assert_eq!((report.lost, report.duplicates, report.foreign), (0, 0, lost), "{report}");
    });
}

#[test]
fn the_copy_of_an_upstream_that_lost_everything_goes_on_after_a_rebuild() {
    let Some(brokers) = loopbacks("everything lost upstream") else { return };
    let rig = Rig::new(&brokers.pair, 1).with_short_waits();
    rig.write(0, 0..30);
    let mut daemon = rig.start();
    rig.in_step(&mut daemon);
    daemon.stop();
    let crash = Crash { lose_tail: 30, skip: 65_537 - 30, keeps_current: false };
    brokers.up.crash(crash).expect("a restart");
    rig.write(0, 30..40);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "history_changed");
    daemon.stop();
    rig.state(&["rebuild", "--topic", &rig.topic.to_string(), "--accept-tail", "auto"]);
    let daemon = rig.start();
    eventually(limit(), "the new messages", || when(rig.copies() >= 40));
    daemon.stop();
    assert_eq!(rig.copies(), 40);
}
