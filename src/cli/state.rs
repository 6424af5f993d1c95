//! `tidegate state show | reset | rebuild | export`: inspects and changes saved positions.
//!
//! `show` takes no lock and can run beside a daemon. `reset` takes the lock, asks for confirmation,
//! and renames files instead of deleting them; for one topic or partition it rewrites them
//! ([`forget`]). Neither reads passwords or tokens. [`rebuild`] takes the lock, queries the
//! clusters, and asks for confirmation. Beside a daemon, the lock is that of one source
//! ([`LocalSource`]). For a source of a group, the state and the lock are in etcd
//! ([`shared`]).
#![allow(clippy::disallowed_methods)] // an operator's command, no shard runs

mod control;
mod export;
mod forget;
pub mod rebuild;
mod routed;
mod shared;
mod store;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;

use self::control::ControlReport;
use self::forget::{Removed, Selection};
use super::Exit;
use super::confirm::{Declined, confirm};
use super::local_source::LocalSource;
use super::remote::SourceHandle;
use super::report::{self, table, utc};
use super::saved_state::{Failure, Location, SavedState};
use super::shared_source::SharedSource;
use super::statedir;
use crate::batch::TopicName;
pub use crate::compat::paths::cli_state::*;
use crate::config::{self, Config};
use crate::shard::driver::clock::wall;
use crate::shard::driver::files;
use crate::statefile::StateFiles;
use crate::statefile::control::ControlState;
use crate::statefile::inspect::{
    FeedReport, FileReport, FoundFile, SourceReport, TopicReport, report as merge,
};
use crate::statefile::routed::OFFSETS_KIND;

#[derive(Debug, Subcommand)]
pub(super) enum StateAction {
    /// Show the saved positions, gap records and repeat records
    Show(ShowArgs),
    /// Reset the positions of a source (its files are renamed), a topic or a partition, so that the
    /// next start treats them as new
    Reset(ResetArgs),
    /// Rebuild positions from the destination after a state file was lost or the two sides
    /// diverged, or set the position of a partition
    Rebuild(rebuild::RebuildArgs),
    /// Move the state of a group's sources from etcd into state_dir, to run without coordination
    Export(export::ExportArgs),
}

/// Arguments of `tidegate state show`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Print the complete saved state as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Only this source
    pub source: Option<String>,
}

/// Arguments of `tidegate state reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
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
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

impl StateAction {
    pub fn run(&self, json: bool) -> Exit {
        let result = match self {
            Self::Show(args) => show(args),
            Self::Reset(args) => reset(args),
            Self::Rebuild(args) => rebuild::run(args),
            Self::Export(args) => export::run(args),
        };
        exit_of(json, result)
    }
}

pub(crate) fn exit_of(json: bool, result: Result<Exit, Stop>) -> Exit {
    match result {
        Ok(exit) => exit,
        Err(Stop::Config(errors)) => report::fail_config(json, &errors),
        Err(Stop::Other(exit, message)) => report::fail(json, exit, &message),
    }
}

/// Why a command did not do what was asked.
pub(crate) enum Stop {
    Config(config::ConfigErrors),
    Other(Exit, String),
}

impl From<Declined> for Stop {
    fn from(Declined(why): Declined) -> Stop {
        Stop::Other(Exit::Usage, why.to_owned())
    }
}

impl From<Failure> for Stop {
    fn from((exit, message): Failure) -> Stop {
        Stop::Other(exit, message)
    }
}

impl From<statedir::StateDirError> for Stop {
    fn from(error: statedir::StateDirError) -> Stop {
        Stop::Other(Exit::State, error.to_string())
    }
}

fn load(path: &Path) -> Result<Config, Stop> {
    Config::load_without_credentials(path).map_err(Stop::Config)
}

/// `file` tells how to reach a daemon that runs.
fn lock_local<'a>(plan: &'a Config, key: &'a str, file: &Path) -> Result<LocalSource<'a>, Failure> {
    LocalSource::lock(plan, key, || SourceHandle::new(key, file, None, None, None))
}

/// Asks for confirmation, unless `--yes` has given it.
fn ask(is_confirmed: bool, question: &str, lines: &[String]) -> Result<(), Declined> {
    if is_confirmed {
        return Ok(());
    }
    let (stdin, lines) = (io::stdin(), lines.iter().map(String::as_str).collect::<Vec<_>>());
    confirm(question, &lines, stdin.is_terminal(), &mut stdin.lock())
}

/// What `state show --json` prints.
#[derive(Serialize)]
struct Shown {
    sources: Vec<ShownSource>,
}

#[derive(Serialize)]
struct ShownSource {
    #[serde(flatten)]
    entries: SourceReport,
    /// Absent for a source that has nothing to do with a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    location: Option<&'static str>,
    /// Why only the cache is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    checkpoints: Vec<routed::CheckpointReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<routed::SnapshotReport>,
    #[serde(flatten)]
    control: ControlReport,
}

pub(crate) fn show(args: &ShowArgs) -> Result<Exit, Stop> {
    let plan = load(&args.config)?;
    let mut saved = SavedState::read(&plan)?;
    if let Some(source) = &args.source {
        check_source(&plan, &saved, source)?;
        saved.files = saved.files.of(source);
        saved.elsewhere.retain(|key, _| **key == **source);
    }
    let files = &saved.files;
    let mut sources = merge(files).sources;
    for source in files.controlled().chain(saved.elsewhere.keys().map(|key| &**key)) {
        if let Err(place) = sources.binary_search_by(|it| it.source.as_str().cmp(source)) {
            let (files, feeds, captures) = Default::default();
            sources.insert(place, SourceReport { source: source.into(), files, feeds, captures });
        }
    }
    let sources = sources.into_iter().map(|entries| ShownSource {
        location: match saved.elsewhere.get(&*entries.source) {
            Some(Location::Etcd) => Some("etcd"),
            Some(Location::Unavailable(_)) => Some("cache"),
            Some(Location::StateDir) | None => plan.coordination.as_ref().map(|_| "state_dir"),
        },
        error: saved.require(&entries.source).err().map(|(_, why)| why),
        control: ControlReport::new(&control::current(files, &entries.source)),
        checkpoints: routed::checkpoints(files, &entries.source),
        snapshots: routed::snapshots(files, &entries.source),
        entries,
    });
    let merged = Shown { sources: sources.collect() };
    if args.json {
        let text = serde_json::to_string(&merged)
            .map_err(|error| Stop::Other(Exit::State, error.to_string()))?;
        report::out(&text);
    } else if merged.sources.is_empty() {
        report::out(&format!("no saved positions in {}", plan.daemon.state_dir.display()));
    } else {
        let texts: Vec<String> = merged.sources.iter().map(|it| source_text(it, files)).collect();
        report::out(texts.join("\n").trim_end());
    }
    let broken = files.iter().any(|file| file.state.is_err());
    let unavailable = saved.elsewhere.keys().find_map(|source| saved.require(source).err());
    Ok(if broken { Exit::State } else { unavailable.map_or(Exit::Ok, |(exit, _)| exit) })
}

/// Checks that the source exists in the configuration or has state.
fn check_source(plan: &Config, saved: &SavedState, source: &str) -> Result<(), Stop> {
    let mut known: Vec<&str> = plan.sources().map(|(key, _)| &**key).collect();
    known.extend(saved.files.iter().map(|file| &*file.source).chain(saved.files.controlled()));
    known.extend(saved.elsewhere.keys().map(|key| &**key));
    known.sort_unstable();
    known.dedup();
    if known.contains(&source) {
        return Ok(());
    }
    let message = format!("there is no source {source:?}; expected one of {}", known.join(", "));
    Err(Stop::Other(Exit::Usage, message))
}

fn source_text(shown: &ShownSource, files: &StateFiles) -> String {
    let ShownSource { entries: source, location, error, checkpoints, snapshots, control } = shown;
    let mut text = format!("{}\n", source.source);
    text.extend(match error {
        Some(why) => {
            Some(format!("  {why}\n  only the local cache is shown; it may be outdated\n"))
        }
        None => location.map(|location| format!("  the state is in {location}\n")),
    });
    for file in &source.files {
        let line = match (&file.error, file.generation, file.saved_at_us) {
            (Some(error), ..) => format!("  {error}\n"),
            (None, generation, saved_at) => format!(
                "  {}: generation {}, saved {}, {}\n",
                file.file,
                generation.unwrap_or_default(),
                utc(saved_at.unwrap_or_default()),
                content(file, files.opaque(&source.source, file.shard).len()),
            ),
        };
        text.push_str(&line);
    }
    text.push_str(&routed::slots_text(&source.captures));
    text.push_str(&routed::snapshots_text(snapshots));
    text.push_str(&routed::checkpoints_text(checkpoints));
    let head = [
        "partition",
        "position",
        "delta",
        "messages",
        "errors",
        "resets",
        "gaps",
        "missing",
        "stop",
        "topic",
    ];
    text.push_str(&indented_table(&head, source.feeds.iter().map(feed_row)));
    for feed in &source.feeds {
        text.push_str(&feed_details(feed));
    }
    text.extend(control.lines().iter().map(|line| format!("  {line}\n")));
    text
}

fn content(file: &FileReport, checkpoints: usize) -> String {
    let count = |count, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let has_others = file.captures + checkpoints > 0;
    let parts = [
        (file.feeds > 0 || !has_others).then(|| format!("{} partitions", file.feeds)),
        (file.captures > 0).then(|| count(file.captures, "replication slot")),
        (checkpoints > 0).then(|| count(checkpoints, "checkpoint")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// A table below the name of its source.
fn indented_table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = rows.collect();
    if rows.is_empty() {
        return String::new();
    }
    table(head, &rows).lines().map(|line| format!("  {line}\n")).collect()
}

fn feed_row(feed: &FeedReport) -> Vec<String> {
    let counters = &feed.counters;
    vec![
        feed.partition.to_string(),
        feed.position.to_string(),
        feed.deltas.last().map_or(0, |piece| piece.delta).to_string(),
        counters.messages.to_string(),
        counters.errors.to_string(),
        counters.resets.to_string(),
        counters.gaps.to_string(),
        counters.gap_messages.to_string(),
        if feed.clean_stop { "clean" } else { "open" }.to_owned(),
        topic_text(feed),
    ]
}

fn topic_text(feed: &FeedReport) -> String {
    let upstream = format!("{}/{}", feed.upstream.stream, feed.upstream.topic);
    if feed.upstream == feed.downstream {
        return upstream;
    }
    format!("{upstream} → {}/{}", feed.downstream.stream, feed.downstream.topic)
}

/// The details of a feed that do not fit its table row.
fn feed_details(feed: &FeedReport) -> String {
    let name = format!("{} partition {}", topic_text(feed), feed.partition);
    let mut text = String::new();
    for piece in feed.deltas.iter().filter(|_| feed.deltas.len() > 1) {
        let (from, delta) = (piece.from_upstream, piece.delta);
        text.push_str(&format!("  {name}: delta {delta} from offset {from} on\n"));
    }
    for gap in &feed.gaps {
        let (first, last, found) = (gap.first, gap.last, utc(gap.found_at_us));
        text.push_str(&format!(
            "  {name}: gap of {} messages, offsets {first} to {last}, found {found}\n",
            gap.messages
        ));
    }
    for it in &feed.repeats {
        let (first, last, found) = (it.first, it.last, utc(it.found_at_us));
        text.push_str(&format!(
            "  {name}: copied again: {} messages, offsets {first} to {last}, accepted {found}\n",
            it.messages
        ));
    }
    text
}

pub(crate) fn reset(args: &ResetArgs) -> Result<Exit, Stop> {
    let mut plan = load(&args.config)?;
    let written = match args.topic {
        Some(_) => None,
        None => store::written_direction(&args.config, &plan, &args.source)?,
    };
    written.iter().for_each(|direction| plan.set_direction(&args.source, direction));
    if let Some(source) = SharedSource::open(&plan, &args.source)? {
        return shared::reset(args, &plan, source, written);
    }
    let local = lock_local(&plan, &args.source, &args.config)?;
    let dir = local.dir;
    let saved = SavedState { files: local.read()?, ..SavedState::default() };
    check_source(&plan, &saved, &args.source)?;
    let files = saved.files.of(&args.source);
    if let Some(topic) = &args.topic {
        let selection = Selection { topic, partition: args.partition };
        return reset_some(args, &plan, dir, &files, selection);
    }
    let has_control = files.controlled().next().is_some();
    if !files.is_empty() || has_control {
        let mut lines: Vec<String> = files.iter().map(|file| file.file.clone()).collect();
        let (source, count) = (&args.source, files.len());
        lines.push(next_start(&plan, &files, source).to_owned());
        let question = format!("Forget the positions of {source:?}, {count} file(s)?");
        ask(args.yes, &question, &lines)?;
    }
    end_import(args, &plan)?;
    written.map_or(Ok(()), |direction| store::set_direction(dir, &args.source, &direction))?;
    control::remember(dir, &plan, &files, &args.source)?;
    let moved = set_aside(&files).map_err(|(path, error)| {
        let message = format!("setting {path} aside failed: {error}; nothing after it was touched");
        Stop::Other(Exit::State, message)
    })?;
    let kept = control::remembering(ControlState::default(), &plan, &files, &args.source);
    control::write(dir, &files, &args.source, &kept)
        .map_err(|message| Stop::Other(Exit::State, message))?;
    if args.json {
        let list: Vec<_> = moved.iter().map(|(from, to)| json!({"from": from, "to": to})).collect();
        report::out(&json!({"source": args.source, "set_aside": list}).to_string());
    } else if moved.is_empty() && !has_control {
        report::out(&format!("{}: no saved positions", args.source));
    } else {
        for (from, to) in &moved {
            report::out(&format!("{from} is now {to}"));
        }
        report::out(&format!("{}: {}", args.source, next_start(&plan, &files, &args.source)));
    }
    Ok(Exit::Ok)
}

/// Keeps the next start from taking the position in `import_state` for the one that is reset.
fn end_import(args: &ResetArgs, plan: &Config) -> Result<(), Stop> {
    let (source, dir) = (args.source.as_str(), &plan.daemon.state_dir);
    let Some(path) = plan.imports.get(source) else { return Ok(()) };
    let marker = crate::control::import::mark(dir, source).map_err(|error| {
        Stop::Other(Exit::State, format!("writing to {dir:?} failed: {error}; nothing was reset"))
    })?;
    if !args.json {
        report::out(&format!("{source}: {path:?} is not imported unless {marker:?} is removed"));
    }
    Ok(())
}

/// What a source does at its next start without the positions in `files`.
fn next_start(plan: &Config, files: &StateFiles, source: &str) -> &'static str {
    let routed = plan.routed.iter().find(|it| *it.delivery.key == *source);
    // Without a position, only the configuration tells the kind.
    let is_capture = routed.filter(|_| files.is_empty()).map(|it| it.capture().is_some());
    let opaque = files.newest_opaque(source);
    if opaque.iter().any(|(_, it)| it.checkpoint.kind != OFFSETS_KIND) || is_capture == Some(false)
    {
        return "the next start begins as the first one did, so messages may be sent again; unread \
            ones are skipped if initial_offset is \"latest\" or \"now\", and exclude_columns does \
            not follow earlier renames";
    }
    if files.usable().any(|state| !state.captures.is_empty()) || is_capture == Some(true) {
        return "the next start begins where the replication slot was confirmed, or creates a new \
            slot and begins there; earlier changes are not captured";
    }
    "the next start begins at initial_offset, or at the first message if from and to were swapped; \
     a destination that has messages already is handled by on_nonempty_destination"
}

/// Resets one topic or partition of a source.
fn reset_some(
    args: &ResetArgs,
    plan: &Config,
    dir: &Path,
    files: &StateFiles,
    selection: Selection<'_>,
) -> Result<Exit, Stop> {
    let state_stop = |message| Stop::Other(Exit::State, message);
    let rewrite = forget::plan(files, selection, wall().0).map_err(state_stop)?;
    let before = control::current(files, &args.source);
    let kept = control::without(before.clone(), selection);
    if rewrite.removed.is_empty() && kept == before {
        return Err(Stop::Other(Exit::Usage, nothing_matches(args, files, selection)));
    }
    let lines: Vec<String> = rewrite.removed.iter().map(removed_text).collect();
    let question = format!("Forget the positions of {} of {:?}?", selection.text(), args.source);
    ask(args.yes, &question, &lines)?;
    end_import(args, plan)?;
    control::remember(dir, plan, files, &args.source)?;
    forget::write(dir, files, &rewrite.states).map_err(state_stop)?;
    let kept = control::remembering(kept, plan, files, &args.source);
    control::write(dir, files, &args.source, &kept).map_err(state_stop)?;
    tell_removed(args, selection, &rewrite.removed);
    Ok(Exit::Ok)
}

fn tell_removed(args: &ResetArgs, selection: Selection<'_>, removed: &[Removed]) {
    if args.json {
        let removed: Vec<_> = removed.iter().map(removed_json).collect();
        return report::out(&json!({"source": args.source, "removed": removed}).to_string());
    }
    for line in removed.iter().map(removed_text) {
        report::out(&format!("removed {line}"));
    }
    report::out(&format!(
        "{}: {} starts as new; everything else keeps its position",
        args.source,
        selection.text()
    ));
}

fn nothing_matches(args: &ResetArgs, files: &[FoundFile], selection: Selection<'_>) -> String {
    let merged = merge(files);
    let feeds = merged.sources.iter().flat_map(|source| &source.feeds);
    let mut known: Vec<String> = feeds
        .map(|feed| {
            let TopicReport { stream, topic } = &feed.upstream;
            format!("{stream}/{topic} partition {}", feed.partition)
        })
        .collect();
    known.dedup();
    let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
    format!(
        "no position of {} is saved for source {:?}; saved are: {known}; nothing was changed",
        selection.text(),
        args.source
    )
}

fn removed_text(removed: &Removed) -> String {
    let Removed { file, upstream, partition, position, .. } = removed;
    format!("{upstream} partition {partition}, position {position}, from {file}")
}

fn removed_json(removed: &Removed) -> serde_json::Value {
    let topic = |name: &TopicName| json!({"stream": *name.stream, "topic": *name.topic});
    json!({
        "file": removed.file,
        "upstream": topic(&removed.upstream),
        "downstream": topic(&removed.downstream),
        "partition": removed.partition,
        "position": removed.position,
    })
}

/// Renames the files so that the daemon ignores them.
fn set_aside(files: &[FoundFile]) -> Result<Vec<(String, String)>, (String, io::Error)> {
    // Microseconds keep the names of two resets within one second distinct.
    let stamp = wall().0;
    let aside = |file: &FoundFile| {
        let to = files::set_aside(Path::new(&file.file), stamp);
        to.map(|to| (file.file.clone(), to.display().to_string()))
            .map_err(|error| (file.file.clone(), error))
    };
    files.iter().map(aside).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(terminal: bool, mut answer: &[u8]) -> bool {
        confirm("Forget orders?", &[], terminal, &mut answer).is_ok()
    }

    #[test]
    fn only_a_clear_yes_on_a_terminal_forgets_positions() {
        assert!(asked(true, b"y\n") && asked(true, b" yes \n"));
        for answer in [&b""[..], b"\n", b"n\n", b"yep\n", b"orders\n", b"\xff\n"] {
            assert!(!asked(true, answer), "{answer:?}");
        }
        assert!(!asked(false, b"y\n"));
    }
}
