//! More than two sites: a standby that follows a new primary, and two sites that share a hub.

use serde_json::{Value, json};

use super::saved_stops::copy;
use super::{Rig, each, limit, ready, write};
use crate::support::{Advice, Config, Groups, Loopbacks, Pair, eventually, when};

/// The exit code and the report of a command with `--json`.
#[track_caller]
fn report(rig: &Rig, command: &str) -> (i32, Value) {
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&[command, "--json", "--config", &config]);
    (code, serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out}{err}")))
}

/// Another upstream for the same destination.
fn other_site(test: &str, rig: &Rig) -> Option<Pair> {
    let up = Loopbacks::start(test)?.pair.up;
    up.create_topic(&rig.topic, rig.partitions);
    Some(Pair { up, down: rig.pair.down.clone() })
}

/// Copies `counts[p]` messages of each partition, and then points the mirror at another cluster.
fn after_failover(counts: &[u64]) -> Option<Rig> {
    let mut rig = Rig::new(&Loopbacks::start("new primary")?.pair, counts.len() as u32);
    (0..).zip(counts).for_each(|(partition, count)| rig.write(partition, 0..*count));
    let mut daemon = rig.start();
    ready(&mut daemon);
    rig.copied(&mut daemon);
    daemon.stop();
    rig.pair = other_site("new primary", &rig)?;
    rig.config = Config::new(&rig.pair).topic(&rig.topic);
    Some(rig)
}

/// Carries out the first remedy of HISTORY_CHANGED.
#[test]
fn the_first_advice_continues_at_a_new_primary() {
    // What the standby has copied, and which of those messages the new primary has.
    let partitions =
        [(50, 0..50), (50, 0..60), (50, 20..50), (50, 0..45), (50, 0..10), (2, 0..2), (0, 0..3)];
    let Some(rig) = after_failover(&partitions.clone().map(|(copied, _)| copied)) else { return };
    for (partition, (_, held)) in (0..).zip(partitions.clone()) {
        rig.write(partition, held);
        rig.write(partition, 100..110);
    }
    let mut daemon = rig.start();
    let advice = Advice::of(&rig.source_reason(&mut daemon, "history_changed"));
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    for (partition, (copied, held)) in (0..).zip(partitions) {
        rig.ends_at(&mut daemon, partition, copied.max(held.end) + 10);
    }
    ready(&mut daemon);
    daemon.stop();
    let (code, verified) = report(&rig, "verify");
    assert_eq!(code, 0, "{verified}");
    assert_eq!(verified["sources"][0]["partitions"][0]["messages"]["compared"], 60);
}

#[test]
fn verify_lists_the_repeats_of_a_history_that_a_restart_has_doubled() {
    let Some(rig) = after_failover(&[20]) else { return };
    let rig = rig.with(|config| config.source("on_history_changed", "restart"));
    rig.write(0, 0..30);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 50);
    daemon.stop();
    let (code, verified) = report(&rig, "verify");
    assert_eq!(code, 0, "{verified}");
    let repeats = verified["sources"][0]["partitions"][0]["repeats"].as_array().expect("a list");
    let ranges = repeats.iter().map(|repeat| (repeat["first"].as_u64(), repeat["last"].as_u64()));
    assert_eq!(Vec::from_iter(ranges), [(Some(0), Some(19))], "{verified}");
}

#[test]
fn the_mark_of_an_earlier_topic_does_not_hide_the_rebuild_after_the_state_is_lost() {
    let Some(brokers) = Loopbacks::start("an earlier topic") else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("on_history_changed", "follow"));
    let mut daemon = copy(&rig, 20);
    rig.pair.up.delete_topic(&rig.topic);
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(0, 100..120);
    rig.ends_at(&mut daemon, 0, 40);
    let mut groups = Groups::at(&rig.pair.down.address());
    eventually(limit(), "two marks", || when(groups.list(&rig.topic).len() == 2));
    daemon.stop();
    for file in std::fs::read_dir(rig.home.state_dir()).expect("the state").flatten() {
        std::fs::remove_file(file.path()).expect("a file");
    }

    let mut daemon = rig.start();
    let shown = rig.source_reason(&mut daemon, "nonempty_destination");
    assert!(!shown.to_string().contains("another mirror"), "{shown:#}");
    let advice = Advice::of(&json!({ "advice": shown["remedies"][0] }));
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.write(0, 120..125);
    rig.ends_at(&mut daemon, 0, 45);
}

#[test]
fn a_second_site_is_not_advised_to_append_to_the_copy_of_the_first() {
    each(&[0, 10], |&copied| {
        let Some(brokers) = Loopbacks::start("second site") else { return };
        let first = Rig::new(&brokers.pair, 1);
        first.write(0, 0..copied);
        let mut running = first.start();
        ready(&mut running);
        first.copied(&mut running);

        let Some(pair) = other_site("second site", &first) else { return };
        let mut second = Rig::without_topic(&pair, 1);
        second.topic = first.topic.clone();
        second.config = Config::new(&pair).topic(&second.topic);
        write(&*pair.up, &second.topic, &second.workload, 0, 0..10);
        std::fs::write(second.home.config_file(), second.config.text(&second.home))
            .expect("a file");
        let checked = report(&second, "check").1.to_string();
        assert!(checked.contains("another mirror's copy") && checked.contains("exactly_once"));
        if copied > 0 {
            let mut daemon = second.start();
            let advice = Advice::of(&second.source_reason(&mut daemon, "nonempty_destination"));
            assert!(
                advice.contains("routed mirror with exactly_once") && !advice.contains("append")
            );
        }
        first.write(0, copied..copied + 10);
        eventually(limit(), "the first site's copy", || when(first.down_end(0) == copied + 10));
        first.assert_exact();
    });
}
