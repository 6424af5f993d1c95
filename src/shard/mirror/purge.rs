//! Tells a purged destination from one that lost its tail in a crash.
//!
//! Both can leave a partition that ends at offset 0. A purge empties the whole topic and closes no
//! connection. A crash breaks every connection. If the daemon was not there to see that, the loss
//! counts as a crash only if some partition kept messages.
//!
//! Retention also leaves a partition that ends at offset 0 when it removes the only message. No
//! reply of the server can rule that out, so in a topic with retention this case counts as a purge.

/// The state of the connection on which the latest resume finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ResumeConnection {
    /// The feed has not resumed yet.
    #[default]
    Unknown,
    Open,
    Closed,
    /// The connection, or an attempt to replace it, has failed.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct PurgeDetector {
    connection: ResumeConnection,
    /// The topic's number of partitions, if a lookup since the latest resume showed all of them
    /// empty. Later lookups do not clear this, because other feeds may have written to the topic
    /// meanwhile.
    empty_partitions: Option<u32>,
}

impl PurgeDetector {
    pub fn handle_resumed(&mut self) {
        *self = PurgeDetector { connection: ResumeConnection::Open, empty_partitions: None };
    }

    pub fn handle_conn_down(&mut self, is_fault: bool) {
        if matches!(self.connection, ResumeConnection::Open | ResumeConnection::Closed) {
            self.connection =
                if is_fault { ResumeConnection::Broken } else { ResumeConnection::Closed };
        }
    }

    /// Records a lookup in which all `partitions` of the topic end at offset 0.
    pub fn handle_unwritten(&mut self, partitions: u32) {
        if self.connection != ResumeConnection::Broken {
            self.empty_partitions = Some(partitions);
        }
    }

    /// Whether the server cannot have restarted since the latest resume. `is_single` means that
    /// there is no other node that could have taken over.
    pub fn has_not_crashed(&self, is_single: bool) -> bool {
        self.connection == ResumeConnection::Open && is_single
    }

    /// Whether a partition that ended at `expected_end` and now ends at 0 counts as purged.
    pub fn explains(&self, expected_end: u64, is_single: bool, has_retention: bool) -> bool {
        let may_have_expired = expected_end == 1 && has_retention;
        let is_unwritten = self.empty_partitions.is_some();
        may_have_expired || (expected_end > 0 && (is_unwritten || self.has_not_crashed(is_single)))
    }

    /// Whether the destination topic counts as purged, after `copied` messages were sent to it with
    /// balanced partitions. Retention can explain one missing message in each partition. In doubt
    /// the topic does not count as purged, because that stops the feed, and a balanced copy has no
    /// position that an operator could rebuild.
    pub fn explains_balanced(&self, copied: u64, has_retention: bool) -> bool {
        let expired = |partitions| if has_retention { u64::from(partitions) } else { 0 };
        self.empty_partitions.is_some_and(|partitions| copied > expired(partitions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_explains_one_balanced_message_in_each_partition() {
        let mut detector = PurgeDetector::default();
        detector.handle_unwritten(8);
        assert!(!detector.explains_balanced(8, true));
        assert!(detector.explains_balanced(9, true));
        assert!(detector.explains_balanced(1, false));
    }
}
