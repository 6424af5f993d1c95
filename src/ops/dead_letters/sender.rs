//! Sends the messages of a replay or a reroute, each once.
//!
//! ```text
//! read the destinations' ends ─▶ save the sends ─▶ send ─▶ mark their letters
//! ```
//!
//! Each such *wave* has at most one batch for each partition, so its sends can run side by side
//! and still keep the order. If a replay is interrupted, the next one finds the saved wave, and
//! searches each destination from the recorded end offset for the messages that arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::reader::{POLL_COUNT, visit_digests};
use super::{peer, state};
use crate::batch::TopicName;
use crate::control::dead_letters::progress::{
    Progress, ProgressFile, Sending, SentLetters, digest,
};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, each_side_by_side, try_side_by_side,
};
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::{MessageView, Relay};
use crate::ops::exit::{CommandFailure, Exit};

/// A message that waits to be sent for a letter.
pub(super) struct OutgoingMessage {
    pub id: u128,
    pub origin_timestamp: u64,
    pub payload: Vec<u8>,
    pub user_headers: Vec<u8>,
    /// The letter that is replayed once this message has arrived.
    pub completes: Option<LetterPlace>,
}

#[derive(Clone, Copy)]
pub(super) struct LetterPlace {
    pub partition: u32,
    pub offset: u64,
    /// The [`digest`] of the letter as it is stored.
    pub digest: u64,
}

impl OutgoingMessage {
    fn view(&self) -> MessageView<'_> {
        let OutgoingMessage { id, origin_timestamp, .. } = *self;
        let payload = &self.payload[..];
        let user_headers = &self.user_headers[..];
        MessageView { offset: 0, id, origin_timestamp, payload, user_headers }
    }
}

/// A partition of a destination.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SendTarget {
    pub topic: TopicName,
    pub created_at: u64,
    pub partition: u32,
}

/// The messages for the next waves.
#[derive(Default)]
pub(super) struct CollectedMessages {
    /// The messages for each partition, in their order.
    pub by_target: BTreeMap<SendTarget, Vec<OutgoingMessage>>,
    /// The letters that no single message completes, because `split` has given them none, or
    /// messages for several partitions. They are replayed once all messages have arrived.
    pub divided: Vec<LetterPlace>,
}

/// The messages of one send.
type OutgoingBatch<'m> = (&'m SendTarget, &'m [OutgoingMessage]);

pub(super) struct LetterSender<'r> {
    pub cluster: &'r AdminClient,
    /// `None` for a reroute, which saves no progress.
    pub file: Option<&'r ProgressFile>,
    pub progress: Progress,
    pub max_batch_bytes: u32,
    /// Only counts, and neither sends nor saves.
    pub is_dry: bool,
    pub completed_letters: u64,
    /// The messages that were sent, by destination.
    pub sent: BTreeMap<String, u64>,
}

impl LetterSender<'_> {
    /// Marks the letters that an interrupted command has delivered.
    pub async fn recover(&mut self) -> Result<(), CommandFailure> {
        let sends = self.progress.take_sends();
        let cluster = self.cluster;
        let arrived = try_side_by_side(&sends, async |it| has_arrived(cluster, it).await);
        let arrived = arrived.await.map_err(peer)?;
        for (sending, _) in sends.into_iter().zip(arrived).filter(|(_, has_arrived)| *has_arrived) {
            self.progress.add(sending);
        }
        Ok(())
    }

    pub fn save(&mut self) -> Result<(), CommandFailure> {
        let Some(file) = self.file.filter(|_| !self.is_dry) else { return Ok(()) };
        file.save(&mut self.progress).map_err(state)
    }

    pub async fn send(&mut self, collected: CollectedMessages) -> Result<(), CommandFailure> {
        let mut unsent: Vec<OutgoingBatch<'_>> =
            collected.by_target.iter().map(|(to, messages)| (to, &messages[..])).collect();
        while !unsent.is_empty() {
            let mut wave = Vec::new();
            for (to, rest) in &mut unsent {
                let length = batch_len(rest, self.max_batch_bytes);
                wave.extend(rest.split_off(..length).map(|batch| (*to, batch)));
            }
            unsent.retain(|(_, rest)| !rest.is_empty());
            if self.is_dry {
                wave.into_iter().for_each(|batch| self.count(batch));
            } else {
                self.send_wave(&wave).await?;
            }
        }
        for LetterPlace { partition, offset, digest } in collected.divided {
            let sent =
                SentLetters { partition, letters: vec![(offset, digest)], last_digest: None };
            self.progress.add_letters(self.progress.selected().to_owned(), sent);
            self.completed_letters += 1;
        }
        Ok(())
    }

    async fn send_wave(&mut self, wave: &[OutgoingBatch<'_>]) -> Result<(), CommandFailure> {
        let records = wave.iter().map(|(_, messages)| record_of(messages));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        let cluster = self.cluster;
        let targets: Vec<&SendTarget> = wave.iter().map(|(to, _)| *to).collect();
        let logs = try_side_by_side(targets, async |to| open_log(cluster, to).await);
        let (logs, ends): (Vec<_>, Vec<_>) = logs.await.map_err(peer)?.into_iter().unzip();

        let sends = wave.iter().zip(ends).map(|(batch, end)| self.describe(*batch, end));
        let sends: Vec<Sending> = sends.collect();
        self.progress.set_sends(sends);
        self.save()?;
        let requests = logs.iter().zip(records);
        let results = each_side_by_side(requests, async |(log, record)| log.send(record).await);
        let results = results.await;

        let mut failure = None;
        for ((batch, sending), result) in wave.iter().zip(self.progress.take_sends()).zip(results) {
            match result {
                Ok(()) => {
                    self.progress.add(sending);
                    self.count(*batch);
                }
                Err(why) => failure = Some(format!("sending to {}: {why}", batch.0.topic)),
            }
        }
        // The progress file is not saved after a failure, so it still lists all these sends, and
        // the next replay checks which of them have arrived.
        failure.map_or(Ok(()), |why| Err((Exit::Peer, why)))
    }

    /// What is saved before a batch is sent to a partition with this end.
    fn describe(&self, (to, messages): OutgoingBatch<'_>, end: u64) -> Sending {
        let mut others = completed_letters(messages);
        let SentLetters { partition, letters, last_digest } = others.pop().unwrap_or_default();
        Sending {
            stream: to.topic.stream.to_string(),
            topic: to.topic.topic.to_string(),
            partition: to.partition,
            end,
            from: (self.progress.selected().to_owned(), partition),
            letters,
            last_digest,
            others,
        }
    }

    fn count(&mut self, (to, messages): OutgoingBatch<'_>) {
        *self.sent.entry(to.topic.to_string()).or_default() += messages.len() as u64;
        let letters = messages.iter().filter(|message| message.completes.is_some());
        self.completed_letters += letters.count() as u64;
    }
}

/// A client for the partition, and its end offset.
async fn open_log<'c>(
    cluster: &'c AdminClient,
    to: &SendTarget,
) -> Result<(PartitionClient<'c>, u64), AdminError> {
    let log = cluster.partition_created_at(&to.topic, to.partition, to.created_at).await?;
    let end = log.log_end().await?;
    Ok((log, end))
}

/// Whether the destination has a batch of a command that was interrupted.
async fn has_arrived(cluster: &AdminClient, sending: &Sending) -> Result<bool, AdminError> {
    let topic = TopicName::new(&sending.stream, &sending.topic);
    let partition = sending.partition;
    let info = cluster.topic(&topic).await?;
    let Some(info) = info.filter(|it| partition < it.partitions_count) else {
        return Ok(false);
    };
    let log = cluster.partition_to_continue(&topic, partition, info.created_at).await?;
    let log = log.with_sizes_of(&info);
    let end = log.log_end().await?;
    // The source may have sent one of the messages again, so each of them must be there.
    let others = sending.others.iter().flat_map(|other| &other.letters);
    let mut missing: BTreeSet<u64> =
        sending.letters.iter().chain(others).map(|(_, digest)| *digest).collect();
    let strike_off = |found: u64| {
        missing.remove(&found);
        if missing.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    visit_digests(&log, sending.end..end, strike_off).await?;
    Ok(missing.is_empty())
}

fn record_of(batch: &[OutgoingMessage]) -> Result<Relay, CommandFailure> {
    let messages = batch.iter().map(|message| Message {
        id: message.id,
        origin_timestamp: message.origin_timestamp,
        payload: &message.payload,
        user_headers: &message.user_headers,
    });
    build_record(&messages.collect::<Vec<_>>()).map_err(|why| (Exit::Findings, why.to_string()))
}

/// The letters that are replayed once `batch` has arrived, by their partition.
fn completed_letters(batch: &[OutgoingMessage]) -> Vec<SentLetters> {
    let mut by_partition = BTreeMap::<u32, SentLetters>::new();
    for message in batch {
        let Some(letter) = message.completes else { continue };
        let sent = by_partition.entry(letter.partition).or_default();
        sent.partition = letter.partition;
        sent.letters.push((letter.offset, digest(&message.view())));
        sent.last_digest = Some(letter.digest);
    }
    by_partition.into_values().collect()
}

/// How many of these letters, at least one, fit into one batch by number, size and origin time.
fn batch_len(letters: &[OutgoingMessage], max_bytes: u32) -> usize {
    let mut bytes = 0;
    let mut earliest = u64::MAX;
    let mut latest = 0;
    let fitting = letters.iter().take(POLL_COUNT as usize).take_while(|it| {
        bytes += it.payload.len() + it.user_headers.len();
        earliest = it.origin_timestamp.min(earliest);
        latest = it.origin_timestamp.max(latest);
        bytes <= max_bytes as usize && latest - earliest <= u64::from(u32::MAX)
    });
    fitting.count().max(1)
}
