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
    /// A lookup since then showed all partitions empty. Later lookups do not count,
    /// because other feeds of the topic may have written meanwhile.
    is_unwritten: bool,
}

impl PurgeDetector {
    pub fn handle_resumed(&mut self) {
        *self = PurgeDetector { connection: Connection::Open, is_unwritten: false };
    }

    pub fn handle_conn_down(&mut self, is_fault: bool) {
        if matches!(self.connection, Connection::Open | Connection::Closed) {
            self.connection = if is_fault { Connection::Broken } else { Connection::Closed };
        }
    }

    /// A lookup has shown a topic in which all partitions end at offset 0.
    pub fn handle_unwritten(&mut self) {
        self.is_unwritten |= self.connection != Connection::Broken;
    }

    /// Whether the server cannot have restarted. `is_single`: no other node can have taken over.
    pub fn has_not_crashed(&self, is_single: bool) -> bool {
        self.connection == Connection::Open && is_single
    }

    /// Whether a partition that ended at `known` and now ends at 0 counts as purged.
    pub fn explains(&self, known: u64, is_single: bool, has_retention: bool) -> bool {
        let may_have_expired = known == 1 && has_retention;
        may_have_expired || (known > 0 && (self.is_unwritten || self.has_not_crashed(is_single)))
    }

    /// The same for `copied` messages that the server has spread over all partitions.
    pub fn explains_balanced(&self, copied: u64) -> bool {
        copied > 0 && self.is_unwritten
    }
}
