//! Produces to a real cluster. Several sends are in flight, so that the rate does not depend on the
//! round trip. A send is repeated only if it was certainly not appended.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::client::{ClusterClient, Pending};
use crate::bench::error::BenchError;
use crate::bench::relay::direct_access::PartitionName;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin};
use crate::iggy_wire::{Relay, Request, SendTo};

const MAX_SENDS_IN_FLIGHT: usize = 64;
/// The bytes in flight start at one send and grow with each ack up to this limit. They are halved
/// after an ack that took [`SLOW_ACK`], so that a slow link does not make the sends time out.
const MAX_BYTES_IN_FLIGHT: usize = 8 << 20;
const SLOW_ACK: Duration = Duration::from_secs(1);
/// A send that no node accepts is offered again after this pause, until the limit.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const RETRY_LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct RecordSender {
    /// The size of each send, and the time that its ack takes.
    in_flight: VecDeque<(usize, Pending<Duration>)>,
    window_bytes: usize,
    /// For each topic and partition, the index of the node that has accepted its last send.
    primaries: HashMap<(String, u32), Arc<AtomicUsize>>,
    pub client: ClusterClient,
}

impl RecordSender {
    pub fn new(client: ClusterClient) -> RecordSender {
        let primaries = HashMap::new();
        RecordSender { in_flight: VecDeque::new(), window_bytes: 0, primaries, client }
    }

    /// Starts a send. A later call reports its failure.
    pub fn send(
        &mut self,
        (stream, topic, partition): PartitionName<'_>,
        record: Relay,
    ) -> Result<(), BenchError> {
        while self.is_full() {
            self.await_oldest()?;
        }
        let bytes = record.len();
        let primary = self.primaries.entry((topic.to_owned(), partition)).or_default().clone();
        let to = SendTo::Partition(partition);
        let call = Request::Send { stream: stream.into(), topic: topic.into(), to, record };
        let pending = self.client.start(async move |it| deliver(it, &call, &primary).await)?;
        self.in_flight.push_back((bytes, pending));
        Ok(())
    }

    /// Waits until every send is acked.
    pub fn flush(&mut self) -> Result<(), BenchError> {
        (0..self.in_flight.len()).try_for_each(|_| self.await_oldest())
    }

    fn is_full(&self) -> bool {
        let bytes: usize = self.in_flight.iter().map(|(bytes, _)| bytes).sum();
        self.in_flight.len() >= MAX_SENDS_IN_FLIGHT || bytes > self.window_bytes
    }

    fn await_oldest(&mut self) -> Result<(), BenchError> {
        let Some((bytes, pending)) = self.in_flight.pop_front() else { return Ok(()) };
        self.window_bytes = match pending.wait()? < SLOW_ACK {
            true => MAX_BYTES_IN_FLIGHT.min(self.window_bytes + bytes),
            false => self.window_bytes / 2,
        };
        Ok(())
    }
}

/// Offers a send to the nodes in turn, and returns the time until one has acked it.
async fn deliver(
    client: &AdminClient,
    send: &Request,
    primary: &AtomicUsize,
) -> Result<Duration, AdminError> {
    let begun = Instant::now();
    loop {
        let links = ClusterClient::node_links(client);
        let first = primary.load(Ordering::Relaxed);
        for index in (0..links.len()).map(|step| (first + step) % links.len()) {
            let Err(cause) = links[index].call(send).await else {
                primary.store(index, Ordering::Relaxed);
                return Ok(begun.elapsed());
            };
            let error = AdminError::new(client.key(), cause);
            // A node may not know of a new topic yet.
            let is_declined =
                error.refusal().is_some_and(|it| it.is_not_accepted() || it.is_not_found());
            let is_unsent = error.failure().is_none();
            if !(is_declined || is_unsent) || begun.elapsed() > RETRY_LIMIT {
                return Err(error);
            }
        }
        client.sleep(RETRY_PAUSE).await;
    }
}
