//! Creates consumer groups with upstream's ids.
//!
//! A topic numbers its groups consecutively and never reuses an id, so each mark and each receipt
//! uses one up for good. The groups of clients are therefore created first. One that appears
//! upstream later can get its id only if the copy has not counted that far, which is why a
//! migration writes neither marks nor receipts.

use super::{MAX_PLACEHOLDERS, change_all, placeholder, unless_refused};
use crate::batch::TopicName;
use crate::config::selection::is_placeholder;
use crate::control::mirror::offsets::OWN_PREFIX;
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::Request;
use crate::iggy_wire::management::GroupInfo;

/// A busy server may refuse one creation and accept the next, whose wrong id then stays. Groups are
/// therefore created one by one, unless that would take more round trips than this.
const MAX_ROUND_TRIPS: usize = 16;

/// Lists the groups of a topic and of its namesake, and then acts like [`create_groups`].
pub(crate) async fn copy_groups<A: ClusterAdmin>(
    upstream: &A,
    destination: &A,
    name: &TopicName,
) -> Result<(), AdminError> {
    let originals = unless_refused(upstream.groups(name).await)?.unwrap_or_default();
    if !originals.iter().any(is_of_clients) {
        return Ok(());
    }
    let Some(copies) = unless_refused(destination.groups(name).await)? else { return Ok(()) };
    create_groups(destination, name, &originals, &copies).await
}

/// Creates those of the `originals` that are not among the `copies` and can still get their ids,
/// and deletes all placeholders. It fails only if the destination is unavailable.
pub(crate) async fn create_groups(
    destination: &impl ClusterAdmin,
    TopicName { stream, topic }: &TopicName,
    originals: &[GroupInfo],
    copies: &[GroupInfo],
) -> Result<(), AdminError> {
    let is_missing = |group: &&GroupInfo| copies.iter().all(|copy| copy.name != group.name);
    let mut missing =
        Vec::from_iter(originals.iter().filter(|it| is_of_clients(it)).filter(is_missing));
    missing.sort_by_key(|group| group.id);
    let left_over = copies.iter().filter(|it| it.members == 0 && is_placeholder(&it.name));
    let mut placeholders = Vec::from_iter(left_over.map(|it| it.name.as_str().into()));
    let mut names = Vec::new();
    let mut next_id = copies.iter().map(|it| it.id.saturating_add(1)).max().unwrap_or(0);
    for group in missing {
        if group.id.checked_sub(next_id).is_some_and(|skipped| skipped < MAX_PLACEHOLDERS) {
            placeholders.extend((next_id..group.id).map(placeholder));
            names.extend((next_id..group.id).map(placeholder));
            names.push(group.name.as_str().into());
            next_id = group.id.saturating_add(1);
        }
    }
    let create =
        |group| Request::CreateGroup { stream: stream.clone(), topic: topic.clone(), group };
    let delete =
        |group| Request::DeleteGroup { stream: stream.clone(), topic: topic.clone(), group };
    let window = names.len().div_ceil(MAX_ROUND_TRIPS);
    change_all(destination, names.into_iter().map(create).collect(), window).await?;
    change_all(destination, placeholders.into_iter().map(delete).collect(), usize::MAX).await
}

fn is_of_clients(group: &GroupInfo) -> bool {
    !group.name.starts_with(OWN_PREFIX)
}
