//! `tidegate plan`, and `tidegate check` with patterns.

use std::collections::BTreeMap;
use std::path::PathBuf;

use regex::Regex;
use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::Control;

use crate::support::stage::limit;
use crate::support::{
    Cluster, Config, Daemon, Groups, Home, Loopbacks, Pair, Workload, eventually, unique_topic,
    when,
};

fn write(cluster: &dyn Cluster, topic: &TopicName, count: u64) {
    let messages: Vec<_> = (0..count).map(|n| Workload::new(1).message(0, n, 1_000)).collect();
    cluster.append(topic, 0, &messages);
}

/// A mirror of the topics in `stream`, which may be a pattern.
fn all_of(pair: &Pair, stream: &str) -> Config {
    Config::new(pair).topic(&TopicName::new(stream, "*"))
}

/// A pattern cannot be renamed to itself.
fn text_of(home: &Home, config: &Config) -> String {
    let renaming = Regex::new(r#", to_stream = "[^"]*", to_topic = "\*""#).expect("a pattern");
    renaming.replace_all(&config.text(home), "").into_owned()
}

fn run(home: &Home, config: &Config, line: &str) -> (i32, String) {
    std::fs::write(home.config_file(), text_of(home, config)).expect("a file");
    run_written(home, line)
}

fn run_written(home: &Home, line: &str) -> (i32, String) {
    let file = home.config_file().display().to_string();
    let arguments: Vec<&str> = line.split(' ').chain(["--config", &file]).collect();
    let (code, out, err) = home.run(&arguments);
    (code, if out.is_empty() { err } else { out })
}

#[track_caller]
fn plan(home: &Home, config: &Config, code: i32) -> Value {
    let (seen, out) = run(home, config, "plan --json");
    assert_eq!(seen, code, "{out}");
    out.parse().expect("JSON")
}

fn files(home: &Home) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(home.state_dir()).expect("a directory").flatten();
    paths.map(|it| (it.path(), std::fs::read(it.path()).expect("a file"))).collect()
}

/// The topics, their options and the number of sends.
fn content(broker: &Control, cluster: &dyn Cluster) -> String {
    let info =
        |(stream, topic, _): (String, String, u32)| cluster.topic(&TopicName::new(&stream, &topic));
    format!("{:?}", (Vec::from_iter(broker.all_partitions().into_iter().map(info)), broker.acked()))
}

#[test]
fn a_plan_names_what_happens_to_each_topic_and_changes_nothing() {
    let Some(Loopbacks { pair, up, down, .. }) = Loopbacks::start("plan") else { return };
    for name in ["full", "new", "over", "over2", "tmp"] {
        up.create_topic("s", name, 2);
    }
    up.create_topic_with("s", "grown", 3, &[("message_expiry", "720h")]).expect("a topic");
    down.create_topic_with("s", "grown", 1, &[("message_expiry", "1h")]).expect("a topic");
    down.create_topic("s", "full", 2);
    write(&*pair.down, &TopicName::new("s", "full"), 1);
    write(&*pair.up, &TopicName::new("s", "new"), 30);
    let exclude: toml::Table = "it = [{ stream = 's', topic = 't*' }]".parse().expect("TOML");
    let config =
        all_of(&pair, "*").source("exclude", exclude["it"].clone()).source("max_topics", 3);
    let home = Home::new();
    let state = || (content(&up, &*pair.up), content(&down, &*pair.down), files(&home));
    let before = state();

    let shown = plan(&home, &config, 1);
    let size = pair.up.topic(&TopicName::new("s", "new")).expect("a topic").size;
    let expected = json!({
        "topics": 3, "create": 1, "grow": 1, "change_options": 1, "blocked": 1, "refused": 2,
        "skipped": 0, "excluded": 1, "messages": 30, "bytes": size,
    });
    assert_eq!(shown["totals"], expected, "{shown:#}");
    let (_, text) = run(&home, &config, "plan");
    for words in
        ["partitions +2, message_expiry 1h -> 720h", "excluded: s/tmp", "no saved position"]
    {
        assert!(text.contains(words), "{words}: {text}");
    }
    let unsynced = plan(&home, &config.clone().source("sync_topic_options", false), 1);
    assert_eq!(unsynced["totals"]["change_options"], 1, "a limit is always raised");
    assert_eq!(run(&home, &config, "plan --source other").0, 2);
    assert_eq!(state(), before);
    down.stop();
    assert_eq!(run(&home, &config, "plan").0, 4);
}

#[test]
fn a_plan_counts_from_the_start_or_the_saved_position_and_skips_a_copy() {
    let pair = Pair::start();
    let home = Home::new();
    let topic = unique_topic("lag-plan");
    pair.up.create_topic(&topic, 1);
    write(&*pair.up, &topic, 30);
    let config = Config::new(&pair).topic(&topic);
    let messages = |config: &Config| plan(&home, config, 0)["totals"]["messages"].clone();
    for (start, count) in [
        (toml::Value::from("earliest"), 30),
        ("latest".into(), 0),
        (10.into(), 20),
        ("2001-01-01T00:00:00Z".into(), 30),
        ("2201-01-01T00:00:00Z".into(), 0),
    ] {
        let config = config.clone().source("initial_offset", start.clone());
        assert_eq!(messages(&config), count, "{start}");
    }
    let daemon = Daemon::start(&home, &config);
    eventually(limit(), "a saved copy", || when(daemon.feed(&topic, 0)?["durable_position"] == 30));
    assert_eq!(messages(&config), 0, "beside the daemon");
    daemon.stop();
    write(&*pair.up, &topic, 5);
    let before = files(&home);
    assert_eq!(messages(&all_of(&pair, &topic.stream)), 5);
    assert_eq!(files(&home), before);

    // The name of a mark never changes.
    let stream = &topic.stream;
    let copy = TopicName::new(&topic.stream, "back");
    pair.up.create_topic(&copy, 1);
    let created_at = pair.down.topic(&topic).expect("the copy").created_at;
    let mark = format!("tidegate.copy-of.{created_at}.{}.{topic}", stream.len());
    Groups::at(&pair.up.address()).create(&copy, &mark);
    let totals = plan(&home, &all_of(&pair, stream), 0)["totals"].clone();
    assert!(totals["skipped"] == 1 && totals["topics"] == 1, "{totals}");
    Groups::at(&pair.up.address()).create(&topic, &mark);
    assert_eq!(plan(&home, &config, 1)["totals"]["refused"], 1, "a listed copy stops with echo");
    pair.up.delete_stream(&topic.stream);
    pair.down.delete_stream(&topic.stream);
}

#[test]
fn a_check_of_a_thousand_topics_fits_a_page() {
    let Some(Loopbacks { pair, up, down, .. }) = Loopbacks::start("check") else { return };
    for number in 0..1000 {
        let (stream, topic) = (format!("s{}", number % 20), format!("t{number}"));
        up.create_topic(&stream, &topic, 1);
        if number < 100 {
            down.create_topic(&stream, &topic, 1);
            write(&*pair.down, &TopicName::new(&stream, &topic), 1);
        }
    }
    let (code, text) = run(&Home::new(), &all_of(&pair, "s*"), "check");
    assert!(code == 1 && text.lines().count() < 50, "{text}");
    assert!(text.matches("tidegate state rebuild").count() <= 2, "{text}");
    for words in ["select 1000 topics", "and 90 more topics", "and 899 more topics"] {
        assert!(text.contains(words), "{words}: {text}");
    }
}

#[test]
fn a_check_names_the_grants_of_discovery_option_sync_and_dead_letters() {
    let Some(Loopbacks { pair, up, down, .. }) = Loopbacks::start("grants") else { return };
    up.create_topic_with("s", "t", 1, &[("message_expiry", "1h")]).expect("a topic");
    down.create_topic("s", "t", 1);
    down.create_topic("dead", "letters", 1);
    let home = Home::new();
    let text =
        text_of(&home, &all_of(&pair, "s*")).replace("username = \"iggy\"", "username = \"few\"");
    let keys = "[sources.mirror]\non_bad_record = \"dead_letter\"\n\
                dead_letter = { stream = \"dead\", topic = \"letters\" }\n";
    std::fs::write(home.config_file(), text.replace("[sources.mirror]\n", keys)).expect("a file");
    let grant = |broker: &Control, grants: &[&str]| {
        broker.set_user("few", "iggy", grants).expect("known names");
    };
    grant(&up, &["read_topic s/t"]);
    let needed = [
        "read_topic s/t",
        "send_messages s/t",
        "read_topic dead/letters",
        "manage_topic s/t",
        "send_messages dead/letters",
    ];
    grant(&down, &needed[..3]);
    for (words, broker, granted) in [
        ("grant the global read_streams", &up, &["read_streams"][..]),
        ("grant manage_topic on topic s/t", &down, &needed[..4]),
        ("grant send_messages on topic dead/letters", &down, &needed[..]),
    ] {
        let (code, text) = run_written(&home, "check");
        assert!(code == 4 && text.contains(words), "{words}: {text}");
        grant(broker, granted);
    }
    let (code, text) = run_written(&home, "check");
    assert!(code == 0 && text.contains("warning: sources.mirror: s*/*"), "{text}");
}
