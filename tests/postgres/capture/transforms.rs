//! Transforms on the rows of a capture.

use crate::support::stage::Stage;

const EVENTS: &str =
    "create table events (id bigint primary key, kind text, card text, amount numeric)";

/// The output of `route explain` for a row.
fn explain(stage: &Stage, row: &str) -> String {
    let config = stage.home.config_file().display().to_string();
    let command = ["route", "explain", "--config", &config, "--source", "shop"];
    let (code, out, err) =
        stage.home.run(&[&command[..], &["--table", "events", "--row", row]].concat());
    assert_eq!(code, 0, "{err}");
    out
}

#[test]
fn a_field_of_the_envelope_routes_a_row_and_the_edits_keep_its_digits_and_headers() {
    let source = r#"
tables = ["public.events"]
accept_risks = ['routing_identity', 'unrouted_delete']
routing.on_row_moved = "update_only"
[sources.shop.transforms.route]
topic_field = "data.kind"
default_stream = "$stream"
default_topic = "rest"
mapping = { paid = "payments" }
[sources.shop.transforms.unwrap_envelope]
field = "data"
[sources.shop.transforms.delete_fields]
fields = ["kind", "card"]
"#;
    let stage = Stage::new(EVENTS, source);
    let mut daemon = stage.streaming();
    let amount = "12345678901234567890.123456789012345678900";
    stage.pg.sql(&format!(
        "insert into events values (1, 'paid', '4111', {amount}), (2, 'seen', '4111', 0), \
         (3, null, '4111', 0)"
    ));
    let paid = &stage.wait_for(&mut daemon, "payments", 1)[0];
    let payload = format!(r#"{{"id":1,"amount":{amount}}}"#);
    assert_eq!(String::from_utf8_lossy(&paid.raw), payload);
    assert_eq!((paid.text("op"), paid.text("table")), ("I", "public.events"));
    let rest = stage.wait_for(&mut daemon, "rest", 2);
    assert!(rest.iter().map(|got| got.payload["id"].clone()).eq([2, 3]), "{rest:?}");
    stage.wait_confirmed(&mut daemon);

    let out = explain(&stage, &format!(r#"{{"id":1,"kind":"paid","card":"1","amount":{amount}}}"#));
    assert!(out.contains("/payments\n") && out.contains(&format!(" {payload}\n")), "{out}");
    daemon.stop();
}

#[test]
fn field_transforms_keep_the_destination_that_a_column_names() {
    let source = r#"
tables = ["public.events"]
envelope = "flat"
accept_risks = ['routing_identity']
[sources.shop.routing]
topic_column = "kind"
on_row_moved = "update_only"
default_stream = "$stream"
default_topic = "rest"
strip_routing_columns = true
[sources.shop.transforms.update_fields]
fields = [{ key = "card", value.static = "hidden", condition = "key_exists" }]
"#;
    let stage = Stage::new(EVENTS, source);
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into events values (1, 'paid', '4111', 1.50)");
    let payload = r#"{"id":1,"card":"hidden","amount":1.50}"#;
    assert_eq!(stage.wait_for(&mut daemon, "paid", 1)[0].raw, payload.as_bytes());
    let out = explain(&stage, r#"{"id":1,"kind":"paid","card":"4111","amount":1.50}"#);
    assert!(out.contains("/paid\n") && out.contains(payload), "{out}");
    daemon.stop();
}
