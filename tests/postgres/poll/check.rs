//! What `tidegate check` says about polled tables.

use super::*;

/// The exit code and the output.
pub(super) fn check(stage: &Stage) -> (i32, String) {
    let file = stage.home.config_file();
    std::fs::write(&file, stage.config()).expect("a configuration file");
    let (code, out, errors) = stage.home.run(&["check", "--config", &file.to_string_lossy()]);
    (code, out + &errors)
}

#[test]
fn check_names_the_guarantee_of_each_table() {
    let sql = format!(
        "{ORDERS}; create table identity (id int generated always as identity primary key); \
         create table cached (id int generated always as identity (cache 20) primary key); \
         create table pooled (id int generated always as identity (increment 50) primary key); \
         create table copy (id serial primary key); \
         insert into pg_subscription_rel values (1, 'copy'::regclass, 'r'); \
         create table own (id int, k int primary key); insert into own values (null, 1)"
    );
    let tables = ["orders", "identity", "cached", "pooled", "copy", "own"];
    let accepted = "accept_risks = ['nullable_tracking_column', 'unordered_sequence']";
    let keys = format!("tables = {tables:?}\n{BOUND}{accepted}");
    let (code, said) = check(&stage_with(&sql, &keys));
    assert_eq!(code, 0, "{said}");
    for words in [
        "public.orders: a row that commits late is delivered",
        "public.identity: a row that commits late is delivered, if writers take \"id\" from its",
        "public.pooled: a row that commits late is awaited for look_back",
        "public.copy: a row that commits late is awaited for look_back",
        "public.cached: a row that commits late is awaited for look_back",
        "public.own: a row that commits late is awaited for look_back",
        "no index of public.own",
        "rows of public.own with NULL",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
}

#[test]
fn check_fails_for_what_keeps_a_table_from_being_read() {
    let mut stage = stage(
        &format!(
            "{ORDERS}; create table keyless (id int); \
        create table random (id uuid primary key default gen_random_uuid())"
        ),
        "",
    );
    restrict(&mut stage, "select on orders, keyless, random");
    let source = stage.source.clone();
    for (source, words) in [
        (source.replace("[\"orders\"]", "[\"absent\"]"), "table_missing"),
        (source.replace("[\"orders\"]", "[\"keyless\"]"), "no_primary_key"),
        (source.replace("[\"orders\"]", "[\"random\"]"), "is a random UUID"),
        (format!("{source}tracking_column = \"ID\""), "column_missing"),
        (format!("{source}delete_after_read = true"), "GRANT DELETE"),
        (format!("{source}processed_column = \"note\""), "boolean"),
        (format!("{source}initial_offset = \"soon\""), "invalid input syntax"),
        (format!("{source}custom_query = \"SELECT note FROM $table\""), "t.id does not exist"),
    ] {
        stage.source = source;
        let (code, said) = check(&stage);
        assert!(code != 0 && said.contains(words), "{words}: {said}");
    }
}

#[test]
fn explain_and_routing_tests_see_the_payload_that_the_daemon_routes() {
    let keys = r#"tables = ["orders"]
        transforms.route.topic_field = "operation_type"
        transforms.route.default_stream = "$stream"
        transforms.route.default_topic = "other"
        transforms.route.mapping = { SELECT = "orders" }
        tests = [{ table = "orders", row = '{"id": 1}', expect = { topic = "orders" } },
                 { table = "absent", row = '{"id": 1}', expect = { topic = "orders" } }]"#;
    let stage = stage_with(ORDERS, keys);
    let (code, said) = check(&stage);
    assert!(code != 0 && said.contains("tests[1]") && !said.contains("tests[0]"), "{said}");
    let file = stage.home.config_file().display().to_string();
    let row = ["--source", "shop", "--table", "orders", "--row", "{}"];
    let (_, said, _) =
        stage.home.run(&[&["route", "explain", "--config", &file], &row[..]].concat());
    assert!(said.contains(&format!("destination: {}/orders", stage.stream)), "{said}");
    insert(&stage, 1);
    expect(&stage, &mut stage.start(), [1]);
}

/// A check that waited for each answer would send at least one piece for each table.
#[test]
fn check_takes_no_round_trip_for_each_table() {
    let tables = Vec::from_iter((0..100).map(|number| format!("t{number}")));
    let sql: String =
        tables.iter().map(|it| format!("create table {it} (id serial primary key);")).collect();
    let mut stage = stage_with(&sql, "");
    let proxy = crate::support::Proxy::start(&stage.pg.address());
    // A busy server answers slowly, and the queries that follow its answers must still coalesce.
    proxy.delay(std::time::Duration::from_millis(100));
    stage.connection = stage.pg.url().replace(&stage.pg.address(), &proxy.address().to_string());
    for (kind, keys) in [("postgres_poll", ""), ("postgres_cdc", "snapshot = 'initial'")] {
        stage.kind = kind;
        stage.source = format!("tables = {tables:?}\n{BOUND}{keys}");
        let before = proxy.pieces_sent();
        let (code, said) = check(&stage);
        let pieces = proxy.pieces_sent() - before;
        assert!(code == 0 && (1..100).contains(&pieces), "{kind}: {pieces} pieces: {said}");
    }
}
