//! `tidegate state reset --topic`: removes the entries of one topic or partition from a source's
//! state files. All other entries are written back unchanged.
//!
//! All files are read before any is written. An unreadable file fails the command, because it may
//! hold selected entries. The files are replaced one by one with the daemon's atomic write, so a
//! failure leaves only complete files, and repeating the command finishes the job.

use std::collections::BTreeSet;
use std::path::Path;

use crate::batch::TopicName;
use crate::os::runtime::{IoDriver, Runtimes};
use crate::state_dir::{self, FileFaults};
use crate::statefile::inspect::FoundFile;
use crate::statefile::{FeedState, StateFile};

/// The entries to remove.
#[derive(Clone, Copy, Debug)]
pub struct EntrySelection<'a> {
    /// Upstream topic as `stream/topic`.
    pub topic: &'a str,
    /// Only this partition.
    pub partition: Option<u32>,
}

/// A removed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedEntry {
    /// File that holds it.
    pub file: String,
    /// Upstream topic.
    pub upstream: TopicName,
    /// Destination topic.
    pub downstream: TopicName,
    /// Partition on both sides.
    pub partition: u32,
    /// Next upstream offset to copy.
    pub position: u64,
}

/// The new contents of the files, and the removed entries.
#[derive(Debug, Default, PartialEq)]
pub struct Rewrite {
    /// Files that change.
    pub states: Vec<StateFile>,
    /// The removed entries, in file order.
    pub removed: Vec<RemovedEntry>,
}

impl EntrySelection<'_> {
    /// The selection's name in messages.
    pub fn text(&self) -> String {
        match self.partition {
            Some(partition) => format!("{} partition {partition}", self.topic),
            None => self.topic.to_owned(),
        }
    }

    /// Whether this upstream topic is selected.
    pub fn names(&self, upstream: &TopicName) -> bool {
        upstream.to_string() == self.topic
    }

    pub(super) fn covers(&self, feed: &FeedState) -> bool {
        self.has_partition(&feed.upstream, feed.partition)
    }

    pub(super) fn has_partition(&self, upstream: &TopicName, partition: u32) -> bool {
        self.names(upstream) && self.partition.is_none_or(|selected| selected == partition)
    }
}

/// Plans the rewrite of one source's files, saved at `now`. Fails if a file is unreadable.
pub fn plan(
    files: &[FoundFile],
    selection: EntrySelection<'_>,
    now: u64,
) -> Result<Rewrite, String> {
    let mut rewrite = Rewrite::default();
    for file in files {
        let state = file.state.as_ref().map_err(|error| {
            format!("{error}; nothing was changed: this file may hold the positions to forget")
        })?;
        let (gone, kept): (Vec<_>, Vec<_>) =
            state.feeds.iter().cloned().partition(|feed| selection.covers(feed));
        if gone.is_empty() {
            continue;
        }
        rewrite.removed.extend(gone.into_iter().map(|feed| RemovedEntry {
            file: file.file.clone(),
            upstream: feed.upstream,
            downstream: feed.downstream,
            partition: feed.partition,
            position: feed.position,
        }));
        rewrite.states.push(StateFile {
            generation: state.generation + 1,
            saved_at: now,
            feeds: kept,
            ..state.clone()
        });
    }
    Ok(rewrite)
}

/// Removes the partitions of `entries` from `states`, and adds each further file that holds one.
pub(crate) fn remove(
    states: &mut Vec<StateFile>,
    files: &[FoundFile],
    entries: &[&FeedState],
    now: u64,
) {
    let key = |it: &FeedState| (it.upstream.clone(), it.downstream.clone(), it.partition);
    let gone: BTreeSet<_> = entries.iter().map(|entry| key(entry)).collect();
    for file in files.iter().filter_map(|file| file.state.as_ref().ok()) {
        let is_listed = states.iter().any(|state| state.shard == file.shard);
        if !is_listed && file.feeds.iter().any(|feed| gone.contains(&key(feed))) {
            let generation = file.generation + 1;
            states.push(StateFile { generation, saved_at: now, ..file.clone() });
        }
    }
    states.iter_mut().for_each(|state| state.feeds.retain(|feed| !gone.contains(&key(feed))));
}

/// Writes `states`. The caller holds the directory's lock.
pub fn write(dir: &Path, states: &[StateFile]) -> Result<(), String> {
    let dir = state_dir::StateDir::new(dir);
    let faults = FileFaults::default();
    // Epoll is available on every kernel, and is fast enough for a few small files.
    let (mut runtime, _) =
        Runtimes::new(IoDriver::Epoll).build().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        for state in states {
            let save = dir.begin(&state.source, state.shard, state.encode());
            state_dir::save(&dir, save, &faults).await.map_err(|error| {
                format!("{error}; run the same command again before the daemon is started")
            })?;
        }
        Ok(())
    })
}
