//! The figures of a mirror's offset sync, which translates the offsets of upstream's consumer
//! groups and stores them at the destination.

/// The groups of one round, by outcome. A group counts once for each topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetCounts {
    pub synced: u64,
    pub behind: u64,
    pub active: u64,
    pub ahead: u64,
    pub failed: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OffsetFigures {
    /// Rounds since the source started.
    pub rounds: u64,
    /// Offsets stored at the destination in those rounds.
    pub stored: u64,
    /// Of the last round.
    pub groups: OffsetCounts,
    /// When the last round ended that read every topic, in microseconds since the Unix epoch.
    pub completed_at: Option<u64>,
}
