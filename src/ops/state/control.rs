//! Changes a mirror's control file, which records where each topic started and which partitions
//! have stopped, when its positions are reset or rebuilt.

use std::path::Path;

use super::forget::EntrySelection;
use crate::config::{Config, InitialOffset};
use crate::ops::exit::{CommandFailure, Exit};
use crate::state_dir;
use crate::statefile::StateFiles;
use crate::statefile::control::ControlState;
use crate::statefile::inspect::newest_feeds;

/// The control file of `source`, without what its positions have superseded.
pub(crate) fn current(files: &StateFiles, source: &str) -> ControlState {
    let entries = newest_feeds(files.usable().filter(|file| *file.source == *source));
    files.control(source).without_superseded(&entries)
}

/// The starts and stops that a reset of `selection` keeps.
pub(crate) fn without(mut state: ControlState, selection: EntrySelection<'_>) -> ControlState {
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
pub(crate) fn remembering(
    mut state: ControlState,
    plan: &Config,
    files: &StateFiles,
    source: &str,
) -> ControlState {
    let skips = plan.mirrors.iter().find(|it| *it.key == *source).is_some_and(|mirror| {
        mirror.initial_offset != InitialOffset::Earliest || mirror.start_time.is_some()
    });
    let entries = newest_feeds(files.usable().filter(|file| *file.source == *source));
    let destinations = files.control(source).destinations_with(&entries);
    state.set_destinations(destinations.into_iter().filter(|_| skips));
    state
}

/// Saves those destinations, before the positions are forgotten or turned around.
pub(crate) fn remember(
    dir: &Path,
    plan: &Config,
    files: &StateFiles,
    source: &str,
) -> Result<(), CommandFailure> {
    let state = remembering(files.control(source), plan, files, source);
    write(dir, files, source, &state).map_err(|message| (Exit::State, message))
}

/// Writes `kept`, unless the file holds that already. The caller holds the directory's lock.
pub(crate) fn write(
    dir: &Path,
    files: &StateFiles,
    source: &str,
    kept: &ControlState,
) -> Result<(), String> {
    if files.control(source) == *kept {
        return Ok(());
    }
    state_dir::write_control(dir, source, kept).map_err(|error| {
        format!("{error}; run the same command again before the daemon is started")
    })
}
