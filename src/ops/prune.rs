//! `tidegate prune`: removes the copies of topics that were deleted upstream.
//!
//! ```text
//! read the state ─▶ examine both clusters ─▶ confirm ─▶ for each copy: examine again, delete
//! ```
//! The command changes no saved state, and so takes no lock. A daemon forgets a retired topic by
//! itself once its copy is gone.

mod examine;
mod renames;
mod retry;
mod summary;
mod users;

use self::examine::{Candidate, ExaminedCopy, PruneVerdict};
use self::renames::LiveTopic;
use self::retry::with_retries;
use self::summary::PruneSummary;
use super::clusters::{MirrorClusters, MirrorConnections};
use super::exit::{CommandError, Exit};
use super::old_copies::{alive_at, oldest_survivor, was_outlived};
use super::operator::Operator;
use super::verify::{self, SavedEntries};
use crate::config::Config;
use crate::iggy_client::admin::{AdminError, ClusterAdmin, try_side_by_side};

/// Which copies to remove. The fields are the flags of `tidegate prune`.
pub(crate) struct PruneRequest<'a> {
    pub source: &'a str,
    /// Empty for all.
    pub topics: &'a [String],
    pub dry_run: bool,
    /// The result will be printed as JSON, so the list becomes part of the question.
    pub is_quiet: bool,
}

/// Lists the copies, and removes them if the operator agrees. A failure during the removal is part
/// of the summary.
pub(crate) fn prune(
    config: &Config,
    request: &PruneRequest<'_>,
    operator: &dyn Operator,
) -> Result<PruneSummary, CommandError> {
    let source = verify::exact_mirror(config, request.source).map_err(|why| (Exit::Usage, why))?;
    let (files, saved) = verify::read_state(config, &source.key)?;
    let mut candidates = Candidate::all(config, source, &files, &saved);
    candidates.retain(|it| !it.is_among(&source.topics));
    select(&mut candidates, request)?;

    let peer = |error: AdminError| (Exit::Peer, format!("{error}; nothing was removed"));
    let mut connections = MirrorConnections::new(config, source).map_err(peer)?;
    let list_upstream = async |both: &MirrorClusters| {
        if !candidates.iter().any(Candidate::is_retired) {
            return Ok(Vec::new());
        }
        LiveTopic::all(config, source, both, &saved).await
    };
    let examine = async |both: &MirrorClusters| {
        let live = list_upstream(both).await?;
        let examined = try_side_by_side(&candidates, async |it| it.examine(both, &live).await);
        let mut copies: Vec<_> = examined.await?.into_iter().flatten().collect();
        if request.topics.is_empty() && !copies.is_empty() {
            keep_possibly_lost(both, &saved, &mut copies).await?;
        }
        Ok::<_, AdminError>(copies)
    };
    let copies = connections
        .run(async |both| with_retries([&both.up, &both.down], async || examine(both).await).await);
    let mut summary = PruneSummary {
        source: source.key.clone(),
        is_dry_run: request.dry_run,
        copies: copies.map_err(peer)?,
        failure: None,
    };
    let table = summary.table();
    table.iter().for_each(|line| operator.inform(line));
    let count = summary.count(&PruneVerdict::Removable);
    if request.dry_run || count == 0 {
        return Ok(summary);
    }
    let question = format!("Delete the {count} removable copies with all their messages?");
    operator.confirm(&question, if request.is_quiet { &table[..] } else { &[] })?;
    let removal = connections.run(async |both| {
        both.up.expire_view();
        both.down.expire_view();
        let clusters = [&both.up, &both.down];
        let live = with_retries(clusters, async || list_upstream(both).await).await;
        let live = live.map_err(|error| error.to_string())?;
        // One at a time, so that no deletion waits behind others after its last examination.
        for copy in summary.copies.iter_mut().filter(|it| it.verdict == PruneVerdict::Removable) {
            let candidate = &copy.candidate;
            let verdict =
                with_retries(clusters, async || candidate.remove(both, &live).await).await;
            copy.verdict =
                verdict.map_err(|error| format!("deleting {}: {error}", candidate.copy))?;
        }
        Ok::<_, String>(())
    });
    summary.failure = removal.err().map(|why| (Exit::Peer, why));
    Ok(summary)
}

/// Keeps the candidates that `--topic` names, if it is given.
fn select(candidates: &mut Vec<Candidate>, request: &PruneRequest<'_>) -> Result<(), CommandError> {
    for name in request.topics {
        let why = match candidates.iter().filter(|it| it.original.to_string() == *name).count() {
            0 => format!(
                "source {:?} has retired no topic {name:?}; `tidegate prune` with --dry-run lists \
                 those that it has",
                request.source
            ),
            1 => continue,
            _ => format!("{name:?} names several topics, because a name has a slash"),
        };
        return Err(CommandError::Other(Exit::Usage, why));
    }
    if !request.topics.is_empty() {
        candidates.retain(|it| request.topics.contains(&it.original.to_string()));
    }
    Ok(())
}

/// Keeps the copies of the topics that upstream may have lost together with all its data.
async fn keep_possibly_lost(
    clusters: &MirrorClusters,
    saved: &SavedEntries,
    copies: &mut [ExaminedCopy],
) -> Result<(), AdminError> {
    let oldest = oldest_surviving_topic(clusters, saved).await?;
    let originals = saved.keys().map(|topic| &topic.upstream);
    let oldest = oldest_survivor(&clusters.up, oldest, originals).await?;
    for copy in copies.iter_mut().filter(|it| it.verdict == PruneVerdict::Removable) {
        let own = saved.iter().find(|(topic, _)| topic.upstream == copy.candidate.original);
        let is_outlived = own.map_or(oldest.is_some(), |(_, entries)| {
            entries.values().any(|entry| was_outlived(alive_at(entry), oldest))
        });
        if !is_outlived {
            copy.verdict = PruneVerdict::AllVanished;
        }
    }
    Ok(())
}

/// The creation time of the oldest topic that was copied, and that upstream still has.
async fn oldest_surviving_topic(
    clusters: &MirrorClusters,
    saved: &SavedEntries,
) -> Result<Option<u64>, AdminError> {
    let survivals = try_side_by_side(saved, async |(topic, entries)| {
        let created_at = clusters.up.topic(&topic.upstream).await?.map(|info| info.created_at);
        Ok(created_at.filter(|at| entries.values().any(|entry| entry.upstream_created_at == *at)))
    });
    Ok(survivals.await?.into_iter().flatten().min())
}
