//! `tidegate state show | reset | rebuild | export`: the arguments and the output of the commands
//! that inspect and change saved positions.
//!
//! `show` takes no lock and can run beside a daemon. The other commands take the source's lock and
//! ask for confirmation; their logic is in [`crate::ops::state`] and [`crate::ops::rebuild`]. Only
//! `rebuild` reads passwords and tokens, because it queries the clusters.

mod rebuild;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;

use super::confirm::Terminal;
use super::remote::{DaemonFlags, SourceHandle};
use super::report;
use crate::batch::{TopicName, shown_topic};
use crate::ops::exit::{CommandError, Exit};
use crate::ops::state::forget::{EntrySelection, RemovedEntry};
use crate::ops::state::recopy::{RecopyMode, RecopyRequest};
use crate::ops::state::reset::{ResetOutcome, ResetRequest, removed_text};
use crate::ops::state::saved::{Location, SavedState};
use crate::ops::state::{self, check_source, load};
use crate::ops::text::{table, utc};
use crate::statefile::control::{ControlState, TopicPair};
use crate::statefile::inspect::{
    CaptureReport, FeedReport, FileReport, SourceReport, TopicReport, report as merge, topic_report,
};
use crate::statefile::routed::{Checkpoint, DeliveryCounters};
use crate::statefile::{OpaqueState, StateFile, StateFiles};

#[derive(Debug, Subcommand)]
pub(super) enum StateAction {
    /// Show the saved positions, gap records and repeat records
    Show(ShowArgs),
    /// Make the next start treat a source, a topic or a partition as new. Resetting a whole source
    /// renames its state files
    Reset(ResetArgs),
    /// Rebuild positions from the destination after a state file was lost or the two sides
    /// diverged, or set the position of a partition
    Rebuild(rebuild::RebuildArgs),
    /// Move the state of a group's sources from etcd into state_dir, to run without coordination
    Export(ExportArgs),
}

/// Arguments of `tidegate state show`.
#[derive(Debug, Args)]
pub(super) struct ShowArgs {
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
pub(super) struct ResetArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The name of the source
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
    /// Append the whole upstream topic to its copy. Messages that the copy already has are
    /// duplicated
    #[arg(long, requires = "topic", conflicts_with = "refill")]
    append: bool,
    /// Recopy the partitions that the destination has lost, from upstream's first message
    #[arg(long, requires = "topic")]
    refill: bool,
}

impl ResetArgs {
    fn recopy_mode(&self) -> Option<RecopyMode> {
        self.append.then_some(RecopyMode::Append).or(self.refill.then_some(RecopyMode::Refill))
    }
}

/// Arguments of `tidegate state export`.
#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Only this source
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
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
            Self::Export(args) => export(args),
        };
        report::exit_or_fail(json, result)
    }
}

/// What `state show --json` prints.
#[derive(Serialize)]
struct ShownState {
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
    checkpoints: Vec<CheckpointReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<SnapshotReport>,
    #[serde(flatten)]
    control: ControlReport,
}

fn show(args: &ShowArgs) -> Result<Exit, CommandError> {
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
        control: ControlReport::new(&state::control::current(files, &entries.source)),
        checkpoints: checkpoints(files, &entries.source),
        snapshots: snapshots(files, &entries.source),
        entries,
    });
    let merged = ShownState { sources: sources.collect() };
    if args.json {
        let text = serde_json::to_string(&merged)
            .map_err(|error| CommandError::Other(Exit::State, error.to_string()))?;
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
                content(file, {
                    let is_it =
                        |it: &&StateFile| *it.source == *source.source && it.shard == file.shard;
                    let entries = files.usable().filter(is_it).flat_map(|it| &it.opaque_entries);
                    let entries = entries.filter(|entry| !entry.checkpoint.is_mirror_acks());
                    entries.filter(|entry| !entry.checkpoint.is_tails()).count()
                }),
            ),
        };
        text.push_str(&line);
    }
    text.push_str(&slots_text(&source.captures));
    text.push_str(&snapshots_text(snapshots));
    text.push_str(&checkpoints_text(checkpoints));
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
    let upstream = shown_topic(&feed.upstream.stream, &feed.upstream.topic);
    if feed.upstream == feed.downstream {
        return upstream;
    }
    format!("{upstream} → {}", shown_topic(&feed.downstream.stream, &feed.downstream.topic))
}

/// The details of a feed that do not fit its table row.
fn feed_details(feed: &FeedReport) -> String {
    let name = format!("{} partition {}", topic_text(feed), feed.partition);
    let mut text = String::new();
    for piece in feed.deltas.iter().filter(|_| feed.deltas.len() > 1) {
        let from = piece.from_upstream;
        let delta = piece.delta;
        text.push_str(&format!("  {name}: delta {delta} from offset {from} on\n"));
    }
    for gap in &feed.gaps {
        let first = gap.first;
        let last = gap.last;
        let found = utc(gap.found_at_us);
        text.push_str(&format!(
            "  {name}: gap of {} messages, offsets {first} to {last}, found {found}\n",
            gap.messages
        ));
    }
    for it in &feed.repeats {
        let first = it.first;
        let last = it.last;
        let found = utc(it.found_at_us);
        text.push_str(&format!(
            "  {name}: copied again: {} messages, offsets {first} to {last}, accepted {found}\n",
            it.messages
        ));
    }
    text
}

fn reset(args: &ResetArgs) -> Result<Exit, CommandError> {
    let request = ResetRequest {
        config: &args.config,
        source: args.source.clone(),
        selection: args
            .topic
            .as_deref()
            .map(|topic| EntrySelection { topic, partition: args.partition }),
        operator: &Terminal { yes: args.yes, json: args.json },
        connect: &|| SourceHandle::connect(&args.source, &args.config, &DaemonFlags::default()),
    };
    if let Some((selection, mode)) = request.selection.zip(args.recopy_mode()) {
        let start = match mode {
            RecopyMode::Append => "at upstream's first message",
            RecopyMode::Refill => "at upstream's first message where its copy is lost",
        };
        let recopy = RecopyRequest { reset: &request, selection, mode };
        match recopy.run()? {
            None if !args.json => report::out(&format!(
                "{}: {} has no lost copy left to refill; nothing was changed",
                args.source,
                selection.text()
            )),
            removed => print_removed(args, selection, &removed.unwrap_or_default(), start),
        }
        return Ok(Exit::Ok);
    }
    match state::reset::reset(&request)? {
        ResetOutcome::NothingSaved => print_set_aside(args, &[], "no saved positions"),
        ResetOutcome::Source { aside, next_start } => print_set_aside(args, &aside, next_start),
        ResetOutcome::Part { selection, removed } => {
            print_removed(args, selection, &removed, "as new")
        }
    }
    Ok(Exit::Ok)
}

fn print_set_aside(args: &ResetArgs, aside: &[(String, String)], conclusion: &str) {
    if args.json {
        let list: Vec<_> = aside.iter().map(|(from, to)| json!({"from": from, "to": to})).collect();
        return report::out(&json!({"source": args.source, "set_aside": list}).to_string());
    }
    for (from, to) in aside {
        report::out(&format!("{from} is now {to}"));
    }
    report::out(&format!("{}: {conclusion}", args.source));
}

fn print_removed(
    args: &ResetArgs,
    selection: EntrySelection<'_>,
    removed: &[RemovedEntry],
    start: &str,
) {
    if args.json {
        let removed: Vec<_> = removed.iter().map(removed_json).collect();
        return report::out(&json!({"source": args.source, "removed": removed}).to_string());
    }
    for line in removed.iter().map(removed_text) {
        report::out(&format!("removed {line}"));
    }
    report::out(&format!(
        "{}: {} starts {start}; everything else keeps its position",
        args.source,
        selection.text()
    ));
}

fn removed_json(removed: &RemovedEntry) -> serde_json::Value {
    let topic = |name: &TopicName| json!({"stream": *name.stream, "topic": *name.topic});
    json!({
        "file": removed.file,
        "upstream": topic(&removed.upstream),
        "downstream": topic(&removed.downstream),
        "partition": removed.partition,
        "position": removed.position,
    })
}

fn export(args: &ExportArgs) -> Result<Exit, CommandError> {
    let terminal = Terminal { yes: args.yes, json: args.json };
    let keys = state::export::export(&args.config, args.source.as_deref(), &terminal)?;
    report::out(&match (args.json, keys.is_empty()) {
        (true, _) => json!({"exported": keys}).to_string(),
        (false, true) => "etcd has no state to export".to_owned(),
        (false, false) => "remove [coordination] before the next start, or the group adopts the \
                           state again"
            .to_owned(),
    });
    Ok(Exit::Ok)
}

/// The starts and stops of one source.
#[derive(Serialize)]
struct ControlReport {
    starts: Vec<StartReport>,
    stops: Vec<StopReport>,
}

#[derive(Serialize)]
struct TopicOrPartition {
    upstream: TopicReport,
    downstream: TopicReport,
    partition: Option<u32>,
}

#[derive(Serialize)]
struct StartReport {
    #[serde(flatten)]
    place: TopicOrPartition,
    position: u64,
    seen_at_us: u64,
}

#[derive(Serialize)]
struct StopReport {
    #[serde(flatten)]
    place: TopicOrPartition,
    reason: String,
    detail: String,
    position: u64,
    since_us: u64,
}

impl ControlReport {
    pub fn new(state: &ControlState) -> ControlReport {
        let starts = state.starts.iter().flat_map(|(topic, start)| {
            start.offsets.iter().map(|(partition, offset)| StartReport {
                place: TopicOrPartition::new(topic, Some(*partition)),
                position: *offset,
                seen_at_us: start.seen_at,
            })
        });
        let stops = state.stops.iter().map(|((topic, partition), stop)| StopReport {
            place: TopicOrPartition::new(topic, *partition),
            reason: stop.reason.clone(),
            detail: stop.detail.clone(),
            position: stop.position,
            since_us: stop.since,
        });
        ControlReport { starts: starts.collect(), stops: stops.collect() }
    }

    /// One line for each start and each stop.
    pub fn lines(&self) -> Vec<String> {
        let starts = self.starts.iter().map(|StartReport { place, position, seen_at_us }| {
            format!(
                "{}: starts at offset {position}, first seen {}",
                place.text(),
                utc(*seen_at_us)
            )
        });
        let stops =
            self.stops.iter().map(|StopReport { place, reason, detail, since_us, .. }| {
                format!(
                    "{}: stopped with {reason} since {}: {detail}",
                    place.text(),
                    utc(*since_us)
                )
            });
        starts.chain(stops).map(|line| line.replace(char::is_control, "?")).collect()
    }
}

impl TopicOrPartition {
    fn new((upstream, downstream): &TopicPair, partition: Option<u32>) -> TopicOrPartition {
        let (upstream, downstream) = (topic_report(upstream), topic_report(downstream));
        TopicOrPartition { upstream, downstream, partition }
    }

    fn text(&self) -> String {
        let TopicReport { stream, topic } = &self.upstream;
        let partition = self.partition.map(|it| format!(" partition {it}")).unwrap_or_default();
        format!("{}{partition}", shown_topic(stream, topic))
    }
}

/// The newest entry of one kind of source.
#[derive(Serialize)]
struct CheckpointReport {
    kind: String,
    version: u16,
    position: String,
    /// The shard whose file holds the entry.
    shard: u16,
    epoch: u64,
    sequence: u64,
    clean_stop: bool,
    counters: DeliveryCounters,
}

fn checkpoints(files: &StateFiles, source: &str) -> Vec<CheckpointReport> {
    let report = |(file, entry): (&StateFile, &OpaqueState)| CheckpointReport {
        kind: entry.checkpoint.kind.clone(),
        version: entry.checkpoint.version,
        position: entry.checkpoint.display.clone(),
        shard: file.shard,
        epoch: entry.delivery.epoch,
        sequence: entry.delivery.sequence,
        clean_stop: entry.delivery.clean_stop,
        counters: entry.delivery.counters,
    };
    let entries = files.newest_opaque(source).into_iter();
    entries.filter(|(_, entry)| !entry.checkpoint.is_tails()).map(report).collect()
}

fn checkpoints_text(checkpoints: &[CheckpointReport]) -> String {
    let rows = checkpoints.iter().map(|it| {
        let DeliveryCounters { messages, errors, resets, .. } = it.counters;
        let [messages, errors, resets] = [messages, errors, resets].map(|n| n.to_string());
        let stop = if it.clean_stop { "clean" } else { "open" }.to_owned();
        vec![it.kind.clone(), it.position.clone(), messages, errors, resets, stop]
    });
    indented_table(&["kind", "position", "messages", "errors", "resets", "stop"], rows)
}

/// The snapshot of one table. Its keys are values of rows, and are not shown.
#[derive(Serialize)]
struct SnapshotReport {
    slot: String,
    schema: String,
    table: String,
    condition: Option<String>,
    rows: u64,
    done: bool,
}

fn snapshots(files: &StateFiles, source: &str) -> Vec<SnapshotReport> {
    let mut reports = Vec::new();
    for entry in files.newest_slots(source) {
        let Checkpoint::Slot(slot, snapshots, _) = entry.checkpoint else { continue };
        reports.extend(snapshots.tables.into_iter().map(|it| SnapshotReport {
            slot: slot.slot.clone(),
            rows: it.cursor.rows,
            done: it.cursor.is_done(),
            schema: it.schema,
            table: it.name,
            condition: it.condition,
        }));
    }
    reports
}

fn snapshots_text(snapshots: &[SnapshotReport]) -> String {
    let line = |SnapshotReport { slot, schema, table, condition, rows, done }: &SnapshotReport| {
        let table = format!("{schema}.{table}");
        let condition = condition.as_ref().map(|it| format!(" where {it:?}")).unwrap_or_default();
        let stage = if *done { "done" } else { "unfinished" };
        format!(
            "  {slot}: the snapshot of {table:?}{condition} is {stage}, with {rows} rows sent\n"
        )
    };
    snapshots.iter().map(line).collect()
}

/// A table of the slots, followed by the details that do not fit into a row.
fn slots_text(captures: &[CaptureReport]) -> String {
    let head = ["slot", "position", "timeline", "messages", "errors", "gaps", "stop", "database"];
    let mut text = indented_table(&head, captures.iter().map(row));
    text.extend(captures.iter().map(details));
    text
}

fn row(capture: &CaptureReport) -> Vec<String> {
    vec![
        capture.slot.clone(),
        capture.position.clone(),
        capture.timeline.to_string(),
        capture.counters.messages.to_string(),
        capture.counters.errors.to_string(),
        capture.counters.gaps.to_string(),
        if capture.clean_stop { "clean" } else { "open" }.to_owned(),
        format!("{}, system {}", capture.database, capture.system_id),
    ]
}

fn details(capture: &CaptureReport) -> String {
    let name = &capture.slot;
    let mut text = String::new();
    if let Some(next) = &capture.unfinished {
        let rows = next.rows;
        let xid = next.xid;
        let lsn = &next.final_lsn;
        text.push_str(&format!(
            "  {name}: {rows} rows of transaction {xid}, committed at {lsn}, are done\n"
        ));
    }
    if let Some(at) = capture.last_abandon_at_us {
        text.push_str(&format!("  {name}: a batch was last abandoned {}\n", utc(at)));
    }
    for table in &capture.routed {
        let schema = &table.schema;
        let columns = table.columns.join(", ");
        text.push_str(&format!("  {name}: {schema}.{} is routed by {columns}\n", table.table));
    }
    for gap in &capture.gaps {
        let first = &gap.first;
        let last = &gap.last;
        let found = utc(gap.found_at_us);
        text.push_str(&format!(
            "  {name}: gap of {} bytes of WAL, {first} to {last}, found {found}: {}\n",
            gap.bytes, gap.why
        ));
    }
    text
}
