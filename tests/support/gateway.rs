//! `tidegate gateway` as a child process.
//!
//! With `TIDEGATE_TEST_GATEWAY=1`, every plain cluster of a [`super::Config`] is behind one.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use tidegate::internals::Process;

use super::daemon::{PROGRAM, http};
use super::{Port, eventually, when};

const START_LIMIT: Duration = Duration::from_secs(60);

/// The brokers of this process that a daemon may learn of from a roster.
static ADVERTISED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A running gateway, killed with its handle. Its ports stay reserved when it is restarted.
pub struct Gateway {
    process: Process,
    arguments: Vec<String>,
    listen: Port,
    admin: Port,
}

impl Gateway {
    /// A gateway that may dial `nodes`.
    pub fn to(nodes: &[String]) -> Gateway {
        Gateway::with(nodes, &[])
    }

    /// The same with more options.
    pub fn with(nodes: &[String], options: &[&str]) -> Gateway {
        let listen = Port::hold();
        let admin = Port::hold();
        let mut arguments = Vec::from_iter(nodes.iter().map(|node| format!("--to={node}")));
        arguments.push(format!("--listen={}", listen.address()));
        arguments.push(format!("--admin={}", admin.address()));
        arguments.extend(options.iter().map(|option| (*option).to_owned()));
        Gateway { process: spawn(&arguments), arguments, listen, admin }
    }

    /// Whether the environment asks for a gateway before every cluster.
    pub fn is_wanted() -> bool {
        std::env::var_os("TIDEGATE_TEST_GATEWAY").is_some_and(|value| value == "1")
    }

    /// A gateway to these addresses, separated by commas, and to the nodes that they may advertise.
    pub(super) fn for_cluster(addresses: &str) -> Gateway {
        let mut nodes = ADVERTISED.lock().expect("no panic").clone();
        nodes.extend(addresses.split(',').map(str::to_owned));
        Gateway::with(&nodes, &["--shards=1"])
    }

    pub(super) fn advertise(nodes: impl Iterator<Item = SocketAddr>) {
        ADVERTISED.lock().expect("no panic").extend(nodes.map(|node| node.to_string()));
    }

    pub fn address(&self) -> String {
        self.listen.address().to_string()
    }

    /// Kills it if it runs, and starts another on the same ports.
    pub fn replace(&mut self) {
        self.process.kill();
        self.process = spawn(&self.arguments);
    }

    /// The status code and the body of a route.
    pub fn get(&self, path: &str) -> (u16, String) {
        http(self.admin.address(), "GET", path, "", "").expect("an answer")
    }

    /// The value of a series, whose name is given without `tidegate_gateway_`.
    #[track_caller]
    pub fn metric(&self, series: &str) -> u64 {
        let scrape = self.get("/metrics").1;
        let prefix = format!("tidegate_gateway_{series} ");
        let value = scrape.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        value.unwrap_or_else(|| panic!("no {series} in {scrape}"))
    }
}

fn spawn(arguments: &[String]) -> Process {
    let mut command = Command::new(PROGRAM);
    command.arg("gateway").args(arguments);
    let mut process = Process::spawn(command).expect("the binary");
    eventually(START_LIMIT, "a gateway's start", || {
        assert!(process.try_wait().is_none(), "{}", process.last_lines(20));
        when(process.lines().iter().any(|line| line.contains("\"message\":\"started\"")))
    });
    process
}

impl Deref for Gateway {
    type Target = Process;
    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Gateway {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("last lines of a gateway:\n{}", self.process.last_lines(20));
        }
    }
}
