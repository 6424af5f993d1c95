//! `tidegate dead-letters`: lists, shows, replays and discards the messages in a source's
//! dead-letter topic. `tidegate reroute` is the replay of an ordinary topic.
//!
//! The commands talk only to the destination cluster, so they work with or without a daemon.
#![allow(clippy::disallowed_methods, reason = "an operator's commands, no shard runs")]

mod copies;
mod destination;
mod discard;
mod filter;
mod order;
mod reader;
mod replay;
mod reroute;
mod resend;
mod sender;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Map, Value, json};

pub(crate) use self::filter::{LetterFilter, parse_offsets, parse_reason};
pub(crate) use self::reader::Period;
use self::reader::{LetterReader, StoredLetter};
use super::clusters::with_cluster;
use super::exit::{CommandFailure, Exit};
use super::message_output::{MessageContent, header_json, readable_lines};
use super::operator::Operator;
use super::{catalog, route_mapping, statedir, text};
use crate::batch::{TopicName, shown_topic};
use crate::config::{ClusterPlan, Config, DeliveryPlan, OnBadRecord};
use crate::control::dead_letters::letter_writers;
use crate::control::dead_letters::progress::{Progress, ProgressFile};
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin};
use crate::iggy_wire::MessageView;
use crate::iggy_wire::build::user_headers;
use crate::iggy_wire::header_value::HeaderValue;
use crate::status::advice::{AdviceNames, Advisor, shell_word};
use crate::status::dead_letters::FORGET_EXPIRED;
use crate::status::outcomes::excerpt;
use crate::time::UnixMicros;

/// What to do with which dead letters.
pub(crate) struct DeadLetterRequest<'a> {
    /// May be `None` if only one source has a dead-letter topic.
    pub source: Option<&'a str>,
    /// `STREAM/TOPIC`, in place of the source's configured dead-letter topic. A reroute needs it.
    pub topic: Option<&'a str>,
    pub filter: LetterFilter,
    pub action: DeadLetterAction<'a>,
}

/// The fields are the flags of the subcommands of `tidegate dead-letters`, and of `reroute`.
#[derive(Clone, Copy)]
pub(crate) enum DeadLetterAction<'a> {
    List { all: bool, limit: usize },
    Show { partition: u32, offset: u64 },
    Replay { to: Option<&'a str>, dry_run: bool },
    Discard { operator: &'a dyn Operator },
    Reroute { period: Period, dry_run: bool },
}

/// A source, its dead-letter topic, and the letters there that the command is about.
struct DeadLetterTopic {
    source: Arc<str>,
    cluster: Arc<ClusterPlan>,
    topic: TopicName,
    /// `None` for an exactly-once mirror.
    plan: Option<Arc<DeliveryPlan>>,
    is_routed_mirror: bool,
    /// Other sources write to the same topic.
    is_shared: bool,
    /// `--topic` has named it.
    is_named: bool,
    filter: LetterFilter,
    state_dir: PathBuf,
    file: ProgressFile,
    advisor: Advisor,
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
        let to = match self.action {
            DeadLetterAction::Replay { to: Some(to), .. } => {
                Some(destination::check(config, &target, to).map_err(|why| (Exit::Usage, why))?)
            }
            DeadLetterAction::Reroute { .. } => {
                destination::check_origin(config, &target).map_err(|why| (Exit::Usage, why))?;
                None
            }
            _ => None,
        };
        let routed = config.routed.iter_mut().find(|it| it.delivery.key == target.source);
        let routes = matches!(
            self.action,
            DeadLetterAction::Replay { .. } | DeadLetterAction::Reroute { .. }
        );
        if let Some(routed) = routed.filter(|_| routes) {
            route_mapping::fetch(routed).map_err(|finding| (Exit::Peer, finding.text()))?;
            target.plan = Some(routed.delivery.clone());
        }
        let scope = catalog::scope_of_topic(&target.topic.to_string());
        let done = with_cluster(config, &target.cluster, scope, async |cluster| {
            self.ask(cluster, &target, to.as_ref()).await
        });
        done.map_err(peer)?
    }

    /// A configured topic may not exist yet, but one that `--topic` names must.
    async fn ask(
        &self,
        cluster: &AdminClient,
        target: &DeadLetterTopic,
        to: Option<&TopicName>,
    ) -> Result<DeadLetterOutput, CommandFailure> {
        let topic = &target.topic;
        if target.is_named {
            catalog::find_topic(cluster, &topic.to_string()).await?;
        }
        match self.action {
            DeadLetterAction::List { all, limit } => list(cluster, target, all, limit).await,
            DeadLetterAction::Show { partition, offset } => {
                show(cluster, target, partition, offset).await
            }
            DeadLetterAction::Replay { dry_run, .. } => {
                replay::run(cluster, target, to, dry_run).await
            }
            DeadLetterAction::Discard { operator } => discard::run(cluster, target, operator).await,
            DeadLetterAction::Reroute { period, dry_run } => {
                reroute::run(cluster, target, period, dry_run).await
            }
        }
    }
}

fn peer(error: AdminError) -> CommandFailure {
    (Exit::Peer, error.to_string())
}

fn state(why: String) -> CommandFailure {
    (Exit::State, why)
}

impl DeadLetterTopic {
    fn find(config: &Config, args: &DeadLetterRequest<'_>) -> Result<DeadLetterTopic, String> {
        let mirrors = config.mirrors.iter().map(|it| match &it.on_bad_record {
            OnBadRecord::DeadLetter(topic) => (&it.key, &it.to, Some(topic.clone()), None),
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
            let known = known.join(", ");
            return Err(match args.source {
                Some(name) => format!("there is no source {name:?}; expected one of {known}"),
                None => format!("name one of the sources with --source: {known}"),
            });
        };
        let topic = match args.topic.map(|it| it.split_once('/')) {
            Some(Some((stream, topic))) => TopicName::new(stream, topic),
            Some(None) => return Err("--topic has no '/'; write STREAM/TOPIC".to_owned()),
            None => topic.clone().ok_or_else(|| {
                format!("source {key:?} has no dead_letter; name its former topic with --topic")
            })?,
        };
        Ok(DeadLetterTopic {
            is_shared: letter_writers(config, cluster, &topic).iter().any(|it| it != key),
            is_named: args.topic.is_some(),
            filter: args.filter.clone(),
            is_routed_mirror: config
                .routed
                .iter()
                .any(|routed| routed.delivery.key == **key && routed.mirror().is_some()),
            source: Arc::clone(key),
            cluster: Arc::clone(cluster),
            topic,
            plan: plan.cloned(),
            state_dir: config.daemon.state_dir.clone(),
            file: ProgressFile::new(&config.daemon.state_dir, key),
            advisor: Advisor::new(config),
        })
    }

    /// Whether the filter takes the letter, and it names no other source as its writer.
    fn takes(&self, stored: &StoredLetter) -> bool {
        let message = stored.message();
        let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
        let source = letter.source().or_else(|| header(&message, "tidegate.source"));
        source.is_none_or(|it| *it == *self.source) && self.filter.takes(stored)
    }

    /// Keeps other commands that settle letters of the source out, until the result is closed.
    fn lock(&self) -> Result<File, CommandFailure> {
        statedir::check_directory(&self.state_dir).map_err(|why| state(why.to_string()))?;
        self.file.lock().map_err(state)
    }

    /// Completes advice whose command is about this topic, and gives it these further `flags`.
    fn advise(&self, template: &str, flags: &str) -> String {
        let topic =
            self.is_named.then(|| format!(" --topic {}", shell_word(&self.topic.to_string())));
        let arguments = format!("<source>{}{flags}", topic.unwrap_or_default());
        self.advisor.fill(template.replace("<source>", &arguments), &AdviceNames::of(&self.source))
    }

    /// A further line for the result, if retention has removed letters that were not settled.
    fn expiry_note(&self, expired: u64) -> String {
        if expired == 0 {
            return String::new();
        }
        // Nothing tells whose letters they were.
        let bound = if self.is_shared { "up to " } else { "" };
        format!(
            "\n{}: {bound}{expired} dead letters expired in {} before they were replayed or \
             discarded; {}",
            self.source,
            self.topic,
            self.advise(FORGET_EXPIRED, "")
        )
    }
}

fn stored_reason<'a>(message: &MessageView<'a>) -> Option<&'a str> {
    let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
    letter.reason().or_else(|| header(message, "tidegate.reason"))
}

fn meant_destination(message: &MessageView<'_>) -> Option<String> {
    Some(DeadLetterMessage::parse(message.payload, message.user_headers).meant()?.to_string())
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
    let reason = stored_reason(message);
    json!({
        "partition": partition,
        "offset": message.offset,
        "id": format!("{:032x}", message.id),
        "time": UnixMicros(message.origin_timestamp).to_string(),
        "reason": reason,
        "explanation": reason.and_then(explain_reason),
        "destination": meant_destination(message),
        "origin": letter.header("tidegate_row").map(str::to_owned).or_else(of_mirror),
        "bytes": message.payload.len(),
    })
}

/// The reasons for which a message becomes a dead letter, each with its meaning.
const LETTER_REASONS: &[(&str, &str)] = &[
    ("unknown", "not on the allowlist"),
    ("denylist", "on the denylist, or a mirror's copy"),
    ("cap", "max_destinations was reached"),
    ("invalid_name", "not a valid stream or topic name"),
    ("numeric_name", "Iggy's clients take the name for a numeric id"),
    ("circuit_open", "the destination kept failing"),
    ("partition_id_out_of_range", "the topic has no such partition"),
    ("too_large", "above the size limit"),
    ("no_destination", "no rule routes it"),
    ("set_aside", "a rule with dead_letter = true matches it"),
    ("unreadable", "a rule or a transform could not read it"),
    ("invalid_payload", "payload_column does not have the configured format"),
    ("without_payload", "payload_column is NULL or empty"),
    ("corrupt", "its stored bytes are damaged"),
    ("refused", "the destination refused it"),
    ("unanswered", "the destination never answered its send"),
];

/// Further reasons for which a replay or a reroute does not send a message. No letter has them.
const SKIP_REASONS: &[(&str, &str)] = &[
    ("value_not_recorded", "routing reads a value that was not stored"),
    ("dropped_by_rule", "a rule now drops such messages"),
    ("tied_to_topic", "a TRUNCATE, or the DELETE of a row that left this topic"),
];

/// Says in words what a reason code means.
fn explain_reason(code: &str) -> Option<&'static str> {
    let mut all = LETTER_REASONS.iter().chain(SKIP_REASONS);
    all.find(|(known, _)| *known == code).map(|(_, words)| *words)
}

/// A reason code with its explanation, such as `unknown (not on the allowlist)`.
fn reason_text(code: &str) -> String {
    explain_reason(code).map_or_else(|| excerpt(code), |words| format!("{code} ({words})"))
}

/// A table of counts by destination or by reason, or nothing if there are none.
fn count_table(head: [&str; 2], counts: &BTreeMap<String, u64>) -> String {
    // A destination's name has a slash, so it is never taken for a reason code.
    let row = |(name, count): (&String, &u64)| vec![count.to_string(), reason_text(name)];
    let rows: Vec<Vec<String>> = counts.iter().map(row).collect();
    if rows.is_empty() { String::new() } else { text::table(&head, &rows) + "\n" }
}

/// One field of a [`summary`], for people.
fn field_text(summary: &Value, key: &str) -> String {
    match &summary[key] {
        Value::String(code) if key == "reason" => reason_text(code),
        Value::String(name) if key == "destination" => {
            let (stream, topic) = name.split_once('/').unwrap_or_default();
            excerpt(&shown_topic(stream, topic))
        }
        _ if key == "replayed" && summary["discarded"] == true => "discarded".to_owned(),
        value => cell(value),
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => excerpt(text),
        other => other.to_string(),
    }
}

async fn list(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    all: bool,
    limit: usize,
) -> Result<DeadLetterOutput, CommandFailure> {
    let mut progress = target.file.read().map_err(state)?;
    let mut reader =
        LetterReader::open(cluster, &target.topic, &mut progress).await.map_err(peer)?;
    let mut letters = Vec::new();
    let mut count = 0_u64;
    let nothing = Progress::default();
    let skipped = if all { &nothing } else { &progress };
    while let Some(stored) = reader.next(skipped).await.map_err(peer)? {
        if !target.takes(&stored) {
            continue;
        }
        count += 1;
        if letters.len() < limit {
            let message = stored.message();
            let mut letter = summary(stored.partition, &message);
            let is_settled = progress.settled(stored.partition).contains(message.offset);
            let is_discarded = progress.is_discarded(stored.partition, message.offset);
            letter["replayed"] = (is_settled && !is_discarded).into();
            letter["discarded"] = is_discarded.into();
            letters.push(letter);
        }
    }
    let fields = ["partition", "offset", "time", "reason", "destination", "replayed", "origin"];
    let head = ["PARTITION", "OFFSET", "TIME", "REASON", "DESTINATION", "REPLAYED", "ORIGIN"];
    let rows: Vec<Vec<String>> =
        letters.iter().map(|letter| fields.map(|key| field_text(letter, key)).into()).collect();
    let mut text = if rows.is_empty() { String::new() } else { text::table(&head, &rows) };
    let DeadLetterTopic { source, topic, .. } = target;
    let shown = rows.len();
    let which = if all { "" } else { " to replay" };
    text += &format!("{source}: {count} dead letters{which} in {topic}, {shown} shown");
    let expired = reader.count_expired(&progress, &target.filter);
    text += &target.expiry_note(expired);
    let json = json!({
        "source": &**source, "topic": topic.to_string(),
        "count": count, "expired": expired, "letters": letters,
    });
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
    let records = log.read_from(offset, 1).await.map_err(peer)?;
    let message = records.iter().flat_map(|it| it.messages()).find(|it| it.offset == offset);
    let message = message.ok_or_else(missing)?;
    let mut json = summary(partition, &message);
    let fields = ["id", "time", "reason", "destination", "origin", "bytes"];
    let mut lines = Vec::from(fields.map(|key| format!("{key}: {}", field_text(&json, key))));
    lines.extend(readable_lines(&message));
    let by_key = user_headers(message.user_headers).map(|header| {
        let key = HeaderValue::decode(header.key_kind, header.key).to_string();
        (key, header_json(HeaderValue::decode(header.value_kind, header.value)))
    });
    json["headers"] = by_key.collect::<Map<_, _>>().into();
    if let Value::Object(content) = json!(MessageContent::of(&message)) {
        for (key, value) in content {
            json[if key == "headers" { "typed_headers" } else { &key }] = value;
        }
    }
    Ok(DeadLetterOutput { text: lines.join("\n"), json, exit: Exit::Ok })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::delivery::Reason;

    #[test]
    fn every_refusal_is_explained() {
        for reason in Reason::ALL {
            assert!(parse_reason(reason.as_str()).is_ok(), "{reason:?}");
        }
        assert_eq!(reason_text("unknown"), "unknown (not on the allowlist)");
    }
}
