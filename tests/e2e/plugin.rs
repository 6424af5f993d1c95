//! `kind = "plugin"` with the real binary and real shared libraries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use tidegate::batch::TopicName;

use crate::support::stage::{Got, got_in, limit};
use crate::support::{ADMIN_TOKEN, Daemon, Etcd, Home, Pair, eventually, throughout, when};

const BOUND: &str = "stream = \"scripted\"\ntopic = \"a\"\n";
const ONLY_A: &str = "routing.admission.mode = \"denylist\"\n\
                      routing.admission.denylist = [{ stream = \"scripted\", topic = \"b\" }]\n";

/// The directory with the examples of `tidegate-source`.
pub static EXAMPLES: LazyLock<PathBuf> = LazyLock::new(|| {
    let usual = || Path::new(env!("CARGO_TARGET_TMPDIR")).join("plugins");
    if let Some(built) = std::env::var_os("TIDEGATE_TEST_PLUGINS") {
        return built.into();
    }
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args("build --locked --offline --profile unoptimized -p tidegate-source".split(' '));
    cargo.args(["--examples", "--target-dir"]).arg(usual()).current_dir(env!("CARGO_MANIFEST_DIR"));
    let built = cargo.output().expect("cargo");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    usual().join("unoptimized/examples")
});

/// Builds `iggy_plugin.c` with a macro.
pub fn compile(home: &Home, define: &str) -> PathBuf {
    let library = home.path().join(format!("{define}.so"));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/iggy_plugin.c");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-pthread", source, "-D", define, "-o"]).arg(&library);
    assert!(cc.status().expect("cc").success());
    library
}

struct Rig {
    home: Home,
    pair: Pair,
}

impl Rig {
    fn new() -> Rig {
        Rig { home: Home::new(), pair: Pair::start() }
    }

    fn configure(&self, library: &Path, keys: &str) {
        let text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
             allow_untested_server = true\n[sources.p]\nkind = \"plugin\"\nto = \"down\"\n\
             path = {library:?}\nretry_interval = \"50ms\"\n{keys}\n",
            self.home.state_dir(),
            self.home.admin(),
            self.pair.down.address(),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    fn start(&self, library: &Path, keys: &str) -> Daemon {
        self.configure(library, keys);
        Daemon::start_written(&self.home, &[])
    }

    fn scripted(&self, mode: &str, keys: &str) -> Daemon {
        let dir = self.home.path();
        let keys = format!("{keys}\nplugin_config.dir = {dir:?}\nplugin_config.mode = {mode:?}");
        self.start(&EXAMPLES.join("libscripted.so"), &keys)
    }

    fn put(&self, name: &str, text: &str) {
        let partial = self.home.path().join("partial");
        fs::write(&partial, text).expect("written");
        fs::rename(partial, self.home.path().join(name)).expect("renamed");
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.home.path().join(name)).expect("removed");
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.home.path().join("calls")).unwrap_or_default().replace('\n', ",")
    }

    fn wait_for_calls(&self, calls: &str) {
        eventually(limit(), calls, || when(self.calls().contains(calls)));
    }

    fn messages(&self, stream: &str, topic: &str, count: usize) -> Vec<Got> {
        let topic = TopicName::new(stream, topic);
        eventually(limit(), &format!("{count} messages in {topic}"), || {
            self.pair.down.topic(&topic)?;
            Some(got_in(&*self.pair.down, &topic).concat()).filter(|all| all.len() >= count)
        })
    }

    fn check(&self) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, _) = self.home.run(&["check", "--offline", "--config", &config]);
        (code, out)
    }
}

/// Waits until the source has this reason and its detail these words.
fn shows(daemon: &Daemon, reason: &str, words: &str) {
    eventually(limit(), &format!("{reason}: {words}"), || {
        let feed = daemon.status()?["sources"][0]["routed"].clone();
        when(feed["reason"] == reason && feed["detail"].as_str()?.contains(words))
    });
}

fn runs(daemon: &Daemon) {
    eventually(limit(), "running", || when(daemon.status()?["sources"][0]["status"] == "Running"));
}

fn has_saved(daemon: &Daemon, position: &str) {
    eventually(limit(), position, || {
        when(daemon.status()?["sources"][0]["routed"]["durable_position"] == position)
    });
}

fn restart(daemon: &Daemon) {
    assert!(daemon.order("/sources/p/restart").expect("an answer").0 < 300);
}

fn commands(daemon: &Daemon) -> String {
    daemon.status().expect("a status")["sources"][0]["commands"].to_string()
}

#[test]
fn the_example_routes_and_its_state_is_foreign_to_another_version() {
    let rig = Rig::new();
    for (limit, batches) in [(150, "2"), (250, "3")] {
        let keys = format!("plugin_config.limit = {limit}");
        let daemon = rig.start(&EXAMPLES.join("libcounter.so"), &keys);
        rig.messages("numbers", "odd", limit / 2);
        has_saved(&daemon, batches);
        daemon.stop();
    }
    let even = rig.messages("numbers", "even", 125);
    assert!(even.iter().map(|it| it.payload["number"].as_u64()).eq((0..250).step_by(2).map(Some)));

    let daemon = rig.scripted("polling", "");
    shows(&daemon, "plugin_state_version", "has version 1, expected 2");
    daemon.stop();
    let daemon = rig.scripted("polling", "on_state_mismatch = \"reset\"");
    runs(&daemon);
    assert_eq!(rig.calls(), "open 0,");
}

#[test]
fn a_batch_that_is_delivered_in_part_is_never_committed_and_keeps_its_ids() {
    let rig = Rig::new();
    rig.put("batch-1", "a one\nb two");
    for count in [1, 2] {
        let daemon = rig.scripted("cdc", ONLY_A);
        rig.messages("scripted", "a", count);
        shows(&daemon, "destination_refused", "");
        daemon.kill();
    }
    assert_eq!(rig.calls(), "open 0,poll 1,open 0,poll 1,");
    let sent = rig.messages("scripted", "a", 2);
    assert_eq!((sent[0].id, &sent[0].headers["from"].1[..]), (sent[1].id, &b"script"[..]));

    let daemon = rig.scripted("cdc", ONLY_A);
    rig.messages("scripted", "a", 3);
    shows(&daemon, "destination_refused", "");
    assert_eq!(commands(&daemon), r#"["pause","resume","restart","abandon-batch"]"#);
    let config = rig.home.config_file().display().to_string();
    let (code, _, text) =
        rig.home.run(&["abandon-batch", "p", "--oldest", "0/0", "--yes", "--config", &config]);
    assert_eq!(code, 0, "{text}");
    rig.wait_for_calls("poll 1,abandon 1,commit 1,");
}

#[test]
fn a_failed_save_never_commits() {
    let rig = Rig::new();
    // The save that records the topic must not be the one that fails, because polling would stop.
    rig.put("batch-1", "- one");
    let daemon = rig.scripted("cdc", BOUND);
    has_saved(&daemon, "0/1");
    // A directory cannot be replaced by a file.
    let state = rig.home.state_dir().join("p.0.state");
    eventually(limit(), "a directory in place of the state", || {
        let _ = fs::remove_file(&state);
        fs::create_dir(&state).ok()
    });
    rig.put("batch-2", "- two");
    rig.messages("scripted", "a", 2);
    throughout(Duration::from_secs(1), "no commit", || rig.calls().ends_with("commit 1,poll 2,"));
    has_saved(&daemon, "0/1");
    fs::remove_dir(&state).expect("removed");
    rig.wait_for_calls("poll 2,commit 2,");
}

#[test]
fn a_polling_commit_is_retried_through_a_pause_and_messages_reach_their_partitions() {
    let rig = Rig::new();
    let topic = TopicName::new("scripted", "a");
    rig.pair.down.create_durable_topic(&topic, 3);
    rig.put("on-commit", "fail");
    rig.put("batch-1", "");
    rig.put("batch-2", "a#2 {\"x\":1,\"n\":2}\na#0 {\"n\":0}\n#0 unnamed");
    let keys = "routing.admission.on_admission_failure = \"drop\"\n\
                transforms.delete_fields = { enabled = true, fields = [\"x\"], \
                on_unreadable = \"pass\" }";
    let daemon = rig.scripted("polling", keys);
    rig.wait_for_calls("open 0,poll 1,commit 1,commit 1,commit 1,");
    assert!(daemon.order("/sources/p/pause").expect("an answer").0 < 300);
    shows(&daemon, "paused", "");
    assert_eq!(commands(&daemon), r#"["pause","resume","restart"]"#);
    rig.remove("on-commit");
    throughout(Duration::from_millis(500), "no poll", || !rig.calls().contains("poll 2"));
    assert!(daemon.order("/sources/p/resume").expect("an answer").0 < 300);
    rig.wait_for_calls("commit 1,poll 2,commit 2,");
    let payloads = |got: Vec<Got>| got.iter().map(|it| it.payload.to_string()).collect();
    let sent: Vec<String> = got_in(&*rig.pair.down, &topic).into_iter().map(payloads).collect();
    assert_eq!(sent, [r#"{"n":0}"#, "", r#"{"n":2}"#]);
}

#[test]
fn route_replaces_the_destination_and_the_partition_of_a_message() {
    let rig = Rig::new();
    // The mapped topic has no partition 7.
    rig.put("batch-1", "own#7 {\"k\":\"a\"}");
    let keys = "transforms.route = { topic_field = \"k\", default_stream = \"scripted\", \
                mapping = { a = \"mapped\" } }";
    let _daemon = rig.scripted("polling", keys);
    assert_eq!(rig.messages("scripted", "mapped", 1)[0].raw, br#"{"k":"a"}"#);
    assert!(rig.pair.down.topic(&TopicName::new("scripted", "own")).is_none());
}

#[test]
fn a_failed_commit_follows_the_mode_and_is_repeated_after_a_start() {
    let rig = Rig::new();
    rig.put("on-commit", "fail");
    rig.put("batch-1", "- one");
    let daemon = rig.scripted("cdc", BOUND);
    rig.wait_for_calls("poll 1,commit 1,commit 1,commit 1,");
    daemon.kill();
    rig.remove("on-commit");
    let daemon = rig.scripted("opaque", BOUND);
    runs(&daemon);
    rig.put("on-commit", "fail");
    rig.put("batch-2", "- two");
    shows(&daemon, "commit_failed", "the scripted failure of commit");
    assert!(rig.calls().ends_with("open 1,commit 1,poll 2,commit 2,"), "{}", rig.calls());
}

#[test]
fn a_fault_stops_the_source_and_a_restart_continues_at_its_state() {
    let rig = Rig::new();
    rig.put("batch-1", "- one");
    let daemon = rig.scripted("polling", BOUND);
    rig.wait_for_calls("commit 1,");
    rig.put("on-poll", "crash");
    rig.put("batch-2", "b two");
    shows(&daemon, "plugin_failed", "poll ended its process");
    rig.put("on-poll", "fail");
    restart(&daemon);
    shows(&daemon, "plugin_retrying", "the scripted failure of poll");
    rig.remove("on-poll");
    shows(&daemon, "plugin_failed", "names its own destination");
    rig.put("batch-2", "- two");
    restart(&daemon);
    let sent: Vec<_> = rig.messages("scripted", "a", 2).into_iter().map(|it| it.raw).collect();
    assert_eq!(sent, [b"one", b"two"]);
    daemon.stop();

    rig.put("on-open", "hang");
    let daemon = rig.scripted("polling", &format!("{BOUND}call_timeout = \"1s\""));
    shows(&daemon, "plugin_failed", "did not return within call_timeout");
    daemon.stop();
    let daemon = rig.scripted("polling", &format!("{BOUND}plugin_config.delete_after_read = true"));
    shows(&daemon, "plugin_failed", "plugin_config sets delete_after_read");
}

#[test]
fn a_plugin_of_iggy_is_acked_and_continues_at_its_state() {
    let rig = Rig::new();
    let library = compile(&rig.home, "SOUND");
    let keys = format!("{BOUND}abi = \"iggy\"\n");
    rig.put("source_p.state", "1");
    let keys = format!("{keys}import_state = {:?}\n", rig.home.path().join("source_p.state"));
    let daemon = rig.start(&library, &keys);
    daemon.says("result 0 for 3");
    daemon.kill();
    let (code, out) = rig.check();
    assert!(code == 0 && out.contains("during its poll can lose it in a crash"), "{out}");
    let daemon = rig.start(&library, &format!("{keys}idle_timeout = \"500ms\""));
    shows(&daemon, "plugin_failed", "no batch within idle_timeout");
    let sent: Vec<_> = rig.messages("scripted", "a", 2).into_iter().map(|it| it.raw).collect();
    assert_eq!(sent, [b"2", b"3"]);
}

#[test]
fn other_versions_and_garbage_are_refused() {
    let rig = Rig::new();
    for (define, abi, reason, words, is_found_by_check) in [
        ("OLD", "iggy", "incompatible_abi", "Iggy's of 0.8", true),
        ("SOUND", "tidegate", "incompatible_abi", "expected Tidegate's version 1", true),
        ("NATIVE=7", "tidegate", "incompatible_abi", "7, expected Tidegate's version 1", false),
        ("NATIVE=1", "tidegate", "plugin_failed", "cannot be decoded", false),
        ("TRAILING", "iggy", "plugin_failed", "1 trailing bytes", false),
    ] {
        let daemon = rig.start(&compile(&rig.home, define), &format!("{BOUND}abi = {abi:?}"));
        shows(&daemon, reason, words);
        daemon.stop();
        let (code, out) = rig.check();
        assert_eq!(
            (code == 2, out.contains(words)),
            (is_found_by_check, is_found_by_check),
            "{out}"
        );
        fs::remove_file(rig.home.state_dir().join("p.0.state")).expect("removed");
    }
}

#[test]
fn a_member_releases_a_plugin_only_after_its_process_has_ended() {
    let rig = Rig::new();
    let etcd = Etcd::start();
    rig.put("on-poll", "hang");
    rig.put("batch-1", "- one");
    etcd.ctl(&["put", "/tidegate/test/sources/p", "{}"]);
    let dir = rig.home.path();
    let group = etcd.table("300s");
    let keys = format!("{BOUND}plugin_config = {{ dir = {dir:?}, mode = \"polling\" }}\n{group}");
    let daemon = rig.start(&EXAMPLES.join("libscripted.so"), &keys);
    rig.wait_for_calls("poll 1,");
    let tasks = format!("/proc/{}/task", daemon.status().expect("a status")["daemon"]["pid"]);
    let has_child = || {
        let children = |task: fs::DirEntry| fs::read(task.path().join("children")).ok();
        fs::read_dir(&tasks).expect("tasks").flatten().filter_map(children).any(|it| !it.is_empty())
    };
    assert!(has_child());
    etcd.ctl(&["put", "/tidegate/test/locks/p", "a command"]);
    let is_released = || etcd.ctl(&["get", "/tidegate/test/owners/p"]).trim().is_empty();
    eventually(limit(), "the release", || when(is_released()));
    assert!(!has_child(), "the next owner would poll beside it");
}

#[test]
fn exactly_once_finds_the_acked_batches_of_a_poll_that_was_not_saved() {
    const KEYS: &str = "exactly_once = true\nmax_batch_bytes = \"4KiB\"\n";
    let rig = Rig::new();
    rig.put("batch-1", &format!("{}b last", "a same\n".repeat(200)));
    let daemon = rig.scripted("cdc", &format!("{KEYS}{ONLY_A}"));
    rig.messages("scripted", "a", 200);
    // An orderly stop saves the acks, which the plug-in's state does not cover.
    daemon.stop();
    let daemon = rig.scripted("cdc", KEYS);
    has_saved(&daemon, "0/1");
    let counts = ["a", "b"].map(|topic| rig.messages("scripted", topic, 1).len());
    assert_eq!(counts, [200, 1]);
}

#[test]
fn a_reroute_follows_the_rules_and_does_not_guess_the_destination_of_the_plug_in() {
    let rig = Rig::new();
    let keys = |rule: &str| {
        format!(
            "routing.default_stream = 'scripted'\nrouting.default_topic = 'rest'\n\
             routing.rules = [{{ {rule} }}]"
        )
    };
    rig.put("batch-1", "a {\"kind\":\"paid\"}\nb {}\n");
    let daemon = rig.scripted("cdc", &keys("topic = 'wrong'"));
    let misrouted = rig.messages("scripted", "wrong", 2);
    daemon.stop();

    let rule = "when = { 'header.from' = 'script' }, topic = '{field.kind}'";
    rig.configure(&EXAMPLES.join("libscripted.so"), &keys(rule));
    let config = rig.home.config_file().display().to_string();
    let (code, out, _) =
        rig.home.run(&["reroute", "p", "--from", "scripted/wrong", "--config", &config]);
    assert!(code == 1 && out.contains("1 cannot be sent"), "{out}");
    assert_eq!(rig.messages("scripted", "paid", 1)[0].id, misrouted[0].id);
}
