//! Positions that the operator gives when none can be derived from the two logs.

use super::*;

#[test]
fn a_foreign_writer_is_refused_and_accepting_its_tail_goes_on_behind_it() {
    let pair = Pair::start();
    let rig = Rig::copied(&pair, 2, 100);
    rig.write_foreign(0, 3);
    rig.write_all(100..150);
    let mut daemon = rig.start();
    let feed = rig.reason(&mut daemon, 0, "diverged");
    assert!(text(&feed["advice"]).contains("tidegate state rebuild"), "{feed:#}");
    daemon.stop();

    let report = rig.rebuild(&["--yes", "--json"]).exits(1).json();
    let kept = &report["partitions"][1];
    assert_eq!((&kept["result"], &kept["position"]), (&"unchanged".into(), &150.into()));
    let refused = &report["partitions"][0];
    assert_eq!((&refused["result"], &refused["candidates"][0]), (&"refused".into(), &100.into()));
    let detail = text(&refused["detail"]);
    assert!(detail.contains("agree up to offset 99 of up; the 3 messages"), "{detail}");
    assert!(text(&refused["advice"]).contains("--accept-tail 100"), "{refused:#}");
    assert_eq!(rig.saved(0)["position"], 100, "it keeps what was saved");

    let report = rig.accept(100).exits(0).json();
    let accepted = &report["partitions"][0];
    assert_eq!(report["partitions"].as_array().map(Vec::len), Some(1));
    assert_eq!((&accepted["result"], &accepted["position"]), (&"accepted".into(), &100.into()));
    assert_eq!((&accepted["destination_end"], &accepted["delta"]), (&103.into(), &3.into()));
    assert_eq!((&accepted["gap"], &accepted["repeats"]), (&Value::Null, &Value::Null));
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    daemon.stop();
    assert_eq!((rig.down_end(0), rig.down_end(1)), (153, 150));
    let (up, down) = (pair.up.seen(&rig.topic, 0, 100), pair.down.seen(&rig.topic, 0, 103));
    assert!(compare_logs(&up, &down).is_exact());

    // From here on it is a copy like any other.
    rig.lose_state();
    rig.rebuild(&["--yes"]).exits(0);
    rig.write_all(150..160);
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    daemon.stop();
    assert_eq!((rig.down_end(0), rig.down_end(1)), (163, 160));
}

#[test]
fn a_batch_between_foreign_messages_is_not_copied_again_unsaid() {
    let pair = Pair::start();
    for (behind, named) in [(1, 150), (40, 150), (40, 100)] {
        let rig = Rig::copied(&pair, 1, 100);
        rig.write_all(100..200);
        rig.write_foreign(0, 1);
        rig.write(&*pair.down, 0, 100..150);
        rig.write_foreign(0, behind);
        let refused = &rig.rebuild(&["--yes", "--json"]).exits(1).json()["partitions"][0];
        assert_eq!(refused["candidates"], serde_json::json!([150]), "{refused:#}");
        assert!(text(&refused["advice"]).contains("--accept-tail 150"), "{refused:#}");
        let accepted = &rig.accept(named).exits(0).json()["partitions"][0];
        assert_eq!(accepted["gap"], Value::Null);
        let repeats = ["first", "last"].map(|end| accepted["repeats"][end].as_u64());
        assert_eq!(repeats, if named == 100 { [Some(100), Some(149)] } else { [None; 2] });
    }
}

#[test]
fn an_upstream_that_lost_its_tail_and_grew_again_is_gone_on_with_where_both_sides_agree() {
    let test =
        "an_upstream_that_lost_its_tail_and_grew_again_is_gone_on_with_where_both_sides_agree";
    let Some(brokers) = Loopbacks::start(test) else { return };
    let rig = Rig::copied(&brokers.pair, 1, 350);
    let (stream, topic) = (&*rig.topic.stream, &*rig.topic.topic);
    brokers.up.lose_tail(stream, topic, 0, 20).expect("a partition");
    rig.write_all(1_000..1_070);
    let mut daemon = rig.start();
    let feed = rig.reason(&mut daemon, 0, "history_changed");
    assert!(text(&feed["detail"]).contains("is still the one created at"), "{feed:#}");
    assert!(text(&feed["advice"]).contains("tidegate state rebuild"), "{feed:#}");
    daemon.stop();

    let report = rig.rebuild(&["--yes", "--json"]).exits(1).json();
    let refused = &report["partitions"][0];
    assert_eq!(refused["candidates"], serde_json::json!([330]), "{refused:#}");
    assert!(text(&refused["detail"]).contains("agree up to offset 329 of up"), "{refused:#}");
    assert!(text(&refused["advice"]).contains("--accept-tail 330"), "{refused:#}");
    let accepted = &rig.accept(330).exits(0).json()["partitions"][0];
    assert_eq!((&accepted["gap"], &accepted["repeats"]), (&Value::Null, &Value::Null));
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    daemon.stop();
    assert_eq!(rig.down_end(0), 350 + 70, "nothing twice, nothing left out");
    let (up, down) = (&rig.pair.up, &rig.pair.down);
    let new = up.seen(&rig.topic, 0, 330);
    let copy = down.seen(&rig.topic, 0, 350);
    assert!(compare_logs(&new, &copy).is_exact());
}

#[test]
fn several_partitions_go_on_where_one_command_says_each_by_its_own_offset() {
    let test = "several_partitions_go_on_where_one_command_says_each_by_its_own_offset";
    let Some(brokers) = Loopbacks::start(test) else { return };
    let rig = Rig::copied(&brokers.pair, 3, 100);
    let topic = rig.topic.to_string();
    for (partition, lost) in [(0, 20), (2, 30)] {
        let (stream, topic) = (&*rig.topic.stream, &*rig.topic.topic);
        brokers.up.lose_tail(stream, topic, partition, lost).expect("a partition");
    }
    rig.write_all(1_000..1_040);
    let ran = rig.rebuild(&["--yes"]).exits(1);
    let advised = format!("--topic {topic} --accept-tail 0:80,2:70\n");
    assert!(ran.out.contains(&advised), "{}", ran.out);

    let accept =
        |tails: &str| rig.rebuild(&["--topic", &topic, "--accept-tail", tails, "--yes", "--json"]);
    let refused = accept("80").exits(2).json();
    assert!(text(&refused["error"]["message"]).contains("not name a partition"), "{refused:#}");
    let refused = rig.rebuild(&["--accept-tail", "0:80", "--yes", "--json"]).exits(2).json();
    assert!(text(&refused["error"]["message"]).contains("needs a topic"), "{refused:#}");
    let report = accept("0:80,2:70").exits(0).json();
    let accepted = report["partitions"].as_array().expect("a list");
    let places: Vec<_> = accepted.iter().map(|it| (&it["partition"], &it["position"])).collect();
    assert_eq!(places, [(&0.into(), &80.into()), (&2.into(), &70.into())], "{report:#}");
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    daemon.stop();
    assert_eq!([0, 1, 2].map(|partition| rig.down_end(partition)), [140; 3], "nothing twice");
}

#[test]
fn what_an_accepted_tail_skips_is_a_gap_record_and_what_it_repeats_a_repeat_record() {
    let pair = Pair::start();
    let rig = Rig::copied(&pair, 1, 100);
    rig.write_all(100..150);
    let report = rig.accept(120).exits(0).json();
    let gap = &report["partitions"][0]["gap"];
    assert_eq!(
        (&gap["first"], &gap["last"], &gap["messages"]),
        (&100.into(), &119.into(), &20.into())
    );
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    let feed = daemon.feed(&rig.topic, 0).expect("a feed");
    assert_eq!(feed["recent_gaps"][0]["first"], 100, "{feed:#}");
    assert_eq!(feed["gap_messages"], 20, "{feed:#}");
    daemon.stop();
    assert_eq!(rig.down_end(0), 130);

    let resets = rig.saved(0)["counters"]["resets"].as_u64().expect("a count");
    let report = rig.accept(140).exits(0).json();
    let repeats = &report["partitions"][0]["repeats"];
    assert_eq!((&repeats["first"], &repeats["last"]), (&140.into(), &149.into()), "{report:#}");
    let saved = rig.saved(0);
    assert_eq!(saved["counters"]["resets"], resets + 1);
    let shown = &saved["repeats"][0];
    assert_eq!((&shown["first"], &shown["messages"]), (&140.into(), &10.into()), "{saved:#}");
    let shown = rig.state(&["show"]).exits(0).out;
    assert!(shown.contains("copied again: 10 messages, offsets 140 to 149"), "{shown}");
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    let feed = daemon.feed(&rig.topic, 0).expect("a feed");
    assert_eq!(feed["recent_repeats"][0]["first"], 140, "{feed:#}");
    daemon.stop();
    assert_eq!(rig.saved(0)["repeats"], saved["repeats"], "kept by the run");
    let (up, down) = (pair.up.seen(&rig.topic, 0, 140), pair.down.seen(&rig.topic, 0, 130));
    assert!(compare_logs(&up, &down).is_exact());

    let ran = rig.accept(151).exits(1).json();
    assert!(text(&ran["partitions"][0]["detail"]).contains("beyond the end"), "{ran:#}");
}

#[test]
fn acked_messages_that_the_destination_lost_are_named_and_a_gap_if_passed() {
    let pair = Pair::start();
    let rig = Rig::copied(&pair, 1, 100);
    pair.down.purge(&rig.topic);
    rig.write_foreign(0, 1);
    let refused = &rig.rebuild(&["--yes", "--json"]).exits(1).json()["partitions"][0];
    assert!(text(&refused["advice"]).ends_with("again with --accept-tail 0"), "{refused:#}");
    let accepted = &rig.accept(100).exits(0).json()["partitions"][0];
    let detail = text(&accepted["detail"]);
    assert!(detail.contains("has at offsets 0 to 99"), "{detail}");
    assert!(!detail.contains("nothing"), "{detail}");
    assert_eq!(accepted["gap"], serde_json::json!({"first": 0, "last": 99, "messages": 100}));
    assert_eq!(rig.saved(0)["counters"]["gap_messages"], 100);
}

#[test]
fn an_accepted_offset_that_retention_has_passed_is_reported() {
    let Some(brokers) = Loopbacks::start("an_accepted_offset_that_retention") else { return };
    let rig = Rig::copied(&brokers.pair, 1, 100);
    rig.write_all(100..150);
    let detail = || rig.accept(100).exits(0).json()["partitions"][0]["detail"].to_string();
    assert!(detail().contains("nothing is skipped"));
    brokers.up.retain_from(&rig.topic.stream, &rig.topic.topic, 0, 120).expect("a partition");
    let detail = detail();
    assert!(detail.contains("retention has removed offsets 100 to 119 of up"), "{detail}");
    assert!(!detail.contains("nothing"), "{detail}");
}

#[test]
fn two_places_are_refused_and_both_are_named() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1);
    pair.down.create_topic(&rig.topic, 1);
    rig.write_all(0..30);
    rig.write_all(0..30);
    rig.write(&*pair.down, 0, 0..30);
    let ran = rig.rebuild(&["--yes"]).exits(1);
    assert!(ran.out.contains("after offset 29"), "{}", ran.out);
    assert!(ran.out.contains("--accept-tail 30 or --accept-tail 60"), "{}", ran.out);
    assert!(!rig.file().exists());
    rig.accept(30).exits(0);
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}
