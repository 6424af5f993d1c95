//! Measures the CPU time of the upstream server during one phase of `bench live`.
//!
//! A built-in broker is measured by its threads. A real server answers a request for its statistics
//! with its CPU use since the previous such request, so each node is asked at both ends of a phase.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::bench::procfs;
use crate::bench::relay::direct_access::DirectAccess;
use crate::bench::relay::real::ClusterClient;
use crate::iggy_client::admin::{AdminClient, side_by_side};
use crate::iggy_client::link::refusal;
use crate::iggy_wire::{Reply, Request, ServerError};

/// Why the CPU time of a server is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnknownCpu {
    #[error("the user lacks the global permission read_servers")]
    Forbidden,
    #[error("a node has not answered the request for its statistics")]
    Unanswered,
    #[error("the server's statistics do not have it")]
    Unreported,
    #[error("the kernel does not report the times of threads")]
    NoThreadTimes,
}

/// A server's CPU use during one phase.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuUse {
    /// In percent of one core.
    pub percent: f64,
    /// The length of the phase, which grows if the producer is too slow for its rate.
    pub seconds: f64,
}

impl CpuUse {
    /// The CPU time beyond that of `alone`, as a multiple of it.
    pub fn load_over(self, alone: CpuUse) -> Option<f64> {
        let base = alone.percent * alone.seconds;
        (base > 0.0).then(|| self.percent * self.seconds / base - 1.0)
    }
}

/// A measurement that has begun.
pub(super) enum CpuMeter {
    Threads { name: String, before: BTreeMap<PathBuf, Duration>, begun: Instant },
    Statistics(ClusterClient),
}

impl CpuMeter {
    pub fn start(server: &DirectAccess) -> Result<CpuMeter, UnknownCpu> {
        match server {
            DirectAccess::BuiltIn(control) => {
                let name = control.thread_name();
                let before = procfs::own_threads(&name);
                Ok(CpuMeter::Threads { name, before, begun: Instant::now() })
            }
            DirectAccess::Connected(sender) => {
                ask(&sender.client).map(|_| CpuMeter::Statistics(sender.client.clone()))
            }
        }
    }

    /// The CPU time of all nodes since the start, in percent of one core.
    pub fn finish(self) -> Result<f64, UnknownCpu> {
        match self {
            CpuMeter::Threads { name, before, begun } => {
                let used = procfs::own_threads(&name).into_iter().map(|(thread, time)| {
                    time.saturating_sub(before.get(&thread).copied().unwrap_or_default())
                });
                let share = used.sum::<Duration>().div_duration_f64(begun.elapsed());
                if share > 0.0 { Ok(100.0 * share) } else { Err(UnknownCpu::NoThreadTimes) }
            }
            CpuMeter::Statistics(client) => ask(&client),
        }
    }
}

fn ask(cluster: &ClusterClient) -> Result<f64, UnknownCpu> {
    cluster.run(async |client| Ok(ask_nodes(client).await)).unwrap_or(Err(UnknownCpu::Unanswered))
}

async fn ask_nodes(client: &AdminClient) -> Result<f64, UnknownCpu> {
    let links = ClusterClient::node_links(client);
    let answers = side_by_side(links, async |link| link.call(&Request::Stats).await).await;
    let percents = answers.iter().map(|answer| match answer {
        Ok(Reply::QueryBody(body)) => cpu_percent(body).ok_or(UnknownCpu::Unreported),
        _ if refusal(answer).is_some_and(ServerError::is_unauthorized) => {
            Err(UnknownCpu::Forbidden)
        }
        _ => Err(UnknownCpu::Unanswered),
    });
    percents.sum()
}

/// The statistics begin with the id of the process and its CPU use. `tidegate loopback` has no id.
fn cpu_percent(statistics: &[u8]) -> Option<f64> {
    let (process, rest) = statistics.split_first_chunk::<4>()?;
    let percent = f32::from_le_bytes(*rest.first_chunk()?);
    (*process != [0; 4] && percent.is_finite() && percent >= 0.0).then_some(percent.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_compares_cpu_times_even_if_one_phase_takes_longer() {
        let alone = CpuUse { percent: 10.0, seconds: 2.0 };
        assert_eq!(CpuUse { percent: 10.0, seconds: 6.0 }.load_over(alone), Some(2.0));
        assert_eq!(alone.load_over(CpuUse { percent: 0.0, ..alone }), None);
    }
}
