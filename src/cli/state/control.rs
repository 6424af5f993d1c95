//! A mirror's control file in `tidegate state show` and `tidegate state reset`.

use std::path::Path;

use serde::Serialize;

use super::forget::Selection;
use crate::batch::TopicName;
use crate::cli::Exit;
use crate::cli::report::utc;
use crate::cli::saved_state::Failure;
use crate::config::{Config, InitialOffset};
use crate::control::control_file;
use crate::statefile::StateFiles;
use crate::statefile::control::{ControlState, TopicPair};
use crate::statefile::inspect::{TopicReport, newest_feeds};

/// The starts and stops of one source.
#[derive(Serialize)]
pub(super) struct ControlReport {
    starts: Vec<StartReport>,
    stops: Vec<StopReport>,
}

#[derive(Serialize)]
struct Place {
    upstream: TopicReport,
    downstream: TopicReport,
    partition: Option<u32>,
}

#[derive(Serialize)]
struct StartReport {
    #[serde(flatten)]
    place: Place,
    position: u64,
    seen_at_us: u64,
}

#[derive(Serialize)]
struct StopReport {
    #[serde(flatten)]
    place: Place,
    reason: String,
    detail: String,
    position: u64,
    since_us: u64,
}

/// The control file of `source`, without what its positions have superseded.
pub(super) fn current(files: &StateFiles, source: &str) -> ControlState {
    let entries = newest_feeds(files.usable().filter(|file| *file.source == *source));
    files.control(source).without_superseded(&entries)
}

impl ControlReport {
    pub fn new(state: &ControlState) -> ControlReport {
        let starts = state.starts.iter().flat_map(|(topic, start)| {
            start.offsets.iter().map(|(partition, offset)| StartReport {
                place: Place::new(topic, Some(*partition)),
                position: *offset,
                seen_at_us: start.seen_at,
            })
        });
        let stops = state.stops.iter().map(|((topic, partition), stop)| StopReport {
            place: Place::new(topic, *partition),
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

impl Place {
    fn new((upstream, downstream): &TopicPair, partition: Option<u32>) -> Place {
        let report = |name: &TopicName| TopicReport {
            stream: name.stream.to_string(),
            topic: name.topic.to_string(),
        };
        Place { upstream: report(upstream), downstream: report(downstream), partition }
    }

    fn text(&self) -> String {
        let TopicReport { stream, topic } = &self.upstream;
        let partition = self.partition.map(|it| format!(" partition {it}")).unwrap_or_default();
        format!("{stream}/{topic}{partition}")
    }
}

/// The starts and stops that a reset of `selection` keeps.
pub(super) fn without(mut state: ControlState, selection: Selection<'_>) -> ControlState {
    let covers = |partition| selection.partition.is_none() || selection.partition == partition;
    state.stops.retain(|((up, _), partition), _| !(selection.names(up) && covers(*partition)));
    state.starts.retain(|(upstream, _), start| match selection.partition {
        _ if !selection.names(upstream) => true,
        Some(partition) => {
            start.offsets.remove(&partition);
            !start.offsets.is_empty()
        }
        None => false,
    });
    state
}

/// `state` with the destinations of the source's positions, by which a later start recognizes a
/// recovery. A source that starts at the first message needs none.
pub(super) fn remembering(
    mut state: ControlState,
    plan: &Config,
    files: &StateFiles,
    source: &str,
) -> ControlState {
    let skips = plan.mirrors.iter().find(|it| *it.key == *source).is_some_and(|mirror| {
        mirror.initial_offset != InitialOffset::Earliest
            || plan.mirror_options(&mirror.key).start_time.is_some()
    });
    let entries = newest_feeds(files.usable().filter(|file| *file.source == *source));
    let destinations = files.control(source).destinations_with(&entries);
    state.set_destinations(destinations.into_iter().filter(|_| skips));
    state
}

/// Saves those destinations, before the positions are forgotten or turned around.
pub(super) fn remember(
    dir: &Path,
    plan: &Config,
    files: &StateFiles,
    source: &str,
) -> Result<(), Failure> {
    let state = remembering(files.control(source), plan, files, source);
    write(dir, files, source, &state).map_err(|message| (Exit::State, message))
}

/// Writes `kept`, unless the file holds that already. The caller holds the directory's lock.
pub(super) fn write(
    dir: &Path,
    files: &StateFiles,
    source: &str,
    kept: &ControlState,
) -> Result<(), String> {
    if files.control(source) == *kept {
        return Ok(());
    }
    control_file::write(dir, source, kept).map_err(|error| {
        format!("{error}; run the same command again before the daemon is started")
    })
}
