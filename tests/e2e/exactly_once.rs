//! `exactly_once` with the real binary: kills, lost replies, a takeover, and the key turned off.

use std::collections::BTreeSet;
use std::fs;

use tidegate::batch::TopicName;
use tidegate::loopback::{Fault, Message, Scope, ServerVersion};

use crate::support::fleet::Fleet;
use crate::support::stage::{Got, got_in, limit};
use crate::support::{
    ADMIN_TOKEN, Daemon, Home, Loopbacks, Pair, Postgres, Versions, eventually, when,
};

const ON: &str = "exactly_once = true\n";
const BOUND: &str = "stream = 'once'\ntopic = 'events'\n";

fn topic() -> TopicName {
    TopicName::new("once", "events")
}

/// A source with these keys, whose destination is [`topic`].
fn source(home: &Home, pair: &Pair, keys: &str) -> String {
    let login = "username = 'iggy'\npassword = 'iggy'\nallow_untested_server = true";
    format!(
        "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = '{}'\ntoken = {ADMIN_TOKEN:?}\n\
         [clusters.up]\naddress = '{}'\n{login}\n\
         [clusters.down]\naddress = '{}'\n{login}\nsettle = '100ms'\n\
         [sources.load]\nto = 'down'\n{keys}",
        home.state_dir().display().to_string(),
        home.admin(),
        pair.up.address(),
        pair.down.address(),
    )
}

/// A source of this many messages, into three partitions.
fn config(home: &Home, pair: &Pair, count: usize, keys: &str) -> String {
    let random = format!(
        "kind = 'random'\n{BOUND}interval = '5ms'\nmessages_range = [5, 15]\n\
         max_count = {count}\ntopic_defaults.partitions_count = 3\n{keys}"
    );
    source(home, pair, &random)
}

fn messages(pair: &Pair) -> Vec<Got> {
    pair.down.topic(&topic()).map(|_| got_in(&*pair.down, &topic()).concat()).unwrap_or_default()
}

fn distinct(pair: &Pair) -> usize {
    messages(pair).iter().map(|it| it.id).collect::<BTreeSet<_>>().len()
}

fn wait_for(pair: &Pair, count: usize) {
    eventually(limit(), &format!("{count} messages"), || when(distinct(pair) >= count));
}

#[test]
fn kills_and_lost_replies_repeat_nothing_and_the_key_can_be_turned_on_and_off() {
    for down in [ServerVersion::V0_9, ServerVersion::V0_10] {
        let versions = Versions { down, ..Versions::chosen() };
        let Some(Loopbacks { pair, down, .. }) = Loopbacks::of("once", versions, 1) else { return };
        let home = Home::new();
        let start = |count, keys| {
            fs::write(home.config_file(), config(&home, &pair, count, keys)).expect("written");
            Daemon::start_written(&home, &[])
        };
        let shown = || {
            let config = home.config_file().display().to_string();
            home.run(&["state", "show", "--config", &config]).1
        };
        let daemon = start(50, "");
        wait_for(&pair, 50);
        daemon.stop();
        let kill_during_a_send = |count| {
            // While one partition waits for its ack, the checkpoint covers nothing that follows.
            down.fault_once(Fault::HoldReply, Scope::sends());
            let before = distinct(&pair);
            let daemon = start(count, ON);
            eventually(limit(), "a held reply", || when(down.held() > 0));
            wait_for(&pair, before + 10);
            daemon.kill();
            down.release_held();
        };
        let finish_after_a_lost_reply = |count: usize| {
            down.fault_once(Fault::Reject { code: 57, applied: true }, Scope::sends());
            let daemon = start(count, ON);
            wait_for(&pair, count);
            let source = || Some(daemon.status()?["sources"][0].clone());
            let end = count.to_string();
            let is_done = |it: &serde_json::Value| it["routed"]["durable_position"] == end;
            let source = eventually(limit(), "the last save", || source().filter(is_done));
            assert_eq!(source["totals"]["messages"], count);
            assert_eq!(source["guarantee"], "exactly_once");
            assert_ne!(source["routed"]["reason"], "possible_repeats", "{source}");
            daemon.stop();
        };
        kill_during_a_send(300);
        finish_after_a_lost_reply(400);
        assert!(shown().contains("partitions to read back: 0"), "{}", shown());
        // A replay chooses partitions anew, so it may write an early message behind a later one.
        // If it is killed between their checkpoints, the next start reads the early message back
        // and is never sent it again. Its partition then remains to be read back after a stop.
        [700, 1000, 1300].into_iter().for_each(kill_during_a_send);
        finish_after_a_lost_reply(1500);
        let daemon = start(1550, "");
        wait_for(&pair, 1550);
        daemon.stop();
        assert!(!shown().contains("exactly_once"), "{}", shown());
        let all = messages(&pair);
        let stamped = all.iter().filter(|it| it.headers.contains_key("tidegate_once")).count();
        assert_eq!((all.len(), stamped), (1550, 1450));
    }
}

#[test]
fn a_key_that_is_turned_on_after_a_kill_reports_possible_repeats() {
    let Some(Loopbacks { pair, .. }) = Loopbacks::start("once after a kill") else { return };
    let home = Home::new();
    fs::write(home.config_file(), config(&home, &pair, 100_000, "")).expect("written");
    let daemon = Daemon::start_written(&home, &[]);
    wait_for(&pair, 50);
    daemon.kill();
    fs::write(home.config_file(), config(&home, &pair, 100_000, ON)).expect("written");
    let daemon = Daemon::start_written(&home, &[]);
    let reason = || Some(daemon.status()?["sources"][0]["routed"]["reason"].clone());
    eventually(limit(), "the report", || reason().filter(|it| it == "possible_repeats"));
    daemon.kill();
}

#[test]
fn a_takeover_finds_what_the_last_owner_has_sent() {
    let Some(Loopbacks { pair, down, .. }) = Loopbacks::start("once in a group") else { return };
    let mut fleet = Fleet::new("3s");
    fleet.introduce("load");
    for member in [0, 1] {
        fleet.configure(member, &config(&fleet.homes[member], &pair, 3000, ON));
    }
    fleet.start(0);
    wait_for(&pair, 100);
    // This send is appended, and no checkpoint covers it.
    down.fault_once(Fault::HoldReply, Scope::sends());
    eventually(limit(), "a held reply", || when(down.held() > 0));
    fleet.kill(0);
    fleet.start(1);
    wait_for(&pair, 3000);
    fleet.stop(1);
    assert_eq!(messages(&pair).len(), 3000);
}

/// `write` makes a message upstream, each time under the same id. Two are appended without an ack
/// before a kill, and one follows.
fn assert_equal_ids_arrive_once(brokers: &Loopbacks, keys: &str, write: impl Fn(u64)) {
    let Loopbacks { pair, down, .. } = brokers;
    let home = Home::new();
    fs::write(home.config_file(), source(&home, pair, &format!("{ON}{keys}"))).expect("written");
    let daemon = Daemon::start_written(&home, &[]);
    eventually(limit(), "running", || when(daemon.status()?["sources"][0]["status"] == "Running"));
    daemon.stop();
    (1..=2).for_each(&write);
    down.fault_once(Fault::HoldReply, Scope::sends());
    let daemon = Daemon::start_written(&home, &[]);
    eventually(limit(), "a held reply", || when(down.held() > 0));
    daemon.kill();
    write(3);
    let _daemon = Daemon::start_written(&home, &[]);
    let versions = || messages(pair).into_iter().filter_map(|it| it.payload["v"].as_u64());
    eventually(limit(), "version 3", || versions().find(|version| *version == 3));
    assert_eq!((versions().collect::<Vec<_>>(), distinct(pair)), (vec![1, 2, 3], 1));
}

#[test]
fn versions_of_a_row_with_an_id_column_are_told_apart() {
    let pg = Postgres::start();
    let kinds = ["kind = 'postgres_cdc'", "kind = 'postgres_poll'\ndelete_after_read = true"];
    for (table, kind) in ["captured", "outbox"].into_iter().zip(kinds) {
        let Some(brokers) = Loopbacks::start("once with id_column") else { return };
        pg.sql(&format!("CREATE TABLE {table} (id serial PRIMARY KEY, entity int, v int)"));
        let keys = format!(
            "{kind}\n{BOUND}connection = '{}'\ntables = ['public.{table}']\nenvelope = 'flat'\n\
             id_column = 'entity'",
            pg.url()
        );
        let write = |v| drop(pg.sql(&format!("INSERT INTO {table} (entity, v) VALUES (7, {v})")));
        assert_equal_ids_arrive_once(&brokers, &keys, write);
    }
}

#[test]
fn upstream_messages_with_one_id_are_told_apart() {
    let Some(brokers) = Loopbacks::start("once from a mirror") else { return };
    let up = &brokers.pair.up;
    let from = TopicName::new("up", "events");
    up.create_topic(&from, 1);
    let keys = "kind = 'iggy'\nfrom = 'up'\ninclude = [{ stream = 'up', topic = 'events' }]\n\
                transforms.route = { topic_field = 'to', default_stream = 'once', \
                mapping = { a = 'events' } }";
    assert_equal_ids_arrive_once(&brokers, keys, |v| {
        let payload = format!(r#"{{"to":"a","v":{v}}}"#).into();
        let user_headers = Default::default();
        up.append(&from, 0, &[Message { id: 7, origin_timestamp: 1, payload, user_headers }]);
    });
}
