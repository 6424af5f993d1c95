//! The losses of a source that no operator has acknowledged yet.
//!
//! A feed reports each [`Loss`] to the control thread, which saves it in the source's
//! [`LossLedger`] before the feed's next position is saved. The ledger is kept apart from the
//! positions, so that neither a reset nor a failback can remove a loss from it. The same JSON is
//! the content of `<source>.losses`, and a field of a shared source's header.

use serde::{Deserialize, Serialize};

use super::outcomes::excerpt;
use super::reason;
use crate::batch::TopicName;
use crate::time::UnixMicros;

/// The most entries of a ledger that name a subject. Older ones are summed up by their reason.
const MAX_SUBJECTS: usize = 32;

/// How many shared losses a ledger recognizes, and for how many microseconds. A later report is
/// counted again.
const MAX_SHARED_LOSSES: usize = 1024;
const SHARED_LOSS_MICROS: u64 = 600_000_000;

/// The classes of losses, each of which has its own alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LossKind {
    /// The source has continued after data that it could not read or deliver.
    Skipped,
    /// The destination no longer has messages that it acked.
    Destination,
    /// The source cannot tell whether messages are missing. A kind that a later release has saved
    /// is read as this one.
    #[serde(other)]
    Suspected,
}

impl LossKind {
    pub const ALL: [LossKind; 3] = [LossKind::Skipped, LossKind::Destination, LossKind::Suspected];

    fn of(code: &str) -> LossKind {
        if code == reason::DESTINATION_LOST_TAIL.code {
            LossKind::Destination
        } else if code == reason::ROWS_MISSED.code || code == "possible_gap" {
            LossKind::Suspected
        } else {
            LossKind::Skipped
        }
    }

    /// The label in status and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            LossKind::Skipped => "skipped",
            LossKind::Destination => "destination",
            LossKind::Suspected => "suspected",
        }
    }
}

/// The messages that were lost for one reason in one place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The [`LossLedger::last_number`] at which the entry last grew, or 0 outside a ledger.
    pub number: u64,
    pub kind: LossKind,
    pub reason: String,
    /// The partition of a mirror. It is empty if the entry concerns the whole source.
    pub subject: String,
    /// A loss of unknown size counts as one message, and a mere risk as none.
    pub count: u64,
    /// When the first and the last of these losses were found, in Unix microseconds.
    pub first_at: u64,
    pub last_at: u64,
    pub last_cause: String,
    /// The cluster on which a forced cutover has left the messages, as long as undoing the cutover
    /// would copy them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stranded_on: Option<String>,
    /// Identifies a loss that several members of a group may report. A ledger counts it once.
    #[serde(skip)]
    pub shared_id: Option<u64>,
}

/// The [`Loss::subject`] for an upstream partition of a mirror.
pub(crate) fn partition_subject(topic: &TopicName, partition: u32) -> String {
    format!("{topic} partition {partition}")
}

impl Loss {
    pub fn new(reason: &str, subject: &str, count: u64, cause: &str, now: UnixMicros) -> Loss {
        Loss {
            number: 0,
            kind: LossKind::of(reason),
            reason: reason.to_owned(),
            subject: excerpt(subject),
            count,
            first_at: now.0,
            last_at: now.0,
            last_cause: excerpt(cause),
            stranded_on: None,
            shared_id: None,
        }
    }

    /// A risk that messages are missing, of which the source can count none.
    pub fn suspected(reason: &str, cause: &str, now: UnixMicros) -> Loss {
        Loss { kind: LossKind::Suspected, ..Loss::new(reason, "", 0, cause, now) }
    }

    /// What becomes of stranded messages now that their mirror copies these `partitions` from the
    /// cluster `from`. `is_held` tells whether a pause or a cutover holds a topic, or else any.
    pub fn review<'a>(
        self,
        from: &str,
        mut partitions: impl Iterator<Item = (&'a TopicName, u32)>,
        is_held: impl Fn(Option<&TopicName>) -> bool,
    ) -> Option<LedgerChange> {
        if self.stranded_on.as_deref()? != from {
            // Any partition proves the failback, which may have reversed a rename of the topic.
            return partitions.next().map(|_| LedgerChange::Confirm(self));
        }
        let is_undone = partitions.any(|(topic, partition)| match self.subject.as_str() {
            "" => !is_held(None),
            subject => {
                subject == excerpt(&partition_subject(topic, partition)) && !is_held(Some(topic))
            }
        });
        is_undone.then_some(LedgerChange::Retract(self))
    }

    fn has_place_of(&self, other: &Loss) -> bool {
        self.reason == other.reason
            && self.subject == other.subject
            && self.stranded_on == other.stranded_on
    }

    /// The sum of this loss and an `earlier` one.
    fn including(self, earlier: &Loss) -> Loss {
        let count = self.count.saturating_add(earlier.count);
        Loss { count, first_at: self.first_at.min(earlier.first_at), ..self }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LedgerChange {
    Record(Loss),
    /// A mirror sends messages after all that it had recorded as skipped or stranded.
    Retract(Loss),
    /// A failback has turned the mirror around, so it will never copy these stranded messages.
    Confirm(Loss),
    /// An operator has seen the losses up to and including this number.
    Acknowledge(u64),
}

/// The unacknowledged losses of one source. Reasons are literals and subjects are limited, which
/// bounds its size (I5).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LossLedger {
    /// Grows with every loss and is never reset, so that an acknowledgement cannot cover a loss
    /// that was found after the operator looked.
    pub last_number: u64,
    /// In the order of their numbers.
    pub losses: Vec<Loss>,
    /// The latest losses that had a [`Loss::shared_id`], whether or not they are acknowledged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    shared: Vec<SharedLoss>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SharedLoss {
    id: u64,
    /// The highest count that a member has reported.
    count: u64,
    /// The time of the latest report, in Unix microseconds.
    at: u64,
}

impl LossLedger {
    /// Whether no loss was ever recorded.
    pub fn is_unused(&self) -> bool {
        *self == LossLedger::default()
    }

    pub fn apply(&mut self, change: &LedgerChange) {
        match change {
            LedgerChange::Record(loss) => self.record(loss.clone()),
            LedgerChange::Retract(loss) => self.losses.retain_mut(|known| {
                if !known.has_place_of(loss) {
                    return true;
                }
                known.count = known.count.saturating_sub(loss.count);
                known.count > 0
            }),
            LedgerChange::Confirm(loss) => {
                if let Some(at) = self.losses.iter().position(|known| known.has_place_of(loss)) {
                    let known = self.losses.remove(at);
                    self.insert(Loss { stranded_on: None, ..known });
                }
            }
            LedgerChange::Acknowledge(through) => self.losses.retain(|it| it.number > *through),
        }
    }

    /// Notes a member's report of a shared loss. Returns how many of its messages are new.
    fn count_once(&mut self, id: u64, count: u64, at: u64) -> u64 {
        self.shared.retain(|it| at.saturating_sub(it.at) < SHARED_LOSS_MICROS);
        let known = self.shared.extract_if(.., |it| it.id == id).next().map_or(0, |it| it.count);
        self.shared.insert(0, SharedLoss { id, count: count.max(known), at });
        self.shared.truncate(MAX_SHARED_LOSSES);
        count.saturating_sub(known)
    }

    pub fn record(&mut self, mut loss: Loss) {
        if let Some(id) = loss.shared_id.take() {
            loss.count = self.count_once(id, loss.count, loss.last_at);
            if loss.count == 0 {
                return;
            }
        }
        self.last_number = self.last_number.saturating_add(1);
        self.insert(Loss { number: self.last_number, ..loss });
        let has_subject = |loss: &Loss| !loss.subject.is_empty();
        while self.losses.iter().filter(|it| has_subject(it)).count() > MAX_SUBJECTS
            && let Some(oldest) = self.losses.iter().position(has_subject)
        {
            let loss = self.losses.remove(oldest);
            let last_cause = excerpt(&format!("{}: {}", loss.subject, loss.last_cause));
            self.insert(Loss { subject: String::new(), last_cause, ..loss });
        }
    }

    /// Records the losses that another process has added to the ledger `before`, giving `after`.
    pub fn record_additions(&mut self, before: &LossLedger, after: &LossLedger) {
        for loss in after.losses.iter().filter(|loss| loss.number > before.last_number) {
            let known = before.losses.iter().find(|known| known.has_place_of(loss));
            let count = loss.count.saturating_sub(known.map_or(0, |known| known.count));
            self.record(Loss { count, ..loss.clone() });
        }
    }

    /// Lowers the numbers above `last_stored` to it. Another member may give them to its own losses
    /// first, which an acknowledgement through such a number would then remove unseen.
    pub fn hide_provisional_numbers(&mut self, last_stored: u64) {
        self.losses.iter_mut().for_each(|loss| loss.number = loss.number.min(last_stored));
    }

    /// Adds `loss` to the entry with its reason and subject. The higher number of the two applies.
    fn insert(&mut self, loss: Loss) {
        let known = self.losses.iter().position(|known| known.has_place_of(&loss));
        let sum = match known.map(|at| self.losses.remove(at)) {
            Some(known) if known.number > loss.number => known.including(&loss),
            Some(known) => loss.including(&known),
            None => loss,
        };
        let at = self.losses.partition_point(|known| known.number < sum.number);
        self.losses.insert(at, sum);
    }
}

#[cfg(test)]
mod tests;
