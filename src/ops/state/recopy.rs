//! `tidegate state reset --append` and `--refill`: copies one topic or partition again from
//! upstream's first message.
//!
//! They do once what the policies `"restart"`, `"append"` and `"refill"` do for every topic and for
//! good, which is why advice names the commands. A mirror forgets the positions and saves a
//! [`Recopy`] for each. That order is written first, and has no effect while the position exists,
//! so an interrupted command can be repeated. A routed mirror only moves its cursors back.

use std::collections::{BTreeMap, BTreeSet};

use super::forget::{self, EntrySelection, RemovedEntry};
use super::local_source::{IfRunning, LocalSource};
use super::lost_copies::LostCopySearch;
use super::records::{keep_copy, remember};
use super::reset::{ResetRequest, delete, end_import};
use super::saved::SavedState;
use super::shared_source::EtcdSource;
use super::store::StateStore;
use super::{check_source, control, forgotten, load};
use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, ROUTED_MIRROR, RoutedMirrorPlan};
use crate::coordination::store::Write;
use crate::coordination::{Key, Record, Unit, record};
use crate::ingest::iggy_routed;
use crate::ops::exit::{CommandError, Exit};
use crate::ops::statedir;
use crate::os::clock::wall;
use crate::state_dir;
use crate::statefile::control::{ControlState, FactKind, Recopy, TopicPair};
use crate::statefile::inspect::newest_feeds;
use crate::statefile::names::file_name;
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::statefile::{FeedState, StateFile, StateFiles};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecopyMode {
    /// The copy follows whatever the destination holds.
    Append,
    /// The copy replaces one that the destination has lost.
    Refill,
}

pub(crate) struct RecopyRequest<'a> {
    pub reset: &'a ResetRequest<'a>,
    pub selection: EntrySelection<'a>,
    pub mode: RecopyMode,
}

/// The partitions of a mirrored topic that are copied again.
struct TopicRecopy {
    topic: TopicPair,
    orders: BTreeMap<u32, Recopy>,
    /// The positions that those partitions have.
    entries: Vec<FeedState>,
}

impl RecopyRequest<'_> {
    /// Returns the positions that a mirror has forgotten, or `None` if no copy needs a refill.
    pub fn run(&self) -> Result<Option<Vec<RemovedEntry>>, CommandError> {
        let config = load(self.reset.config)?;
        let key = self.reset.source.as_str();
        check_source(&config, &SavedState::default(), key)?;
        if let Some(mirror) = config.mirrors.iter().find(|it| *it.key == *key) {
            return self.run_for_mirror(&config, mirror);
        }
        let routed = config.routed.iter().find(|it| *it.delivery.key == *key);
        match (routed.and_then(|it| it.mirror()), self.mode) {
            (None, _) => Err(self.refusal("is not a mirror, so it has no upstream topics")),
            (Some(_), RecopyMode::Refill) => {
                Err(self.refusal("is a routed mirror, which takes --append instead of --refill"))
            }
            (Some(mirror), RecopyMode::Append) => {
                self.run_for_routed_mirror(&config, mirror).map(|()| Some(Vec::new()))
            }
        }
    }

    fn run_for_mirror(
        &self,
        config: &Config,
        mirror: &MirrorPlan,
    ) -> Result<Option<Vec<RemovedEntry>>, CommandError> {
        let topic = self.mirrored_topic(mirror).ok_or_else(|| self.unknown_topic())?;
        let (mut store, files) = self.lock(config)?;
        let rewrite = forget::plan(&files, self.selection, 0).map_err(|why| (Exit::State, why))?;
        let mut state = control::current(&files, &mirror.key);
        let entries = newest_feeds(files.usable());
        let mut recopy = TopicRecopy::new(topic, self.selection.partition, entries, &state);
        let is_refill = self.mode == RecopyMode::Refill;
        let is_ordered = state.fact(&FactKind::Recopy.of(&recopy.topic.0)).is_some();
        if recopy.orders.is_empty() && !(is_refill && is_ordered) {
            let topic = self.selection.topic;
            return Err(self.refusal(&format!("knows no partition of {topic}; add --partition")));
        }
        if is_refill {
            let search = LostCopySearch {
                mirror,
                topic: &recopy.topic,
                partitions: recopy.orders.keys().copied().collect(),
                entries: &recopy.entries,
                state: &state,
            };
            let orders = search.run(config, self.reset.config)?;
            recopy.limit_to(orders);
        }
        if recopy.orders.is_empty() {
            return Ok(None);
        }
        self.confirm(&recopy.describe())?;
        end_import(self.reset, config)?;
        forgotten::add_positions(&mut state, &recopy.entries, &files, &mirror.key);
        recopy.add_to(&mut state);
        match &mut store {
            StateStore::Directory(_) => recopy.write_local(config, &mirror.key, &files, state)?,
            StateStore::Etcd(source) => recopy.write_shared(config, source, &state)?,
        }
        let mut removed = rewrite.removed;
        removed.retain(|it| {
            it.downstream == recopy.topic.1 && recopy.orders.contains_key(&it.partition)
        });
        Ok(Some(removed))
    }

    /// The selected topic and its copy. Either part of its name may contain a slash.
    fn mirrored_topic(&self, mirror: &MirrorPlan) -> Option<TopicPair> {
        let text = self.selection.topic;
        let listed = mirror.topics.iter().find(|it| self.selection.names(&it.upstream)).cloned();
        let mut names =
            text.match_indices('/').map(|(at, _)| TopicName::new(&text[..at], &text[at + 1..]));
        let topic = listed.or_else(|| names.find_map(|name| mirror.selection.matching(&name)))?;
        Some((topic.upstream, topic.downstream))
    }

    fn run_for_routed_mirror(
        &self,
        config: &Config,
        mirror: &RoutedMirrorPlan,
    ) -> Result<(), CommandError> {
        let mut topics = mirror.topics.iter().map(|it| &it.upstream);
        let topic =
            topics.find(|it| self.selection.names(it)).ok_or_else(|| self.unknown_topic())?;
        let (mut store, files) = self.lock(config)?;
        let file = self.rewound_file(&files, topic)?;
        self.confirm(&[format!(
            "{}: every message that was sent before and is still upstream is repeated",
            self.selection.text()
        )])?;
        match &mut store {
            StateStore::Directory(source) => {
                let path = source.dir.join(file_name(&file.source, file.shard));
                state_dir::replace(&path, &file.encode())
                    .map_err(|error| (Exit::State, format!("writing {path:?} failed: {error}")))?;
            }
            StateStore::Etcd(source) => {
                let key = Key::State(Unit::of_source(&source.key));
                let record = Record { file: Some(file), ..Record::default() };
                source.write(vec![Write::Put(key, record.encode(), None)])?;
                source.complete()?;
            }
        }
        Ok(())
    }

    /// The newest state file of a routed mirror, with the selected cursors moved back.
    fn rewound_file(
        &self,
        files: &StateFiles,
        topic: &TopicName,
    ) -> Result<StateFile, CommandError> {
        let key = &self.reset.source;
        if let Some(error) = files.iter().find_map(|file| file.state.as_ref().err()) {
            return Err(CommandError::Other(Exit::State, format!("{error}; nothing was changed")));
        }
        let mut newest = files.newest_opaque(key).into_iter();
        let (old, entry) = newest
            .find(|(_, entry)| entry.checkpoint.kind == ROUTED_MIRROR)
            .ok_or_else(|| self.refusal("has no saved position"))?;
        let saved = Checkpoint::Opaque(entry.checkpoint.clone());
        let checkpoint = iggy_routed::rewound(&saved, topic, self.selection.partition)
            .map_err(|error| (Exit::State, format!("{error}; nothing was changed")))?;
        let mut delivery = entry.delivery.clone();
        delivery.epoch += 1;
        delivery.counters.resets += 1;
        let mut file =
            StateFile { generation: old.generation + 1, saved_at: wall().0, ..old.clone() };
        file.opaque_entries.retain(|other| other != entry);
        Ok(file.with_routed([RoutedState { delivery, checkpoint }]))
    }

    /// Stops the source wherever it runs, and returns its files.
    fn lock<'a>(
        &'a self,
        config: &'a Config,
    ) -> Result<(StateStore<'a>, StateFiles), CommandError> {
        let key = &self.reset.source;
        let Some(mut source) = EtcdSource::open(config, key)? else {
            let source =
                LocalSource::lock_with(config, key, self.reset.connect, IfRunning::Interrupt)?;
            let files = source.read()?.of(key);
            return Ok((StateStore::Directory(Box::new(source)), files));
        };
        statedir::check_directory(&config.daemon.state_dir)?;
        statedir::probe_writable(&config.daemon.state_dir)?;
        source.require_complete()?;
        source.lock("state reset")?;
        source.require_complete()?;
        let files = source.files();
        Ok((StateStore::Etcd(Box::new(source)), files))
    }

    /// Shows what may be repeated even if `--yes` skips the question.
    fn confirm(&self, risks: &[String]) -> Result<(), CommandError> {
        let operator = self.reset.operator;
        risks.iter().for_each(|line| operator.inform(line));
        let question = format!(
            "Copy {} of {:?} from upstream's first message, which may repeat messages?",
            self.selection.text(),
            self.reset.source
        );
        Ok(operator.confirm(&question, &[])?)
    }

    fn unknown_topic(&self) -> CommandError {
        self.refusal(&format!("does not copy {}", self.selection.topic))
    }

    fn refusal(&self, why: &str) -> CommandError {
        let message = format!("source {:?} {why}; nothing was changed", self.reset.source);
        CommandError::Other(Exit::Usage, message)
    }
}

impl TopicRecopy {
    /// Appends the one `partition`, or else all that the saved state knows.
    fn new(
        topic: TopicPair,
        partition: Option<u32>,
        mut entries: Vec<FeedState>,
        state: &ControlState,
    ) -> TopicRecopy {
        entries.retain(|it| it.upstream == topic.0 && it.downstream == topic.1);
        let begun = entries.iter().map(|entry| entry.partition);
        let waiting =
            state.starts.get(&topic).into_iter().flat_map(|it| it.offsets.keys().copied());
        let partitions: BTreeSet<u32> = match partition {
            Some(partition) => [partition].into(),
            None => begun.chain(waiting).collect(),
        };
        entries.retain(|entry| partitions.contains(&entry.partition));
        let orders = partitions.into_iter().map(|id| (id, Recopy::AfterAnything)).collect();
        TopicRecopy { topic, orders, entries }
    }

    /// Keeps only the partitions that have one of these `orders`.
    fn limit_to(&mut self, orders: BTreeMap<u32, Recopy>) {
        self.entries.retain(|entry| orders.contains_key(&entry.partition));
        self.orders = orders;
    }

    /// Says for each partition what may be repeated.
    fn describe(&self) -> Vec<String> {
        let line = |partition: &u32| {
            let risk = match self.entries.iter().find(|entry| entry.partition == *partition) {
                Some(entry) => format!(
                    "the copy had reached offset {}; each copied message that upstream still has",
                    entry.position
                ),
                None => "no position is saved; each message that both sides have".to_owned(),
            };
            format!("{} partition {partition}: {risk} is repeated", self.topic.0)
        };
        self.orders.keys().map(line).collect()
    }

    fn add_to(&self, state: &mut ControlState) {
        for (partition, order) in &self.orders {
            state.add_recopy(&self.topic.0, *partition, *order);
        }
    }

    /// The stops are removed last, so that no position outlives its stop.
    fn write_local(
        &self,
        config: &Config,
        source: &str,
        files: &StateFiles,
        state: ControlState,
    ) -> Result<(), CommandError> {
        let dir = &config.daemon.state_dir;
        let failed = |why| CommandError::Other(Exit::State, why);
        let mut state = control::remembering(state, config, files, source);
        control::write(dir, files, source, &state).map_err(failed)?;
        let mut rewritten = Vec::new();
        forget::remove(&mut rewritten, files, &Vec::from_iter(&self.entries), wall().0);
        forget::write(dir, &rewritten).map_err(failed)?;
        let topic = &self.topic.0.to_string();
        for partition in self.orders.keys() {
            state = control::without(state, EntrySelection { topic, partition: Some(*partition) });
        }
        control::write(dir, files, source, &state).map_err(failed)
    }

    fn write_shared(
        &self,
        config: &Config,
        source: &mut EtcdSource<'_>,
        state: &ControlState,
    ) -> Result<(), CommandError> {
        let key = source.key.clone();
        let partitions = std::iter::once(None).chain(self.orders.keys().copied().map(Some));
        let units: Vec<Unit> =
            partitions.map(|id| Unit::of_topic(&key, self.topic.clone(), id)).collect();
        keep_copy(&config.daemon.state_dir, source, &units)?;
        remember(config, source)?;
        let remnants = state.remnants().filter(|(it, _)| it.topic == self.topic.0);
        let records = remnants.map(|(fact_key, fact)| record::of_fact(&key, fact_key, fact));
        let writes =
            records.map(|(unit, record)| Write::Put(Key::State(unit), record.encode(), None));
        source.write(writes.collect())?;
        delete(source, units)
    }
}
