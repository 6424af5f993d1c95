//! What polling leaves alone: the application's locks, pooled sessions, SQL and privileges.

use serde_json::json;

use super::*;
use crate::support::{Pooler, Proxy};

#[test]
fn a_page_that_waits_for_the_destination_gives_up_its_lock_and_loses_no_row() {
    let mut stage = stage(ORDERS, "");
    stage.daemon = "shards = 1\nmax_buffered_bytes = \"32MiB\"".to_owned();
    let proxy = Proxy::start(&stage.address);
    stage.address = proxy.address().to_string();
    proxy.pause();
    stage
        .pg
        .sql("insert into orders (note) select repeat('x', 1 << 17) from generate_series(1, 600)");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "destination_unreachable");
    stage.pg.sql("set lock_timeout = '30s'; alter table orders add extra int");
    until(
        &stage,
        "select count(xact_start) from pg_stat_activity where application_name ~ '^tide'",
        "0",
    );
    assert!(daemon.most_memory() < 96 << 20, "{} bytes", daemon.most_memory());
    proxy.resume();
    expect(&stage, &mut daemon, 1..=600);
}

#[test]
fn a_pooler_admits_the_source_and_its_sessions_keep_their_settings() {
    let test = "a_pooler_admits_the_source_and_its_sessions_keep_their_settings";
    let sql = format!(
        "{ORDERS}; alter database postgres set default_transaction_isolation = 'serializable'"
    );
    let mut stage = stage(&sql, "delete_after_read = true");
    let Some(pooler) = Pooler::start(&stage.pg, test) else { return };
    stage.connection = pooler.url();
    let settings = || {
        let sql = "select current_setting('transaction_isolation'), name, setting \
                   from pg_settings where name <> 'application_name' order by name";
        stage.pg.sql_in(&pooler.url(), sql)
    };
    let before = settings();
    insert(&stage, 3);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=3);
    until(&stage, "select count(*) from orders", "0");
    assert_eq!(settings(), before);
    assert!(!stage.pg.log().contains("WARNING"), "{}", stage.pg.log());
}

#[test]
fn views_policies_and_triggers_run_as_for_the_role_and_values_keep_their_text() {
    let sql = "create schema app; create table app.rates as select 2 as r; \
        create function rate() returns int language sql stable as 'select r from rates'; \
        create table orders (id serial primary key, sent bool not null default false, \
         at timestamptz default '2024-01-01 20:00+00', marked_in text); \
        create view priced as select id, rate(), at::date as day, tstzrange(at, null) as since, \
         'app.rates'::regclass as source from orders; \
        alter table orders enable row level security; \
        create policy p on orders using (rate() > 0 and at::date = '2024-01-02'); \
        create function touch() returns trigger language plpgsql as \
         $$ begin new.marked_in = current_setting('TimeZone'); return new; end $$; \
        create trigger touch before update on orders for each row execute function touch(); \
        insert into orders default values; grant usage on schema app to public";
    let keys = format!("tables = [\"priced\"]\nprimary_key_column = \"id\"\n{BOUND}");
    let mut stage = stage_with(&format!("set check_function_bodies = off; {sql}"), &keys);
    restrict(&mut stage, "select, update on orders, priced, app.rates");
    stage.pg.sql("alter role reader set timezone = 'Asia/Tokyo'");
    let separator = if stage.connection.contains('?') { '&' } else { '?' };
    stage.connection += &format!("{separator}options=-c%20search_path%3Dapp");
    let mut daemon = stage.start();
    let since = "[\"2024-01-01 20:00:00+00\",)";
    assert_eq!(
        stage.wait_for(&mut daemon, "orders", 1)[0].payload["data"],
        json!({"id": 1, "rate": 2, "day": "2024-01-02", "since": since, "source": "app.rates"})
    );
    daemon.stop();
    let marking = "[\"orders\"]\nprocessed_column = 'sent'\naccept_risks = ['row_security']";
    stage.source = stage.source.replace("[\"priced\"]", marking);
    let mut daemon = stage.start();
    let got = stage.wait_for(&mut daemon, "orders", 2);
    assert_eq!(got[1].payload["data"]["at"], "2024-01-01T20:00:00Z");
    until(&stage, "select coalesce(marked_in, '-') from orders", "Asia/Tokyo");
}

#[test]
fn grants_on_the_sent_columns_suffice_and_a_missing_one_is_named() {
    let mut stage = stage(ORDERS, "exclude_columns.orders = ['note']");
    restrict(&mut stage, "select (id) on orders");
    insert(&stage, 1);
    let mut daemon = stage.start();
    shows(&stage, &daemon, r#"GRANT SELECT (\"updated_at\") ON"#);
    stage.pg.sql("grant select (updated_at) on orders to reader");
    expect(&stage, &mut daemon, [1]);
}

#[test]
fn a_session_that_the_server_ends_for_idling_is_replaced_without_an_error() {
    let mut stage = stage(ORDERS, "");
    stage.source = stage.source.replace("\"20ms\"", "\"1h\"");
    restrict(&mut stage, "select on orders");
    stage.pg.sql("alter role reader set idle_session_timeout = '200ms'");
    let mut daemon = stage.start();
    eventually(limit(), "a timeout", || when(stage.pg.log().contains("idle-session timeout")));
    insert(&stage, 1);
    expect(&stage, &mut daemon, [1]);
    assert!(daemon.lines().iter().all(|line| !line.contains("57P05")), "{:?}", daemon.lines());
}
