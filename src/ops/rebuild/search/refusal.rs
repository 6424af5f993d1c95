//! The reasons for which a rebuild finds no position, each with advice for the operator.

use super::matching::{Place, Stretch};
use super::{COMPARE_LEAST, Side};
use crate::ops::clusters::ClusterNames;

/// Why a search found no position.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{}", self.describe(&role_names()))]
pub enum Refusal {
    /// The tail occurs nowhere upstream.
    Nowhere {
        /// Where the destination ends.
        end: u64,
        /// Messages compared.
        tail: u64,
        /// First upstream offset.
        first: u64,
        /// Where upstream ends.
        upstream_end: u64,
        /// The closest partial match.
        nearest: Option<Stretch>,
    },
    /// Both sides agree up to an offset and hold different messages after it.
    Forked {
        /// Where the destination ends.
        end: u64,
        /// The first upstream offset after the common part.
        position: u64,
        /// Messages that the destination alone has.
        surplus: u64,
    },
    /// The copy continued among foreign messages.
    Mingled {
        /// Where the destination ends.
        end: u64,
        /// The destination offset of the first foreign message.
        at: u64,
        /// The first upstream offset that was not found at the destination.
        position: u64,
        /// Messages of the copy from `at` on.
        met: u64,
    },
    /// The tail occurs at more than one place upstream.
    TwoPlaces {
        /// Where the destination ends.
        end: u64,
        /// The first place.
        first: Place,
        /// The second place. There may be more.
        second: Place,
    },
    /// One place, but with too few equal messages.
    TooFew {
        /// Where the destination ends.
        end: u64,
        /// The place.
        place: Place,
    },
    /// The operator's offset is past the upstream end.
    BehindEnd {
        /// Named by the operator.
        position: u64,
        /// Where upstream ends.
        upstream_end: u64,
    },
    /// A side never gave a usable answer.
    NoAnswer {
        /// Which side.
        side: Side,
        /// The last answer.
        why: String,
    },
}

impl Refusal {
    /// What the search has seen.
    pub(crate) fn describe(&self, clusters: &ClusterNames) -> String {
        let ClusterNames { from, to } = clusters;
        match *self {
            Refusal::Nowhere { end, tail: 0, upstream_end, .. } => format!(
                "retention has emptied the partition on {to}, which ends at offset {end}, so no \
                 message can be compared; the log of {from} ends at {upstream_end}"
            ),
            Refusal::Nowhere { end, tail, first, upstream_end, ref nearest } => format!(
                "the last {tail} messages of {to}, which ends at offset {end}, were not found in \
                 the log of {from}, which begins at {first} and ends at {upstream_end}{}",
                near(nearest.as_ref(), end.saturating_sub(tail), clusters)
            ),
            Refusal::Forked { end, position, surplus } => format!(
                "both sides agree up to offset {} of {from}; the {surplus} messages that {to} has \
                 after that, up to its end at offset {end}, are not in the log of {from}",
                position - 1
            ),
            Refusal::Mingled { end, at, position, met } => format!(
                "from offset {at} to its end at offset {end}, {to} holds {met} messages of the \
                 copy, those up to offset {} of {from}, among {} others",
                position - 1,
                end - at - met
            ),
            Refusal::TwoPlaces { end, first, second } => format!(
                "{to}, which ends at offset {end}, matches two places in the log of {from}: after \
                 offset {} ({} equal messages) and after offset {} ({} equal messages)",
                first.offset, first.compared, second.offset, second.compared
            ),
            Refusal::TooFew { end, place } => format!(
                "only {} messages can be compared, and at least {COMPARE_LEAST} are required; \
                 they match {to}, which ends at offset {end}, up to offset {} of {from}",
                place.compared, place.offset
            ),
            Refusal::BehindEnd { position, upstream_end } => {
                format!("offset {position} is beyond the end of the log of {from}, {upstream_end}")
            }
            Refusal::NoAnswer { side: Side::Upstream, ref why } => format!("{from}: {why}"),
            Refusal::NoAnswer { side: Side::Destination, ref why } => format!("{to}: {why}"),
        }
    }

    /// What the operator can do.
    pub(crate) fn advise(&self, ClusterNames { from, to }: &ClusterNames) -> String {
        match self {
            Refusal::Nowhere { nearest: Some(near), .. } => format!(
                "compare both sides there; if the copy should continue after offset {} of {from}, \
                 confirm that with --accept-tail {}",
                near.offset,
                near.offset + 1
            ),
            Refusal::Nowhere { tail: 0, end, .. } => format!(
                "name the next offset of {from} to copy with --accept-tail; it is {end} if the \
                 copy began at offset 0 on both sides and has no gap"
            ),
            Refusal::Nowhere { nearest: None, first, .. } => format!(
                "compare both sides and name the next offset of {from} to copy with \
                 --accept-tail; after a failover, that is the first message that clients wrote to \
                 {from}, which the old mirror's source name and state_dir let `auto` find; if the \
                 topic was never copied, it is {first}"
            ),
            Refusal::Forked { position, .. } => format!(
                "if {from} lost its last messages in a crash, or others wrote to {to}, continue \
                 with --accept-tail {position}: the messages of {from} from that offset on are \
                 appended to {to}, and nothing is copied twice"
            ),
            Refusal::Mingled { position, .. } => format!(
                "stop the other producer, and continue after the copied messages with \
                 --accept-tail {position}"
            ),
            Refusal::TwoPlaces { first, second, .. } => format!(
                "compare more of both sides, then name the right one: --accept-tail {} or \
                 --accept-tail {}",
                first.offset + 1,
                second.offset + 1
            ),
            Refusal::TooFew { place, .. } => {
                format!(
                    "if that offset is correct, confirm it with --accept-tail {}",
                    place.offset + 1
                )
            }
            Refusal::BehindEnd { upstream_end, .. } => {
                format!("name an offset up to {upstream_end}")
            }
            Refusal::NoAnswer { .. } => {
                "wait until the server has started, or see its log; then run the same command \
                 again"
                    .to_owned()
            }
        }
    }
}

/// The library's callers have no configuration, so they get the roles in place of the names.
pub(super) fn role_names() -> ClusterNames {
    ClusterNames { from: "upstream".into(), to: "the destination".into() }
}

/// Describes the closest partial match of a tail that begins at the offset `tail_start`.
fn near(nearest: Option<&Stretch>, tail_start: u64, clusters: &ClusterNames) -> String {
    let Some(near) = nearest else { return String::new() };
    let ClusterNames { from, to } = clusters;
    let there = tail_start + near.index as u64;
    format!(
        "; nearest: {} messages up to offset {there} of {to} equal those up to offset {} of {from}",
        near.len, near.offset
    )
}
