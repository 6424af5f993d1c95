//! Many sources and a broker that spends time on each password, with the real binary.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::Duration;

use tidegate::batch::TopicName;
use tidegate::loopback::{Control, Server, ServerOptions, ServerVersion};

use crate::support::stage::limit;
use crate::support::{ADMIN_TOKEN, Cluster, Daemon, Home, eventually, over_the_wire, when};

const SOURCES: usize = 50;
const PASSWORD: &str = "username = 'iggy'\npassword = 'iggy'";
/// The code under which the broker counts logins.
const LOGIN: u32 = 40;

struct Rig {
    home: Home,
    broker: Control,
    _server: Server,
}

impl Rig {
    fn new(version: ServerVersion, hash_time: Duration) -> Rig {
        let options = ServerOptions { tokens: vec!["secret".into()], ..ServerOptions::default() };
        let server = Server::start(options).expect("a broker").with_version(version);
        let broker = server.control();
        broker.set_hash_time(hash_time);
        (0..SOURCES).for_each(|it| _ = broker.create_topic("s", &format!("t{it}"), 1));
        Rig { home: Home::new(), broker, _server: server }
    }

    /// Generators that write to one topic each, through a cluster with these keys.
    fn start(&self, keys: &str) -> Daemon {
        let mut text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = '{}'\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.west]\n{}\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            keys.replace("$broker", &self.broker.address().to_string()),
        );
        for number in 0..SOURCES {
            text += &format!(
                "[sources.s{number}]\nkind = 'random'\nto = 'west'\nstream = 's'\n\
                 topic = 't{number}'\ninterval = '500ms'\nmessages_range = [1, 2]\n"
            );
        }
        std::fs::write(self.home.config_file(), text).expect("written");
        Daemon::start_written(&self.home, &[])
    }

    /// Calls `meanwhile` until every topic has grown.
    fn wait_for_all(&self, mut meanwhile: impl FnMut()) {
        let end = |number| self.broker.end("s", &format!("t{number}"), 0).expect("a topic");
        let before: Vec<u64> = (0..SOURCES).map(end).collect();
        eventually(limit(), "a message of every source", || {
            meanwhile();
            when((0..SOURCES).all(|number| end(number) > before[number]))
        });
    }
}

fn assert_reachable(daemon: &Daemon) {
    let status = daemon.status().unwrap_or_default().to_string();
    assert!(!status.contains("destination_unreachable"), "{status}");
}

#[test]
fn every_source_logs_in_once_and_another_client_is_served_meanwhile() {
    let rig = Rig::new(ServerVersion::V0_9, Duration::from_millis(40));
    let other = over_the_wire(&rig.broker.address().to_string());
    let topic = TopicName::new("s", "t0");
    // The queue lasts for 2 s, which is longer than the timeout.
    let daemon = rig.start(&format!("address = '$broker'\nconnect_timeout = '1s'\n{PASSWORD}"));
    rig.wait_for_all(|| assert_reachable(&daemon));
    assert_eq!(rig.broker.requests(LOGIN), SOURCES as u64);
    rig.broker.disconnect_all();
    // If all sources logged in at once, the other client would wait behind all of their hashes.
    // Its answers would then come before the first login or after the last, but not in between.
    let mut logins_at_answers = BTreeSet::new();
    rig.wait_for_all(|| {
        assert!(other.topic(&topic).is_some());
        logins_at_answers.insert(rig.broker.requests(LOGIN));
    });
    assert!(logins_at_answers.len() >= 8, "answered after so many logins: {logins_at_answers:?}");
}

#[test]
fn a_silent_node_holds_the_queue_for_one_timeout_and_not_for_one_each() {
    let rig = Rig::new(ServerVersion::V0_9, Duration::ZERO);
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addresses = format!("addresses = ['{}', '$broker']", silent.local_addr().expect("bound"));
    let _daemon = rig.start(&format!("{addresses}\nconnect_timeout = '1s'\n{PASSWORD}"));
    rig.wait_for_all(|| ());
    silent.set_nonblocking(true).expect("a socket");
    let dials = silent.incoming().map_while(Result::ok).count();
    assert!(dials < SOURCES / 2, "{dials} dials waited for their own timeout");
}

#[test]
fn a_token_and_the_bind_of_a_session_cost_no_hash() {
    for login in ["token = 'secret'", PASSWORD] {
        // Fifty such hashes would take longer than any test may.
        let rig = Rig::new(ServerVersion::V0_10, Duration::ZERO);
        let slow = limit() / 10;
        if login != PASSWORD {
            rig.broker.set_hash_time(slow);
        }
        let _daemon = rig.start(&format!("address = '$broker'\n{login}"));
        rig.wait_for_all(|| ());
        let logins = rig.broker.requests(LOGIN);
        rig.broker.set_hash_time(slow);
        rig.broker.disconnect_all();
        rig.wait_for_all(|| ());
        assert_eq!(rig.broker.requests(LOGIN), logins);
    }
}
