//! Tells a purged destination from one that lost its tail in a crash.
//!
//! Both can leave a partition that ends at offset 0. A purge empties the whole topic and closes no
//! connection. A crash breaks every connection. If the daemon was not there to see that, the loss
//! counts as a crash only if some partition kept messages.
//!
//! Retention leaves the same picture when it removes a partition's only message. No answer of the
//! server rules that out, so in a topic with retention it counts as a purge.

/// What has become of the connection of the latest resume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Connection {
    /// The feed has not resumed yet.
    #[default]
    Unknown,
    Open,
    Closed,
    /// It, or an attempt to replace it, has failed.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct PurgeDetector {
    connection: Connection,
    /// A lookup since then showed this many partitions, all empty. Later lookups do not count,
    /// because other feeds of the topic may have written meanwhile.
    empty_partitions: Option<u32>,
}

impl PurgeDetector {
    pub fn handle_resumed(&mut self) {
        *self = PurgeDetector { connection: Connection::Open, empty_partitions: None };
    }

    pub fn handle_conn_down(&mut self, is_fault: bool) {
        if matches!(self.connection, Connection::Open | Connection::Closed) {
            self.connection = if is_fault { Connection::Broken } else { Connection::Closed };
        }
    }

    /// A lookup has shown a topic in which all of these partitions end at offset 0.
    pub fn handle_unwritten(&mut self, partitions: u32) {
        if self.connection != Connection::Broken {
            self.empty_partitions = Some(partitions);
        }
    }

    /// Whether the server cannot have restarted. `is_single`: no other node can have taken over.
    pub fn has_not_crashed(&self, is_single: bool) -> bool {
        self.connection == Connection::Open && is_single
    }

    /// Whether a partition that ended at `known` and now ends at 0 counts as purged.
    pub fn explains(&self, known: u64, is_single: bool, has_retention: bool) -> bool {
        let may_have_expired = known == 1 && has_retention;
        let is_unwritten = self.empty_partitions.is_some();
        may_have_expired || (known > 0 && (is_unwritten || self.has_not_crashed(is_single)))
    }

    /// The same for `copied` messages that the server has spread over all partitions. Retention
    /// explains one in each partition, and a balanced copy has no position to rebuild after a stop.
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
