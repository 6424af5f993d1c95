//! Fifteen ways to break the program on purpose, so that its simulator can be asked whether it
//! would notice. Without the feature `sabotage`, which only tests turn on, [`is`] is a constant.

/// One fault of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// A position counts as durable when its save begins.
    AckBeforeDurable,
    /// A second send to a partition goes out before the first is answered.
    WindowOfTwo,
    /// A record that was cut at its head keeps its message numbers.
    HeadCutAsIs,
    /// The position of a capture moves with each row.
    LsnPerRow,
    /// A mirror resumes one message too late.
    OffByOneResume,
    /// An unreadable state file counts as absent.
    ResetOnCorruptState,
    /// A send without an answer is repeated without a look at the destination.
    RetryOfUnknown,
    /// A failed fsync is tried again.
    FsyncRetried,
    /// A lost connection counts against a destination.
    BreakerCountsDisconnects,
    /// Giving up a batch leaves the position behind.
    StaleWatermarkAfterAbandon,
    /// The end of the destination is read before lost requests have settled.
    LateAppendIgnored,
    /// One empty answer is enough to believe that a log was reset.
    EmptyAnswerIsReset,
    /// Messages that differ upstream are taken for the same.
    ForkNotNoticed,
    /// A keepalive within a transaction confirms its position.
    KeepaliveInTransaction,
    /// Groups that were acked are sent once more under new ids.
    AckedResentAnew,
}

impl Sabotage {
    /// All of them.
    pub const ALL: [Sabotage; 15] = [
        Sabotage::AckBeforeDurable,
        Sabotage::WindowOfTwo,
        Sabotage::HeadCutAsIs,
        Sabotage::LsnPerRow,
        Sabotage::OffByOneResume,
        Sabotage::ResetOnCorruptState,
        Sabotage::RetryOfUnknown,
        Sabotage::FsyncRetried,
        Sabotage::BreakerCountsDisconnects,
        Sabotage::StaleWatermarkAfterAbandon,
        Sabotage::LateAppendIgnored,
        Sabotage::EmptyAnswerIsReset,
        Sabotage::ForkNotNoticed,
        Sabotage::KeepaliveInTransaction,
        Sabotage::AckedResentAnew,
    ];
}

#[cfg(any(test, feature = "sabotage"))]
thread_local! {
    static CHOSEN: std::cell::Cell<Option<Sabotage>> = const { std::cell::Cell::new(None) };
}

/// Breaks the program on this thread, or mends it.
#[cfg(any(test, feature = "sabotage"))]
pub fn choose(sabotage: Option<Sabotage>) {
    CHOSEN.set(sabotage);
}

/// Whether the program is broken in this way.
#[cfg(any(test, feature = "sabotage"))]
#[inline]
pub fn is(sabotage: Sabotage) -> bool {
    CHOSEN.get() == Some(sabotage)
}

/// Whether the program is broken in this way: never.
#[cfg(not(any(test, feature = "sabotage")))]
#[inline(always)]
pub const fn is(_: Sabotage) -> bool {
    false
}
