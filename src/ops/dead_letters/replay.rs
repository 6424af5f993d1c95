//! Sends the dead letters that the current configuration accepts to their destinations, each once.
//!
//! ```text
//! read the destination's end ─▶ save the send ─▶ send ─▶ mark its letters ─▶ save
//! ```
//!
//! Each send is recorded before it is made. If a replay is interrupted, the next one finds that
//! record, and searches the destination from the recorded end offset for the messages that arrived.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::progress::{self, Progress, Sending, digest};
use super::reader::{LetterReader, POLL_COUNT, read_from};
use super::{DeadLetterOutput, DeadLetterTopic, peer};
use crate::admin_client::{AdminClient, ClusterAdmin, or_refusal};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, RequireDurable};
use crate::fanout::admission::Reason;
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::fanout::ensure::{Ensure, Outcome, TopicFacts, TopicSpec, durability_problem};
use crate::fanout::transform::UNREADABLE_PAYLOAD_REASON;
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::{MessageView, Record};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::text;
use crate::status::outcomes::printable;
use crate::time::Millis;

/// The letters for one partition of one topic, in their order.
type LettersByPartition<'a> = BTreeMap<(TopicName, u32), Vec<MessageView<'a>>>;

struct LetterReplay<'r> {
    cluster: &'r AdminClient,
    target: &'r DeadLetterTopic,
    plan: &'r DeliveryPlan,
    is_dry: bool,
    progress: Progress,
    /// The destinations so far, each with the reason why it takes no letters, if there is one.
    topics: BTreeMap<TopicName, Result<TopicFacts, String>>,
    sent: BTreeMap<String, u64>,
    /// The letters that stay, by reason.
    kept: BTreeMap<String, u64>,
}

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    is_dry: bool,
) -> Result<DeadLetterOutput, CommandFailure> {
    let Some(plan) = target.plan.as_deref() else {
        let why = "is an exactly-once mirror, which a further message in its copy would stop";
        return Err((Exit::Usage, format!("source {:?} {why}; use list and show", target.source)));
    };
    let _lock = (!is_dry).then(|| progress::lock(target)).transpose()?;
    let (progress, (topics, sent, kept)) = (Progress::read(target)?, Default::default());
    let mut replay = LetterReplay { cluster, target, plan, is_dry, progress, topics, sent, kept };
    replay.all().await.map_err(|(exit, why)| {
        let sent: u64 = replay.sent.values().sum();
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
        while let Some((from, records)) =
            reader.next(self.cluster, &self.progress).await.map_err(peer)?
        {
            let encoded = encode_refused(&records, self.plan);
            for ((to, partition), letters) in self.group(from, &records, &encoded).await? {
                let mut rest = &letters[..];
                while !rest.is_empty() {
                    let batch;
                    (batch, rest) = rest.split_at(batch_len(rest, self.plan.max_batch_bytes));
                    if !self.is_dry {
                        let last = batch.last().and_then(|it| encoded.get(&it.offset));
                        self.send(from, (&to, partition), batch, last.map(|it| it.digest)).await?;
                    }
                    *self.sent.entry(to.to_string()).or_default() += batch.len() as u64;
                }
            }
        }
        if self.is_dry { Ok(()) } else { self.progress.save(self.target) }
    }

    /// Whether the destination has the batch of a replay that was interrupted.
    async fn has_arrived(&mut self, sending: &Sending) -> Result<bool, CommandFailure> {
        let (topic, partition) =
            (TopicName::new(&sending.stream, &sending.topic), sending.partition);
        let info = self.cluster.topic(&topic).await.map_err(peer)?;
        let Some(info) = info.filter(|it| partition < it.partitions_count) else {
            return Ok(false);
        };
        let log = self.cluster.partition(&topic, partition, &info).await.map_err(peer)?;
        let (mut from, end) = (sending.end, log.log_end().await.map_err(peer)?);
        // The source may have sent one of the messages again, so each of them must be there.
        let mut missing: BTreeSet<u64> =
            sending.letters.iter().map(|(_, digest)| *digest).collect();
        while from < end && !missing.is_empty() {
            let records = read_from(&log, from, POLL_COUNT).await;
            let records = records.map_err(peer)?;
            for message in records.iter().flat_map(Record::messages) {
                missing.remove(&digest(&message));
            }
            from = records.last().map_or(end, Record::next_offset);
        }
        Ok(missing.is_empty())
    }

    /// Routes the letters of one poll, and counts those that stay.
    async fn group<'a>(
        &mut self,
        from: u32,
        records: &'a [Record],
        encoded: &'a BTreeMap<u64, Encoded>,
    ) -> Result<LettersByPartition<'a>, CommandFailure> {
        let mut groups = LettersByPartition::new();
        for message in records.iter().flat_map(Record::messages) {
            if self.progress.has(from, message.offset) || self.target.is_foreign(&message) {
                continue;
            }
            let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
            let payload = match encoded.get(&message.offset) {
                Some(encoded) => encoded.payload.as_slice(),
                None if letter.is_unencoded() => {
                    *self.kept.entry(UNREADABLE_PAYLOAD_REASON.to_owned()).or_default() += 1;
                    continue;
                }
                None => message.payload,
            };
            match self.place(&letter, from).await? {
                Ok(place) => {
                    let restored =
                        MessageView { payload, user_headers: letter.own_headers, ..message };
                    groups.entry(place).or_default().push(restored);
                }
                Err(reason) => *self.kept.entry(reason).or_default() += 1,
            }
        }
        Ok(groups)
    }

    /// A letter's topic and partition, or why it stays.
    async fn place(
        &mut self,
        letter: &DeadLetterMessage<'_>,
        from: u32,
    ) -> Result<Result<(TopicName, u32), String>, CommandFailure> {
        if letter.source().is_none() && self.target.is_shared {
            return Ok(Err("unknown_source".to_owned()));
        }
        let (to, request) = match letter.route(self.plan) {
            Ok(routed) => routed,
            Err(reason) => return Ok(Err(reason.to_owned())),
        };
        if !self.topics.contains_key(&to) {
            let is_full =
                self.topics.len() >= self.plan.routing.admission.max_destinations as usize;
            let is_new = || !self.plan.literals().contains(&to);
            if is_full || (letter.exceeds_cap(self.plan) && is_new()) {
                return Ok(Err(Reason::Cap.as_str().to_owned()));
            }
            let facts = self.look_up(&to).await?;
            self.topics.insert(to.clone(), facts);
        }
        Ok(self.topics[&to].as_ref().map_err(String::clone).and_then(|facts| {
            // Letters without a key keep their order, because they share a partition.
            match request.resolve_partition(facts.partitions, from) {
                partition if partition < facts.partitions => Ok((to.clone(), partition)),
                _ => Err(Reason::PartitionIdOutOfRange.as_str().to_owned()),
            }
        }))
    }

    /// Finds a topic, or creates it as the source would. A dry run assumes that it could.
    async fn look_up(
        &mut self,
        topic: &TopicName,
    ) -> Result<Result<TopicFacts, String>, CommandFailure> {
        let (plan, defaults) = (self.plan, &self.plan.routing.topic_defaults);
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
                let (mut ensure, mut catalogue) = (Ensure::default(), None);
                loop {
                    let recipe = TopicSpec {
                        topic,
                        defaults,
                        auto_create: true,
                        catalogue: catalogue.as_ref(),
                    };
                    let request = ensure.request_with(Millis(0), &recipe, plan.segment_size);
                    let reply = or_refusal(self.cluster.ask(request).await).map_err(peer)?;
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
        from: u32,
        (to, partition): (&TopicName, u32),
        batch: &[MessageView<'_>],
        last_digest: Option<u64>,
    ) -> Result<(), CommandFailure> {
        let messages = batch.iter().map(
            |&MessageView { id, origin_timestamp, payload, user_headers, .. }| Message {
                id,
                origin_timestamp,
                payload,
                user_headers,
            },
        );
        let record = build_record(&messages.collect::<Vec<_>>());
        let record = record.map_err(|why| (Exit::Findings, why.to_string()))?;
        let created_at = self.topics[to].as_ref().map_or(0, |facts| facts.created_at);
        let log =
            self.cluster.partition_created_at(to, partition, created_at).await.map_err(peer)?;
        let sending = Sending {
            stream: to.stream.to_string(),
            topic: to.topic.to_string(),
            partition,
            end: log.log_end().await.map_err(peer)?,
            from: (self.progress.selected().to_owned(), from),
            letters: batch.iter().map(|it| (it.offset, digest(it))).collect(),
            last_digest,
        };
        self.progress.sending = Some(sending.clone());
        self.progress.save(self.target)?;
        let sent = log.send(record).await;
        sent.map_err(|why| (Exit::Peer, format!("sending to {to}: {why}")))?;
        self.progress.sending = None;
        self.progress.add(sending);
        Ok(())
    }

    fn output(&self) -> DeadLetterOutput {
        let (DeadLetterTopic { source, topic, .. }, is_dry) = (self.target, self.is_dry);
        let [sent, kept]: [u64; 2] = [&self.sent, &self.kept].map(|it| it.values().sum());
        let (verb, stay) = if is_dry { ("would be", "would stay") } else { ("were", "stay") };
        let row = |(name, count): (&String, &u64)| vec![count.to_string(), printable(name)];
        let mut text = String::new();
        for (head, counts) in
            [(["REPLAYED", "DESTINATION"], &self.sent), (["KEPT", "REASON"], &self.kept)]
        {
            let rows: Vec<Vec<String>> = counts.iter().map(row).collect();
            text.extend((!rows.is_empty()).then(|| text::table(&head, &rows) + "\n"));
        }
        text +=
            &format!("{source}: {sent} dead letters {verb} replayed, and {kept} {stay} in {topic}");
        let json = json!({
            "source": &**source, "topic": topic.to_string(), "dry_run": is_dry,
            "replayed": sent, "kept": kept, "destinations": self.sent, "reasons": self.kept,
        });
        DeadLetterOutput { text, json, exit: if kept == 0 { Exit::Ok } else { Exit::Findings } }
    }
}

/// A letter that `encode` has refused and now accepts.
struct Encoded {
    payload: Vec<u8>,
    /// Of the letter as it is stored.
    digest: u64,
}

/// The encoded letters by offset.
fn encode_refused(records: &[Record], plan: &DeliveryPlan) -> BTreeMap<u64, Encoded> {
    let mut encoded = BTreeMap::new();
    for message in records.iter().flat_map(Record::messages) {
        let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
        if letter.is_unencoded()
            && let Some(payload) = letter.encoded(plan, message.origin_timestamp)
        {
            encoded.insert(message.offset, Encoded { payload, digest: digest(&message) });
        }
    }
    encoded
}

/// How many of these letters, at least one, fit into one batch by their size and origin times.
fn batch_len(letters: &[MessageView<'_>], max_bytes: u32) -> usize {
    let (mut bytes, mut earliest, mut latest) = (0, u64::MAX, 0);
    let fitting = letters.iter().take_while(|it| {
        bytes += it.payload.len() + it.user_headers.len();
        (earliest, latest) = (it.origin_timestamp.min(earliest), it.origin_timestamp.max(latest));
        bytes <= max_bytes as usize && latest - earliest <= u64::from(u32::MAX)
    });
    fitting.count().max(1)
}
