//! Saves the end offsets that the daemon last saw on a mirror's upstream, and the topics that it
//! left out. If that cluster is lost, a cutover can then report what was not copied, even after a
//! restart of the daemon.
//!
//! ```text
//! <state_dir>/<source>.seen    a `LastSeen` as JSON
//! ```
//! No position depends on the file, so it is not synced, and one that cannot be read is ignored.
#![allow(clippy::disallowed_methods, reason = "runs on a thread of its own, or in a command")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::left_out::{self, LeftOut};
use crate::admin::member_report::group_view;
use crate::admin::overview::{Overview, SourceOverview};
use crate::batch::{SourceKey, TopicName};
use crate::config::MirrorPlan;
use crate::state_dir;
use crate::statefile::FeedState;
use crate::statefile::names::SEEN;
use crate::status::Status;
use crate::status::report::SourceFinding;
use crate::time::{Now, Timestamp, UnixMicros};

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::last_seen";

/// The least time between two writes.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LastSeen {
    /// The key of the upstream cluster.
    from: String,
    /// `ends` count everything that upstream held at this time.
    seen_at_us: Option<u64>,
    offsets_synced_at_us: Option<u64>,
    /// By stream, topic and partition.
    ends: BTreeMap<String, BTreeMap<String, BTreeMap<u32, u64>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<LeftOut>,
    /// Whether the source was copying at the previous update.
    #[serde(skip)]
    was_copying: bool,
}

impl LastSeen {
    /// Empty unless the file is about the cluster `from`.
    fn read(dir: &Path, source: &str, from: &str) -> LastSeen {
        let image =
            state_dir::read_at_most(&SEEN.path(dir, source), state_dir::MAX_JSON_FILE_BYTES);
        let seen = image.ok().and_then(|it| serde_json::from_slice::<LastSeen>(&it).ok());
        let empty = || LastSeen { from: from.to_owned(), ..LastSeen::default() };
        seen.filter(|it| it.from == from).unwrap_or_else(empty)
    }

    fn write(&self, file: &Path) -> io::Result<()> {
        state_dir::replace_unsynced(file, &serde_json::to_vec(self)?)
    }

    /// What the daemon has not seen in this run stays as it was. A member keeps what its whole
    /// `group` reports, because other members may be lost together with upstream.
    fn update(&mut self, source: &SourceOverview, group: Option<&Value>) {
        let time = |text: &Value| u64::try_from(Timestamp::parse(text.as_str()?)?.0 / 1_000).ok();
        let (seen_at, synced_at) = match group {
            Some(it) => {
                (time(&it["totals"]["lag_as_of"]), time(&it["consumer_offsets"]["last_round"]))
            }
            None => (source.lag_as_of, source.offsets.and_then(|it| it.completed_at)),
        };
        if seen_at.is_some() {
            self.seen_at_us = seen_at;
            self.ends.clear();
        }
        self.offsets_synced_at_us = synced_at.or(self.offsets_synced_at_us);
        let others = group.and_then(|it| it["feeds"].as_array()).into_iter().flatten();
        let others = others.filter_map(|feed| {
            let name = &feed["upstream"];
            let partition = feed["partition"].as_u64()?.try_into().ok()?;
            Some((
                name["stream"].as_str()?,
                name["topic"].as_str()?,
                partition,
                feed["upstream_end"].as_u64()?,
            ))
        });
        let own = source.feeds.iter().map(|it| &it.report).filter(|it| it.knows_end);
        let own = own
            .map(|it| (&*it.upstream.stream, &*it.upstream.topic, it.partition, it.upstream_end));
        for (stream, topic, partition, end) in others.chain(own) {
            let topics = self.ends.entry(stream.to_owned()).or_default();
            topics.entry(topic.to_owned()).or_default().insert(partition, end);
        }
    }

    /// Updates the list of topics that the mirror does not copy. A source that is starting, paused
    /// or cut off from upstream reports only some of them, so earlier entries are kept unless it
    /// has been copying since the previous update.
    fn update_left_out(&mut self, source: &SourceOverview) {
        let feeds = || source.feeds.iter().map(|feed| &feed.report);
        let is_copying = source.condition.status == Status::Running
            || feeds().any(|feed| feed.condition.status == Status::Running);
        let was_copying = std::mem::replace(&mut self.was_copying, is_copying);
        let copied: BTreeSet<_> = feeds().map(|feed| &feed.upstream).collect();
        let has_feeds = |topic: &TopicName| copied.contains(topic);
        // A stop is saved with the positions, and other members of a group have feeds too.
        let findings = source.findings.iter().filter(|finding| {
            finding.condition.status != Status::Error
                && (source.share.is_none() || finding.condition.status == Status::Degraded)
        });
        let shown = findings.map(|SourceFinding { topic, condition, .. }| {
            LeftOut::new(topic.as_ref(), condition.reason, &condition.detail)
        });
        let earlier = std::mem::replace(&mut self.left_out, shown.collect());
        self.left_out.retain(|entry| entry.applies(has_feeds));
        if !(was_copying && is_copying) {
            let earlier = earlier.into_iter().filter(|entry| entry.applies(has_feeds));
            left_out::merge(&mut self.left_out, earlier);
        }
    }

    /// What the daemon has last known not to be copied.
    pub fn left_out(dir: &Path, plan: &MirrorPlan) -> Vec<LeftOut> {
        LastSeen::read(dir, &plan.key, &plan.from.key).left_out
    }

    /// Adds what a source's object in `/status` lacks. The object is null without a daemon.
    pub fn complete(status: &mut Value, dir: &Path, plan: &MirrorPlan, entries: &[&FeedState]) {
        LastSeen::read(dir, &plan.key, &plan.from.key).add_to(status, entries);
    }

    fn add_to(&self, status: &mut Value, entries: &[&FeedState]) {
        let text = |at| Value::from(UnixMicros(at).to_string());
        let lacks_round = status["consumer_offsets"]["last_round"].is_null();
        if let Some(at) = self.offsets_synced_at_us.filter(|_| lacks_round) {
            status["consumer_offsets"]["last_round"] = text(at);
        }
        if self.ends.is_empty() || !status["totals"]["lag_as_of"].is_null() {
            return;
        }
        // The position and the end of each partition.
        let mut known: BTreeMap<(&str, &str, u64), [Option<u64>; 2]> = BTreeMap::new();
        for (stream, topics) in &self.ends {
            for (topic, ends) in topics {
                let place = |partition: &u32| (&**stream, &**topic, u64::from(*partition));
                known.extend(ends.iter().map(|(id, end)| (place(id), [None, Some(*end)])));
            }
        }
        for FeedState { upstream, partition, position, .. } in entries {
            let place = (&*upstream.stream, &*upstream.topic, u64::from(*partition));
            known.entry(place).or_default()[0] = Some(*position);
        }
        for feed in status["feeds"].as_array().into_iter().flatten() {
            let name = |part: &str| feed["upstream"][part].as_str().unwrap_or_default();
            let place = (name("stream"), name("topic"), feed["partition"].as_u64().unwrap_or(0));
            let [position, end] = known.entry(place).or_default();
            // A feed shows position 0 until it has resumed.
            *position = feed["position"].as_u64().max(*position);
            *end = feed["upstream_end"].as_u64().or(*end);
        }
        let written = known.into_iter().filter(|(_, [_, end])| *end != Some(0));
        let feeds = written.map(|((stream, topic, partition), [position, end])| {
            let upstream = json!({"stream": stream, "topic": topic});
            json!({"upstream": upstream, "partition": partition, "position": position,
                   "upstream_end": end})
        });
        let feeds: Value = feeds.collect();
        status["feeds"] = feeds;
        status["totals"]["lag_as_of"] = self.seen_at_us.map(text).into();
    }
}

/// Keeps the files of a daemon's mirrors up to date, without blocking its control thread.
pub(crate) struct Recorder {
    dir: PathBuf,
    /// What each mirror has seen, and what its file has.
    mirrors: BTreeMap<SourceKey, (LastSeen, LastSeen)>,
    due: Instant,
    writer: Option<JoinHandle<()>>,
}

impl Recorder {
    pub fn new(dir: &Path) -> Recorder {
        Recorder {
            dir: dir.to_owned(),
            mirrors: BTreeMap::new(),
            due: Instant::now(),
            writer: None,
        }
    }

    pub fn update(&mut self, view: &Overview, now: Now, is_draining: bool) {
        let is_busy = self.writer.as_ref().is_some_and(|it| !it.is_finished());
        if !is_draining && (is_busy || Instant::now() < self.due) {
            return;
        }
        self.due = Instant::now() + INTERVAL;
        let mut files = Vec::new();
        for source in view.sources.iter().filter(|it| it.info.is_mirror()) {
            let key = &source.info.key;
            let from = &*source.info.from;
            if self.mirrors.get(key).is_none_or(|(seen, _)| seen.from != from) {
                let saved = LastSeen::read(&self.dir, key, from);
                self.mirrors.insert(key.clone(), (saved.clone(), saved));
            }
            let Some((seen, saved)) = self.mirrors.get_mut(key) else { continue };
            if source.share.is_some() || !source.feeds.is_empty() {
                seen.update(source, group_view(view, source, now).as_ref());
            }
            if !is_draining {
                seen.update_left_out(source);
                saved.was_copying = seen.was_copying;
            }
            // The times alone are not worth a write while the mirror runs and nothing arrives.
            let is_running = source.condition.status == Status::Running;
            let has_news = seen.ends != saved.ends || seen.left_out != saved.left_out;
            if !is_draining && (has_news || (!is_running && seen != saved)) {
                *saved = seen.clone();
                files.push((SEEN.path(&self.dir, key), seen.clone()));
            }
        }
        if !files.is_empty() {
            let thread = std::thread::Builder::new().name("tidegate-seen".into());
            self.writer = thread.spawn(move || write_all(files)).ok();
        }
    }

    /// Writes what is left, when the daemon has stopped.
    pub fn finish(&mut self) {
        _ = self.writer.take().map(JoinHandle::join);
        let changed = self.mirrors.iter().filter(|(_, (seen, saved))| seen != saved);
        write_all(changed.map(|(key, it)| (SEEN.path(&self.dir, key), it.0.clone())).collect());
    }
}

/// The saves of the positions report a directory that cannot be written.
fn write_all(files: Vec<(PathBuf, LastSeen)>) {
    for (file, seen) in files {
        if let Err(error) = seen.write(&file) {
            tracing::debug!(
                target: LOG_TARGET,
                file = %file.display(), %error,
                "the last seen upstream end offsets were not saved"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_file_completes_the_status_of_its_own_direction() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/state");
        let seen = LastSeen::read(&dir, "v1", "east");
        assert_eq!(
            serde_json::to_vec(&seen).unwrap(),
            std::fs::read(SEEN.path(&dir, "v1")).unwrap()
        );
        assert!(LastSeen::read(&dir, "v1", "west").ends.is_empty());

        let name = TopicName::new("s", "t");
        let entry =
            |id| FeedState { position: 7, ..FeedState::fresh(name.clone(), name.clone(), id) };
        let mut status = Value::Null;
        seen.add_to(&mut status, &[&entry(0), &entry(3)]);
        let feeds = status["feeds"].as_array().unwrap().iter();
        let feeds = feeds.map(|it| json!([it["partition"], it["position"], it["upstream_end"]]));
        assert_eq!(feeds.collect::<Value>(), json!([[0, 7, 30], [2, null, 5], [3, 7, null]]));
        assert!(status["totals"]["lag_as_of"].as_str().unwrap().starts_with("2023-11-14T22:13:20"));
        assert!(status["consumer_offsets"]["last_round"].is_string());
    }

    #[test]
    fn the_golden_file_keeps_what_was_left_out() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/state");
        let seen = LastSeen::read(&dir, "v2", "east");
        assert_eq!(
            serde_json::to_vec(&seen).unwrap(),
            std::fs::read(SEEN.path(&dir, "v2")).unwrap()
        );
        let lines: Vec<_> = seen.left_out.iter().map(LeftOut::text).collect();
        assert_eq!(lines, ["too_many_topics: a", "s/u: topic_refused: b"]);
    }
}
