//! Decides about messages that the new cluster holds and this directory has not copied.
//!
//! A topic that is marked as the copy of its original comes from a migration whose directory is
//! gone, and is adopted. Any other suggests that the two clusters are swapped.

use std::collections::{BTreeMap, BTreeSet};

use super::directory::{self, SOURCE};
use crate::batch::{OffsetMap, TopicName};
use crate::config::{Config, MirrorPlan, OnNonemptyDestination, TopicPlan};
use crate::control::mirror::provision::mark;
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, or_refusal, try_side_by_side,
};
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::ops::clusters::MirrorClusters;
use crate::ops::cutover::summary::few;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::rebuild::lookup::{self, LookupAnswer, LookupRequest};
use crate::ops::rebuild::rewrite;
use crate::ops::rebuild::search::{Refusal, Verdict};
use crate::ops::state::forget;
use crate::ops::verify::{self, SavedEntries};
use crate::os::clock::wall;
use crate::statefile::LastMessage;

#[derive(Default)]
pub(super) struct OccupiedTopics {
    /// The topics to copy whose copies have messages and no position.
    pub unsaved: Vec<TopicPlan>,
    /// The topics of the new cluster whose messages are not known to come from the old one.
    pub foreign: Vec<TopicName>,
}

impl OccupiedTopics {
    /// Topics beside the copies count only before the first pass, which settles the direction.
    pub async fn find(
        mirror: &MirrorPlan,
        MirrorClusters { up, down }: &MirrorClusters,
        saved: &SavedEntries,
    ) -> Result<OccupiedTopics, AdminError> {
        let (originals, copies) = monoio::join!(listed_topics(up), listed_topics(down));
        let originals = originals?;
        let by_copy = BTreeMap::from_iter(mirror.topics.iter().map(|it| (&it.downstream, it)));
        let appends = mirror.on_nonempty_destination == OnNonemptyDestination::Append;
        let mut found = OccupiedTopics::default();
        for (name, copy) in copies?.into_iter().filter(|(_, copy)| copy.messages_count > 0) {
            let Some(&topic) = by_copy.get(&name) else {
                let held = originals.get(&name).map_or(0, |it| it.messages_count);
                found
                    .foreign
                    .extend((saved.is_empty() && copy.messages_count > held).then_some(name));
                continue;
            };
            if saved.contains_key(topic) || appends {
                continue;
            }
            let groups = down.groups(&name).await?;
            let origins = mark::origins(groups.iter().map(|it| &*it.name));
            let is_copy = up.topic(&topic.upstream).await?.is_some_and(|original| {
                origins.iter().any(|it| it.is(&topic.upstream, original.created_at))
            });
            found.unsaved.push(topic.clone());
            found.foreign.extend((!is_copy).then_some(name));
        }
        Ok(found)
    }
}

/// The topics that the user may list.
async fn listed_topics(
    cluster: &AdminClient,
) -> Result<BTreeMap<TopicName, TopicInfo>, AdminError> {
    let Ok(Reply::Streams(streams)) = or_refusal(cluster.call(&Request::Streams).await)? else {
        return Ok(BTreeMap::new());
    };
    let lists = try_side_by_side(&streams, async |stream| {
        let request = Request::Topics { stream: stream.name.as_str().into() };
        let Ok(Reply::Topics(all)) = or_refusal(cluster.call(&request).await)? else {
            return Ok(Vec::new());
        };
        Ok(Vec::from_iter(all.into_iter().map(|it| (TopicName::new(&stream.name, &it.name), it))))
    });
    Ok(lists.await?.into_iter().flatten().collect())
}

/// Saves the positions at which the copies of these topics end, or fails without saving any.
///
/// A rebuild's search matches only the last messages of a copy. The position is taken to hold for
/// all earlier ones too, which the comparison of the pass then proves.
pub(super) fn adopt(config: &Config, topics: &[TopicPlan]) -> Result<(), CommandFailure> {
    let source = &MirrorPlan { topics: topics.to_vec(), ..directory::mirror(config)?.clone() };
    let accept = &BTreeMap::new();
    let wanted =
        LookupRequest { source, selection: None, accept, saved: &[], skips_new: true, quiet: true };
    let mut entries = Vec::new();
    let mut unmatched = BTreeSet::new();
    for looked in lookup::look_up(config, wanted).map_err(|why| (Exit::Peer, why))? {
        let LookupAnswer::Searched(searched) = looked.answer else { continue };
        let (end, offset, fingerprint) = match searched.verdict {
            Verdict::Found { end, place, last, .. } => (end, place.offset, Some(last)),
            Verdict::Refused(Refusal::TooFew { end, place }) => (end, place.offset, None),
            Verdict::Refused(Refusal::NoAnswer { why, .. }) => return Err((Exit::Peer, why)),
            Verdict::Empty => continue,
            _ => {
                unmatched.insert(topics[looked.topic].downstream.to_string());
                continue;
            }
        };
        let mut entry = searched.identity.next_epoch(None);
        entry.position = offset + 1;
        let shared = end.min(entry.position);
        entry.deltas = OffsetMap::starting(entry.position - shared, end - shared).pieces().to_vec();
        entry.last = fingerprint.map(|fingerprint| LastMessage { offset, fingerprint });
        entries.push(entry);
    }
    if !unmatched.is_empty() {
        let why = format!(
            "the new cluster's last messages cannot be placed in the old one ({}); check whether \
             --from and --to are swapped, leave these topics out with --exclude, or name an empty \
             cluster in --to",
            few(&Vec::from_iter(unmatched))
        );
        return Err((Exit::Findings, why));
    }
    let (files, _) = verify::read_state(config, SOURCE)?;
    // The daemon moves the entries to their shards.
    let states = rewrite(&source.key, &files.of(SOURCE), &[], entries, |_| 0, wall().0);
    forget::write(&config.daemon.state_dir, &states).map_err(|why| (Exit::State, why))
}
