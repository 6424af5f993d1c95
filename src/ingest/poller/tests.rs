//! The requests, replies and checkpoints of each dialect.

mod model;

use serde_json::{Value, json};

use super::*;
use crate::config::{RoutedPlan, SourcePlan, parse_poller};
use crate::statefile::routed::OpaqueCheckpoint;

const SEARCH: &str = "kind = 'elasticsearch'\nindex = 'a b/?#,logs-*'\n";
const FLUX: &str = "kind = 'influxdb'\ntoken = 't'\norg = 'a&b'\nquery = '$cursor $limit'\n";
const SQL: &str = "kind = 'influxdb'\ntoken = 't'\nversion = 'v3'\ndb = 'd'\n\
                   query = '$cursor $limit $offset ORDER BY time'\n";
const BOUNDS: Bounds = Bounds { size: 3, until: Timestamp(60_000_000_000), bytes: 1 << 20 };
const CSV: &str = "#datatype,string,long,dateTime:RFC3339,string,string,string,string\r\n\
    #group,false,false,false,false,true,true,true\r\n#default,_result,,,,,,\r\n\
    ,result,table,_time,_value,_field,_measurement,host\r\n\
    ,,0,1970-01-01T00:00:02Z,\"{\"\"a\"\":\n1}\",note,m,42\r\n\r\n\
    #datatype,string,long,dateTime:RFC3339,double\r\n,result,table,_time,_value\r\n\
    ,,1,1970-01-01T00:00:01Z,1.5\r\n\r\n";

fn routed(keys: &str) -> RoutedPlan {
    parse_poller(&format!("url = 'http://server.invalid'\n{keys}")).unwrap()
}

fn plan_of(routed: &RoutedPlan) -> Arc<PollerPlan> {
    let SourcePlan::Poller(plan) = &routed.source else { panic!("another kind") };
    plan.clone()
}

fn search_of(routed: &RoutedPlan) -> Search {
    let Upstream::Elasticsearch(plan) = &plan_of(routed).upstream else { panic!("another kind") };
    Search::new(plan)
}

fn influx_of(routed: &RoutedPlan) -> Influx {
    let Upstream::Influx(plan) = &plan_of(routed).upstream else { panic!("another kind") };
    Influx::new(plan)
}

fn search_reply(hits: &[Value]) -> Value {
    let shards = json!({ "total": 2, "successful": 2, "failed": 0 });
    json!({ "timed_out": false, "_shards": shards, "hits": { "hits": hits } })
}

fn hit(id: &str) -> Value {
    json!({ "_index": "i", "_id": id, "_source": { "a": 1 }, "sort": [7_000, id, "i"] })
}

/// A row of JSON lines for each second and value.
fn lines(rows: &[(u8, &str)]) -> String {
    let line = |(at, value): &(u8, &str)| {
        format!("{{\"time\":\"1970-01-01T00:00:{at:02}\",\"v\":{value}}}\n")
    };
    rows.iter().map(line).collect()
}

/// The payloads of a reply, past which the cursor moves, or the first error.
fn read<D: Dialect>(
    dialect: &mut D,
    cursor: &mut D::Cursor,
    body: impl AsRef<[u8]>,
) -> Result<Vec<String>, String> {
    let page = dialect.page(cursor, BOUNDS, body.as_ref()).map_err(|error| format!("{error:?}"))?;
    let mut payloads = Vec::new();
    for row in page.rows {
        payloads.push(String::from_utf8_lossy(&row.payload.map_err(|(_, why)| why)?).into());
        dialect.advance(cursor, row.key);
    }
    Ok(payloads)
}

fn points(keys: &str, body: &str) -> Result<Vec<String>, String> {
    read(&mut influx_of(&routed(keys)), &mut Default::default(), body)
}

#[test]
fn names_and_cursors_stay_data_in_a_request() {
    let mut search = search_of(&routed(&format!("{SEARCH}timestamp_field = 'a\"b'")));
    let mut cursor = Default::default();
    read(&mut search, &mut cursor, search_reply(&[hit("\"}]")]).to_string()).unwrap();
    let query = search.query(&cursor, BOUNDS);
    assert!(query.path.starts_with("/a%20b%2F%3F%23,logs-*/_search?"), "{}", query.path);
    let body: Value = serde_json::from_str(&query.body).unwrap();
    assert_eq!(body["search_after"], json!([7_000, "\"}]", "i"]));
    assert_eq!(body["sort"], json!([{ "a\"b": "asc" }, { "_id": "asc" }, { "_index": "asc" }]));
    let flux = influx_of(&routed(FLUX)).query(&Default::default(), BOUNDS);
    assert_eq!(flux.path, "/api/v2/query?org=a%26b");
    let error = points(SQL, "{\"time\":\"1970-01-01T00:00:01Z' OR 1=1\"}").unwrap_err();
    assert!(error.contains("expected an RFC 3339 time"), "{error}");
}

#[test]
fn a_search_in_another_order_starts_again_at_the_saved_time() {
    let mut cursor = Default::default();
    read(&mut search_of(&routed(SEARCH)), &mut cursor, search_reply(&[hit("a")]).to_string())
        .unwrap();
    let other = search_of(&routed(&format!("{SEARCH}tiebreaker_field = 'serial'")));
    let body = other.query(&cursor, BOUNDS).body;
    assert!(body.contains(r#""gte":"1970-01-01T00:00:07.000000000Z""#), "{body}");
    assert!(!body.contains("search_after"), "{body}");
}

#[test]
fn a_search_after_nanoseconds_sorts_every_index_by_nanoseconds() {
    let mut search = search_of(&routed(SEARCH));
    let nanos = json!({ "order": "asc", "numeric_type": "date_nanos" });
    let millis = 1_600_000_000_000_i64;
    for (time, order) in [(0, json!("asc")), (millis, json!("asc")), (millis * 1_000_000, nanos)] {
        let (mut cursor, mut hit) = (Default::default(), hit("a"));
        hit["sort"][0] = time.into();
        read(&mut search, &mut cursor, search_reply(&[hit]).to_string()).unwrap();
        let body: Value = serde_json::from_str(&search.query(&cursor, BOUNDS).body).unwrap();
        assert_eq!(body["sort"][0]["@timestamp"], order);
        assert_eq!(body["search_after"][0], time);
    }
}

#[test]
fn partial_and_unusable_search_results_are_errors() {
    let mut search = search_of(&routed(SEARCH));
    for (pointer, value, cause) in [
        ("/timed_out", json!(true), "timed out"),
        ("/_shards/successful", json!(1), "1 of 2 shards"),
        ("/_shards/failed", json!(1), "1 failed"),
        ("/hits", json!({}), "not a search reply"),
        ("/hits/hits/1", hit("a"), "set tiebreaker_field"),
        ("/hits/hits/1/_source", Value::Null, "has no _source"),
    ] {
        let mut reply = search_reply(&[hit("a"), hit("b")]);
        *reply.pointer_mut(pointer).unwrap() = value;
        let error = read(&mut search, &mut Default::default(), reply.to_string()).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn flux_rows_have_the_payload_of_iggy_with_the_annotated_types() {
    let payloads = |keys: &str| -> Vec<Value> {
        points(keys, CSV).unwrap().iter().map(|it| serde_json::from_str(it).unwrap()).collect()
    };
    let (time, value) = ("1970-01-01T00:00:02Z", "{\"a\":\n1}");
    let mut expected = json!({
        "measurement": "m", "field": "note", "timestamp": time, "value": value,
        "row": {
            "result": null, "table": 0, "_time": time, "_value": value, "_field": "note",
            "_measurement": "m", "host": "42",
        },
    });
    let all = payloads(FLUX);
    assert_eq!((&all[0]["value"], &all[1]), (&json!(1.5), &expected));
    expected["row"] = json!({ "_time": time, "_value": value });
    assert_eq!(payloads(&format!("{FLUX}include_metadata = false"))[1], expected);
    assert_eq!(points(&format!("{FLUX}payload_column = '_value'"), CSV).unwrap(), ["1.5", value]);
}

#[test]
fn flux_numbers_keep_their_digits() {
    for cell in ["94.12909190429909", "18446744073709551615", "-7", "\"NaN\"", "\"+Inf\""] {
        let payloads = points(FLUX, &CSV.replace("1.5", cell)).unwrap();
        let (_, rest) = payloads[0].split_once("\"value\":").unwrap();
        assert_eq!(rest.split([',', '}']).next(), Some(cell));
    }
}

#[test]
fn sql_rows_and_their_payload_column_have_the_configured_form() {
    let body = lines(&[(1, "\"aGk=\"")]);
    for (keys, payload) in [
        ("", body.trim()),
        ("include_metadata = false", r#"{"v":"aGk="}"#),
        ("payload_column = 'v'", "\"aGk=\""),
        ("payload_column = 'v'\npayload_format = 'utf8'", "aGk="),
        ("payload_column = 'v'\npayload_format = 'raw'", "hi"),
    ] {
        assert_eq!(points(&format!("{SQL}{keys}"), &body).unwrap(), [payload]);
    }
}

#[test]
fn failed_cut_and_unsorted_query_results_are_errors() {
    let failed = format!("{CSV}#datatype,string,string\r\n,error,reference\r\n,no memory,\r\n");
    for (keys, body, cause) in [
        (FLUX.to_owned(), failed, "the query failed: no memory"),
        (FLUX.to_owned(), CSV[..CSV.len() - 6].to_owned(), "ends within a line"),
        (FLUX.to_owned(), "<html>\n".to_owned(), "not annotated CSV"),
        (format!("{FLUX}payload_column = '_time'"), CSV.to_owned(), "is not JSON"),
        (format!("{SQL}payload_column = 'w'"), lines(&[(1, "1")]), "lacks column"),
        (SQL.to_owned(), lines(&[(3, "1"), (2, "1"), (1, "1")]), "not in ascending order"),
        (SQL.to_owned(), "{\"v\":1}".to_owned(), "correct cursor_field"),
    ] {
        let error = points(&keys, &body).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn equal_rows_and_ties_that_arrive_later_are_each_read_once() {
    let (mut influx, mut cursor) = (influx_of(&routed(SQL)), Default::default());
    let mut count =
        |rows: &[(u8, &str)]| read(&mut influx, &mut cursor, lines(rows)).unwrap().len();
    assert_eq!(count(&[(1, "1"), (1, "1")]), 2);
    assert_eq!(count(&[(1, "2"), (1, "1"), (1, "1"), (1, "1")]), 2);
    assert_eq!(count(&[(1, "1"), (1, "1"), (1, "1,\"added\":null"), (1, "2")]), 0);
}

#[test]
fn imported_ties_are_skipped_only_if_all_of_them_were_read() {
    for (imported, expected) in [(2, 1), (1, 3)] {
        let time = Some(Timestamp(1_000_000_000));
        let mut cursor = influxdb::Cursor { time, imported, ..Default::default() };
        let body = lines(&[(1, "1"), (1, "2"), (2, "3")]);
        assert_eq!(read(&mut influx_of(&routed(SQL)), &mut cursor, body).unwrap().len(), expected);
    }
}

#[test]
fn the_most_ties_fit_into_a_checkpoint_and_one_more_stops_the_source() {
    let ties = (0..influxdb::MAX_TIES as u64).map(|it| u64::MAX - it).collect();
    let mut cursor = influxdb::Cursor { time: Some(Timestamp(0)), ties, imported: 0 };
    assert!(postcard::to_allocvec(&cursor).unwrap().len() < 1 << 20);
    let error = read(&mut influx_of(&routed(SQL)), &mut cursor, lines(&[(0, "1")])).unwrap_err();
    assert!(error.contains("more than 50000 rows"), "{error}");
}

#[test]
fn checkpoints_of_version_1_open_and_are_written_again_unchanged() {
    let frozen: [(&str, &[u8]); 2] =
        [(SEARCH, b"\x01\x0e\x01\x01s\x03[7]"), (SQL, b"\x01\x0e\x02\x05\x06\x03")];
    for (keys, bytes) in frozen {
        let (routed, display) = (routed(keys), "1970-01-01T00:00:00.000000007Z".into());
        let saved =
            OpaqueCheckpoint { kind: routed.kind.into(), version: 1, bytes: bytes.into(), display };
        let source = open("key", &plan_of(&routed), Some(&Checkpoint::Opaque(saved.clone())));
        assert!(matches!(source.unwrap().checkpoint(), Checkpoint::Opaque(it) if it == saved));
    }
}

/// Damages `sample` in many ways. The reply is refused, or its rows lead to a well-formed request.
fn survives_damage<D: Dialect>(mut dialect: D, sample: &str) {
    let (mut rng, mut refused) = (fastrand::Rng::with_seed(19), 0);
    for _ in 0..1_000 {
        let (mut body, mut cursor) = (sample.as_bytes().to_vec(), D::Cursor::default());
        for _ in 0..rng.u8(1..4) {
            let at = rng.usize(..body.len());
            let end = body.len().min(at + rng.usize(..4));
            body.splice(at..end, rng.choice(*b",\"\n#{}[]:-9\\\xff"));
        }
        refused += usize::from(read(&mut dialect, &mut cursor, body).is_err());
        serde_json::from_str::<Value>(&dialect.query(&cursor, BOUNDS).body).unwrap();
    }
    assert!((1..1_000).contains(&refused), "{refused}");
}

#[test]
fn no_damaged_reply_panics_or_spoils_the_next_request() {
    survives_damage(search_of(&routed(SEARCH)), &search_reply(&[hit("a"), hit("b")]).to_string());
    survives_damage(influx_of(&routed(FLUX)), CSV);
    let keys = format!("{SQL}include_metadata = false");
    survives_damage(influx_of(&routed(&keys)), &lines(&[(1, "[1.5,\"a\"]"), (2, "null")]));
}
