//! Mirrors with patterns: topics that exist, are created later, are deleted, or are refused.

use serde_json::Value;
use tidegate::batch::TopicName;

use super::{Rig, limit, ready, source, text, write};
use crate::support::{Config, Daemon, Pair, compare, eventually, when};

/// A mirror of every stream whose name begins with that of the rig's own.
struct Patterns {
    rig: Rig,
    /// The suffixes of the streams to delete at the end.
    streams: &'static [&'static str],
}

impl Patterns {
    fn new(streams: &'static [&'static str]) -> Patterns {
        let pair = Pair::start();
        let mut rig = Rig::without_topic(&pair, 1);
        rig.config = Config::new(&pair).pattern(&format!("{}.*", rig.topic.stream), "*");
        Patterns { rig, streams }
    }

    fn name(&self, stream: &str, topic: &str) -> TopicName {
        TopicName::new(&format!("{}.{stream}", self.rig.topic.stream), topic)
    }

    /// An upstream topic of two partitions, each with ten messages.
    fn create(&self, stream: &str, topic: &str) -> TopicName {
        let name = self.name(stream, topic);
        self.rig.pair.up.create_topic(&name, 2);
        self.write(&name, 0..10);
        name
    }

    fn write(&self, topic: &TopicName, numbers: std::ops::Range<u64>) {
        let Rig { pair, workload, .. } = &self.rig;
        (0..2).for_each(|it| write(&*pair.up, topic, workload, it, numbers.clone()));
    }

    #[track_caller]
    fn assert_copied(&self, from: &TopicName, to: &TopicName) {
        let (up, down) = (&*self.rig.pair.up, &*self.rig.pair.down);
        let what = format!("the copy of {from}");
        eventually(limit(), &what, || when(down.total(to, 2) >= up.total(from, 2)));
        let report = compare(up, from, down, to, 2);
        assert!(report.is_exact(), "{from}: {report}");
    }

    #[track_caller]
    fn wait_caught_up(&self) {
        let config = self.rig.home.config_file().display().to_string();
        let wait = ["status", "--wait-caught-up", "--timeout", "2m", "--config", &config];
        let (code, out, err) = self.rig.home.run(&wait);
        assert_eq!(code, 0, "{out}{err}");
    }
}

impl Drop for Patterns {
    fn drop(&mut self) {
        let Pair { up, down } = &self.rig.pair;
        if up.control().is_none() && !std::thread::panicking() {
            for name in self.streams.iter().map(|stream| self.name(stream, "").stream) {
                up.delete_stream(&name);
                down.delete_stream(&name);
                down.delete_stream(&format!("dr-{name}"));
            }
        }
    }
}

#[track_caller]
fn finding(daemon: &Daemon, reason: &str) -> Value {
    eventually(limit(), &format!("the finding {reason:?}"), || {
        let findings = source(daemon, "mirror")?["findings"].as_array()?.clone();
        findings.into_iter().find(|it| it["reason"] == reason)
    })
}

#[test]
fn later_topics_are_copied_from_their_first_message_across_kills() {
    let mut it = Patterns::new(&["a", "b"]);
    it.rig.set(|config| config.source("initial_offset", "latest").daemon("shards", 1));
    let old = it.create("a", "old");
    let daemon = it.rig.start();
    it.wait_caught_up();
    it.write(&old, 10..15);
    let running = it.create("a", "while-running");
    it.assert_copied(&running, &running);
    let just_before = it.create("a", "just-before");
    daemon.kill();

    let stopped = it.create("b", "while-stopped");
    it.write(&running, 10..20);
    it.rig.set(|config| config.daemon("shards", "auto"));
    let daemon = it.rig.start();
    it.wait_caught_up();
    let down = &it.rig.pair.down;
    assert_eq!([&old, &stopped].map(|topic| down.total(topic, 2)), [10, 20], "when caught up");
    [&running, &just_before, &stopped].into_iter().for_each(|name| it.assert_copied(name, name));
    daemon.stop();
    assert_eq!(it.rig.saved("feeds").map(|feeds| feeds.len()), Some(8));

    it.rig.state(&["reset", "--topic", &stopped.to_string()]);
    it.rig.state(&["rebuild", "--topic", &stopped.to_string()]);
    it.write(&stopped, 10..20);
    let _daemon = it.rig.start();
    it.assert_copied(&stopped, &stopped);
}

#[test]
fn an_exclusion_that_matches_no_topic_is_named_by_check_and_in_the_log() {
    let mut it = Patterns::new(&["a"]);
    let exclude: toml::Table =
        "it = [{ stream = '*', topic = 'Secret%' }, { stream = '*', topic = 'tmp' }]"
            .parse()
            .expect("TOML");
    it.rig.set(|config| config.source("exclude", exclude["it"].clone()));
    let [secrets, _] = ["secrets", "tmp"].map(|topic| it.create("a", topic));
    let daemon = it.rig.start();
    let advice = format!("if you mean {secrets}");
    eventually(limit(), "a warning", || when(daemon.lines().iter().any(|it| it.contains(&advice))));
    let config = it.rig.home.config_file().display().to_string();
    let (_, out, err) = it.rig.home.run(&["check", "--config", &config]);
    let said = format!("{out}{err}").split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(said.contains(&advice) && said.matches("matches no topic").count() == 1, "{said}");
}

#[test]
fn exclude_prefixes_and_the_limit_decide_what_is_copied() {
    let mut it = Patterns::new(&["a"]);
    let exclude: toml::Table =
        "it = [{ stream = \"*\", topic = \"tmp-*\" }]".parse().expect("TOML");
    it.rig.set(|config| {
        let config = config.source("stream_prefix", "dr-").source("topic_prefix", "x-");
        config.source("exclude", exclude["it"].clone()).source("max_topics", 2)
    });
    let copy = |name: &TopicName| {
        TopicName::new(&format!("dr-{}", name.stream), &format!("x-{}", name.topic))
    };
    let mut daemon = it.rig.start();
    it.rig.source_reason(&mut daemon, "no_topics");
    ready(&mut daemon);
    it.wait_caught_up();

    let [excluded, _, one, two] =
        ["tmp-1", &"n".repeat(254), "one", "two"].map(|topic| it.create("a", topic));
    [&one, &two].into_iter().for_each(|name| it.assert_copied(name, &copy(name)));
    assert!(text(&finding(&daemon, "topic_refused")["detail"]).contains("256 bytes"));
    let extra = it.create("a", "extra");
    assert!(text(&finding(&daemon, "too_many_topics")["detail"]).contains("/extra"));
    daemon.kill();

    it.write(&two, 10..20);
    let daemon = it.rig.start();
    it.assert_copied(&two, &copy(&two));
    finding(&daemon, "too_many_topics");
    assert!([&excluded, &extra].iter().all(|name| it.rig.pair.down.topic(&copy(name)).is_none()));
}

#[test]
fn a_deleted_topic_is_retired_and_its_deletion_is_neither_propagated_nor_undone() {
    let mut it = Patterns::new(&["a"]);
    it.rig.set(|config| config.source("on_missing_upstream", "create"));
    let [kept, gone] = ["kept", "gone"].map(|topic| it.create("a", topic));
    let daemon = it.rig.start();
    it.wait_caught_up();
    it.rig.pair.up.delete_topic(&gone);
    eventually(limit(), "the topic's retirement", || when(daemon.feed(&gone, 0).is_none()));
    daemon.kill();

    let mut daemon = it.rig.start();
    ready(&mut daemon);
    it.wait_caught_up();
    let has_no_lag = || when(source(&daemon, "mirror")?["totals"]["lag_seconds"] == 0.0);
    eventually(limit(), "a lag of zero beside the deleted topic", has_no_lag);
    eventually(limit(), "the topic stays retired", || when(daemon.feed(&gone, 0).is_none()));
    it.write(&kept, 10..20);
    it.assert_copied(&kept, &kept);
    it.wait_caught_up();
    assert_eq!(daemon.feed(&gone, 0), None);
    assert!(it.rig.pair.up.topic(&gone).is_none());
    assert_eq!(it.rig.pair.down.total(&gone, 2), 20);
}

#[test]
fn deleting_a_copied_topic_keeps_the_source_running_unless_all_topics_vanish() {
    let mut it = Patterns::new(&["a"]);
    it.rig.set(|config| config.source("reset_grace", "10m"));
    let [kept, gone] = ["kept", "gone"].map(|topic| it.create("a", topic));
    let mut daemon = it.rig.start();
    it.wait_caught_up();
    it.rig.pair.up.delete_topic(&gone);
    for _ in 0..2 {
        daemon.wait_for_reason(limit(), &gone, 0, "upstream_deleted");
        ready(&mut daemon);
        it.wait_caught_up();
        let loss = || source(&daemon, "mirror")?["totals"]["failover_loss_seconds"].as_f64();
        std::thread::sleep(std::time::Duration::from_secs(3));
        eventually(limit(), "a small loss in a failover", || loss().filter(|it| *it < 3.0));
        daemon.stop();
        daemon = it.rig.start();
    }
    it.rig.pair.up.delete_topic(&kept);
    assert!(text(&finding(&daemon, "waiting_upstream")["detail"]).contains("lists no topic"));
}

#[test]
fn a_mirror_has_not_caught_up_until_its_empty_topics_exist() {
    let mut it = Patterns::new(&["a"]);
    it.rig.set(|config| config.up("request_timeout", "8s"));
    it.create("a", "written");
    let empty = it.name("a", "empty");
    it.rig.pair.up.create_topic(&empty, 2);
    let _daemon = it.rig.start();
    it.wait_caught_up();
    assert!(it.rig.pair.down.topic(&empty).is_some());
}
