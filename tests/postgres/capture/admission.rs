//! The admission of destinations, and the handling of refused rows.

use std::time::Duration;

use super::switches::row_ids;
use crate::support::stage::{Stage, limit};
use crate::support::{Daemon, Postgres, eventually, soak, throughout, when};

const EVENTS: &str = "create table events (id bigint primary key, kind text)";
const PLAIN: &str = "tables = [\"public.events\"]\nstream = \"$stream\"\ntopic = \"all\"";

/// A source that routes by `kind`, with these lines in its admission.
fn source(key: &str, admission: &str) -> String {
    format!(
        "tables = [\"public.events\"]\n\
         accept_risks = ['routing_identity']\n\
         [sources.{key}.routing]\ntopic_column = \"kind\"\n\
         on_row_moved = 'update_only'\n\
         default_topic = \"unknown\"\ndefault_stream = \"$stream\"\n\
         [sources.{key}.routing.admission]\n{admission}\n"
    )
}

#[track_caller]
fn arrived(stage: &Stage, daemon: &mut Daemon, key: &str, topic: &str, ids: &[i64]) {
    let got = eventually(limit(), &format!("{ids:?} in {topic} of {key}"), || {
        daemon.assert_running();
        let got = row_ids(&stage.got_of(key, topic));
        (got.len() >= ids.len()).then_some(got)
    });
    assert_eq!(got, ids, "{topic} of {key}");
}

/// What becomes of rows that are not admitted.
const DROP: &str = "on_admission_failure = \"drop\"\n";
const LETTERS: &str = "on_admission_failure = \"dead_letter\"\n\
                       dead_letter = { stream = \"$stream\", topic = \"dead\" }\n";
const BARE_LETTERS: &str = "accept_risks = ['letter_without_payload']\n";

#[test]
fn a_full_table_of_destinations_holds_in_every_mode_unless_the_policy_makes_dead_letters() {
    let mut stage = Stage::new(EVENTS, PLAIN);
    let modes = [
        ("open", ""),
        ("allow", "mode = \"allowlist\"\nallowlist = [{ stream = \"$stream\", topic = \"*\" }]\n"),
        ("deny", "mode = \"denylist\"\ndenylist = [{ stream = \"x\", topic = \"*\" }]\n"),
    ];
    for (mode, lines) in modes {
        // The dead-letter topic takes a place, and the unused default destination does not.
        for (policy, more, most) in [("hold", "", 1), ("drop", DROP, 1), ("letters", LETTERS, 2)] {
            let key = format!("{mode}-{policy}");
            let admission = format!("{lines}{more}max_destinations = {most}");
            stage.add_source(&key, &source(&key, &admission));
        }
    }
    let mut daemon = stage.all_streaming(10);
    let before = stage.insert_lsn();
    stage.pg.sql("insert into events values (1, 'a'); insert into events values (2, 'b')");
    stage.pg.sql("insert into events values (3, 'a'), (4, 'b'), (5, 'c'), (6, null), (7, 'a')");
    for (mode, _) in modes {
        for policy in ["hold", "drop", "letters"] {
            let key = format!("{mode}-{policy}");
            arrived(&stage, &mut daemon, &key, "a", &[1, 3, 7]);
            arrived(&stage, &mut daemon, &key, "unknown", &[6]);
            for refused in ["b", "c"] {
                assert_eq!(stage.got_of(&key, refused), [], "{key}");
            }
        }
        let hold = format!("{mode}-hold");
        let drop = format!("{mode}-drop");
        let letters = format!("{mode}-letters");
        arrived(&stage, &mut daemon, &letters, "dead", &[2, 4, 5]);
        for (letter, meant) in stage.got_of(&letters, "dead").iter().zip(["b", "b", "c"]) {
            assert_eq!(letter.text("tidegate_reason"), "cap");
            assert_eq!(letter.text("tidegate_topic"), meant);
            assert_eq!(letter.text("tidegate_stream"), stage.stream_of(&letters));
            assert_eq!(letter.text("table"), "public.events");
        }
        stage.wait_confirmed_of(&mut daemon, &letters);
        stage.running(&mut daemon, &letters);
        for key in [&hold, &drop, &letters] {
            stage.rejected(&mut daemon, key, "cap", 3);
        }
        for key in [&hold, &drop] {
            stage.degraded(&mut daemon, key, &["destination_refused", "cap", "/b"]);
            assert!(stage.confirmed_of(key) < stage.insert_lsn(), "{key}");
        }
    }
    // What is held is not confirmed, however much log is written.
    stage.pg.sql("select pg_switch_wal()");
    let waits = |key: &str| stage.confirmed_of(key) <= stage_after_first(&stage, before);
    throughout(Duration::from_millis(500), "the slots wait", || {
        ["open-hold", "allow-hold", "deny-hold"].into_iter().all(waits)
    });
    daemon.stop();
}

#[test]
fn an_established_topic_keeps_its_place_after_a_crash_in_a_flood() {
    let mut stage = Stage::new(EVENTS, PLAIN);
    stage.add_source("typed", &source("typed", "max_destinations = 2"));
    let mut daemon = stage.all_streaming(2);
    stage.pg.sql("insert into events values (1, 'orders')");
    arrived(&stage, &mut daemon, "typed", "orders", &[1]);
    stage.wait_confirmed_of(&mut daemon, "typed");
    stage.pg.sql("insert into events select n, 'retry.' || n from generate_series(2, 9) n");
    stage.degraded(&mut daemon, "typed", &["/retry.3", "names that wait for one: 7"]);
    daemon.kill();
    stage.pg.sql("insert into events values (10, 'orders')");
    let mut daemon = stage.start();
    arrived(&stage, &mut daemon, "typed", "orders", &[1, 10]);
    daemon.stop();
}

#[test]
fn check_refuses_an_integer_column_that_names_streams() {
    let sql = "create domain tenant as int; \
               create table events (id bigint primary key, tenant_id tenant, kind text)";
    let mut stage = Stage::new(sql, PLAIN);
    let by_tenant = "stream_column = \"tenant_id\"\ntopic_column";
    stage.add_source("typed", &source("typed", "").replace("topic_column", by_tenant));
    stage.add_source("text", &source("text", ""));
    let file = stage.home.config_file();
    std::fs::write(&file, stage.config()).unwrap();
    let (code, out, err) = stage.home.run(&["check", "--config", file.to_str().unwrap()]);
    let rule = "`stream = \"tenant-{column.tenant_id}\"` and `topic = \"{column.kind}\"` in \
                [[sources.typed.routing.rules]]";
    let said = out + &err;
    assert!(code != 0 && said.contains(rule), "{said}");
    assert_eq!(said.matches(": numeric_name").count(), 1, "{said}");
}

/// Row 1 was committed behind `before` and may be confirmed; row 2 is held.
fn stage_after_first(stage: &Stage, before: u64) -> u64 {
    let second = stage.got_of("open-letters", "dead");
    let lsn = second.iter().find(|letter| letter.payload["data"]["id"] == 2).expect("row 2");
    let commit = lsn.text("lsn").parse::<tidegate::pg_wire::Lsn>().expect("an LSN").0;
    assert!(before < commit);
    commit
}

#[test]
fn lists_drop_or_hold_or_redirect_what_they_refuse_and_the_rest_goes() {
    let mut stage = Stage::new(EVENTS, PLAIN);
    let lists = [
        (
            "allow",
            "unknown",
            "mode = \"allowlist\"\nallowlist = [{ stream = \"$stream\", topic = \"good\" }, \
             { stream = \"$stream\", topic = \"unknown\" }]\n",
        ),
        (
            "deny",
            "denylist",
            "mode = \"denylist\"\ndenylist = [{ stream = \"$stream\", topic = \"bad\" }]\n",
        ),
    ];
    for (list, _, lines) in lists {
        for (policy, more) in
            [("usual", ""), ("error", "on_admission_failure = \"error\"\n"), ("drop", DROP)]
        {
            let key = format!("{list}-{policy}");
            stage.add_source(&key, &source(&key, &format!("{lines}{more}")));
        }
        let key = format!("{list}-letters");
        stage.add_source(&key, &source(&key, &format!("{lines}{LETTERS}")));
    }
    let mut daemon = stage.all_streaming(9);
    stage.pg.sql("insert into events values (1, 'good'), (2, 'bad'), (3, 'good'), (4, null)");
    stage.pg.sql("insert into events values (5, 'bad')");
    stage.pg.sql("insert into events values (6, 'good')");
    for (list, reason, _) in lists {
        for policy in ["usual", "error", "drop", "letters"] {
            let key = format!("{list}-{policy}");
            arrived(&stage, &mut daemon, &key, "good", &[1, 3, 6]);
            arrived(&stage, &mut daemon, &key, "unknown", &[4]);
            assert_eq!(stage.got_of(&key, "bad"), [], "{key}");
            match policy {
                "drop" | "letters" => {
                    stage.wait_confirmed_of(&mut daemon, &key);
                    stage.running(&mut daemon, &key);
                    stage.rejected(&mut daemon, &key, reason, 2);
                }
                _ => {
                    stage.degraded(&mut daemon, &key, &["destination_refused", reason, "/bad"]);
                }
            }
        }
        let letters = format!("{list}-letters");
        arrived(&stage, &mut daemon, &letters, "dead", &[2, 5]);
        for letter in stage.got_of(&letters, "dead") {
            assert_eq!(letter.text("tidegate_reason"), reason);
            assert_eq!(letter.text("tidegate_topic"), "bad");
        }
    }
    // The operator admits it: what was held is the first to go.
    let refused = "{ stream = \"$stream\", topic = \"bad\" }";
    daemon.stop();
    let key = "allow-error";
    let refused = refused.replace("$stream", &stage.stream_of(key));
    let own = format!("[sources.{key}]");
    let at = stage.source.find(&own).expect("the source");
    let (head, tail) = stage.source.split_at(at);
    let listed = tail.replacen("allowlist = [", &format!("allowlist = [{refused}, "), 1);
    stage.source = format!("{head}{listed}");
    let mut daemon = stage.all_streaming(9);
    arrived(&stage, &mut daemon, key, "bad", &[2, 5]);
    stage.wait_confirmed_of(&mut daemon, key);
    stage.running(&mut daemon, key);
    daemon.stop();
}

#[test]
fn a_message_that_fits_no_frame_is_refused_before_it_is_sent() {
    let text = "create table events (id bigint primary key, kind text, body text)";
    let mut stage = Stage::new(text, PLAIN);
    let bound = "tables = [\"public.events\"]\nstream = \"$stream\"\ntopic = \"events\"\n";
    // A debug build takes its time over each of them.
    let policies = [("letters", LETTERS), ("drop", DROP), ("hold", "")];
    let policies = if soak() { &policies[..] } else { &policies[..1] };
    for (key, policy) in policies {
        let admission = format!("[sources.{key}.routing.admission]\n{policy}");
        stage.add_source(key, &format!("{BARE_LETTERS}{bound}{admission}"));
    }
    // The stage's own source captures another table.
    stage.pg.sql("create table other (id bigint primary key)");
    stage.source = stage.source.replacen("public.events", "public.other", 1);
    let mut daemon = stage.all_streaming(1 + policies.len());
    // Each of these characters is six in JSON.
    stage.pg.sql(
        "insert into events values (1, '', ''), (2, '', repeat(E'\\x01', 11500000)), (3, '', '')",
    );
    for (key, policy) in policies {
        if policy.is_empty() {
            arrived(&stage, &mut daemon, key, "events", &[1]);
            stage.degraded(&mut daemon, key, &["destination_refused", "too_large", "/events"]);
            let ids = row_ids(&stage.got_of(key, "events"));
            assert_eq!(ids, [1], "what follows waits behind it");
        } else {
            arrived(&stage, &mut daemon, key, "events", &[1, 3]);
            stage.wait_confirmed_of(&mut daemon, key);
        }
    }
    let letters = stage.got_of("letters", "dead");
    assert_eq!(letters.len(), 1);
    assert_eq!(letters[0].text("tidegate_reason"), "too_large");
    assert_eq!(letters[0].text("tidegate_topic"), "events");
    assert_eq!((&*letters[0].raw, letters[0].text("op")), (&br#"{"id":2}"#[..], "I"));
    let size: usize = letters[0].text("tidegate_size").parse().expect("bytes");
    assert!((64 << 20..70_000_000).contains(&size), "{size}");
    daemon.stop();
}

#[test]
fn a_change_too_large_to_be_read_is_filtered_or_refused_like_any_row() {
    let tables = "create table events (id bigint primary key, kind text, body text); \
                  create table other (body text); create publication everything for all tables";
    let pg = Postgres::start_with(&[("logical_decoding_work_mem", "64kB")]);
    let mut stage = Stage::on(pg, tables, &source("shop", DROP));
    let ways = [
        ("whole", "publication = \"everything\""),
        ("pieces", "publication = \"everything\"\nstreaming = \"on\""),
        ("lines", "decoder = \"test_decoding\""),
    ];
    for (key, way) in ways {
        let risks = "'routing_identity', 'letter_without_payload'";
        let keys = source(key, LETTERS).replace("'routing_identity'", risks);
        stage.add_source(key, &format!("{way}\n{keys}"));
    }
    let mut daemon = stage.all_streaming(1 + ways.len());
    stage.pg.sql(
        "begin; insert into events values (1, 'a', ''); \
         insert into other values (repeat('x', 68000000)); \
         savepoint s; insert into events select 9, 'a', body from other; rollback to s; \
         insert into events select 2, 'a', body from other; \
         insert into events values (3, 'a', ''); commit",
    );
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "a", 2)), [1, 3]);
    for (key, _) in ways {
        arrived(&stage, &mut daemon, key, "a", &[1, 3]);
        stage.wait_confirmed_of(&mut daemon, key);
        let letters = stage.got_of(key, "dead");
        let said =
            letters.iter().map(|got| ["tidegate_reason", "table", "op"].map(|h| got.text(h)));
        assert_eq!(said.collect::<Vec<_>>(), [["too_large", "public.events", "I"]], "{key}");
    }
    daemon.stop();
}

#[test]
fn a_row_without_a_destination_is_dropped_or_kept_and_the_metrics_count_it() {
    let policy = |key: &str, action: &str| {
        format!(
            "tables = [\"public.a\", \"public.no\", \"public.stray\"]\n\
             [sources.{key}.routing.by_table]\n\
             \"public.a\" = {{ stream = \"$stream\", topic = \"a\" }}\n\
             \"public.no\" = {{ stream = \"$stream\", topic = \"no\" }}\n\
             # \"public.stray\" = {{ stream = \"$stream\", topic = \"unknown\" }}\n\
             [sources.{key}.routing.admission]\non_missing_destination = \"{action}\"\n"
        )
    };
    let tables = ["a", "no", "stray"].map(|t| format!("create table {t} (id int primary key);"));
    let mut stage = Stage::new(&tables.concat(), &policy("shop", "error"));
    let denied = "mode = \"denylist\"\ndenylist = [{ stream = \"*\", topic = \"no\" }]\n\
                  on_admission_failure = \"drop\"\n";
    stage.add_source("drop", &(policy("drop", "drop") + denied));
    let mut daemon = stage.all_streaming(2);
    stage.pg.sql("insert into a values (1); insert into stray values (2)");
    let held = stage.wal_end();
    stage.pg.sql("insert into a values (3); insert into no values (4)");
    stage.wait_confirmed_of(&mut daemon, "drop");
    assert_eq!(row_ids(&stage.got_of("drop", "a")), [1, 3]);
    stage.running(&mut daemon, "drop");
    stage.degraded(&mut daemon, "shop", &["no_destination"]);
    for sample in [
        r#"messages_routed_total{connector_key="drop"} 2"#,
        r#"destinations_active{connector_key="drop"} 1"#,
        r#"destinations_rejected_total{connector_key="drop",reason="denylist"} 1"#,
        r#"routing_unmatched_total{connector_key="drop",action="drop"} 1"#,
        r#"routing_unmatched_total{connector_key="shop",action="error"} 1"#,
        r#"destination_create_latency_seconds_count{connector_key="drop"} 1"#,
        r#"destination_circuit_open{connector_key="drop"} 0"#,
    ] {
        eventually(limit(), sample, || {
            let (_, body) = daemon.get("/metrics").ok()?;
            when(body.contains(&format!("\niggy_connector_{sample}\n")))
        });
    }
    let (_, body) = daemon.get("/metrics").expect("an answer");
    assert!(body.contains("\ntidegate_source_status{") && !body.contains(&stage.stream), "{body}");
    daemon.stop();
    assert!(stage.confirmed() < held, "what is kept is not confirmed");
    assert_eq!(stage.got("unknown"), []);
    // With a place to go, what was kept arrives and what was dropped does not.
    stage.source = stage.source.replace("# ", "");
    let mut daemon = stage.all_streaming(2);
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "unknown", 1)), [2]);
    daemon.stop();
    assert_eq!(stage.got_of("drop", "unknown"), []);
}
