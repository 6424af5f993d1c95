//! Finds who still uses a copy: another mirror that continues it, or a group that reads it.

use super::examine::PruneVerdict;
use crate::batch::{SourceKey, TopicName};
use crate::config::{ClusterPlan, Config, MirrorPlan};
use crate::control::mirror::discovery::is_same_cluster;
use crate::control::mirror::provision::mark;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin};
use crate::statefile::StateFiles;
use crate::statefile::departures::Departures;

/// Another mirror of the configuration that copies to this topic of `cluster`, or will when its
/// original appears.
pub(super) fn other_source(
    config: &Config,
    files: &StateFiles,
    own: &SourceKey,
    (cluster, copy): (&ClusterPlan, &TopicName),
) -> Option<SourceKey> {
    let writes_to_copy = |mirror: &MirrorPlan| {
        let control = files.control(&mirror.key);
        let entries = files.usable().filter(|it| it.source == mirror.key).flat_map(|it| &it.feeds);
        let begun = entries.map(|entry| (&entry.upstream, &entry.downstream));
        let mut saved = begun.chain(control.topics().map(|(up, down)| (up, down)));
        mirror.topics.iter().any(|topic| topic.downstream == *copy)
            || saved.any(|(up, down)| down == copy && control.retired_at(up).is_none())
    };
    let mut others = config.mirrors.iter().filter(|mirror| mirror.key != *own);
    let found = others.find(|it| is_same_cluster(&it.to, cluster) && writes_to_copy(it));
    found.map(|mirror| mirror.key.clone())
}

/// The reason to keep the copy that its consumer groups show, if any. `departures` are those of its
/// original.
pub(super) async fn judge_groups(
    holder: &AdminClient,
    copy: &TopicName,
    departures: &Departures,
) -> Result<Option<PruneVerdict>, AdminError> {
    let groups = match holder.groups(copy).await {
        Ok(groups) => groups,
        Err(error) if error.is_unavailable() => return Err(error),
        Err(error) => return Ok(Some(PruneVerdict::GroupsUnknown(error.to_string()))),
    };
    let marks = mark::origins(groups.iter().map(|group| &*group.name));
    if let Some(mark) = marks.iter().find(|it| departures.is_foreign_mark(it.created_at())) {
        return Ok(Some(PruneVerdict::OtherMirror(mark.describe_mark())));
    }
    let readers = groups.into_iter().filter(|group| group.members > 0).map(|group| group.name);
    let readers = Vec::from_iter(readers);
    Ok((!readers.is_empty()).then_some(PruneVerdict::InUse(readers)))
}
