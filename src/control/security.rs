//! Warns about connections that are less secure than their configuration suggests. The warnings
//! last until the daemon stops, and the source stays `Running`.

use crate::config::Config;
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::{condition, reason};
use crate::time::Now;

/// The findings of one configuration.
pub(super) struct SecurityFindings(Vec<SourceFinding>);

impl SecurityFindings {
    pub(super) fn new(config: &Config, now: Now) -> SecurityFindings {
        let findings = config.routed.iter().filter_map(|source| {
            let detail = source.postgres()?.any_authority_finding()?.seen;
            let condition = condition(reason::TLS_ANY_AUTHORITY, detail, now);
            Some(SourceFinding { source: source.delivery.key.clone(), topic: None, condition })
        });
        SecurityFindings(findings.collect())
    }

    /// Those of the sources whose feed has reported. A finding alone would show its source as
    /// `Running` before it has started.
    pub(super) fn of_reported(&self, shards: &[ShardReport]) -> Vec<SourceFinding> {
        let feeds = || shards.iter().flat_map(|shard| &shard.routed);
        let has_feed = |finding: &&SourceFinding| feeds().any(|feed| feed.source == finding.source);
        self.0.iter().filter(has_feed).cloned().collect()
    }
}
