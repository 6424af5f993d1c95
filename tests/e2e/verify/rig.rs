//! One mirrored topic, and the commands that read it.

use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Message;

use crate::support::{
    Cluster, Config, Daemon, Home, Pair, Workload, eventually, unique_topic, when,
};

pub const LIMIT: Duration = Duration::from_secs(60);

pub struct Rig {
    pub pair: Pair,
    pub home: Home,
    pub config: Config,
    pub topic: TopicName,
    pub partitions: u32,
    /// The source selects every topic of the stream.
    pub has_pattern: bool,
    /// The `[coordination]` table, or nothing.
    pub coordination: String,
}

impl Rig {
    /// Each partition has `messages`.
    pub fn new(pair: &Pair, partitions: u32, messages: u64) -> Rig {
        let topic = unique_topic("verify");
        pair.up.create_topic(&topic, partitions);
        let config = Config::new(pair).topic(&topic).daemon("shards", 1);
        let pair = pair.clone();
        let home = Home::new();
        let has_pattern = false;
        let coordination = String::new();
        let rig = Rig { pair, home, config, topic, partitions, has_pattern, coordination };
        (0..partitions).for_each(|partition| rig.write(&*rig.pair.up, partition, 0..messages));
        rig
    }

    /// The same, copied by a daemon that has stopped.
    pub fn copied(pair: &Pair, partitions: u32, messages: u64) -> Rig {
        let rig = Rig::new(pair, partitions, messages);
        rig.mirror().stop();
        rig
    }

    pub fn message(partition: u32, number: u64) -> Message {
        Workload::new(7).message(partition, number, 1_700_000_000_000_000 + number)
    }

    /// In batches of ten.
    pub fn write(&self, cluster: &dyn Cluster, partition: u32, numbers: Range<u64>) {
        let messages: Vec<_> = numbers.map(|number| Rig::message(partition, number)).collect();
        for batch in messages.chunks(10) {
            cluster.append(&self.topic, partition, batch);
        }
    }

    /// Writes the configuration, and returns its path.
    pub fn config_file(&self) -> String {
        let mut text = self.config.text(&self.home);
        let TopicName { stream, topic } = &self.topic;
        if self.has_pattern {
            let listed = format!("{topic:?}, to_stream = {stream:?}, to_topic = {topic:?}");
            text = text.replace(&listed, "\"*\"");
        }
        text.push_str(&self.coordination);
        // A daemon that is starting may be reading it.
        if std::fs::read_to_string(self.home.config_file()).ok().as_ref() != Some(&text) {
            std::fs::write(self.home.config_file(), text).expect("a configuration file");
        }
        self.home.config_file().display().to_string()
    }

    pub fn start(&self) -> Daemon {
        self.config_file();
        Daemon::start_written(&self.home, &[])
    }

    /// A daemon that has caught up.
    #[track_caller]
    pub fn mirror(&self) -> Daemon {
        let mut daemon = self.start();
        self.catch_up(&mut daemon);
        daemon
    }

    #[track_caller]
    pub fn catch_up(&self, daemon: &mut Daemon) {
        for partition in 0..self.partitions {
            let end = self.pair.up.end(&self.topic, partition);
            eventually(LIMIT, "a saved copy", || {
                daemon.assert_running();
                let feed = daemon.feed(&self.topic, partition)?;
                when(feed["durable_position"] == end && feed["reason"] == "")
            });
        }
    }

    /// The exit code, and standard output followed by standard error.
    pub fn run(&self, words: &[&str]) -> (i32, String) {
        let file = self.config_file();
        let (code, out, err) = self.home.run(&[words, &["--config", &file]].concat());
        (code, out + &err)
    }

    #[track_caller]
    pub fn says(&self, words: &[&str], code: i32, phrases: &[&str]) -> String {
        let (seen, text) = self.run(words);
        assert_eq!(seen, code, "{text}");
        phrases.iter().for_each(|it| assert!(text.contains(it), "no {it:?} in {text}"));
        text
    }

    #[track_caller]
    pub fn json(&self, words: &[&str], code: i32) -> Value {
        let text = self.says(&[words, &["--json"]].concat(), code, &[]);
        serde_json::from_str(text.lines().next().unwrap_or_default()).expect(&text)
    }
}
