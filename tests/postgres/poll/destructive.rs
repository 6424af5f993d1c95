//! `delete_after_read` and `processed_column`: rows change only after their checkpoint is durable.

use super::*;
use crate::support::Proxy;

const QUEUE: &str = "create table orders (id bigserial primary key, note text, \
                     done boolean not null default false)";
const MODES: [&str; 2] = ["delete_after_read = true\n", "processed_column = \"done\"\n"];
const LEFT: &str = "select count(*) from orders where not done";

/// Makes every DELETE and UPDATE of `orders` run this body first.
fn before_commit(stage: &Stage, body: &str) {
    stage.pg.sql(&format!(
        "create function f() returns trigger language plpgsql as $$ begin {body}; end $$; \
         create trigger t before delete or update on orders for each row execute function f()"
    ));
}

#[test]
fn rows_stay_while_the_destination_is_down() {
    for mode in MODES {
        let mut stage = stage(QUEUE, mode);
        let proxy = Proxy::start(&stage.address);
        stage.address = proxy.address().to_string();
        proxy.pause();
        insert(&stage, 5);
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "destination_unreachable");
        assert_eq!(stage.pg.value(LEFT), "5");
        let mut files = std::fs::read_dir(stage.home.state_dir()).expect("state_dir").flatten();
        assert!(!files.any(|file| file.file_name().to_string_lossy().contains("shop")));
        proxy.resume();
        until(&stage, LEFT, "0");
        insert(&stage, 1);
        expect(&stage, &mut daemon, 1..=6);
    }
}

#[test]
fn a_kill_between_save_and_commit_replays_the_commit_and_keeps_an_updated_row() {
    for mode in MODES {
        let stage = stage(QUEUE, &format!("{mode}degraded_after = \"200ms\""));
        insert(&stage, 5);
        before_commit(&stage, "raise 'not now'");
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "commit_failing");
        shows(&stage, &daemon, "not now");
        daemon.kill();
        stage.pg.sql("drop trigger t on orders; update orders set note = 'new' where id = 2");
        let mut daemon = stage.start();
        until(&stage, LEFT, "0");
        expect(&stage, &mut daemon, [1, 2, 3, 4, 5, 2]);
        let got = stage.got("orders");
        assert_eq!(got[5].payload["data"]["note"], "new");
        assert_ne!(got[5].id, got[1].id, "a consumer must not take it for a repeat");
    }
}

#[test]
fn a_delete_that_a_trigger_skips_is_a_failure_and_no_resend() {
    let stage = stage(QUEUE, &format!("{}degraded_after = \"200ms\"", MODES[0]));
    insert(&stage, 2);
    before_commit(&stage, "return null");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "commit_failing");
    shows(&stage, &daemon, "left 2 of them");
    expect(&stage, &mut daemon, [1, 2]);
}

#[test]
fn a_late_row_and_odd_keys_are_deleted_too() {
    let sql = r#"create table orders (id int not null, k text, u uuid default gen_random_uuid(),
                 primary key (k, u))"#;
    let keys = "delete_after_read = true\nbatch_size = 2\ncustom_query = \"SELECT * FROM $table\"";
    let mut stage = stage(sql, keys);
    restrict(&mut stage, "select, delete on orders");
    let mut session = stage.pg.session("postgres");
    session.sql("begin; insert into orders values (1, 'NULL')");
    stage.pg.sql(r#"insert into orders values (2, '"\'), (3, '{,}'), (4, '')"#);
    let mut daemon = stage.start();
    until(&stage, "select count(*) from orders", "0");
    session.sql("commit");
    until(&stage, "select count(*) from orders", "0");
    expect(&stage, &mut daemon, [2, 3, 4, 1]);
}

#[test]
fn a_held_row_stays_and_a_dropped_row_goes() {
    let routing = "tables = [\"orders\"]\ndelete_after_read = true\n[sources.shop.routing]\n\
                   topic_column = \"note\"\ndefault_stream = \"$stream\"\n\
                   default_topic = \"orders\"\n[sources.shop.routing.admission]\n\
                   mode = \"allowlist\"\n\
                   allowlist = [{ stream = \"$stream\", topic = \"orders\" }]\n";
    let mut stage = stage_with(QUEUE, routing);
    stage.pg.sql("insert into orders (note) values ('other'), ('orders')");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "destination_refused");
    until(&stage, LEFT, "1");
    daemon.stop();
    assert_eq!(stage.pg.value("select note from orders"), "other");
    stage.source += "on_admission_failure = \"drop\"";
    let _daemon = stage.start();
    until(&stage, LEFT, "0");
    assert!(ids(&stage.got("orders")) == [2] && stage.got("other").is_empty());
}

#[test]
fn a_trigger_finds_a_table_without_its_schema() {
    let stage = stage(&format!("{QUEUE}; create table archive (id bigint)"), MODES[0]);
    insert(&stage, 2);
    before_commit(&stage, "insert into archive values (old.id); return old");
    let _daemon = stage.start();
    until(&stage, "select count(*) from archive", "2");
}

#[test]
fn rows_that_share_a_key_stay_until_they_can_be_told_apart() {
    let sql = "create table orders (id int not null, note text, \
               done boolean not null default false); \
               insert into orders values (1, 'a'), (2, 'b'), (2, 'c')";
    for mode in MODES {
        let stage = stage(sql, &format!("{mode}primary_key_column = \"id\"\nbatch_size = 2"));
        let mut daemon = stage.start();
        shows(&stage, &daemon, "key_not_unique: several rows of public.orders");
        until(&stage, LEFT, "2");
        stage.pg.sql("update orders set id = 3 where note = 'c'");
        until(&stage, LEFT, "0");
        expect(&stage, &mut daemon, 1..=3);
    }
}

#[test]
fn a_row_that_a_trigger_rewrites_is_a_failure_and_no_resend() {
    let bodies = [
        "if tg_op = 'UPDATE' then return new; end if; \
         begin update orders set note = 'gone' where id = old.id; \
         exception when others then null; end; return null",
        "new.done = false; return new",
    ];
    for (mode, body) in MODES.into_iter().zip(bodies) {
        let stage = stage(QUEUE, mode);
        insert(&stage, 2);
        before_commit(&stage, body);
        let mut daemon = stage.start();
        daemon.says("a trigger or rule rewrote a row");
        stage.pg.sql("drop trigger t on orders");
        until(&stage, LEFT, "0");
        expect(&stage, &mut daemon, [1, 2]);
        let file = stage.home.config_file().display().to_string();
        let shown = || stage.home.run(&["state", "show", "--config", &file]).1;
        eventually(limit(), "the saved commit", || when(shown().contains("orders committed")));
    }
}

#[test]
fn a_routing_column_that_no_table_has_keeps_the_rows() {
    for query in ["", "custom_query = \"SELECT id, note AS x FROM $table\"\n"] {
        let keys = format!(
            "tables = [\"orders\"]\ndelete_after_read = true\n{query}[sources.shop.routing]\n\
             topic_column = \"kind\"\ndefault_stream = \"$stream\"\ndefault_topic = \"orders\"\n"
        );
        let mut stage = stage_with(QUEUE, &keys);
        insert(&stage, 1);
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "table_unreadable");
        daemon.says("no polled table has column");
        daemon.stop();
        assert_eq!(stage.pg.value(LEFT), "1");
        stage.source = stage.source.replace("kind", if query.is_empty() { "note" } else { "x" });
        stage.wait_for(&mut stage.start(), "n", 1);
    }
}

/// Routes by `note`. Only the topic `orders` exists, and no other may be created.
fn routed_by_note(mode: &str) -> Stage {
    let keys = format!(
        "tables = [\"orders\"]\nauto_create = false\n{mode}[sources.shop.routing]\n\
         topic_column = \"note\"\ndefault_stream = \"$stream\"\ndefault_topic = \"orders\"\n\
         [sources.shop.routing.circuit_breaker]\nfailure_threshold = 2\ncool_down = \"200ms\"\n"
    );
    let stage = stage_with(QUEUE, &keys);
    stage.pg.sql("create index on orders (id) where not done");
    stage.pair.down.create_durable_topic(&stage.topic("orders"), 1);
    stage
}

#[test]
fn a_failing_topic_holds_only_its_own_rows_also_across_a_kill() {
    for mode in MODES {
        let stage = routed_by_note(mode);
        let left = "select string_agg(id::text, ',' order by id) from orders where not done";
        let three = "insert into orders (note) values ('orders'), ('late'), ('orders')";
        stage.pg.sql("insert into orders (note) values ('late')");
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "circuit_open");
        stage.pg.sql(three);
        until(&stage, left, "1,3");
        daemon.kill();
        stage.pg.sql(three);
        let mut daemon = stage.start();
        until(&stage, left, "1,3,6");
        stage.reason(&mut daemon, "circuit_open");
        stage.pg.sql(three);
        until(&stage, left, "1,3,6,9");
        expect(&stage, &mut daemon, [2, 4, 5, 7, 8, 10]);

        stage.pair.down.create_durable_topic(&stage.topic("late"), 1);
        until(&stage, LEFT, "0");
        assert_eq!(ids(&stage.got("late")), [1, 3, 6, 9]);
        stage.reason(&mut daemon, "");
    }
}

#[test]
fn the_backlog_of_a_failing_topic_stays_in_the_table_and_out_of_the_buffers() {
    // More rows than a checkpoint can list.
    const BACKLOG: i64 = 40_000;
    let stage = routed_by_note(MODES[0]);
    stage.pg.sql(&format!(
        "insert into orders (note) select 'late' from generate_series(1, {BACKLOG}); \
         insert into orders (note) values ('orders')"
    ));
    let mut daemon = stage.start();
    until(&stage, LEFT, &BACKLOG.to_string());
    let buffered = |source: serde_json::Value| source["routed"]["pending"]["bytes"].as_u64();
    let before = buffered(stage.reason(&mut daemon, "circuit_open")).expect("a figure");
    stage.pg.sql("insert into orders (note) values ('late'), ('orders')");
    expect(&stage, &mut daemon, [BACKLOG + 1, BACKLOG + 3]);
    until(&stage, LEFT, &(BACKLOG + 1).to_string());
    eventually(limit(), "no more buffers", || when(buffered(stage.source(&daemon)?)? <= before));

    stage.pair.down.create_durable_topic(&stage.topic("late"), 1);
    until(&stage, LEFT, "0");
    assert!(ids(&stage.got("late")).into_iter().eq((1..=BACKLOG).chain([BACKLOG + 2])));
}

#[test]
fn a_delete_that_a_rule_a_policy_or_a_partition_skips_is_a_failure() {
    let skip = "create function skip() returns trigger language plpgsql \
                as 'begin return null; end'; \
                create trigger t before delete on part for each row execute function skip()";
    let table = "create table orders (id bigserial primary key, note text)";
    for sql in [
        format!("{table}; create rule r as on delete to orders do instead nothing"),
        format!(
            "{table}; alter table orders enable row level security; \
             create policy p on orders for select using (true)"
        ),
        format!(
            "{table} partition by range (id); create table part partition of orders default; {skip}"
        ),
    ] {
        let mut stage = stage(&sql, &format!("{}accept_risks = ['row_security']", MODES[0]));
        restrict(&mut stage, "select, delete on orders");
        insert(&stage, 2);
        stage.start().says("left 2 of them");
    }
}
