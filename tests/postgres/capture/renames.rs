//! Renamed tables: no row is lost without a report.

use super::servers::{BOUND, ORDERS, SLOT, ends_with, gap, insert};
use super::switches::row_ids;
use crate::support::stage::Stage;

const DECODERS: [&str; 2] = ["", "decoder = \"test_decoding\"\n"];
const REPLACE: &str = "alter table orders rename to old; \
                       create table orders (like old including all)";

fn publish() -> String {
    format!("alter publication {SLOT} add table orders")
}

#[test]
fn rows_under_both_names_of_a_table_go_where_its_new_name_says() {
    let source = "tables = [\"public.orders\"]\n[sources.shop.routing.by_table]\n\
                  \"public.orders\" = { stream = \"$stream\", topic = \"all\" }\n";
    for decoder in DECODERS {
        let mut stage = Stage::new(ORDERS, &format!("{decoder}{source}"));
        stage.streaming().stop();
        insert(&stage.pg, 1..=1);
        stage.pg.sql("alter table orders rename to sales; insert into sales values (2)");
        stage.source = stage.source.replace("public.orders", "public.sales");
        let mut daemon = stage.streaming();
        stage.wait_confirmed_of(&mut daemon, "shop");
        let got = stage.got("all");
        assert_eq!(row_ids(&got), [1, 2], "{decoder}");
        assert_eq!([0, 1].map(|n| got[n].text("table")), ["public.orders", "public.sales"]);
        daemon.stop();
    }
}

#[test]
fn rows_under_a_name_that_a_table_had_for_a_while_arrive() {
    let stage = Stage::new(ORDERS, BOUND);
    stage.streaming().stop();
    stage.pg.sql(
        "alter table orders rename to aside; insert into aside values (1); \
         alter table aside rename to orders; insert into orders values (2)",
    );
    let mut daemon = stage.streaming();
    stage.wait_confirmed_of(&mut daemon, "shop");
    assert_eq!(row_ids(&stage.got("orders")), [1, 2]);
    daemon.stop();
}

#[test]
fn a_table_that_was_replaced_meanwhile_is_left_out_only_by_the_operators_word() {
    for (decoder, publish) in DECODERS.into_iter().zip([publish(), String::new()]) {
        let stage = Stage::new(ORDERS, &format!("{decoder}{BOUND}"));
        stage.streaming().stop();
        stage.pg.sql(&format!(
            "begin; insert into orders values (1); {REPLACE}; {publish}; \
             insert into old values (2); commit; insert into orders values (3)"
        ));
        for _ in 0..2 {
            let mut daemon = stage.start();
            ends_with(&stage, &mut daemon, "table_renamed", &["public.orders ", "public.old"]);
            daemon.stop();
        }
        let mut check = std::process::Command::new(env!("CARGO_BIN_EXE_tidegate"));
        let said = check.args(["check", "--config"]).arg(stage.home.config_file()).output();
        let said = String::from_utf8(said.expect("the program").stdout).expect("text");
        assert!(said.contains("finding: sources.shop: table_renamed"), "{said}");
        let mut daemon = stage.start_accepting();
        assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 2)), [1, 3], "{decoder}");
        stage.wait_confirmed_of(&mut daemon, "shop");
        daemon.stop();
        stage.pg.sql("insert into old values (4); insert into orders values (5)");
        let mut daemon = stage.streaming();
        assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 3)), [1, 3, 5], "for good");
        stage.running(&mut daemon, "shop");
        assert!(gap(&daemon)["why"].as_str().is_some_and(|why| why.contains("public.orders")));
        daemon.stop();
    }
}

#[test]
fn a_table_that_only_the_stream_has_told_of_is_remembered_too() {
    let stage = Stage::new(ORDERS, BOUND);
    let mut daemon = stage.streaming();
    stage.pg.sql(&format!("begin; drop table orders; {ORDERS}; {}; commit", publish()));
    insert(&stage.pg, 1..=1);
    stage.wait_confirmed_of(&mut daemon, "shop");
    daemon.stop();
    stage.pg.sql(&format!("{REPLACE}; {}; insert into old values (2)", publish()));
    let mut daemon = stage.start();
    ends_with(&stage, &mut daemon, "table_renamed", &["public.old"]);
    daemon.stop();
}

#[test]
fn lines_that_were_passed_over_under_a_new_name_are_a_gap() {
    let stage = Stage::new(ORDERS, &format!("{}{BOUND}", DECODERS[1]));
    let mut daemon = stage.streaming();
    insert(&stage.pg, 1..=1);
    stage.wait_for(&mut daemon, "orders", 1);
    stage.pg.sql("begin; alter table orders rename to old; insert into old values (2); commit");
    stage.reason(&mut daemon, "table_renamed");
    assert!(gap(&daemon)["why"].as_str().is_some_and(|why| why.contains("public.old")));
    daemon.stop();
}

/// Has stopped for a row of `old`, which was `orders`; `other` is captured too.
fn disputed(decoder: &str) -> Stage {
    let source = BOUND.replace('[', "[\"public.other\", ");
    let tables = format!("{ORDERS}; create table other (like orders including all)");
    let stage = Stage::new(&tables, &format!("{decoder}{source}"));
    stage.streaming().stop();
    let publish = if decoder.is_empty() { publish() } else { String::new() };
    stage.pg.sql(&format!("{REPLACE}; {publish}; insert into old values (1)"));
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "table_renamed");
    daemon.stop();
    stage
}

#[test]
fn held_rows_are_never_let_go_without_a_gap_record() {
    let mut unlisted = disputed(DECODERS[0]);
    unlisted.source = unlisted.source.replace(", \"public.orders\"", "");
    let back = disputed(DECODERS[1]);
    back.pg.sql("drop table orders; alter table old rename to orders");
    for stage in [unlisted, back] {
        let mut daemon = stage.streaming();
        stage.running(&mut daemon, "shop");
        gap(&daemon);
        daemon.stop();
    }
    let dropped = disputed(DECODERS[1]);
    dropped.pg.sql("drop table old");
    ends_with(&dropped, &mut dropped.start(), "table_renamed", &["dropped"]);
}

#[test]
fn a_routing_column_is_missed_under_the_new_name_too() {
    let source = "tables = [\"public.orders\"]\n\
                  accept_risks = ['routing_identity']\n\
                  [sources.shop.routing]\ntopic_column = \"note\"\n\
                  on_row_moved = 'update_only'\n\
                  default_topic = \"unknown\"\ndefault_stream = \"$stream\"\n";
    let mut stage = Stage::new(ORDERS, source);
    let mut daemon = stage.streaming();
    insert(&stage.pg, 1..=1);
    stage.wait_confirmed_of(&mut daemon, "shop");
    daemon.stop();
    stage
        .pg
        .sql("alter table orders rename to u; alter table u drop note; insert into u values (2)");
    stage.source = stage.source.replace("public.orders", "public.u");
    ends_with(&stage, &mut stage.start(), "routing_column_missing", &["note"]);
}

#[test]
fn a_table_that_is_partitioned_all_at_once_stops_the_capture() {
    let started = DECODERS.map(|decoder| {
        let stage = Stage::new(ORDERS, &format!("{decoder}{BOUND}"));
        (stage.streaming(), stage)
    });
    for (_, stage) in &started {
        stage.pg.sql(&format!("drop table orders; {ORDERS} partition by range (id)"));
    }
    for (mut daemon, stage) in started {
        stage.reason(&mut daemon, "partition_root");
        daemon.stop();
    }
}

#[test]
fn the_last_rows_of_a_table_that_is_gone_arrive() {
    let ends = [
        ("drop table orders", ""),
        ("alter table orders rename to old; insert into old values (3)", "table_renamed"),
    ];
    for (end, reason) in ends {
        let stage = Stage::new(ORDERS, BOUND);
        stage.streaming().stop();
        insert(&stage.pg, 1..=2);
        stage.pg.sql(end);
        let mut daemon = stage.streaming();
        stage.wait_for(&mut daemon, "orders", 2);
        stage.reason(&mut daemon, reason);
        assert!(daemon.lines().iter().any(|line| line.contains("table_missing")));
        daemon.stop();
        assert_eq!(row_ids(&stage.got("orders")), [1, 2]);
    }
}

#[test]
fn another_publication_is_refused_while_rows_may_come_again() {
    let mut stage =
        Stage::new(&format!("{ORDERS}; create publication other for table orders"), BOUND);
    let other = format!("publication = \"other\"\n{BOUND}");
    // Nothing can come again unless the log has grown beyond the saved position.
    stage.streaming().kill();
    insert(&stage.pg, 1..=2);
    stage.source.clone_from(&other);
    let file = stage.home.config_file();
    std::fs::write(&file, stage.config()).expect("a configuration file");
    let (code, said, _) = stage.home.run(&["check", "--config", &file.to_string_lossy()]);
    assert!(code == 1 && said.contains("publication_changed"), "{said}");
    // The orderly stop of a refused source must not end the doubt.
    for _ in 0..2 {
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "publication_changed");
        daemon.stop();
    }
    stage.source = BOUND.to_owned();
    let mut daemon = stage.streaming();
    insert(&stage.pg, 3..=4);
    stage.wait_confirmed(&mut daemon);
    daemon.stop();
    stage.source = other;
    stage.streaming().kill();
    insert(&stage.pg, 5..=6);
    stage.source =
        format!("publication = {SLOT:?}\naccept_risks = ['publication_changed']\n{BOUND}");
    let daemon = stage.streaming();
    assert!(daemon.lines().iter().any(|line| line.contains("publication_changed")));
    daemon.stop();
}

#[test]
fn a_name_under_which_no_table_is_owed_any_more_has_to_exist() {
    let mut stage = Stage::new(ORDERS, BOUND);
    let source = stage.source.clone();
    stage.streaming().stop();
    stage.pg.sql("alter table orders rename to sales; insert into sales values (1)");
    let stops = |stage: &Stage, mut daemon, reason| {
        stage.reason(&mut daemon, reason);
        daemon.stop();
    };
    stops(&stage, stage.start(), "table_renamed");
    stops(&stage, stage.start_accepting(), "table_missing");
    stage.source = source.replace("public.orders", "public.sales");
    stage.streaming().stop();
    stage.source = source;
    stops(&stage, stage.start(), "table_missing");
}

#[test]
fn a_table_that_leaves_its_name_and_the_publication_stops_the_capture() {
    let stage = Stage::new(ORDERS, BOUND);
    stage.streaming().stop();
    stage.pg.sql(&format!(
        "alter publication {SLOT} drop table orders; alter table orders rename to old"
    ));
    ends_with(&stage, &mut stage.start(), "table_not_published", &["old"]);
}

#[test]
fn one_that_was_replaced_and_left_the_publication_does_not_when_its_heir_is_dropped() {
    let stage = Stage::new(ORDERS, BOUND);
    stage.streaming().stop();
    stage.pg.sql(&format!("{REPLACE}; alter publication {SLOT} set table orders"));
    stage.streaming().stop();
    stage.pg.sql("insert into orders values (1); drop table orders");
    let mut daemon = stage.streaming();
    stage.wait_confirmed_of(&mut daemon, "shop");
    stage.running(&mut daemon, "shop");
    assert_eq!(row_ids(&stage.got("orders")), [1]);
    daemon.stop();
}
