//! Tests the requests, the parsing of replies, and the checkpoints of each dialect.

mod model;

use serde_json::{Value, json};

use super::checkpoint::Saved;
use super::dialect::Span;
use super::scan::{MAX_JOURNAL, Scan};
use super::*;
use crate::config::{RoutedPlan, SourcePlan, parse_poller};
use crate::ingest::cursor::{Cursor, Entry, SavedCursor};
use crate::statefile::routed::OpaqueCheckpoint;

const SEARCH: &str = "kind = 'elasticsearch'\nindex = 'a b/?#,logs-*'\n";
const FLUX: &str = "kind = 'influxdb'\ntoken = 't'\norg = 'a&b'\nquery = '$cursor $limit'\n";
const SQL: &str = "kind = 'influxdb'\ntoken = 't'\nversion = 'v3'\ndb = 'd'\n\
                   query = '$cursor $limit $offset ORDER BY time'\n";
const UNTIL: Timestamp = Timestamp(60_000_000_000);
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

fn plan(keys: &str) -> Arc<PollerPlan> {
    plan_of(&routed(keys))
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

/// The parts of a source that read pages of three rows.
struct Reader {
    pager: Pager,
    scan: Scan,
}

impl Reader {
    fn new(keys: &str) -> Reader {
        Reader::open(keys, None)
    }

    fn open(keys: &str, saved: Option<&Checkpoint>) -> Reader {
        let plan = plan(keys);
        let saved = Saved::open(&plan, saved).unwrap();
        let scan = Scan::new(Cursor::restore(saved.cursor), plan.look_back);
        Reader { pager: pager_of(&plan, saved.imported), scan }
    }

    fn span(&self) -> Span {
        self.pager.span(self.scan.after().cloned(), UNTIL, 3)
    }

    fn query(&self) -> Query {
        self.pager.dialect.query(&self.span())
    }

    fn request(&self) -> Value {
        serde_json::from_str(&self.query().body).unwrap()
    }

    /// The new payloads of an answer, or the first error.
    fn take(&mut self, answer: Answer) -> Result<Vec<String>, String> {
        let page = self.pager.handle_answer(&self.span(), answer, &|row| self.scan.is_sent(row));
        let mut payloads = Vec::new();
        let Some(mut page) = page.map_err(|it| format!("{it:?}"))? else { return Ok(payloads) };
        self.scan.begin(&page, UNTIL);
        while let Some(row) = page.rows.pop_front() {
            let payload = row.payload.transpose().map_err(|bad| bad.why)?;
            self.scan.advance(row.entry, row.closes, payload.is_some());
            payloads.extend(payload.map(|it| String::from_utf8_lossy(&it).into_owned()));
        }
        self.scan.end(&page);
        Ok(payloads)
    }

    fn read(&mut self, body: impl ToString) -> Result<Vec<String>, String> {
        self.take(Answer::Body(body.to_string().into_bytes()))
    }

    /// The number of new rows in a pass that has this reply.
    fn reread(&mut self, body: impl ToString) -> usize {
        self.scan.go_back();
        self.read(body).unwrap().len()
    }

    fn checkpoint(&mut self, keys: &str) -> Checkpoint {
        self.scan.cursor.seal(0);
        self.scan.cursor.ack(1);
        let plan = plan(keys);
        let cursor = self.scan.cursor.save();
        Saved { cursor, newest: Some(UNTIL), ..Saved::open(&plan, None).unwrap() }.encode(&plan)
    }
}

fn points(keys: &str, body: &str) -> Result<Vec<String>, String> {
    Reader::new(keys).read(body)
}

fn sql(query: &str) -> String {
    format!("kind = 'influxdb'\ntoken = 't'\nversion = 'v3'\ndb = 'd'\nquery = {query:?}\n")
}

fn flux(query: &str) -> String {
    format!("kind = 'influxdb'\ntoken = 't'\norg = 'o'\nquery = {query:?}\n")
}

fn version_1(kind: &str, bytes: &[u8]) -> Checkpoint {
    let kind = kind.into();
    let bytes = bytes.into();
    Checkpoint::Opaque(OpaqueCheckpoint { kind, version: 1, bytes, display: String::new() })
}

#[test]
fn names_and_cursors_stay_data_in_a_request() {
    let mut search = Reader::new(&format!("{SEARCH}timestamp_field = 'a\"b'"));
    search.read(search_reply(&[hit("\"}]")])).unwrap();
    let path = search.query().path;
    assert!(path.starts_with("/a%20b%2F%3F%23,logs-*/_search?"), "{path}");
    let body = search.request();
    assert_eq!(body["search_after"], json!([7_000, "\"}]", "i"]));
    let sort = json!([
        { "a\"b": { "order": "asc", "numeric_type": "date", "unmapped_type": "date" } },
        { "_seq_no": { "order": "asc", "unmapped_type": "long" } },
        { "_index": { "order": "asc", "unmapped_type": "keyword" } },
    ]);
    assert_eq!(body["sort"], sort);
    assert_eq!(Reader::new(FLUX).query().path, "/api/v2/query?org=a%26b");
    let error = points(SQL, "{\"time\":\"1970-01-01T00:00:01Z' OR 1=1\"}").unwrap_err();
    assert!(error.contains("expected an RFC 3339 time"), "{error}");
}

#[test]
fn a_search_in_another_order_starts_again_at_the_settled_time() {
    let keys = format!("{SEARCH}look_back = '0s'\n");
    let mut later = hit("b");
    let mut search = Reader::new(&keys);
    later["sort"][0] = 8_000.into();
    search.read(search_reply(&[hit("a"), later])).unwrap();
    let saved = search.checkpoint(&keys);
    assert_eq!(Reader::open(&keys, Some(&saved)).request()["search_after"][1], "a");
    let body = Reader::open(&format!("{keys}tiebreaker_field = 'n'"), Some(&saved)).query().body;
    assert!(body.contains(r#""gte":"1970-01-01T00:00:07.000000000Z""#), "{body}");
    assert!(!body.contains("search_after"), "{body}");
}

#[test]
fn a_search_leaves_out_sequence_numbers_once_an_index_refuses_to_sort_by_them() {
    let text = "_seq_no cannot be queried when [index.disable_sequence_numbers] is [true]";
    let refusal = || Answer::Refused(400, text.to_owned());
    let sorts_by_number =
        |reader: &Reader| reader.request()["sort"].to_string().contains("_seq_no");
    let mut reader = Reader::new(SEARCH);
    assert_eq!(reader.read(search_reply(&[hit("a")])).unwrap().len(), 1);
    assert!(sorts_by_number(&reader));
    assert_eq!(reader.take(refusal()), Ok(Vec::new()));
    assert!(!sorts_by_number(&reader) && reader.request()["search_after"].is_null());
    let tied = |id: &str| {
        let source = json!({ id: 1 });
        let sort = json!([8_000, "i"]);
        json!({ "_index": "i", "_id": id, "_seq_no": -2, "_source": source, "sort": sort })
    };
    let payloads = reader.read(search_reply(&[tied("b"), tied("c")])).unwrap();
    assert_eq!(payloads, [r#"{"b":1}"#, r#"{"c":1}"#]);
    assert!(reader.take(refusal()).unwrap_err().contains("HTTP status 400"));
}

#[test]
fn a_position_is_refused_for_other_rows_or_another_time_field() {
    let search = |keys| format!("kind = 'elasticsearch'\n{keys}");
    let table = |name| sql(&format!("SELECT * FROM {name} WHERE time > '$cursor'"));
    let series = |bucket, name| {
        let filter = format!("filter(fn: (r) => r._measurement == \"{name}\")");
        flux(&format!("from(bucket: \"{bucket}\") |> range(start: $cursor) |> {filter}"))
    };
    for (before, after, is_refused) in [
        (search("index = 'a,b'"), search("index = 'b'\nquery = { a = 1 }"), false),
        (search("index = 'a'"), search("index = 'a,b'"), true),
        (search("index = 'a'"), search("index = 'a'\ntimestamp_field = 't'"), true),
        (table("cpu"), table("\"cpu\"").replace('*', "time, v"), false),
        (table("cpu"), table("mem"), true),
        (table("cpu"), table("cpu").replace("'d'", "'e'"), true),
        (table("cpu"), table("cpu") + "cursor_field = 'at'", true),
        (series("a", "cpu"), series("b", "cpu"), true),
        (series("a", "cpu"), series("a", "mem"), true),
    ] {
        let opened = Saved::open(&plan(&after), Some(&Reader::new(&before).checkpoint(&before)));
        assert_eq!(matches!(opened, Err(CheckpointError::Scope { .. })), is_refused, "{after}");
    }
}

#[test]
fn a_document_is_sent_again_only_in_a_later_version() {
    let mut search = Reader::new(SEARCH);
    let mut is_sent = |millis: u64, sequence: u64| {
        let mut hit = hit("a");
        hit["sort"][0] = millis.into();
        hit["_seq_no"] = sequence.into();
        search.reread(search_reply(&[hit])) == 1
    };
    assert!(is_sent(7_000, 5) && !is_sent(7_000, 5) && is_sent(7_000, 6));
    assert!(!is_sent(7_000, 5) && !is_sent(6_000, 4), "a stale replica");
    assert!(is_sent(8_000, 0), "an index that was created again");
}

#[test]
fn partial_and_unusable_search_results_are_errors() {
    for (pointer, value, cause) in [
        ("/timed_out", json!(true), "timed out"),
        ("/_shards/successful", json!(1), "1 of 2 shards"),
        ("/_shards/failed", json!(1), "1 failed"),
        ("/hits", json!({}), "not a search reply"),
        ("/hits/hits/1/sort", json!([]), "no time to sort by"),
        ("/hits/hits/1/_source", Value::Null, "has no _source"),
    ] {
        let mut reply = search_reply(&[hit("a"), hit("b")]);
        *reply.pointer_mut(pointer).unwrap() = value;
        let error = Reader::new(SEARCH).read(reply).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn an_empty_index_is_no_error_but_an_unknown_timestamp_field_is() {
    let mut undated = hit("a");
    undated["sort"][0] = i64::MAX.into();
    let probed = |hits: &[Value]| {
        probe(&plan(SEARCH), |query| {
            let hits = if query.body.contains("range") { &[] } else { hits };
            Answer::Body(search_reply(hits).to_string().into_bytes())
        })
    };
    assert!(matches!(probed(&[]), Ok(false)));
    assert!(format!("{:?}", probed(&[undated])).contains("must map timestamp_field"));
}

#[test]
fn a_refused_range_is_halved_if_the_query_can_be_given_an_end() {
    let refusal = || Answer::Refused(500, "Query would exceed file limit of 432".into());
    let (start, end) = ("1970-01-01T00:00:00.000000000Z", "1970-01-01T00:00:30.000000001Z");
    for (query, narrowed) in [
        ("WHERE time > '$cursor'", "WHERE time > 'S' AND time < 'E'"),
        ("where a or t.time>='$cursor' and b", "where a or t.time>='S' AND t.time < 'E' and b"),
        (
            "(\"t\" > to_timestamp('$cursor'))",
            "(\"t\" > to_timestamp('S') AND \"t\" < to_timestamp('E'))",
        ),
    ] {
        let mut reader = Reader::new(&sql(query));
        reader.take(refusal()).unwrap();
        let text = reader.request()["q"].as_str().unwrap().replace(start, "S").replace(end, "E");
        assert_eq!(text, narrowed);
    }
    for query in ["WHERE time > '$cursor' - INTERVAL '1h'", "WHERE time > '$cursor' GROUP BY a"] {
        let error = Reader::new(&sql(query)).take(refusal()).unwrap_err();
        assert!(error.contains("to be read in windows"), "{error}");
    }
}

#[test]
fn an_aggregate_is_read_once_after_its_bin_has_ended() {
    let keys = sql("date_bin(INTERVAL '10 seconds', time) WHERE time > '$cursor' GROUP BY 1");
    assert_eq!(plan(&keys).lag.as_secs(), 15);
    let mut reader = Reader::new(&keys);
    assert_eq!(reader.reread(lines(&[(0, "1"), (10, "1")])), 2);
    assert_eq!(reader.reread(lines(&[(10, "2"), (20, "1")])), 1);
    // A window function gets the last row again.
    let query = reader.request()["q"].to_string();
    assert!(query.contains("time > '1970-01-01T00:00:19.999999999Z'"), "{query}");
    let means = flux("range(start: $cursor) |> aggregateWindow(every: 1m, fn: mean)");
    assert_eq!(plan(&means).look_back, None);
    assert!(plan(&format!("{means}look_back = '1s'")).look_back.is_some());
}

#[test]
fn a_coarse_time_stays_open_until_the_next_one_is_older_than_the_look_back() {
    let mut reader = Reader::new(&(sql("$cursor") + "look_back = '5s'"));
    assert_eq!(reader.reread(lines(&[(0, "1"), (20, "1")])), 2);
    assert_eq!(reader.reread(lines(&[(0, "1"), (0, "2"), (20, "1"), (40, "1")])), 2);
    assert_eq!(reader.scan.cursor.settled(), Some(&Place::behind(Timestamp(0))));
}

#[test]
fn influxdb_counts_the_rows_of_the_query_and_takes_no_other_reply_for_a_count() {
    let after = Some(Timestamp(0));
    let last = Timestamp(1);
    let dialect = Reader::new(&sql("SELECT * FROM t WHERE time > '$cursor';")).pager.dialect;
    let body = dialect.count_query(after, last).body.replace("1970-01-01T00:00:00.00000000", "");
    let rows = r"(SELECT * FROM t WHERE time > '0Z' AND time < '2Z'\n)";
    assert!(
        body.contains(&format!(r#"{rows} WHERE \"time\" > '0Z' AND \"time\" <= '1Z'"#)),
        "{body}"
    );
    assert_eq!(dialect.count(b"{\"tidegate_rows\":7}\n"), Some(7));
    assert_eq!(dialect.count(lines(&[(1, "7")]).as_bytes()), None);
    let dialect = Reader::new(&flux("range(start: $cursor) |> yield()")).pager.dialect;
    let body = dialect.count_query(after, last).body;
    assert!(body.contains(", stop: 1970") && !body.contains("yield"), "{body}");
    let csv = b"#datatype,string,long,long\r\n,result,table,tidegate_rows\r\n,,0,7\r\n\r\n";
    assert_eq!((dialect.count(csv), dialect.count(CSV.as_bytes())), (Some(7), None));
}

#[test]
fn flux_rows_have_the_payload_of_iggy_with_the_annotated_types() {
    let payloads = |keys: &str| -> Vec<Value> {
        points(keys, CSV).unwrap().iter().map(|it| serde_json::from_str(it).unwrap()).collect()
    };
    let time = "1970-01-01T00:00:02Z";
    let value = "{\"a\":\n1}";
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
fn a_flux_string_keeps_its_bare_newlines() {
    let as_flux_writes_it = CSV.replace(":\n1", ":\r\n1");
    assert_eq!(points(FLUX, &as_flux_writes_it).unwrap(), points(FLUX, CSV).unwrap());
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
    let mut reader = Reader::new(SQL);
    let mut count = |rows: &[(u8, &str)]| reader.reread(lines(rows));
    assert_eq!(count(&[(1, "1"), (1, "1")]), 2);
    assert_eq!(count(&[(1, "2"), (1, "1"), (1, "1"), (1, "1")]), 2);
    assert_eq!(count(&[(1, "1"), (1, "1"), (1, "1,\"added\":null"), (1, "2")]), 0);
}

#[test]
fn imported_ties_are_skipped_only_if_all_of_them_were_read() {
    for (imported, expected) in [(2, 1), (1, 3)] {
        let time = Some(Timestamp(1_000_000_000));
        let saved = checkpoint::InfluxV1 { time, imported, ..Default::default() };
        let saved = checkpoint::INFLUX_V1.encode(&saved, String::new());
        let body = lines(&[(1, "1"), (1, "2"), (2, "3")]);
        assert_eq!(Reader::open(SQL, Some(&saved)).reread(body), expected);
    }
}

#[test]
fn the_largest_journal_fits_into_a_checkpoint_and_more_ties_stop_the_source() {
    for (group, version, sort_bytes) in [(influxdb::MAX_TIES, 0, 0), (10_000, 1 << 48, 64 << 10)] {
        let entry = |n| Entry { value: i64::MAX - n as i64, id: n as u64, version };
        let place = Place { time: UNTIL, within: Some((u64::MAX, "x".repeat(sort_bytes))) };
        let cursor = SavedCursor::new(Some(place), (0..MAX_JOURNAL + group).map(entry).collect());
        assert!(postcard::to_vec(&cursor).unwrap().len() < 1_000_000);
    }
    let keys = sql("$cursor") + "payload_column = 'v'\nmax_reply_bytes = '60MiB'";
    let error = points(&keys, &lines(&[(0, "1")]).repeat(influxdb::MAX_TIES + 1)).unwrap_err();
    assert!(error.contains("more than 50000 rows"), "{error}");
}

#[test]
fn checkpoints_of_version_1_continue_without_a_gap() {
    let seven = b"\x01\x80\x98\xdc\x93\x34";
    let sort = br#"[{"@timestamp":"asc"},{"_id":"asc"},{"_index":"asc"}]"#;
    let bytes = [&seven[..], b"\x01\x35", sort, b"\x0e", br#"[7000,"a","i"]"#].concat();
    let saved = version_1("elasticsearch", &bytes);
    let mut search = Reader::open(SEARCH, Some(&saved));
    assert!(search.query().body.contains(r#""gte":"1970-01-01T00:00:07.000000000Z""#));
    assert_eq!(search.reread(search_reply(&[hit("a"), hit("b")])), 1);
    let other = plan(&format!("{SEARCH}timestamp_field = 't'"));
    assert!(matches!(Saved::open(&other, Some(&saved)), Err(CheckpointError::Scope { .. })));

    let span = Reader::new(SQL).span();
    let page =
        Reader::new(SQL).pager.dialect.page(&span, lines(&[(7, "1")]).as_bytes(), &|_| false);
    let tie = postcard::to_vec(&page.unwrap().rows[0].entry.id).unwrap();
    let saved = version_1("influxdb", &[&seven[..], b"\x01", &tie, b"\x00"].concat());
    let mut influx = Reader::open(SQL, Some(&saved));
    assert!(influx.query().body.contains("00:00:06.999999999Z"));
    assert_eq!(influx.read(lines(&[(7, "2"), (7, "1")])).unwrap(), [lines(&[(7, "2")]).trim()]);
}

#[test]
fn the_golden_file_is_a_checkpoint_of_version_2() {
    let keys = format!("{SEARCH}look_back = '0s'");
    let mut search = Reader::new(&keys);
    let mut later = hit("b");
    later["sort"][0] = 8_000.into();
    later["_seq_no"] = 3.into();
    let reply = search_reply(&[hit("a"), later.clone()]);
    assert_eq!(search.reread(reply), 2);
    let saved = search.checkpoint(&keys);
    let Checkpoint::Opaque(OpaqueCheckpoint { version: 2, bytes, .. }) = &saved else { panic!() };
    assert_eq!(bytes, include_bytes!("../../../tests/golden/state/v2.poller"));
    assert_eq!(Reader::open(&keys, Some(&saved)).reread(search_reply(&[later])), 0);
}

/// Damages `sample` in many ways. The reply is refused, or its rows lead to a well-formed request.
fn survives_damage(keys: &str, sample: &str) {
    let mut rng = fastrand::Rng::with_seed(19);
    let mut refused = 0;
    let plan = plan(keys);
    for _ in 0..1_000 {
        let mut body = sample.as_bytes().to_vec();
        for _ in 0..rng.u8(1..4) {
            let at = rng.usize(..body.len());
            let end = body.len().min(at + rng.usize(..4));
            body.splice(at..end, rng.choice(*b",\"\n#{}[]:-9\\\xff"));
        }
        let scan = Scan::new(Cursor::default(), plan.look_back);
        let mut reader = Reader { pager: pager_of(&plan, None), scan };
        assert_eq!(reader.pager.dialect.count(&body), None);
        refused += usize::from(reader.take(Answer::Body(body)).is_err());
        reader.request();
    }
    assert!((1..1_000).contains(&refused), "{refused}");
}

#[test]
fn no_damaged_reply_panics_or_spoils_the_next_request() {
    survives_damage(SEARCH, &search_reply(&[hit("a"), hit("b")]).to_string());
    survives_damage(FLUX, CSV);
    let keys = format!("{SQL}include_metadata = false");
    survives_damage(&keys, &lines(&[(1, "[1.5,\"a\"]"), (2, "null")]));
}
