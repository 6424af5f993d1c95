//! The alert rules and the dashboard in `packaging/`, against promtool, daemons and a gateway.

mod promql;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use regex::Regex;
use serde_json::{Value, json};

use self::promql::{Scanner, Selector};
use crate::support::stage::{Stage, limit};
use crate::support::{
    Config, Daemon, Gateway, Home, Loopbacks, Port, Postgres, Writer, eventually, require_program,
    unique_topic,
};

const RULES: &str = "prometheus/alerts.yml";
const RULE_TESTS: &str = "prometheus/alerts_test.yml";

/// The labels that Prometheus adds to every series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];
/// The labels whose values are chosen by the configuration.
const OPEN_LABELS: [&str; 7] =
    ["source", "connector_key", "shard", "version", "cluster", "stream", "topic"];

fn packaged(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(packaged(name)).expect(name)
}

/// Runs promtool, and returns whether it succeeded and what it printed.
fn promtool(arguments: [&str; 2], file: Option<&Path>, input: &str) -> (bool, String) {
    let mut command = Command::new(require_program("promtool"));
    command.args(arguments).args(file);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("promtool, of the package prometheus");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("promtool reads");
    let output = child.wait_with_output().expect("promtool ends");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

/// The first group of every match.
fn find_all(pattern: &str, text: &str) -> Vec<String> {
    let pattern = Regex::new(pattern).expect("a pattern");
    pattern.captures_iter(text).map(|found| found[1].to_owned()).collect()
}

/// An expression, with the labels of its result that an annotation or a legend prints.
struct Query {
    expression: String,
    printed: Vec<String>,
}

/// Each alert by its name. Every `expr` in the file is a block, and `for` or `labels` follows it.
fn alerts() -> BTreeMap<String, Query> {
    let text = read(RULES);
    let rules = text.split("- alert: ").skip(1).map(|rule| {
        let name = rule.lines().next().expect("a name").to_owned();
        for key in ["severity: ", "summary: ", "description: "] {
            assert!(rule.contains(key), "{name} has no {key}");
        }
        let expression = find_all(r"(?s)expr: \|\n(.*?)\n +(?:for|labels):", rule).pop();
        let printed = find_all(r"\$labels\.(\w+)", rule);
        (name, Query { expression: expression.expect("an expression"), printed })
    });
    rules.collect()
}

fn dashboard() -> Value {
    serde_json::from_str(&read("grafana/tidegate.json")).expect("JSON")
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The queries of the dashboard's panels and variables.
fn dashboard_queries() -> Vec<Query> {
    let dashboard = dashboard();
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let targets = items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"]));
    let panels = targets.map(|target| Query {
        expression: text(&target["expr"]),
        printed: find_all(r"\{\{(\w+)\}\}", &text(&target["legendFormat"])),
    });
    let variables = items(&dashboard["templating"]["list"]).filter(|it| it["type"] == "query");
    let variables = variables.map(|variable| {
        let query = text(&variable["query"]);
        let expression = find_all(r"^label_values\((.*), \w+\)$", &query).pop();
        let printed = find_all(r", (\w+)\)$", &query);
        Query { expression: expression.expect("label_values"), printed }
    });
    panels.chain(variables).collect()
}

/// The values of each label of each metric in a scrape.
struct Exported {
    scanner: Scanner,
    metrics: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

impl Exported {
    fn new() -> Exported {
        Exported { scanner: Scanner::new(), metrics: BTreeMap::new() }
    }

    fn add(&mut self, scrape: &str) {
        let samples = scrape.lines().filter(|line| !line.starts_with('#'));
        let series = samples.filter_map(|line| Some(line.rsplit_once(' ')?.0)).chain(["up"]);
        for Selector { metric, labels } in series.flat_map(|it| self.scanner.scan(it).selectors) {
            let known = self.metrics.entry(metric).or_default();
            for (label, value) in labels {
                known.entry(label).or_default().insert(value);
            }
        }
    }

    /// The names in `query` that were not exported.
    fn missing(&self, query: &Query) -> Vec<String> {
        let names = self.scanner.scan(&query.expression);
        assert!(!names.selectors.is_empty(), "no metric in {}", query.expression);
        let mut missing = Vec::new();
        let mut available = names.added;
        available.extend(TARGET_LABELS.map(str::to_owned));
        for Selector { metric, labels } in names.selectors {
            let Some(known) = self.metrics.get(&metric) else {
                missing.push(metric);
                continue;
            };
            available.extend(known.keys().cloned());
            for (label, value) in labels {
                let is_open = OPEN_LABELS.contains(&label.as_str());
                let is_known = known.get(&label).is_some_and(|it| is_open || it.contains(&value));
                if !is_known && !TARGET_LABELS.contains(&label.as_str()) {
                    missing.push(format!("{metric}{{{label}={value:?}}}"));
                }
            }
        }
        let unknown = names.used.iter().chain(&query.printed).filter(|it| !available.contains(*it));
        missing.extend(unknown.map(|label| format!("label {label}")));
        missing
    }
}

/// Starts a daemon with a capture, a mirror, a file source and a paused webhook source.
fn start_every_kind(webhooks: &Port) -> (Stage, Daemon) {
    // Without a limit, a slot has no safe WAL size.
    let pg =
        Postgres::start_with(&[("max_slot_wal_keep_size", "16MB"), ("checkpoint_timeout", "1h")]);
    let capture = "tables = [\"public.orders\"]\nstream = \"$stream\"\ntopic = \"orders\"\n";
    let mut stage = Stage::on(pg, "CREATE TABLE orders (id int PRIMARY KEY)", capture);
    let topic = unique_topic("monitoring");
    stage.pair.up.create_topic(&topic, 1);
    let expiring = unique_topic("expiring");
    let up = stage.pair.up.clone();
    let control = up.control().expect("a built-in broker");
    let options = [("message_expiry", "1h")];
    control.create_topic_with(&expiring.stream, &expiring.topic, 1, &options).expect("a topic");
    stage.source += &format!(
        "[sources.behind]\nkind = \"iggy\"\nfrom = \"east\"\nto = \"west\"\ntopic_lag_metrics = 1\n\
         include = [{{ stream = {:?}, topic = \"events\" }}]\n",
        expiring.stream
    );
    stage.source += &format!(
        "[clusters.east]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
         allow_untested_server = true\n\
         [sources.copy]\nkind = \"iggy\"\nfrom = \"east\"\nto = \"west\"\n\
         sync_consumer_offsets = true\n\
         include = [{{ stream = {:?}, topic = \"events\" }}]\n\
         [sources.logs]\nkind = \"file\"\nto = \"west\"\npaths = [\"{}/*.log\"]\n\
         stream = {stream:?}\ntopic = \"logs\"\n\
         routing.admission.on_admission_failure = \"dead_letter\"\n\
         routing.admission.dead_letter = {{ stream = {stream:?}, topic = \"dead\" }}\n\
         [sources.hooks]\nkind = \"http\"\nto = \"west\"\nlisten = \"{}\"\npath = \"/events\"\n\
         token = \"a token of the monitoring test\"\nstream = {stream:?}\ntopic = \"hooks\"\n",
        stage.pair.up.address(),
        topic.stream,
        stage.home.path().display(),
        webhooks.address(),
        stream = stage.stream,
    );
    stage.source += "[sources.ended]\nkind = \"iggy\"\nfrom = \"east\"\nto = \"west\"\n\
                     include = [{ stream = \"ended\", topic = \"events\" }]\n";
    std::fs::write(stage.home.state_dir().join("ended.cutover"), "").expect("a marker");
    // A mirror knows its round trip once it has sent something.
    let writer = Writer::start(stage.pair.up.clone(), &topic, 1, 100, 1);
    eventually(limit(), "a message", || (writer.written() > 0).then_some(()));
    writer.stop();
    let mut daemon = stage.streaming();
    daemon.wait_for_reason(limit(), &expiring, 0, "");
    for source in ["hooks", "behind", "shop"] {
        let (code, reply) = daemon.order(&format!("/sources/{source}/pause")).expect("a reply");
        assert_eq!(code, 200, "{reply}");
    }
    // A slot beyond its limit has a headroom of zero, until a checkpoint invalidates it.
    stage.released();
    stage.pg.sql(&"SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal();".repeat(3));
    // Only a backlog has a retention headroom.
    daemon.wait_for_reason(limit(), &expiring, 0, "paused");
    let writer = Writer::start(up, &expiring, 1, 100, 1);
    eventually(limit(), "a message", || (writer.written() > 0).then_some(()));
    writer.stop();
    (stage, daemon)
}

/// Starts a member that reaches no server. It exports the metrics of its group all the same.
fn start_member(home: &Home, closed: &Port) -> Daemon {
    let closed = closed.address();
    let topic = unique_topic("shared");
    let mirror = Config::between(closed, closed).topic_to(&topic, &unique_topic("copy"));
    let group = format!("[coordination]\netcd = [\"http://{closed}\"]\ngroup = \"test\"\n");
    std::fs::write(home.config_file(), group + &mirror.text(home)).expect("a file");
    Daemon::start_written(home, &[])
}

#[test]
fn the_alerts_pass_their_unit_tests_and_each_has_a_firing_and_a_quiet_case() {
    for (arguments, file) in [(["check", "rules"], RULES), (["test", "rules"], RULE_TESTS)] {
        let (passed, text) = promtool(arguments, Some(&packaged(file)), "");
        assert!(passed && !text.contains("lint error"), "{text}");
    }
    let tests = read(RULE_TESTS);
    let names = BTreeSet::from_iter(alerts().into_keys());
    let firing = r#"alertname="(\w+)", alertstate="firing".*\n.*\n +exp_samples:\n +- "#;
    assert_eq!(BTreeSet::from_iter(find_all(firing, &tests)), names, "firing");
    let quiet = r"alertname: (\w+), exp_alerts: \[\]";
    assert_eq!(BTreeSet::from_iter(find_all(quiet, &tests)), names, "quiet");
    let documented = find_all(r"`(Tidegate\w+)`", &read("../docs/reference/metrics.md"));
    assert_eq!(BTreeSet::from_iter(documented), names, "docs/reference/metrics.md");
}

#[test]
fn the_dashboard_has_valid_queries_and_a_unit_in_every_panel() {
    let dashboard = dashboard();
    for panel in items(&dashboard["panels"]).filter(|panel| panel["type"] != "row") {
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{}", panel["title"]);
        assert!(panel["fieldConfig"]["defaults"]["unit"].is_string(), "{}", panel["title"]);
    }
    let rules = dashboard_queries().into_iter().enumerate().map(|(number, query)| {
        let expression = query.expression.replace("$__rate_interval", "1m");
        json!({ "record": format!("query_{number}"), "expr": expression })
    });
    // JSON is also YAML.
    let groups = json!({ "groups": [{ "name": "dashboard", "rules": Vec::from_iter(rules) }] });
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), groups.to_string()).expect("a written file");
    let (passed, text) = promtool(["check", "rules"], Some(file.path()), "");
    assert!(passed, "{text}");
}

#[test]
fn a_daemon_exports_every_name_in_the_alerts_and_the_dashboard() {
    // A unit test on series that no daemon exports would prove nothing.
    let series = find_all(r"series: '([^']*)'", &read(RULE_TESTS)).into_iter();
    let series = series.map(|expression| Query { expression, printed: Vec::new() });
    let queries: Vec<_> = alerts().into_values().chain(dashboard_queries()).chain(series).collect();
    let webhooks = Port::hold();
    let (_stage, daemon) = start_every_kind(&webhooks);
    let home = Home::new();
    let closed = Port::hold();
    let member = start_member(&home, &closed);
    let gateway = Gateway::to(&[closed.address().to_string()]);
    let Some(brokers) = Loopbacks::with_nodes("the metrics of nodes", 3) else { return };
    let reader_home = Home::new();
    let config = Config::between(brokers.down.address(), brokers.up.address()).pattern("*", "*");
    let cluster_reader = Daemon::start(&reader_home, &config);
    let mut exported = Exported::new();
    let begun = Instant::now();
    exported.add(&gateway.get("/metrics").1);
    let scrape = eventually(limit() * 2, "every name", || {
        let (_, scrape) = daemon.get("/metrics").ok()?;
        exported.add(&scrape);
        exported.add(&member.get("/metrics").ok()?.1);
        exported.add(&cluster_reader.get("/metrics").ok()?.1);
        let missing = BTreeSet::from_iter(queries.iter().flat_map(|it| exported.missing(it)));
        assert!(missing.is_empty() || begun.elapsed() < limit(), "{missing:?} not in\n{scrape}");
        missing.is_empty().then_some(scrape)
    });

    let misspelled = r#"sum by (shards) (tidegate_feeds{status="error",key="a"}) + tidegate_feed"#;
    let query = Query { expression: misspelled.to_owned(), printed: vec!["topic".to_owned()] };
    assert_eq!(exported.missing(&query).len(), 5, "{:?}", exported.missing(&query));

    // Only a released name may break the naming conventions.
    let (_, findings) = promtool(["check", "metrics"], None, &scrape);
    let names = BTreeSet::from_iter(findings.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!(Vec::from_iter(names), ["tidegate_mirror_round_trip_milliseconds"], "{findings}");
}
