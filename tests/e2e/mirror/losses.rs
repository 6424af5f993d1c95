//! A loss stays in status and in the metrics until an operator acknowledges it.

use std::fs;

use serde_json::Value;
use tidegate::loopback::Message;

use super::{Rig, THEN, limit, ready, source};
use crate::support::schema::violations;
use crate::support::{Daemon, Pair, eventually, when};

const METRIC: &str = r#"tidegate_source_unacknowledged_losses{source="mirror",kind="skipped"}"#;

/// A stopped mirror that has copied 10 messages. Upstream has lost the next 10, and has 5 more.
fn behind_retention() -> Rig {
    let rig = Rig::without_topic(&Pair::start(), 1);
    let options = [("segment_size", "1048576"), ("messages_required_to_save", "1")];
    rig.pair.up.create_topic_with(&rig.topic, 1, &options);
    let mut daemon = rig.start();
    rig.write(0, 0..10);
    rig.copied(&mut daemon);
    daemon.stop();
    rig.write(0, 10..19);
    // This message fills the segment.
    let payload = vec![7; 1 << 20].into();
    rig.pair.up.append(&rig.topic, 0, &[Message { payload, ..rig.workload.message(0, 19, THEN) }]);
    rig.pair.up.trim(&rig.topic, 0, 0);
    rig.write(0, 20..25);
    rig
}

#[track_caller]
fn losses(daemon: &Daemon, count: usize) -> Vec<Value> {
    eventually(limit(), &format!("{count} losses"), || {
        source(daemon, "mirror")?["losses"].as_array().filter(|it| it.len() == count).cloned()
    })
}

#[track_caller]
fn run(rig: &Rig, line: &str, words: &str) -> String {
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) =
        rig.home.run(&Vec::from_iter(line.split(' ').chain(["--config", &config])));
    assert!(code == 0 && out.contains(words), "{line}: {code}: {out}{err}");
    out
}

#[test]
fn a_gap_outlasts_a_kill_and_a_reset_and_ends_with_its_acknowledgement() {
    let rig = behind_retention();
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 15);
    daemon.kill();
    let mut daemon = rig.start();
    assert_eq!(losses(&daemon, 1)[0]["count"], 10);
    ready(&mut daemon);
    assert!(run(&rig, "status", "10 lost (gap)").contains("mirror --through 1`"));
    assert!(daemon.get("/metrics").unwrap().1.contains(&format!("{METRIC} 1")));
    let schema: Value = serde_json::from_str(tidegate::internals::STATUS_SCHEMA).unwrap();
    assert_eq!(violations(&schema, &schema, &daemon.status().unwrap(), "$"), [""; 0]);
    daemon.stop();

    rig.state(&["reset"]);
    rig.state(&["rebuild"]);
    let daemon = rig.start();
    losses(&daemon, 1);
    assert_eq!(daemon.post("/sources/mirror/acknowledge", r#"{"through":-1}"#).unwrap().0, 400);
    run(&rig, "acknowledge mirror --through 0", "nothing to acknowledge; newer are 10 lost");
    run(&rig, "acknowledge mirror --through 1", "acknowledged 10 lost (gap)");
    assert!(daemon.get("/metrics").unwrap().1.contains(&format!("{METRIC} 0")));
    daemon.kill();
    let mut daemon = rig.start();
    rig.write(0, 25..30);
    rig.ends_at(&mut daemon, 0, 20);
    losses(&daemon, 0);
}

#[test]
fn no_position_is_saved_beyond_a_loss_that_cannot_be_saved() {
    let rig = behind_retention();
    let obstacle = rig.home.state_dir().join("mirror.losses.tmp");
    fs::create_dir(&obstacle).unwrap();
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "save_failed");
    losses(&daemon, 1);
    assert_eq!(daemon.order("/sources/mirror/acknowledge").unwrap().0, 500);
    daemon.kill();
    assert_eq!(rig.down_end(0), 10);

    fs::remove_dir(&obstacle).unwrap();
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 15);
    assert_eq!(losses(&daemon, 1)[0]["count"], 10);
}

#[test]
fn what_an_operator_skips_with_a_rebuild_is_a_loss_too() {
    let rig = behind_retention();
    let topic = rig.topic.to_string();
    rig.state(&["rebuild", "--topic", &topic, "--partition", "0", "--accept-tail", "22"]);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 13);
    assert_eq!(losses(&daemon, 1)[0]["count"], 12);
}

#[test]
fn a_damaged_list_of_losses_is_a_suspected_loss_and_stops_nothing() {
    let rig = Rig::new(&Pair::start(), 1);
    let file = rig.home.state_dir().join("mirror.losses");
    fs::create_dir_all(rig.home.state_dir()).unwrap();
    fs::write(&file, "{\"last_n").unwrap();
    let mut daemon = rig.start();
    ready(&mut daemon);
    assert_eq!(losses(&daemon, 1)[0]["kind"], "suspected");
    run(&rig, "status", "possibly some lost (losses_unreadable)");
    run(&rig, "acknowledge mirror", "acknowledged");
    eventually(limit(), "a new file", || when(fs::read_to_string(&file).ok()?.ends_with("[]}")));
}
