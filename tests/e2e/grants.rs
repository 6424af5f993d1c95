//! Users with the minimal grants of `docs/reference/iggy-servers.md`: each is enough, and `check`
//! and status name the one that is missing.

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Control;

use crate::support::stage::limit;
use crate::support::{Config, Daemon, Home, Loopbacks, Workload, eventually, when};

const READ: &str = "read_topic s/t";
const SEND: &str = "send_messages s/t";

/// What the destination has before the start, what its user may do, and the grant that it lacks.
struct Case {
    /// The partitions of `s/t`: 0 for an empty stream, `None` for no stream.
    partitions: Option<u32>,
    granted: &'static [&'static str],
    missing: &'static str,
    named: &'static str,
}

const DESTINATIONS: [Case; 5] = [
    Case {
        partitions: Some(2),
        granted: &[READ],
        missing: SEND,
        named: "send_messages on topic s/t",
    },
    Case { partitions: Some(2), granted: &[SEND], missing: READ, named: "read_topic on topic s/t" },
    Case {
        partitions: Some(0),
        granted: &["read_topics s", "send_messages s", "manage_topics other"],
        missing: "manage_topics s",
        named: "manage_topics on stream s",
    },
    Case {
        partitions: None,
        granted: &["manage_topics", "read_streams"],
        missing: "manage_streams",
        named: "the global manage_streams",
    },
    Case {
        partitions: Some(1),
        granted: &[READ, SEND],
        missing: "manage_topic s/t",
        named: "manage_topic on topic s/t",
    },
];

struct Rig {
    brokers: Loopbacks,
    home: Home,
    topic: TopicName,
}

impl Rig {
    fn new(partitions: Option<u32>) -> Option<Rig> {
        let brokers = Loopbacks::start("users with few grants")?;
        brokers.up.create_topic("s", "t", 2);
        grant(&brokers.up, &[READ]);
        // Grants go by id, and this stream takes the first.
        brokers.down.create_topic("other", "t", 1);
        if let Some(partitions) = partitions {
            brokers.down.create_topic("s", "t", partitions);
        }
        if partitions == Some(0) {
            brokers.down.delete_topic("s", "t").expect("a topic");
        }
        Some(Rig { brokers, home: Home::new(), topic: TopicName::new("s", "t") })
    }

    /// A mirror of `s/t`, or with `keys` a generator that writes to it.
    fn configure(&self, keys: Option<&str>) {
        let mut text = Config::new(&self.brokers.pair).topic(&self.topic).text(&self.home);
        if let Some(keys) = keys {
            text.truncate(text.find("[sources.mirror]").expect("a source"));
            text += "[sources.load]\nkind = \"random\"\nto = \"down\"\nstream = \"s\"\n\
                     topic = \"t\"\ninterval = \"10ms\"\nretry_interval = \"20ms\"\n\
                     max_retry_interval = \"200ms\"\nrequire_durable = \"off\"\n";
            text += keys;
        }
        let text = text.replace("username = \"iggy\"", "username = \"tidegate\"");
        std::fs::write(self.home.config_file(), text).expect("written");
    }

    fn write(&self, number: u64) {
        let message = Workload::new(1).message(1, number, 1_000);
        self.brokers.pair.up.append(&self.topic, 1, &[message]);
    }

    fn wait_for(&self, partition: u32, end: u64) {
        let down = &self.brokers.down;
        // The broker counts an ack after the append, and `check` compares that count.
        let is_acked = || down.acked().messages >= end;
        eventually(limit(), "messages", || {
            when(down.end("s", "t", partition).ok()? >= end && is_acked())
        });
    }

    /// The exit code of `check`, which must change nothing, and its report.
    fn check(&self) -> (i32, Value) {
        let down = &self.brokers.down;
        let before = (down.all_partitions(), down.acked());
        let file = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&["check", "--json", "--config", &file]);
        assert_eq!((down.all_partitions(), down.acked()), before);
        (code, serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out}{err}")))
    }

    #[track_caller]
    fn check_names(&self, grant: &str) {
        let (code, report) = self.check();
        let findings = report["findings"].as_array().expect("a list");
        assert_eq!((code, findings.len()), (4, 1), "{grant}: {report:#}");
        let advice = findings[0]["advice"].as_str().expect("text");
        assert!(advice.starts_with(&format!("grant {grant}")), "{grant}: {advice}");
    }

    #[track_caller]
    fn check_passes(&self) {
        let (code, report) = self.check();
        assert!(code == 0 && !report.to_string().contains("grant"), "{report:#}");
    }

    /// Starts without a grant, and goes on once it is given.
    fn follow_advice(&self, case: &Case, keys: Option<&str>) -> Daemon {
        self.configure(keys);
        grant(&self.brokers.down, case.granted);
        self.check_names(case.named);
        let daemon = Daemon::start_written(&self.home, &[]);
        shows(&daemon, &format!("the user lacks {}", case.named));
        shows(&daemon, "grant the user that permission");
        match case.missing.starts_with("manage") {
            true => grant(&self.brokers.down, &[case.missing]),
            false => grant(&self.brokers.down, &[READ, SEND]),
        }
        daemon
    }
}

fn grant(broker: &Control, grants: &[&str]) {
    broker.set_user("tidegate", "iggy", grants).expect("known names");
}

#[track_caller]
fn shows(daemon: &Daemon, words: &str) {
    eventually(limit(), words, || when(daemon.status()?.to_string().contains(words)));
}

#[test]
fn a_mirror_names_each_missing_grant_and_needs_no_other() {
    for case in &DESTINATIONS {
        let Some(rig) = Rig::new(case.partitions) else { return };
        rig.write(0);
        let daemon = rig.follow_advice(case, None);
        rig.wait_for(1, 1);
        rig.check_passes();
        // The idle feed may not list the topics upstream.
        rig.write(1);
        rig.wait_for(1, 2);
        daemon.stop();
    }
}

#[test]
fn a_routed_source_names_each_missing_grant_and_needs_no_other() {
    let keys = "routing.circuit_breaker.cool_down = \"100ms\"\n\
                routing.admission.startup_prewarm_deadline = \"100ms\"\n";
    for case in &DESTINATIONS[..4] {
        let Some(rig) = Rig::new(case.partitions) else { return };
        let daemon = rig.follow_advice(case, Some(keys));
        rig.wait_for(0, 1);
        daemon.stop();
        rig.check_passes();
    }
}

#[test]
fn a_routed_source_names_a_refused_login_even_while_it_is_idle() {
    let Some(rig) = Rig::new(Some(1)) else { return };
    rig.configure(Some("max_count = 1\n"));
    // The second start has nothing left to send.
    for _ in 0..2 {
        rig.brokers.down.set_user("tidegate", "another", &[READ, SEND]).expect("known names");
        let daemon = Daemon::start_written(&rig.home, &[]);
        let source_has = |field: &str, value: &str| {
            eventually(limit(), value, || when(daemon.status()?["sources"][0][field] == value));
        };
        source_has("reason", "login_refused");
        grant(&rig.brokers.down, &[READ, SEND]);
        source_has("status", "Running");
        rig.wait_for(0, 1);
        daemon.stop();
    }
}

#[test]
fn a_routed_mirror_that_creates_its_upstream_topic_needs_the_right_to() {
    let Some(rig) = Rig::new(Some(1)) else { return };
    rig.configure(None);
    let text = std::fs::read_to_string(rig.home.config_file()).expect("written");
    let text = text[..text.find("[sources.mirror]").expect("a source")].to_owned()
        + "[sources.split]\nkind = 'iggy'\nfrom = 'up'\nto = 'down'\nrequire_durable = 'off'\n\
           include = [{ stream = 's', topic = 'new' }]\non_missing_upstream = 'create'\n\
           transforms.route = { topic_field = 'type', default_stream = 's', \
           mapping = { a = 't' } }";
    std::fs::write(rig.home.config_file(), text).expect("written");
    grant(&rig.brokers.down, &["manage_streams"]);
    grant(&rig.brokers.up, &["read_topics s"]);
    let (code, report) = rig.check();
    assert!(
        code == 4 && report.to_string().contains("grant manage_topics on stream s"),
        "{report}"
    );
    grant(&rig.brokers.up, &["manage_topics s"]);
    rig.check_passes();
    let report = rig.check().1.to_string();
    assert!(report.contains("s/new") && report.contains("it will be created"), "{report}");
    assert!(!report.contains("create it"), "{report}");
}

#[test]
fn polling_alone_is_not_enough_upstream() {
    let Some(rig) = Rig::new(Some(0)) else { return };
    rig.configure(None);
    grant(&rig.brokers.down, &["manage_topics s"]);
    rig.check_passes();
    grant(&rig.brokers.up, &["poll_messages s/t"]);
    rig.check_names("read_topic on topic s/t");
    let daemon = Daemon::start_written(&rig.home, &[]);
    shows(&daemon, "the user lacks read_topic on topic s/t");
    daemon.stop();
}

#[test]
fn a_size_limit_below_the_segment_size_gets_advice_that_works() {
    let Some(rig) = Rig::new(Some(0)) else { return };
    grant(&rig.brokers.down, &["manage_topics s"]);
    let keys = "routing.admission.startup_prewarm_deadline = \"100ms\"\n\
                topic_defaults.max_topic_size = \"64MiB\"\n";
    rig.configure(Some(keys));
    let daemon = Daemon::start_written(&rig.home, &[]);
    shows(&daemon, "set segment_size (1MiB at least) to max_topic_size or less");
    daemon.stop();
    rig.configure(Some(&format!("{keys}topic_defaults.segment_size = \"64MiB\"")));
    let daemon = Daemon::start_written(&rig.home, &[]);
    rig.wait_for(0, 1);
    daemon.stop();
}
