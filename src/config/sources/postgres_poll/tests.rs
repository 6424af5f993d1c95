//! Tests the keys of a `postgres_poll` source, and the rewriting of its `custom_query`.

use super::*;
use crate::config::{Config, OnAdmissionFailure, SystemSecrets};

fn parse(keys: &str) -> Result<(Arc<DeliveryPlan>, Arc<PollPlan>), String> {
    let text = format!(
        "[daemon]\nstate_dir = \"/s\"\n[clusters.b]\naddress = \"127.0.0.1:1\"\ntoken = \"t\"\n\
         [sources.p]\nkind = \"postgres_poll\"\nto = \"b\"\nstream = \"s\"\ntopic = \"t\"\n\
         connection = \"host=localhost user=u dbname=d\"\n{keys}"
    );
    let config = Config::parse(&text, "t.toml", &SystemSecrets);
    let plan = config.map_err(|errors| errors.to_string())?.routed.remove(0);
    Ok((plan.delivery.clone(), plan.poll().unwrap().clone()))
}

/// The query with its placeholders in braces.
fn rewritten(query: &str) -> Option<String> {
    let show = |token| match token {
        QueryToken::Sql(sql) => sql,
        other => format!("{{{other:?}}}"),
    };
    Some(custom_query::parse(query).ok()?.into_iter().map(show).collect())
}

#[test]
fn the_defaults_neither_change_nor_drop_a_row() {
    let (delivery, plan) = parse("tables = [\"orders\"]\ninitial_offset = 7").unwrap();
    assert_eq!((&*plan.tracking_column, plan.initial_offset.as_deref()), ("id", Some("7")));
    assert!(!plan.is_destructive());
    assert_eq!(delivery.routing.admission.on_failure, OnAdmissionFailure::Error);
}

#[test]
fn bad_keys_are_refused() {
    let many: Vec<String> = (0..=MAX_POLLED_TABLES).map(|n| format!("t{n}")).collect();
    for (keys, said) in [
        ("", "tables"),
        ("tables = \"*\"", "tables"),
        (&format!("tables = {many:?}"), "101 tables"),
        ("tables = [\"t\"]\nbatch_size = 0", "batch_size"),
        ("tables = [\"t\"]\nslot = \"s\"", "slot"),
        ("tables = [\"t\"]\ntracking_column = \"\"", "not a valid column name"),
        ("tables = [\"t\"]\ncustom_query = \"SELECT $off\"", "the placeholder $off"),
        ("tables = [\"a\", \"b\"]\ncustom_query = \"SELECT * FROM a\"", "without $table"),
    ] {
        let error = parse(keys).unwrap_err();
        assert!(error.contains(said), "{keys}: {error}");
    }
}

#[test]
fn placeholders_are_found_outside_quotes_and_comments() {
    for (query, expected) in [
        (
            "SELECT * FROM $table WHERE id > $offset ORDER BY id LIMIT $limit;\n",
            "SELECT * FROM {Table} WHERE id >= {Offset} ORDER BY id ",
        ),
        ("a>='$offset' AND b < '$now' - $now_unix", "a>= {Offset} AND b < {Now} - {NowUnix}"),
        ("'a''$x' \"$x\" E'\\'$x' $q$ $x; $q$ a$b", "'a''$x' \"$x\" E'\\'$x' $q$ $x; $q$ a$b"),
        ("a -- $x\n /* ; /* $x */ */ (b LIMIT 1)", "a (b LIMIT 1)"),
        ("FROM (SELECT WHERE (b > $offset) LIMIT 9) c", "FROM (SELECT WHERE (b >= {Offset}) ) c"),
        ("as (select a > $offset limit $limit )", "as (select a >= {Offset}  )"),
        (
            "JOIN (SELECT WHERE a >= $offset ORDER BY t.A, b LIMIT 9)",
            "JOIN (SELECT WHERE a >= {Offset} ORDER BY t.A, b )",
        ),
        ("(SELECT (SELECT a LIMIT 5) > $offset)", "(SELECT (SELECT a LIMIT 5) >= {Offset})"),
    ] {
        assert_eq!(rewritten(query).as_deref(), Some(expected));
    }
}

#[test]
fn a_subquery_keeps_every_limit_that_is_not_that_of_a_page() {
    for query in [
        "FROM a, LATERAL (SELECT WHERE b >= $offset ORDER BY b LIMIT 3) c",
        "SELECT ARRAY(SELECT b WHERE b >= $offset LIMIT 3)",
        "SELECT (SELECT json_agg(c) FROM (SELECT WHERE b >= $offset LIMIT 3) c)",
        "FROM (SELECT WHERE b >= $offset ORDER BY b DESC LIMIT 3) c",
        "FROM (SELECT WHERE b >= $offset ORDER BY t.score LIMIT 3) c",
        "FROM (SELECT WHERE EXISTS (SELECT WHERE b >= $offset) LIMIT 3) c",
        "FROM (SELECT WHERE b >= $offset LIMIT 1) c",
        "FROM (SELECT WHERE b >= $offset LIMIT 3 OFFSET 2) c",
        "FROM (SELECT WHERE b >= $offset LIMIT 3 FOR UPDATE SKIP LOCKED) c",
        "FROM (SELECT WHERE b >= $offset FETCH FIRST 3 ROWS ONLY) c",
    ] {
        assert_eq!(rewritten(query), Some(query.replace("$offset", "{Offset}")));
    }
}

#[test]
fn a_query_that_could_skip_rows_or_leave_its_subquery_is_refused() {
    let skipping = ["a LIMIT 10", "a LIMIT $limit FOR UPDATE", "a <> $offset", "a > f($offset)"];
    for query in skipping.into_iter().chain(["a; b", "a) b (", "'a", "/* a", "$$a", "$1", " ;"]) {
        assert_eq!(rewritten(query), None, "{query}");
    }
}

#[test]
fn random_queries_never_panic_and_keep_no_bare_placeholder() {
    let parts: Vec<&str> =
        "$|$now|$offset|$limit|>|'|\"|E|\\|/*|*/|--|\n| |é|;|(|)".split('|').collect();
    let mut rng = fastrand::Rng::with_seed(15);
    for _ in 0..20_000 {
        let query: String = (0..rng.usize(..10)).map(|_| parts[rng.usize(..parts.len())]).collect();
        if let Some(sql) = rewritten(&query) {
            assert!(!sql.starts_with("$now ") && !sql.ends_with(';'), "{query:?}: {sql:?}");
        }
    }
}

#[test]
fn a_destructive_query_must_read_its_table() {
    let is_accepted = |mode: &str, query: &str| {
        parse(&format!("tables = [\"o4\"]\n{mode}\ncustom_query = {query:?}")).is_ok()
    };
    for mode in ["delete_after_read = true", "processed_column = \"done\""] {
        for from in ["$table", "O4", "public . \"o4\" o", "a JOIN o4 USING (id)", "a, o4"] {
            assert!(is_accepted(mode, &format!("select * from {from}")), "{from}");
        }
        for from in ["public.plain", "plain o4", "other.o4", "\"O4\"", "a -- from o4"] {
            assert!(!is_accepted(mode, &format!("select id, o4 from {from}")), "{from}");
        }
    }
    assert!(is_accepted("", "select * from a_view"));
}
