//! The gaps and the repeats of a mirror's partitions, as `status` counts and lists them.

use std::cmp::Reverse;

use super::model::{Feed, OffsetRange, Report, Source};
use super::tables::span;

/// The most records of one kind that are listed for a source.
const RECORDS_SHOWN: usize = 5;

/// The gaps that status can show, as a record or as an unacknowledged loss. A mirror's counter also
/// includes those of purged and retired topics, whose records are gone.
pub(super) fn count(source: &Source) -> u64 {
    let Some(records) = source.totals.gap_records else { return source.totals.gaps };
    let losses = source.losses.as_deref().unwrap_or_default().len() as u64;
    source.totals.gaps.min(records.max(losses))
}

pub(super) fn blocks(report: &Report, source: &Source) -> Vec<String> {
    let gaps = block(report, source, "gaps (not copied)", |feed| &feed.recent_gaps);
    let repeats = block(report, source, "repeats (copied again)", |feed| &feed.recent_repeats);
    gaps.into_iter().chain(repeats).collect()
}

/// Lists the newest records first.
fn block(
    report: &Report,
    source: &Source,
    title: &str,
    records_of: fn(&Feed) -> &Vec<OffsetRange>,
) -> Option<String> {
    let mut records = Vec::new();
    for feed in &source.feeds {
        records.extend(records_of(feed).iter().map(|range| (feed, range)));
    }
    records.sort_by_key(|&(_, range)| Reverse(&range.found_at));
    let mut text = format!("{}: {title}", source.key);
    for (feed, OffsetRange { first, last, found_at }) in records.iter().take(RECORDS_SHOWN) {
        let Feed { upstream, partition, .. } = feed;
        text += &format!("\n  {upstream} partition {partition}: offsets {first} to {last}");
        text.extend(report.age(found_at).map(|age| format!(", {} ago", span(age))));
    }
    if records.len() > RECORDS_SHOWN {
        text += "\n  `tidegate state show` lists the older ones";
    }
    (!records.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fixture::{ago, mirror, report};
    use super::*;

    #[test]
    fn gaps_and_repeats_are_listed_with_their_topic() {
        let mut orders = mirror(&[Some(0), Some(0)], Some(1));
        orders["feeds"][0]["recent_gaps"] = json!([{"first": 5, "last": 9, "found_at": ago(7)}]);
        orders["feeds"][1]["recent_repeats"] = json!([{"first": 0, "last": 3, "found_at": ago(2)}]);
        let status = report([orders]);
        let expected = [
            "orders: gaps (not copied)\n  shop/events partition 0: offsets 5 to 9, 7s ago",
            "orders: repeats (copied again)\n  shop/events partition 1: offsets 0 to 3, 2s ago",
        ];
        assert_eq!(blocks(&status, &status.sources[0]), expected);
    }

    #[test]
    fn a_gap_without_a_record_counts_until_its_loss_is_acknowledged() {
        let counted = |records: Option<u64>, losses: usize| {
            let mut orders = mirror(&[Some(0)], Some(1));
            orders["totals"] = json!({"gaps": 3, "gap_records": records});
            orders["losses"] = vec![json!({"count": 40}); losses].into();
            count(&report([orders]).sources[0])
        };
        assert_eq!([counted(Some(0), 1), counted(Some(0), 0), counted(Some(2), 0)], [1, 0, 2]);
        assert_eq!(counted(None, 0), 3, "an older daemon");
    }
}
