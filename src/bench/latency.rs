//! Measures the latency of a Postgres capture while one-row transactions commit at a steady rate.
//! The baseline is a *greedy* reader, which reads as soon as bytes arrive and only looks for
//! commits.
//!
//! Each sample starts at the commit time that the replication stream reports. It ends when the
//! destination acknowledges the row, or when the greedy reader sees the commit. The server and the
//! readers run on this host, so they use the same clock.
#![allow(clippy::disallowed_methods)] // threads and the clock

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::drain::{now, subscribe};
use super::error::BenchError;
use super::joined;
use super::session::{SessionError, SqlSession};
use super::testbed::{CaptureDaemon, CaptureTestbed, RowInput, WHO};
use super::workload::one_more;
use crate::ingest::postgres_cdc::stream::POSTGRES_EPOCH_US;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{self, Message};
use crate::pg_wire::replication::{Replication, parse, status_update};

/// Transactions per second.
pub const RATE: u32 = 450;
/// The first transactions are not counted, because they fill caches and fault in pages.
const WARM_UP: usize = 100;
/// Pause before the first commit, so that start-up work has ended.
const SETTLE: Duration = Duration::from_millis(300);
/// How often a reader in this process checks whether the run is over.
pub const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// Microseconds for each counted transaction.
pub type CommitLatencies = Vec<u64>;

/// Commits rows for `span`, with ids starting at `from`, while a daemon reads `slot`.
pub fn ours(
    testbed: &CaptureTestbed,
    slot: &str,
    span: Duration,
    from: u64,
) -> Result<CommitLatencies, BenchError> {
    let mut daemon = CaptureDaemon::start(testbed, RowInput::Slot(slot), true)?;
    let has_begun = || Ok(testbed.cluster.decoding_began(slot).is_some());
    testbed.waiter.while_running("the stream", WHO, &mut daemon.process, has_begun)?;
    std::thread::sleep(SETTLE);
    let written = write(testbed, span, from)?;
    daemon.until_acked(&testbed.waiter, written, "transactions")?;
    daemon.stop()?;
    let (_, mut arrivals) = daemon.destination.outcome()?;
    BenchError::check_count("transactions acked", arrivals.len() as u64, written)?;
    arrivals.sort_by_key(|arrival| arrival.origin);
    let counted = arrivals.iter().skip(WARM_UP);
    Ok(counted.map(|arrival| arrival.acked.saturating_sub(arrival.origin)).collect())
}

/// Like [`ours`], while the greedy reader reads `slot`.
pub fn greedy(
    testbed: &CaptureTestbed,
    slot: &str,
    span: Duration,
    from: u64,
) -> Result<CommitLatencies, BenchError> {
    let mut session = SqlSession::connect(testbed.cluster.address(), testbed.cluster.login(true))?;
    subscribe(&mut session, slot)?;
    let wanted = Arc::new(AtomicU64::new(u64::MAX));
    let reader = std::thread::spawn({
        let wanted = Arc::clone(&wanted);
        move || read(session, &wanted)
    });
    std::thread::sleep(SETTLE);
    let written = write(testbed, span, from).and_then(|written| {
        wanted.store(written, Ordering::Release);
        while !reader.is_finished() {
            testbed.waiter.check_interrupt("the last transactions")?;
            std::thread::sleep(READ_TIMEOUT);
        }
        Ok(written)
    });
    wanted.store(0, Ordering::Release);
    let latencies = joined(reader.join())?;
    BenchError::check_count("transactions read", latencies.len() as u64, written?)?;
    Ok(latencies.into_iter().skip(WARM_UP).collect())
}

/// Commits single rows at [`RATE`] and returns their number.
fn write(testbed: &CaptureTestbed, span: Duration, from: u64) -> Result<u64, BenchError> {
    let mut session = SqlSession::connect(testbed.cluster.address(), testbed.cluster.login(false))?;
    let count = u64::from(RATE) * span.as_millis() as u64 / 1_000 + WARM_UP as u64;
    let begun = Instant::now();
    for number in 0..count {
        testbed.waiter.check_interrupt("the transactions")?;
        let due = Duration::from_micros(number * 1_000_000 / u64::from(RATE));
        // A late commit does not shift the schedule of the next ones.
        std::thread::sleep(due.saturating_sub(begun.elapsed()));
        session.query(&one_more(from + number))?;
    }
    Ok(count)
}

fn read(mut session: SqlSession, wanted: &AtomicU64) -> Result<CommitLatencies, SessionError> {
    let mut latencies = CommitLatencies::new();
    let mut end = Lsn::INVALID;
    while (latencies.len() as u64) < wanted.load(Ordering::Acquire) {
        let must_answer = session.next(|tag, body| {
            if tag != b'd' {
                return Ok(None);
            }
            let data = match parse(body)? {
                Replication::Data { data, .. } => data,
                Replication::Keepalive { reply_requested, .. } => return Ok(Some(reply_requested)),
            };
            let Ok(Message::Commit { end_lsn, commit_time, .. }) = pgoutput::decode(data, false)
            else {
                return Ok(None);
            };
            let committed = u64::try_from(commit_time + POSTGRES_EPOCH_US).unwrap_or(0);
            latencies.push(now().saturating_sub(committed));
            end = end_lsn;
            Ok(Some(false))
        });
        match must_answer {
            Ok(true) => session.send(&status_update(end, end, end, 0, false))?,
            Ok(false) => {}
            Err(error) if error.is_timeout() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(latencies)
}
