//! Reads a topic, routes its messages by the current configuration, and passes them to the
//! [`LetterSender`]. A replay does this with a dead-letter topic, and a reroute with any other.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::copies::ExistingCopies;
use super::reader::{LetterReader, Period, StoredLetter};
use super::sender::{CollectedMessages, LetterPlace, LetterSender, OutgoingMessage, SendTarget};
use super::{DeadLetterTopic, peer, state};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, RequireDurable};
use crate::control::dead_letters::progress::{ProgressFile, digest};
use crate::fanout::dead_letter::{
    DeadLetterMessage, KeyProof, LetterRestorer, RestoredMessage, VALUE_NOT_RECORDED,
};
use crate::fanout::ensure::{Ensure, Outcome, TopicFacts, TopicSpec, durability_problem};
use crate::fanout::partition::PartitionRequest;
use crate::fanout::stamp::without_stamp;
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, or_refusal, try_side_by_side,
};
use crate::iggy_wire::MessageView;
use crate::ops::exit::{CommandFailure, Exit};
use crate::status::delivery::Reason;
use crate::time::Millis;

/// Letters are collected up to this number or size before they are sent. Each destination costs a
/// send for each such round, so a round is large.
const MAX_COLLECTED_LETTERS: usize = 20_000;
const MAX_COLLECTED_BYTES: usize = 16 << 20;

#[derive(Clone, Copy)]
pub(super) enum ResendJob<'r> {
    /// Sends dead letters. `to` is the topic of `--to`.
    Replay { to: Option<&'r TopicName> },
    /// Sends those ordinary messages of this period that belong in another topic.
    Reroute(Period),
}

/// What became of the messages that were read.
#[derive(Default)]
pub(super) struct ResendCounts {
    pub completed: u64,
    /// The messages that were sent, by destination.
    pub sent: BTreeMap<String, u64>,
    /// Those that cannot be sent, by reason.
    pub kept: BTreeMap<String, u64>,
    /// Those that are in the right topic.
    pub in_place: u64,
    /// Those that the right topic has as well.
    pub already_there: u64,
    /// The values that routing reads, and that a message of a reroute has stayed without.
    pub lacking_values: BTreeSet<String>,
    /// The letters that retention has removed.
    pub expired: u64,
}

/// A stored message, with the messages that are to be sent for it.
struct RoutedLetter<'a> {
    stored: &'a StoredLetter,
    headers: &'a [u8],
    messages: Vec<RestoredMessage<'a>>,
    key: KeyProof,
    /// It may not go to a topic that is new to the source.
    exceeds_cap: bool,
}

struct Resender<'r> {
    cluster: &'r AdminClient,
    target: &'r DeadLetterTopic,
    plan: &'r DeliveryPlan,
    job: ResendJob<'r>,
    /// The topic of `--to`.
    to: Option<&'r TopicName>,
    /// The partitions of the topic that is read.
    read_partitions: u32,
    /// The destinations so far, each with the reason why it takes no letters, if there is one.
    topics: BTreeMap<TopicName, Result<TopicFacts, String>>,
    /// Empty in a replay, which goes by its saved progress.
    copies: ExistingCopies,
    restorer: LetterRestorer,
    sender: LetterSender<'r>,
    counts: ResendCounts,
}

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    job: ResendJob<'_>,
    is_dry: bool,
) -> Result<ResendCounts, CommandFailure> {
    let (to, file, remedy) = match job {
        ResendJob::Replay { to } => (to, Some(&target.file), "use list and show"),
        ResendJob::Reroute(_) => (None, None, "name a source with routing"),
    };
    let Some(plan) = target.plan.as_ref() else {
        let why = "is an exactly-once mirror, which a further message in its copy would stop";
        return Err((Exit::Usage, format!("source {:?} {why}; {remedy}", target.source)));
    };
    let _lock = (!is_dry).then(|| target.lock()).transpose()?;
    // A dry run takes no lock, so it would not notice that the progress cannot be saved.
    let writable = crate::ops::statedir::probe_writable(&target.state_dir);
    writable.map_err(|error| (Exit::State, error.to_string()))?;
    let sender = LetterSender {
        cluster,
        file,
        progress: file.map(ProgressFile::read).transpose().map_err(state)?.unwrap_or_default(),
        max_batch_bytes: plan.max_batch_bytes,
        is_dry,
        completed_letters: 0,
        sent: BTreeMap::new(),
    };
    let mut resender = Resender {
        cluster,
        target,
        plan,
        job,
        to,
        read_partitions: 0,
        topics: BTreeMap::new(),
        copies: ExistingCopies::default(),
        restorer: LetterRestorer::new(plan).with_destination(to.cloned()),
        sender,
        counts: ResendCounts::default(),
    };
    let result = resender.all().await;
    let LetterSender { completed_letters: completed, sent, .. } = resender.sender;
    result.map_err(|(exit, why)| (exit, format!("{why}; {}", job.continuation(completed))))?;
    Ok(ResendCounts { completed, sent, ..resender.counts })
}

impl ResendJob<'_> {
    /// Says how to go on after a failure.
    fn continuation(self, completed: u64) -> String {
        match self {
            ResendJob::Replay { .. } => {
                format!("{completed} letters were replayed, and another replay continues there")
            }
            // A duration would name a later time when the command is repeated.
            ResendJob::Reroute(period) => format!(
                "{completed} messages were rerouted, and another reroute{} continues there",
                period.flags()
            ),
        }
    }
}

impl<'r> Resender<'r> {
    async fn all(&mut self) -> Result<(), CommandFailure> {
        self.sender.recover().await?;
        let mut reader = self.open().await.map_err(peer)?;
        loop {
            let letters = self.read_round(&mut reader).await.map_err(peer)?;
            if letters.is_empty() {
                return self.sender.save();
            }
            let mut routed = Vec::new();
            for letter in &letters {
                match self.route(letter) {
                    Ok(Some(letter)) => routed.push(letter),
                    Ok(None) => self.counts.in_place += 1,
                    Err(reason) => self.keep(letter, reason),
                }
            }
            self.look_up_new_topics(&routed).await.map_err(peer)?;
            let mut collected = CollectedMessages::default();
            for letter in routed {
                if let [message] = &letter.messages[..]
                    && self.copies.claim(&message.to, &letter.stored.message())
                {
                    self.counts.already_there += 1;
                    continue;
                }
                let places = letter.messages.iter().map(|message| self.place(&letter, message));
                match places.collect::<Result<Vec<_>, _>>() {
                    Ok(places) => collect(&mut collected, letter, places),
                    Err(reason) => self.keep(letter.stored, &reason),
                }
            }
            self.sender.send(collected).await?;
        }
    }

    async fn open(&mut self) -> Result<LetterReader<'r>, AdminError> {
        let (cluster, target) = (self.cluster, self.target);
        let progress = &mut self.sender.progress;
        let mut reader = LetterReader::open(cluster, &target.topic, progress).await?;
        self.read_partitions = reader.partitions();
        if let ResendJob::Reroute(period) = self.job {
            reader.limit_to(period).await?;
            self.copies = ExistingCopies::of_period(&mut reader, period).await?;
            return Ok(reader);
        }
        self.counts.expired = reader.count_expired(progress, &target.filter);
        if target.is_routed_mirror {
            reader.index_upstream_offsets(progress, |it| target.takes(it)).await?;
        }
        Ok(reader)
    }

    /// The next letters. There are none at the end of the topic.
    async fn read_round(
        &self,
        reader: &mut LetterReader<'_>,
    ) -> Result<Vec<StoredLetter>, AdminError> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        while letters.len() < MAX_COLLECTED_LETTERS
            && bytes < MAX_COLLECTED_BYTES
            && let Some(letter) = reader.next(&self.sender.progress).await?
        {
            if matches!(self.job, ResendJob::Reroute(_)) || self.target.takes(&letter) {
                let message = letter.message();
                bytes += message.payload.len() + message.user_headers.len();
                letters.push(letter);
            }
        }
        Ok(letters)
    }

    fn keep(&mut self, stored: &StoredLetter, reason: &str) {
        *self.counts.kept.entry(reason.to_owned()).or_default() += 1;
        if matches!(self.job, ResendJob::Reroute(_)) && reason == VALUE_NOT_RECORDED {
            let MessageView { payload, user_headers, .. } = stored.message();
            let message = DeadLetterMessage::ordinary(payload, without_stamp(user_headers));
            self.counts.lacking_values.extend(self.restorer.lacking_values(&message));
        }
    }

    /// `None` for a message that is in the right topic. The error is the reason why it stays.
    fn route<'a>(&mut self, stored: &'a StoredLetter) -> Result<Option<RoutedLetter<'a>>, &'a str> {
        let MessageView { id, origin_timestamp, payload, user_headers, .. } = stored.message();
        if let ResendJob::Reroute(_) = self.job {
            // In another topic, the stamp would mislead a source that reads its messages back.
            let headers = without_stamp(user_headers);
            let message = DeadLetterMessage::ordinary(payload, headers);
            let (message, key) = self.restorer.reroute(&message, id)?;
            let is_misplaced = message.to != self.target.topic;
            let messages = vec![message];
            let routed = RoutedLetter { stored, headers, messages, key, exceeds_cap: false };
            return Ok(is_misplaced.then_some(routed));
        }
        let letter = DeadLetterMessage::parse(payload, user_headers);
        if letter.source().is_none() && self.target.is_shared && self.to.is_none() {
            return Err("unknown_source");
        }
        Ok(Some(RoutedLetter {
            stored,
            headers: letter.own_headers,
            messages: self.restorer.restore(&letter, id, origin_timestamp)?,
            key: KeyProof::Proven,
            exceeds_cap: letter.exceeds_cap(self.plan),
        }))
    }

    /// Adds the destinations of these letters to `topics`, as far as `max_destinations` allows.
    async fn look_up_new_topics(&mut self, letters: &[RoutedLetter<'_>]) -> Result<(), AdminError> {
        let literals: BTreeSet<TopicName> = self.plan.literals().into_iter().collect();
        let most = self.plan.routing.admission.max_destinations as usize;
        let mut new = BTreeSet::new();
        for letter in letters {
            for RestoredMessage { to, .. } in &letter.messages {
                let is_full = self.topics.len() + new.len() >= most;
                let is_capped = is_full || letter.exceeds_cap && !literals.contains(to);
                if !self.topics.contains_key(to) && (self.to.is_some() || !is_capped) {
                    new.insert(to.clone());
                }
            }
        }
        let found = try_side_by_side(&new, async |topic| self.look_up(topic).await).await?;
        self.topics.extend(new.iter().cloned().zip(found));
        self.copies.search(self.cluster, Vec::from_iter(new)).await
    }

    /// The topic and partition for a message of `letter`, or why the letter stays.
    fn place(
        &self,
        letter: &RoutedLetter<'_>,
        message: &RestoredMessage<'_>,
    ) -> Result<SendTarget, String> {
        let found = self.topics.get(&message.to).ok_or(Reason::Cap.as_str())?;
        let &TopicFacts { partitions, created_at, .. } = found.as_ref().map_err(String::clone)?;
        let request = match letter.key {
            KeyProof::Proven => message.partition,
            _ if partitions == 1 => PartitionRequest::Id(0),
            // A key has the same partition in all topics of one size.
            KeyProof::OfSource if partitions == self.read_partitions => {
                PartitionRequest::Id(letter.stored.partition)
            }
            KeyProof::OfSource | KeyProof::Missing => return Err(VALUE_NOT_RECORDED.to_owned()),
        };
        // Letters without a key keep their order, because they share a partition.
        let partition = match request.resolve_partition(partitions, 0) {
            partition if partition < partitions => partition,
            // The id was meant for another topic.
            id if self.to.is_some() => id % partitions.max(1),
            _ => return Err(Reason::PartitionIdOutOfRange.as_str().to_owned()),
        };
        Ok(SendTarget { topic: message.to.clone(), created_at, partition })
    }

    /// Finds a topic, or creates it as the source would. A dry run assumes that it could.
    async fn look_up(&self, topic: &TopicName) -> Result<Result<TopicFacts, String>, AdminError> {
        let plan = self.plan;
        let defaults = &self.plan.routing.topic_defaults;
        let facts = match self.cluster.topic(topic).await? {
            Some(info) => TopicFacts {
                partitions: info.partitions_count,
                created_at: info.created_at,
                not_durable: durability_problem(&info),
            },
            None if !plan.auto_create => return Ok(Err("waiting_destination".to_owned())),
            None if self.sender.is_dry => TopicFacts {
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
                    let reply = or_refusal(self.cluster.call(&request).await)?;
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
}

/// Adds the messages of a letter, each for the partition at its index in `places`.
fn collect(collected: &mut CollectedMessages, letter: RoutedLetter<'_>, places: Vec<SendTarget>) {
    let stored = letter.stored.message();
    let partition = letter.stored.partition;
    let own = LetterPlace { partition, offset: stored.offset, digest: digest(&stored) };
    // Only within one partition does the arrival of the last message prove that of the others.
    let is_together = places.iter().all(|place| *place == places[0]);
    let last = places.len().checked_sub(1).filter(|_| is_together);
    if last.is_none() {
        collected.divided.push(own);
    }
    for (index, (place, message)) in places.into_iter().zip(letter.messages).enumerate() {
        collected.by_target.entry(place).or_default().push(OutgoingMessage {
            id: message.id,
            origin_timestamp: stored.origin_timestamp,
            payload: Cow::into_owned(message.payload),
            user_headers: letter.headers.to_vec(),
            completes: (Some(index) == last).then_some(own),
        });
    }
}
