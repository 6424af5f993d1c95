//! `kind = "elasticsearch"` and `kind = "influxdb"` with the real binary, against mocks that are
//! written from the API documentation.

pub mod mock;
mod opensearch;

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};

use serde_json::{Value, json};
use tidegate::batch::TopicName;

use crate::support::Authority;
use crate::support::stage::{Got, got_in, limit};
use crate::support::{Daemon, Home, Pair, eventually, unique_topic, when};
use mock::{Mock, Request};

pub const SECRET: &str = "hunter2x";

struct Rig {
    home: Home,
    pair: Pair,
    topic: TopicName,
}

impl Rig {
    fn new() -> Rig {
        Rig { home: Home::new(), pair: Pair::start(), topic: unique_topic("polled") }
    }

    fn configure(&self, keys: &str) {
        let TopicName { stream, topic } = &self.topic;
        let text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\n\
             [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
             allow_untested_server = true\n[sources.polled]\nto = \"down\"\nstream = {stream:?}\n\
             topic = {topic:?}\nretry_interval = '20ms'\nmax_retry_interval = '100ms'\n{keys}\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            self.pair.down.address(),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    fn start(&self) -> Daemon {
        Daemon::start_written(&self.home, &[])
    }

    /// The exit code and the output of `tidegate check`.
    fn check(&self) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&["check", "--config", &config]);
        (code, out + &err)
    }

    /// Waits until the source has caught up, and asserts that `value` counts up to `count`.
    #[track_caller]
    fn assert_delivered(&self, daemon: &Daemon, count: u64) -> Vec<Got> {
        let messages = || got_in(&*self.pair.down, &self.topic).concat();
        eventually(limit(), "the messages", || when(messages().len() as u64 >= count));
        eventually(limit(), "a known lag", || {
            when(!daemon.status()?["sources"][0]["totals"]["lag_as_of"].is_null())
        });
        let got = messages();
        let mut values: Vec<_> = got.iter().map(|it| it.payload["value"].as_u64()).collect();
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter((0..count).map(Some)));
        assert_eq!(BTreeSet::from_iter(got.iter().map(|it| it.id)).len(), got.len());
        got
    }
}

/// Waits until the status has these words, and shows no secret.
#[track_caller]
fn wait_for_words(daemon: &Daemon, words: &[&str]) {
    let status = eventually(limit(), &words.join(", "), || {
        Some(daemon.status()?.to_string()).filter(|it| words.iter().all(|word| it.contains(word)))
    });
    assert!(!status.contains(SECRET), "{status}");
}

/// A search of `count` documents with one timestamp. Number 20 is large.
pub fn search(request: &Request, count: u64, failed: u8) -> (u16, String) {
    assert!(request.path.contains("/logs-*/_search?"), "{}", request.path);
    let after = request.body["search_after"][1].as_str();
    let first = after.map_or(0, |id| id.parse::<u64>().unwrap() + 1);
    let hit = |number: u64| {
        let id = format!("{number:03}");
        let text = "x".repeat(if number == 20 { 5_000 } else { 500 });
        let source = json!({ "value": number, "text": text });
        json!({ "_index": "logs-1", "_id": id, "_source": source, "sort": [1_000, id, "logs-1"] })
    };
    let size = request.body["size"].as_u64().unwrap() as usize;
    let hits: Vec<Value> = (first..count).take(size).map(hit).collect();
    let shards = json!({ "total": 2, "successful": 2 - failed, "failed": failed });
    (200, json!({ "timed_out": false, "_shards": shards, "hits": { "hits": hits } }).to_string())
}

#[test]
fn documents_pass_tls_partial_results_the_reply_limit_and_a_restart() {
    let rig = Rig::new();
    let authority = Authority::new("search");
    let is_partial = Arc::new(AtomicBool::new(true));
    let partial = is_partial.clone();
    let mock = Mock::start(Some(&authority.issue(&["127.0.0.1"])), move |request| {
        assert_eq!(request.authorization, "Basic dTpodW50ZXIyeA==");
        assert!(request.path.starts_with("/prefix/logs-*/"), "{}", request.path);
        search(&request, 30, partial.load(SeqCst).into())
    });
    let ca_file = rig.home.path().join("ca.pem");
    fs::write(&ca_file, Authority::new("another").certificate_pem()).expect("written");
    let keys = format!(
        "kind = 'elasticsearch'\nurl = 'https://{}/prefix/'\nca_file = {ca_file:?}\nlag = '0s'\n\
         index = 'logs-*'\nusername = 'u'\npassword = '{SECRET}'\npolling_interval = '20ms'\n\
         batch_size = 12\n",
        mock.address
    );
    rig.configure(&format!("{keys}max_reply_bytes = '4KiB'"));
    let daemon = rig.start();
    wait_for_words(&daemon, &["upstream_unreachable", "not signed by a trusted authority"]);
    fs::write(&ca_file, authority.certificate_pem()).expect("written");
    wait_for_words(&daemon, &["query_failed", "partial results"]);
    is_partial.store(false, SeqCst);
    wait_for_words(&daemon, &["reply_too_large", "max_reply_bytes = 4096"]);
    let delivered = || got_in(&*rig.pair.down, &rig.topic).concat().len();
    eventually(limit(), "the documents before it", || when(delivered() >= 20));
    daemon.stop();
    assert_eq!(delivered(), 20);
    rig.configure(&format!("{keys}max_reply_bytes = '60MiB'"));
    rig.assert_delivered(&rig.start(), 30);
}

/// The first rows of `count` with one time, in an order that changes with each request.
fn points(query: &str, count: u64) -> Vec<u64> {
    let cursor = regex::Regex::new(r"\d{4}-[\dT:.-]+Z").unwrap().find(query).unwrap().as_str();
    let limit = query.rsplit(' ').next().unwrap().trim_end_matches(')').parse().unwrap();
    let mut values =
        Vec::from_iter((0..count).filter(|_| cursor < "2020-01-01T00:00:00.000000000Z"));
    fastrand::shuffle(&mut values);
    values.truncate(limit);
    values
}

pub fn influx(request: &Request, count: u64) -> (u16, String) {
    let rows = |key: &str| points(request.body[key].as_str().unwrap(), count).into_iter();
    match (request.path.as_str(), request.authorization.split_once(' ')) {
        ("/api/v2/query?org=my%20org", Some(("Token", SECRET))) => {
            let head =
                "#datatype,string,long,dateTime:RFC3339,long\r\n,result,table,_time,_value\r\n";
            let rows = rows("query").map(|n| format!(",,0,2020-01-01T00:00:00Z,{n}\r\n"));
            (200, format!("{head}{}\r\n", rows.collect::<String>()))
        }
        ("/api/v3/query_sql", Some(("Bearer", SECRET))) => {
            assert_eq!(
                (&request.body["db"], &request.body["format"]),
                (&json!("metrics"), &json!("jsonl"))
            );
            let line = |n| format!("{{\"time\":\"2020-01-01T00:00:00\",\"value\":{n}}}\n");
            (200, rows("q").map(line).collect())
        }
        _ => (404, String::new()),
    }
}

const FLUX: &str = "org = 'my org'\nquery = 'filter(fn: (r) => r._time > time(v: \"$cursor\")) \
                    |> limit(n: $limit)'";
const SQL: &str = "version = 'v3'\ndb = 'metrics'\n\
                   query = \"SELECT * FROM t WHERE time > '$cursor' ORDER BY time LIMIT $limit\"";

fn influx_keys(mock: &Mock, version: &str) -> String {
    format!(
        "kind = 'influxdb'\nurl = 'http://{}'\ntoken = '{SECRET}'\npoll_interval = '20ms'\n\
         batch_size = 4\nlag = '0s'\ntimeout = '1h'\n{version}",
        mock.address
    )
}

#[test]
fn ties_of_several_pages_are_delivered_once_across_a_restart() {
    for version in [FLUX, SQL] {
        let rig = Rig::new();
        let count = Arc::new(AtomicU64::new(13));
        let served = count.clone();
        let mock = Mock::start(None, move |request| influx(&request, served.load(SeqCst)));
        rig.configure(&influx_keys(&mock, version));
        let (code, said) = rig.check();
        assert_eq!(code, 0, "{said}");
        let daemon = rig.start();
        rig.assert_delivered(&daemon, 13);
        wait_for_words(&daemon, &["2020-01-01T00:00:00.000000000Z"]);
        daemon.stop();
        count.store(22, SeqCst);
        rig.assert_delivered(&rig.start(), 22);
    }
}

#[test]
fn refusals_show_no_secret_and_a_stop_does_not_wait_for_a_request() {
    let rig = Rig::new();
    let status = Arc::new(AtomicU64::new(401));
    let (_release, released) = mpsc::channel::<()>();
    let (entered, has_entered) = mpsc::channel();
    let served = status.clone();
    let released = Mutex::new(released);
    let mock = Mock::start(None, move |request| {
        assert_eq!(request.path, "/api/v3/query_sql", "a redirect was followed");
        let status = served.load(SeqCst) as u16;
        if status == 200 && entered.send(()).is_ok() {
            let _ = released.lock().unwrap().recv();
        }
        (status, format!("refused {}", request.authorization))
    });
    rig.configure(&influx_keys(&mock, SQL));
    let (code, said) = rig.check();
    assert!(code != 0 && said.contains("refused Bearer ***") && !said.contains(SECRET), "{said}");
    let proxy = crate::support::Port::hold();
    let proxy = format!("http://{}", proxy.address());
    let daemon = Daemon::start_written(&rig.home, &[("ALL_PROXY", &proxy), ("NO_PROXY", "")]);
    wait_for_words(&daemon, &["login_refused", "HTTP status 401"]);
    status.store(302, SeqCst);
    wait_for_words(&daemon, &["query_failed", "redirects are not followed"]);
    status.store(200, SeqCst);
    has_entered.recv_timeout(limit()).expect("a request");
    daemon.stop();
}

#[test]
fn an_imported_state_continues_after_the_rows_that_it_covers() {
    let rig = Rig::new();
    let mock = Mock::start(None, |request| influx(&request, 9));
    let state = rig.home.path().join("source_polled.state");
    fs::write(&state, b"\x94\xa2v2\xb42020-01-01T00:00:00Z\x09\x09").expect("written");
    rig.configure(&format!("import_state = {state:?}\n{}", influx_keys(&mock, FLUX)));
    rig.assert_delivered(&rig.start(), 0);
}
