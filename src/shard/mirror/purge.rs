//! Tells a purged destination from one that lost its tail in a crash.
//!
//! Both can leave a partition that ends at offset 0. A purge empties the whole topic and closes no
//! connection. A crash breaks every connection. If the daemon was not there to see that, the loss
//! counts as a crash only if some partition kept messages.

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

    /// Whether a partition that ended at `known` and now ends at 0 was purged. Retention can make
    /// a partition with a single message look the same.
    pub fn explains(&self, known: u64, is_single: bool) -> bool {
        known > 1 && (self.empty_partitions.is_some() || self.has_not_crashed(is_single))
    }

    /// The same for `copied` messages that the server has spread over all partitions.
    pub fn explains_balanced(&self, copied: u64) -> bool {
        self.empty_partitions.is_some_and(|partitions| copied > u64::from(partitions))
    }
}
