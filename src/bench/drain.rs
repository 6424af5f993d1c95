//! Performs one run of a Postgres benchmark, in which a reader consumes the whole backlog. The
//! reader is the daemon, a Postgres tool that it is compared with, or a minimal reader in this
//! process.
//!
//! The clock starts when the server's log says that decoding began. It stops when the destination
//! acknowledges the last row, or when `pg_recvlogical` exits after receiving it. The CPU time
//! covers the whole process, including its start and its graceful stop.

use std::process::Command;
use std::time::Duration;

use super::error::BenchError;
use super::latency::READ_TIMEOUT;
use super::postgres::{DATABASE, USER};
use super::procfs;
use super::session::{SessionError, SqlSession};
use super::testbed::{CaptureDaemon, CaptureTestbed, RowInput};
use crate::bench::process::Process;
use crate::ingest::postgres_cdc::backlog::Backlog;
use crate::os::clock;
use crate::pg_wire::Lsn;
use crate::pg_wire::replication::{sent_at, start_replication_sql, status_update};

/// Rows between two status updates of the bare reader.
const ROWS_OF_A_TURN: u64 = 10_000;
/// Offset of the pgoutput message type in a CopyData body.
const CHANGE: usize = 25;

/// The measurements of one run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Drained {
    /// From the first byte decoded to the last row.
    pub elapsed: Duration,
    /// CPU time of the process that drained.
    pub cpu: Duration,
    /// CPU time of the server's backends for that process.
    pub server_cpu: Duration,
    /// The peak memory of the process, in bytes.
    pub peak_memory: u64,
    /// Sends to the sink; 0 for pg_recvlogical.
    pub sends: u64,
}

/// When the clock of a run starts: without a slot, when its process was `started`.
fn began(testbed: &CaptureTestbed, slot: Option<&str>, started: u64) -> Result<u64, BenchError> {
    slot.map_or(Ok(started), |slot| testbed.decoding_began(slot))
}

/// Drains `input` with a daemon. After a snapshot, the daemon's slot stays behind.
pub fn daemon(testbed: &CaptureTestbed, input: RowInput<'_>) -> Result<Drained, BenchError> {
    let slot = match input {
        RowInput::Slot(slot) | RowInput::ExactlyOnce(slot) => Some(slot),
        _ => None,
    };
    let started = now();
    let run = || {
        let mut daemon = CaptureDaemon::start(testbed, input, false)?;
        daemon.until_acked(&testbed.waiter, testbed.rows, "messages")?;
        let peak_memory = procfs::peak_memory(daemon.process.id());
        let cpu = daemon.stop()?.cpu;
        Ok((daemon.destination.outcome()?.0, cpu, peak_memory))
    };
    let ((acked, cpu, peak_memory), server_cpu) = testbed.server_cpu(run)?;
    BenchError::check_count("messages of the backlog", acked.messages, testbed.rows)?;
    let elapsed = since(began(testbed, slot, started)?, acked.last);
    Ok(Drained { elapsed, cpu, server_cpu, peak_memory, sends: acked.sends })
}

/// Drains `slot` with pg_recvlogical, over TCP to /dev/null.
pub fn pg_recvlogical(testbed: &CaptureTestbed, slot: &str) -> Result<Drained, BenchError> {
    let mut command = client(testbed, "pg_recvlogical");
    command
        .args(["-S", slot, "--start", "-f", "/dev/null"])
        .args(["-o", "proto_version=1", "-o", "publication_names=tidegate_bench"])
        .args(["--no-loop", "--endpos", &testbed.end]);
    peer(testbed, ("pg_recvlogical", command), Some(slot))
}

/// Copies the table with psql, over TCP to /dev/null.
pub fn psql(testbed: &CaptureTestbed) -> Result<Drained, BenchError> {
    let mut command = client(testbed, "psql");
    command.args(["-X", "-q", "-o", "/dev/null", "-c", "COPY public.events TO STDOUT"]);
    peer(testbed, ("psql", command), None)
}

/// A client program of Postgres, with the address of the server.
fn client(testbed: &CaptureTestbed, program: &str) -> Command {
    let address = testbed.cluster.address();
    let mut command = testbed.cluster.program(program);
    command.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string()]);
    command.args(["-U", USER, "-d", DATABASE]);
    command
}

/// Runs a client program to its end.
fn peer(
    testbed: &CaptureTestbed,
    (name, command): (&'static str, Command),
    slot: Option<&str>,
) -> Result<Drained, BenchError> {
    let started = now();
    let run = || {
        let mut process = Process::spawn(command).map_err(BenchError::machine(name))?;
        let mut ended = None;
        let mut peak_memory = 0;
        let mut polls = 0_u64;
        testbed.waiter.until(&format!("{name} to reach the end"), || {
            if polls.is_multiple_of(32) {
                peak_memory = procfs::peak_memory(process.id()).max(peak_memory);
            }
            polls += 1;
            ended = process.try_wait().map(|ended| (ended, now()));
            Ok(ended.is_some())
        })?;
        match ended {
            Some((ended, at)) if ended.status.success() => Ok((at, ended.cpu, peak_memory)),
            _ => Err(process.failure(name, "its run")),
        }
    };
    let ((at, cpu, peak_memory), server_cpu) = testbed.server_cpu(run)?;
    let elapsed = since(began(testbed, slot, started)?, at);
    Ok(Drained { elapsed, cpu, server_cpu, peak_memory, sends: 0 })
}

/// CPU time of a thread that reads `slot` as the daemon does and discards the rows: the floor for a
/// capture.
pub fn bare(testbed: &CaptureTestbed, slot: &str) -> Result<Duration, BenchError> {
    let mut left = testbed.rows;
    let read = || {
        let before = procfs::thread_cpu();
        let mut session =
            SqlSession::connect_paced(testbed.cluster.address(), testbed.cluster.login(true))?;
        subscribe(&mut session, slot)?;
        let mut backlog = Backlog::default();
        testbed.waiter.until("the reader that only reads", || {
            // The whole backlog was written before the first run.
            session.set_patience(backlog.patience(0));
            let turn = session.next(|tag, body| {
                if let Some(at) = sent_at(body) {
                    backlog.sent(at);
                }
                let is_row = tag == b'd' && matches!(body.get(CHANGE), Some(b'I' | b'U'));
                left -= u64::from(is_row);
                Ok((is_row && left.is_multiple_of(ROWS_OF_A_TURN)).then_some(()))
            });
            match turn {
                // The server disconnects a reader that never reports.
                Ok(()) => {
                    let update = status_update(Lsn::INVALID, Lsn::INVALID, Lsn::INVALID, 0, false);
                    session.send(&update)?;
                }
                Err(error) if error.is_timeout() => {}
                Err(error) => return Err(error.into()),
            }
            Ok(left == 0)
        })?;
        Ok(procfs::thread_cpu() - before)
    };
    // Also waits for the walsender to exit, so that its work does not count for the next run.
    Ok(testbed.server_cpu(read)?.0)
}

/// Starts to stream `slot`. Reads then time out every [`READ_TIMEOUT`].
pub fn subscribe(session: &mut SqlSession, slot: &str) -> Result<(), SessionError> {
    let options = [("proto_version", "1"), ("publication_names", "tidegate_bench")];
    session.stream(&start_replication_sql(slot, Lsn::INVALID, &options))?;
    session.wait_at_most(READ_TIMEOUT)
}

fn since(begun: u64, ended: u64) -> Duration {
    Duration::from_micros(ended.saturating_sub(begun).max(1))
}

/// Microseconds since the Unix epoch.
pub fn now() -> u64 {
    clock::wall().0
}
