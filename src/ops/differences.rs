//! Compares the two clusters of a mirror as their clients see them, for `cutover` and `migrate`.
//!
//! The [readiness report](super::readiness) covers consumer offsets and users. This module adds one
//! entry for each topic that stays behind, and for each id, offset, option or access token that
//! differs. A dry comparison leaves out what the mirror will still put right.

use std::collections::{BTreeMap, BTreeSet};

use super::clusters::MirrorClusters;
use super::consumer_restart::is_shifted;
use super::readiness;
use crate::batch::TopicName;
use crate::config::selection::is_placeholder;
use crate::config::{Config, Credentials, MirrorPlan, TopicPlan};
use crate::control::mirror::offsets::{OWN_PREFIX, Report, Rules};
use crate::control::mirror::provision::options::{differences, fits_limits, options_for};
use crate::control::mirror::readiness::{IdCatalog, Mode, Names, catalog};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, or_refusal, try_side_by_side,
};
use crate::iggy_wire::management::{Consumer, GroupInfo};
use crate::iggy_wire::users::TokenInfo;
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::os::clock::wall;
use crate::statefile::FeedState;
use crate::status::readiness::{ConcernKind, CutoverReadiness, list};

/// The consumer as which Iggy's clients poll unless they are given another.
pub(crate) const DEFAULT_CONSUMER: u32 = 0;

/// Streams, topics or consumer groups by name, each with its id.
type IdsByName<'a> = BTreeMap<&'a str, u32>;

/// The terms on which a migration moves the clients.
pub(crate) struct Acceptance {
    pub kinds: BTreeSet<ConcernKind>,
    /// The differences that only a login with a user's password can show.
    pub of_logins: CutoverReadiness,
}

impl Acceptance {
    /// Makes an obstacle of each difference that is not accepted.
    pub fn judge(&self, mut report: CutoverReadiness) -> CutoverReadiness {
        report.extend(self.of_logins.clone());
        report.strict(&self.kinds)
    }
}

pub(crate) struct ClusterComparison<'a> {
    pub config: &'a Config,
    pub source: &'a MirrorPlan,
    /// Of the whole mirror.
    pub names: &'a Names,
    /// The topics whose clients move, and their saved positions.
    pub topics: &'a [TopicPlan],
    pub entries: Vec<&'a FeedState>,
}

impl ClusterComparison<'_> {
    /// Syncs the offsets as `rules` allow and the grants as `mode` allows, and reports what
    /// remains. Also returns the pass over the offsets.
    pub async fn run(
        &self,
        both: &MirrorClusters,
        rules: Rules,
        mode: Mode<'_>,
    ) -> (CutoverReadiness, Report) {
        let is_dry = rules.is_dry;
        let source = (self.source, self.names);
        let copies = (self.topics, self.entries.iter().copied());
        let (mut report, offsets) =
            readiness::examine(self.config, both, source, copies, rules, mode).await;
        if report.obstacles.iter().any(|it| it.is_failure()) {
            return (report, offsets);
        }
        // The syncs have created streams and groups, so the ids are read after them.
        let (catalogs, topics, tokens) = monoio::join!(
            self.catalogs(both),
            self.each_topic(both, &offsets, is_dry),
            self.own_tokens(both)
        );
        for part in [catalogs, topics, tokens] {
            match part {
                Ok(found) => report.extend(found),
                Err(error) => {
                    let is_lasting = error.refusal().is_some() && !error.is_unavailable();
                    let kind = match is_lasting {
                        true => ConcernKind::TopicsUnchecked,
                        false => ConcernKind::CheckFailed,
                    };
                    report.add(!is_lasting, kind, format!("not all was compared: {error}"));
                }
            }
        }
        (report, offsets)
    }

    /// Finds the topics that stay behind, and the streams and topics that have other ids.
    async fn catalogs(&self, both: &MirrorClusters) -> Result<CutoverReadiness, AdminError> {
        let (originals, copies) = monoio::join!(catalog(&both.up), catalog(&both.down));
        let originals = without_placeholders(originals?);
        let copies = without_placeholders(copies?);
        let clusters = |it: &MirrorPlan| (it.from.key.clone(), it.to.key.clone());
        let mirrors = self.config.mirrors.iter().filter(|it| clusters(it) == clusters(self.source));
        let others = Vec::from_iter(mirrors.map(|it| readiness::names(it)));
        // A client of a renamed topic must be changed anyway, so its ids do not matter.
        let unrenamed = self.topics.iter().filter(|it| it.upstream == it.downstream);
        let unrenamed = BTreeSet::from_iter(unrenamed.map(|it| &it.upstream));
        let stream_ids = stream_ids(&copies);
        let mut report = CutoverReadiness::default();
        for (stream, (stream_id, topics)) in &originals {
            let there = copies.get(stream).into_iter().flat_map(|(_, topics)| topics);
            let topic_ids = IdsByName::from_iter(there.map(|(name, id)| (&**name, *id)));
            let mut is_moving = self.names.stream_copy_of(stream).as_ref() == Some(stream);
            for (topic, id) in topics {
                let name = TopicName::new(stream, topic);
                let label = format!("topic {name:#}");
                if unrenamed.contains(&name) {
                    is_moving = true;
                    compare_id(&label, (topic, *id), &topic_ids, &mut report);
                } else if others.iter().chain([self.names]).all(|it| it.copy_of(&name).is_none()) {
                    report.warn(ConcernKind::TopicsLeftBehind, format!("{label} stays behind"));
                }
            }
            if is_moving {
                let label = format!("stream {}", stream.escape_debug());
                compare_id(&label, (stream, *stream_id), &stream_ids, &mut report);
            }
        }
        Ok(report)
    }

    async fn each_topic(
        &self,
        both: &MirrorClusters,
        offsets: &Report,
        is_dry: bool,
    ) -> Result<CutoverReadiness, AdminError> {
        let known = match or_refusal(both.down.call(&Request::DescribeTopicOptions).await)? {
            Ok(Reply::Options(all)) => Some(all.into_iter().map(|it| it.key).collect()),
            _ => None,
        };
        let mut saved = BTreeMap::<_, Vec<_>>::new();
        self.entries.iter().for_each(|it| saved.entry(&it.upstream).or_default().push(*it));
        let mut unseen =
            Rules::default().with_standalone(&self.source.standalone_consumers).standalone;
        unseen.retain(|consumer| {
            *consumer != Consumer::Numbered(DEFAULT_CONSUMER)
                && offsets.groups.iter().all(|it| it.consumer != *consumer)
        });
        let parts = try_side_by_side(self.topics, async |topic| {
            let (original, copy, groups) = monoio::join!(
                both.up.topic(&topic.upstream),
                both.down.topic(&topic.downstream),
                group_ids(both, topic)
            );
            let Some(original) = original? else { return Ok(Default::default()) };
            let entries = saved.get(&topic.upstream).map_or(&[][..], Vec::as_slice);
            let mut report = groups?;
            let infos = (&original, copy?);
            report.extend(self.options(topic, infos, known.as_ref(), is_dry));
            report.extend(shifts(&both.up, &topic.upstream, &original, entries).await?);
            // The offset sync reads only the partitions that have a position.
            let unread = if entries.is_empty() { &unseen[..] } else { &[] };
            Ok((report, with_offsets(&both.up, &topic.upstream, &original, unread).await?))
        });
        let mut report = CutoverReadiness::default();
        for (part, seen) in parts.await? {
            report.extend(part);
            unseen.retain(|consumer| !seen.contains(consumer));
        }
        for consumer in unseen {
            let seen = format!("{consumer} has no offset upstream, so its name may be mistyped");
            report.warn(ConcernKind::ConsumerUnknown, seen);
        }
        Ok(report)
    }

    /// `known` has the keys of the options that the destination supports.
    fn options(
        &self,
        topic: &TopicPlan,
        (original, copy): (&TopicInfo, Option<TopicInfo>),
        known: Option<&BTreeSet<String>>,
        is_dry: bool,
    ) -> CutoverReadiness {
        let plan = self.source;
        let name = format!("{:#}", topic.upstream);
        let syncs = plan.sync_topic_options.unwrap_or_else(|| !plan.topics.contains(topic));
        let mut report = CutoverReadiness::default();
        let can_lower = copy.as_ref().is_some_and(|copy| takes_lower_limits(original, copy));
        for option in copy.iter().flat_map(|copy| differences(original, copy)) {
            let is_held_back = option.lowers_a_limit() && !can_lower;
            if !is_dry || is_held_back || option.why_kept(plan, syncs).is_some() {
                report.warn(ConcernKind::OptionsDiffer, format!("topic {name}: {option}"));
            }
        }
        for key in known.iter().flat_map(|known| options_for(original, known).1) {
            let seen = format!("topic {name}: the destination does not have the option {key}");
            report.warn(ConcernKind::OptionsDiffer, seen);
        }
        report
    }

    /// A server lists only the tokens of the user who asks.
    async fn own_tokens(&self, both: &MirrorClusters) -> Result<CutoverReadiness, AdminError> {
        let tokens = async |cluster: &AdminClient| match cluster.call(&Request::Tokens).await {
            Ok(Reply::Tokens(tokens)) => Ok(tokens),
            other => or_refusal(other).map(|_| Vec::new()),
        };
        let (originals, copies) = monoio::join!(tokens(&both.up), tokens(&both.down));
        let originals = originals?;
        let user = match &self.source.from.credentials {
            Credentials::Password { username, .. } => format!("user {username:?}"),
            // A sole token is the one by which this command has logged in.
            Credentials::Token(_) if originals.len() == 1 => return Ok(Default::default()),
            Credentials::Token(_) => "the user who reads upstream".to_owned(),
        };
        Ok(missing_tokens(&user, &originals, &copies?))
    }
}

/// Whether the mirror gives the copy upstream's lower limits at once. It waits if they would delete
/// messages, and a server refuses a size limit below the topic's segment size.
fn takes_lower_limits(original: &TopicInfo, copy: &TopicInfo) -> bool {
    let segment = copy.options.iter().find(|option| option.key == "segment_size");
    let segment: u64 = segment.and_then(|option| option.value.parse().ok()).unwrap_or(0);
    fits_limits(original, copy, wall()) && !(1..segment).contains(&original.max_size)
}

/// No token can be copied. One that has the same name is taken for a client's new token.
pub(crate) fn missing_tokens(
    user: &str,
    originals: &[TokenInfo],
    copies: &[TokenInfo],
) -> CutoverReadiness {
    let mut report = CutoverReadiness::default();
    for TokenInfo { name, expires_at } in originals {
        let has_expired = (1..wall().0).contains(expires_at);
        if !has_expired && copies.iter().all(|copy| copy.name != *name) {
            let seen = format!("the access token {name:?} of {user} is missing at the destination");
            report.warn(ConcernKind::TokensMissing, seen);
        }
    }
    report
}

/// A mirror that was killed may have left some. Its next start deletes them, which frees their ids.
fn without_placeholders(mut catalog: IdCatalog) -> IdCatalog {
    catalog.retain(|stream, (_, topics)| {
        topics.retain(|topic, _| !is_placeholder(topic));
        !is_placeholder(stream)
    });
    catalog
}

fn stream_ids(catalog: &IdCatalog) -> IdsByName<'_> {
    catalog.iter().map(|(name, (id, _))| (&**name, *id)).collect()
}

/// A copy that is not `there` yet will get upstream's id, unless something else has it.
fn compare_id(
    label: &str,
    (name, id): (&str, u32),
    there: &IdsByName<'_>,
    report: &mut CutoverReadiness,
) {
    let holder = || there.iter().find(|(_, taken)| **taken == id);
    let contrast = match there.get(name) {
        Some(copy) if *copy != id => format!("and {copy} at the destination"),
        None if let Some((taker, _)) = holder() => {
            format!("which {taker:?} has at the destination")
        }
        _ => return,
    };
    report.warn(ConcernKind::IdsDiffer, format!("{label} has the id {id} upstream, {contrast}"));
}

async fn group_ids(
    MirrorClusters { up, down }: &MirrorClusters,
    topic: &TopicPlan,
) -> Result<CutoverReadiness, AdminError> {
    let mut report = CutoverReadiness::default();
    if topic.upstream != topic.downstream {
        return Ok(report);
    }
    let (originals, copies) =
        monoio::join!(up.groups(&topic.upstream), down.groups(&topic.downstream));
    let originals = or_refusal(originals)?.unwrap_or_default();
    let copies = or_refusal(copies)?.unwrap_or_default();
    // A mark counts here, because Iggy does not give its id out again.
    let copies = IdsByName::from_iter(copies.iter().map(|it| (&*it.name, it.id)));
    for GroupInfo { name, id, .. } in originals.iter().filter(|it| !it.name.starts_with(OWN_PREFIX))
    {
        let label = format!("group {name:?} of {:#}", topic.upstream);
        compare_id(&label, (name, *id), &copies, &mut report);
    }
    Ok(report)
}

/// Finds the partitions whose messages have other offsets in the copy. A copy that has not begun
/// will give offset 0 to the oldest message that upstream has.
async fn shifts(
    up: &AdminClient,
    name: &TopicName,
    info: &TopicInfo,
    entries: &[&FeedState],
) -> Result<CutoverReadiness, AdminError> {
    let shifted = try_side_by_side(&info.partitions, async |row| {
        let is_shifted = match entries.iter().find(|entry| entry.partition == row.id) {
            Some(entry) => is_shifted(entry),
            // The counts trail the appends, so only a poll can confirm them.
            None => {
                row.start() > 0 && up.partition(name, row.id, info).await?.log_start().await? > 0
            }
        };
        Ok(is_shifted.then(|| row.id.to_string()))
    });
    let shifted = Vec::from_iter(shifted.await?.into_iter().flatten());
    let mut report = CutoverReadiness::default();
    if !shifted.is_empty() {
        let partitions = list(&shifted, ", ");
        let seen = format!("has other offsets at the destination, in partition {partitions}");
        report.warn(ConcernKind::OffsetsShift, format!("topic {name:#} {seen}"));
    }
    Ok(report)
}

/// Those of the `consumers` that have stored an offset in the topic.
async fn with_offsets(
    up: &AdminClient,
    name: &TopicName,
    info: &TopicInfo,
    consumers: &[Consumer],
) -> Result<Vec<Consumer>, AdminError> {
    let reads = consumers.iter().flat_map(|it| (0..info.partitions_count).map(move |id| (it, id)));
    let found = try_side_by_side(reads, async |(consumer, partition)| {
        Ok(up.offset(name, partition, consumer.clone()).await?.map(|_| consumer.clone()))
    });
    Ok(found.await?.into_iter().flatten().collect())
}
