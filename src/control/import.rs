//! `import_state`: turns a state file of Iggy's connectors runtime into a source's own state.
//!
//! The import is written before any source starts, and the start then reads it like any other
//! state. The marker `<source>.imported` outlives that state, so that a reset or a lost file does
//! not bring the old position back. The runtime's file is only read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::SourceKey;
use crate::config::{Config, MirrorPlan, RoutedPlan};
use crate::ingest::http::import::revocations;
use crate::ingest::import::{checkpoint, mirror_offsets, without_producer};
use crate::os::clock::wall;
use crate::state_dir;
use crate::statefile::control::{ControlState, TopicStart};
use crate::statefile::names::{self, file_name};
use crate::statefile::routed::{Checkpoint, DeliveryState, RoutedState};
use crate::statefile::{StateFile, StateFiles};

const MAX_FILE_BYTES: u64 = 16 << 20;

/// What the next start does about the `import_state` of a source that has no state.
pub(crate) struct Import {
    /// The outcome as a sentence, for the log and for `check`.
    pub text: String,
    /// The source starts as new although the file has a position.
    pub is_passed_over: bool,
    content: Option<ImportedState>,
}

enum ImportedState {
    Checkpoint(Checkpoint),
    Starts(ControlState),
    /// The replication slot keeps the position.
    Slot,
    Nothing,
}

impl Import {
    /// The source continues a replication slot, which must therefore exist.
    pub fn needs_slot(&self) -> bool {
        matches!(self.content, Some(ImportedState::Slot))
    }
}

/// The import of each wanted source that has `import_state` and no state, or why it cannot start.
pub(crate) fn pending(
    config: &Config,
    files: &StateFiles,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<(SourceKey, Result<Import, String>)> {
    let imports = config
        .imports()
        .into_iter()
        .filter(|(source, _)| is_wanted(source) && files.is_new(source));
    let import = |(source, path): (SourceKey, &PathBuf)| {
        let refusal = |why| {
            format!(
                "import_state {path:?} cannot be imported: {why}; correct the path or the file, \
                 or remove import_state to start as new"
            )
        };
        let import = examine(config, &source, path).map_err(refusal);
        (source, import)
    };
    imports.map(import).collect()
}

fn examine(config: &Config, source: &SourceKey, path: &Path) -> Result<Import, String> {
    let marker = names::IMPORTED.path(&config.daemon.state_dir, source);
    let routed = config.routed.iter().find(|plan| plan.delivery.key == *source);
    let bytes = || read(path).map_err(|error| error.to_string());
    if marker.try_exists().map_err(|error| format!("{marker:?}: {error}"))? {
        let mut text = format!(
            "{path:?} is not imported, because the source was imported or reset before, and it \
             starts as new; remove {marker:?} to import it"
        );
        // Iggy's files still list a revoked endpoint, which would accept requests again.
        let is_webhook = routed.is_some_and(|plan| plan.http().is_some());
        let revoked = if is_webhook { revocations(&bytes()?)? } else { None };
        text.extend(revoked.as_ref().map(|_| "; the endpoints that it revokes stay revoked"));
        let content = revoked.map(ImportedState::Checkpoint);
        return Ok(Import { text, is_passed_over: true, content });
    }
    let file = bytes()?;
    let bytes = without_producer(&file)?;
    if bytes.is_empty() {
        let text = format!("{path:?} is absent or empty, so the source starts as new");
        return Ok(Import { text, is_passed_over: false, content: None });
    }
    let (content, position) = match config.mirrors.iter().find(|plan| plan.key == *source) {
        Some(plan) => mirror_starts(plan, mirror_offsets(bytes)?),
        None => match checkpoint(routed.ok_or("there is no such source")?, bytes)? {
            Some(Checkpoint::Opaque(saved)) => {
                let position = saved.display.clone();
                (ImportedState::Checkpoint(Checkpoint::Opaque(saved)), position)
            }
            _ => (ImportedState::Slot, "that of the replication slot".into()),
        },
    };
    let text = format!("the source continues from {path:?}; position: {position}");
    Ok(Import { text, is_passed_over: false, content: Some(content) })
}

fn mirror_starts(plan: &MirrorPlan, offsets: BTreeMap<u32, u64>) -> (ImportedState, String) {
    let parts = offsets.iter().map(|(id, offset)| format!("partition {id} at offset {offset}"));
    let position = parts.collect::<Vec<_>>().join(", ");
    if offsets.is_empty() {
        return (ImportedState::Nothing, "initial_offset, because nothing was copied".into());
    }
    let start = TopicStart::imported(offsets, wall().0);
    let topics = plan.topics.iter().map(|it| (it.upstream.clone(), it.downstream.clone()));
    let starts = topics.map(|topic| (topic, start.clone()));
    (ImportedState::Starts(ControlState::with_starts(starts)), position)
}

/// The bytes of the file, and none if it is absent.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    match state_dir::read_at_most(path, MAX_FILE_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// What the imports mean for the start of each source, apart from the saved state.
#[derive(Default)]
pub(super) struct Imports {
    /// The sources whose import has failed, each with the cause.
    refused: BTreeMap<SourceKey, String>,
    /// The captures that continue a slot of Iggy's connector.
    slots: BTreeSet<SourceKey>,
}

impl Imports {
    pub fn check(&self, source: &str) -> Result<(), String> {
        self.refused.get(source).cloned().map_or(Ok(()), Err)
    }

    /// The plan with which the source opens.
    pub fn plan(&self, plan: &RoutedPlan) -> RoutedPlan {
        let mut plan = plan.clone();
        if self.slots.contains(&plan.delivery.key) {
            Arc::make_mut(&mut plan.delivery).has_imported_slot = true;
        }
        plan
    }
}

/// Saves the pending import of each source that is starting, and adds it to `files`.
pub(super) fn apply(
    config: &Config,
    files: &mut StateFiles,
    is_starting: impl Fn(&str) -> bool,
) -> Imports {
    let mut imports = Imports::default();
    for (source, import) in pending(config, files, is_starting) {
        imports.slots.extend(import.as_ref().is_ok_and(Import::needs_slot).then(|| source.clone()));
        let saved = import.and_then(|Import { text, is_passed_over, content }| {
            if let Some(content) = content {
                save(&config.daemon.state_dir, &source, content, files)
                    .map_err(|error| format!("the imported state cannot be saved: {error}"))?;
            }
            Ok((text, is_passed_over))
        });
        match saved {
            Ok((text, true)) => tracing::warn!(%source, "import_state: {text}"),
            Ok((text, false)) => tracing::info!(%source, "import_state: {text}"),
            Err(why) => drop(imports.refused.insert(source.clone(), why)),
        }
    }
    imports
}

/// The marker comes last: a crash before it must not leave a source without its position.
fn save(
    dir: &Path,
    source: &SourceKey,
    content: ImportedState,
    files: &mut StateFiles,
) -> io::Result<()> {
    match content {
        ImportedState::Slot | ImportedState::Nothing => return Ok(()),
        ImportedState::Starts(starts) => {
            let path = names::CONTROL.path(dir, source);
            let image = starts.encode();
            state_dir::replace(&path, &image)?;
            files.add_control(source, path.display().to_string(), Ok(&image));
        }
        ImportedState::Checkpoint(checkpoint) => {
            let state = StateFile::empty(source.clone(), 0, 1, wall().0);
            let entry = RoutedState { delivery: DeliveryState::default(), checkpoint };
            let path = dir.join(file_name(source, 0));
            let name = path.display().to_string();
            let image = state.with_routed([entry]).encode();
            // A checkpoint beyond the limits of the format must not reach the disk.
            files.add(source, 0, name, Ok(&image));
            if let Some(error) = files.last().and_then(|file| file.state.as_ref().err()) {
                return Err(io::Error::other(error.to_string()));
            }
            state_dir::replace(&path, &image)?;
        }
    }
    state_dir::create_marker(&names::IMPORTED.path(dir, source))
}
