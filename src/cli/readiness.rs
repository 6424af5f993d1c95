//! The readiness report of one mirror, for commands. It syncs what the rules allow, and reports the
//! rest.

use std::collections::BTreeSet;

use super::clusters::{Clusters, with_clusters};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::offsets::{Copies, Report, Rules, sync_once};
use crate::control::readiness::{Check, Mode, Names};
use crate::statefile::FeedState;
use crate::status::readiness::Readiness;

pub(super) fn names(config: &Config, source: &MirrorPlan) -> Names {
    Names::new(&source.topics, &config.mirror_options(&source.key).selection)
}

/// Returns the report, and the pass over the consumer offsets that is a part of it.
///
/// `names` are those of the whole mirror, `topics` are those whose clients move, and `entries`
/// their saved positions. The standalone consumers of the configuration are added to `rules`.
pub(super) fn examine<'a>(
    config: &Config,
    (source, names): (&MirrorPlan, &Names),
    (topics, entries): (&[TopicPlan], impl Iterator<Item = &'a FeedState>),
    rules: Rules,
) -> (Readiness, Report) {
    let options = config.mirror_options(&source.key);
    let mut copies = Copies::saved(entries);
    copies.restrict_to(topics);
    let others = config.mirrors.iter().filter(|it| it.key != source.key);
    let others: Vec<Names> =
        others.filter(|it| it.to.key == source.to.key).map(|it| self::names(config, it)).collect();
    let moving: BTreeSet<_> = topics.iter().map(|it| it.upstream.clone()).collect();
    let mode = if rules.is_dry { Mode::Dry } else { Mode::Apply(&|| true) };
    let check = Check {
        plan: source,
        options: &options,
        names,
        others: &others,
        moving: Some(&moving),
        mode,
    };
    let rules = rules.with_standalone(&options.standalone_consumers);
    let both = with_clusters(config, source, async |Clusters { up, down }: &mut Clusters| {
        let offsets = sync_once(&mut up.link, &mut down.link, &copies, rules).await;
        Ok((offsets, check.run(&mut up.link, &mut down.link).await.0))
    });
    let (offsets, rest) = both.unwrap_or_else(|error| {
        (Report { problems: vec![error.to_string()], ..Report::default() }, Readiness::default())
    });
    let mut readiness = offsets.readiness();
    readiness.extend(rest);
    (readiness, offsets)
}
