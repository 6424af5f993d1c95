//! The plug-in of Tidegate's tests. It writes its calls to `dir/calls`, and files in `dir` script
//! it: `batch-N` has a line `TOPIC PAYLOAD` for each message, and `on-CALL` names a fault.

#![allow(clippy::disallowed_methods, reason = "a plug-in has files and threads")]

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use tidegate_source::{Destination, Header, Message, Mode, Partitioning, Result, Source};

#[derive(serde::Deserialize)]
struct Config {
    dir: PathBuf,
    mode: String,
}

struct Scripted {
    dir: PathBuf,
    batches: u64,
}

impl Scripted {
    fn call(&self, name: &str, state: u64) -> Result<()> {
        let mut calls =
            fs::File::options().create(true).append(true).open(self.dir.join("calls"))?;
        calls.write_all(format!("{name} {state}\n").as_bytes())?;
        println!("a plug-in may print");
        match fs::read_to_string(self.dir.join(format!("on-{name}"))).as_deref() {
            Ok("crash") => panic!("the scripted crash"),
            Ok("hang") => loop {
                std::thread::park();
            },
            Ok(_) => Err(format!("the scripted failure of {name}").into()),
            Err(_) => Ok(()),
        }
    }
}

fn message(line: &str) -> Message {
    let (topic, payload) = line.split_once(' ').unwrap_or((line, ""));
    let mut message = Message::new(payload);
    message.headers.push(Header::new("from", "script"));
    let (topic, partition) = topic.split_once('#').unwrap_or((topic, ""));
    let mut destination = Destination::new("scripted", topic);
    destination.partitioning =
        partition.parse().map_or(Partitioning::Balanced, Partitioning::PartitionId);
    message.destination = (topic != "-").then_some(destination);
    message
}

impl Source for Scripted {
    type Config = Config;
    type State = u64;
    const STATE_VERSION: u32 = 2;

    fn mode(config: &Config) -> Mode {
        match config.mode.as_str() {
            "cdc" => Mode::Cdc,
            "polling" => Mode::Polling { destructive: false },
            _ => Mode::Opaque,
        }
    }

    fn open(config: Config, state: Option<&u64>) -> Result<Scripted> {
        let source = Scripted { dir: config.dir, batches: state.copied().unwrap_or(0) };
        source.call("open", source.batches)?;
        Ok(source)
    }

    fn poll(&mut self) -> Result<Option<(Vec<Message>, u64)>> {
        let file = self.dir.join(format!("batch-{}", self.batches + 1));
        let Ok(text) = fs::read_to_string(file) else { return Ok(None) };
        self.batches += 1;
        self.call("poll", self.batches)?;
        Ok(Some((text.lines().map(message).collect(), self.batches)))
    }

    fn commit(&mut self, state: &u64) -> Result<()> {
        self.call("commit", *state)
    }

    fn abandon(&mut self, state: &u64) -> Result<()> {
        self.call("abandon", *state)
    }
}

tidegate_source::export!(Scripted);
