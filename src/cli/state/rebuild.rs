//! `tidegate state rebuild`: reads lost or contradicted positions back from the destination, or
//! accepts the offsets that the operator gives for named partitions.
//!
//! [`tail`] parses those offsets, [`look`] queries the clusters, [`outcome`] decides the result,
//! and [`super::forget`] writes it.
//! The lock is held throughout. Each partition is decided separately, and one without a clear
//! position keeps its saved entry. The destination's end offsets are read again before the write,
//! to detect a writer that is still active.
//!
//! A rebuild of the whole source always renames an unreadable file: none of its content can be
//! kept, and while it exists the operator cannot set the position of a refused partition. Such
//! partitions then start as new, so the rebuild fails unless that start would stop them
//! (`check_refused`).

pub(crate) mod failback;
mod look;
mod outcome;
mod tail;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use self::look::{Answer, Looked, Wanted};
use self::outcome::{Kind, Outcome};
use self::tail::Tail;
use super::forget::{self, Selection};
use super::shared::SetAside;
use super::store::{Store, written_direction};
use super::{Stop, ask, control, lock_local, report, set_aside, shared};
use crate::batch::{Direction, SourceKey};
use crate::cli::Exit;
use crate::cli::saved_state::load_config;
use crate::cli::shared_source::SharedSource;
use crate::config::{Config, MirrorPlan, OnNonemptyDestination, Partitions, TopicPlan};
use crate::control::placement::{Placement, first_topics};
use crate::control::sizing::Sizing;
use crate::coordination::{Key, Unit};
use crate::shard::driver::clock::wall;
use crate::statefile::inspect::{FoundFile, file_name, newest_feeds};
use crate::statefile::{FeedState, SourceState, StateFiles};

/// Arguments of `tidegate state rebuild`.
#[derive(Debug, Args)]
pub struct RebuildArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Key of the source
    #[arg(long, value_name = "NAME")]
    pub source: String,
    /// Only this upstream topic; the others keep their positions
    #[arg(long, value_name = "STREAM/TOPIC")]
    pub topic: Option<String>,
    /// Only this partition of the topic
    #[arg(long, value_name = "N", requires = "topic")]
    pub partition: Option<u32>,
    /// Skip the search and resume at this upstream offset, the next one to copy. Without
    /// --partition, prefix each offset with its partition: 0:4711,3:99. With `auto`, search and
    /// accept the offset up to which both sides agree. Offsets need --topic
    #[arg(long, value_name = "[N:]OFFSET", value_delimiter = ',')]
    pub accept_tail: Vec<Tail>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Also returns the files of all sources that are in the same place.
fn lock<'a>(plan: &'a Config, args: &'a RebuildArgs) -> Result<(Store<'a>, StateFiles), Stop> {
    let Some(mut source) = SharedSource::open(plan, &args.source)? else {
        let source = lock_local(plan, &args.source, &args.config)?;
        let files = source.read()?;
        return Ok((Store::Directory(Box::new(source)), files));
    };
    let is_enough = |source: &SharedSource<'_>| match args.topic {
        Some(_) => source.require_complete(),
        None => Ok(()),
    };
    // The members are not stopped for a command that is refused.
    is_enough(&source)?;
    check_files(&source.files(), args)?;
    source.lock("state rebuild")?;
    is_enough(&source)?;
    let files = source.files();
    Ok((Store::Etcd(Box::new(source)), files))
}

fn keys_name(source: &SharedSource<'_>) -> String {
    source.name(&Key::State(Unit::of_source(&source.key)))
}

/// Runs the command.
pub(crate) fn run(args: &RebuildArgs) -> Result<Exit, Stop> {
    let is_auto = args.accept_tail == [Tail::AUTO];
    if args.topic.is_none() && !args.accept_tail.is_empty() && !is_auto {
        let message = "--accept-tail with an offset needs a topic: add --topic";
        return Err(Stop::Other(Exit::Usage, message.to_owned()));
    }
    let mut plan = load_config(&args.config).map_err(Stop::Config)?;
    let written = match args.topic {
        Some(_) => None,
        None => written_direction(&args.config, &plan, &args.source)?,
    };
    written.iter().for_each(|direction| plan.set_direction(&args.source, direction));
    let (index, source) = source_of(&plan, args)?;
    let source = &look::with_discovered(&plan, source, args.topic.as_deref()).map_err(peer)?;
    check_topic(source, args)?;
    let places = tail::places(args.partition, &args.accept_tail);
    let accept = &places.map_err(|message| Stop::Other(Exit::Usage, message))?;
    let (store, all) = lock(&plan, args)?;
    check_files(&all.of(&source.key), args)?;
    let decided = Decided::new(&plan, (index, source), &all, args, accept)?;
    conclude(args, (&plan, source), store, &decided, written.as_ref())
}

/// A rebuild that has written nothing yet.
struct Decided {
    /// The files of the source.
    files: StateFiles,
    outcomes: Vec<Outcome>,
    /// The files to write.
    states: Vec<SourceState>,
}

impl Decided {
    /// Queries the clusters. `index` is the source's place among the mirrors.
    fn new(
        plan: &Config,
        (index, source): (usize, &MirrorPlan),
        all: &StateFiles,
        args: &RebuildArgs,
        accept: &BTreeMap<u32, u64>,
    ) -> Result<Decided, Stop> {
        // A plan that cannot start must not block a rebuild. The daemon moves entries between
        // shards when it starts.
        let shards = Sizing::plan(plan, all).map_or(1, |sizing| sizing.shards());
        let (placement, files) = (Placement::of(plan, shards), all.of(&source.key));
        let selection = args.topic.as_deref();
        let selection = selection.map(|topic| Selection { topic, partition: args.partition });
        let saved = newest_feeds(files.usable());
        let is_auto = args.accept_tail == [Tail::AUTO];
        let (skips_new, quiet) = (is_auto && selection.is_none(), args.json);
        let wanted = Wanted { source, selection, accept, saved: &saved, skips_new, quiet };
        let looked = look::look(plan, wanted).map_err(peer)?;

        let (now, mut outcomes) = (wall().0, Vec::new());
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
            outcomes.push(Outcome::of(looked, topic, saved, now));
        }
        let first_topic = first_topics(plan).get(index).copied().unwrap_or(0);
        let home = |entry: &FeedState| {
            let topic = source.topics.iter().position(|topic| topic.upstream == entry.upstream);
            placement.shard(first_topic + topic.unwrap_or(0), entry.partition)
        };
        let entries = outcomes.iter().filter_map(|outcome| outcome.entry.clone()).collect();
        let mut states = rewrite(&source.key, &files, &saved, entries, home, now);
        let removed: Vec<_> = outcomes.iter().filter_map(Outcome::removed).collect();
        forget::remove(&mut states, &files, &removed, now);
        Ok(Decided { files, outcomes, states })
    }

    /// Removes the positions of these topics, for which the daemon would otherwise wait for ever.
    fn forget_deleted(&mut self, topics: &[TopicPlan]) {
        let (saved, now) = (newest_feeds(self.files.usable()), wall().0);
        for topic in topics {
            let is_it = |it: &&FeedState| {
                (&it.upstream, &it.downstream) == (&topic.upstream, &topic.downstream)
            };
            let entries: Vec<&FeedState> = saved.iter().filter(is_it).collect();
            forget::remove(&mut self.states, &self.files, &entries, now);
            for entry in entries {
                let answer = Answer::Deleted(Box::new(entry.clone()));
                let looked = Looked { topic: 0, partition: Some(entry.partition), answer };
                self.outcomes.push(Outcome::of(looked, topic, Some(entry), now));
            }
        }
    }

    /// Whether some partition was last copied in the direction of this rebuild.
    fn is_of_this_direction(&self) -> bool {
        let has_position =
            |it: &&Outcome| matches!(it.kind, Kind::Found | Kind::Unchanged | Kind::Accepted);
        self.outcomes
            .iter()
            .filter(has_position)
            .any(|it| it.saved.is_some() && it.replaced.is_none())
    }

    fn broken(&self) -> Vec<FoundFile> {
        self.files.iter().filter(|file| file.state.is_err()).cloned().collect()
    }

    /// A file that cannot be read, or the keys of the source if etcd has lost some of them.
    fn lost(&self, store: &Store<'_>) -> Option<String> {
        self.broken().into_iter().next().map(|file| file.file).or_else(|| match store {
            Store::Etcd(source) => source.require_complete().is_err().then(|| keys_name(source)),
            Store::Directory(_) => None,
        })
    }

    /// Removes the marks and writes the positions. Returns what was written and set aside.
    fn save(
        &self,
        plan: &Config,
        source: &MirrorPlan,
        store: &mut Store<'_>,
    ) -> Result<(Vec<String>, SetAside), Stop> {
        let (dir, Decided { files, outcomes, states, .. }) = (&plan.daemon.state_dir, self);
        let rebuilt = outcomes.iter().filter(|outcome| outcome.is_change());
        let topics: BTreeSet<_> = rebuilt.map(|it| (&it.upstream, &it.downstream)).collect();
        look::turn_around(plan, source, &topics).map_err(peer)?;
        let is_reversed = outcomes.iter().any(|outcome| outcome.replaced.is_some());
        Ok(match store {
            Store::Directory(_) => {
                if is_reversed {
                    control::remember(dir, plan, files, &source.key)?;
                }
                let names = states.iter().map(|state| file_name(&state.source, state.shard));
                (names.collect(), write_files(dir, files, &self.broken(), states)?)
            }
            Store::Etcd(source) => {
                if is_reversed {
                    shared::remember(plan, source)?;
                }
                let entries = outcomes.iter().filter_map(|outcome| outcome.entry.as_ref());
                let removed = outcomes.iter().filter_map(Outcome::removed);
                let aside = shared::rebuild(dir, source, entries, removed)?;
                (Vec::from_iter((!topics.is_empty()).then(|| keys_name(source))), aside)
            }
        })
    }
}

fn source_of<'a>(plan: &'a Config, args: &RebuildArgs) -> Result<(usize, &'a MirrorPlan), Stop> {
    let usage = |message| Err(Stop::Other(Exit::Usage, message));
    let found = plan.mirrors.iter().position(|source| *source.key == *args.source);
    let Some((index, source)) = found.and_then(|i| plan.mirrors.get(i).map(|s| (i, s))) else {
        let known: Vec<&str> = plan.mirrors.iter().map(|source| &*source.key).collect();
        let (name, known) = (&args.source, known.join(", "));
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

fn check_topic(source: &MirrorPlan, args: &RebuildArgs) -> Result<(), Stop> {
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
    Err(Stop::Other(Exit::Usage, message))
}

/// Refuses a partial rebuild if a file is unreadable. Only a rebuild of everything that the file
/// may hold can replace it.
fn check_files(files: &[FoundFile], args: &RebuildArgs) -> Result<(), Stop> {
    for error in files.iter().filter_map(|file| file.state.as_ref().err()) {
        if error.is_newer() {
            return Err(Stop::Other(Exit::State, error.to_string()));
        }
        if args.topic.is_some() {
            let message = format!(
                "{error}; nothing was changed: it may hold positions of other topics and \
                 partitions, so rebuild the whole source first, without --topic"
            );
            return Err(Stop::Other(Exit::State, message));
        }
    }
    Ok(())
}

/// Returns the files with `entries` replaced. Each entry goes into the file that holds its feed's
/// newest entry, or for a new feed into the file of the shard that will run it.
fn rewrite(
    source: &SourceKey,
    files: &[FoundFile],
    saved: &[FeedState],
    entries: Vec<FeedState>,
    home: impl Fn(&FeedState) -> u16,
    now: u64,
) -> Vec<SourceState> {
    let readable = || files.iter().filter_map(|file| file.state.as_ref().ok());
    let generation = 1 + readable().map(|state| state.generation).max().unwrap_or(0);
    let is_same = |a: &FeedState, b: &FeedState| {
        (&a.upstream, &a.downstream, a.partition) == (&b.upstream, &b.downstream, b.partition)
    };
    let mut states: Vec<SourceState> = Vec::new();
    for entry in entries {
        let old = saved.iter().find(|old| is_same(old, &entry));
        let holds = |state: &&SourceState| old.is_some_and(|old| state.feeds.contains(old));
        let shard = readable().find(holds).map_or_else(|| home(&entry), |state| state.shard);
        let index = states.iter().position(|state| state.shard == shard).unwrap_or_else(|| {
            let known = readable().find(|state| state.shard == shard).cloned();
            states.push(known.unwrap_or_else(|| SourceState {
                source: SourceKey::clone(source),
                shard,
                generation,
                saved_at: now,
                captures: Vec::new(),
                feeds: Vec::new(),
            }));
            states.len() - 1
        });
        let Some(state) = states.get_mut(index) else { continue };
        (state.generation, state.saved_at) = (generation, now);
        state.feeds.retain(|feed| !is_same(feed, &entry));
        state.feeds.push(entry);
    }
    states
}

/// Prints the outcomes, asks for confirmation, checks the end offsets again and writes the files.
fn conclude(
    args: &RebuildArgs,
    (plan, source): (&Config, &MirrorPlan),
    mut store: Store<'_>,
    decided: &Decided,
    direction: Option<&Direction>,
) -> Result<Exit, Stop> {
    let outcomes = &decided.outcomes;
    let refused = outcomes.iter().any(Outcome::is_refused);
    let exit = if refused { Exit::Findings } else { Exit::Ok };
    if !args.json {
        report::out(outcome::text(outcomes).trim_end());
    }
    let lost = decided.lost(&store);
    if decided.states.is_empty() && lost.is_none() && direction.is_none() {
        tell(args, outcomes, &[], &[]);
        return Ok(exit);
    }
    check_refused(source, outcomes, lost.as_deref())?;
    let mut lines: Vec<String> = decided.broken().iter().map(to_go).collect();
    lines.extend(direction.map(|it| format!("the source will copy {it}, as the file says")));
    if args.json {
        lines.extend(outcome::text(outcomes).lines().map(ToOwned::to_owned));
    }
    let count = outcomes.iter().filter(|outcome| outcome.is_change()).count();
    let question = format!("Save these positions of {count} partitions of {:?}?", args.source);
    ask(args.yes, &question, &lines)?;
    check_ends(plan, source, outcomes)?;
    direction.map_or(Ok(()), |it| store.set_direction(&source.key, it))?;
    let (written, aside) = decided.save(plan, source, &mut store)?;
    let reversed = outcomes.iter().filter_map(|outcome| outcome.replaced.as_ref());
    let reversed: BTreeSet<_> = reversed.map(|old| &old.upstream).collect();
    store.release_topics(&source.key, |name| reversed.contains(name))?;
    if let Store::Etcd(source) = &mut store {
        source.complete()?;
    }
    tell(args, outcomes, &written, &aside);
    Ok(exit)
}

/// Returns the old and the new name of each unreadable file.
fn write_files(
    dir: &Path,
    files: &StateFiles,
    broken: &[FoundFile],
    states: &[SourceState],
) -> Result<SetAside, Stop> {
    let aside = set_aside(broken).map_err(|(path, error)| {
        let message = format!("setting {path} aside failed: {error}; nothing was written");
        Stop::Other(Exit::State, message)
    })?;
    forget::write(dir, files, states).map_err(|message| {
        let moved: String =
            aside.iter().map(|(from, to)| format!("; {from} is now {to}")).collect();
        Stop::Other(Exit::State, format!("{message}{moved}"))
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
fn check_refused(
    source: &MirrorPlan,
    outcomes: &[Outcome],
    lost: Option<&str>,
) -> Result<(), Stop> {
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
    Err(Stop::Other(Exit::State, message))
}

/// Checks that the destination has not been written to since the search.
fn check_ends(plan: &Config, source: &MirrorPlan, outcomes: &[Outcome]) -> Result<(), Stop> {
    let written = outcomes.iter().filter(|outcome| outcome.entry.is_some());
    let (of, seen): (Vec<_>, Vec<_>) =
        written.filter_map(|o| Some(((o.downstream.clone(), o.partition?), o.end?))).unzip();
    let ends = look::ends(plan, source, &of).map_err(peer)?;
    for (((topic, partition), seen), now) in of.iter().zip(seen).zip(ends) {
        if seen != now {
            let message = format!(
                "the destination {topic} partition {partition} ended at offset {seen} and now ends \
                 at {now}: a producer is writing to it; nothing was changed; stop that producer, \
                 then run the same command again"
            );
            return Err(Stop::Other(Exit::Findings, message));
        }
    }
    Ok(())
}

fn tell(args: &RebuildArgs, outcomes: &[Outcome], names: &[String], aside: &[(String, String)]) {
    if args.json {
        let aside: Vec<_> =
            aside.iter().map(|(from, to)| json!({"from": from, "to": to})).collect();
        let partitions: Vec<_> = outcomes.iter().map(Outcome::json).collect();
        let report = json!({
            "source": args.source,
            "written": names,
            "set_aside": aside,
            "partitions": partitions,
        });
        return report::out(&report.to_string());
    }
    for (from, to) in aside {
        report::out(&format!("{from} is now {to}"));
    }
    let source = &args.source;
    if !names.is_empty() {
        report::out(&format!("{source}: wrote {}", names.join(", ")));
    } else if aside.is_empty() {
        report::out(&format!("{source}: nothing was changed"));
    } else {
        report::out(&format!("{source}: no position was written"));
    }
    if !aside.is_empty() {
        for outcome in outcomes.iter().filter(|outcome| outcome.begins_anew()) {
            report::out(&format!("{}: no position is saved; it begins as new", outcome.name()));
        }
    }
}

fn peer(message: String) -> Stop {
    Stop::Other(Exit::Peer, format!("{message}; nothing was changed"))
}
