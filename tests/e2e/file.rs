//! `kind = "file"` with the real binary and real files: lines, rotation, restarts and kills.

mod containers;
mod places;
mod siblings;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tidegate::batch::TopicName;

use crate::support::schema::violations;
use crate::support::stage::{Got, got_in, limit};
use crate::support::{ADMIN_TOKEN, Daemon, Home, Pair, Port, eventually, seed, unique_topic, when};

const GZIP: &[u8] = b"\x1f\x8b\x08\x00\n\x00garbage\n";
const LZ4: &[u8] = b"\x04\x22\x4d\x18\n\x00garbage\n";

struct Rig {
    home: Home,
    pair: Pair,
    topic: TopicName,
}

impl Rig {
    fn new(glob: &str, keys: &str) -> Rig {
        let rig = Rig { home: Home::new(), pair: Pair::start(), topic: unique_topic("file") };
        fs::create_dir(rig.path("")).expect("created");
        rig.configure(glob, keys);
        rig
    }

    fn configure(&self, glob: &str, keys: &str) {
        let TopicName { stream, topic } = &self.topic;
        self.configure_source(glob, &format!("stream = {stream:?}\ntopic = {topic:?}\n{keys}"));
    }

    fn configure_source(&self, glob: &str, keys: &str) {
        let text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
             allow_untested_server = true\n[sources.logs]\nkind = \"file\"\nto = \"down\"\n\
             paths = [{:?}]\npoll_interval = \"10ms\"\n{keys}\n",
            self.home.state_dir(),
            self.home.admin(),
            self.pair.down.address(),
            self.path(glob),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    fn start(&self) -> Daemon {
        Daemon::start_written(&self.home, &[])
    }

    /// Starts a daemon whose destination does not answer, and waits until it has saved its files.
    fn start_without_destination(&self, away: &Port) -> Daemon {
        let config = fs::read_to_string(self.home.config_file()).expect("the configuration");
        let other = config.replace(&self.pair.down.address(), &away.address().to_string());
        fs::write(self.home.config_file(), other).expect("written");
        let daemon = self.start();
        let state = self.home.state_dir().join("logs.0.state");
        eventually(limit(), "a state file", || when(state.exists()));
        fs::write(self.home.config_file(), config).expect("written");
        daemon
    }

    fn run(&self, arguments: &[&str]) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[arguments, &["--config", &config]].concat());
        (code, out + &err)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join("logs").join(name)
    }

    fn append(&self, name: &str, bytes: impl AsRef<[u8]>) {
        let file = File::options().append(true).create(true).open(self.path(name));
        file.and_then(|mut file| file.write_all(bytes.as_ref())).expect("appended");
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).expect("renamed");
    }

    fn copy(&self, from: &str, to: &str) {
        fs::copy(self.path(from), self.path(to)).expect("copied");
    }

    /// Truncates the file and writes it anew, under the same inode.
    fn rewrite(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.path(name), bytes).expect("written");
    }

    fn messages(&self) -> Vec<Got> {
        got_in(&*self.pair.down, &self.topic).concat()
    }

    fn wait_for(&self, count: usize) {
        let end = || self.pair.down.end(&self.topic, 0) as usize;
        eventually(limit(), &format!("{count} messages"), || when(end() >= count));
    }

    /// The payloads as lines of one text.
    fn text(&self) -> String {
        self.messages().iter().map(|it| String::from_utf8_lossy(&it.raw) + "\n").collect()
    }

    /// The topic gets exactly these lines, and has no more when the daemon has read everything.
    fn expect(&self, daemon: Daemon, text: &str) {
        self.wait_for(text.lines().count());
        routed(&daemon, "no backlog", |it| it["files"]["backlog_bytes"] == 0);
        daemon.stop();
        assert_eq!(self.text(), text);
    }
}

fn lines(numbers: Range<u32>) -> String {
    numbers.map(|number| format!("line {number:06}\n")).collect()
}

/// The source's figures in `/status`, once `is_it` holds.
fn routed(daemon: &Daemon, what: &str, is_it: impl Fn(&Value) -> bool) -> Value {
    let shown = || Some(daemon.status()?["sources"][0]["routed"].clone());
    eventually(limit(), what, || shown().filter(&is_it))
}

#[test]
fn lines_arrive_without_their_framing_and_show_in_status() {
    let rig = Rig::new("*.log", "");
    let first = b"\xef\xbb\xbfone\r\n\n\r\n\xff\xfe not text \n a\rb \nunfini";
    rig.append("a.log", first);
    let daemon = rig.start();
    let shown = routed(&daemon, "three lines", |it| it["messages"] == 3);
    let position = format!("/a.log:{}", first.len() - 6);
    assert!(shown["position"].as_str().expect("text").ends_with(&position), "{shown}");
    routed(&daemon, "the save", |it| it["durable_position"] == it["position"]);
    let is_named = |detail: &str| detail.ends_with("a.log waits for its newline (LF)");
    routed(&daemon, "the unfinished line", |it| it["detail"].as_str().is_some_and(is_named));
    let schema = serde_json::from_str(&daemon.get("/status/schema.json").unwrap().1).unwrap();
    assert_eq!(violations(&schema, &schema, &daemon.status().unwrap(), "$"), [""; 0]);
    let metrics = daemon.get("/metrics").expect("metrics").1;
    for (name, value) in
        [("followed", 1), ("backlog_bytes", 6), ("lost_bytes_total", 0), ("empty_lines_total", 2)]
    {
        let line = format!("tidegate_file_{name}{{source=\"logs\"}} {value}\n");
        assert!(metrics.contains(&line), "{line}: {metrics}");
    }
    rig.append("a.log", "shed\r");
    rig.append("a.log", "\n");
    rig.wait_for(4);
    rig.append("b.log", "new file\n");
    rig.wait_for(5);
    daemon.stop();
    let payloads: Vec<Vec<u8>> = rig.messages().into_iter().map(|it| it.raw).collect();
    assert_eq!(
        payloads,
        [&b"one"[..], b"\xff\xfe not text ", b" a\rb ", b"unfinished", b"new file"]
    );
    assert!(rig.run(&["state", "show"]).1.contains("/b.log:9"));
}

#[test]
fn a_renamed_file_is_finished_first_and_followed_while_it_grows() {
    let rig = Rig::new("app.log", "");
    rig.append("app.log", lines(0..10));
    rig.expect(rig.start(), &lines(0..10));
    rig.append("app.log", lines(10..30_000));
    rig.rename("app.log", "app.log.1");
    rig.append("app.log", lines(30_000..30_010));
    let daemon = rig.start();
    rig.wait_for(30_010);
    rig.rename("app.log", "app.log.2");
    rig.append("app.log", "");
    routed(&daemon, "the empty file", |it| it["files"]["followed"] == 3);
    rig.append("app.log.2", lines(30_010..30_020));
    rig.wait_for(30_020);
    rig.append("app.log", lines(30_020..30_030));
    rig.expect(daemon, &lines(0..30_030));
}

#[test]
fn a_copy_supplies_the_unread_rest_and_is_not_sent_again() {
    // With the long header, the file has the same head after the truncation.
    for (glob, header) in [("app.log", "h"), ("app.log*", "h"), ("app.log*", &*"h".repeat(2000))] {
        let rig = Rig::new(glob, "");
        let header = format!("{header}\n");
        let part = |numbers| header.clone() + &lines(numbers);
        rig.append("app.log", part(0..10));
        rig.expect(rig.start(), &part(0..10));
        rig.append("app.log", lines(10..20));
        rig.copy("app.log", "app.log.1");
        rig.rewrite("app.log", part(20..100));
        let daemon = rig.start();
        rig.wait_for(102);
        rig.rename("app.log.1", "app.log.2");
        rig.copy("app.log", "app.log.1");
        if glob.ends_with('*') {
            routed(&daemon, "the copy", |it| it["files"]["followed"] == 3);
        }
        rig.rewrite("app.log", part(100..300));
        rig.expect(daemon, &[part(0..20), part(20..100), part(100..300)].concat());
    }
}

#[test]
fn files_with_the_same_content_are_each_sent_under_ids_of_their_own() {
    let rig = Rig::new("*.log", "");
    rig.append("a.log", "same\n");
    let daemon = rig.start();
    rig.wait_for(1);
    rig.append("b.log", "same\n");
    rig.wait_for(2);
    daemon.stop();
    fs::remove_file(rig.path("a.log")).expect("removed");
    rig.append("c.log", "same\nmore\n");
    rig.expect(rig.start(), "same\nsame\nsame\nmore\n");
    let ids: BTreeSet<u128> = rig.messages().iter().map(|it| it.id).collect();
    assert_eq!(ids.len(), 4);
}

#[test]
fn links_are_read_once_and_other_kinds_of_file_are_skipped() {
    let rig = Rig::new("*", "");
    rig.append("a", lines(0..3));
    fs::hard_link(rig.path("a"), rig.path("hard")).expect("linked");
    for (target, link) in [("a", "soft"), ("nowhere", "dangling")] {
        std::os::unix::fs::symlink(target, rig.path(link)).expect("linked");
    }
    fs::create_dir(rig.path("directory")).expect("created");
    assert!(Command::new("mkfifo").arg(rig.path("fifo")).status().expect("mkfifo").success());
    rig.append("old.gz", GZIP);
    rig.append("late", "");
    rig.append(".hidden", "hidden\n");
    let (code, said) = rig.run(&["check"]);
    assert_eq!(code, 0, "{said}");
    for text in ["directory is a directory", "fifo is not a regular file", "old.gz is compressed"] {
        assert!(said.contains(text), "{text}: {said}");
    }
    let daemon = rig.start();
    rig.wait_for(3);
    rig.append("late", LZ4);
    daemon.says("late is skipped: it is compressed");
    rig.append("wide", b"\xff\xfea\x00\n\x00");
    routed(&daemon, "the reason", |it| it["reason"] == "file_unreadable");
    let (code, said) = rig.run(&["check"]);
    assert!(code == 1 && said.contains("wide is UTF-16"), "{code}: {said}");
    fs::remove_file(rig.path("wide")).expect("removed");
    routed(&daemon, "running", |it| it["status"] == "Running");
    rig.append("hard", lines(3..5));
    rig.expect(daemon, &lines(0..5));

    rig.configure("*.txt", "");
    let (code, said) = rig.run(&["check"]);
    assert!(code == 0 && said.contains("matches no file"), "{code}: {said}");
    rig.append("a", "no longer wanted\n");
    let daemon = rig.start();
    routed(&daemon, "no file", |it| it["detail"] == "no file matches paths");
    rig.expect(daemon, &lines(0..5));
}

#[test]
fn latest_begins_at_a_line_and_is_saved_without_a_destination() {
    let rig = Rig::new("*.log", "initial_offset = \"latest\"");
    let away = Port::hold();
    rig.append("a.log", lines(0..100) + "half");
    rig.start_without_destination(&away).kill();
    rig.append("a.log", " a line\n");
    let daemon = rig.start();
    rig.wait_for(1);
    daemon.stop();
    rig.append("b.log", "from its start\n");
    rig.expect(rig.start(), "half a line\nfrom its start\n");
}

#[test]
fn lost_bytes_are_counted_and_deleted_files_are_forgotten() {
    let rig = Rig::new("*.log", "rotate_wait = \"50ms\"");
    let away = Port::hold();
    rig.append("a.log", lines(0..10));
    rig.start_without_destination(&away).kill();
    rig.rewrite("a.log", "new\nno newline");
    let daemon = rig.start();
    daemon.says("120 bytes at offset 0");
    rig.wait_for(1);
    fs::remove_file(rig.path("a.log")).expect("removed");
    let shown = routed(&daemon, "no file", |it| it["files"]["followed"] == 0);
    assert_eq!(shown["files"]["lost_bytes"], 120);
    rig.expect(daemon, "new\nno newline\n");
}

#[test]
fn the_hole_that_a_writer_leaves_after_a_truncation_is_skipped() {
    let rig = Rig::new("a.log", "max_line_bytes = \"1KiB\"");
    let mut writer = File::create(rig.path("a.log")).expect("created");
    let daemon = rig.start();
    for numbers in [0..20_000, 20_000..20_010, 20_010..20_020] {
        writer.set_len(0).expect("truncated");
        writer.write_all(lines(numbers.clone()).as_bytes()).expect("written");
        rig.wait_for(numbers.end as usize);
    }
    rig.expect(daemon, &lines(0..20_020));
}

#[test]
fn a_long_line_holds_its_file_until_the_limit_is_raised() {
    let rig = Rig::new("*.log", "max_line_bytes = \"200KiB\"");
    let [fits, long] = [200 << 10, 3 << 20].map(|size| "x".repeat(size));
    rig.append("a.log", format!("{fits}\r\n{long}\nafter\n"));
    let daemon = rig.start();
    let shown = routed(&daemon, "the hold", |it| it["reason"] == "line_too_long");
    let detail = shown["detail"].as_str().expect("text");
    assert!(
        detail.contains("offset 204802 of ") && detail.contains("a.log has 3145728"),
        "{shown}"
    );
    assert_eq!(shown["routing"]["rejected"]["too_large"], 1);
    rig.append("b.log", "other\n");
    rig.wait_for(2);
    let daemon = crate::support::Advice::of(&shown).follow(&rig.home, Some(daemon), None);
    rig.expect(daemon.expect("a daemon"), &format!("{fits}\nother\n{long}\nafter\n"));
}

#[test]
fn a_long_line_is_held_although_the_source_has_dead_letters() {
    let rig = Rig::new("a.log", "");
    let TopicName { stream, topic } = &unique_topic("dead");
    let keys = format!(
        "max_line_bytes = \"10B\"\n[sources.logs.routing.admission]\n\
         on_admission_failure = \"dead_letter\"\n\
         dead_letter = {{ stream = {stream:?}, topic = {topic:?} }}"
    );
    rig.configure("a.log", &keys);
    rig.append("a.log", "0123456789a\nend\n");
    let daemon = rig.start();
    let shown = routed(&daemon, "the hold", |it| it["reason"] == "line_too_long");
    let advice = crate::support::Advice::of(&shown);
    assert!(advice.contains("letter_without_payload"), "{shown}");
    let daemon = advice.follow(&rig.home, Some(daemon), None);
    rig.expect(daemon.expect("a daemon"), "0123456789a\nend\n");
}

#[test]
fn long_lines_are_dropped_or_become_dead_letters() {
    for policy in ["drop", "dead_letter"] {
        let rig = Rig::new("a.log", "");
        let dead = unique_topic("dead");
        let mut keys = format!(
            "max_line_bytes = \"10B\"\naccept_risks = ['letter_without_payload']\n\
             [sources.logs.routing.admission]\non_admission_failure = {policy:?}\n"
        );
        if policy == "dead_letter" {
            let TopicName { stream, topic } = &dead;
            keys += &format!("dead_letter = {{ stream = {stream:?}, topic = {topic:?} }}");
        }
        rig.configure("a.log", &keys);
        rig.append("a.log", format!("0123456789\n0123456789a\n{}\nend\n", "x".repeat(1 << 20)));
        let daemon = rig.start();
        routed(&daemon, "two refusals", |it| it["routing"]["rejected"]["too_large"] == 2);
        rig.expect(daemon, "0123456789\nend\n");
        let letters = got_in(&*rig.pair.down, &dead).concat();
        let named = |it: &Got| format!("{} {}", it.payload["offset"], it.text("tidegate_size"));
        let expected = if policy == "drop" { &[][..] } else { &["11 11", "23 1048576"] };
        assert_eq!(letters.iter().map(named).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn lines_are_routed_by_a_field_and_a_refused_destination_holds_the_position() {
    let rig = Rig::new("a.log", "");
    let stream = &rig.topic.stream;
    let denied = "denylist = [{ stream = \"*\", topic = \"b\" }]";
    let keys = format!(
        "[sources.logs.transforms.route]\ntopic_field = \"to.kind\"\ndefault_stream = {stream:?}\n\
         default_topic = \"rest\"\nmapping = {{ x = \"a\", y = \"b\" }}\n"
    );
    let admission = format!("[sources.logs.routing.admission]\nmode = \"denylist\"\n{denied}");
    rig.configure_source("a.log", &(keys.clone() + &admission));
    let [x, y] = ["x", "y"].map(|kind| format!(r#"{{"to":{{"kind":"{kind}"}}}}"#));
    rig.append("a.log", format!("\u{feff}{y}\r\n{x}\r\nnot JSON\r\n"));
    let (code, said) = rig.run(&["route", "explain", "--source", "logs", "--payload", &x]);
    assert!(code == 0 && said.contains(&format!("{stream}/a")), "{code}: {said}");
    let first_in = |topic: &str| {
        let first = || got_in(&*rig.pair.down, &TopicName::new(stream, topic)).concat().pop();
        String::from_utf8(eventually(limit(), topic, first).raw).expect("text")
    };
    let daemon = rig.start();
    let shown = routed(&daemon, "the hold", |it| it["reason"] == "destination_refused");
    assert!(shown["detail"].as_str().expect("text").contains("line at offset 0 of"), "{shown}");
    assert_eq!([first_in("a"), first_in("rest")], [&*x, "not JSON"]);
    daemon.kill();
    rig.configure_source("a.log", &keys);
    let daemon = rig.start();
    assert_eq!(first_in("b"), y);
    daemon.stop();
}

#[test]
fn a_line_without_a_destination_is_held_and_names_no_topic() {
    let rig = Rig::new("a.log", "");
    let keys = "transforms.route = { topic_field = \"a\", default_stream = \"s\", \
                mapping.x = \"t\" }\n\
                routing.admission.on_missing_destination = \"error\"";
    rig.configure_source("a.log", keys);
    rig.append("a.log", "{}\n");
    let shown = routed(&rig.start(), "the hold", |it| it["reason"] == "no_destination");
    assert!(shown["detail"].as_str().expect("text").starts_with("no_destination"), "{shown}");
}

#[test]
fn a_large_file_does_not_delay_a_small_one() {
    let rig = Rig::new("*.log", "");
    let large = format!("{}\n", "x".repeat(999)).repeat(4_000);
    rig.append("a.log", &large);
    rig.append("b.log", "small\n");
    let daemon = rig.start();
    rig.wait_for(4_001);
    daemon.stop();
    let rank = rig.messages().iter().position(|it| it.raw == b"small");
    assert!(rank < Some(200), "{rank:?}");
}

#[test]
fn kills_and_rotations_lose_no_line_and_repeats_keep_their_ids() {
    let rig = Rig::new("app.log", "max_batch_bytes = \"4KiB\"");
    let arrived = |number: u32| {
        let line = lines(number..number + 1);
        eventually(limit(), &line, || when(rig.text().contains(&line)));
    };
    for round in 0..6 {
        let first = round * 4_000;
        rig.append("app.log", lines(first..first + 3_000));
        let daemon = rig.start();
        arrived(first);
        daemon.kill();
        rig.append("app.log", lines(first + 3_000..first + 4_000));
        let rotated = format!("app.log.{round}");
        if round % 2 == 0 {
            rig.rename("app.log", &rotated);
        } else {
            rig.copy("app.log", &rotated);
            rig.rewrite("app.log", "");
        }
    }
    let daemon = rig.start();
    arrived(23_999);
    daemon.stop();
    let mut ids = BTreeMap::new();
    let mut text = Vec::<u8>::new();
    for Got { id, raw, .. } in rig.messages() {
        let first = ids.entry(raw.clone()).or_insert_with(|| {
            text.extend(raw.iter().chain(b"\n"));
            id
        });
        assert_eq!(*first, id);
    }
    assert!(text == lines(0..24_000).into_bytes(), "{} distinct lines", ids.len());
}

#[test]
fn random_bytes_in_random_pieces_are_split_at_every_newline() {
    let mut rng = fastrand::Rng::with_seed(seed("random_bytes_in_random_pieces"));
    let rig = Rig::new("a.log", "");
    let mut bytes = b"first\n".to_vec();
    for _ in 0..400 {
        // Lengths around the size of a read, and around half of it, take other paths.
        let len = match rng.u8(0..20) {
            0 => [64 << 10, 128 << 10][rng.usize(0..2)] + rng.usize(0..8) - 4,
            _ => rng.usize(0..6),
        };
        bytes.extend((0..len).map(|_| *rng.choice(b"a\r\0\xef\xff ").expect("a byte")));
        bytes.push(b'\n');
    }
    let daemon = rig.start();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let (piece, later) = rest.split_at(rng.usize(1..200_000).min(rest.len()));
        rig.append("a.log", piece);
        std::thread::sleep(std::time::Duration::from_millis(rng.u64(0..30)));
        rest = later;
    }
    let lines = bytes.split(|byte| *byte == b'\n').map(|it| it.strip_suffix(b"\r").unwrap_or(it));
    let expected: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).collect();
    rig.wait_for(expected.len());
    daemon.stop();
    assert!(rig.messages().iter().map(|it| &it.raw[..]).eq(expected));
}

#[test]
fn files_above_the_limit_of_descriptors_take_turns_and_are_watched_while_closed() {
    let rig = Rig::new("*", "");
    (0..150).for_each(|number| rig.append(&format!("{number:04}"), lines(number..number + 1)));
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 128 && exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_tidegate")]);
    let daemon = Daemon::start_command(command, &rig.home, &[]);
    routed(&daemon, "every file", |it| it["status"] == "Running" && it["messages"] == 150);
    rig.append("0000", lines(150..151));
    rig.rename("0001", ".0001");
    rig.append(".0001", lines(151..152));
    rig.wait_for(152);
    daemon.stop();
    let mut arrived: Vec<String> = rig.text().lines().map(|line| format!("{line}\n")).collect();
    arrived.sort();
    assert_eq!(arrived.concat(), lines(0..152));
}

#[test]
fn the_benchmark_reports_a_ratio_and_the_memory() {
    let arguments = ["bench", "file", "--lines", "3000", "--runs", "1", "--json"];
    let (code, out, err) = Home::new().run(&arguments);
    assert_eq!(code, 0, "{out}{err}");
    let report: Value = serde_json::from_str(&out).expect("JSON");
    assert!(report["ratio"].is_number() && report["peak_rss_mib"].as_f64() > Some(1.0), "{out}");
}

#[test]
fn ten_thousand_old_files_do_not_block_the_newest() {
    let rig = Rig::new("*.log", "initial_offset = \"latest\"");
    (0..10_000).for_each(|number| rig.append(&format!("app-{number:05}.log"), "old\n"));
    let daemon = rig.start();
    routed(&daemon, "the files", |it| it["files"]["followed"] == 10_000);
    rig.append("app-09999.log", lines(0..1));
    rig.wait_for(1);
    rig.append("app-00000.log", lines(1..2));
    rig.expect(daemon, &lines(0..2));
}

#[test]
fn a_paused_source_follows_rotations_and_shows_its_backlog() {
    let rig = Rig::new("app.log", "");
    rig.append("app.log", lines(0..10));
    let daemon = rig.start();
    routed(&daemon, "ten lines", |it| it["messages"] == 10);
    assert_eq!(daemon.order("/sources/logs/pause").expect("an answer").0, 200);
    routed(&daemon, "the pause", |it| it["reason"] == "paused");
    for round in 1..4 {
        rig.rename("app.log", &format!("app.log.{round}"));
        rig.append("app.log", lines(round * 10..round * 10 + 10));
        let backlog = lines(0..round * 10).len();
        let shown = routed(&daemon, "the backlog", |it| it["files"]["backlog_bytes"] == backlog);
        assert!(shown["reason"] == "paused" && shown["messages"] == 10, "{shown}");
    }
    assert_eq!(daemon.order("/sources/logs/resume").expect("an answer").0, 200);
    rig.expect(daemon, &lines(0..40));
}

#[test]
fn another_file_with_the_head_of_a_truncated_one_is_sent_whole() {
    let part = |numbers| "h".repeat(2000) + "\n" + &lines(numbers);
    // The other file ends before the position in the truncated one, or after it.
    for other in [part(100..105), part(100..200)] {
        let rig = Rig::new("*.log", "");
        rig.append("a.log", part(0..10));
        rig.expect(rig.start(), &part(0..10));
        rig.rewrite("a.log", "");
        rig.append("b.log", &other);
        let daemon = rig.start();
        daemon.says("a.log was truncated and has no copy");
        let text = part(0..10) + &other;
        let shown = routed(&daemon, "the lines", |it| it["messages"] == text.lines().count());
        assert_eq!(shown["files"]["lost_bytes"], 0);
        rig.expect(daemon, &text);
    }
}

#[test]
fn a_short_file_that_was_taken_for_a_copy_is_sent_when_it_grows() {
    let rig = Rig::new("*.log", "");
    rig.append("a.log", lines(0..100));
    let daemon = rig.start();
    rig.wait_for(100);
    rig.append("b.log", lines(0..1));
    daemon.says("b.log from offset 0");
    rig.rewrite("a.log", "");
    daemon.says("a.log was truncated");
    rig.append("b.log", lines(100..105));
    rig.expect(daemon, &[lines(0..100), lines(0..1), lines(100..105)].concat());
}
