//! Decides about messages that the new cluster holds and this directory has not copied.
//!
//! A topic that ends with messages of its original comes from a migration whose directory is gone,
//! and is adopted. Any other suggests that the two clusters are swapped. Equal messages do not show
//! which side is the copy, so a mark or the age of the topics must do that.

use std::collections::{BTreeMap, BTreeSet};

use super::directory::{self, SOURCE};
use crate::batch::{OffsetMap, TopicName};
use crate::config::{Config, MirrorPlan, OnNonemptyDestination, TopicPlan};
use crate::control::mirror::provision::mark;
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, or_refusal, try_side_by_side,
};
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::ops::clusters::{MirrorClusters, with_clusters};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::rebuild::lookup::{self, LookupAnswer, LookupRequest};
use crate::ops::rebuild::rewrite;
use crate::ops::rebuild::search::{Refusal, Verdict};
use crate::ops::state::forget;
use crate::ops::verify::{self, SavedEntries};
use crate::os::clock::wall;
use crate::statefile::{FeedState, LastMessage};

type ListedTopics = BTreeMap<TopicName, TopicInfo>;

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
        let copies = copies?;
        let is_direction_plausible = !saved.is_empty() || is_older(mirror, &originals, &copies);
        let mut found = OccupiedTopics::default();
        for (name, copy) in copies.into_iter().filter(|(_, copy)| copy.messages_count > 0) {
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
                    || (origins.is_empty() && is_direction_plausible)
            });
            found.unsaved.push(topic.clone());
            found.foreign.extend((!is_copy).then_some(name));
        }
        Ok(found)
    }
}

/// Whether the oldest original was created before the oldest copy. The two clusters' clocks may
/// differ, which matters least for these topics. Those of Iggy 0.8 always count as older.
fn is_older(mirror: &MirrorPlan, originals: &ListedTopics, copies: &ListedTopics) -> bool {
    let topics = mirror.topics.iter();
    let original = topics.clone().filter_map(|it| originals.get(&it.upstream));
    let copy = topics.filter_map(|it| copies.get(&it.downstream));
    original.map(|it| it.created_at).min() <= copy.map(|it| it.created_at).min()
}

/// The topics that the user may list.
async fn listed_topics(cluster: &AdminClient) -> Result<ListedTopics, AdminError> {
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

/// Where the copies of some topics end.
pub(super) struct CopyEnds {
    pub entries: Vec<FeedState>,
    /// The topics whose last messages have no single place in their originals.
    pub unmatched: BTreeSet<String>,
}

impl CopyEnds {
    pub fn find(config: &Config, topics: &[TopicPlan]) -> Result<CopyEnds, CommandFailure> {
        let source = &MirrorPlan { topics: topics.to_vec(), ..directory::mirror(config)?.clone() };
        let accept = &BTreeMap::new();
        let wanted = LookupRequest {
            source,
            selection: None,
            accept,
            saved: &[],
            skips_new: true,
            quiet: true,
        };
        let mut found = Vec::new();
        let mut unmatched = BTreeSet::new();
        for looked in lookup::look_up(config, wanted).map_err(|why| (Exit::Peer, why))? {
            let LookupAnswer::Searched(searched) = looked.answer else { continue };
            let (end, place, fingerprint) = match searched.verdict {
                Verdict::Found { end, place, last, .. } => (end, place, Some(last)),
                Verdict::Refused(Refusal::TooFew { end, place }) => (end, place, None),
                Verdict::Refused(Refusal::NoAnswer { why, .. }) => return Err((Exit::Peer, why)),
                Verdict::Empty => continue,
                _ => {
                    unmatched.insert(topics[looked.topic].downstream.to_string());
                    continue;
                }
            };
            let mut entry = searched.identity.next_epoch(None);
            let offset = place.offset;
            entry.position = offset + 1;
            let matched = entry.position - place.from;
            entry.deltas = OffsetMap::starting(place.from, end - matched).pieces().to_vec();
            entry.last = fingerprint.map(|fingerprint| LastMessage { offset, fingerprint });
            found.push((entry, end));
        }
        Ok(CopyEnds { entries: extend_maps(config, source, found)?, unmatched })
    }
}

/// Saves the positions of copies that this directory has not begun.
pub(super) fn adopt(config: &Config, entries: &[FeedState]) -> Result<(), CommandFailure> {
    let key = &directory::mirror(config)?.key;
    let (files, _) = verify::read_state(config, SOURCE)?;
    // The daemon moves the entries to their shards.
    let states = rewrite(key, &files.of(SOURCE), &[], entries.to_vec(), |_| 0, wall().0);
    forget::write(&config.daemon.state_dir, &states).map_err(|why| (Exit::State, why))
}

/// Extends the offset map of each entry back to the start of its copy, whose end is given too. A
/// search matches only the last messages, and the comparison of the pass proves the others.
///
/// If upstream has older messages than that start, it has skipped offsets, and the map stays short.
fn extend_maps(
    config: &Config,
    source: &MirrorPlan,
    found: Vec<(FeedState, u64)>,
) -> Result<Vec<FeedState>, CommandFailure> {
    let extended = with_clusters(config, source, async |both| {
        try_side_by_side(found, async |(mut entry, end): (FeedState, u64)| {
            let log = both.up.partition_at_any_node(&entry.upstream, entry.partition);
            let log_start = log.log_start().await?;
            let shared = end.min(entry.position);
            let start = entry.position - shared;
            if log_start >= start {
                entry.deltas = OffsetMap::starting(start, end - shared).pieces().to_vec();
            }
            Ok(entry)
        })
        .await
    });
    extended.map_err(|error| (Exit::Peer, error.to_string()))
}
