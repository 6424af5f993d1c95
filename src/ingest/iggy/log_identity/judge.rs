//! Keeps the doubt about one log, and says when it has become a verdict.
//!
//! | ending | believed |
//! |---|---|
//! | a newer topic or partition | at once |
//! | an older topic | unless the node may lag; then once a steady majority shows it |
//! | a missing topic or partition, a shorter log | after the grace period, with a steady majority |
//! | a contradiction | when it is seen before and after a lookup, at a node of the majority |
//!
//! That lookup tells a purge from a recreation, which no poll can.

use super::{Contradiction, Ending, KnownLog, Observation, Observer};
use crate::sabotage::Sabotage;
use crate::time::Millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing speaks against the log.
    Continue,
    Doubted(Doubt),
    Ended(Ending),
}

/// An ending that is not proven yet. No policy may apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Doubt {
    pub ending: Ending,
    pub since: Millis,
    /// Whether the cluster as a whole shows it. That suffices for a suspected loss.
    pub is_likely: bool,
}

/// A request that can turn a doubt into a verdict sooner than waiting would.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// A poll of the log's first message.
    FirstMessage,
    /// A lookup of the topic, and then the same poll again.
    Lookup,
}

impl Verdict {
    /// The ending, whether or not it is in doubt.
    pub fn ending(self) -> Option<Ending> {
        match self {
            Verdict::Continue => None,
            Verdict::Doubted(Doubt { ending, .. }) | Verdict::Ended(ending) => Some(ending),
        }
    }

    /// Whether one node shows a shorter, an older or a fuller log, and no comparison of the nodes
    /// has yet.
    pub fn awaits_comparison(self) -> bool {
        let Verdict::Doubted(Doubt { ending, is_likely: false, .. }) = self else { return false };
        use Contradiction::{OlderMessage, StartFell};
        matches!(ending, Ending::EndFell | Ending::Rewritten(OlderMessage(_) | StartFell(_)))
    }

    /// The ending, if it is proven or likely.
    pub fn likely_ending(self) -> Option<Ending> {
        match self {
            Verdict::Continue => None,
            Verdict::Doubted(doubt) => doubt.is_likely.then_some(doubt.ending),
            Verdict::Ended(ending) => Some(ending),
        }
    }
}

impl Doubt {
    pub fn probe(self) -> Option<Probe> {
        match self.ending {
            Ending::EndFell => Some(Probe::FirstMessage),
            Ending::Rewritten(_) if self.is_likely => Some(Probe::Lookup),
            _ => None,
        }
    }
}

/// How far a contradiction has been confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    None,
    Seen,
    /// A later lookup has shown the same topic.
    LookedUp,
    SeenAgain,
}

#[derive(Clone, Copy, Debug)]
struct Finding {
    ending: Ending,
    /// When the unbroken series of such observations began.
    since: Millis,
    is_from_poll: bool,
}

/// The doubt about one log. Its owner clears it when the log is read again, and after an outage,
/// because time without a reply must not count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Judge {
    finding: Option<Finding>,
    confirmation: Confirmation,
}

impl Judge {
    pub fn clear(&mut self) {
        *self = Judge::default();
    }

    /// The ending that is in doubt or proven, and since when it is shown.
    pub fn finding(&self) -> Option<(Ending, Millis)> {
        self.finding.map(|finding| (finding.ending, finding.since))
    }

    /// Whether a reply has shown a message that the known log cannot have, or cannot lack.
    pub fn has_contradiction(&self) -> bool {
        matches!(self.finding(), Some((Ending::Rewritten(_), _)))
    }

    /// Takes an observation that was made `now`, and returns the verdict on it.
    pub fn observe(
        &mut self,
        known: &KnownLog,
        seen: &Observation<'_>,
        by: &Observer<'_>,
        now: Millis,
    ) -> Verdict {
        let mut ending = known.compare(seen);
        if let Observation::Poll(shown) = seen {
            // A node that only trims later than the others explains a start, but no short log.
            let has_fallen = matches!(ending, Some(Ending::Rewritten(Contradiction::StartFell(_))));
            if has_fallen && shown.end < known.end && !by.shows_fall(known) {
                ending = Some(Ending::EndFell);
            }
            self.confirm_by_poll(ending, Some(shown.from) == known.witness.probe_offset());
        } else {
            ending.take_if(|ending| *ending == Ending::EndFell && by.may_counts_lag);
            let is_same_topic = matches!(ending, None | Some(Ending::EndFell));
            self.confirm_by_lookup(is_same_topic);
            // A lookup shows only counts, which cannot refute what a poll has found.
            if is_same_topic && self.finding.is_some_and(|it| it.is_from_poll) {
                return ending.map_or(Verdict::Continue, |_| self.verdict(known, by, now));
            }
        }
        let is_from_poll = matches!(seen, Observation::Poll(_));
        self.finding = ending.map(|ending| {
            let earlier = self.finding.filter(|it| is_same_event(it.ending, ending));
            Finding { ending, since: earlier.map_or(now, |it| it.since), is_from_poll }
        });
        let verdict = self.verdict(known, by, now);
        self.finding.take_if(|_| verdict == Verdict::Continue);
        verdict
    }

    fn confirm_by_poll(&mut self, ending: Option<Ending>, has_checked_witness: bool) {
        self.confirmation = match (ending, self.confirmation) {
            (Some(Ending::Rewritten(_)), Confirmation::None) => Confirmation::Seen,
            (Some(Ending::Rewritten(_)), Confirmation::LookedUp) => Confirmation::SeenAgain,
            (None, _) if has_checked_witness => Confirmation::None,
            (_, unchanged) => unchanged,
        };
    }

    fn confirm_by_lookup(&mut self, is_same_topic: bool) {
        self.confirmation = match self.confirmation {
            _ if !is_same_topic => Confirmation::None,
            Confirmation::Seen => Confirmation::LookedUp,
            unchanged => unchanged,
        };
    }

    /// The verdict on the latest finding, which time or new evidence may have changed since.
    pub fn verdict(&self, known: &KnownLog, by: &Observer<'_>, now: Millis) -> Verdict {
        let Some(Finding { ending, since, .. }) = self.finding else { return Verdict::Continue };
        let has_lasted = now.since(since) >= by.grace;
        let is_confirmed = self.confirmation == Confirmation::SeenAgain
            || Sabotage::ContradictionUnconfirmed.is_on();
        let (is_likely, is_proven) = match ending {
            Ending::Replaced | Ending::PartitionReplaced => (true, true),
            Ending::OlderTopic(created_at) => (false, by.proves_topic(created_at, since)),
            Ending::Deleted | Ending::PartitionRemoved => (
                by.shows_absence(known.partition, since),
                has_lasted && by.proves_absence(known.partition, since),
            ),
            Ending::EndFell => (
                by.shows_short_log(known, since),
                (has_lasted || Sabotage::EmptyAnswerIsReset.is_on())
                    && by.proves_short_log(known, since),
            ),
            Ending::Rewritten(Contradiction::StartFell(_)) if by.refutes_fall(known, since) => {
                return Verdict::Continue;
            }
            Ending::Rewritten(Contradiction::StartFell(_)) if !by.shows_fall(known) => {
                (false, false)
            }
            Ending::Rewritten(Contradiction::OlderMessage(_)) if !by.is_compared_since(since) => {
                (false, false)
            }
            Ending::Rewritten(_) => (by.is_vouched_for(), by.is_vouched_for() && is_confirmed),
        };
        match is_proven {
            true => Verdict::Ended(ending),
            false => Verdict::Doubted(Doubt { ending, since, is_likely }),
        }
    }
}

/// Whether two findings continue one series. A purge can show as a short log in one reply, and as a
/// contradiction in the next.
fn is_same_event(earlier: Ending, later: Ending) -> bool {
    let is_purge = |ending| matches!(ending, Ending::EndFell | Ending::Rewritten(_));
    earlier == later || (is_purge(earlier) && is_purge(later))
}
