//! `sd_notify`, with a datagram socket in the place of systemd.

use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use tidegate::internals::Signal;
use tidegate::loopback::{Fault, Scope};

use crate::support::stage::limit;
use crate::support::{
    Config, Daemon, Home, Loopbacks, Port, Workload, eventually, preload, throughout, unique,
    unique_topic, when,
};

const PING: &str = "WATCHDOG=1";
/// Makes a ping due at every publication of status.
const WATCHDOG: (&str, &str) = ("WATCHDOG_USEC", "400000");

struct Manager {
    socket: UnixDatagram,
    /// The value of `NOTIFY_SOCKET`.
    name: String,
    /// Every line so far.
    heard: Vec<String>,
}

impl Manager {
    fn at(path: &Path) -> Manager {
        Manager::of(UnixDatagram::bind(path).expect("a socket"), path.display().to_string())
    }

    fn of(socket: UnixDatagram, name: String) -> Manager {
        socket.set_nonblocking(true).expect("a socket option");
        Manager { socket, name, heard: Vec::new() }
    }

    /// How often the line has arrived.
    fn count(&mut self, line: &str) -> usize {
        let mut message = [0; 4096];
        while let Ok(length) = self.socket.recv(&mut message) {
            let text = str::from_utf8(&message[..length]).expect("text");
            self.heard.extend(text.lines().map(str::to_owned));
        }
        self.heard.iter().filter(|it| *it == line).count()
    }

    #[track_caller]
    fn hears(&mut self, line: &str) {
        eventually(limit(), line, || when(self.count(line) > 0));
    }

    #[track_caller]
    fn hears_more_pings(&mut self) {
        let before = self.count(PING);
        eventually(limit(), "more pings", || when(self.count(PING) >= before + 2));
    }
}

/// Starts a mirror whose clusters are both at `closed`, where nothing listens.
fn start(home: &Home, closed: &Port, environment: &[(&str, &str)]) -> Daemon {
    let config = Config::between(closed.address(), closed.address());
    let config = config.topic_to(&unique_topic("from"), &unique_topic("to"));
    Daemon::start_with(home, &config.source("degraded_after", "100ms"), environment)
}

#[test]
fn a_daemon_is_ready_and_pings_without_its_clusters() {
    let home = Home::new();
    let closed = Port::hold();
    let mut manager = Manager::at(&home.path().join("notify"));
    let daemon = start(&home, &closed, &[("NOTIFY_SOCKET", &manager.name), WATCHDOG]);
    manager.hears("READY=1");
    assert_eq!(daemon.get("/readyz").expect("the admin interface listens").0, 503);
    manager.hears("STATUS=sources: 1 Degraded (mirror: upstream_unreachable)");
    manager.hears_more_pings();
    assert_eq!(manager.count("STOPPING=1"), 0);
    daemon.stop();
    assert_eq!((manager.count("READY=1"), manager.count("STOPPING=1")), (1, 1));
}

#[test]
fn an_abstract_socket_works_and_gets_no_pings_without_a_watchdog() {
    let home = Home::new();
    let closed = Port::hold();
    let name = unique("tidegate-notify");
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a socket");
    let mut manager = Manager::of(socket, format!("@{name}"));
    let daemon = start(&home, &closed, &[("NOTIFY_SOCKET", &manager.name)]);
    manager.hears("READY=1");
    daemon.stop();
    assert_eq!((manager.count("STOPPING=1"), manager.count(PING)), (1, 0));
}

#[test]
fn pings_end_while_a_shard_is_stuck() {
    const STUCK: &str = "STATUS=shard 0 is stuck";
    let home = Home::new();
    let closed = Port::hold();
    let Some(library) = preload(home.path(), "stall") else { return };
    let stall = home.path().join("stall");
    let mut manager = Manager::at(&home.path().join("notify"));
    let environment = [
        ("NOTIFY_SOCKET", &*manager.name),
        WATCHDOG,
        ("TIDEGATE_IO_DRIVER", "epoll"),
        ("LD_PRELOAD", library.to_str().expect("text")),
        ("TIDEGATE_TEST_STALL", stall.to_str().expect("text")),
    ];
    let daemon = start(&home, &closed, &environment);
    manager.hears("READY=1");
    manager.hears_more_pings();

    manager.heard.clear();
    fs::write(&stall, "").expect("a file");
    manager.hears(STUCK);
    assert_eq!(daemon.get("/livez").expect("an answer").0, 503);
    let pings = manager.count(PING);
    throughout(Duration::from_secs(2), "no ping", || manager.count(PING) == pings);

    fs::remove_file(&stall).expect("removed");
    manager.hears_more_pings();
    daemon.stop();
}

#[test]
fn pings_continue_during_a_slow_stop() {
    let Some(brokers) = Loopbacks::start("pings_continue_during_a_slow_stop") else { return };
    let home = Home::new();
    let topic = unique_topic("notify");
    let mut manager = Manager::at(&home.path().join("notify"));
    brokers.pair.up.create_topic(&topic, 1);
    brokers.pair.up.append(&topic, 0, &[Workload::new(1).message(0, 0, 9_000)]);
    brokers.down.fault_once(Fault::HoldReply, Scope::sends());
    let config = Config::new(&brokers.pair).topic(&topic);
    let config = config.down("request_timeout", "2m").daemon("drain_timeout", "2m");
    let daemon = Daemon::start_with(&home, &config, &[("NOTIFY_SOCKET", &manager.name), WATCHDOG]);
    eventually(limit(), "an unanswered send", || when(brokers.down.held() > 0));
    daemon.signal(Signal::Term);
    manager.hears("STOPPING=1");
    // These take longer than a silent shard counts as live.
    let pings = manager.count(PING);
    eventually(limit(), "15 pings", || when(manager.count(PING) >= pings + 15));
    daemon.kill();
}

#[test]
fn a_manager_that_is_absent_or_does_not_read_holds_nothing_up() {
    let home = Home::new();
    let closed = Port::hold();
    let path = home.path().join("notify");
    let environment = [("NOTIFY_SOCKET", path.to_str().expect("text")), WATCHDOG];
    let daemon = start(&home, &closed, &environment);
    daemon.says("cannot be notified");
    let mut manager = Manager::at(&path);
    manager.hears("READY=1");

    // One sender may run out of buffer before the socket's queue is full.
    let fill = || {
        let sender = UnixDatagram::unbound().expect("a socket");
        sender.set_nonblocking(true).expect("a socket option");
        (0..).take_while(|_| sender.send_to(b"", &path).is_ok()).count()
    };
    while fill() > 0 {}
    daemon.says("Resource temporarily unavailable");
    daemon.stop();
}

#[test]
fn an_unusable_address_is_only_logged() {
    let home = Home::new();
    let closed = Port::hold();
    let daemon = start(&home, &closed, &[("NOTIFY_SOCKET", &"/long".repeat(100))]);
    daemon.says("cannot be notified");
    eventually(limit(), "a status", || daemon.status());
    daemon.stop();
}
