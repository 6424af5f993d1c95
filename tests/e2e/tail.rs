//! `tidegate tail` and `tidegate topics`, without a daemon.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::{Crash, Message, ServerVersion};

use crate::support::{Config, Home, Loopbacks, Proxy, Versions, eventually, require_program};

const PROGRAM: &str = env!("CARGO_BIN_EXE_tidegate");

/// A mirror's configuration, whose destination `down` has `shop/orders` with three partitions.
struct Rig {
    brokers: Loopbacks,
    home: Home,
}

impl Rig {
    fn new(test: &str, version: ServerVersion, nodes: usize) -> Option<Rig> {
        let brokers = Loopbacks::of(test, Versions { up: version, down: version }, nodes)?;
        let home = Home::new();
        let config = Config::new(&brokers.pair).topic(&TopicName::new("shop", "orders"));
        let config = config.down("request_timeout", "60s");
        std::fs::write(home.config_file(), config.text(&home)).unwrap();
        assert!(brokers.down.create_topic("shop", "orders", 3));
        Some(Rig { brokers, home })
    }

    fn append_payloads(&self, partition: u32, payloads: impl IntoIterator<Item = Vec<u8>>) {
        let message = |payload: Vec<u8>| Message {
            id: 7,
            origin_timestamp: 1,
            payload: payload.into(),
            user_headers: Vec::new().into(),
        };
        let messages: Vec<Message> = payloads.into_iter().map(message).collect();
        self.brokers.pair.down.append(&TopicName::new("shop", "orders"), partition, &messages);
    }

    fn append(&self, partition: u32, numbers: Range<u32>) {
        self.append_payloads(partition, numbers.map(|number| number.to_string().into_bytes()));
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(words.split(' ')).arg("--config").arg(self.home.config_file());
        command
    }

    /// Returns the standard output and the standard error.
    #[track_caller]
    fn run(&self, words: &str, exit: i32) -> (String, String) {
        let output = self.command(words).output().unwrap();
        let [out, err] =
            [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        assert_eq!(output.status.code(), Some(exit), "{words}: {out}{err}");
        (out, err)
    }

    #[track_caller]
    fn assert_prints(&self, options: &str, numbers: Range<u32>) {
        let (out, _) = self.run(format!("tail shop/orders --raw {options}").trim_end(), 0);
        let printed: Vec<u32> = out.lines().map(|line| line.parse().unwrap()).collect();
        assert_eq!(printed, Vec::from_iter(numbers), "{options}");
    }
}

#[test]
fn the_newest_messages_are_found_across_partitions_holes_and_retention() {
    for (version, nodes) in [(ServerVersion::V0_9, 1), (ServerVersion::V0_10, 3)] {
        let Some(rig) = Rig::new("the_newest_messages_are_found", version, nodes) else { return };
        assert!(rig.run("tail shop/orders", 0).1.contains("has no messages"));
        rig.append(0, 0..20);
        rig.append(1, 20..600);
        rig.append(0, 600..604);
        rig.brokers.down.crash_partition("shop", "orders", 0, Crash::default()).unwrap();
        rig.append(0, 604..607);

        rig.assert_prints("", 597..607);
        rig.assert_prints("-n 0", 0..0);
        rig.assert_prints("-n 1000", 0..607);
        rig.assert_prints("--since 1h", 0..607);
        rig.assert_prints("--from-offset 0", 0..607);
        rig.assert_prints("--partition 0 -n 7", 600..607);
        rig.assert_prints("--partition 0 --from-offset 22 --to-offset 1000", 602..604);
        rig.assert_prints("--partition 1 --from-offset 5 --to-offset 8", 25..29);
        rig.assert_prints("--partition 2", 0..0);

        rig.brokers.down.retain_from("shop", "orders", 0, 20).unwrap();
        rig.assert_prints("--partition 0", 600..607);
        let export = "tail shop/orders --raw --partition 0 --from-offset 18 --to-offset 20";
        let (out, err) = rig.run(export, 1);
        assert!(out == "600\n" && err.contains("18 to 19 are no longer stored"), "{out}{err}");
        let (_, err) = rig.run("tail shop/orders --partition 1 --to-offset 581", 1);
        assert!(err.contains("580 to 581 do not exist"), "{err}");
    }
}

#[test]
fn a_pipe_gets_the_exact_bytes_and_a_terminal_no_control_character() {
    let Some(rig) = Rig::new("a_pipe_gets_the_exact_bytes", ServerVersion::V0_9, 1) else { return };
    let hostile = b"\x1b[2J\xff\xc2\x9b\r".to_vec();
    rig.append_payloads(0, [hostile.clone(), "\u{9b}\x1b]0;title\x07".into()]);
    let raw =
        rig.command("tail shop/orders --partition 0 --to-offset 0 --raw --no-newline").output();
    assert_eq!(raw.unwrap().stdout, hostile);
    let (out, _) = rig.run("tail down --json shop/orders", 0);
    let first: Value = serde_json::from_str(out.lines().next().unwrap()).unwrap();
    assert_eq!(json!([first["offset"], first["payload_base64"]]), json!([0, "G1sySv/Cmw0="]));
    for format in ["", "--json", "--raw"] {
        let line = format!("\"$PROGRAM\" tail shop/orders --config \"$FILE\" {format}");
        let mut script = Command::new(require_program("script"));
        script.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh");
        let output = script.env("PROGRAM", PROGRAM).env("FILE", rig.home.config_file()).output();
        let shown = String::from_utf8(output.unwrap().stdout).unwrap().replace("\r\n", "");
        assert!(shown.contains("title") && !shown.contains(char::is_control), "{shown:?}");
    }
}

#[test]
fn large_messages_among_small_ones_are_read_whole() {
    let Some(rig) = Rig::new("large_messages_among_small", ServerVersion::V0_9, 1) else { return };
    rig.append(1, 0..100);
    for partition in [1, 1, 0] {
        rig.append_payloads(partition, [vec![b'x'; 9 << 20]]);
    }
    let (out, _) = rig.run("tail shop/orders --raw -n 4", 0);
    assert_eq!(Vec::from_iter(out.lines().map(str::len)), [2, 9 << 20, 9 << 20, 9 << 20]);
}

#[test]
fn following_outlasts_an_outage_finds_new_partitions_and_ends_with_its_reader() {
    let Some(rig) = Rig::new("following_outlasts", ServerVersion::V0_9, 1) else { return };
    rig.append(0, 0..2);
    let mut command = rig.command("tail shop/orders --raw --follow -n 1");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut warnings = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "1");
    rig.append(2, 2..3);
    assert_eq!(lines.next().unwrap(), "2");

    rig.brokers.down.stop();
    assert!(warnings.any(|line| line.contains("waiting until it answers again")));
    rig.brokers.down.start().unwrap();
    rig.brokers.down.add_partitions("shop", "orders", 1).unwrap();
    rig.append(3, 3..4);
    assert_eq!(lines.next().unwrap(), "3");

    drop(lines);
    let status = eventually(Duration::from_secs(60), "the end", || child.try_wait().unwrap());
    assert!(status.success() && child.wait().is_ok());
    assert!(!warnings.any(|line| line.contains("error")));
}

#[test]
fn following_receives_a_large_message_once_and_notices_a_purge() {
    for (version, size) in [(ServerVersion::V0_9, 1_200_000), (ServerVersion::V0_10, 20_000)] {
        let Some(rig) = Rig::new("following_receives", version, 1) else { return };
        rig.brokers.down.add_partitions("shop", "orders", 17).unwrap();
        let proxy = Proxy::start(&rig.brokers.down.address().to_string());
        let config = Config::new(&rig.brokers.pair).topic(&TopicName::new("shop", "orders"));
        let config = config.down_addresses(&[proxy.address().to_string()]);
        std::fs::write(rig.home.config_file(), config.text(&rig.home)).unwrap();
        rig.append(0, 0..2);
        let mut command = rig.command("tail shop/orders --raw --follow -n 1");
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut warnings = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "1");

        let before = proxy.reply_bytes();
        for _ in 0..8 {
            rig.append_payloads(0, [vec![b'x'; size]]);
            assert_eq!(lines.next().unwrap().len(), size);
        }
        let received = proxy.reply_bytes() - before;
        assert!((8 * size..14 * size).contains(&received), "{received} bytes, each of {size}");

        rig.brokers.down.pause();
        rig.brokers.down.purge("shop", "orders").unwrap();
        rig.append_payloads(0, vec![vec![b'y'; size]; 2]);
        rig.brokers.down.resume();
        assert!(warnings.any(|line| line.contains("purged or has lost messages")));
        assert!(lines.by_ref().take(2).all(|line| line.starts_with('y')));

        // While the topic is idle, some rounds must pass without the last message being received.
        let before = proxy.reply_bytes();
        std::thread::sleep(Duration::from_secs(1));
        rig.append(0, 5..6);
        assert_eq!(lines.next().unwrap(), "5");
        assert!(size < 1 << 20 || proxy.reply_bytes() - before < size);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

#[test]
fn following_prints_every_message_of_a_refill_whatever_its_size() {
    let Some(rig) = Rig::new("following_a_refill", ServerVersion::V0_9, 1) else { return };
    rig.append(0, 0..10);
    rig.append(2, 10..20);
    // The messages of partition 0 are never printed, and its refill must be noticed all the same.
    let mut command = rig.command("tail shop/orders --raw --follow -n 1");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "19");
    for (first, count) in [(100, 10), (200, 15), (300, 5), (400, 5), (500, 1), (600, 1)] {
        rig.brokers.down.pause();
        rig.brokers.down.purge("shop", "orders").unwrap();
        rig.append(0, first..first + count);
        rig.append(2, first + count..first + 2 * count);
        rig.brokers.down.resume();
        let printed = lines.by_ref().take(2 * count as usize).map(|line| line.parse().unwrap());
        let mut printed: Vec<u32> = printed.collect();
        printed.sort_unstable();
        assert_eq!(printed, Vec::from_iter(first..first + 2 * count));
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn the_messages_of_a_deleted_topic_that_is_still_being_removed_are_not_printed() {
    let Some(rig) = Rig::new("tail_of_a_deleted_topic", ServerVersion::V0_9, 1) else { return };
    rig.append(0, 0..20);
    rig.brokers.down.recreate_before_removal("shop", "orders").expect("a topic");
    rig.assert_prints("", 0..0);
    rig.brokers.down.finish_removal("shop", "orders").expect("a topic");
    rig.append(0, 20..23);
    rig.assert_prints("", 20..23);
}

#[test]
fn topics_are_listed_and_a_mistyped_name_gets_the_nearest() {
    let Some(rig) = Rig::new("topics_are_listed", ServerVersion::V0_9, 1) else { return };
    rig.append(0, 0..5);
    assert!(rig.brokers.down.create_topic("a/b", "c\x1b", 1));
    let listing: Value = serde_json::from_str(&rig.run("topics --json", 0).0).unwrap();
    let orders = &listing["topics"][1];
    assert_eq!(json!([orders["topic"], orders["partitions"]]), json!(["orders", 3]));
    assert_eq!(orders["messages"], 5);
    assert!(rig.run("topics", 0).0.contains(r"a/b/c\u{1b}"));
    assert_eq!(rig.run("topics up", 0).0, "up: 0 topics\n");
    assert!(rig.run("topics --stream shop", 0).0.ends_with("down: 1 topic\n"));
    for words in ["topics --stream none --json", "topics --json --none"] {
        let report: Value = serde_json::from_str(&rig.run(words, 2).0).unwrap();
        assert_eq!(report["error"]["kind"], "usage");
    }
    rig.run("tail a/b/c\x1b", 0);
    for (words, said) in [
        ("tail shop/oders --json", "did you mean \"shop/orders\"?"),
        ("tail orders", "did you mean \"shop/orders\"?"),
        ("tail up shop/orders", "`tidegate topics up`"),
        ("tail dwon shop/orders", "the configuration has: down, up"),
        ("tail shop/orders --partition 3", "has no partition 3"),
        ("tail shop/orders --since yesterday --json", "expected a time such as"),
        ("--log-level info tail shop/orders --json --raw", "cannot be used with"),
        ("config schema --json", "unexpected argument"),
        ("topics --stream shpo", "has no stream \"shpo\""),
        ("topics --stream shops", "did you mean \"shop\"?"),
        ("topics --stream=", "has no stream"),
        ("failback none", "there is no source \"none\""),
    ] {
        let (out, err) = rig.run(words, 2);
        assert!(out.is_empty() && err.contains(said), "{words}: {out}{err}");
    }
}

/// A command that waited for each reply would send several pieces for each partition.
#[test]
fn many_partitions_share_their_round_trips() {
    let Some(rig) = Rig::new("many_partitions_share", ServerVersion::V0_9, 1) else { return };
    rig.brokers.down.add_partitions("shop", "orders", 97).unwrap();
    // Each partition is printed for some time while the others wait.
    (0..200).for_each(|turn| rig.append(turn % 100, turn * 50..(turn + 1) * 50));
    let proxy = Proxy::start(&rig.brokers.pair.down.address());
    proxy.delay(Duration::from_millis(15));
    let config = Config::between(rig.brokers.pair.up.address(), proxy.address());
    let config = config.topic(&TopicName::new("shop", "orders"));
    std::fs::write(rig.home.config_file(), config.text(&rig.home)).unwrap();
    for (options, first) in [("", 9990), ("--from-offset 0", 0), ("--since 1h", 0)] {
        let before = proxy.pieces_sent();
        rig.assert_prints(options, first..10_000);
        let pieces = proxy.pieces_sent() - before;
        assert!(pieces < 150, "{options}: {pieces} pieces");
    }
}
