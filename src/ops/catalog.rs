//! Finds the cluster and the topic that an operator has named, and lists a cluster's topics for
//! `tidegate topics`. If a name does not exist, the error suggests the nearest one that does.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::exit::{CommandError, CommandFailure, Exit};
use super::text;
use crate::batch::TopicName;
use crate::config::selection::{Include, NamePattern, Rename, Selection, TopicPattern};
use crate::config::{ClusterPlan, Config, direction, nearest};
use crate::fanout::admission::LONGEST_NAME;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::ingest::iggy::evidence::TopicScope;

/// Reads the configuration at `path`, with the credentials of the chosen cluster only.
pub(crate) fn load_cluster(
    path: &Path,
    name: Option<&str>,
) -> Result<(Config, Arc<ClusterPlan>), CommandError> {
    // The saved directions only decide the default, so a user who names the cluster needs no access
    // to the state directory.
    let directions = |dir: &Path, source: &str| match direction::saved(dir, source) {
        Err(_) if name.is_some() => Ok(None),
        saved => saved,
    };
    let mut config = Config::load_with(path, false, &directions).map_err(CommandError::Config)?;
    let key = choose_cluster(&config, name)?.key.clone();
    config.load_credentials_of(path, &key).map_err(CommandError::Config)?;
    let plan = choose_cluster(&config, Some(&key))?.clone();
    config.clusters.retain(|other, _| *other == key);
    Ok((config, plan))
}

/// The cluster with this name. Without a name, it is the only cluster, or else the only one that
/// the sources write to.
fn choose_cluster<'c>(
    config: &'c Config,
    name: Option<&str>,
) -> Result<&'c Arc<ClusterPlan>, CommandFailure> {
    let known: Vec<&str> = config.clusters.keys().map(|key| &**key).collect();
    let mirrored = config.mirrors.iter().map(|mirror| &*mirror.to.key);
    let routed = config.routed.iter().map(|routed| &*routed.delivery.to.key);
    let destinations: BTreeSet<&str> = mirrored.chain(routed).collect();
    let usual = match known[..] {
        [only] => Some(only),
        _ => destinations.first().copied().filter(|_| destinations.len() == 1),
    };
    name.or(usual).and_then(|key| config.clusters.get(key)).ok_or_else(|| {
        let known = known.join(", ");
        let message = match name {
            Some(name) => format!("there is no cluster {name:?}; the configuration has: {known}"),
            None => {
                format!("name the cluster as the first argument; the configuration has: {known}")
            }
        };
        (Exit::Usage, message)
    })
}

/// The failure of a request. If the user lacks a permission, it says that `grant` is needed.
pub(crate) fn request_failure(error: &AdminError, grant: &str) -> CommandFailure {
    match error.refusal().is_some_and(|refusal| refusal.is_unauthorized()) {
        true => (Exit::Peer, format!("{error}; the Iggy user needs the grant {grant}")),
        false => (Exit::Peer, error.to_string()),
    }
}

/// The topics that `STREAM/TOPIC` can mean. Both names may contain slashes themselves, so every
/// slash may be the separator.
pub(crate) fn scope_of_topic(written: &str) -> TopicScope {
    let splits = written.match_indices('/').map(|(at, _)| (&written[..at], &written[at + 1..]));
    let valid = splits.filter(|(stream, topic)| is_valid_name(stream) && is_valid_name(topic));
    let names = valid.map(|(stream, topic)| TopicName::new(stream, topic)).collect();
    TopicScope { names, selections: Vec::new() }
}

/// The topics of one stream, or of all.
pub(crate) fn scope_of_stream(stream: Option<&str>) -> TopicScope {
    let stream = NamePattern::new(stream.filter(|name| is_valid_name(name)).unwrap_or("*"));
    let pattern = TopicPattern { stream, topic: NamePattern::new("*") };
    let unchanged = || Rename::Prefix(String::new());
    let patterns = vec![Include { pattern, stream: unchanged(), topic: unchanged() }];
    let selection = Selection { patterns, ..Selection::default() };
    TopicScope { names: BTreeSet::new(), selections: vec![selection] }
}

fn is_valid_name(name: &str) -> bool {
    (1..=LONGEST_NAME).contains(&name.len())
}

/// Looks up the topic that is written as `STREAM/TOPIC`.
pub(crate) async fn find_topic(
    cluster: &AdminClient,
    written: &str,
) -> Result<(TopicName, TopicInfo), CommandFailure> {
    let mut found = Vec::new();
    let failed = |error: AdminError| request_failure(&error, "read_topic");
    for name in scope_of_topic(written).names {
        let info = cluster.topic(&name).await.map_err(failed)?;
        found.extend(info.map(|info| (name, info)));
    }
    let key = cluster.key();
    if found.len() > 1 {
        let streams: Vec<&str> = found.iter().map(|(name, _)| &*name.stream).collect();
        let why = format!("{written:?} is ambiguous on cluster {key}, in the streams {streams:?}");
        return Err((Exit::Usage, why));
    }
    if let Some(topic) = found.pop() {
        return Ok(topic);
    }
    cluster.require_majority().map_err(failed)?;
    let advice = match suggest_topic(cluster, written).await {
        Some(name) => format!("did you mean {name:?}?"),
        None => format!("write STREAM/TOPIC, as `tidegate topics {key}` lists them"),
    };
    Err((Exit::Usage, format!("cluster {key} has no topic {written:?}; {advice}")))
}

/// The existing topic that was probably meant, also if its stream was left out.
async fn suggest_topic(cluster: &AdminClient, written: &str) -> Option<String> {
    // A user who may not list the streams may still list the topics of one.
    let listing = match TopicListing::read(cluster, None).await {
        Ok(listing) => listing,
        Err(_) => TopicListing::read(cluster, Some(written.split_once('/')?.0)).await.ok()?,
    };
    let names: Vec<String> = listing.topics.iter().map(|(name, _)| name.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let in_any_stream = listing.topics.iter().find(|(name, _)| *name.topic == *written);
    let in_any_stream = in_any_stream.map(|(name, _)| name.to_string());
    in_any_stream.or_else(|| nearest(written, &names).map(str::to_owned))
}

/// Fails if the stream does not exist, because the server would list it like an empty one. Any
/// other failure is left to that listing, which needs fewer grants than this lookup.
async fn find_stream(cluster: &AdminClient, name: &str) -> Result<Arc<str>, CommandFailure> {
    let stream: Arc<str> = name.into();
    if is_valid_name(name) {
        match cluster.call(&Request::Stream { stream: stream.clone() }).await {
            Ok(Reply::Stream(None)) => {}
            Err(error) if error.is_not_found() => {}
            Err(error) if error.is_unavailable() => return Err((Exit::Peer, error.to_string())),
            _ => return Ok(stream),
        }
    }
    let streams = match cluster.call(&Request::Streams).await {
        Ok(Reply::Streams(streams)) => streams,
        _ => Vec::new(),
    };
    let key = cluster.key();
    let names = Vec::from_iter(streams.iter().map(|info| &*info.name));
    let advice = match nearest(name, &names) {
        Some(similar) => format!("did you mean {similar:?}?"),
        None => format!("`tidegate topics {key}` lists all topics"),
    };
    Err((Exit::Usage, format!("cluster {key} has no stream {name:?}; {advice}")))
}

/// The topics of a cluster, in the order of their names.
pub(crate) struct TopicListing {
    cluster: Arc<str>,
    topics: Vec<(TopicName, TopicInfo)>,
}

impl TopicListing {
    /// Lists the topics of one stream, or of all.
    pub async fn read(
        cluster: &AdminClient,
        stream: Option<&str>,
    ) -> Result<TopicListing, CommandFailure> {
        let unexpected = || AdminError::unexpected_reply(cluster.key());
        let streams: Vec<Arc<str>> = match stream {
            Some(stream) => vec![find_stream(cluster, stream).await?],
            None => match cluster.call(&Request::Streams).await {
                Ok(Reply::Streams(all)) => all.into_iter().map(|info| info.name.into()).collect(),
                other => {
                    let grant = "read_streams, or else name one stream with --stream";
                    return Err(request_failure(&other.err().unwrap_or_else(unexpected), grant));
                }
            },
        };
        let lists = try_side_by_side(&streams, async |stream| {
            match cluster.call(&Request::Topics { stream: stream.clone() }).await {
                Ok(Reply::Topics(topics)) => Ok(topics),
                Err(error) if error.is_not_found() => Ok(Vec::new()),
                other => Err(other.err().unwrap_or_else(unexpected)),
            }
        });
        let lists = lists.await.map_err(|error| request_failure(&error, "read_topics"))?;
        let mut topics = Vec::new();
        for (stream, list) in streams.iter().zip(lists) {
            topics.extend(list.into_iter().map(|info| (TopicName::new(stream, &info.name), info)));
        }
        topics.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(TopicListing { cluster: cluster.key().clone(), topics })
    }

    pub fn text(&self) -> String {
        let row = |(name, info): &(TopicName, TopicInfo)| {
            let age = |micros| humantime::format_duration(Duration::from_micros(micros));
            vec![
                format!("{name:#}"),
                info.partitions_count.to_string(),
                info.messages_count.to_string(),
                HumanBytes(info.size).to_string(),
                limit(info.message_expiry).map_or("-".into(), |micros| age(micros).to_string()),
                limit(info.max_size).map_or("-".into(), |bytes| HumanBytes(bytes).to_string()),
            ]
        };
        let rows: Vec<Vec<String>> = self.topics.iter().map(row).collect();
        let head = ["TOPIC", "PARTITIONS", "MESSAGES", "SIZE", "EXPIRY", "MAX SIZE"];
        let table = if rows.is_empty() { String::new() } else { text::table(&head, &rows) };
        let plural = if rows.len() == 1 { "" } else { "s" };
        format!("{table}{}: {} topic{plural}", self.cluster, rows.len())
    }

    pub fn json(&self) -> Value {
        let topics = self.topics.iter().map(|(name, info)| {
            json!({
                "stream": name.stream,
                "topic": name.topic,
                "partitions": info.partitions_count,
                "messages": info.messages_count,
                "bytes": info.size,
                "expiry_seconds": limit(info.message_expiry).map(|micros| micros as f64 / 1e6),
                "max_bytes": limit(info.max_size),
            })
        });
        json!({"cluster": self.cluster, "topics": topics.collect::<Vec<_>>()})
    }
}

/// A topic's own retention limit. The server reports 0 for its default, and the maximum for none.
fn limit(reported: u64) -> Option<u64> {
    (reported != 0 && reported != u64::MAX).then_some(reported)
}
