//! Asks the clusters and databases of a configuration for everything that the checks need: topics,
//! offsets, the user's rights, and the state of each replication slot.
//!
//! The replies are collected in an [`Inventory`], so that the checks themselves need no I/O. Every
//! request is read-only, and no topic is created or grown.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use iggy_binary_protocol::WireIdentifier;

use super::database::{self, Database};
use crate::batch::{Fingerprint, SourceKey, TopicName};
use crate::config::{ClusterPlan, Config, OnBadRecord, Partitions, Risk, RoutedPlan};
use crate::control::mirror::provision::mark::{self, Origin};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, or_refusal, side_by_side,
    similar_topics, topic_suggestion, try_side_by_side,
};
use crate::iggy_client::cluster::nodes::address_of;
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::grants::{Grants, Query, Right};
use crate::iggy_wire::{PollFrom, Record, Reply, Request, ServerError, TopicInfo, Verify, record};
use crate::ingest::iggy::evidence::TopicScope;
use crate::ingest::iggy::fingerprint::{end_of_log_read, end_of_reply, fingerprint};
use crate::ingest::postgres_cdc::membership::PublicationMembers;
use crate::ingest::postgres_cdc::setup::SlotOwnership;
use crate::net::error::ConnFailure;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::ops::finding::Finding;
use crate::ops::state::saved::SavedState;
use crate::statefile::guarded::GuardedTable;
use crate::statefile::{CaptureState, FeedState};

/// The largest reply with a message that is compared with its saved fingerprint.
const MESSAGE_REPLY_LIMIT: u64 = 1 << 20;

/// Positions by source, in the order of the plan.
#[derive(Debug, Default)]
pub(super) struct SavedPositions {
    /// For each routed source, the destinations that only its saved state names.
    pub used_destinations: Vec<Vec<TopicName>>,
    /// Mirror positions; `None` for a mirror that would not start.
    pub mirrors: Vec<Option<Vec<FeedState>>>,
    /// Capture positions.
    pub captures: Vec<(Option<CaptureState>, PublicationMembers)>,
    /// The tables with a list of columns, for each capture.
    pub guarded: Vec<Vec<GuardedTable>>,
    /// The captures that continue a slot of Iggy's connector.
    pub imported_slots: Vec<SourceKey>,
    /// Whether the slot is its own, for each capture whose state can be read.
    pub slot_owners: BTreeMap<SourceKey, SlotOwnership>,
}

/// The replies of all clusters and databases.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// Every cluster of the sources, by its key.
    clusters: BTreeMap<Arc<str>, ClusterAnswers>,
    /// The database of every source that reads one, by the source's key.
    databases: BTreeMap<SourceKey, Database>,
    /// The destination partitions for which each mirror had a position after all replies.
    begun: BTreeSet<(SourceKey, TopicName, u32)>,
}

/// The replies of one cluster.
#[derive(Debug, Default)]
pub(super) struct ClusterAnswers {
    /// Each address with its connection error, if any, in the order in which a daemon tries them.
    /// The advertised addresses with which TLS fails follow.
    pub addresses: Vec<(String, Option<ConnFailure>)>,
    /// Names and addresses of its nodes.
    pub nodes: BTreeSet<(String, String, u16)>,
    /// What the comparison of its nodes has found.
    pub node_findings: Vec<Finding>,
    /// Creation times of its streams.
    pub streams: BTreeMap<String, u64>,
    /// The topic options that the cluster supports; `None` if it does not report them.
    pub options: Option<BTreeSet<String>>,
    /// The topics a source reads or writes there.
    pub topics: BTreeMap<TopicName, TopicLookup>,
    /// For a missing upstream topic, the existing one with the nearest name.
    similar: BTreeMap<TopicName, TopicName>,
    pub has_gateways: bool,
    /// Whether it is Iggy 0.8 or older.
    pub is_read_only: bool,
    /// The origins that those topics are marked as copies of, as far as they could be read.
    pub marks: BTreeMap<TopicName, BTreeSet<Origin>>,
    /// The logs of the partitions that have a saved position.
    pub logs: BTreeMap<LogAt, ObservedLog>,
    /// What the user may do; `None` when the cluster does not say.
    pub access: Option<UserAccess>,
    pub round_trip: Duration,
    /// Set if the connection ended before the last request.
    pub broken_off: Option<String>,
}

/// The result of a topic lookup.
#[derive(Debug)]
pub(super) enum TopicLookup {
    /// The topic exists.
    Found(TopicInfo),
    /// The topic does not exist.
    Missing,
    /// The cluster refused the lookup.
    Refused(ServerError),
}

/// A partition, and the offset of the message that was copied last, if that is known.
pub(super) type LogAt = (TopicName, u32, Option<u64>);

/// The observed log of a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObservedLog {
    /// The next offset that the partition will assign.
    pub end: u64,
    /// The message at the offset that was asked for, if it is still there.
    pub message: Option<Fingerprint>,
    /// That message is gone, and the log has older and later ones.
    pub is_in_hole: bool,
}

/// The requests for one cluster.
#[derive(Debug, Default)]
struct ClusterQuestions {
    topics: BTreeSet<TopicName>,
    /// Those of the topics that a source reads.
    upstream: BTreeSet<TopicName>,
    logs: BTreeSet<LogAt>,
}

impl Inventory {
    /// Queries all clusters and databases concurrently. Must run inside a runtime.
    pub(super) async fn take(plan: &Config, saved: SavedPositions) -> io::Result<Inventory> {
        let resolver = Resolver::new(ResolverThread::for_clusters(&plan.clusters)?)?;
        let mut asked = Vec::new();
        let mut all = questions(plan, &saved.mirrors);
        for (source, used) in plan.routed.iter().zip(saved.used_destinations) {
            all.entry(source.delivery.to.key.clone()).or_default().topics.extend(used);
        }
        for (key, questions) in all {
            let Some(cluster) = plan.clusters.get(&key) else { continue };
            let has_tls = plan.clusters.get(&key).is_some_and(|it| it.access.tls.is_some());
            let asking = ask_cluster(cluster.clone(), has_tls, resolver.clone(), questions);
            asked.push((key, monoio::spawn(asking)));
        }
        let mut databases = Vec::new();
        let imported_slots = saved.imported_slots;
        let slot_owners = saved.slot_owners;
        let captures = plan.routed.iter().filter_map(|source| Some((source, source.capture()?)));
        for (((source, capture), saved), guarded) in captures.zip(saved.captures).zip(saved.guarded)
        {
            let plans = (source.clone(), capture.clone());
            let is_imported = imported_slots.contains(&capture.key);
            // Unreadable state is reported as such, so the slot needs no second finding.
            let ownership = slot_owners.get(&capture.key).copied().unwrap_or(SlotOwnership::Own);
            let origin = (is_imported, ownership);
            let asking = database::ask(plans, saved, guarded, origin, resolver.clone());
            databases.push((capture.key.clone(), monoio::spawn(asking)));
        }
        for source in &plan.routed {
            let Some(poll) = source.poll() else { continue };
            let asking = database::ask_polled(poll.clone(), resolver.clone());
            databases.push((source.delivery.key.clone(), monoio::spawn(asking)));
        }
        let mut inventory = Inventory::default();
        for (key, answers) in asked {
            let has_gateways =
                plan.clusters.get(&key).is_some_and(|it| !it.access.gateways.is_empty());
            inventory.clusters.insert(key, ClusterAnswers { has_gateways, ..answers.await });
        }
        for (key, database) in databases {
            let mut database = database.await;
            if let Some(source) = plan.routed.iter().find(|source| source.delivery.key == key) {
                excuse_new_slot(plan, source, slot_owners.get(&key).copied(), &mut database);
                super::snapshots::ask(source, &mut database, resolver.clone()).await;
                super::number_columns::ask(source, &mut database, resolver.clone()).await;
            }
            inventory.databases.insert(key, database);
        }
        inventory.begun = begun_copies(plan);
        Ok(inventory)
    }

    /// Whether the mirror has saved a position in this partition of a copy. A running daemon may
    /// have done so, and have sent messages, after the command first read the state.
    pub(super) fn has_begun(&self, mirror: &SourceKey, copy: &TopicName, partition: u32) -> bool {
        self.begun.contains(&(mirror.clone(), copy.clone(), partition))
    }

    /// All clusters that were asked.
    pub(super) fn clusters(&self) -> impl Iterator<Item = (&Arc<str>, &ClusterAnswers)> {
        self.clusters.iter()
    }

    /// One cluster, if it could be reached.
    pub(super) fn reached(&self, key: &str) -> Option<&ClusterAnswers> {
        self.clusters.get(key).filter(|answers| answers.is_reached())
    }

    /// The result for a capture's database.
    pub(super) fn database(&self, capture: &str) -> Option<&Database> {
        self.databases.get(capture)
    }
}

impl ClusterAnswers {
    pub(super) fn is_reached(&self) -> bool {
        self.addresses.iter().any(|(_, error)| error.is_none())
    }

    /// The text to append to a finding about this missing topic, which may be empty.
    pub(super) fn suggestion(&self, missing: &TopicName) -> String {
        topic_suggestion(self.similar.get(missing))
    }
}

/// Withdraws the refusal of a slot that a running daemon has created since the command first read
/// the state. The daemon saves its claim first, so the state then differs from what it was
/// `before`.
fn excuse_new_slot(
    plan: &Config,
    source: &RoutedPlan,
    before: Option<SlotOwnership>,
    database: &mut Database,
) {
    let Database::Judged(findings) = database else { return };
    let Some(at) = findings.iter().position(|it| it.code == Risk::ForeignSlot.code()) else {
        return;
    };
    let files = SavedState::read(plan).unwrap_or_default().files;
    let now = super::slot_ownership(source, &files);
    if now != before && matches!(now, Some(SlotOwnership::Own | SlotOwnership::ClaimedIn(_))) {
        findings.remove(at);
    }
}

/// A feed saves a position before its first send, so this covers every copy that a reply has shown.
fn begun_copies(plan: &Config) -> BTreeSet<(SourceKey, TopicName, u32)> {
    if plan.mirrors.is_empty() {
        return BTreeSet::new();
    }
    let files = SavedState::read(plan).unwrap_or_default().files;
    let mut begun = BTreeSet::new();
    for mirror in &plan.mirrors {
        let topics: BTreeSet<_> =
            mirror.topics.iter().map(|it| (&it.upstream, &it.downstream)).collect();
        let entries = super::saved_of(mirror, &files).unwrap_or_default();
        let own = entries.iter().filter(|it| topics.contains(&(&it.upstream, &it.downstream)));
        begun.extend(own.map(|it| (mirror.key.clone(), it.downstream.clone(), it.partition)));
    }
    begun
}

/// The partition and offset to query for this entry.
pub(super) fn log_at(feed: &FeedState) -> LogAt {
    (feed.upstream.clone(), feed.partition, feed.last.map(|last| last.offset))
}

fn questions(
    plan: &Config,
    saved: &[Option<Vec<FeedState>>],
) -> BTreeMap<Arc<str>, ClusterQuestions> {
    let mut all: BTreeMap<Arc<str>, ClusterQuestions> = BTreeMap::new();
    for (source, saved) in plan.mirrors.iter().zip(saved) {
        let by_topic = by_topic(saved.as_deref().unwrap_or_default());
        // Patterns may select no topic yet.
        all.entry(source.from.key.clone()).or_default();
        let down = all.entry(source.to.key.clone()).or_default();
        if let OnBadRecord::DeadLetter(topic) = &source.on_bad_record {
            down.topics.insert(topic.clone());
        }
        for topic in &source.topics {
            let up = all.entry(source.from.key.clone()).or_default();
            up.topics.insert(topic.upstream.clone());
            up.upstream.insert(topic.upstream.clone());
            let exact = source.partitions == Partitions::Preserve;
            let entries = by_topic.get(&(&topic.upstream, &topic.downstream)).filter(|_| exact);
            up.logs.extend(entries.into_iter().flatten().copied().map(log_at));
            let down = all.entry(source.to.key.clone()).or_default();
            down.topics.insert(topic.downstream.clone());
        }
    }
    for source in &plan.routed {
        if let Some(mirror) = source.mirror() {
            let up = all.entry(mirror.from.key.clone()).or_default();
            up.topics.extend(mirror.topics.iter().map(|topic| topic.upstream.clone()));
            up.upstream.extend(mirror.topics.iter().map(|topic| topic.upstream.clone()));
        }
        let down = all.entry(source.delivery.to.key.clone()).or_default();
        down.topics.extend(source.delivery.literals());
    }
    all
}

async fn ask_cluster(
    cluster: Arc<ClusterPlan>,
    has_tls: bool,
    resolver: Rc<Resolver>,
    questions: ClusterQuestions,
) -> ClusterAnswers {
    let mut answers = ClusterAnswers::default();
    let dials = side_by_side(&cluster.addresses, async |address| {
        let one = ClusterPlan { addresses: vec![address.clone()], ..ClusterPlan::clone(&cluster) };
        let client = AdminClient::new(&Arc::new(one), &resolver);
        let answer = client.attempt(&Request::Ping).await;
        (client, answer)
    });
    let mut usable = None;
    for (address, (client, answer)) in cluster.addresses.iter().zip(dials.await) {
        let error = match answer {
            Err(CallError::Unreachable(error)) => Some(error),
            Err(CallError::Failed(failure)) => {
                let why = format!("logged in, but a ping failed: {}", words(&failure));
                Some(ConnFailure::Dial { address: address.clone(), why })
            }
            Ok(_) => None,
        };
        if error.is_none() && usable.is_none() {
            usable = Some(client);
        } else {
            client.close().await;
        }
        answers.addresses.push((address.clone(), error));
    }
    let Some(mut client) = usable else { return answers };
    answers.is_read_only = client.link().server_dialect().is_some_and(Dialect::is_translated);
    answers.round_trip = client.link().round_trip().unwrap_or_default();
    if client.nodes().await.is_ok_and(|nodes| nodes.are_several()) {
        client.close().await;
        // This avoids a second wait for an address that has just failed.
        let reached = client.link().place().map(|place| place.address);
        resolver.set_dial_order(&cluster.key, Vec::from_iter(reached));
        let scope = TopicScope { names: questions.topics.clone(), selections: Vec::new() };
        client = AdminClient::for_command(&cluster, &resolver, scope);
    }
    match answers.fill(&client, questions).await {
        Ok(()) if has_tls => answers.addresses.extend(untrusted_nodes(&client, &cluster).await),
        // A lost majority is among the findings about the nodes.
        Err(error) if client.require_majority().is_ok() => {
            answers.broken_off = Some(error.failure().map_or(error.cause.to_string(), words));
        }
        _ => {}
    }
    answers.node_findings = super::nodes::findings(&client, &cluster);
    client.close().await;
    answers
}

/// The advertised nodes with which TLS fails. A daemon dials them too, often by an IP address that
/// the certificate lacks.
async fn untrusted_nodes(
    client: &AdminClient,
    cluster: &ClusterPlan,
) -> Vec<(String, Option<ConnFailure>)> {
    let roster = match client.call(&Request::ClusterMetadata).await {
        Ok(Reply::Cluster(roster)) if roster.len() > 1 => roster,
        _ => return Vec::new(),
    };
    let advertised = roster.iter().filter_map(|node| address_of(node, &client.link().place()?));
    let mut advertised: BTreeSet<Arc<str>> = advertised.collect();
    advertised.retain(|address| !cluster.addresses.iter().any(|known| **known == **address));
    let untrusted = side_by_side(advertised, async |address| {
        match client.node_link(&address).call(&Request::Ping).await {
            Err(CallError::Unreachable(error)) if error.is_tls() => {
                Some((address.to_string(), Some(error)))
            }
            _ => None,
        }
    });
    untrusted.await.into_iter().flatten().collect()
}

impl ClusterAnswers {
    async fn fill(
        &mut self,
        client: &AdminClient,
        questions: ClusterQuestions,
    ) -> Result<(), AdminError> {
        let general = [Request::ClusterMetadata, Request::Streams, Request::DescribeTopicOptions];
        let replies =
            try_side_by_side(general, async |request| or_refusal(client.call(&request).await));
        for reply in replies.await?.into_iter().flatten() {
            match reply {
                Reply::Cluster(nodes) => {
                    self.nodes = nodes.into_iter().map(|n| (n.name, n.ip, n.tcp_port)).collect();
                }
                Reply::Streams(streams) => {
                    self.streams = streams.into_iter().map(|s| (s.name, s.created_at)).collect();
                }
                Reply::Options(options) => {
                    self.options = Some(options.into_iter().map(|option| option.key).collect());
                }
                _ => {}
            }
        }
        let topics = try_side_by_side(questions.topics, async |name| {
            let look = match or_refusal(client.topic(&name).await)? {
                Ok(Some(info)) => TopicLookup::Found(info),
                Ok(None) => TopicLookup::Missing,
                Err(error) => TopicLookup::Refused(error),
            };
            Ok((name, look))
        });
        self.topics.extend(topics.await?);
        let is_missing = |name: &TopicName| matches!(self.topics[name], TopicLookup::Missing);
        let missing = Vec::from_iter(questions.upstream.into_iter().filter(is_missing));
        self.similar = similar_topics(client, &missing).await;
        let found = self.topics.iter().filter(|(_, look)| matches!(look, TopicLookup::Found(_)));
        let marks =
            side_by_side(found, async |(name, _)| (name.clone(), marks(client, name).await));
        self.marks = marks.await.into_iter().collect();
        // This needs the open connection, which the poll of a large message ends.
        self.access = UserAccess::ask(client, &self.topics).await?;
        let logs = try_side_by_side(questions.logs, async |at| {
            let (name, partition, offset) = &at;
            let Some(TopicLookup::Found(info)) = self.topics.get(name) else { return Ok(None) };
            let partition = client.partition_at_any_node(name, *partition).with_sizes_of(info);
            Ok(look_at(&partition, *offset).await?.map(|log| (at, log)))
        });
        self.logs = logs.await?.into_iter().flatten().collect();
        Ok(())
    }
}

/// The origins that a topic is marked as a copy of. They only improve advice, so a failure to read
/// them is not reported.
pub(super) async fn marks(client: &AdminClient, name: &TopicName) -> BTreeSet<Origin> {
    let groups = client.groups(name).await.unwrap_or_default();
    mark::origins(groups.iter().map(|group| &*group.name))
}

/// Reads the message and the log end with one poll; `None` if the message is too large to read.
async fn look_at(
    partition: &PartitionClient<'_>,
    offset: Option<u64>,
) -> Result<Option<ObservedLog>, AdminError> {
    let from = offset.map_or(PollFrom::Last, PollFrom::Offset);
    let polled = match partition.poll_once(from, 1, MESSAGE_REPLY_LIMIT).await {
        Err(error) if error.refusal().is_some() || error.is_too_large() => return Ok(None),
        polled => polled?,
    };
    let records = record::scan(&polled.records, Verify::FramingOnly).unwrap_or_default();
    let end = match records.last() {
        Some(last) => end_of_reply(&polled, last),
        None => end_of_log_read(&polled, offset.map_or(0, |offset| offset + 1)),
    };
    let mut messages = records.iter().flat_map(Record::messages);
    let message = messages.find(|message| Some(message.offset) == offset);
    let message = message.map(|message| fingerprint(&message));
    let is_skipped = message.is_none() && !records.is_empty();
    let is_in_hole = is_skipped && begins_below(partition, offset).await;
    Ok(Some(ObservedLog { end, message, is_in_hole }))
}

/// Whether the log is known to have a message below the offset.
async fn begins_below(partition: &PartitionClient<'_>, offset: Option<u64>) -> bool {
    let first = partition.poll_once(PollFrom::First, 1, MESSAGE_REPLY_LIMIT).await;
    let records = first.and_then(|polled| partition.records(&polled)).unwrap_or_default();
    records.first().is_some_and(|record| Some(record.first_offset()) < offset)
}

fn words(failure: &Failure) -> String {
    match failure {
        Failure::Refused(code) => ServerError { code: *code }.to_string(),
        Failure::TimedOut => "no answer within request_timeout".to_owned(),
        Failure::Lost => "the connection was lost".to_owned(),
        Failure::TooLarge { size } => format!("a reply of {size} bytes is too large"),
        Failure::Malformed(why) => format!("a reply that does not decode: {why}"),
    }
}

/// The bytes of a reply that hold a topic's id and creation time, also in a list.
const IDENTITY_LEN: usize = 16;

/// What the user may do on one cluster.
///
/// Reads the user's grants and finds the streams and topics that they apply to. Trying a send or a
/// creation instead would leave a message or a topic behind.
///
/// Grants name numeric ids, and a user without `read_stream` is not told a stream's id. Such a
/// stream is recognized among the granted ones by the creation time of one of its topics.
#[derive(Debug)]
pub(super) struct UserAccess {
    grants: Grants,
    /// The ids that each stream may have, or none if it does not exist. `None` stands for any id
    /// without a grant.
    streams: BTreeMap<Arc<str>, Vec<Option<u32>>>,
    topics: BTreeMap<TopicName, u32>,
}

impl UserAccess {
    /// `None` if the cluster does not tell the user's grants.
    pub async fn ask(
        client: &AdminClient,
        topics: &BTreeMap<TopicName, TopicLookup>,
    ) -> Result<Option<UserAccess>, AdminError> {
        let me = query(client, Query::Me).await?.unwrap_or_default();
        let Some(user) = u32_at(&me, 4) else { return Ok(None) };
        let user = query(client, Query::User(user)).await?.unwrap_or_default();
        let Some(grants) = Grants::decode(&user) else { return Ok(None) };
        let mut access = UserAccess { grants, streams: BTreeMap::new(), topics: BTreeMap::new() };
        // This right includes all others.
        if access.grants.allows(Right::CreateStream, None, None) {
            return Ok(Some(access));
        }
        let named = |name: &str| {
            WireIdentifier::named(name).map_err(|error| AdminError::malformed(client.key(), error))
        };
        let found = topics.iter().filter(|(_, look)| matches!(look, TopicLookup::Found(_)));
        let topic_ids = try_side_by_side(found.clone(), async |(name, _)| {
            let reply = query(client, Query::Topic(named(&name.stream)?, named(&name.topic)?));
            Ok(u32_at(&reply.await?.unwrap_or_default(), 0).map(|id| (name.clone(), id)))
        });
        access.topics = topic_ids.await?.into_iter().flatten().collect();
        // An existing topic identifies its stream.
        let mut streams: BTreeMap<_, _> = topics.keys().map(|name| (&name.stream, None)).collect();
        streams.extend(found.rev().map(|(name, _)| (&name.stream, Some(&*name.topic))));
        let ids = try_side_by_side(streams, async |(stream, topic)| {
            let topic = topic.map(named).transpose()?;
            Ok((stream.clone(), stream_ids(client, &access.grants, named(stream)?, topic).await?))
        });
        access.streams = ids.await?.into_iter().collect();
        Ok(Some(access))
    }

    /// The right that the creation of this topic needs.
    pub fn creation(&self, name: &TopicName) -> Right {
        let has_stream = self.streams.get(&name.stream).is_some_and(|ids| !ids.is_empty());
        if has_stream { Right::CreateTopic } else { Right::CreateStream }
    }

    /// `None` if that depends on which of several empty streams is the one of this name.
    pub fn allows(&self, right: Right, name: &TopicName) -> Option<bool> {
        let topic = self.topics.get(name).copied();
        let ids = self.streams.get(&name.stream).into_iter().flatten();
        let mut verdicts = ids.map(|stream| self.grants.allows(right, *stream, topic));
        let first = verdicts.next().unwrap_or_else(|| self.grants.allows(right, None, None));
        verdicts.all(|verdict| verdict == first).then_some(first)
    }
}

/// The ids that the stream of this name may have. `topic` is one of its topics, if any is known.
async fn stream_ids(
    client: &AdminClient,
    grants: &Grants,
    name: WireIdentifier,
    topic: Option<WireIdentifier>,
) -> Result<Vec<Option<u32>>, AdminError> {
    if let Ok(stream) = query(client, Query::Stream(name.clone())).await? {
        return Ok(u32_at(&stream, 0).map(Some).into_iter().collect());
    }
    let identity = async |stream: WireIdentifier| -> Result<Option<Bytes>, AdminError> {
        // The stream that is sought exists and cannot be read.
        if query(client, Query::Stream(stream.clone())).await?.is_ok() {
            return Ok(None);
        }
        let topics = match &topic {
            Some(topic) => Query::Topic(stream, topic.clone()),
            None => Query::Topics(stream),
        };
        let reply = query(client, topics).await?.ok();
        Ok(reply.map(|reply| reply.slice(..reply.len().min(IDENTITY_LEN))))
    };
    let Some(sought) = identity(name).await? else { return Ok(vec![None]) };
    let matching = try_side_by_side(grants.streams(), async |id| {
        let is_sought = identity(WireIdentifier::numeric(id)).await?.as_ref() == Some(&sought);
        Ok(is_sought.then_some(id))
    });
    let mut ids: Vec<_> = matching.await?.into_iter().filter(Option::is_some).collect();
    let is_empty = sought.len() < IDENTITY_LEN;
    if ids.is_empty() || (is_empty && grants.allows(Right::ListTopics, None, None)) {
        ids.push(None);
    }
    Ok(ids)
}

/// Any refusal but that of a missing right ends the questions, since it proves nothing.
async fn query(
    client: &AdminClient,
    query: Query,
) -> Result<Result<Bytes, ServerError>, AdminError> {
    let error = match client.link().query(&query).await {
        Ok(body) => return Ok(Ok(body)),
        Err(error) => AdminError::new(client.key(), error),
    };
    match error.refusal() {
        Some(refusal) if refusal.is_not_found() => Ok(Ok(Bytes::new())),
        Some(refusal) if refusal.is_unauthorized() || refusal.is_unsupported() => Ok(Err(refusal)),
        _ => Err(error),
    }
}

fn u32_at(body: &[u8], at: usize) -> Option<u32> {
    body.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// The entries by upstream and destination topic.
pub(super) fn by_topic(saved: &[FeedState]) -> BTreeMap<(&TopicName, &TopicName), Vec<&FeedState>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for feed in saved {
        all.entry((&feed.upstream, &feed.downstream)).or_default().push(feed);
    }
    all
}
