//! Members that cannot run a source, and what any member tells about the others.

use std::fs;

use super::{Rig, SOURCE, feeds};
use crate::support::fleet::{Fleet, LONG_LEASE, SHORT_LEASE};
use crate::support::{
    Config, Daemon, Groups, Home, Proxy, Workload, eventually, skipped, stage::limit, when,
};

const WAIT: [&str; 4] = ["status", "--wait-caught-up", "--timeout", "1m"];

fn run(fleet: &Fleet, member: usize, words: &[&str]) -> (i32, String) {
    let home = &fleet.homes[member];
    let config = fleet.homes[member].config_file();
    let (code, out, err) = home.run(&[words, &["--config", &config.to_string_lossy()]].concat());
    (code, out + &err)
}

/// Repeats a command until it has this exit code and says all of this.
#[track_caller]
fn until_says(fleet: &mut Fleet, member: usize, words: &[&str], code: i32, phrases: &[&str]) {
    fleet.until(&format!("{words:?} to say {phrases:?}"), |fleet| {
        let (seen, text) = run(fleet, member, words);
        seen == code && phrases.iter().all(|it| text.contains(it))
    });
}

fn append(rig: &Rig, partition: u32) {
    let number = rig.pair.up.end(&rig.topic, partition);
    rig.pair.up.append(&rig.topic, partition, &[Workload::new(1).message(partition, number, 1)]);
}

/// Two members that have not started, and a topic of four partitions with a message each.
fn pair(lease: &'static str, config: impl Fn(&Rig) -> Config) -> Rig {
    let rig = Rig::new(lease, 4);
    rig.create_topic();
    (0..4).for_each(|partition| append(&rig, partition));
    rig.configure(&[0, 1], &config(&rig).topic(&rig.topic).down("settle", "1s"));
    rig.fleet.introduce(SOURCE);
    rig
}

#[test]
fn a_member_has_units_only_while_it_can_log_in() {
    let mut rig = pair(SHORT_LEASE, |rig| Config::new(&rig.pair));
    let Some(down) = rig.pair.down.control() else {
        return skipped("a member that cannot log in", "real servers have no fault switches");
    };
    let down = down.clone();
    let secrets = [0, 1].map(|member| rig.fleet.homes[member].path().join("password"));
    let way = Proxy::start(&rig.pair.down.address());
    let config = Config::between(rig.pair.up.address(), way.address()).topic(&rig.topic);
    let config = config.down("settle", "1s");
    for (member, password) in [(0, "iggy"), (1, "stale")] {
        let text = config.text(&rig.fleet.homes[member]);
        let (before, after) = text.rsplit_once("password = \"iggy\"").expect("that of down");
        let file = secrets[member].display();
        rig.fleet.configure(member, &format!("{before}password = '${{file:{file}}}'{after}"));
        fs::write(&secrets[member], password).unwrap();
    }
    let writer = rig.write(4);
    [0, 1].into_iter().for_each(|member| rig.fleet.start(member));
    until_says(&mut rig.fleet, 0, &["status"], 1, &["(login_refused)", "on member member-1"]);
    rig.shared_by(&[0]);
    assert!(!rig.fleet.daemon(1).lines().concat().contains("releasing"), "it had no unit");

    fs::write(&secrets[1], "iggy").unwrap();
    rig.shared_by(&[0, 1]);

    // The password changes, and only one member learns of it.
    fs::write(&secrets[0], "rotated").unwrap();
    down.set_user("iggy", "rotated", &["manage_streams"]).expect("a user");
    way.cut();
    rig.shared_by(&[0]);
    rig.assert_exact(writer);
    assert_eq!(run(&rig.fleet, 1, &WAIT).0, 0, "the wait concerns the owners");
}

#[test]
fn any_member_tells_the_errors_the_lag_and_the_loss_of_the_whole_group() {
    let mut rig = pair(LONG_LEASE, |rig| Config::new(&rig.pair));
    let way = Proxy::start(&rig.pair.up.address());
    let config = Config::between(way.address(), rig.pair.down.address()).topic(&rig.topic);
    let config = config.source("sync_consumer_offsets", true).up("connect_timeout", "1s");
    rig.configure(&[0, 1], &config.source("consumer_offsets_interval", "200ms"));
    [0, 1].into_iter().for_each(|member| rig.fleet.start(member));
    rig.shared_by(&[0, 1]);
    for (member, command) in [(0, "pause"), (1, "resume")] {
        (0..4).for_each(|partition| append(&rig, partition));
        rig.fleet.command(member, &[command, SOURCE]);
    }
    let (code, text) = run(&rig.fleet, 0, &WAIT);
    assert_eq!((code, rig.pair.down.total(&rig.topic, 4)), (0, 12), "{text}");
    let source = rig.fleet.source(0, SOURCE);
    assert_eq!([&source["totals"]["messages"], &source["group"]["totals"]["messages"]], [6, 12]);

    let theirs = feeds(&rig.fleet, 1)[0]["partition"].as_u64().unwrap() as u32;
    Groups::at(&rig.pair.down.address()).commit(&rig.topic, "drill", theirs, 2);
    Groups::at(&rig.pair.up.address()).commit(&rig.topic, "drill", theirs, 0);
    until_says(&mut rig.fleet, 0, &["status"], 0, &["obstacle (group_ahead)"]);

    // Another writer stops a partition of the other member, which then has one message left.
    rig.pair.down.append(&rig.topic, theirs, &[Workload::new(9).message(theirs, 0, 1)]);
    append(&rig, theirs);
    let subject = format!("partition {theirs} on member member-1");
    until_says(&mut rig.fleet, 0, &["status"], 1, &["Error (diverged)", &subject]);
    until_says(&mut rig.fleet, 0, &WAIT, 1, &["will not catch up", &subject]);

    drop(way);
    let missing = format!("partition {theirs}: offsets 3 to 3 on up");
    let report = [missing.as_str(), "has everything else that", "were last synced at"];
    until_says(&mut rig.fleet, 0, &["cutover", "--source", SOURCE, "--dry-run"], 4, &report);
    // The member that has seen this end is gone.
    let seen = rig.fleet.homes[0].state_dir().join("mirror.seen");
    let end = format!("\"{theirs}\":4");
    rig.fleet.until("the end", |_| fs::read_to_string(&seen).is_ok_and(|it| it.contains(&end)));
    rig.fleet.stop(1);
    let (code, text) = run(&rig.fleet, 0, &["cutover", "--source", SOURCE, "--force"]);
    assert!(code == 0 && report.iter().all(|it| text.contains(it)), "{text}");
}

#[test]
fn a_source_that_cannot_start_is_left_to_others_and_a_cache_that_fails_stops_nothing() {
    let mut rig = pair(LONG_LEASE, |rig| Config::new(&rig.pair));
    fs::create_dir(rig.fleet.homes[1].state_dir().join("mirror.shared.tmp")).unwrap();
    let faults = [("TIDEGATE_FAULT_FILES", "write:enospc")];
    let first = Daemon::start_written(&rig.fleet.homes[0], &faults);
    rig.fleet.start(1);
    rig.fleet.until_reason(&[1], SOURCE, "start_failed");
    (0..4).for_each(|partition| append(&rig, partition));
    rig.copied();
    first.says("the local cache of the shared state cannot be written");
    eventually(limit(), "a running source", || when(first.status()?["daemon"]["ready"] == true));
    let (code, text) = run(&rig.fleet, 1, &["restart", SOURCE]);
    assert!(code != 0 && text.contains("has not started"), "{text}");
}

#[test]
fn an_echo_stays_stopped_when_its_partitions_move() {
    let mut rig = pair(LONG_LEASE, |rig| Config::new(&rig.pair));
    [0, 1].into_iter().for_each(|member| rig.fleet.start(member));
    rig.shared_by(&[0, 1]);
    let (stream, topic) = (&rig.topic.stream, &rig.topic.topic);
    let created_at = rig.pair.down.topic(&rig.topic).expect("a copy").created_at;
    let mark = format!("tidegate.copy-of.{created_at}.{}.{stream}/{topic}", stream.len());
    Groups::at(&rig.pair.up.address()).create(&rig.topic, &mark);
    [0, 1].into_iter().for_each(|member| rig.fleet.command(member, &["restart", SOURCE]));
    rig.spread(&[0, 1], "echo");
    (0..4).for_each(|partition| append(&rig, partition));
    rig.fleet.stop(1);
    rig.spread(&[0], "echo");
    assert_eq!(rig.pair.down.total(&rig.topic, 4), 4);
}

#[test]
fn a_member_of_a_mistyped_group_is_warned_of_becoming_a_second_writer() {
    let mut rig = pair(SHORT_LEASE, |rig| Config::new(&rig.pair));
    rig.fleet.start(0);
    rig.shared_by(&[0]);
    let file = rig.fleet.homes[1].config_file();
    let text = fs::read_to_string(&file).unwrap();
    fs::write(file, text.replace("group = \"test\"", "group = \"tset\"")).unwrap();
    rig.fleet.start(1);
    let words = ["nonempty_destination", "no daemon outside group \"tset\""];
    until_says(&mut rig.fleet, 1, &["status"], 1, &words);
}

#[test]
fn a_command_asks_a_failing_endpoint_of_etcd_only_once() {
    let rig = pair(LONG_LEASE, |rig| Config::new(&rig.pair));
    let home = Home::new();
    // It accepts connections, and is no etcd.
    let broken = Proxy::start(&rig.pair.up.address());
    let endpoints = format!("[\"http://{}\", {:?}]", broken.address(), rig.fleet.etcd.url());
    let table = format!("[coordination]\netcd = {endpoints}\ngroup = \"test\"\n");
    let text = Config::new(&rig.pair).topic(&rig.topic).text(&home) + &table;
    fs::write(home.config_file(), text).unwrap();
    let config = home.config_file().display().to_string();
    let (_, out, err) = home.run(&[
        "cutover",
        "--source",
        SOURCE,
        "--dry-run",
        "--quiet-period",
        "100ms",
        "--config",
        &config,
    ]);
    assert!(out.contains("no daemon runs"), "{out}{err}");
    assert_eq!(broken.accepted(), 1);
}
