//! Reports whether the clients of a mirror's upstream could move to its destination, for `plan` and
//! `cutover`. Consumer offsets and grants are synced as far as the given rules and mode allow, and
//! whatever still differs is reported.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::clusters::MirrorClusters;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::mirror::offsets::{Copies, Report, Rules, SyncScope, sync_once};
use crate::control::mirror::readiness::{Check, Mode, Names};
use crate::statefile::FeedState;
use crate::status::readiness::CutoverReadiness;

pub(crate) fn names(source: &MirrorPlan) -> Names {
    Names::new(&source.topics, &source.selection)
}

/// Returns the report, and the pass over the consumer offsets that is a part of it.
///
/// `names` are those of the whole mirror, `topics` are those whose clients move, and `entries`
/// their saved positions. The standalone consumers of the configuration are added to `rules`.
pub(crate) async fn examine<'a>(
    config: &Config,
    MirrorClusters { up, down }: &MirrorClusters,
    (source, names): (&MirrorPlan, &Names),
    (topics, entries): (&[TopicPlan], impl Iterator<Item = &'a FeedState>),
    rules: Rules,
    mode: Mode<'_>,
) -> (CutoverReadiness, Report) {
    let mut copies = Copies::saved(entries);
    copies.restrict_to(topics);
    let others = config.mirrors.iter().filter(|it| it.key != source.key);
    let others: Vec<Names> =
        others.filter(|it| it.to.key == source.to.key).map(|it| self::names(it)).collect();
    let moving: BTreeSet<_> = topics.iter().map(|it| it.upstream.clone()).collect();
    let moved_users = &RefCell::default();
    let check =
        Check { plan: source, names, others: &others, moving: Some(&moving), mode, moved_users };
    let spares_group_ids = !source.mark_copies;
    let rules = Rules { follows: source.follows_history(), spares_group_ids, ..rules };
    let rules = rules.with_standalone(&source.standalone_consumers);
    let copies = &RefCell::new(copies);
    let scope = SyncScope { upstream: up, destination: down, copies, is_cancelled: &|| false };
    let (offsets, (rest, _)) = monoio::join!(sync_once(&scope, &rules), check.run(up, down));
    let mut readiness = offsets.readiness();
    readiness.extend(rest);
    (readiness, offsets)
}
