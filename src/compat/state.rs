//! Keeps the functions from earlier releases that read state files. They return a [`SourceState`],
//! which cannot hold the opaque checkpoint that format 6 adds. They therefore reject such a file as
//! having been written by a newer version.

use std::path::Path;

use crate::ops::statedir::{self, StateDir, StateDirError};
use crate::shard::driver::files::read_state_files;
use crate::statefile::format::{
    Fault, FormatError, LATEST_VERSION, OPAQUE_CHECKPOINT_VERSION, VERSION, decode_up_to_version,
};
use crate::statefile::inspect::{FoundFile, StateError};
use crate::statefile::routed::TAILS_KIND;
use crate::statefile::{OpaqueState, SourceState, StateFiles};

/// Decodes a state file. `file` names the file in errors. If its last component is a state file
/// name, the source and shard must match that name.
pub fn decode(bytes: &[u8], file: &str) -> Result<SourceState, FormatError> {
    match decode_up_to_version(LATEST_VERSION, bytes, file) {
        Ok(read) if has_only_last_acks(&read.opaque_entries) && read.snapshots.is_empty() => {
            Ok(read.state)
        }
        _ => decode_up_to_version(VERSION, bytes, file).map(|read| read.state),
    }
}

/// The last acks of a source need a later version of the file. They are no position, so a program
/// that reads a [`SourceState`] misses nothing without them.
fn has_only_last_acks(entries: &[OpaqueState]) -> bool {
    let [OpaqueState { checkpoint, .. }] = entries else { return false };
    checkpoint.kind == TAILS_KIND || checkpoint.is_mirror_acks()
}

/// Every state file of the directory, in order of name; an unusable one is listed with its error.
pub fn read_all(dir: &Path) -> Result<Vec<FoundFile>, StateError> {
    read_state_files(dir).map(released)
}

/// Like [`read_all`], with the errors of a state directory.
pub fn read_files(dir: &Path) -> Result<Vec<FoundFile>, StateDirError> {
    statedir::read(dir).map(released)
}

impl StateDir {
    /// Every state file in it, synced to disk.
    pub fn files(&self) -> Result<Vec<FoundFile>, StateDirError> {
        self.read().map(released)
    }
}

fn released(files: StateFiles) -> Vec<FoundFile> {
    let mut found = files.to_vec();
    for file in &mut found {
        let source = &file.source;
        let shard = file.shard;
        let seen = match (files.opaque(source, shard), files.snapshots(source, shard)) {
            ([], []) => continue,
            (entries, []) if has_only_last_acks(entries) => continue,
            (_, []) => OPAQUE_CHECKPOINT_VERSION,
            _ => LATEST_VERSION,
        };
        let fault = Fault::NewerVersion { seen, known: VERSION };
        file.state = Err(FormatError { file: file.file.clone(), fault }.into());
    }
    found
}
