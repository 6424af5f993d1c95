//! Reloads of a running daemon, by `tidegate reload` and by SIGHUP.

mod retries;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::internals::send_signal;

use crate::support::stage::{Stage, limit};
use crate::support::{
    ADMIN_TOKEN, Daemon, Home, Loopbacks, Pair, Port, Writer, compare, eventually, unique_topic,
    when,
};

const PARTITIONS: u32 = 2;
const RETRY: &str = "retry_interval = \"20ms\"\nmax_retry_interval = \"200ms\"\n";

struct Rig {
    pair: Pair,
    home: Home,
}

impl Rig {
    fn new(pair: &Pair) -> Rig {
        Rig { pair: pair.clone(), home: Home::new() }
    }

    /// Replaces the file. The text of `sources` may also hold other tables.
    fn write(&self, sources: &[&str]) {
        let state_dir = self.home.state_dir();
        let admin = self.home.admin();
        let text = format!(
            "[daemon]\nstate_dir = {state_dir:?}\ncore_dumps = true\ndrain_timeout = \"30s\"\n\
             [admin]\nlisten = \"{admin}\"\ntoken = {ADMIN_TOKEN:?}\n{}{}{}",
            cluster("up", self.pair.up.address()),
            cluster("down", self.pair.down.address()),
            sources.concat()
        );
        std::fs::write(self.home.config_file(), text).unwrap();
    }

    fn edit(&self, old: &str, new: &str) {
        let text = std::fs::read_to_string(self.home.config_file()).unwrap();
        assert!(text.contains(old), "{old}");
        std::fs::write(self.home.config_file(), text.replacen(old, new, 1)).unwrap();
    }

    fn start(&self, sources: &[&str]) -> Daemon {
        self.write(sources);
        let daemon = Daemon::start_written(&self.home, &[]);
        ready(&daemon);
        daemon
    }

    /// The exit code and the output of a subcommand.
    fn run(&self, arguments: &[&str]) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[arguments, &["--config", &config]].concat());
        (code, out + &err)
    }

    #[track_caller]
    fn reload(&self, exit: i32) -> Value {
        let (code, out) = self.run(&["reload", "--json"]);
        assert_eq!(code, exit, "{out}");
        out.parse().unwrap()
    }

    fn topic(&self) -> TopicName {
        let topic = unique_topic("reload");
        self.pair.up.create_topic(&topic, PARTITIONS);
        topic
    }

    fn load(&self, topic: &TopicName) -> Writer {
        Writer::start(Arc::clone(&self.pair.up), topic, PARTITIONS, 500, 1)
    }

    #[track_caller]
    fn assert_exact(&self, topic: &TopicName) {
        let (up, down) = (&*self.pair.up, &*self.pair.down);
        let is_copied = |partition| down.end(topic, partition) >= up.end(topic, partition);
        eventually(limit(), "the copy", || when((0..PARTITIONS).all(is_copied)));
        let report = compare(up, topic, down, topic, PARTITIONS);
        assert!(report.is_exact(), "{report}");
    }
}

fn cluster(key: &str, address: impl std::fmt::Display) -> String {
    format!(
        "[clusters.{key}]\naddress = \"{address}\"\nusername = \"iggy\"\npassword = \"iggy\"\n\
         allow_untested_server = true\nsettle = \"400ms\"\n"
    )
}

fn mirror(key: &str, to: &str, TopicName { stream, topic }: &TopicName) -> String {
    format!(
        "[sources.{key}]\nkind = \"iggy\"\nfrom = \"up\"\nto = {to:?}\n{RETRY}\
         include = [{{ stream = {stream:?}, topic = {topic:?} }}]\n"
    )
}

fn routed(key: &str, kind: &str, keys: &str) -> String {
    format!(
        "[sources.{key}]\nkind = {kind:?}\nto = \"down\"\nstream = \"routed\"\ntopic = {key:?}\n\
         {RETRY}{keys}\n"
    )
}

fn webhook(key: &str, address: SocketAddr, path: &str) -> String {
    let keys = format!("listen = \"{address}\"\npath = {path:?}\nallow_unauthenticated = true");
    routed(key, "http", &keys)
}

#[track_caller]
fn ready(daemon: &Daemon) {
    eventually(limit(), "readiness", || when(daemon.get("/readyz").ok()?.0 == 200));
}

fn source(daemon: &Daemon, key: &str) -> Value {
    let status = eventually(limit(), "status", || daemon.status());
    let mut sources = status["sources"].as_array().unwrap().iter();
    sources.find(|source| source["key"] == key).cloned().unwrap_or_default()
}

fn hang_up(daemon: &Daemon) {
    send_signal(daemon.id(), libc::SIGHUP).unwrap();
}

/// The status code of one request on a connection that stays open.
fn post(socket: &mut TcpStream, path: &str) -> u16 {
    socket.set_read_timeout(Some(limit())).unwrap();
    let request = format!("POST {path} HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\n{{}}");
    socket.write_all(request.as_bytes()).unwrap();
    let mut reply = Vec::new();
    while !reply.ends_with(b"}\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        reply.extend(byte);
    }
    String::from_utf8_lossy(&reply).split("HTTP/1.1 ").nth(1).unwrap()[..3].parse().unwrap()
}

#[test]
fn a_mirror_under_load_is_not_interrupted_while_others_are_added_changed_and_removed() {
    let rig = Rig::new(&Pair::start());
    let kept = rig.topic();
    let moved = rig.topic();
    let writers = [rig.load(&kept), rig.load(&moved)];
    let steady = mirror("steady", "down", &kept);
    let daemon = rig.start(&[&steady]);
    let course = || {
        let feeds = source(&daemon, "steady")["feeds"].as_array().unwrap().clone();
        feeds.iter().map(|it| json!([it["shard"], it["since"], it["history"]])).collect::<Vec<_>>()
    };
    // The daemon can be ready before every shard has reported its feeds.
    eventually(limit(), "every feed", || {
        when(source(&daemon, "steady")["feeds_by_status"]["Running"] == PARTITIONS)
    });
    let before = course();

    // Its name comes first, so a start would place the other source anew.
    let added = cluster("new", rig.pair.down.address()) + &mirror("added", "new", &moved);
    rig.write(&[&steady, &added]);
    let expected = "added:     added\nremoved:   -\nrestarted: -\nunchanged: steady\n";
    assert_eq!(rig.run(&["reload"]), (0, expected.to_owned()));
    ready(&daemon);

    for round in 1..4 {
        rig.write(&[&steady, &added, &format!("state_interval = \"{round}0ms\"\n")]);
        assert_eq!(rig.reload(0)["restarted"], json!({"added": ["sources.added.state_interval"]}));
        ready(&daemon);
    }
    assert_eq!(rig.run(&["pause", "added"]).0, 0);
    rig.edit("[clusters.new]", "[clusters.new]\nconnect_timeout = \"9s\"");
    assert_eq!(rig.reload(0)["restarted"], json!({"added": ["clusters.new.connect_timeout"]}));
    eventually(limit(), "the pause", || when(source(&daemon, "added")["reason"] == "paused"));
    assert_eq!(rig.run(&["resume", "added"]).0, 0);

    rig.write(&[&steady]);
    assert_eq!(rig.reload(0)["removed"], json!(["added"]));
    assert_eq!(source(&daemon, "added"), Value::Null);
    assert!(!daemon.get("/metrics").unwrap().1.contains("source=\"added\""));

    rig.write(&[&steady, &added]);
    hang_up(&daemon);
    eventually(limit(), "the source", || when(source(&daemon, "added")["status"] == "Running"));
    drop(writers);
    rig.assert_exact(&kept);
    rig.assert_exact(&moved);
    assert_eq!(course(), before);
    daemon.stop();
    for topic in [kept, moved] {
        rig.pair.up.delete_stream(&topic.stream);
        rig.pair.down.delete_stream(&topic.stream);
    }
}

#[test]
fn webhooks_share_a_listener_that_outlives_their_changes() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let shared = Port::hold();
    let own = Port::hold();
    let shared = shared.address();
    let own = own.address();
    let first = webhook("first", shared, "/first");
    let daemon = rig.start(&[&first]);
    let mut socket = TcpStream::connect(shared).unwrap();
    assert_eq!(post(&mut socket, "/first"), 200);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let late = webhook("late", taken.local_addr().unwrap(), "/late");
    rig.write(&[&first, &webhook("second", shared, "/old"), &late]);
    assert!(rig.reload(1)["failed"]["late"].as_str().unwrap().contains("cannot listen on"));
    assert_eq!(source(&daemon, "late")["reason"], "start_failed");
    assert_eq!(rig.reload(1)["restarted"], json!({"late": []}), "it is tried again");
    eventually(limit(), "the path", || {
        when(post(&mut TcpStream::connect(shared).unwrap(), "/old") == 200)
    });

    rig.write(&[&first, &webhook("second", shared, "/new"), &webhook("late", own, "/late")]);
    assert_eq!(rig.reload(0)["unchanged"], json!(["first"]));
    ready(&daemon);
    assert_eq!(post(&mut TcpStream::connect(own).unwrap(), "/late"), 200);
    assert_eq!(post(&mut TcpStream::connect(shared).unwrap(), "/old"), 404);
    assert_eq!(post(&mut socket, "/new"), 200);

    rig.write(&[&first]);
    assert_eq!(rig.reload(0)["removed"], json!(["late", "second"]));
    assert!(TcpStream::connect(own).is_err());
    assert_eq!(post(&mut socket, "/first"), 200);
    assert_eq!(rig.pair.down.end(&TopicName::new("routed", "first"), 0), 2);
    daemon.stop();
}

#[test]
fn a_bad_file_and_a_key_that_needs_a_restart_change_nothing() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let [one, two] = ["one", "two"].map(|key| routed(key, "random", "max_count = 1"));
    let daemon = rig.start(&[&one]);
    let is_refused =
        || daemon.get("/metrics").unwrap().1.contains("\ntidegate_config_reload_refused 1");
    assert_eq!(daemon.ask("POST", "/reload").unwrap().0, 401);

    rig.write(&[&two, "colour = 1\n"]);
    let (code, said) = rig.run(&["reload"]);
    assert!(code == 2 && said.contains("sources.two.colour"), "{said}");
    assert!(daemon.says("reload refused").contains("sources.two.colour") && is_refused());
    assert!(rig.run(&["status"]).1.contains("sources.two.colour"));

    rig.write(&[&two]);
    rig.edit("\"30s\"", "\"31s\"");
    assert_eq!(rig.reload(2)["needs_restart"], json!(["daemon.drain_timeout"]));
    assert_eq!(source(&daemon, "one")["status"], "Running");
    assert_eq!(source(&daemon, "two"), Value::Null);

    rig.write(&["# the same\n", &one]);
    assert_eq!(rig.reload(0)["unchanged"], json!(["one"]));
    assert!(!is_refused());
    daemon.stop();
}

#[test]
fn a_source_that_cannot_drain_is_stopped_at_the_timeout_and_stays_exact() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let topic = rig.topic();
    let writer = rig.load(&topic);
    rig.write(&[&mirror("copy", "down", &topic)]);
    rig.edit("\"30s\"", "\"1s\"");
    rig.edit("[clusters.down]", "[clusters.down]\nrequest_timeout = \"5m\"");
    let daemon = Daemon::start_written(&rig.home, &[]);
    ready(&daemon);
    let down = &brokers.down;
    down.pause();
    eventually(limit(), "a send without a reply", || {
        when(source(&daemon, "copy")["totals"]["lag_messages"].as_u64()? > 500)
    });
    rig.edit("\"20ms\"", "\"30ms\"");
    assert_eq!(rig.reload(1)["timed_out"], json!(["copy"]));
    down.resume();
    ready(&daemon);
    drop(writer);
    rig.assert_exact(&topic);
    // On a slow machine an orderly stop may take longer than this `drain_timeout`.
    daemon.kill();
}

#[test]
fn a_reload_does_not_wait_for_a_server_that_owes_the_mirror_a_reply() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let topic = rig.topic();
    let often = "discovery_interval = \"100ms\"\nsync_consumer_offsets = true\n\
                 consumer_offsets_interval = \"100ms\"\n";
    rig.write(&[&mirror("copy", "down", &topic), often]);
    rig.edit("\"30s\"", "\"1s\"");
    rig.edit("[clusters.up]", "[clusters.up]\nrequest_timeout = \"1h\"");
    let daemon = Daemon::start_written(&rig.home, &[]);
    ready(&daemon);
    brokers.up.pause();
    // Time for a lookup and a round of the offset sync to begin.
    std::thread::sleep(Duration::from_millis(500));
    rig.edit("\"20ms\"", "\"30ms\"");
    hang_up(&daemon);
    eventually(limit(), "the end of the reload", || {
        when(daemon.status()?["daemon"]["last_reload"]["restarted"]["copy"].is_array())
    });
    brokers.up.resume();
    ready(&daemon);
    daemon.kill();
}

#[test]
fn a_capture_gives_up_its_slot_and_continues_from_it() {
    let keys = "tables = [\"t\"]\nstream = \"$stream\"\ntopic = \"rows\"";
    let stage = Stage::new("create table t (id int primary key)", keys);
    let mut daemon = stage.streaming();
    let reload = |text: String| {
        std::fs::write(stage.home.config_file(), text).unwrap();
        let config = stage.home.config_file().display().to_string();
        let (code, out, err) = stage.home.run(&["reload", "--config", &config]);
        assert_eq!(code, 0, "{out}{err}");
    };
    for round in 1..=3 {
        stage.pg.sql(&format!("insert into t select {round}00 + generate_series(1, 50)"));
        reload(stage.config() + &format!("degraded_after = \"{round}h\"\n"));
        stage.wait_for(&mut daemon, "rows", round * 50);
    }
    let without = stage.config().split("[sources.").next().unwrap().to_owned();
    reload(without + &routed("other", "random", "max_count = 1").replace("down", "west"));
    let active = "select count(*) from pg_replication_slots where not active";
    eventually(limit(), "an idle slot", || when(stage.pg.value(active) == "1"));
    stage.pg.sql("insert into t values (1)");
    reload(stage.config());
    stage.wait_for(&mut daemon, "rows", 151);
    daemon.stop();
    assert_eq!(stage.got("rows").len(), 151);
}

#[test]
fn a_plugin_has_one_process_and_none_once_it_is_removed() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let library = crate::plugin::compile(&rig.home, "SOUND");
    let plugin = routed("p", "plugin", &format!("path = {library:?}\nabi = \"iggy\""));
    let daemon = rig.start(&[&plugin]);
    let children = || {
        let parent = format!("\nPPid:\t{}\n", daemon.id());
        let all = std::fs::read_dir("/proc").unwrap().filter_map(|it| Some(it.ok()?.path()));
        let is_child = |it: &std::path::PathBuf| {
            std::fs::read_to_string(it.join("status")).is_ok_and(|text| text.contains(&parent))
        };
        all.filter(is_child).collect::<Vec<_>>()
    };
    daemon.says("result 0 for 3");
    let first = children();
    rig.edit("\"20ms\"", "\"30ms\"");
    rig.reload(0);
    assert!(first.len() == 1 && !children().contains(&first[0]));
    ready(&daemon);
    assert_eq!(children().len(), 1);
    rig.write(&[&routed("other", "random", "max_count = 1")]);
    rig.reload(0);
    assert!(children().is_empty());
    daemon.stop();
    assert_eq!(rig.pair.down.end(&TopicName::new("routed", "p"), 0), 3);
}

#[test]
fn many_reloads_leave_nothing_behind_and_a_stop_ends_them() {
    let Some(brokers) = Loopbacks::start("reload") else { return };
    let rig = Rig::new(&brokers.pair);
    let port = Port::hold();
    let topic = rig.topic();
    let log = rig.home.path().join("app.log");
    std::fs::write(&log, "a line\n").unwrap();
    let kept = routed("kept", "random", "max_count = 1");
    let daemon = rig.start(&[&kept]);
    let file = routed("lines", "file", &format!("paths = [{log:?}]"));
    let more = [mirror("copy", "down", &topic), webhook("hooks", port.address(), "/h"), file];
    let usage = || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", daemon.id())).unwrap();
        let names = threads.filter_map(|it| std::fs::read(it.ok()?.path().join("comm")).ok());
        // The kernel starts and ends the workers of io_uring by itself.
        (daemon.descriptors(), names.filter(|name| !name.starts_with(b"iou-")).count())
    };
    let before = usage();
    let rounds = if crate::support::soak() { 500 } else { 10 };
    for round in 0..rounds {
        rig.write(&[&kept, &more.concat()]);
        assert_eq!(rig.reload(0)["added"], json!(["copy", "hooks", "lines"]));
        if round % 5 == 0 {
            ready(&daemon);
        }
        rig.write(&[&kept]);
        std::thread::scope(|scope| {
            let both = [(); 2].map(|()| scope.spawn(|| rig.reload(0)["removed"] != json!([])));
            assert!(both.map(|it| it.join().unwrap()).contains(&true));
        });
    }
    eventually(limit(), "the earlier descriptors and threads", || {
        // The kept source may have opened connections since. A leak would take one in each round.
        when(usage().0 < before.0 + rounds && usage().1 <= before.1)
    });
    rig.write(&[&kept, &more.concat()]);
    hang_up(&daemon);
    daemon.stop();
}
