//! Deliberate bugs that tests can switch on, to prove that the simulator would detect such a bug.
//! For example, one makes a mirror resume one message too late.
//!
//! Outside the unit tests, [`Sabotage::is_on`] always returns `false`, so the bugs are compiled out
//! of the program.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// A position counts as durable when its save begins.
    AckBeforeDurable,
    /// A second send to a partition goes out before the first is answered.
    WindowOfTwo,
    /// A staged send gets its last byte before the send before it is acked.
    StagedSendCompletedEarly,
    /// A record that was cut at its head keeps its message numbers.
    HeadCutAsIs,
    /// The position of a capture moves with each row.
    LsnPerRow,
    /// A mirror resumes one message too late.
    OffByOneResume,
    /// An unreadable state file counts as absent.
    ResetOnCorruptState,
    /// An unanswered send is retried without querying the destination.
    RetryOfUnknown,
    /// A failed fsync is tried again.
    FsyncRetried,
    /// A lost connection counts against a destination.
    BreakerCountsDisconnects,
    /// Abandoning a batch does not advance the position.
    StaleWatermarkAfterAbandon,
    /// The end of the destination is read before lost requests have settled.
    LateAppendIgnored,
    /// A single empty reply is taken as proof that a log was reset.
    EmptyAnswerIsReset,
    /// Messages that differ upstream are taken for the same.
    ForkNotNoticed,
    /// A keepalive within a transaction confirms its position.
    KeepaliveInTransaction,
    /// Groups that were acked are sent once more under new ids.
    AckedResentAnew,
    /// The write of a record is not conditional on the owner's key.
    WriteWithoutOwner,
    /// The write of a record is not conditional on the record's revision.
    WriteWithoutRevision,
    /// A member sends for the whole time of its lease, by its own clock.
    LeaseWithoutMargin,
    /// A member claims units while another configuration of the source still runs.
    ClaimBesideRival,
    /// A range that was read ahead keeps the message that it overlaps with the one before.
    OverlapKept,
    /// A poll that should start at a time starts at the cursor.
    TimeTieByOffset,
    /// A reply that should continue a record may begin with any other.
    RecordTieUnchecked,
    /// The messages of a reply without a tie are sent before the next lookup.
    LaterTieSkipped,
    /// `exactly_once` saves the end of a partition, although the checkpoint covers less.
    LatestEndSaved,
    /// The time at which one node has shown an end counts for the whole cluster.
    OneNodeDatesEnd,
    /// The failover bound leaves out partitions that only other nodes show.
    UnfoundPartitionIgnored,
    /// The node in use is kept for as long as it answers.
    NodeNeverLeft,
    /// Only the configured nodes are compared.
    AdvertisedNodesUnused,
    /// Followers are taken to show each commit at once.
    CommitDelayIgnored,
    /// Followers are taken to show the last commits of a leader that is silent.
    ElectionIgnored,
    /// A short log at one node counts as a purge.
    MinorityConfirmsPurge,
    /// A different message at any node counts as another history.
    MinorityShowsFork,
    /// A topic that one node lacks counts as deleted.
    MinorityConfirmsDeletion,
    /// The start of a log at one node counts for the whole cluster.
    MinorityShowsStart,
    /// A message below the known start of a log is taken for one of that log.
    StartFallIgnored,
    /// A message that is newer than later ones is taken for one of the same log.
    AppendTimeIgnored,
    /// A different message counts as a purge before a lookup has ruled out a recreation.
    ContradictionUnconfirmed,
    /// The policy `follow` copies an older topic that was never listed.
    OlderTopicFollowed,
    /// The policy `follow` copies a log that shares messages with the copy.
    ForkFollowed,
}

#[cfg(test)]
thread_local! {
    static CHOSEN: std::cell::Cell<Option<Sabotage>> = const { std::cell::Cell::new(None) };
}

/// Enables a bug on this thread, or disables it with `None`.
#[cfg(test)]
pub fn choose(sabotage: Option<Sabotage>) {
    CHOSEN.set(sabotage);
}

impl Sabotage {
    /// Whether this bug is enabled.
    #[cfg(test)]
    pub fn is_on(self) -> bool {
        CHOSEN.get() == Some(self)
    }

    /// Whether this bug is enabled: never, in this build.
    #[cfg(not(test))]
    #[inline(always)]
    pub const fn is_on(self) -> bool {
        false
    }
}
