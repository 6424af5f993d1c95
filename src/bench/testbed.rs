//! The setup of `bench capture`: a Postgres server with a backlog of changes ([`CaptureTestbed`]),
//! and for each run a new daemon with its own destination and directory ([`CaptureDaemon`]).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::capture::Sink;
use super::client::ServerLogin;
use super::destination::BenchDestination;
use super::error::BenchError;
use super::postgres::{Cluster, DATABASE, USER};
use super::procfs;
use super::session::SqlSession;
use super::wait::ConditionWaiter;
use super::workload::{DESTINATIONS, Workload};
use crate::bench::home::DaemonHome;
use crate::bench::process::{Ended, Process};

/// The daemon in error messages.
pub const WHO: &str = "tidegate run";

/// The server, with the backlog in its WAL.
pub struct CaptureTestbed {
    pub cluster: Cluster,
    pub session: SqlSession,
    pub waiter: ConditionWaiter,
    pub rows: u64,
    pub sink: Sink,
    /// The LSN after the backlog.
    pub end: String,
}

/// Creates a slot at the current LSN.
pub fn create_slot(session: &mut SqlSession, slot: &str) -> Result<(), BenchError> {
    session.query(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"))?;
    Ok(())
}

/// Turns off background work and waits for the disk.
fn settings(slots: usize) -> Vec<(&'static str, String)> {
    let own = |value: &str| value.to_owned();
    vec![
        ("listen_addresses", own("127.0.0.1")),
        ("unix_socket_directories", own("")),
        ("wal_level", own("logical")),
        ("max_replication_slots", slots.to_string()),
        ("max_wal_senders", own("10")),
        ("shared_buffers", own("256MB")),
        ("fsync", own("off")),
        ("full_page_writes", own("off")),
        ("autovacuum", own("off")),
        ("checkpoint_timeout", own("1d")),
        ("max_wal_size", own("64GB")),
        ("jit", own("off")),
        ("lc_messages", own("C")),
        ("timezone", own("UTC")),
        ("log_timezone", own("UTC")),
        ("log_line_prefix", own("%n ")),
    ]
}

impl CaptureTestbed {
    /// Starts the server, creates `slots` at one LSN and writes the backlog. The server has room
    /// for `spare_slots` more.
    pub fn start(
        bin: PathBuf,
        (workload, sink): (Workload, Sink),
        rows: u64,
        slots: &[String],
        spare_slots: usize,
        waiter: ConditionWaiter,
    ) -> Result<CaptureTestbed, BenchError> {
        let cluster = Cluster::start(bin, &settings(slots.len() + spare_slots))?;
        let mut session = SqlSession::connect(cluster.address(), cluster.login(false))?;
        for statement in workload.prepare(rows) {
            session.query(&statement)?;
        }
        for slot in slots {
            waiter.check_interrupt("the slots")?;
            create_slot(&mut session, slot)?;
        }
        for statement in workload.write(rows) {
            waiter.check_interrupt("the backlog")?;
            session.query(&statement)?;
        }
        let end = session.value("SELECT pg_current_wal_insert_lsn()")?;
        // The commits were asynchronous, and the server streams only flushed WAL. The checkpoint
        // also leaves it nothing to write during the runs.
        session.query("CHECKPOINT")?;
        Ok(CaptureTestbed { cluster, session, waiter, rows, sink, end })
    }

    /// Runs `work` and also returns the CPU time of the backends that started and exited meanwhile.
    pub fn server_cpu<T>(
        &self,
        work: impl FnOnce() -> Result<T, BenchError>,
    ) -> Result<(T, Duration), BenchError> {
        let server = self.cluster.id();
        let others = procfs::children(server);
        let before = procfs::reaped_cpu(server);
        let result = work()?;
        let what = "the server's sessions to end";
        self.waiter.until(what, || Ok(procfs::children(server) <= others))?;
        Ok((result, procfs::reaped_cpu(server).saturating_sub(before)))
    }

    /// When the server began to decode for this slot, microseconds since the Unix epoch.
    pub fn decoding_began(&self, slot: &str) -> Result<u64, BenchError> {
        self.cluster.decoding_began(slot).ok_or_else(|| BenchError::NoStart(slot.to_owned()))
    }
}

/// How a daemon gets the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowInput<'a> {
    /// It drains this slot.
    Slot(&'a str),
    /// The same with `exactly_once`.
    ExactlyOnce(&'a str),
    /// It polls the table.
    Polling,
    /// It creates a slot and takes the initial snapshot of the table.
    Snapshot,
}

/// A daemon and its destination.
pub struct CaptureDaemon {
    pub destination: BenchDestination,
    pub process: Process,
    // Dropped after the process.
    _dir: DaemonHome,
}

impl CaptureDaemon {
    /// Starts destination and daemon. With `each`, the latency of every message is recorded.
    pub fn start(
        testbed: &CaptureTestbed,
        input: RowInput<'_>,
        each: bool,
    ) -> Result<CaptureDaemon, BenchError> {
        let cluster = &testbed.cluster;
        let dir = DaemonHome::create("bench-run")?;
        let destination =
            BenchDestination::open(testbed.sink, dir.path(), each, input == RowInput::Snapshot)?;
        let server = cluster.address();
        let connection = format!("postgresql://{USER}@{server}/{DATABASE}?sslmode=disable");
        let text =
            config(&connection, cluster.password(), destination.address(), input, &dir.state_dir());
        dir.configure(&text)?;
        let mut command = dir.command()?;
        destination.arguments(&mut command, each);
        let process = Process::spawn(command).map_err(BenchError::machine(WHO))?;
        Ok(CaptureDaemon { destination, process, _dir: dir })
    }

    /// Waits until `count` messages are acked; fails if the daemon exits.
    pub fn until_acked(
        &mut self,
        waiter: &ConditionWaiter,
        count: u64,
        what: &str,
    ) -> Result<(), BenchError> {
        let what = format!("{count} acked {what}");
        let CaptureDaemon { destination, process, .. } = self;
        let mut seen = 0;
        let mut waited = waiter.while_running(&what, WHO, process, || {
            seen = destination.acked()?.messages;
            Ok(seen >= count)
        });
        if let Err(BenchError::TimeLimit { what, .. }) = &mut waited {
            what.push_str(&format!(" ({seen} came)"));
        }
        waited
    }

    /// Stops the daemon gracefully.
    pub fn stop(&mut self) -> Result<Ended, BenchError> {
        self.process.stop(WHO, "an orderly stop")
    }
}

/// The configuration of a run: JSON records, routed by two columns, an allowlist.
fn config(
    connection: &str,
    password: &str,
    sink: SocketAddr,
    input: RowInput<'_>,
    state_dir: &Path,
) -> String {
    let state_dir = toml::Value::from(state_dir.display().to_string());
    let entries = DESTINATIONS
        .map(|(stream, topic)| format!("{{ stream = \"{stream}\", topic = \"{topic}\" }}"));
    let (stream, topic) = DESTINATIONS[0];
    let cluster = ServerLogin::local(sink).config_table("sink");
    let capture = |slot: &str| {
        format!("kind = \"postgres_cdc\"\nslot = \"{slot}\"\npublication = \"tidegate_bench\"")
    };
    let kind = match input {
        RowInput::Slot(slot) => capture(slot),
        RowInput::ExactlyOnce(slot) => capture(slot) + "\nexactly_once = true",
        RowInput::Polling => "kind = \"postgres_poll\"".to_owned(),
        RowInput::Snapshot => capture("bench_snapshot") + "\nsnapshot = \"initial\"",
    };
    format!(
        "[daemon]\nstate_dir = {state_dir}\nshards = 1\nlog_format = \"text\"\n\n\
         {cluster}\n\
         [sources.bench]\n{kind}\nto = \"sink\"\nconnection = \"{connection}\"\n\
         password = \"{password}\"\n\
         tables = [\"public.events\"]\nenvelope = \"record\"\n\n\
         accept_risks = ['routing_identity']\n\
         [sources.bench.routing]\ntopic_column = \"event_type\"\nstream_column = \"tenant\"\n\
         on_row_moved = 'update_only'\n\
         default_stream = \"{stream}\"\ndefault_topic = \"{topic}\"\n\n\
         [sources.bench.routing.admission]\nmode = \"allowlist\"\nallowlist = [ {} ]\n",
        entries.join(", "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, AdmissionMode, SystemSecrets};

    #[test]
    fn the_configuration_is_one_the_daemon_accepts_without_a_warning() {
        let sink = "127.0.0.1:8090".parse().expect("an address");
        let connection = "postgresql://postgres@127.0.0.1:5432/postgres?sslmode=disable";
        let text = config(connection, "secret", sink, RowInput::Slot("bench_1"), Path::new("/tmp"));
        let plan =
            config::Config::parse(&text, "tidegate.toml", &SystemSecrets).expect("a valid plan");
        let capture = plan.captures().next().expect("a capture");
        assert_eq!(capture.slot, "bench_1");
        assert_eq!(capture.routing.literals().len(), DESTINATIONS.len());
        assert_eq!(capture.routing.admission.mode, AdmissionMode::Allowlist);
        assert!(plan.warnings.is_empty() && capture.postgres.warnings.is_empty());
    }
}
