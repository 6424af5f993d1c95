//! A whole cluster is mirrored under kills, verified and cut over, and a consumer group of the
//! official SDK continues at the destination.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Message;

use crate::support::{
    Cluster, Config, Daemon, Home, Pair, eventually, seed, skipped, unique, when,
};

const TEST: &str = "the_official_client_continues_after_a_cutover_of_1000_topics";
const STREAMS: usize = 20;
const TOPICS: usize = 1_000;
/// The topics that exist at the first start. The others follow in equal shares, one per kill.
const OLD: usize = 400;
const KILLS: usize = 3;
/// `initial_offset`, which gives each old topic a delta.
const SKIPPED: u64 = 2;
/// The messages of a partition at its creation, and the number that is added later.
const FIRST: u64 = 6;
const LATER: u64 = 3;
/// The topics that the group reads, and how many messages of each it reads upstream.
const READ: [(usize, usize); 6] = [(0, 9), (1, 4), (2, 9), (OLD, 7), (OLD + 1, 0), (TOPICS - 1, 1)];
const LIMIT: Duration = Duration::from_secs(600);

/// A message as the consumer has seen it.
#[derive(Debug)]
struct Read {
    partition: u32,
    offset: u64,
    id: u128,
}

struct Migration {
    pair: Pair,
    home: Home,
    prefix: String,
    phase_started: Instant,
}

fn partitions(topic: usize) -> u32 {
    if topic.is_multiple_of(100) { 2 } else { 1 }
}

fn id(topic: usize, partition: u32, number: u64) -> u128 {
    ((topic as u128 + 1) << 64) + (u128::from(partition) << 32) + u128::from(number)
}

/// The ids of a partition from this upstream offset on, once everything is written.
fn ids(topic: usize, partition: u32, from: u64) -> Vec<u128> {
    (from..FIRST + LATER).map(|number| id(topic, partition, number)).collect()
}

fn first_copied(topic: usize) -> u64 {
    if topic < OLD { SKIPPED } else { 0 }
}

impl Migration {
    /// Old topics fill the first streams, so later ones bring new streams too.
    fn name(&self, topic: usize) -> TopicName {
        let stream = format!("{}.{}", self.prefix, topic / (TOPICS / STREAMS));
        TopicName::new(&stream, &format!("topic-{topic}"))
    }

    fn write(&self, up: &dyn Cluster, topic: usize, numbers: Range<u64>) {
        for partition in 0..partitions(topic) {
            let message = |number| Message {
                id: id(topic, partition, number),
                origin_timestamp: 1_700_000_000_000_000 + number,
                payload: format!("{topic} {partition} {number}").into(),
                user_headers: Default::default(),
            };
            up.append(&self.name(topic), partition, &Vec::from_iter(numbers.clone().map(message)));
        }
    }

    fn create(&self, up: &dyn Cluster, topic: usize) {
        up.create_topic(&self.name(topic), partitions(topic));
        self.write(up, topic, 0..FIRST);
    }

    /// The waits are near the defaults, because a thousand feeds multiply each of them.
    fn start(&self) -> Daemon {
        let config = Config::new(&self.pair).pattern(&format!("{}.*", self.prefix), "*");
        let config = config
            .daemon("log_level", "info")
            .up("request_timeout", "30s")
            .down("request_timeout", "30s")
            .source("state_interval", "500ms")
            .source("discovery_interval", "2s")
            .source("reset_grace", "60s")
            .source("initial_offset", SKIPPED as i64)
            .source("sync_consumer_offsets", true);
        Daemon::start(&self.home, &config)
    }

    /// Waits until the first message that is due in this topic has been copied.
    #[track_caller]
    fn wait_for_copy(&self, daemon: &mut Daemon, topic: usize) {
        let down = self.pair.down.clone();
        let name = self.name(topic);
        eventually(LIMIT, &format!("a copy in {name}"), || {
            daemon.assert_running();
            std::thread::sleep(Duration::from_millis(50));
            when(down.end(&name, 0) > 0)
        });
    }

    /// Runs a subcommand that must succeed, and returns its standard output.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        let file = self.home.config_file().display().to_string();
        let (code, out, err) =
            self.home.run(&Vec::from_iter(line.split(' ').chain(["--config", &file])));
        assert_eq!(code, 0, "{line}: {out}{err}");
        out
    }

    #[track_caller]
    fn consume(&self, cluster: &dyn Cluster, topic: usize, most: usize) -> Vec<Read> {
        let TopicName { stream, topic } = self.name(topic);
        let address = cluster.address();
        let most = most.to_string();
        let arguments: [&str; 5] = [&address, "billing", &stream, &topic, &most];
        let output = Command::new(consumer()).args(arguments).output().expect("the consumer");
        assert!(output.status.success(), "{output:?}");
        let read = |line: &str| {
            let mut words = line.split(' ');
            let partition = words.next()?.parse().ok()?;
            let offset = words.next()?.parse().ok()?;
            Some(Read { partition, offset, id: words.next()?.parse().ok()? })
        };
        String::from_utf8_lossy(&output.stdout).lines().map(|it| read(it).expect(it)).collect()
    }

    fn finish(&mut self, phase: &str) {
        println!("{phase}: {:.1?}", self.phase_started.elapsed());
        self.phase_started = Instant::now();
    }

    /// Returns the daemon of the last restart.
    fn mirror_under_kills(&mut self) -> Daemon {
        let mut random = fastrand::Rng::with_seed(seed(TEST));
        let up = self.pair.up.clone();
        (0..OLD).for_each(|topic| self.create(&*up, topic));
        self.finish("the old topics are written");
        let mut daemon = self.start();
        // The first listing is saved by then, so all further topics are new.
        self.wait_for_copy(&mut daemon, 0);
        self.finish("the first copy arrives");

        let share = (TOPICS - OLD) / KILLS;
        for first in (OLD..TOPICS).step_by(share) {
            let up = self.pair.up.clone();
            let kill_at = first + random.usize(share / 2..share);
            for topic in first..first + share {
                self.create(&*up, topic);
                self.write(&*up, topic - OLD, FIRST..FIRST + LATER);
                if topic == kill_at {
                    // The daemon is at work on this share.
                    self.wait_for_copy(&mut daemon, first);
                    daemon.kill();
                    daemon = self.start();
                }
            }
            self.finish("topics are created, with a kill");
        }
        daemon
    }

    /// Requires each message once and in order, without the product's own comparison.
    fn assert_copied(&self) {
        let down = self.pair.down.clone();
        for topic in 0..TOPICS {
            for partition in 0..partitions(topic) {
                let copies = down.dump(&self.name(topic), partition, 0);
                let copies = Vec::from_iter(copies.iter().map(|message| message.id));
                assert_eq!(copies, ids(topic, partition, first_copied(topic)), "topic {topic}");
            }
        }
    }

    /// The group reads the rest of the topic at the destination.
    fn assert_continues(&self, topic: usize, before: &[Read]) {
        let after = self.consume(&*self.pair.down, topic, 100);
        for partition in 0..partitions(topic) {
            let both = before.iter().chain(&after).filter(|it| it.partition == partition);
            let all = Vec::from_iter(both.map(|it| it.id));
            assert_eq!(all, ids(topic, partition, 0), "topic {topic}: {before:?}, then {after:?}");
        }
        for Read { partition, offset, id: seen } in after {
            assert_eq!(seen, id(topic, partition, offset + first_copied(topic)), "the delta");
        }
    }
}

impl Drop for Migration {
    fn drop(&mut self) {
        if self.pair.up.control().is_none() && !std::thread::panicking() {
            for topic in (0..TOPICS).step_by(TOPICS / STREAMS) {
                self.pair.up.delete_stream(&self.name(topic).stream);
                self.pair.down.delete_stream(&self.name(topic).stream);
            }
        }
    }
}

/// `scripts/test` builds it, and then selects this test by the start of its name.
fn consumer() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_tidegate")).with_file_name("examples/sdk_consumer")
}

#[test]
fn the_official_client_continues_after_a_cutover_of_1000_topics() {
    if !consumer().is_file() {
        return skipped(TEST, "it needs: cargo build -p tidegate-sdk --example sdk_consumer");
    }
    let pair = Pair::start();
    let home = Home::new();
    let prefix = unique("migration");
    let mut it = Migration { pair, home, prefix, phase_started: Instant::now() };
    let daemon = it.mirror_under_kills();
    let wait = "status --wait-caught-up --timeout 10m";
    it.run(wait);
    it.finish("the copy catches up");

    daemon.kill();
    let Pair { up, .. } = it.pair.clone();
    (TOPICS - OLD..TOPICS).for_each(|topic| it.write(&*up, topic, FIRST..FIRST + LATER));
    let before = READ.map(|(topic, count)| it.consume(&*up, topic, count));
    assert_eq!(before.each_ref().map(Vec::len), READ.map(|(_, count)| count));
    it.finish("the group reads upstream");
    let daemon = it.start();
    it.run(wait);
    it.finish("a restart with all topics catches up");

    let copies = |topic| u64::from(partitions(topic)) * (FIRST + LATER - first_copied(topic));
    let total: u64 = (0..TOPICS).map(copies).sum();
    // The comparison ends at the saved positions, which trail the copy.
    eventually(LIMIT, "a comparison of every message", || {
        let report: Value = it.run("verify --json").parse().expect("JSON");
        when(report["result"] == "equal" && report["messages"]["compared"] == total)
    });
    it.finish("verify");

    let report = it.run("cutover --source mirror --quiet-period 1s --timeout 10m --json");
    let report: Value = report.parse().expect("JSON");
    assert_eq!((&report["result"], &report["marked_topics"]), (&"cut_over".into(), &TOPICS.into()));
    it.finish("cutover");
    daemon.stop();
    it.finish("the daemon stops");

    for ((topic, _), before) in READ.iter().zip(&before) {
        it.assert_continues(*topic, before);
    }
    it.assert_copied();
    it.finish("the destination is read");
}
