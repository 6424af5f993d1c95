//! Three daemons of one group, with a real etcd that each reaches through a proxy of its own.

use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate::internals::Signal;

use super::etcd::Etcd;
use super::{Daemon, Home, Proxy};

/// A lease that a test waits out. On a busy machine it may also run out by itself.
pub const SHORT_LEASE: &str = "4s";
/// A lease that outlasts the test.
pub const LONG_LEASE: &str = "300s";
/// The members, by their numbers.
pub const ALL: [usize; 3] = [0, 1, 2];

const LIMIT: Duration = Duration::from_secs(120);
/// The pause between two checks, each of which may ask three daemons.
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub struct Fleet {
    daemons: [Option<Daemon>; 3],
    pub homes: [Home; 3],
    /// Each member's way to etcd.
    pub proxies: [Proxy; 3],
    pub etcd: Etcd,
    lease: &'static str,
}

impl Fleet {
    /// No daemon runs yet.
    pub fn new(lease: &'static str) -> Fleet {
        let etcd = Etcd::start();
        let proxies = ALL.map(|_| Proxy::start(&etcd.address().to_string()));
        Fleet { daemons: Default::default(), homes: ALL.map(|_| Home::new()), proxies, etcd, lease }
    }

    /// Writes a member's configuration: `text`, and the table `[coordination]`.
    pub fn configure(&self, member: usize, text: &str) {
        let etcd = self.etcd.address();
        let proxy = self.proxies[member].address();
        let table = self.etcd.table(self.lease).replace(&etcd.to_string(), &proxy.to_string());
        let text = format!("{text}\n{table}\nmember = \"member-{member}\"\n");
        std::fs::write(self.homes[member].config_file(), text).expect("a configuration file");
    }

    /// Makes a source known to the group, which spares the first member its wait of a quarter of
    /// the lease.
    pub fn introduce(&self, source: &str) {
        self.etcd.ctl(&["put", &format!("/tidegate/test/sources/{source}"), "{}"]);
    }

    pub fn start(&mut self, member: usize) {
        self.daemons[member] = Some(Daemon::start_written(&self.homes[member], &[]));
    }

    /// SIGTERM; the member must end in order.
    pub fn stop(&mut self, member: usize) {
        self.daemons[member].take().expect("a running member").stop();
    }

    pub fn kill(&mut self, member: usize) {
        self.daemons[member].take().expect("a running member").kill();
    }

    pub fn kill_all(&mut self) {
        self.daemons = Default::default();
    }

    pub fn freeze(&self, member: usize) {
        self.daemon(member).signal(Signal::Stop);
    }

    pub fn thaw(&self, member: usize) {
        self.daemon(member).signal(Signal::Continue);
    }

    pub fn daemon(&self, member: usize) -> &Daemon {
        self.daemons[member].as_ref().expect("a running member")
    }

    /// Runs a subcommand with a member's configuration until it succeeds.
    #[track_caller]
    pub fn command(&mut self, member: usize, arguments: &[&str]) {
        let config = self.homes[member].config_file().display().to_string();
        self.until(&format!("`{}` to succeed", arguments.join(" ")), |fleet| {
            let (code, out, err) =
                fleet.homes[member].run(&[arguments, &["--config", &config]].concat());
            print!("{out}{err}");
            code == 0
        });
    }

    /// A source as a member's status shows it; null while the member does not answer.
    pub fn source(&self, member: usize, key: &str) -> Value {
        let status = self.daemon(member).status().unwrap_or_default();
        let mut sources = status["sources"].as_array().into_iter().flatten();
        sources.find(|source| source["key"] == key).cloned().unwrap_or_default()
    }

    /// Waits until each of `members` gives this reason for a source.
    #[track_caller]
    pub fn until_reason(&mut self, members: &[usize], key: &str, reason: &str) {
        self.until(&format!("the reason {reason:?} on {members:?}"), |fleet| {
            members.iter().all(|member| fleet.source(*member, key)["reason"] == reason)
        });
    }

    /// Waits until `holds`; fails if a daemon ends.
    #[track_caller]
    pub fn until(&mut self, what: &str, mut holds: impl FnMut(&Fleet) -> bool) {
        let begun = Instant::now();
        while !holds(self) {
            self.daemons.iter_mut().flatten().for_each(Daemon::assert_running);
            assert!(begun.elapsed() < LIMIT, "waited {LIMIT:?} in vain for {what}");
            std::thread::sleep(LOOK_EVERY);
        }
        println!("after {:.1?}: {what}", begun.elapsed());
    }
}

impl Drop for Fleet {
    /// A failed test shows each member's status, followed by its log.
    fn drop(&mut self) {
        for (member, daemon) in self.daemons.iter_mut().enumerate() {
            if let Some(daemon) = daemon.take().filter(|_| std::thread::panicking()) {
                eprintln!("member {member}: {}", daemon.status().unwrap_or_default());
            }
        }
    }
}
