//! Messages of `pg_logical_emit_message`.

use std::collections::BTreeMap;

use super::servers::ORDERS;
use crate::support::stage::{Got, Stage, limit};
use crate::support::{Postgres, eventually, soak, when};

const BOUND: &str = "message_prefixes = [\"outbox\"]\nstream = \"$stream\"\ntopic = \"all\"\n";

fn emit(is_transactional: bool, prefix: &str, content: &str) -> String {
    format!("select pg_logical_emit_message({is_transactional}, '{prefix}', {content});")
}

fn texts(got: &[Got]) -> Vec<String> {
    got.iter().map(|it| it.raw.escape_ascii().to_string()).collect()
}

#[test]
fn listed_prefixes_are_routed_without_a_table() {
    let source = "message_prefixes = [\"outbox\", \"audit\", \"denied\"]\n\
        [sources.shop.routing]\ndefault_stream = \"$stream\"\n\
        by_prefix.audit = { stream = \"$stream\", topic = \"log\" }\n\
        [sources.shop.routing.admission]\nmode = \"denylist\"\n\
        denylist = [{ stream = \"*\", topic = \"denied\" }]\n\
        on_admission_failure = \"dead_letter\"\n\
        dead_letter = { stream = \"$stream\", topic = \"dead\" }";
    let stage = Stage::new("select 1", source);
    let mut daemon = stage.streaming();
    let lsn = stage.pg.value(&emit(true, "outbox", "'\\x00ff'::bytea"));
    let others = [("other", "'no'"), ("outbox", "''"), ("denied", "'dead'")];
    stage.pg.sql(&others.map(|(prefix, content)| emit(true, prefix, content)).concat());
    let alone = stage.pg.value(&emit(false, "audit", "'seen'"));
    stage.wait_confirmed(&mut daemon);
    let outbox = stage.got("outbox");
    let log = stage.got("log");
    let dead = stage.got("dead");
    assert_eq!([&outbox, &log, &dead].map(|got| texts(got)), [["\\x00\\xff"], ["seen"], ["dead"]]);
    let keys = ["prefix", "op", "transactional", "message_lsn"];
    assert_eq!(keys.map(|key| outbox[0].text(key)), ["outbox", "M", "true", lsn.as_str()]);
    assert_eq!(outbox[0].number("commit_ts"), outbox[0].origin);
    assert_eq!(keys.map(|key| log[0].text(key)), ["audit", "M", "false", alone.as_str()]);
    assert!(!log[0].headers.contains_key("xid"));
    daemon.says("its content is empty");
    daemon.stop();
    stage.released();
    let config = stage.home.config_file().display().to_string();
    let (code, out, _) = stage.home.run(&["check", "--config", &config]);
    assert!(code == 0 && !out.contains("publication_empty"), "{out}");
}

#[test]
fn a_rollback_takes_back_only_transactional_messages_even_with_streaming() {
    let settings = [("logical_decoding_work_mem", "64kB")];
    for pg in [Some(Postgres::start_with(&settings)), Postgres::start_second(&settings)] {
        let Some(pg) = pg else { continue };
        let source = format!("tables = [\"orders\"]\nstreaming = \"on\"\n{BOUND}");
        let stage = Stage::on(pg, ORDERS, &source);
        let mut daemon = stage.streaming();
        let many = "select pg_logical_emit_message(true, 'outbox', repeat('x', 1000)) \
                    from generate_series(1, 300);";
        let [first, last] = ["'first'", "'last'"].map(|text| emit(true, "outbox", text));
        let [one, two] = ["'one'", "'two'"].map(|text| emit(false, "outbox", text));
        stage.pg.sql(&format!("begin; {many} {one} rollback;"));
        stage.pg.sql(&format!(
            "begin; {first} savepoint a; {many} {two} rollback to a; \
             insert into orders (id) values (1); {last} commit;"
        ));
        stage.wait_confirmed(&mut daemon);
        let mut got = stage.got("all");
        assert_eq!(got.remove(3).text("op"), "I");
        assert_eq!(texts(&got), ["one", "two", "first", "last"]);
        daemon.stop();
    }
}

/// The records follow each other without a gap, so each position is also the start of the next.
#[test]
fn a_start_at_each_message_sends_those_after_it_with_the_same_ids() {
    let mut stage = Stage::new(&format!("{ORDERS}; create publication p"), BOUND);
    for n in 0..5 {
        stage.pg.sql(&format!("select pg_create_logical_replication_slot('s{n}', 'pgoutput')"));
        stage.add_source(&format!("s{n}"), &format!("{BOUND}slot = \"s{n}\"\npublication = \"p\""));
    }
    let ends = stage.pg.sql(
        "select pg_logical_emit_message(n = 5, 'outbox', n::text) from generate_series(1, 5) n",
    );
    for (n, end) in (1..5).zip(&ends) {
        let end = end[0].as_deref().expect("an LSN");
        stage.pg.sql(&format!("select pg_replication_slot_advance('s{n}', '{end}')"));
    }
    let daemon = stage.all_streaming(6);
    let until_last = |key: &str| {
        let is_whole = |got: &Vec<Got>| got.last().is_some_and(|last| last.raw == b"5");
        eventually(limit(), "the last message", || Some(stage.got_of(key, "all")).filter(is_whole))
    };
    let ids = |got: &[Got]| got.iter().map(|it| it.id).collect::<Vec<_>>();
    let all = until_last("s0");
    assert_eq!(texts(&all), ["1", "2", "3", "4", "5"]);
    for n in 1..5 {
        assert_eq!(ids(&until_last(&format!("s{n}"))), ids(&all[n..]), "from {n}");
    }
    daemon.stop();
}

#[test]
fn kills_lose_no_message_of_a_large_transaction_or_around_it() {
    let count: u64 = if soak() { 1_000_000 } else { 30_000 };
    let mut stage = Stage::new("select 1", &format!("{BOUND}max_batch_bytes = \"64KiB\""));
    stage.daemon = "log_level = \"info\"\nshards = 1\nmax_buffered_bytes = \"24MiB\"".to_owned();
    stage.cluster.clear();
    let mut daemon = stage.streaming();
    stage.pg.sql(&format!(
        "select count(pg_logical_emit_message(n % 10 > 0, 'outbox', n::text)) \
         from generate_series(1, {count}) n"
    ));
    for part in [count / 20, count / 3] {
        eventually(limit(), "a part", || {
            when(stage.pair.down.total(&stage.topic("all"), 1) > part)
        });
        daemon.kill();
        stage.released();
        daemon = stage.streaming();
    }
    stage.wait_confirmed(&mut daemon);
    assert!(daemon.most_memory() < 96 << 20, "{} bytes resident", daemon.most_memory());
    let mut payloads = BTreeMap::new();
    let mut order = Vec::<u64>::new();
    for message in stage.pair.down.dump(&stage.topic("all"), 0, 0) {
        let n: u64 = String::from_utf8_lossy(&message.payload).parse().expect("a number");
        match payloads.insert(message.id, n) {
            Some(earlier) => assert_eq!(earlier, n, "one id for two messages"),
            None => order.push(n),
        }
    }
    let (alone, inside): (Vec<u64>, Vec<u64>) = (1..=count).partition(|n| n.is_multiple_of(10));
    assert!(order == [alone, inside].concat(), "{} of {count}", order.len());
    daemon.stop();
}

#[test]
fn an_oversized_message_is_skipped_or_refused_by_its_prefix() {
    let dead = "[sources.shop.routing.admission]\non_admission_failure = \"dead_letter\"\n\
                dead_letter = { stream = \"$stream\", topic = \"dead\" }";
    let accept = "accept_risks = ['letter_without_payload']\n";
    let stage = Stage::new("select 1", &format!("{accept}{BOUND}{dead}"));
    let mut daemon = stage.streaming();
    for (is_transactional, prefix) in [(true, "other"), (true, "outbox"), (false, "outbox")] {
        stage.pg.sql(&emit(is_transactional, prefix, "repeat('x', 68000000)"));
    }
    stage.pg.sql(&emit(true, "outbox", "'after'"));
    stage.wait_confirmed(&mut daemon);
    assert_eq!(texts(&stage.got("all")), ["after"]);
    let dead = stage.got("dead");
    assert_eq!(
        dead.iter().map(|it| it.text("transactional")).collect::<Vec<_>>(),
        ["true", "false"]
    );
    assert!(dead.iter().all(|it| it.text("tidegate_size").starts_with("68")));
    daemon.stop();
}

#[test]
fn a_route_transform_reads_the_content() {
    let source = "message_prefixes = [\"outbox\"]\n[sources.shop.transforms.route]\n\
        topic_field = \"type\"\nmapping.paid = { stream = \"$stream\", topic = \"payments\" }";
    let stage = Stage::new("select 1", source);
    let mut daemon = stage.streaming();
    stage.pg.sql(&emit(true, "outbox", r#"'{"type":"paid"}'"#));
    assert_eq!(stage.wait_for(&mut daemon, "payments", 1)[0].raw, br#"{"type":"paid"}"#);
    daemon.stop();
}
