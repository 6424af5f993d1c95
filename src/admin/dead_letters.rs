//! Shows the waiting dead letters of each source in `/status` and `/metrics`.

use std::fmt;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::overview::{Overview, SourceOverview};
use crate::status::advice::AdviceNames;
use crate::status::dead_letters::{DISCARD, FORGET_EXPIRED, LetterCount, REPLAY, REPLAY_TO};
use crate::status::outcomes::excerpt;
use crate::status::template::AdviceTemplate;

#[derive(Clone, Debug, Serialize)]
pub(super) struct DeadLetterReport {
    topic: String,
    waiting: u64,
    expired: u64,
    exact: bool,
    error: Option<String>,
    member: Option<String>,
    remedies: Vec<String>,
    /// Whether there have been letters, and all are replayed or discarded.
    #[serde(skip)]
    pub are_settled: bool,
}

impl DeadLetterReport {
    /// `None` if the source has no dead-letter topic, or until that has been looked up.
    pub fn of(view: &Overview, source: &SourceOverview) -> Option<DeadLetterReport> {
        let (count, member) = group_count(view, source)?;
        let member = member.map(excerpt);
        let mut remedies = Vec::new();
        if count.waiting > 0 {
            remedies.extend([REPLAY, REPLAY_TO, DISCARD]);
        }
        if count.expired > 0 {
            remedies.push(FORGET_EXPIRED);
        }
        let template: AdviceTemplate = remedies.into_iter().map(str::to_owned).collect();
        let advice = source.info.advisor.advise(template, &AdviceNames::of(&source.info.key));
        // A replay on this member would send the settled letters again.
        let place = member.as_ref().map(|it| format!("on member {it}, ")).unwrap_or_default();
        Some(DeadLetterReport {
            topic: count.topic.clone(),
            waiting: count.waiting,
            expired: count.expired,
            exact: count.is_exact,
            error: count.error.as_deref().map(excerpt),
            member,
            are_settled: count.settled > 0 && count.waiting == 0,
            remedies: advice.remedies.iter().map(|remedy| format!("{place}{remedy}")).collect(),
        })
    }
}

fn group_count<'a>(
    view: &'a Overview,
    source: &'a SourceOverview,
) -> Option<(&'a LetterCount, Option<&'a str>)> {
    let others = view.group.iter().flat_map(|group| {
        group.members.iter().filter(|member| !member.is_self).filter_map(|member| {
            let part = group.reports.get(&member.id)?.sources.get(&*source.info.key)?;
            Some((&*member.name, part.dead_letters.as_ref()?))
        })
    });
    Some(source.dead_letters.as_ref()?.of_group(others))
}

pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let counts = view.sources.iter().filter_map(|it| Some((&*it.info.key, group_count(view, it)?)));
    let rows = counts.flat_map(|(source, (count, _))| {
        [("waiting", count.waiting), ("expired", count.expired)]
            .map(|(state, count)| ([("source", source), ("state", state)], count))
    });
    let help = "Dead letters that are neither replayed nor discarded: waiting or expired";
    out.gauge("tidegate_source_dead_letters", help, rows)
}
