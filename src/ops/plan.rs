//! `tidegate plan`: works out what a start would create, change and copy for each mirror, and
//! whether its clients could move. It changes nothing and takes no lock, so it can run beside a
//! daemon.

use super::check::online::dry_run::{self, MirrorDryRun};
use super::clusters::MirrorConnections;
use super::exit::{CommandFailure, Exit};
use super::readiness;
use super::state::saved::SavedState;
use super::statedir::{self, StateDirError};
use crate::config::{Config, MirrorPlan, Partitions};
use crate::control::mirror::offsets::Rules;
use crate::control::mirror::readiness::Mode;
use crate::statefile::StateFiles;
use crate::statefile::inspect::newest_feeds;
use crate::status::readiness::CutoverReadiness;

/// A balanced mirror cannot be cut over, so it has no readiness report.
pub(crate) fn plan(
    config: &Config,
    source: Option<&str>,
) -> Result<Vec<(MirrorDryRun, Option<CutoverReadiness>)>, CommandFailure> {
    let all = config.mirrors.iter();
    let chosen: Vec<_> =
        all.clone().filter(|it| source.is_none_or(|key| *it.key == *key)).collect();
    if chosen.is_empty() {
        let keys: Vec<&str> = all.map(|it| &*it.key).collect();
        let why = match source.filter(|_| !keys.is_empty()) {
            Some(key) => format!("{key:?} is not a mirror; the mirrors are: {}", keys.join(", ")),
            None => "the configuration has no mirror; `tidegate check` covers other sources".into(),
        };
        return Err((Exit::Usage, why));
    }
    let dir = &config.daemon.state_dir;
    let files = match statedir::read(dir) {
        Err(StateDirError::Missing(_)) => StateFiles::default(),
        files => files.map_err(|error| (Exit::State, error.to_string()))?,
    };
    let saved = SavedState::with_local(config, files);
    chosen.iter().try_for_each(|it| saved.require(&it.key))?;
    let files = saved.files;
    let running = saved.has_members || statedir::holder(dir).is_some();
    let each = chosen.into_iter().map(|source| {
        let connections = MirrorConnections::new(config, source);
        let mut connections = connections.map_err(|error| (Exit::Findings, error.to_string()))?;
        plan_mirror(config, source, &mut connections, &files, running)
    });
    each.collect()
}

/// The plan of one mirror. `running` says that a daemon holds the state `files`.
fn plan_mirror(
    config: &Config,
    source: &MirrorPlan,
    connections: &mut MirrorConnections,
    files: &StateFiles,
    running: bool,
) -> Result<(MirrorDryRun, Option<CutoverReadiness>), CommandFailure> {
    connections.run(async |clusters| {
        let dry_run = dry_run::ask(config, clusters, source, files, running).await?;
        if source.partitions != Partitions::Preserve {
            return Ok((dry_run, None));
        }
        let entries = newest_feeds(files.usable().filter(|file| file.source == source.key));
        let topics = (&dry_run.selected.plan.topics[..], entries.iter());
        let source = (source, &readiness::names(source));
        let rules = Rules { is_dry: true, ..Rules::default() };
        let (readiness, _) =
            readiness::examine(config, clusters, source, topics, rules, Mode::Dry).await;
        Ok((dry_run, Some(readiness)))
    })
}
