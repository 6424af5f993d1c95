//! The broker to which the daemon sends in `bench capture`, and from which the benchmark learns how
//! many messages were acknowledged. It is either a loopback broker in the benchmark's process, or
//! the null sink inside the daemon.
#![allow(clippy::disallowed_methods)] // the clock

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::capture::Sink;
use super::error::BenchError;
use crate::bench::null_sink::Report;
use crate::loopback::{Acked, Arrival, Server};

/// Time between two reads of the daemon's report, which is written twice a second. The report holds
/// the time of the last ack, so the results do not depend on this.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The destination of a benchmarked daemon.
pub enum BenchDestination {
    /// A broker in this process.
    Broker(Server),
    /// A broker in the daemon's shard thread, which writes its counts to `report`.
    InProcess {
        report: PathBuf,
        /// When the report was last read, and its counts.
        seen: Option<(Instant, Acked)>,
    },
}

impl BenchDestination {
    /// `dir` is the daemon's directory. With `each`, the latency of every message is recorded. With
    /// `discard`, a broker does not store the messages.
    pub fn open(
        sink: Sink,
        dir: &Path,
        each: bool,
        discard: bool,
    ) -> Result<BenchDestination, BenchError> {
        Ok(match sink {
            Sink::Null => BenchDestination::InProcess { report: dir.join("report"), seen: None },
            Sink::Loopback => {
                let broker = super::start_broker(discard)?;
                broker.control().watch_arrivals(each);
                BenchDestination::Broker(broker)
            }
        })
    }

    /// The address for the configuration; a dummy for the in-process broker.
    pub fn address(&self) -> SocketAddr {
        match self {
            BenchDestination::Broker(broker) => broker.address(),
            BenchDestination::InProcess { .. } => (Ipv4Addr::LOCALHOST, 1).into(),
        }
    }

    /// Adds the arguments that this destination needs to the daemon's command line.
    pub fn arguments(&self, command: &mut Command, each: bool) {
        if let BenchDestination::InProcess { report, .. } = self {
            command.arg("--bench-null-sink").arg(report);
            command.args(each.then_some("--bench-each-message"));
        }
    }

    /// The ack counts, possibly slightly out of date.
    pub fn acked(&mut self) -> Result<Acked, BenchError> {
        match self {
            BenchDestination::Broker(broker) => Ok(broker.control().acked()),
            BenchDestination::InProcess { report, seen } => {
                if let Some((at, acked)) = seen
                    && at.elapsed() < POLL_INTERVAL
                {
                    return Ok(*acked);
                }
                let acked = read(report)?.acked;
                *seen = Some((Instant::now(), acked));
                Ok(acked)
            }
        }
    }

    /// The final counts and any recorded latencies; to be called after the daemon has stopped.
    pub fn outcome(&self) -> Result<(Acked, Vec<Arrival>), BenchError> {
        match self {
            BenchDestination::Broker(broker) => {
                Ok((broker.control().acked(), broker.control().take_arrivals()))
            }
            BenchDestination::InProcess { report, .. } => {
                read(report).map(|read| (read.acked, read.arrivals))
            }
        }
    }
}

fn read(report: &Path) -> Result<Report, BenchError> {
    Report::read(report).map_err(BenchError::machine("the daemon's report"))
}
