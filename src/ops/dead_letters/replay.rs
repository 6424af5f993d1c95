//! Sends the dead letters that the current configuration accepts to their destinations, each once.
//!
//! ```text
//! read the destination's end ─▶ save the send ─▶ send ─▶ mark its letters ─▶ save
//! ```
//!
//! Each send is recorded before it is made. If a replay is interrupted, the next one finds that
//! record, and searches the destination from the recorded end offset for the messages that arrived.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::reader::{LetterReader, POLL_COUNT, StoredLetter};
use super::{DeadLetterOutput, DeadLetterTopic, peer, reason_text, state};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, RequireDurable};
use crate::control::dead_letters::progress::{Progress, Sending, SentLetters, digest};
use crate::fanout::dead_letter::{DeadLetterMessage, LetterRestorer, RestoredMessage};
use crate::fanout::ensure::{Ensure, Outcome, TopicFacts, TopicSpec, durability_problem};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin, or_refusal};
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::{MessageView, Record};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::text;
use crate::status::dead_letters::{DISCARD, REPLAY, REPLAY_TO};
use crate::status::delivery::Reason;
use crate::time::Millis;

/// Letters are collected up to this size, or [`POLL_COUNT`] of them, before they are sent.
const MAX_COLLECTED_BYTES: usize = 16 << 20;

/// A message that waits to be sent for a letter.
struct OutgoingMessage {
    id: u128,
    origin_timestamp: u64,
    payload: Vec<u8>,
    user_headers: Vec<u8>,
    /// The letter that is replayed once this message has arrived. Of several messages of one
    /// letter, only the one that is sent last has it.
    completes: Option<LetterPlace>,
}

#[derive(Clone, Copy)]
struct LetterPlace {
    partition: u32,
    offset: u64,
    /// The [`digest`] of the letter as it is stored.
    digest: u64,
}

impl OutgoingMessage {
    fn view(&self) -> MessageView<'_> {
        let OutgoingMessage { id, origin_timestamp, .. } = *self;
        let payload = &self.payload[..];
        let user_headers = &self.user_headers[..];
        MessageView { offset: 0, id, origin_timestamp, payload, user_headers }
    }
}

/// The messages that are collected for the next sends.
#[derive(Default)]
struct CollectedMessages {
    /// The messages for each topic and partition, in their order. They are sent in the map's order.
    by_partition: BTreeMap<(TopicName, u32), Vec<OutgoingMessage>>,
    count: usize,
    bytes: usize,
}

struct LetterReplay<'r> {
    cluster: &'r AdminClient,
    target: &'r DeadLetterTopic,
    plan: &'r DeliveryPlan,
    is_dry: bool,
    /// The topic of `--to`.
    to: Option<&'r TopicName>,
    progress: Progress,
    /// The destinations so far, each with the reason why it takes no letters, if there is one.
    topics: BTreeMap<TopicName, Result<TopicFacts, String>>,
    restorer: LetterRestorer,
    collected: CollectedMessages,
    replayed_letters: u64,
    /// The messages that were sent, by destination.
    sent: BTreeMap<String, u64>,
    /// The letters that stay, by reason.
    kept: BTreeMap<String, u64>,
    /// The letters that retention has removed.
    expired: u64,
}

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    to: Option<&TopicName>,
    is_dry: bool,
) -> Result<DeadLetterOutput, CommandFailure> {
    let Some(plan) = target.plan.as_ref() else {
        let why = "is an exactly-once mirror, which a further message in its copy would stop";
        return Err((Exit::Usage, format!("source {:?} {why}; use list and show", target.source)));
    };
    let _lock = (!is_dry).then(|| target.lock()).transpose()?;
    // A dry run takes no lock, so it would not notice that the progress cannot be saved.
    let writable = crate::ops::statedir::probe_writable(&target.state_dir);
    writable.map_err(|error| (Exit::State, error.to_string()))?;
    let mut replay = LetterReplay {
        cluster,
        target,
        plan,
        is_dry,
        to,
        progress: target.file.read().map_err(state)?,
        topics: BTreeMap::new(),
        restorer: LetterRestorer::new(plan).with_destination(to.cloned()),
        collected: CollectedMessages::default(),
        replayed_letters: 0,
        sent: BTreeMap::new(),
        kept: BTreeMap::new(),
        expired: 0,
    };
    replay.all().await.map_err(|(exit, why)| {
        let sent = replay.replayed_letters;
        (exit, format!("{why}; {sent} letters were replayed, and another replay continues there"))
    })?;
    Ok(replay.output())
}

impl LetterReplay<'_> {
    async fn all(&mut self) -> Result<(), CommandFailure> {
        if let Some(sending) = self.progress.sending.take()
            && self.has_arrived(&sending).await?
        {
            self.progress.add(sending);
        }
        let reader = LetterReader::open(self.cluster, &self.target.topic, &mut self.progress);
        let mut reader = reader.await.map_err(peer)?;
        self.expired = reader.count_expired(&self.progress, &self.target.filter);
        let is_wanted = |letter: &StoredLetter| self.target.takes(letter);
        if self.target.is_routed_mirror {
            let indexed = reader.index_upstream_offsets(self.cluster, &self.progress, is_wanted);
            indexed.await.map_err(peer)?;
        }
        while let Some(letter) = reader.next(self.cluster, &self.progress).await.map_err(peer)? {
            if self.target.takes(&letter)
                && let Err(reason) = self.collect(&letter).await?
            {
                *self.kept.entry(reason).or_default() += 1;
            }
            let CollectedMessages { count, bytes, .. } = self.collected;
            if count >= POLL_COUNT as usize || bytes >= MAX_COLLECTED_BYTES {
                self.send_collected().await?;
            }
        }
        self.send_collected().await?;
        if self.is_dry { Ok(()) } else { self.save() }
    }

    fn save(&mut self) -> Result<(), CommandFailure> {
        self.target.file.save(&mut self.progress).map_err(state)
    }

    /// Whether the destination has the batch of a replay that was interrupted.
    async fn has_arrived(&mut self, sending: &Sending) -> Result<bool, CommandFailure> {
        let topic = TopicName::new(&sending.stream, &sending.topic);
        let partition = sending.partition;
        let info = self.cluster.topic(&topic).await.map_err(peer)?;
        let Some(info) = info.filter(|it| partition < it.partitions_count) else {
            return Ok(false);
        };
        let log = self.cluster.partition_to_continue(&topic, partition, info.created_at);
        let log = log.await.map_err(peer)?.with_sizes_of(&info);
        let mut from = sending.end;
        let end = log.log_end().await.map_err(peer)?;
        // The source may have sent one of the messages again, so each of them must be there.
        let others = sending.others.iter().flat_map(|other| &other.letters);
        let mut missing: BTreeSet<u64> =
            sending.letters.iter().chain(others).map(|(_, digest)| *digest).collect();
        while from < end && !missing.is_empty() {
            let records = log.read_from(from, POLL_COUNT).await;
            let records = records.map_err(peer)?;
            for message in records.iter().flat_map(Record::messages) {
                missing.remove(&digest(&message));
            }
            from = records.last().map_or(end, Record::next_offset);
        }
        Ok(missing.is_empty())
    }

    /// Routes a letter and collects its messages, or returns the reason why it stays.
    async fn collect(
        &mut self,
        stored: &StoredLetter,
    ) -> Result<Result<(), String>, CommandFailure> {
        let message = stored.message();
        let MessageView { offset, id, origin_timestamp, .. } = message;
        let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
        if letter.source().is_none() && self.target.is_shared && self.to.is_none() {
            return Ok(Err("unknown_source".to_owned()));
        }
        let restored = match self.restorer.restore(&letter, id, origin_timestamp) {
            Ok(restored) => restored,
            Err(reason) => return Ok(Err(reason.to_owned())),
        };
        let mut places = Vec::new();
        for message in &restored {
            match self.place(&letter, message).await? {
                Ok(place) => places.push(place),
                Err(reason) => return Ok(Err(reason)),
            }
        }
        let own = LetterPlace { partition: stored.partition, offset, digest: digest(&message) };
        // Of equal places, `max_by_key` returns the last.
        let sent_last = (0..places.len()).max_by_key(|index| &places[*index]);
        if sent_last.is_none() {
            // The letter is an empty array, for which there is nothing to send.
            let letters = vec![(offset, own.digest)];
            let sent = SentLetters { partition: own.partition, letters, last_digest: None };
            self.progress.add_letters(self.progress.selected().to_owned(), sent);
            self.replayed_letters += 1;
        }
        for (index, (place, message)) in places.into_iter().zip(restored).enumerate() {
            self.collected.count += 1;
            self.collected.bytes += message.payload.len() + letter.own_headers.len();
            self.collected.by_partition.entry(place).or_default().push(OutgoingMessage {
                id: message.id,
                origin_timestamp,
                payload: Cow::into_owned(message.payload),
                user_headers: letter.own_headers.to_vec(),
                completes: (Some(index) == sent_last).then_some(own),
            });
        }
        Ok(Ok(()))
    }

    async fn send_collected(&mut self) -> Result<(), CommandFailure> {
        for ((to, partition), messages) in std::mem::take(&mut self.collected).by_partition {
            let mut rest = &messages[..];
            while !rest.is_empty() {
                let batch = &rest[..batch_len(rest, self.plan.max_batch_bytes)];
                rest = &rest[batch.len()..];
                if !self.is_dry {
                    self.send(&to, partition, batch).await?;
                }
                *self.sent.entry(to.to_string()).or_default() += batch.len() as u64;
                let letters = batch.iter().filter(|message| message.completes.is_some());
                self.replayed_letters += letters.count() as u64;
            }
        }
        Ok(())
    }

    /// The topic and partition for a message of `letter`, or why the letter stays.
    async fn place(
        &mut self,
        letter: &DeadLetterMessage<'_>,
        message: &RestoredMessage<'_>,
    ) -> Result<Result<(TopicName, u32), String>, CommandFailure> {
        let to = message.to.clone();
        let request = message.partition;
        if !self.topics.contains_key(&to) {
            let is_full =
                self.topics.len() >= self.plan.routing.admission.max_destinations as usize;
            let is_new = || !self.plan.literals().contains(&to);
            if self.to.is_none() && (is_full || letter.exceeds_cap(self.plan) && is_new()) {
                return Ok(Err(Reason::Cap.as_str().to_owned()));
            }
            let facts = self.look_up(&to).await?;
            self.topics.insert(to.clone(), facts);
        }
        Ok(self.topics[&to].as_ref().map_err(String::clone).and_then(|facts| {
            // Letters without a key keep their order, because they share a partition.
            match request.resolve_partition(facts.partitions, 0) {
                partition if partition < facts.partitions => Ok((to.clone(), partition)),
                // The id was meant for another topic.
                id if self.to.is_some() => Ok((to.clone(), id % facts.partitions.max(1))),
                _ => Err(Reason::PartitionIdOutOfRange.as_str().to_owned()),
            }
        }))
    }

    /// Finds a topic, or creates it as the source would. A dry run assumes that it could.
    async fn look_up(
        &mut self,
        topic: &TopicName,
    ) -> Result<Result<TopicFacts, String>, CommandFailure> {
        let plan = self.plan;
        let defaults = &self.plan.routing.topic_defaults;
        let facts = match self.cluster.topic(topic).await.map_err(peer)? {
            Some(info) => TopicFacts {
                partitions: info.partitions_count,
                created_at: info.created_at,
                not_durable: durability_problem(&info),
            },
            None if !plan.auto_create => return Ok(Err("waiting_destination".to_owned())),
            None if self.is_dry => TopicFacts {
                partitions: defaults.partitions_count,
                created_at: 0,
                not_durable: None,
            },
            None => {
                let mut ensure = Ensure::default();
                let mut catalogue = None;
                loop {
                    let recipe = TopicSpec {
                        topic,
                        defaults,
                        auto_create: true,
                        catalogue: catalogue.as_ref(),
                    };
                    let request = ensure.request_for(Millis(0), &recipe, plan);
                    let reply = or_refusal(self.cluster.call(&request).await).map_err(peer)?;
                    let reply = reply.map_err(|error| crate::fanout::Failure::Refused(error.code));
                    match ensure.answer(Millis(0), &recipe, reply) {
                        Outcome::Next => {}
                        Outcome::Catalogue(known) => catalogue = Some(known),
                        Outcome::Ready(facts, _) => break facts,
                        Outcome::Failed { why, .. } => return Ok(Err(why)),
                    }
                }
            }
        };
        let is_refused =
            plan.require_durable == RequireDurable::Refuse && facts.not_durable.is_some();
        Ok(if is_refused { Err("not_durable".to_owned()) } else { Ok(facts) })
    }

    async fn send(
        &mut self,
        to: &TopicName,
        partition: u32,
        batch: &[OutgoingMessage],
    ) -> Result<(), CommandFailure> {
        let messages = batch.iter().map(|message| Message {
            id: message.id,
            origin_timestamp: message.origin_timestamp,
            payload: &message.payload,
            user_headers: &message.user_headers,
        });
        let record = build_record(&messages.collect::<Vec<_>>());
        let record = record.map_err(|why| (Exit::Findings, why.to_string()))?;
        let created_at = self.topics[to].as_ref().map_or(0, |facts| facts.created_at);
        let log =
            self.cluster.partition_created_at(to, partition, created_at).await.map_err(peer)?;
        let mut others = completed_letters(batch);
        let SentLetters { partition: from, letters, last_digest } =
            others.pop().unwrap_or_default();
        let sending = Sending {
            stream: to.stream.to_string(),
            topic: to.topic.to_string(),
            partition,
            end: log.log_end().await.map_err(peer)?,
            from: (self.progress.selected().to_owned(), from),
            letters,
            last_digest,
            others,
        };
        self.progress.sending = Some(sending.clone());
        self.save()?;
        let sent = log.send(record).await;
        sent.map_err(|why| (Exit::Peer, format!("sending to {to}: {why}")))?;
        self.progress.sending = None;
        self.progress.add(sending);
        Ok(())
    }

    /// The ways to settle the letters that stay.
    fn remedies(&self) -> Vec<String> {
        let templates: &[&str] = match self.to {
            _ if self.kept.is_empty() => &[],
            // Another topic would get no payload or readable message either.
            Some(_) => &[REPLAY, DISCARD],
            None => &[REPLAY, REPLAY_TO, DISCARD],
        };
        let flags = self.target.filter.flags();
        templates.iter().map(|template| self.target.advise(template, &flags)).collect()
    }

    fn output(&self) -> DeadLetterOutput {
        let DeadLetterTopic { source, topic, .. } = self.target;
        let is_dry = self.is_dry;
        let sent = self.replayed_letters;
        let kept = self.kept.values().sum::<u64>();
        let (verb, stay) = if is_dry { ("would be", "would stay") } else { ("were", "stay") };
        // A destination's name has a slash, so it is never taken for a reason code.
        let row = |(name, count): (&String, &u64)| vec![count.to_string(), reason_text(name)];
        let mut text = String::new();
        for (head, counts) in
            [(["REPLAYED", "DESTINATION"], &self.sent), (["KEPT", "REASON"], &self.kept)]
        {
            let rows: Vec<Vec<String>> = counts.iter().map(row).collect();
            text.extend((!rows.is_empty()).then(|| text::table(&head, &rows) + "\n"));
        }
        let chosen = if self.target.filter.is_set() { " of the chosen ones" } else { "" };
        text += &format!(
            "{source}: {sent} dead letters {verb} replayed, and {kept}{chosen} {stay} in {topic}"
        );
        let remedies = self.remedies();
        if !remedies.is_empty() {
            text += "\nFor those that stay, do one of these:";
            text.extend(remedies.iter().map(|remedy| format!("\n  - {remedy}")));
        }
        text += &self.target.expiry_note(self.expired);
        let json = json!({
            "source": &**source, "topic": topic.to_string(), "dry_run": is_dry,
            "replayed": sent, "kept": kept, "destinations": self.sent, "reasons": self.kept,
            "expired": self.expired, "remedies": remedies,
        });
        DeadLetterOutput { text, json, exit: if kept == 0 { Exit::Ok } else { Exit::Findings } }
    }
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

/// How many of these letters, at least one, fit into one batch by their size and origin times.
fn batch_len(letters: &[OutgoingMessage], max_bytes: u32) -> usize {
    let mut bytes = 0;
    let mut earliest = u64::MAX;
    let mut latest = 0;
    let fitting = letters.iter().take_while(|it| {
        bytes += it.payload.len() + it.user_headers.len();
        earliest = it.origin_timestamp.min(earliest);
        latest = it.origin_timestamp.max(latest);
        bytes <= max_bytes as usize && latest - earliest <= u64::from(u32::MAX)
    });
    fitting.count().max(1)
}
