//! The stages of a mirror feed. The header of [`super::feed`] shows how they follow each other.

use crate::time::Millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedStage {
    /// Waits for the preconditions of a resume.
    Waiting,
    /// Waits for the oversize permit, which it needs to compare a very large message.
    WaitingForPermit,
    Resuming,
    /// Checks the copy between two resumes, because upstream has deleted the partition.
    CheckingKeptCopy,
    /// Waits for the control thread to create the destination topic again.
    Recreating,
    /// Waits until the state file of this generation is on disk, and then starts copying.
    Saving(u64),
    Copying,
    /// Waits after a failure, and resumes at this time.
    BackingOff(Millis),
    /// Makes no request, because discovery no longer finds the topic and will tell if it returns.
    Dormant,
    /// Paused by the operator, with no send in flight.
    Paused,
    /// Is shutting down, and waits until the state file of this generation is on disk.
    Closing(u64),
    /// Has shut down in order, or was stopped by an error.
    Ended,
}
