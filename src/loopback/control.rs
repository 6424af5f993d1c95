//! The handle through which tests, benchmarks and demos control a running broker. It injects
//! faults, reads and writes logs directly, and stops and restarts the broker.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use iggy_binary_protocol::{EvictionReason, WireName, WireOptions, encode_user_headers};

use super::arrivals::{Acked, Arrival};
use super::batches::{Message, StoredMessage, messages_of, verified};
use super::catalog::{Counters, Partition, Slots, Stream, Topic};
use super::core::Delivery;
use super::faults::{AppliedFault, Fault, FaultId, Scope, Times};
use super::hub::CoreGuard;
use super::log::{Crash, VerifiedBatch};
use super::nodes::Nodes;
use super::options::TEXT;
use super::outbox::lock;
use super::producer::{Producer, decode_header};
use super::server::{Shared, unix_micros};
use super::v0_8::OldBehaviour;
use super::v0_10::Behaviour;
use super::version::ServerVersion;

/// Inspects a running broker and injects faults. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    pub(super) shared: Arc<Shared>,
}

/// How a restart goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restart {
    /// Messages each partition loses at its end.
    pub lose_tail: u64,
    /// How long polls then find every partition empty.
    pub starting_for: Duration,
    /// How long the port stays closed.
    pub downtime: Duration,
}

/// Why a control call did nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// No such stream, topic or partition.
    #[error("the broker has no {0}")]
    Unknown(String),
    /// Not a name or option a server takes.
    #[error("a server would refuse this: {0}")]
    Refused(String),
    /// The messages do not fit into one batch.
    #[error("not one batch: {0}")]
    Batch(String),
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").field("address", &self.shared.address).finish()
    }
}

impl Control {
    /// The name of the broker's threads, by which a benchmark finds their CPU time.
    pub(crate) fn thread_name(&self) -> String {
        self.shared.thread_name.clone()
    }

    /// Where the broker listens.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Speaks the protocol of this release from now on, on all nodes. Every session ends; the data
    /// stays.
    pub fn set_server_version(&self, version: ServerVersion) {
        self.core().set_server_version(version);
    }

    /// The release whose protocol the broker speaks.
    pub fn server_version(&self) -> ServerVersion {
        self.core().server_version()
    }

    /// Changes the limits and switches of server 0.10, on all nodes.
    pub fn behaviour<T>(&self, change: impl FnOnce(&mut Behaviour) -> T) -> T {
        change(self.core().behaviour())
    }

    /// Changes the switches of server 0.8, for this project's own tests.
    pub fn old_behaviour<T>(&self, change: impl FnOnce(&mut OldBehaviour) -> T) -> T {
        change(&mut self.core().v0_8)
    }

    /// Sessions of the cluster that have not ended. On 0.10 they outlive their connections.
    pub fn sessions(&self) -> usize {
        self.core().open_sessions()
    }

    /// Ends every session of a 0.10 cluster as the end of its lease would; how many there were.
    pub fn expire_sessions(&self) -> usize {
        self.core().expire_sessions()
    }

    /// Requests with this command code that reached any node; see [`super::core::Core::requests`].
    pub fn requests(&self, code: u32) -> u64 {
        self.core().requests(code)
    }

    /// Reads of the cluster that wait for messages.
    pub fn parked_reads(&self) -> usize {
        self.core().parked_reads()
    }

    /// Sends that wait for [`Behaviour::hold_commits`] to end.
    pub fn held_commits(&self) -> usize {
        self.core().held_commits()
    }

    /// Appended batches whose offset deltas do not count from 0.
    pub fn misnumbered_batches(&self) -> u64 {
        self.core().misnumbered_batches()
    }

    /// Messages acked so far, by all connections.
    pub fn acked(&self) -> Acked {
        self.shared.tally.acked()
    }

    /// Remembers every acked message from now on, or none; see [`Control::take_arrivals`].
    pub fn watch_arrivals(&self, on: bool) {
        self.shared.tally.watch(on);
    }

    /// Messages acked since the last call, as far as they were watched.
    pub fn take_arrivals(&self) -> Vec<Arrival> {
        self.shared.tally.take()
    }

    /// Sets a fault.
    pub fn fault(&self, fault: Fault, scope: Scope, times: Times) -> FaultId {
        self.core().faults.set(fault, scope, times)
    }

    /// Sets a fault for one request.
    pub fn fault_once(&self, fault: Fault, scope: Scope) -> FaultId {
        self.fault(fault, scope, Times::Next(1))
    }

    /// Removes a fault; false when it was used up.
    pub fn clear(&self, id: FaultId) -> bool {
        self.core().faults.clear(id)
    }

    /// Removes every fault. Held replies stay held.
    pub fn clear_all(&self) {
        self.core().faults.clear_all();
    }

    /// Faults that acted, oldest first.
    pub fn applied_faults(&self) -> Vec<AppliedFault> {
        self.core().faults.log()
    }

    /// Releases the held replies and returns their number.
    pub fn release_held(&self) -> usize {
        self.shared.all_links().iter().map(|link| link.release()).sum()
    }

    /// Replies that wait for a release.
    pub fn held(&self) -> usize {
        self.shared.all_links().iter().map(|link| link.held()).sum()
    }

    /// Ends every session with an eviction nobody asked for; the connections stay.
    pub fn evict_all(&self, reason: EvictionReason) -> usize {
        let frames = self.core().evict_all(reason);
        let count = frames.len();
        for (id, frame) in frames {
            if let Some(link) = self.shared.link(id) {
                // A connection that ended meanwhile needs no eviction.
                let _ = link.deliver(&self.shared.gate, frame, Delivery::Now);
            }
        }
        count
    }

    /// Open connections.
    pub fn connections(&self) -> usize {
        self.shared.all_links().len()
    }

    /// Sends that were read and whose reply was not yet written, over all open connections.
    pub fn unacked_sends(&self) -> usize {
        self.shared.all_links().iter().map(|link| link.unacked_sends()).sum()
    }

    /// Sends that wait to be appended after their connection went.
    pub fn pending_late_appends(&self) -> usize {
        self.shared.pending_late_appends()
    }

    /// From now on a request above `bytes` closes its connection without a reply, as one above a
    /// server's `message_bus.max_message_size` does. No limit passes 64 MiB.
    pub fn limit_frames(&self, bytes: usize) {
        self.shared.frame_limit.store(bytes, Ordering::Relaxed);
    }

    /// Sets how long the hash of a password login keeps the node from answering anybody.
    pub fn set_hash_time(&self, time: Duration) {
        self.shared.hashing.set_cost(time);
    }

    /// Serves TLS on every further connection, with this certificate chain and key as PEM.
    pub fn serve_tls(&self, certificate: &str, key: &str) -> io::Result<()> {
        *lock(&self.shared.tls) = Some(super::transport::tls_config(certificate, key)?);
        Ok(())
    }

    /// Closes every connection; the port stays open.
    pub fn disconnect_all(&self) {
        self.shared.disconnect_all();
    }

    /// Closes the port and every connection. Messages stay.
    pub fn stop(&self) {
        self.shared.silence();
    }

    /// Opens the port again.
    pub fn start(&self) -> io::Result<()> {
        self.core().restarted_at = unix_micros();
        self.shared.listen()
    }

    /// Takes no connection and answers nothing, but keeps sockets open: a half-open peer.
    pub fn pause(&self) {
        self.shared.gate.set(true);
    }

    /// Ends a pause; what arrived meanwhile is served.
    pub fn resume(&self) {
        self.shared.gate.set(false);
    }

    /// Stops, loses what it is told to lose, and starts again on the same port. Blocks for the
    /// downtime.
    pub fn restart(&self, restart: Restart) -> io::Result<()> {
        self.stop();
        for topic in self.core().topics_mut() {
            topic
                .partitions
                .iter_mut()
                .for_each(|partition| partition.lose_tail(restart.lose_tail));
        }
        self.core().v0_8.has_restarted = true;
        std::thread::sleep(restart.downtime);
        let starting = u64::try_from(restart.starting_for.as_micros()).unwrap_or(u64::MAX);
        self.core().starting_until = unix_micros().saturating_add(starting);
        self.start()
    }

    /// Stops and starts again as a single node does after an unclean stop: every partition skips
    /// offsets. Between [`Control::stop`] and [`Control::start`], [`Control::crash_partition`] does
    /// the same to chosen partitions.
    pub fn crash(&self, crash: Crash) -> io::Result<()> {
        self.stop();
        for topic in self.core().topics_mut() {
            topic.partitions.iter_mut().for_each(|partition| partition.log.crash(crash));
        }
        self.start()
    }

    /// What a crash does to one partition. Connections stay open.
    pub fn crash_partition(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        crash: Crash,
    ) -> Result<(), ControlError> {
        self.with_partition(stream, topic, partition, |partition| partition.log.crash(crash))
    }

    /// Changes what the nodes of the cluster do; the first one's control is as good as any.
    pub fn nodes<T>(&self, act: impl FnOnce(&mut Nodes) -> T) -> T {
        act(self.core().nodes())
    }

    /// Cuts a node off from its peers, but not from its clients. It goes on answering from the
    /// state that it has now, names the leader and the primaries that it knows now, and acks no
    /// write. On 0.10 it refuses requests to partitions after 8 s.
    ///
    /// Its roles pass to the first of the other nodes, if those are still a majority. All other
    /// methods read and change the state of that majority.
    pub fn cut_off(&self, node: usize) {
        self.core().cut_off(node, unix_micros());
    }

    /// Ends [`Control::cut_off`]. The node catches up at once, and does not get its roles back.
    pub fn rejoin(&self, node: usize) {
        self.core().rejoin(node);
    }

    /// Creates a user, or replaces its password and grants. A grant is a permission's name with
    /// its scope: `manage_streams`, `manage_topics orders` or `read_topic orders/eu`.
    pub fn set_user(
        &self,
        name: &str,
        password: &str,
        grants: &[&str],
    ) -> Result<(), ControlError> {
        let unknown = || ControlError::Refused(format!("an unknown name in {grants:?}"));
        self.core().user_created_at.entry(name.to_owned()).or_insert_with(unix_micros);
        self.core().set_user(name, password, grants).ok_or_else(unknown)
    }

    /// Creates a topic, and its stream if need be; false when the topic exists.
    pub fn create_topic(&self, stream: &str, topic: &str, partitions: u32) -> bool {
        self.create_topic_with(stream, topic, partitions, &[]).unwrap_or(false)
    }

    /// Creates a topic with options as text, and its stream if need be; false when the topic
    /// exists.
    pub fn create_topic_with(
        &self,
        stream: &str,
        topic: &str,
        partitions: u32,
        options: &[(&str, &str)],
    ) -> Result<bool, ControlError> {
        let refused =
            |error: iggy_binary_protocol::WireError| ControlError::Refused(error.to_string());
        let stream = WireName::new(stream).map_err(refused)?;
        let topic = WireName::new(topic).map_err(refused)?;
        let mut core = self.core();
        let chosen = core
            .topic_options(&text_options(options))
            .map_err(|code| ControlError::Refused(format!("error {code} for {options:?}")))?;
        let now = unix_micros();
        // The insert changes nothing if the stream exists.
        let fresh =
            Stream { created_at: now, options: WireOptions::empty(), topics: Slots::default() };
        core.streams.insert(stream.clone(), fresh);
        Ok(core.put_topic(stream.as_str(), topic.as_str(), Topic::new(now, partitions, chosen)))
    }

    /// Adds partitions.
    pub fn add_partitions(&self, stream: &str, topic: &str, add: u32) -> Result<(), ControlError> {
        self.change_topic(stream, topic, |topic| topic.add_partitions(add, unix_micros()))
    }

    /// Deletes a topic; its slot is free at once.
    pub fn delete_topic(&self, stream: &str, topic: &str) -> Result<(), ControlError> {
        self.core().take_topic(stream, topic).map(drop).ok_or_else(|| unknown(stream, topic, None))
    }

    /// Deletes a topic and creates it anew, empty, with a later creation time.
    pub fn recreate(&self, stream: &str, topic: &str) -> Result<(), ControlError> {
        self.change_topic(stream, topic, |topic| drop(replace_with_new_topic(topic)))
    }

    /// Like [`Control::recreate`], but the deleted topic answers the polls of 0.9, and sends are
    /// refused, until [`Control::finish_removal`]. A real server does so while it removes files.
    pub fn recreate_before_removal(&self, stream: &str, topic: &str) -> Result<(), ControlError> {
        self.change_topic(stream, topic, |topic| {
            let deleted = replace_with_new_topic(topic);
            for (new, old) in topic.partitions.iter_mut().zip(deleted.partitions) {
                new.log.awaiting_removal = Some(Box::new(old.log));
            }
        })
    }

    /// Ends what [`Control::recreate_before_removal`] has begun.
    pub fn finish_removal(&self, stream: &str, topic: &str) -> Result<(), ControlError> {
        self.with_topic(stream, topic, |topic| {
            topic.partitions.iter_mut().for_each(|it| it.log.awaiting_removal = None);
        })
    }

    /// Empties a topic; offsets start at 0 again, the creation time stays.
    pub fn purge(&self, stream: &str, topic: &str) -> Result<(), ControlError> {
        self.change_topic(stream, topic, Topic::purge)
    }

    /// Creation time of a topic.
    pub fn created_at(&self, stream: &str, topic: &str) -> Result<u64, ControlError> {
        self.with_topic(stream, topic, |topic| topic.created_at)
    }

    /// Stream, topic and number of every partition.
    pub fn all_partitions(&self) -> Vec<(String, String, u32)> {
        let mut all = Vec::new();
        for (_, stream_name, stream) in self.core().streams.iter() {
            for (_, name, topic) in stream.topics.iter() {
                let place = |n| (stream_name.as_str().to_owned(), name.as_str().to_owned(), n);
                all.extend((0..topic.width()).map(place));
            }
        }
        all
    }

    /// Number of partitions of a topic.
    pub fn partitions(&self, stream: &str, topic: &str) -> Result<u32, ControlError> {
        self.with_topic(stream, topic, |topic| topic.width())
    }

    /// Appends directly, as a foreign writer would, and returns the first offset.
    pub fn append(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        messages: &[Message],
    ) -> Result<u64, ControlError> {
        self.append_batch(stream, topic, partition, verified(partition, messages)?)
    }

    /// Appends as [`Control::append`] does, with a producer section. Only 0.10 has such batches.
    pub fn append_as(
        &self,
        producer: Producer,
        stream: &str,
        topic: &str,
        partition: u32,
        messages: &[Message],
    ) -> Result<u64, ControlError> {
        let batch = verified(partition, messages)?.with_producer(producer);
        let batch = batch.filter(|_| self.core().speaks_0_10());
        let batch = batch.ok_or_else(|| {
            ControlError::Refused("the batch cannot carry this producer".to_owned())
        })?;
        self.append_batch(stream, topic, partition, batch)
    }

    /// Makes a partition forget its producers, as it may after a day of rest.
    pub fn forget_producers(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
    ) -> Result<(), ControlError> {
        self.with_partition(stream, topic, partition, |found| found.log.writers.forget_producers())
    }

    fn append_batch(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        batch: VerifiedBatch,
    ) -> Result<u64, ControlError> {
        let mut core = self.core();
        let target = core.target(stream, topic, partition);
        let appended = target.and_then(|target| core.append(target, batch, unix_micros()));
        let (base, _) = appended.ok_or_else(|| unknown(stream, topic, Some(partition)))?;
        Ok(base)
    }

    /// Appends one batch of these messages again and again, past every limit of the topic; large
    /// ones take memory once.
    pub fn append_copies(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        messages: &[Message],
        copies: u64,
    ) -> Result<(), ControlError> {
        let batch = verified(partition, messages)?;
        let segment = self.core().settings.segment_bytes;
        self.with_partition(stream, topic, partition, |found| {
            found.log.append_copies(&batch, partition, unix_micros(), segment, copies);
        })
    }

    /// At most `limit` messages from `from` on.
    pub fn dump(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        from: u64,
        limit: u32,
    ) -> Result<Vec<StoredMessage>, ControlError> {
        Ok(messages_of(&self.records(stream, topic, partition, from, limit)?))
    }

    /// When the message at `offset` was appended, in microseconds since the Unix epoch, if the
    /// partition has it or a later one.
    pub fn appended_at(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<Option<u64>, ControlError> {
        let records = self.records(stream, topic, partition, offset, 1)?;
        Ok(decode_header(&records).map(|(header, _)| header.base_timestamp))
    }

    /// The messages of [`Control::dump`] as the records of a poll's reply.
    pub(crate) fn records(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        from: u64,
        limit: u32,
    ) -> Result<Bytes, ControlError> {
        let found = self.inspect(stream, topic, partition, |found| found.log.read(from, limit))?;
        Ok(found.pieces.concat().into())
    }

    /// Offset of the next append.
    pub fn end(&self, stream: &str, topic: &str, partition: u32) -> Result<u64, ControlError> {
        self.inspect(stream, topic, partition, |partition| partition.log.next())
    }

    /// First offset still there; the end when empty.
    pub fn earliest(&self, stream: &str, topic: &str, partition: u32) -> Result<u64, ControlError> {
        self.inspect(stream, topic, partition, |partition| partition.log.earliest())
    }

    /// Requests seen by a partition since its topic was created.
    pub fn counters(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
    ) -> Result<Counters, ControlError> {
        self.inspect(stream, topic, partition, |partition| partition.counters)
    }

    /// Retention: drops up to `count` sealed segments; how many went.
    pub fn delete_segments(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        count: u32,
    ) -> Result<u32, ControlError> {
        self.with_partition(stream, topic, partition, |partition| {
            partition.log.drop_segments(count)
        })
    }

    /// Retention wherever segments end: drops the records that lie wholly below `offset`.
    pub fn retain_from(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<(), ControlError> {
        self.with_partition(stream, topic, partition, |partition| partition.log.retain_from(offset))
    }

    /// Back to empty with the same creation time, as a server that lost the partition's files.
    pub fn reset_log(&self, stream: &str, topic: &str, partition: u32) -> Result<(), ControlError> {
        self.with_partition(stream, topic, partition, Partition::clear)
    }

    /// Loses the last messages of one partition while running.
    pub fn lose_tail(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        count: u64,
    ) -> Result<(), ControlError> {
        self.with_partition(stream, topic, partition, |partition| partition.lose_tail(count))
    }

    pub(crate) fn core(&self) -> CoreGuard<'_> {
        self.shared.core.lock()
    }

    fn with_topic<T>(
        &self,
        stream: &str,
        topic: &str,
        act: impl FnOnce(&mut Topic) -> T,
    ) -> Result<T, ControlError> {
        let mut core = self.core();
        let found = core.streams.named_mut(stream).and_then(|found| found.topics.named_mut(topic));
        found.map(act).ok_or_else(|| unknown(stream, topic, None))
    }

    /// Changes a topic as a metadata commit of its own.
    fn change_topic(
        &self,
        stream: &str,
        topic: &str,
        change: impl FnOnce(&mut Topic),
    ) -> Result<(), ControlError> {
        let mut core = self.core();
        let revision = core.next_revision();
        let found = core.streams.named_mut(stream).and_then(|found| found.topics.named_mut(topic));
        let found = found.ok_or_else(|| unknown(stream, topic, None))?;
        change(found);
        found.incarnate(revision);
        core.v0_10.wake_all();
        Ok(())
    }

    fn inspect<T>(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        read: impl FnOnce(&Partition) -> T,
    ) -> Result<T, ControlError> {
        let found = self.with_topic(stream, topic, |topic| topic.partition(partition).map(read));
        found?.ok_or_else(|| unknown(stream, topic, Some(partition)))
    }

    /// Changes a partition and wakes its parked reads.
    fn with_partition<T>(
        &self,
        stream: &str,
        topic: &str,
        partition: u32,
        act: impl FnOnce(&mut Partition) -> T,
    ) -> Result<T, ControlError> {
        let mut core = self.core();
        let missing = || unknown(stream, topic, Some(partition));
        let target = core.target(stream, topic, partition).ok_or_else(missing)?;
        core.v0_10.wake(target);
        core.partition_mut(target).map(act).ok_or_else(missing)
    }
}

/// Replaces a topic with an empty one of a later creation time, and returns the old one.
fn replace_with_new_topic(topic: &mut Topic) -> Topic {
    let created_at = unix_micros().max(topic.created_at + 1);
    let new = Topic::new(created_at, topic.width(), topic.options.clone());
    std::mem::replace(topic, new)
}

fn text_options(options: &[(&str, &str)]) -> WireOptions {
    let mut block = BytesMut::new();
    for (key, value) in options {
        encode_user_headers(&[(TEXT, key.as_bytes(), TEXT, value.as_bytes())], &mut block);
    }
    WireOptions::from_validated(block.freeze())
}

fn unknown(stream: &str, topic: &str, partition: Option<u32>) -> ControlError {
    let partition = partition.map(|id| format!("/{id}")).unwrap_or_default();
    ControlError::Unknown(format!("{stream}/{topic}{partition}"))
}
