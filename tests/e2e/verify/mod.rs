//! `tidegate verify` and `tidegate cutover` with the real binary.

mod cutover;
mod deleted;
mod distance;
mod failback;
mod group;
mod ledger;
mod majority;
mod prune;
mod readiness;
mod recovery;
mod rig;

use std::time::SystemTime;

use bytes::Bytes;
use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::{Crash, Message};

use self::rig::{LIMIT, Rig};
use crate::support::{Home, Loopbacks, Pair, Writer, eventually, when};

/// The difference of the first partition that has one: partition, both offsets and field.
#[track_caller]
fn difference(rig: &Rig) -> Value {
    let report = rig.json(&["verify"], 1);
    assert_eq!(report["result"], "different");
    let partitions = report["sources"][0]["partitions"].as_array().expect("partitions");
    let found = partitions.iter().find(|it| it["result"] == "different").expect("a difference");
    let it = &found["difference"];
    json!([found["partition"], it["upstream_offset"], it["destination_offset"], it["field"]])
}

#[test]
fn a_copy_is_equal_and_what_was_not_compared_is_counted() {
    let rig = Rig::copied(&Pair::start(), 3, 100);
    let text = rig.says(&["verify"], 0, &[]);
    assert_eq!(text, "mirror: equal: 300 messages compared in 3 partitions\n");
    rig.write(&*rig.pair.up, 1, 100..107);
    rig.pair.up.add_partitions(&rig.topic, 1);
    let topic = rig.topic.to_string();
    let phrases = ["partition 3: not compared: its copy has not begun", "7 not yet copied"];
    rig.says(&["verify", "--source", "mirror", "--topic", &topic], 0, &phrases);
    rig.says(
        &["verify"],
        0,
        &["the compared part is equal: 300", "holds 7 messages that were not"],
    );
    let report = rig.json(&["verify"], 0);
    assert_eq!((&report["result"], &report["complete"]), (&json!("equal"), &json!(false)));
    let sample = &rig.json(&["verify", "--sample", "0.001%"], 0)["messages"];
    let [compared, left] = ["compared", "sampled_out"].map(|it| sample[it].as_u64().unwrap());
    assert!((96..200).contains(&compared) && compared + left == 300, "{sample}");
    rig.says(&["verify", "--topic", "no/such"], 2, &["no mirror copies a topic \"no/such\""]);
    rig.says(&["verify", "--source", "other"], 2, &["expected one of mirror"]);
}

#[test]
fn since_compares_what_upstream_appended_from_then_on() {
    let rig = Rig::new(&Pair::start(), 1, 30);
    let mut daemon = rig.mirror();
    let then = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    rig.says(&["verify", "--since", &then], 0, &["nothing to compare: 0 messages", "30 older"]);
    rig.write(&*rig.pair.up, 0, 30..50);
    rig.catch_up(&mut daemon);
    rig.says(&["verify", "--since", &then], 0, &["equal: 20 messages", "30 older"]);
    rig.says(&["verify", "--since", "1d"], 0, &["equal: 50 messages"]);
}

#[test]
fn a_busy_mirror_is_equal_up_to_its_saved_position() {
    let rig = Rig::new(&Pair::start(), 2, 10);
    let daemon = rig.mirror();
    let writer = Writer::start(rig.pair.up.clone(), &rig.topic, 2, 1_000, 1);
    eventually(LIMIT, "a comparison of new messages", || {
        when(rig.json(&["verify"], 0)["messages"]["compared"].as_u64()? > 300)
    });
    daemon.kill();
    writer.stop();
    assert_eq!(rig.json(&["verify"], 0)["result"], "equal");
}

#[test]
fn another_message_is_named_by_offsets_and_field_and_never_printed() {
    let rig = Rig::copied(&Pair::start(), 1, 40);
    let down = &*rig.pair.down;
    rig.write(down, 0, 90..91);
    assert_eq!(difference(&rig), json!([0, 40, 40, "foreign"]));
    down.purge(&rig.topic);
    assert_eq!(difference(&rig), json!([0, 0, 0, "missing_copy"]));
    rig.write(down, 0, 0..25);
    assert_eq!(difference(&rig), json!([0, 25, 25, "missing_copy"]));
    let payload = Bytes::from_static(b"secret\x1b[2J");
    down.append(&rig.topic, 0, &[Message { payload, ..Rig::message(0, 25) }]);
    assert_eq!(difference(&rig), json!([0, 25, 25, "payload"]));
    let words = "partition 0: different: offset 25 on up, offset 25 on down: the payloads";
    let text = rig.says(&["verify"], 1, &[words, "25 messages compared"]);
    assert!(!text.contains("secret"), "{text}");
}

#[test]
fn a_topic_that_was_deleted_or_recreated_is_not_equal() {
    let rig = Rig::copied(&Pair::start(), 1, 10);
    let Pair { up, down } = &rig.pair;
    down.delete_topic(&rig.topic);
    rig.says(&["verify"], 1, &["the topic on down does not exist"]);
    up.delete_topic(&rig.topic);
    rig.says(&["verify"], 0, &["up has no such topic", "nothing to compare"]);
    up.create_topic(&rig.topic, 1);
    rig.write(&**up, 0, 0..10);
    rig.says(&["verify"], 1, &["the topic on up was created"]);
}

#[test]
fn gaps_holes_and_retention_are_followed_through_the_offset_map() {
    let Some(brokers) = Loopbacks::start("verify through the offset map") else { return };
    let rig = Rig::copied(&brokers.pair, 1, 20);
    let TopicName { stream, topic } = &rig.topic;
    rig.write(&*rig.pair.up, 0, 20..60);
    brokers.up.retain_from(stream, topic, 0, 30).unwrap();
    let mut daemon = rig.mirror();
    for (broker, numbers) in [(&brokers.up, 60..70), (&brokers.down, 70..80)] {
        broker.crash(Crash::default()).unwrap();
        rig.write(&*rig.pair.up, 0, numbers);
        rig.catch_up(&mut daemon);
    }
    let phrases = ["gap: offsets 20 to 29 on up", "equal: 50 messages", "20 expired"];
    rig.says(&["verify"], 0, &phrases);
    daemon.stop();
    brokers.down.retain_from(stream, topic, 0, u64::from(u16::MAX)).unwrap();
    rig.says(&["verify"], 1, &["retention cannot have removed messages"]);
}

#[test]
fn a_lagging_follower_is_not_taken_for_a_short_copy() {
    let Some(brokers) = Loopbacks::with_nodes("verify at the primary", 3) else { return };
    let rig = Rig::copied(&brokers.pair, 2, 50);
    for names_primary in [true, false] {
        brokers.down.nodes(|nodes| {
            nodes.set_primary(Some(1));
            nodes.set_routes(names_primary);
            nodes.set_lag(0, 20);
        });
        rig.says(&["verify"], 0, &["equal: 100 messages"]);
    }
}

#[test]
fn messages_larger_than_a_poll_are_compared() {
    let Some(brokers) = Loopbacks::start("verify large messages") else { return };
    let rig = Rig::new(&brokers.pair, 1, 2_000);
    let large = Message { payload: vec![7; 3 << 20].into(), ..Rig::message(0, 0) };
    let TopicName { stream, topic } = &rig.topic;
    brokers.up.append_copies(stream, topic, 0, &[large], 6).unwrap();
    rig.mirror().stop();
    rig.says(&["verify"], 0, &["equal: 2006 messages"]);
}

#[test]
fn what_cannot_be_verified_is_named_and_never_equal() {
    let Some(brokers) = Loopbacks::start("what cannot be verified") else { return };
    let mut rig = Rig::copied(&brokers.pair, 2, 10);
    let home = std::mem::replace(&mut rig.home, Home::new());
    rig.says(&["verify"], 3, &["no position is saved", "state rebuild", "incomplete: 0 messages"]);
    std::fs::write(rig.home.state_dir().join("mirror.0.state"), "damaged").unwrap();
    assert_eq!(rig.json(&["verify"], 3)["sources"][0]["result"], "not_verified");
    rig.home = home;
    brokers.down.stop();
    rig.says(&["verify"], 4, &["not compared: cluster down", "incomplete"]);
    rig.config = rig.config.clone().source("partitions", "balanced");
    rig.says(&["verify"], 2, &["skipped", "balanced"]);
    rig.says(&["verify", "--source", "mirror"], 2, &["balanced"]);
}

#[test]
fn the_topics_of_a_pattern_are_compared_or_named() {
    let mut rig = Rig::new(&Pair::start(), 1, 10);
    rig.has_pattern = true;
    rig.mirror().stop();
    rig.pair.up.create_topic(&TopicName::new(&rig.topic.stream, "later"), 1);
    let phrases = ["later partition 0: not compared: its copy has not begun", "equal: 10 messages"];
    rig.says(&["verify"], 0, &phrases);
}

#[test]
fn the_benchmark_compares_everything_that_the_mirror_copied() {
    let words = "bench verify --messages 600 --topics 3 --partitions 2 --runs 1 --json";
    let (code, out, err) = Home::new().run(&words.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{out}{err}");
    let report: Value = serde_json::from_str(&out).expect("JSON");
    assert!(report["messages"] == 600 && report["ratio"].as_f64() > Some(0.0), "{report}");
}
