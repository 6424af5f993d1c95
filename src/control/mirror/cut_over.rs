//! Adjusts the status of a source that `tidegate cutover` has stopped permanently, so that it shows
//! `cut_over` as its only condition.

use crate::status::reason;
use crate::status::report::{ShardReport, SourceFinding};

/// Makes `cut_over` the only condition of such a source. Any other one would ask the operator to
/// resume it, or raise an alert about an upstream that no longer matters.
pub(in crate::control) fn show_alone(
    shards: &mut [ShardReport],
    findings: &mut Vec<SourceFinding>,
) {
    let is_cut_over = |it: &&SourceFinding| it.condition.reason == reason::CUT_OVER.code;
    for finding in findings.iter().filter(is_cut_over).cloned().collect::<Vec<_>>() {
        findings.retain(|it| it.source != finding.source);
        let feeds = shards.iter_mut().flat_map(|status| &mut status.feeds);
        let mut has_feeds = false;
        for feed in feeds.filter(|feed| feed.source == finding.source) {
            feed.condition = finding.condition.clone();
            has_feeds = true;
        }
        findings.extend((!has_feeds).then_some(finding));
    }
}
