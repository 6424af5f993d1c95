//! Tells a purged destination from one that lost its tail in a crash.
//!
//! Both can leave a partition that ends at offset 0. A purge empties the whole topic and closes no
//! connection. A crash breaks every connection. If the daemon was not there to see that, the loss
//! counts as a crash only if some partition kept messages.
//!
//! Retention also leaves a partition that ends at offset 0 when it removes the only message. No
//! reply of the server can rule that out, so in a topic with retention this case counts as a purge.

use crate::fanout::verdict::{Circumstances, Evidence, judge};

/// The state of the connection on which the latest resume finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ConnStateSinceResume {
    /// The feed has not resumed yet.
    #[default]
    Unknown,
    Open,
    Closed,
    /// The connection, or an attempt to replace it, has failed.
    Broken,
}

#[derive(Debug, Default)]
pub(crate) struct PurgeDetector {
    conn_since_resume: ConnStateSinceResume,
    /// The topic's number of partitions, if a lookup since the latest resume showed all of them
    /// empty. Later lookups do not clear this, because other feeds may have written to the topic
    /// meanwhile.
    empty_topic_partition_count: Option<u32>,
}

impl PurgeDetector {
    pub fn handle_resumed(&mut self) {
        *self = PurgeDetector {
            conn_since_resume: ConnStateSinceResume::Open,
            empty_topic_partition_count: None,
        };
    }

    pub fn handle_conn_down(&mut self, is_fault: bool) {
        use ConnStateSinceResume::{Broken, Closed, Open};
        if matches!(self.conn_since_resume, Open | Closed) {
            self.conn_since_resume = if is_fault { Broken } else { Closed };
        }
    }

    /// Records a lookup in which all `partitions` of the topic end at offset 0.
    pub fn record_all_partitions_empty(&mut self, partitions: u32) {
        if self.conn_since_resume != ConnStateSinceResume::Broken {
            self.empty_topic_partition_count = Some(partitions);
        }
    }

    /// Whether the server cannot have restarted since the latest resume. If the node `may_lag`,
    /// another one could have taken over.
    pub fn rules_out_server_crash(&self, may_lag: bool) -> bool {
        self.conn_since_resume == ConnStateSinceResume::Open && !may_lag
    }

    /// Whether a partition that ended at `expected_end` and now ends at 0 counts as purged.
    pub fn is_partition_purged(
        &self,
        expected_end: u64,
        may_lag: bool,
        has_retention: bool,
    ) -> bool {
        let evidence =
            Evidence::of_empty_poll(expected_end.saturating_sub(1), 0, None, has_retention);
        let circumstances = Circumstances {
            may_have_crashed: !self.rules_out_server_crash(may_lag),
            may_have_expired: has_retention,
            ..Circumstances::NO_EXCUSE
        };
        let is_unwritten = self.empty_topic_partition_count.is_some();
        expected_end > 0 && (is_unwritten || !judge(evidence, circumstances).is_loss())
    }

    /// Whether the destination topic counts as purged, after `copied` messages were sent to it with
    /// balanced partitions. Retention can explain one missing message in each partition. In doubt
    /// the topic does not count as purged, because that stops the feed, and a balanced copy has no
    /// position that an operator could rebuild.
    pub fn is_balanced_topic_purged(&self, copied: u64, has_retention: bool) -> bool {
        let expired = |partitions| if has_retention { u64::from(partitions) } else { 0 };
        self.empty_topic_partition_count.is_some_and(|partitions| copied > expired(partitions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_explains_one_balanced_message_in_each_partition() {
        let mut detector = PurgeDetector::default();
        detector.record_all_partitions_empty(8);
        assert!(!detector.is_balanced_topic_purged(8, true));
        assert!(detector.is_balanced_topic_purged(9, true));
        assert!(detector.is_balanced_topic_purged(1, false));
    }
}
