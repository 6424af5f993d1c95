//! `kind = "mqtt"` with the real binary and a real mosquitto.

pub mod broker;

use std::collections::BTreeSet;
use std::fs;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;

use serde_json::Value;
use tidegate::batch::TopicName;

use self::broker::Broker;
use crate::support::stage::{Got, got_in, limit};
use crate::support::{
    ADMIN_TOKEN, Authority, Daemon, Home, Pair, Proxy, eventually, require_program, unique, when,
};

const PROTOCOLS: [&str; 2] = ["mqtt5", "mqtt311"];
const OPEN: &str = "allow_anonymous true";
/// One filter, whose messages go to the topic `t`.
const ALL: &str = "subscriptions = [{ filter = 'a/#' }]\nstream = '<stream>'\ntopic = 't'\n";

struct Rig {
    home: Home,
    pair: Pair,
    /// In front of the destination.
    proxy: Proxy,
    broker: Broker,
    stream: String,
    scheme: &'static str,
    protocol: &'static str,
}

impl Rig {
    fn without_broker(protocol: &'static str) -> Rig {
        let home = Home::new();
        let pair = Pair::start();
        let broker = Broker::new();
        let proxy = Proxy::start(&pair.down.address());
        Rig { home, pair, proxy, broker, stream: unique("mqtt"), scheme: "mqtt", protocol }
    }

    fn new(protocol: &'static str) -> Rig {
        let mut rig = Rig::without_broker(protocol);
        rig.broker.start(OPEN);
        rig
    }

    fn source(&self, name: &str, keys: &str) -> String {
        format!(
            "[sources.{name}]\nkind = 'mqtt'\nto = 'down'\nbroker_url = '{}://{}'\n\
             protocol = '{}'\nretry_interval = '20ms'\nmax_retry_interval = '200ms'\n{}\n",
            self.scheme,
            self.broker.port.address(),
            self.protocol,
            keys.replace("<stream>", &self.stream),
        )
    }

    fn configure(&self, keys: &str) {
        let text = format!(
            "[daemon]\nstate_dir = {:?}\nshards = 1\nmax_buffered_bytes = '32MiB'\n[admin]\n\
             listen = '{}'\ntoken = {ADMIN_TOKEN:?}\n[clusters.down]\naddress = '{}'\n\
             username = 'iggy'\npassword = 'iggy'\nallow_untested_server = true\n{}",
            self.home.state_dir(),
            self.home.admin(),
            self.proxy.address(),
            self.source("m", keys),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    /// Starts a daemon, and waits until its first source has this reason.
    fn start_until(&self, keys: &str, reason: &str) -> Daemon {
        self.configure(keys);
        let daemon = Daemon::start_written(&self.home, &[]);
        wait_for_reason(&daemon, reason);
        daemon
    }

    fn start(&self, keys: &str) -> Daemon {
        self.start_until(keys, "")
    }

    fn check(&self) -> (i32, String) {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&["check", "--config", &config]);
        (code, out + &err)
    }

    fn got(&self, topic: &str) -> Vec<Got> {
        got_in(&*self.pair.down, &TopicName::new(&self.stream, topic)).concat()
    }

    fn count(&self, topic: &str) -> u64 {
        self.pair.down.end(&TopicName::new(&self.stream, topic), 0)
    }

    /// The payloads of a topic, once the last of them is `last`.
    fn payloads_until(&self, topic: &str, last: &str) -> Vec<String> {
        let text = |it: Got| String::from_utf8(it.raw).expect("text");
        let all = || self.got(topic).into_iter().map(text).collect::<Vec<_>>();
        eventually(limit(), last, || {
            Some(all()).filter(|all| all.last().is_some_and(|it| it == last))
        })
    }

    /// The topic has the numbers below `count`, in order apart from repeats.
    fn expect_numbers(&self, count: u32) {
        self.broker.publish("a/end", "end");
        eventually(limit(), "every number", || when(self.count("t") > u64::from(count)));
        let all = self.payloads_until("t", "end");
        let mut seen = BTreeSet::new();
        let numbers = all.iter().filter_map(|it| it.parse::<u32>().ok());
        assert!(numbers.filter(|it| seen.insert(*it)).eq(0..count), "{} numbers", seen.len());
    }
}

fn source(daemon: &Daemon, what: &str, is_it: impl Fn(&Value) -> bool) -> Value {
    eventually(limit(), what, || Some(daemon.status()?["sources"][0].clone()).filter(&is_it))
}

fn wait_for_reason(daemon: &Daemon, reason: &str) -> Value {
    source(daemon, &format!("the reason {reason:?}"), |source| {
        // A source that runs has this note after any backlog.
        let shown = &source["routed"]["reason"];
        shown == reason || (reason.is_empty() && shown == "possible_drops")
    })
}

/// The entry of `outcomes` with this reason, once its cause contains these words.
fn outcome(daemon: &Daemon, reason: &str, words: &str) -> Value {
    let is_it = |it: &&Value| {
        it["reason"] == reason && it["last_cause"].as_str().is_some_and(|it| it.contains(words))
    };
    eventually(limit(), reason, || {
        let status = daemon.status()?;
        status["sources"][0]["routed"]["outcomes"].as_array()?.iter().find(is_it).cloned()
    })
}

#[test]
fn filters_choose_destinations_and_an_orderly_restart_repeats_nothing() {
    let keys = "stream = '<stream>'\ntopic = 't'\nsubscriptions = [{ filter = 'a/#', qos = 2 },\n\
                { filter = 's/+/temperature', stream = '<stream>', topic = 'warm' }]";
    for protocol in PROTOCOLS {
        let rig = Rig::new(protocol);
        let long = format!("a/{}", "x".repeat(300));
        rig.broker.publish_with("s/0/temperature", &["-r", "-s"], "kept");
        let daemon = rig.start(keys);
        rig.broker.publish("s/1/humidity", "other");
        rig.broker.publish("s/1/temperature", "21");
        rig.broker.publish_with("a/0", &["-q", "0", "-s"], "zero");
        rig.payloads_until("t", "zero");
        rig.broker.publish_with(&long, &["-q", "2", "-s"], "two");
        rig.payloads_until("t", "two");
        daemon.stop();
        rig.broker.publish("s/2/temperature", "22");
        rig.broker.publish("a/1", "away");
        let _daemon = rig.start(keys);
        rig.broker.publish("s/2/temperature", "23");
        assert_eq!(rig.payloads_until("warm", "23"), ["kept", "21", "22", "23"]);
        assert_eq!(rig.payloads_until("t", "away"), ["zero", "two", "away"]);
        let warm = rig.got("warm");
        let others = rig.got("t");
        let config = rig.home.config_file().display().to_string();
        let explain = ["route", "explain", "--source", "m", "--payload", "1", "--config", &config];
        assert!(rig.home.run(&explain).1.contains("where its subscription says"));
        assert_eq!(warm[1].text("mqtt.topic"), "s/1/temperature");
        assert_eq!(warm[1].text("mqtt.protocol"), protocol);
        let flags = |it: &Got| {
            ["qos", "retain", "dup"].map(|key| it.headers[&format!("mqtt.{key}")].clone())
        };
        assert_eq!(flags(&warm[0]), [(9, vec![1]), (3, vec![1]), (3, vec![0])]);
        assert_eq!(flags(&others[1]), [(9, vec![2]), (3, vec![0]), (3, vec![0])]);
        assert_eq!(
            others[1].text("mqtt.topic.0").to_owned() + others[1].text("mqtt.topic.1"),
            long
        );
    }
}

#[test]
fn changed_filters_apply_to_the_session_and_retained_messages_can_be_skipped() {
    for protocol in PROTOCOLS {
        let rig = Rig::new(protocol);
        rig.start(ALL).stop();
        rig.broker.publish("a/1", "queued");
        rig.broker.publish_with("b/1", &["-r", "-s"], "retained");
        let daemon = rig.start(&(ALL.replace("a/#", "b/#") + "retained = 'skip'"));
        rig.broker.publish("b/1", "new");
        rig.payloads_until("t", "new");
        rig.broker.publish("a/1", "removed");
        rig.broker.publish("b/1", "last");
        assert_eq!(rig.payloads_until("t", "last"), ["queued", "new", "last"]);
        daemon.stop();
    }
}

#[test]
fn a_shared_subscription_divides_the_messages() {
    let rig = Rig::new("mqtt5");
    let keys = ALL.replace("a/#", "$share/g/a/+");
    let daemon = rig.start(&(keys.clone() + &rig.source("n", &keys.replace("'t'", "'u'"))));
    eventually(limit(), "both", || when(daemon.status()?["sources"][1]["status"] == "Running"));
    rig.broker.publish_numbers("a/1", 0..100, 1);
    eventually(limit(), "100 messages", || when(rig.count("t") + rig.count("u") == 100));
    let all: BTreeSet<_> =
        [rig.got("t"), rig.got("u")].concat().into_iter().map(|it| it.raw).collect();
    assert_eq!((all.len(), rig.count("t")), (100, 50));
}

#[test]
fn a_shared_filter_is_subscribed_again_after_a_restart_of_the_broker() {
    let mut rig = Rig::new("mqtt311");
    let keys = ALL.replace("a/#", "$share/g/a/+");
    rig.start(&keys).stop();
    rig.broker.stop();
    rig.broker.start(OPEN);
    let _daemon = rig.start(&keys);
    eventually(limit(), "a message", || {
        rig.broker.publish("a/1", "after");
        when(!rig.got("t").is_empty())
    });
}

#[test]
fn a_check_keeps_the_session_at_a_broker_that_names_it_after_the_user() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::without_broker(protocol);
        let keys = format!("{ALL}username = 'u'");
        rig.broker.start(&format!("{OPEN}\nuse_username_as_clientid true"));
        rig.start(&keys).stop();
        rig.broker.publish_with("a/1", &["-u", "publisher", "-s"], "queued");
        let (code, said) = rig.check();
        assert_eq!(code, 0, "{said}");
        let _daemon = rig.start(&keys);
        assert_eq!(rig.payloads_until("t", "queued"), ["queued"]);
    }
}

#[test]
fn a_check_accepts_a_login_that_is_bound_to_its_client_id_and_leaves_no_session() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::new(protocol);
        let gate = refuse_client_id(rig.broker.port.address().to_string(), "tidegate-m-check");
        rig.configure(ALL);
        let config = fs::read_to_string(rig.home.config_file()).expect("read");
        let config = config.replace(&rig.broker.port.address().to_string(), &gate);
        fs::write(rig.home.config_file(), config).expect("written");
        let (code, said) = rig.check();
        assert!(code == 0 && !said.contains("tidegate-m-check"), "{said}");
        let daemon = Daemon::start_written(&rig.home, &[]);
        wait_for_reason(&daemon, "");
        let (code, said) = rig.check();
        assert!(code == 0 && said.contains("would disconnect the running daemon"), "{said}");
        daemon.stop();
        // The broker loses the session, and a check must not hide that behind a new one.
        rig.broker.kill();
        rig.broker.start(OPEN);
        assert_eq!(rig.check().0, 0);
        wait_for_reason(&Daemon::start_written(&rig.home, &[]), "session_lost");
    }
}

/// Starts a proxy that closes the connections of one client id, and returns its address.
fn refuse_client_id(broker: String, refused: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let mut connect = [0; 256];
            let len = client.peek(&mut connect).unwrap_or(0);
            if !String::from_utf8_lossy(&connect[..len]).contains(refused)
                && let Ok(server) = TcpStream::connect(&broker)
            {
                copy(client.try_clone().expect("a socket"), server.try_clone().expect("a socket"));
                copy(server, client);
            }
        }
    });
    address
}

#[test]
fn a_pause_warns_of_the_brokers_queue_in_its_answer_and_in_status() {
    let rig = Rig::new("mqtt5");
    let daemon = rig.start(ALL);
    let (_, answer) = daemon.order("/sources/m/pause").expect("an answer");
    assert!(answer.contains("what exceeds its queue"), "{answer}");
    let paused = wait_for_reason(&daemon, "paused");
    assert!(paused["detail"].to_string().contains("what exceeds its queue"), "{paused}");
    rig.broker.publish_with(
        "a/1",
        &["-V", "5", "-D", "publish", "user-property", "k", "v", "-s"],
        "x",
    );
    daemon.order("/sources/m/resume").expect("an answer");
    wait_for_reason(&daemon, "possible_drops");
    source(&daemon, "a suspected loss", |it| it["losses"][0]["kind"] == "suspected");
    daemon.says("may be missing");
    rig.payloads_until("t", "x");
    assert_eq!(rig.got("t")[0].text("mqtt.user.k"), "v");
}

#[test]
fn kills_of_the_daemon_and_restarts_of_the_broker_lose_nothing() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::new(protocol);
        let mut daemon = rig.start(ALL);
        for round in 0..4 {
            rig.broker.publish_numbers("a/1", round * 1000..round * 1000 + 500, 1);
            // These are received, and reach at most the spool.
            rig.proxy.pause();
            rig.broker.publish_numbers("a/1", round * 1000 + 500..round * 1000 + 1000, 1);
            source(&daemon, "pending batches", |it| it["routed"]["pending"]["batches"] != 0);
            if round % 2 == 0 {
                daemon.kill();
                rig.proxy.cut();
                daemon = Daemon::start_written(&rig.home, &[]);
            } else {
                rig.broker.stop();
                rig.broker.start(OPEN);
            }
            rig.proxy.resume();
        }
        rig.expect_numbers(4000);
        assert_eq!(wait_for_reason(&daemon, "")["totals"]["gaps"], 0);
    }
}

#[test]
fn a_killed_broker_loses_the_session_and_that_is_a_recorded_gap() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::new(protocol);
        let daemon = rig.start(ALL);
        rig.broker.kill();
        wait_for_reason(&daemon, "upstream_unreachable");
        rig.broker.start(OPEN);
        wait_for_reason(&daemon, "session_lost");
        assert_eq!(outcome(&daemon, "session_lost", "may be missing")["outcome"], "lost");
        daemon.says("may be missing");
        rig.broker.publish("a/1", "after");
        rig.payloads_until("t", "after");
        daemon.stop();
        let daemon = rig.start(ALL);
        let shown = source(&daemon, "the gap", |it| it["totals"]["gaps"] == 1);
        assert!(shown["routed"]["position"].to_string().contains("gap 1 from 2"), "{shown}");
        let metrics = daemon.get("/metrics").expect("metrics").1;
        assert!(metrics.contains("tidegate_capture_gaps_total{source=\"m\"} 1\n"), "{metrics}");
    }
}

#[test]
fn an_oversized_message_waits_at_the_broker_unless_the_policy_drops_it() {
    for protocol in PROTOCOLS {
        // With a window of one, a message without its acknowledgement would block the next.
        let mut rig = Rig::without_broker(protocol);
        rig.broker.start(&format!("{OPEN}\nmax_inflight_messages 1"));
        let keys = format!("{ALL}receive_maximum = 1\n");
        let large = "x".repeat(3 << 20);
        let daemon = rig.start(&format!("{keys}routing.admission.on_admission_failure = 'drop'"));
        rig.broker.publish("a/large", &large);
        rig.broker.publish_with("a/empty", &["-n"], "");
        rig.broker.publish("a/1", "small");
        assert_eq!(rig.payloads_until("t", "small"), ["small"]);
        daemon.says("a/large");
        daemon.says("a/empty");
        source(&daemon, "the count", |it| it["routed"]["routing"]["rejected"]["too_large"] == 1);
        let advice = outcome(&daemon, "too_large", "a/large")["advice"].to_string();
        assert!(advice.contains("raise max_packet_bytes in [sources.m]"), "{advice}");
        assert_eq!(outcome(&daemon, "empty_payload", "a/empty")["outcome"], "dropped");
        daemon.stop();
        // Without that policy, the broker keeps the message.
        rig.broker.publish("a/large", &large);
        rig.start_until(&keys, "packet_too_large").kill();
        let _daemon = rig.start(&format!("{keys}max_packet_bytes = '4MiB'"));
        eventually(limit(), "the large message", || when(rig.count("t") == 2));
        assert!(rig.got("t")[1].raw == large.as_bytes());
    }
}

#[test]
fn a_message_without_a_destination_waits_for_one() {
    let rig = Rig::new("mqtt5");
    let keys = "subscriptions = [{ filter = 'a/#' }]\nrouting.default_stream = '<stream>'\n\
                routing.rules = [{ topic = '{field.type}' }]\n";
    let daemon = rig.start(keys);
    rig.broker.publish("a/1", "{}");
    wait_for_reason(&daemon, "no_destination");
    daemon.kill();
    let _daemon = rig.start(&format!("{keys}routing.default_topic = 't'"));
    assert_eq!(rig.payloads_until("t", "{}"), ["{}"]);
}

#[test]
fn a_daemon_without_the_state_leaves_the_session_and_its_messages_alone() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::new(protocol);
        rig.start(ALL).stop();
        rig.broker.publish("a/1", "queued");
        let production = std::mem::replace(&mut rig.home, Home::new());
        for keys in [ALL.replace("a/#", "b/#"), format!("{ALL}clean_start = true")] {
            rig.home = Home::new();
            rig.configure(&keys);
            let (code, said) = rig.check();
            assert!(code != 0 && said.contains("foreign_session"), "{said}");
            rig.start_until(&keys, "foreign_session").kill();
        }
        rig.home = production;
        let _daemon = rig.start(ALL);
        rig.broker.publish("b/1", "other");
        rig.broker.publish("a/1", "last");
        assert_eq!(rig.payloads_until("t", "last"), ["queued", "last"]);
    }
}

#[test]
fn without_iggy_the_memory_is_bounded_and_the_connection_lasts() {
    const COUNT: u32 = 2000;
    let rig = Rig::new("mqtt5");
    let daemon = rig.start(&format!("{ALL}keep_alive = '2s'"));
    rig.proxy.pause();
    rig.broker.publish_numbers("a/1", 0..COUNT, 60_000);
    let pending = |it: &Value| it["routed"]["pending"]["bytes"].as_u64().unwrap_or(0);
    source(&daemon, "pending messages", |it| pending(it) > 100_000);
    // The broker ends a connection that is silent for 3 s, and then repeats its messages.
    let is_bounded = || pending(&source(&daemon, "the status", |_| true)) <= 32 << 20;
    crate::support::throughout(std::time::Duration::from_secs(4), "the bound", is_bounded);
    rig.proxy.resume();
    rig.expect_numbers(COUNT);
    assert!(rig.got("t").iter().all(|it| it.headers["mqtt.dup"].1 == [0]));
    daemon.assert_promised_memory(32 << 20, 60_000);
}

/// The number of files that the spool consists of.
fn spool_files(rig: &Rig) -> usize {
    let paths = fs::read_dir(rig.home.state_dir()).expect("listed").flatten().map(|it| it.path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "spool")).count()
}

/// Waits until a file of the spool has this text.
fn wait_until_spooled(rig: &Rig, text: &str) {
    eventually(limit(), text, || {
        let files = fs::read_dir(rig.home.state_dir()).expect("listed").flatten();
        let mut contents = files.filter_map(|file| fs::read(file.path()).ok());
        when(contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text)))
    });
}

#[test]
fn the_spool_outlasts_an_outage_a_kill_and_a_reset_and_needs_no_broker() {
    for protocol in PROTOCOLS {
        let mut rig = Rig::new(protocol);
        let daemon = rig.start(ALL);
        rig.proxy.pause();
        rig.broker.publish_numbers("a/1", 0..3000, 200);
        rig.broker.publish("a/1", "the last one");
        wait_until_spooled(&rig, "the last one");
        daemon.kill();
        rig.broker.kill();
        rig.proxy.cut();
        rig.proxy.resume();
        let config = rig.home.config_file().display().to_string();
        let (code, out, err) =
            rig.home.run(&["state", "reset", "--source", "m", "--yes", "--config", &config]);
        assert!(code == 0 && (out + &err).contains("keeps the spool"), "{err}");
        let _daemon = Daemon::start_written(&rig.home, &[]);
        let all = rig.payloads_until("t", "the last one");
        let mut seen = BTreeSet::new();
        let numbers = all.iter().filter_map(|it| it.parse::<u32>().ok());
        assert!(numbers.filter(|it| seen.insert(*it)).eq(0..3000), "{} numbers", seen.len());
        eventually(limit(), "an empty spool", || when(spool_files(&rig) == 0));
    }
}

#[test]
fn a_full_spool_is_a_suspected_loss_and_keeps_the_order() {
    let rig = Rig::new("mqtt311");
    let daemon = rig.start(&format!("{ALL}max_spool_bytes = '64KiB'"));
    rig.proxy.pause();
    rig.broker.publish_numbers("a/1", 0..2000, 100);
    source(&daemon, "a suspected loss", |it| it["losses"][0]["kind"] == "suspected");
    daemon.says("max_spool_bytes");
    rig.proxy.resume();
    rig.expect_numbers(2000);
}

#[test]
fn tls_with_a_client_certificate_and_a_login() {
    let authority = Authority::new("mqtt");
    let other = Authority::new("other");
    let server = authority.issue(&["127.0.0.1"]);
    let client = authority.issue_client("u");
    for protocol in PROTOCOLS {
        let mut rig = Rig { scheme: "mqtts", ..Rig::without_broker(protocol) };
        let write = |name, text: &str| rig.broker.write(name, text).display().to_string();
        let [ca, wrong] = [("ca", &authority), ("wrong", &other)]
            .map(|(name, it)| write(name, &it.certificate_pem()));
        let cert = write("c.pem", &client.certificate_pem);
        let key = write("c.key", &client.key_pem);
        let users = write("users", "u:right\n");
        assert!(
            Command::new(require_program("mosquitto_passwd"))
                .args(["-U", &users])
                .status()
                .unwrap()
                .success()
        );
        let lines = format!(
            "cafile {ca}\ncertfile {}\nkeyfile {}\nrequire_certificate true\npassword_file {users}",
            write("s.pem", &server.certificate_pem),
            write("s.key", &server.key_pem),
        );
        rig.broker.start(&lines);
        let login = format!("--cafile {ca} --cert {cert} --key {key} -u u -P right");
        rig.broker.login = login.split(' ').map(str::to_owned).collect();
        let keys = |ca: &str, password: &str| {
            format!(
                "{ALL}username = 'u'\npassword = '{password}'\n\
                 tls = {{ ca_file = '{ca}', cert_file = '{cert}', key_file = '{key}' }}"
            )
        };
        for (keys, reason) in
            [(keys(&wrong, "right"), "tls_failed"), (keys(&ca, "wrong"), "login_refused")]
        {
            rig.start_until(&keys, reason).stop();
            let (code, said) = rig.check();
            assert!(code != 0 && said.contains(reason), "{said}");
        }
        let daemon = rig.start(&keys(&ca, "right"));
        let errors = wait_for_reason(&daemon, "")["routed"]["errors"].clone();
        let (code, said) = rig.check();
        assert_eq!(code, 0, "{said}");
        rig.broker.publish("a/1", "secure");
        assert_eq!(rig.payloads_until("t", "secure"), ["secure"]);
        // The check has not disconnected the daemon.
        let shown = source(&daemon, "the message", |it| it["routed"]["messages"] == 1);
        assert_eq!(shown["routed"]["errors"], errors);
    }
}

#[test]
fn the_file_of_iggys_source_takes_its_session_over() {
    let rig = Rig::new("mqtt5");
    let port = rig.broker.port.number();
    let dir = rig.home.path().join("connectors");
    let line = format!("-h 127.0.0.1 -p {port} -V 5 -i iggy-1 -c -x 600 -q 1 -t a/+ -E");
    assert!(
        Command::new(require_program("mosquitto_sub"))
            .args(line.split(' '))
            .status()
            .unwrap()
            .success()
    );
    let properties = ["-V", "5", "-D", "publish", "user-property", "k", "v", "-s"];
    rig.broker.publish_with("a/1", &properties, "hi");
    let runtime = format!(
        "[http]\naddress = '{}'\n[iggy]\naddress = {:?}\n[connectors]\nconfig_dir = {dir:?}\n\
         [tidegate]\nclusters.iggy.allow_untested_server = true\n",
        rig.home.admin(),
        rig.pair.down.address(),
    );
    let connector = format!(
        "type = 'source'\nkey = 'mqtt'\nenabled = true\nversion = 0\nname = 'MQTT'\n\
         path = 'libiggy_connector_mqtt_source'\n[[streams]]\nstream = '{}'\ntopic = 't'\n\
         schema = 'raw'\n[plugin_config]\nbroker_url = 'mqtt://127.0.0.1:{port}'\n\
         subscriptions = ['a/+']\nclient_id = 'iggy-1'\ninclude_metadata = true\nbatch_size = 5\n",
        rig.stream,
    );
    fs::create_dir(&dir).and_then(|()| fs::write(dir.join("mqtt.toml"), connector)).unwrap();
    fs::write(rig.home.config_file(), runtime).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.current_dir(rig.home.path()).args(["run", "--iggy-connectors"]);
    command.arg(rig.home.config_file());
    let daemon = Daemon::spawn(command, &rig.home);
    let expected = "{\"version\":1,\"topic\":\"a/1\",\"properties\":{\"payload_format_indicator\":\
                    null,\"message_expiry_interval\":null,\"topic_alias\":null,\"response_topic\":\
                    null,\"correlation_data_base64\":null,\"user_properties\":[{\"key\":\"k\",\
                    \"value\":\"v\"}],\"subscription_identifiers\":[],\"content_type\":null},\
                    \"payload_base64\":\"aGk=\"}";
    assert_eq!(rig.payloads_until("t", expected), [expected]);
    let names = ["dup", "protocol", "qos", "retain", "topic"].map(|it| format!("mqtt.{it}"));
    assert!(rig.got("t")[0].headers.keys().eq(&names));
    daemon.stop();
}
