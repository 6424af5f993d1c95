//! `tidegate dead-letters`: lists, shows and replays the messages in a source's dead-letter topic.
//!
//! The commands talk only to the destination cluster, so they work with or without a daemon.
#![allow(clippy::disallowed_methods, reason = "an operator's commands, no shard runs")]

mod order;
pub(crate) mod progress;
mod reader;
mod replay;

use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use self::progress::Progress;
use self::reader::{LetterReader, read_from};
use super::clusters::with_cluster;
use super::exit::{CommandFailure, Exit};
use super::{route_mapping, text};
use crate::admin_client::{AdminClient, AdminError, ClusterAdmin};
use crate::batch::TopicName;
use crate::config::{BadRecordPolicy, ClusterPlan, Config, DeliveryPlan};
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::iggy_wire::MessageView;
use crate::iggy_wire::build::user_headers;
use crate::status::outcomes::printable;
use crate::time::UnixMicros;

/// What to do with which dead letters.
pub(crate) struct DeadLetterRequest<'a> {
    /// May be `None` if only one source has a dead-letter topic.
    pub source: Option<&'a str>,
    /// `STREAM/TOPIC`, in place of the source's configured dead-letter topic.
    pub topic: Option<&'a str>,
    pub action: DeadLetterAction,
}

/// The fields are the flags of the subcommands of `tidegate dead-letters`.
#[derive(Clone, Copy)]
pub(crate) enum DeadLetterAction {
    List { all: bool, limit: usize },
    Show { partition: u32, offset: u64 },
    Replay { dry_run: bool },
}

/// A source and its dead-letter topic.
struct DeadLetterTopic {
    source: Arc<str>,
    cluster: Arc<ClusterPlan>,
    topic: TopicName,
    /// `None` for an exactly-once mirror.
    plan: Option<Arc<DeliveryPlan>>,
    is_routed_mirror: bool,
    /// Other sources write to the same topic.
    is_shared: bool,
    state_dir: PathBuf,
}

/// A result as text and as JSON.
pub(crate) struct DeadLetterOutput {
    pub text: String,
    pub json: Value,
    pub exit: Exit,
}

impl DeadLetterRequest<'_> {
    pub fn perform(&self, config: &mut Config) -> Result<DeadLetterOutput, CommandFailure> {
        let mut target = DeadLetterTopic::find(config, self).map_err(|why| (Exit::Usage, why))?;
        let routed = config.routed.iter_mut().find(|it| it.delivery.key == target.source);
        if let (DeadLetterAction::Replay { .. }, Some(routed)) = (self.action, routed) {
            route_mapping::fetch(routed).map_err(|finding| (Exit::Peer, finding.text()))?;
            target.plan = Some(routed.delivery.clone());
        }
        let done = with_cluster(config, &target.cluster, async |cluster| {
            self.ask(cluster, &target, self.topic.is_some()).await
        });
        done.map_err(peer)?
    }

    /// A configured topic may not exist yet, but one that `is_named` by `--topic` must.
    async fn ask(
        &self,
        cluster: &AdminClient,
        target: &DeadLetterTopic,
        is_named: bool,
    ) -> Result<DeadLetterOutput, CommandFailure> {
        let topic = &target.topic;
        if is_named && cluster.topic(topic).await.map_err(peer)?.is_none() {
            return Err((Exit::Usage, format!("topic {topic} does not exist; correct --topic")));
        }
        match self.action {
            DeadLetterAction::List { all, limit } => list(cluster, target, all, limit).await,
            DeadLetterAction::Show { partition, offset } => {
                show(cluster, target, partition, offset).await
            }
            DeadLetterAction::Replay { dry_run } => replay::run(cluster, target, dry_run).await,
        }
    }
}

fn peer(error: AdminError) -> CommandFailure {
    (Exit::Peer, error.to_string())
}

impl DeadLetterTopic {
    fn find(config: &Config, args: &DeadLetterRequest<'_>) -> Result<DeadLetterTopic, String> {
        let mirrors =
            config.mirrors.iter().map(|it| match &config.mirror_options(&it.key).on_bad_record {
                BadRecordPolicy::DeadLetter(topic) => (&it.key, &it.to, Some(topic.clone()), None),
                _ => (&it.key, &it.to, None, None),
            });
        let routed = config.routed.iter().map(|it| &it.delivery);
        let routed =
            routed.map(|it| (&it.key, &it.to, it.routing.admission.dead_letter.clone(), Some(it)));
        let all: Vec<_> = mirrors.chain(routed).collect();
        let chosen = all.iter().filter(|(key, _, topic, _)| match args.source {
            Some(name) => ***key == *name,
            None => topic.is_some() || all.len() == 1,
        });
        let [(key, cluster, topic, plan)] = chosen.collect::<Vec<_>>()[..] else {
            let known: Vec<&str> = all.iter().map(|it| &**it.0).collect();
            return Err(format!("name one of the sources with --source: {}", known.join(", ")));
        };
        let topic = match args.topic.map(|it| it.split_once('/')) {
            Some(Some((stream, topic))) => TopicName::new(stream, topic),
            Some(None) => return Err("--topic has no '/'; write STREAM/TOPIC".to_owned()),
            None => topic.clone().ok_or_else(|| {
                format!("source {key:?} has no dead_letter; name its former topic with --topic")
            })?,
        };
        let mut others = all.iter().filter(|it| it.0 != *key && it.1.key == cluster.key);
        Ok(DeadLetterTopic {
            is_shared: others.any(|it| it.2.as_ref() == Some(&topic)),
            is_routed_mirror: config
                .routed
                .iter()
                .any(|routed| routed.delivery.key == **key && routed.mirror().is_some()),
            source: Arc::clone(key),
            cluster: Arc::clone(cluster),
            topic,
            plan: plan.cloned(),
            state_dir: config.daemon.state_dir.clone(),
        })
    }

    /// Whether the letter names another source as its writer.
    fn is_foreign(&self, message: &MessageView<'_>) -> bool {
        let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
        let source = letter.source().or_else(|| header(message, "tidegate.source"));
        source.is_some_and(|it| *it != *self.source)
    }
}

fn header<'a>(message: &MessageView<'a>, key: &str) -> Option<&'a str> {
    let found = user_headers(message.user_headers).filter(|it| it.key == key.as_bytes()).last();
    str::from_utf8(found?.value).ok()
}

/// The fields that `list` and `show` share. A mirror writes other headers than a routed source.
fn summary(partition: u32, message: &MessageView<'_>) -> Value {
    let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
    let of_mirror = || {
        let [stream, topic, partition, offset] = ["stream", "topic", "partition", "offset"]
            .map(|key| header(message, &format!("tidegate.{key}")));
        Some(format!("offset {} of {}/{} partition {}", offset?, stream?, topic?, partition?))
    };
    json!({
        "partition": partition,
        "offset": message.offset,
        "id": format!("{:032x}", message.id),
        "time": UnixMicros(message.origin_timestamp).to_string(),
        "reason": letter.reason().or_else(|| header(message, "tidegate.reason")),
        "destination": letter.meant().map(|it| it.to_string()),
        "origin": letter.header("tidegate_row").map(str::to_owned).or_else(of_mirror),
        "bytes": message.payload.len(),
    })
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}

async fn list(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    all: bool,
    limit: usize,
) -> Result<DeadLetterOutput, CommandFailure> {
    let mut progress = Progress::read(target)?;
    let mut reader =
        LetterReader::open(cluster, &target.topic, &mut progress).await.map_err(peer)?;
    let (mut letters, mut count, nothing) = (Vec::new(), 0_u64, Progress::default());
    let skipped = if all { &nothing } else { &progress };
    while let Some(stored) = reader.next(cluster, skipped).await.map_err(peer)? {
        let message = stored.message();
        if target.is_foreign(&message) {
            continue;
        }
        count += 1;
        if letters.len() < limit {
            let mut letter = summary(stored.partition, &message);
            letter["replayed"] = progress.has(stored.partition, message.offset).into();
            letters.push(letter);
        }
    }
    let fields = ["partition", "offset", "time", "reason", "destination", "replayed", "origin"];
    let head = ["PARTITION", "OFFSET", "TIME", "REASON", "DESTINATION", "REPLAYED", "ORIGIN"];
    let rows: Vec<Vec<String>> =
        letters.iter().map(|it| fields.map(|key| cell(&it[key])).into()).collect();
    let mut text = if rows.is_empty() { String::new() } else { text::table(&head, &rows) };
    let (DeadLetterTopic { source, topic, .. }, shown) = (target, rows.len());
    let which = if all { "" } else { " to replay" };
    text += &format!("{source}: {count} dead letters{which} in {topic}, {shown} shown");
    let topic = topic.to_string();
    let json = json!({"source": &**source, "topic": topic, "count": count, "letters": letters});
    Ok(DeadLetterOutput { text, json, exit: Exit::Ok })
}

async fn show(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    partition: u32,
    offset: u64,
) -> Result<DeadLetterOutput, CommandFailure> {
    let topic = &target.topic;
    let missing = || {
        let place = format!("offset {offset} of {topic} partition {partition}");
        (Exit::Findings, format!("there is no letter at {place}; see `tidegate dead-letters list`"))
    };
    let info = cluster.topic(topic).await.map_err(peer)?;
    let info = info.filter(|it| partition < it.partitions_count).ok_or_else(missing)?;
    let log = cluster.partition(topic, partition, &info).await.map_err(peer)?;
    let records = read_from(&log, offset, 1).await.map_err(peer)?;
    let message = records.iter().flat_map(|it| it.messages()).find(|it| it.offset == offset);
    let message = message.ok_or_else(missing)?;
    let mut json = summary(partition, &message);
    let fields = ["id", "time", "reason", "destination", "origin", "bytes"];
    let mut lines = Vec::from(fields.map(|key| format!("{key}: {}", cell(&json[key]))));
    let mut headers = Map::new();
    for it in user_headers(message.user_headers) {
        let (key, value) = (String::from_utf8_lossy(it.key), String::from_utf8_lossy(it.value));
        lines.push(format!("header {}: {}", printable(&key), printable(&value)));
        headers.insert(key.into_owned(), value.into_owned().into());
    }
    json["headers"] = headers.into();
    let (key, payload) = match str::from_utf8(message.payload) {
        Ok(text) => ("payload", text.to_owned()),
        Err(_) => ("payload_base64", STANDARD.encode(message.payload)),
    };
    lines.push(format!("{key}: {}", crate::status::advice::escape_unprintable(&payload)));
    json[key] = payload.into();
    Ok(DeadLetterOutput { text: lines.join("\n"), json, exit: Exit::Ok })
}
