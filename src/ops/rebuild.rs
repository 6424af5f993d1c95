//! `tidegate state rebuild`: reads lost or contradicted positions back from the destination, or
//! accepts the offsets that the operator gives for named partitions.
//!
//! [`tail`] parses those offsets, [`lookup`] queries the clusters, [`outcome`] decides the result,
//! and [`crate::ops::state::forget`] writes it. [`search`] finds the position of one partition.
//!
//! The command holds the source's lock throughout. Each partition is decided separately, and one
//! without a clear position keeps its saved entry. The destination's end offsets are read again
//! before the write, to detect a writer that is still active.
//!
//! A rebuild of the whole source always renames an unreadable file: none of its content can be
//! kept, and while it exists the operator cannot set the position of a refused partition. Such
//! partitions then start as new, so the rebuild fails unless that start would stop them
//! (`check_refused`).
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

pub(crate) mod lookup;
pub(crate) mod outcome;
pub mod search;
pub(crate) mod tail;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::lookup::{LookupAnswer, LookupRequest, PartitionLookup};
use self::outcome::{RebuildOutcome, RebuildResult};
use self::tail::Tail;
use super::clusters::ClusterNames;
use super::exit::{CommandError, Exit};
use super::operator::Operator;
use super::running_source::ConnectToDaemon;
use super::state::forget::{self, EntrySelection};
use super::state::local_source::{IfRunning, LocalSource};
use super::state::saved::load_config;
use super::state::shared_source::EtcdSource;
use super::state::store::{StateStore, written_direction};
use super::state::{SetAside, control, records, set_aside};
use crate::batch::{Direction, OffsetMap, SourceKey};
use crate::config::{Config, MirrorPlan, OnNonemptyDestination, Partitions, TopicPlan};
use crate::control::placement::{Placement, first_topics};
use crate::control::sizing::Sizing;
use crate::coordination::{Key, Unit};
use crate::os::clock::wall;
use crate::shard::pipeline::gap_reporter::loss_of_last_gap;
use crate::statefile::control::ControlState;
use crate::statefile::inspect::{FoundFile, newest_feeds};
use crate::statefile::names::file_name;
use crate::statefile::{FeedState, LastMessage, StateFile, StateFiles};

/// Which positions to rebuild. The fields are the flags of `tidegate state rebuild`.
pub(crate) struct RebuildRequest {
    pub config: PathBuf,
    pub source: String,
    pub topic: Option<String>,
    pub partition: Option<u32>,
    pub accept_tail: Vec<Tail>,
    /// The result will be printed as JSON. No progress is shown, and the outcomes become part of
    /// the question, because the operator has not seen them.
    pub is_quiet: bool,
}

/// What a rebuild has found and written.
pub(crate) struct Rebuilt {
    pub outcomes: Vec<RebuildOutcome>,
    /// The state files, or the keys in etcd.
    pub written: Vec<String>,
    pub aside: SetAside,
}

impl Rebuilt {
    pub fn exit(&self) -> Exit {
        if self.outcomes.iter().any(RebuildOutcome::is_refused) { Exit::Findings } else { Exit::Ok }
    }
}

/// Also returns the files of all sources that are in the same place.
fn lock<'a>(
    plan: &'a Config,
    args: &'a RebuildRequest,
    connect: ConnectToDaemon<'_>,
) -> Result<(StateStore<'a>, StateFiles), CommandError> {
    let Some(mut source) = EtcdSource::open(plan, &args.source)? else {
        let names_position = args.partition.is_some() && !args.accept_tail.is_empty();
        let if_running = if names_position { IfRunning::Interrupt } else { IfRunning::Refuse };
        let source = LocalSource::lock_with(plan, &args.source, connect, if_running)?;
        let files = source.read()?;
        return Ok((StateStore::Directory(Box::new(source)), files));
    };
    let is_enough = |source: &EtcdSource<'_>| match args.topic {
        Some(_) => source.require_complete(),
        None => Ok(()),
    };
    // The members are not stopped for a command that is refused.
    is_enough(&source)?;
    check_files(&source.files(), args)?;
    source.lock("state rebuild")?;
    is_enough(&source)?;
    let files = source.files();
    Ok((StateStore::Etcd(Box::new(source)), files))
}

fn keys_name(source: &EtcdSource<'_>) -> String {
    source.name(&Key::State(Unit::of_source(&source.key)))
}

/// Finds the positions, and saves them if the operator agrees.
pub(crate) fn rebuild(
    args: &RebuildRequest,
    operator: &dyn Operator,
    connect: ConnectToDaemon<'_>,
) -> Result<Rebuilt, CommandError> {
    let is_auto = args.accept_tail == [Tail::AUTO];
    if args.topic.is_none() && !args.accept_tail.is_empty() && !is_auto {
        let message = "--accept-tail with an offset needs a topic: add --topic";
        return Err(CommandError::Other(Exit::Usage, message.to_owned()));
    }
    let mut plan = load_config(&args.config).map_err(CommandError::Config)?;
    let written = match args.topic {
        Some(_) => None,
        None => written_direction(&args.config, &plan, &args.source)?,
    };
    written.iter().for_each(|direction| plan.set_direction(&args.source, direction));
    let (index, source) = source_of(&plan, args)?;
    let source = &lookup::with_discovered(&plan, source, args.topic.as_deref()).map_err(peer)?;
    check_topic(source, args)?;
    let places = tail::places(args.partition, &args.accept_tail);
    let accept = &places.map_err(|message| CommandError::Other(Exit::Usage, message))?;
    let (store, all) = lock(&plan, args, connect)?;
    check_files(&all.of(&source.key), args)?;
    let decided = PlannedRebuild::new(&plan, index, source, &all, args, accept)?;
    conclude(args, operator, &plan, source, store, decided, written.as_ref())
}

/// A rebuild that has written nothing yet.
pub(crate) struct PlannedRebuild {
    clusters: ClusterNames,
    /// The files of the source.
    files: StateFiles,
    pub outcomes: Vec<RebuildOutcome>,
    /// The files to write.
    states: Vec<StateFile>,
    /// New entries that belong to no outcome.
    added: Vec<FeedState>,
}

impl PlannedRebuild {
    /// Queries the clusters. `index` is the source's place among the mirrors.
    pub(crate) fn new(
        plan: &Config,
        index: usize,
        source: &MirrorPlan,
        all: &StateFiles,
        args: &RebuildRequest,
        accept: &BTreeMap<u32, u64>,
    ) -> Result<PlannedRebuild, CommandError> {
        // A plan that cannot start must not block a rebuild. The daemon moves entries between
        // shards when it starts.
        let shards = Sizing::plan(plan, all).map_or(1, |sizing| sizing.shards());
        let placement = Placement::of(plan, shards);
        let files = all.of(&source.key);
        let selection = args.topic.as_deref();
        let selection = selection.map(|topic| EntrySelection { topic, partition: args.partition });
        let saved = newest_feeds(files.usable());
        let is_auto = args.accept_tail == [Tail::AUTO];
        let skips_new = is_auto && selection.is_none();
        let quiet = args.is_quiet;
        let wanted = LookupRequest { source, selection, accept, saved: &saved, skips_new, quiet };
        let looked = lookup::look_up(plan, wanted).map_err(peer)?;

        let clusters = ClusterNames::of(source);
        let now = wall().0;
        let mut outcomes = Vec::new();
        for mut looked in looked {
            let Some(topic) = source.topics.get(looked.topic) else { continue };
            let partition = looked.partition;
            let is_it = |feed: &&FeedState| {
                (&feed.upstream, &feed.downstream) == (&topic.upstream, &topic.downstream)
                    && Some(feed.partition) == partition
            };
            let saved = saved.iter().find(is_it);
            if is_auto {
                outcome::accept_agreed(&mut looked);
            }
            outcomes.push(RebuildOutcome::of(looked, &clusters, topic, saved, now));
        }
        let first_topic = first_topics(plan).get(index).copied().unwrap_or(0);
        let home = |entry: &FeedState| {
            let topic = source.topics.iter().position(|topic| topic.upstream == entry.upstream);
            placement.shard(first_topic + topic.unwrap_or(0), entry.partition)
        };
        let entries = outcomes.iter().filter_map(|outcome| outcome.entry.clone()).collect();
        let mut states = rewrite(&source.key, &files, &saved, entries, home, now);
        let removed: Vec<_> = outcomes.iter().filter_map(RebuildOutcome::removed).collect();
        forget::remove(&mut states, &files, &removed, now);
        Ok(PlannedRebuild { clusters, files, outcomes, states, added: Vec::new() })
    }

    /// Removes the positions of these topics, in either direction. The daemon would otherwise wait
    /// for them for ever.
    pub(crate) fn forget_deleted(&mut self, topics: &[TopicPlan]) {
        let saved = newest_feeds(self.files.usable());
        let now = wall().0;
        for topic in topics {
            let is_it = |it: &&FeedState| {
                [(&it.upstream, &it.downstream), (&it.downstream, &it.upstream)]
                    .contains(&(&topic.upstream, &topic.downstream))
            };
            let entries: Vec<&FeedState> = saved.iter().filter(is_it).collect();
            forget::remove(&mut self.states, &self.files, &entries, now);
            for entry in entries {
                let answer = LookupAnswer::Deleted(Box::new(entry.clone()));
                let looked = PartitionLookup { topic: 0, partition: Some(entry.partition), answer };
                let outcome = RebuildOutcome::of(looked, &self.clusters, topic, Some(entry), now);
                self.outcomes.push(outcome);
            }
        }
    }

    /// Lets the copy of the outcome at `index` begin after the upstream message `last`.
    pub(crate) fn start_after(&mut self, index: usize, last: LastMessage) {
        let RebuildOutcome { entry: Some(entry), end: Some(end), .. } = &mut self.outcomes[index]
        else {
            return;
        };
        let mut planned = self.states.iter_mut().flat_map(|state| &mut state.feeds);
        let Some(planned) = planned.find(|planned| **planned == *entry) else { return };
        let bytes =
            u64::from(last.fingerprint.payload_len) + u64::from(last.fingerprint.headers_len);
        entry.position = last.offset + 1;
        entry.deltas = OffsetMap::starting(entry.position, *end).pieces().to_vec();
        entry.last = (bytes < lookup::ANCHOR_REPLY).then_some(last);
        planned.clone_from(entry);
    }

    /// Adds the entries of partitions that have none. The daemon moves them to their shards.
    pub(crate) fn add_entries(&mut self, entries: Vec<FeedState>) {
        if let Some(state) = self.states.first_mut() {
            state.feeds.extend_from_slice(&entries);
            self.added.extend(entries);
        }
    }

    /// Saves a control file that differs only in its remnants, before the positions.
    pub(crate) fn save_remnants(
        &mut self,
        key: &str,
        new: &ControlState,
        store: &mut StateStore<'_>,
    ) -> Result<(), CommandError> {
        match store {
            StateStore::Directory(source) => {
                control::write(source.dir, &self.files, key, new)
                    .map_err(|why| (Exit::State, why))?;
                self.files = source.read()?.of(key);
                Ok(())
            }
            StateStore::Etcd(source) => records::replace_remnants(source, new),
        }
    }

    /// Whether some partition was last copied in the direction of this rebuild.
    pub(crate) fn is_of_this_direction(&self) -> bool {
        let has_position = |it: &&RebuildOutcome| {
            matches!(
                it.kind,
                RebuildResult::Found | RebuildResult::Unchanged | RebuildResult::Accepted
            )
        };
        self.outcomes
            .iter()
            .filter(has_position)
            .any(|it| it.saved.is_some() && it.replaced.is_none())
    }

    fn broken(&self) -> Vec<FoundFile> {
        self.files.iter().filter(|file| file.state.is_err()).cloned().collect()
    }

    /// A file that cannot be read, or the keys of the source if etcd has lost some of them.
    pub(crate) fn lost(&self, store: &StateStore<'_>) -> Option<String> {
        self.broken().into_iter().next().map(|file| file.file).or_else(|| match store {
            StateStore::Etcd(source) => {
                source.require_complete().is_err().then(|| keys_name(source))
            }
            StateStore::Directory(_) => None,
        })
    }

    /// Removes the marks and writes the positions. Returns what was written and set aside.
    pub(crate) fn save(
        &self,
        plan: &Config,
        source: &MirrorPlan,
        store: &mut StateStore<'_>,
    ) -> Result<(Vec<String>, SetAside), CommandError> {
        let dir = &plan.daemon.state_dir;
        let PlannedRebuild { files, outcomes, states, .. } = self;
        let rebuilt = outcomes.iter().filter(|outcome| outcome.is_change());
        let topics: BTreeSet<_> = rebuilt.map(|it| (&it.upstream, &it.downstream)).collect();
        lookup::turn_around(plan, source, &topics).map_err(peer)?;
        let is_reversed = outcomes.iter().any(|outcome| outcome.replaced.is_some());
        Ok(match store {
            StateStore::Directory(_) => {
                if is_reversed {
                    control::remember(dir, plan, files, &source.key)?;
                }
                let names = states.iter().map(|state| file_name(&state.source, state.shard));
                (names.collect(), write_files(dir, &self.broken(), states)?)
            }
            StateStore::Etcd(source) => {
                if is_reversed {
                    records::remember(plan, source)?;
                }
                let entries = outcomes.iter().filter_map(|outcome| outcome.entry.as_ref());
                let entries = entries.chain(&self.added);
                let removed = outcomes.iter().filter_map(RebuildOutcome::removed);
                let aside = records::rebuild(dir, source, entries, removed)?;
                (Vec::from_iter((!topics.is_empty()).then(|| keys_name(source))), aside)
            }
        })
    }
}

pub(crate) fn source_of<'a>(
    plan: &'a Config,
    args: &RebuildRequest,
) -> Result<(usize, &'a MirrorPlan), CommandError> {
    let usage = |message| Err(CommandError::Other(Exit::Usage, message));
    let found = plan.mirrors.iter().position(|source| *source.key == *args.source);
    let Some((index, source)) = found.and_then(|i| plan.mirrors.get(i).map(|s| (i, s))) else {
        let known: Vec<&str> = plan.mirrors.iter().map(|source| &*source.key).collect();
        let name = &args.source;
        let known = known.join(", ");
        if plan.captures().any(|capture| *capture.key == *args.source) {
            return usage(format!(
                "source {name:?} is a capture: its position cannot be read back from a \
                 destination. Start over with `tidegate state reset --source {name}`: nothing is \
                 missed, and rows that were sent since the slot's confirmed position are sent again"
            ));
        }
        if let Some(other) = plan.routed.iter().find(|it| *it.delivery.key == *args.source) {
            return usage(format!(
                "source {name:?} is of kind {:?}: only a mirror's position can be read back from \
                 its destination. Start over with `tidegate state reset --source {name}`",
                other.kind
            ));
        }
        if known.is_empty() {
            return usage(format!("there is no source {name:?} to mirror, nor any other mirror"));
        }
        return usage(format!("there is no source {name:?} to mirror; expected one of {known}"));
    };
    if source.partitions == Partitions::Balanced {
        let why = "has partitions = \"balanced\": no partition of the destination belongs to one \
                   upstream, so no position can be read back";
        return usage(format!("source {:?} {why}", args.source));
    }
    Ok((index, source))
}

fn check_topic(source: &MirrorPlan, args: &RebuildRequest) -> Result<(), CommandError> {
    const MOST_NAMED: usize = 20;
    let mut known: Vec<String> = source.topics.iter().map(|t| t.upstream.to_string()).collect();
    let Some(name) = args.topic.as_ref().filter(|name| !known.contains(name)) else {
        return Ok(());
    };
    let more = known.len().saturating_sub(MOST_NAMED);
    known.truncate(MOST_NAMED);
    known.extend((more > 0).then(|| format!("and {more} more")));
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    let message = format!("source {:?} has no topic {name:?}; it has {known}", args.source);
    Err(CommandError::Other(Exit::Usage, message))
}

/// Refuses a partial rebuild if a file is unreadable. Only a rebuild of everything that the file
/// may hold can replace it.
pub(crate) fn check_files(files: &[FoundFile], args: &RebuildRequest) -> Result<(), CommandError> {
    for error in files.iter().filter_map(|file| file.state.as_ref().err()) {
        if error.is_newer() {
            return Err(CommandError::Other(Exit::State, error.to_string()));
        }
        if args.topic.is_some() {
            let message = format!(
                "{error}; nothing was changed: it may hold positions of other topics and \
                 partitions, so rebuild the whole source first, without --topic"
            );
            return Err(CommandError::Other(Exit::State, message));
        }
    }
    Ok(())
}

/// Returns the files with `entries` replaced. Each entry goes into the file that holds its feed's
/// newest entry, or for a new feed into the file of the shard that will run it.
pub(crate) fn rewrite(
    source: &SourceKey,
    files: &[FoundFile],
    saved: &[FeedState],
    entries: Vec<FeedState>,
    home: impl Fn(&FeedState) -> u16,
    now: u64,
) -> Vec<StateFile> {
    let readable = || files.iter().filter_map(|file| file.state.as_ref().ok());
    let generation = 1 + readable().map(|state| state.generation).max().unwrap_or(0);
    let is_same = |a: &FeedState, b: &FeedState| {
        (&a.upstream, &a.downstream, a.partition) == (&b.upstream, &b.downstream, b.partition)
    };
    let mut states: Vec<StateFile> = Vec::new();
    for entry in entries {
        let old = saved.iter().find(|old| is_same(old, &entry));
        let holds = |state: &&StateFile| old.is_some_and(|old| state.feeds.contains(old));
        let shard = readable().find(holds).map_or_else(|| home(&entry), |state| state.shard);
        let index = states.iter().position(|state| state.shard == shard).unwrap_or_else(|| {
            let known = readable().find(|state| state.shard == shard).cloned();
            let empty = || StateFile::empty(SourceKey::clone(source), shard, generation, now);
            states.push(known.unwrap_or_else(empty));
            states.len() - 1
        });
        let Some(state) = states.get_mut(index) else { continue };
        state.generation = generation;
        state.saved_at = now;
        state.feeds.retain(|feed| !is_same(feed, &entry));
        state.feeds.push(entry);
    }
    states
}

/// Shows the outcomes, asks for confirmation, checks the end offsets again and writes the files.
fn conclude(
    args: &RebuildRequest,
    operator: &dyn Operator,
    plan: &Config,
    source: &MirrorPlan,
    mut store: StateStore<'_>,
    decided: PlannedRebuild,
    direction: Option<&Direction>,
) -> Result<Rebuilt, CommandError> {
    let outcomes = &decided.outcomes;
    operator.inform(outcome::text(outcomes).trim_end());
    let lost = decided.lost(&store);
    if decided.states.is_empty() && lost.is_none() && direction.is_none() {
        return Ok(Rebuilt { outcomes: decided.outcomes, written: Vec::new(), aside: Vec::new() });
    }
    check_refused(source, outcomes, lost.as_deref())?;
    let mut lines: Vec<String> = decided.broken().iter().map(to_go).collect();
    lines.extend(direction.map(|it| format!("the source will copy {it}, as the file says")));
    if args.is_quiet {
        lines.extend(outcome::text(outcomes).lines().map(ToOwned::to_owned));
    }
    let count = outcomes.iter().filter(|outcome| outcome.is_change()).count();
    let question = format!("Save these positions of {count} partitions of {:?}?", args.source);
    operator.confirm(&question, &lines)?;
    check_ends(plan, source, outcomes)?;
    direction.map_or(Ok(()), |it| store.set_direction(&source.key, it))?;
    let skips = outcomes.iter().filter_map(|it| it.entry.as_ref().zip(it.gap));
    let losses = skips.map(|(entry, gap)| loss_of_last_gap(entry, gap.len(), wall()));
    store.record_losses(&source.key, &Vec::from_iter(losses))?;
    let (written, aside) = decided.save(plan, source, &mut store)?;
    let reversed = outcomes.iter().filter_map(|outcome| outcome.replaced.as_ref());
    let reversed: BTreeSet<_> = reversed.map(|old| &old.upstream).collect();
    store.release_topics(&source.key, |name| reversed.contains(name))?;
    if let StateStore::Etcd(source) = &mut store {
        source.complete()?;
    }
    Ok(Rebuilt { outcomes: decided.outcomes, written, aside })
}

/// Returns the old and the new name of each unreadable file.
fn write_files(
    dir: &Path,
    broken: &[FoundFile],
    states: &[StateFile],
) -> Result<SetAside, CommandError> {
    let aside = set_aside(broken).map_err(|(path, error)| {
        let message = format!("setting {path} aside failed: {error}; nothing was written");
        CommandError::Other(Exit::State, message)
    })?;
    forget::write(dir, states).map_err(|message| {
        let moved: String =
            aside.iter().map(|(from, to)| format!("; {from} is now {to}")).collect();
        CommandError::Other(Exit::State, format!("{message}{moved}"))
    })?;
    Ok(aside)
}

/// The notice for an unreadable file that is about to be renamed.
fn to_go(file: &FoundFile) -> String {
    format!(
        "{} cannot be read and will be set aside, with whatever it holds of topics that the \
         configuration does not list",
        file.file
    )
}

/// An unreadable file may hold the position of a refused partition. Without the file that partition
/// starts as new, which only `on_nonempty_destination = "fail"` detects.
pub(crate) fn check_refused(
    source: &MirrorPlan,
    outcomes: &[RebuildOutcome],
    lost: Option<&str>,
) -> Result<(), CommandError> {
    let appends = source.on_nonempty_destination == OnNonemptyDestination::Append;
    let Some(file) = lost.filter(|_| appends) else { return Ok(()) };
    let Some(refused) = outcomes.iter().find(|outcome| outcome.begins_anew()) else {
        return Ok(());
    };
    let message = format!(
        "{} was refused, and its position may be in {file}, which cannot be read; with \
         on_nonempty_destination = \"append\" the next start would copy it again from \
         initial_offset; nothing was changed; set on_nonempty_destination = \"fail\" and run the \
         same command again, then name its place with --accept-tail",
        refused.name(),
    );
    Err(CommandError::Other(Exit::State, message))
}

/// Checks that the destination has not been written to since the search.
pub(crate) fn check_ends(
    plan: &Config,
    source: &MirrorPlan,
    outcomes: &[RebuildOutcome],
) -> Result<(), CommandError> {
    let written = outcomes.iter().filter(|outcome| outcome.entry.is_some());
    let (of, seen): (Vec<_>, Vec<_>) =
        written.filter_map(|o| Some(((o.downstream.clone(), o.partition?), o.end?))).unzip();
    let ends = lookup::ends(plan, source, &of).map_err(peer)?;
    for (((topic, partition), seen), now) in of.iter().zip(seen).zip(ends) {
        if seen != now {
            let message = format!(
                "on {}, {topic} partition {partition} ended at offset {seen} and now ends \
                 at {now}: a producer is writing to it; nothing was changed; stop that producer, \
                 then run the same command again",
                source.to.key
            );
            return Err(CommandError::Other(Exit::Findings, message));
        }
    }
    Ok(())
}

pub(crate) fn peer(message: String) -> CommandError {
    CommandError::Other(Exit::Peer, format!("{message}; nothing was changed"))
}
