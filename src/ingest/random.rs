//! The `kind = "random"` source, which generates messages for one topic. It serves to try out a
//! pipeline or to put load on it.
//!
//! Message number `n` depends only on `n` and on a seed that is saved before the first message is
//! sent. A message that is sent again after a crash therefore has the same id and payload.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::Write;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, CheckpointFormat, Durable, Polled, Source, SourceError, Unsealed,
};
use crate::batch::Uuid;
use crate::config::{RandomPlan, SourceMode};
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::statefile::routed::Checkpoint;
use crate::status::reason;
use crate::status::report::SourceStatus;
use crate::time::Millis;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: "random", version: 1 };
/// Messages of one poll. Dropped messages do not fill the batch, so bytes alone are no bound.
const MAX_POLL: u32 = 1024;

/// The checkpoint.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
struct RandomCheckpoint {
    /// Drawn at the first start.
    seed: Option<u64>,
    /// Messages that are acked, over all starts.
    count: u64,
}

/// The generator.
#[derive(Default)]
pub(crate) struct Random {
    plan: RandomPlan,
    state: RandomCheckpoint,
    /// Set while messages are generated: from when the seed is on disk until `max_count`.
    route: Option<BoundRoute>,
    /// The number of the next message.
    next: u64,
    /// Messages left in the current burst, and when the next burst is due.
    burst: (u32, Millis),
    /// Sealed batches that are not committed, each with the count at its end.
    sealed: VecDeque<(BatchId, u64)>,
    /// The count on disk.
    durable: u64,
}

impl Random {
    pub fn new(plan: RandomPlan, saved: Option<&Checkpoint>) -> Result<Random, CheckpointError> {
        let state: RandomCheckpoint =
            saved.map(|saved| FORMAT.decode(saved)).transpose()?.unwrap_or_default();
        Ok(Random { plan, state, next: state.count, durable: state.count, ..Random::default() })
    }
}

/// The checkpoint that keeps the count of Iggy's random source.
pub(super) fn import(bytes: &[u8]) -> Result<Checkpoint, String> {
    let [count] = super::import::decode(bytes)?.fields(["count"])?;
    let count = Some(count.number()?)
        .filter(|count| i64::try_from(*count).is_ok())
        .ok_or_else(|| count.unexpected("a count below 2^63"))?;
    Ok(FORMAT.encode(&RandomCheckpoint { seed: None, count }, count.to_string()))
}

impl Source for Random {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: false }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.state.seed.get_or_insert_with(|| cx.rng.u64(..));
        self.route = None;
        cx.request(Action::SaveNow);
        Ok(())
    }

    /// The only event that this source requests is [`SourceEvent::Saved`].
    fn handle_event(&mut self, cx: &mut SourceCtx<'_>, _: SourceEvent) -> Result<(), SourceError> {
        self.route = Some(cx.batch.bind_tableless_route());
        cx.request(Action::Report(reason::RUNNING, String::new()));
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let (Some(route), Some(seed)) = (&self.route, self.state.seed) else {
            return Ok(Polled::Idle);
        };
        if cx.batch.must_wait_for_acks() {
            return Ok(Polled::Idle);
        }
        let (left, due_at) = &mut self.burst;
        for _ in 0..MAX_POLL {
            if let Some(max) = self.plan.max_count.filter(|max| self.next >= *max) {
                let detail = format!("max_count = {max} is reached; raise it to continue");
                cx.request(Action::Report(reason::RUNNING, detail));
                self.route = None;
                return Ok(Polled::Idle);
            }
            if cx.batch.should_yield() {
                break;
            }
            if *left > 0 {
                let id = uuid(seed, self.next);
                let message = Generated { id, size: self.plan.payload_size, at: cx.now.wall.0 };
                let Ok(()) = cx.batch.append(route, message);
                *left -= 1;
                self.next += 1;
            } else if cx.now.mono >= *due_at {
                *left = cx.rng.u32(self.plan.messages.clone());
                *due_at = cx.now.mono + self.plan.interval;
            } else {
                cx.request(Action::Wake(*due_at));
                return Ok(Polled::Idle);
            }
        }
        Ok(Polled::More)
    }

    fn unsealed(&self) -> Unsealed {
        let sealed = self.sealed.back().map_or(self.state.count, |(_, count)| *count);
        Unsealed { moves_position: self.next > sealed, ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        self.sealed.push_back((id, self.next));
    }

    fn acked(&mut self, below: BatchId) {
        let last = self.sealed.iter().take_while(|(id, _)| *id < below).last();
        self.state.count = last.map_or(self.state.count, |(_, count)| *count);
    }

    fn checkpoint(&mut self) -> Checkpoint {
        FORMAT.encode(&self.state, self.state.count.to_string())
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some((_, count)) =
            self.sealed.pop_front_if(|(id, _)| *id < durable.covers_batches_below())
        {
            self.durable = count;
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.sealed.retain(|(_, count)| *count <= self.state.count);
        self.next = self.state.count;
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let position = self.state.count.to_string();
        let durable_position = self.durable.to_string();
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }
}

/// The id of message `number`, with the version and variant bits of a version 4 UUID.
fn uuid(seed: u64, number: u64) -> u128 {
    Uuid::new(4, XxHash3_128::oneshot_with_seed(seed, &number.to_le_bytes())).0
}

/// One message, with `size` letters and digits of text.
struct Generated {
    id: u128,
    size: u32,
    at: u64,
}

impl Columns for Generated {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Generated {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, self.at)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        let id = Uuid(self.id);
        // Writing to a vector cannot fail.
        let _ = write!(out, r#"{{"id":"{id}","title":"Hello","name":"World","text":""#);
        let mut rng = fastrand::Rng::with_seed(self.id as u64);
        out.extend((0..self.size).map(|_| rng.alphanumeric() as u8));
        out.extend_from_slice(br#""}"#);
        Ok(())
    }

    fn describe(&self) -> String {
        format!("generated message {:032x}", self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statefile::routed::OpaqueCheckpoint;

    fn open(kind: &str, version: u16, bytes: &[u8]) -> Result<(Option<u64>, u64), CheckpointError> {
        let kind = kind.into();
        let bytes = bytes.into();
        let display = String::new();
        let saved = Checkpoint::Opaque(OpaqueCheckpoint { kind, version, bytes, display });
        Random::new(RandomPlan::default(), Some(&saved)).map(|it| (it.state.seed, it.next))
    }

    #[test]
    fn a_checkpoint_of_version_1_opens_and_any_other_is_refused() {
        assert_eq!(open("random", 1, &[1, 7, 0xac, 2]), Ok((Some(7), 300)));
        let version = CheckpointError::Version { seen: 2, expected: 1 };
        assert_eq!(open("random", 2, &[1, 7, 0xac, 2]), Err(version));
        assert!(matches!(open("file", 1, &[]), Err(CheckpointError::Kind { .. })));
        assert!(matches!(open("random", 1, &[1, 7]), Err(CheckpointError::Damaged(_))));
    }

    #[test]
    fn ids_are_distinct_version_4_uuids() {
        let ids: std::collections::BTreeSet<u128> = (0..1_000).map(|n| uuid(7, n)).collect();
        assert_eq!(ids.len(), 1_000);
        assert!(ids.iter().all(|id| id >> 76 & 0xf == 4 && id >> 62 & 0x3 == 2));
    }
}
