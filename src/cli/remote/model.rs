//! The types into which the commands parse the JSON replies of the admin interface. They have only
//! the fields that a command shows.
//!
//! Unknown fields, kinds and states of a newer daemon are accepted. Every string is a [`Text`], so
//! no name from a database or a broker can command the terminal.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use super::Error;
use crate::batch::escape_unprintable;
use crate::config::{LagUnit, nearest};
use crate::pg_wire::Lsn;
use crate::status::Status;
use crate::status::reason::{CUT_OVER, PAUSED};

/// One line of text, with its unprintable characters escaped.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "String")]
pub(super) struct Text(String);

impl From<String> for Text {
    fn from(text: String) -> Text {
        Text(escape_unprintable(&text))
    }
}

impl Deref for Text {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// `/status`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Report {
    pub daemon: Daemon,
    pub shards: Vec<Shard>,
    pub sources: Vec<Source>,
    #[serde(default)]
    pub clusters: Vec<ClusterTraffic>,
    pub group: Option<Group>,
}

/// The bytes that the daemon has exchanged with one cluster, and its nodes if it has several.
#[derive(Debug, Deserialize)]
pub(super) struct ClusterTraffic {
    pub key: Text,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes_per_second: f64,
    pub received_bytes_per_second: f64,
    /// Set for a cluster behind a gateway.
    pub compression: Option<Compression>,
    #[serde(default)]
    pub majority: Text,
    #[serde(default)]
    pub node_count: usize,
    #[serde(default)]
    pub nodes: Vec<Node>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    pub address: Text,
    pub state: Text,
    pub is_used: bool,
    pub is_leader: bool,
    pub answered_at: Option<Text>,
    pub detail: Text,
}

/// What a gateway has gained since the daemon started.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Compression {
    pub ratio: f64,
    pub saved_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Daemon {
    pub version: Text,
    pub started_at: Text,
    pub now: Text,
    /// Its strings are made safe where they are shown.
    pub last_reload: Option<crate::status::reload::ReloadReport>,
    #[serde(default)]
    pub hung_disk: Option<HungDisk>,
}

/// The state disk has blocked the daemon, so all figures are out of date.
#[derive(Debug, Deserialize)]
pub(super) struct HungDisk {
    pub state_dir: Text,
    pub seconds: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Shard {
    pub shard: u64,
    pub live: bool,
    pub cpu: Option<u64>,
    pub io_driver: Option<Text>,
    pub feeds: u64,
    pub captures: u64,
    pub loop_max_seconds: f64,
    pub seconds_since_turn: f64,
    pub buffered_bytes: u64,
    pub buffer_limit_bytes: u64,
    pub state_save_failures: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    pub status: Text,
    pub reason: Text,
    pub since: Text,
    pub detail: Text,
    /// The detail for people, or empty if it is the same.
    pub seen: Text,
    pub advice: Text,
    /// An older daemon sends neither this nor `remedies`.
    pub cause: Text,
    pub remedies: Vec<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Source {
    pub key: Text,
    pub kind: Text,
    pub from: Text,
    pub to: Text,
    /// Both are absent from the report of an older daemon.
    lag_unit: Option<serde_json::Value>,
    commands: Option<Vec<Text>>,
    pub lag_interval_seconds: Option<u64>,
    #[serde(flatten)]
    pub condition: Condition,
    pub subject: Text,
    /// Set if the members of a group share the source.
    pub units: Option<Units>,
    /// It has no `status` and no `since`.
    pub bottleneck: Option<Condition>,
    pub readiness: Readiness,
    /// Absent if the source does not sync offsets.
    pub consumer_offsets: Option<serde_json::Value>,
    pub totals: Totals,
    pub problems: Vec<Problem>,
    pub findings: Vec<Finding>,
    /// The unacknowledged losses, oldest first. An older daemon lists them only as outcomes.
    pub losses: Option<Vec<Outcome>>,
    pub dead_letters: DeadLetters,
    pub feeds: Vec<Feed>,
    pub capture: Option<Routed>,
    pub routed: Option<Routed>,
    /// The whole group's view, until [`Report::cover_group`] takes it.
    group: Option<serde_json::Value>,
    /// Set once the other fields cover the whole group.
    #[serde(skip)]
    pub whole: Option<Whole>,
}

/// What is left to know of a source whose fields cover the whole group.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Whole {
    /// The member that reports the source's condition.
    pub member: Text,
    pub feeds_omitted: usize,
    /// The condition at the member that was asked.
    #[serde(skip)]
    pub own: Condition,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Readiness {
    pub obstacles: Vec<Concern>,
    pub warnings: Vec<Concern>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Concern {
    pub kind: Text,
    pub detail: Text,
    pub groups: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Totals {
    pub lag_messages: Option<u64>,
    #[serde(flatten)]
    pub backlog: Backlog,
    /// The outer `None` means an older daemon, which lacks the field.
    #[serde(deserialize_with = "present")]
    pub lag_as_of: Option<Option<Text>>,
    pub pending_topics_since: Option<Text>,
    /// The outer `None` means an older daemon here too.
    #[serde(deserialize_with = "present")]
    pub failover_loss_seconds: Option<Option<f64>>,
    pub failover_loss_messages: Option<u64>,
    pub messages: u64,
    pub messages_per_second: f64,
    pub gaps: u64,
    /// The gaps of a mirror that its partitions still have a record of.
    pub gap_records: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Problem {
    #[serde(flatten)]
    pub condition: Condition,
    pub subject: Text,
    pub count: u64,
    /// Set if it is another member's.
    pub member: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Finding {
    #[serde(flatten)]
    pub condition: Condition,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct Topic {
    pub stream: Text,
    pub topic: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Feed {
    pub upstream: Topic,
    pub partition: u64,
    /// Set if it is another member's.
    pub member: Option<Text>,
    #[serde(flatten)]
    pub condition: Condition,
    pub position: u64,
    pub lag_messages: Option<u64>,
    #[serde(flatten)]
    pub backlog: Backlog,
    pub messages_per_second: f64,
    pub recent_gaps: Vec<OffsetRange>,
    pub recent_repeats: Vec<OffsetRange>,
}

/// The upstream offsets of a gap or a repeat.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OffsetRange {
    pub first: u64,
    pub last: u64,
    pub found_at: Text,
}

/// The lag of a mirror or of a feed in time and bytes. A capture has only the bytes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Backlog {
    pub lag_seconds: Option<f64>,
    pub lag_bytes: Option<u64>,
    pub catch_up_eta_seconds: Option<f64>,
    pub retention_headroom_seconds: Option<f64>,
}

/// A capture, or any other routed source.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Routed {
    #[serde(flatten)]
    pub condition: Condition,
    pub position: Text,
    pub upstream_end: Text,
    pub pending: Pending,
    pub outcomes: Vec<Outcome>,
    pub files: Option<Files>,
    pub snapshots: Snapshots,
    pub wal: Option<Wal>,
    pub routing: Routing,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Routing {
    /// The destinations that ack messages before they are on disk.
    pub not_durable: Vec<Topic>,
    pub rules: Vec<Rule>,
    pub counting_since: Text,
}

/// A routing rule, with the messages that it has matched.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rule {
    pub rule: u64,
    pub when: Text,
    pub action: Text,
    pub messages: u64,
    /// The messages that it could not read, by the cause.
    pub undecided: BTreeMap<Text, u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    #[serde(rename = "outcome")]
    pub name: Text,
    pub reason: Text,
    /// The partition of a mirror that has a loss.
    pub subject: Text,
    pub count: u64,
    pub last_at: Text,
    pub last_cause: Text,
    pub advice: Text,
    pub remedies: Vec<Text>,
}

/// The letters that are neither replayed nor discarded.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DeadLetters {
    pub topic: Text,
    pub waiting: u64,
    pub expired: u64,
    pub exact: bool,
    pub error: Option<Text>,
    pub remedies: Vec<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Wal {
    pub headroom_seconds: Option<f64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pending {
    pub oldest: Option<Text>,
    pub since: Option<Text>,
    pub held_by: Option<Topic>,
    pub restart_may_repeat: bool,
    pub batches: u64,
    pub bytes: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct Files {
    pub backlog_bytes: u64,
}

/// `/history/{key}`. It lists no source until the daemon has taken a sample of it.
#[derive(Debug, Deserialize)]
pub(super) struct History {
    pub sources: Vec<SourceHistory>,
}

/// The rate and lag of a source over time, the oldest point first. `None` is unknown.
#[derive(Debug, Deserialize)]
pub(super) struct SourceHistory {
    pub key: Text,
    pub step_seconds: u32,
    pub messages_per_second: Vec<Option<f64>>,
    pub lag: Vec<Option<u64>>,
}

/// A row of `/connectors/{key}/destinations`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Destination {
    #[serde(flatten)]
    pub topic: Topic,
    pub health: Text,
    pub state: Text,
    pub breaker: Text,
    pub messages: u64,
    pub waiting_bytes: u64,
    pub last_error: Text,
    pub last_error_at: Option<Text>,
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(from).map(Some)
}

impl Report {
    /// Whether the daemon has reached any cluster through a gateway.
    pub fn has_gateway(&self) -> bool {
        self.clusters.iter().any(|cluster| cluster.compression.is_some())
    }

    pub fn source(&self, key: &str) -> Result<&Source, Error> {
        self.sources.iter().find(|source| *source.key == *key).ok_or_else(|| {
            let keys: Vec<&str> = self.sources.iter().map(|source| &*source.key).collect();
            let fix = match nearest(key, &keys) {
                Some(nearest) => format!("did you mean {nearest:?}?"),
                None => format!("its sources are: {}", keys.join(", ")),
            };
            Error::usage(format!("the daemon has no source {key:?}; {fix}"))
        })
    }

    /// Replaces one member's figures with those of its group, where the daemon has them.
    pub fn cover_group(mut self) -> Report {
        for source in &mut self.sources {
            let Some(group) = source.group.take() else { continue };
            let (Ok(all), Ok(whole)) = (Source::deserialize(&group), Whole::deserialize(&group))
            else {
                continue;
            };
            let own = std::mem::replace(&mut source.condition, all.condition);
            source.subject = all.subject;
            source.totals = all.totals;
            source.capture = all.capture;
            source.routed = all.routed;
            source.readiness = all.readiness;
            source.problems = all.problems;
            source.findings.extend(all.findings);
            source.feeds.extend(all.feeds);
            source.bottleneck = all.bottleneck;
            source.whole = Some(Whole { own, ..whole });
        }
        self
    }

    /// Whether the figures are those of one member, and not of its whole group.
    pub fn is_partial(&self) -> bool {
        self.sources.iter().any(|source| source.units.is_some() && source.whole.is_none())
    }

    /// The named source, or else all.
    pub fn select(&self, key: Option<&str>) -> Result<&[Source], Error> {
        key.map_or(Ok(&self.sources), |key| self.source(key).map(std::slice::from_ref))
    }

    /// The shards whose figures are out of date, because their loop does not advance.
    pub fn stuck_shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(|shard| !shard.live)
    }

    /// Whether the figures are current, because no shard is stuck and the state disk answers.
    pub fn is_live(&self) -> bool {
        self.stuck_shards().next().is_none() && self.daemon.hung_disk.is_none()
    }

    /// The time since a timestamp of this report, by the daemon's clock.
    pub fn age(&self, timestamp: &str) -> Option<Duration> {
        let [now, then] = [&*self.daemon.now, timestamp].map(humantime::parse_rfc3339);
        now.ok()?.duration_since(then.ok()?).ok()
    }
}

impl Source {
    /// `None` if the source measures no lag, or in a unit that this release does not know.
    pub fn lag_unit(&self) -> Option<LagUnit> {
        if self.commands.is_some() {
            return LagUnit::deserialize(self.lag_unit.as_ref()?).ok();
        }
        Some(match &*self.kind {
            "iggy" | "iggy_routed" => LagUnit::Messages,
            "postgres_cdc" => LagUnit::WalBytes,
            "postgres_poll" | "elasticsearch" | "influxdb" => LagUnit::Rows,
            "file" => LagUnit::FileBytes,
            "http" | "random" => LagUnit::UnackedBytes,
            _ => return None,
        })
    }

    pub fn can_abandon(&self) -> bool {
        match (&self.commands, &*self.kind) {
            (Some(commands), _) => commands.iter().any(|it| &**it == "abandon-batch"),
            // Only a plug-in of mode `Cdc` shows its position as an LSN.
            (None, "plugin") => self.routed().is_some_and(|it| it.position.parse::<Lsn>().is_ok()),
            (None, kind) => kind == "postgres_cdc",
        }
    }

    /// Whether it runs, and no member has a fault with it.
    pub fn is_healthy(&self) -> bool {
        let is_fault = |it: &Condition| it.is(Status::Degraded) || it.is(Status::Error);
        self.condition.is(Status::Running)
            && self.whole.as_ref().is_none_or(|whole| whole.own.is(Status::Running))
            && !self.findings.iter().any(|it| is_fault(&it.condition))
    }

    pub fn routed(&self) -> Option<&Routed> {
        self.capture.as_ref().or(self.routed.as_ref())
    }

    /// Whether an operator has paused it. A worse condition may hide that in `condition`.
    pub fn is_paused(&self) -> bool {
        let feeds = self.feeds.iter().map(|feed| &feed.condition);
        let findings = self.findings.iter().map(|finding| &finding.condition);
        let mut all = feeds.chain(findings).chain(self.routed().map(|it| &it.condition));
        let is_pause = |it: &Condition| [PAUSED.code, CUT_OVER.code].contains(&&*it.reason);
        is_pause(&self.condition) || all.any(is_pause)
    }
}

impl Condition {
    pub fn is(&self, status: Status) -> bool {
        *self.status == *status.as_str()
    }
}

/// The status, and its reason if it has one.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason.is_empty() {
            true => write!(f, "{}", self.status),
            false => write!(f, "{} ({})", self.status, self.reason),
        }
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::batch::shown_topic(&self.stream, &self.topic))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Group {
    pub name: Text,
    pub member: Text,
    pub has_lease: bool,
    pub problem: Option<Text>,
    pub members: Vec<Member>,
    pub unowned: Vec<Owned>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub id: Text,
    pub name: Text,
    pub home: Text,
    pub admin: Option<Text>,
    pub version: Text,
    pub is_self: bool,
    pub is_leaving: bool,
    pub disagrees: Vec<Text>,
    pub units: u64,
    pub owns: Vec<Owned>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Owned {
    pub source: Text,
    pub topic: Option<Text>,
    pub partitions: Vec<u32>,
}

/// The units of a shared source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Units {
    pub total: u64,
    pub owned: u64,
    pub unowned: u64,
}

/// `capture.snapshots` in `/status`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Snapshots {
    pub reading: u64,
    pub blocked: u64,
    pub queued: u64,
    pub done: u64,
    #[serde(flatten)]
    pub progress: Progress,
    /// The unfinished come first. The daemon may leave some out.
    pub tables: Vec<TableSnapshot>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TableSnapshot {
    pub table: Text,
    #[serde(rename = "where")]
    pub condition: Option<Text>,
    pub stage: Text,
    #[serde(flatten)]
    pub progress: Progress,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    pub rows_done: u64,
    pub rows_estimate: Option<u64>,
    pub rows_per_second: Option<f64>,
    pub eta_seconds: Option<f64>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::fixture::{mirror, report};
    use super::*;
    use crate::batch::is_unprintable;

    #[test]
    fn a_name_stays_text_on_one_line() {
        let text = Text::from("注文\u{1b}[2J\n\u{9b}\u{202e}x".to_owned());
        assert_eq!(&*text, r"注文\u{1b}[2J\n\u{9b}\u{202e}x");
    }

    #[test]
    fn an_unknown_source_is_answered_with_the_nearest_name() {
        let report = report([mirror(&[Some(0)], Some(0))]);
        let error = |key| report.source(key).expect_err("unknown").to_string();
        assert!(error("ordres").ends_with("did you mean \"orders\"?"));
        assert!(error("zzzzzzzz").ends_with("its sources are: orders"));
    }

    proptest! {
        #[test]
        fn no_text_keeps_an_unprintable_character(text in any::<Vec<char>>()) {
            prop_assert!(!Text::from(String::from_iter(text)).contains(is_unprintable));
        }
    }
}
