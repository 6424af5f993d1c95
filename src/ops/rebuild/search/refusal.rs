//! The reasons for which a rebuild finds no position, each with advice for the operator.

use super::matching::{Place, Stretch};
use super::{COMPARE_LEAST, Side};

/// Why a search found no position.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The tail occurs nowhere upstream.
    #[error("{}{}", nowhere(*.end, *.tail, *.first, *.upstream_end), near(.nearest, *.end, *.tail))]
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
    #[error(
        "both sides agree up to upstream offset {}; the {surplus} messages that the destination \
         has after that, up to its end at offset {end}, are not upstream",
        .position - 1
    )]
    Forked {
        /// Where the destination ends.
        end: u64,
        /// The first upstream offset after the common part.
        position: u64,
        /// Messages that the destination alone has.
        surplus: u64,
    },
    /// The copy continued among foreign messages.
    #[error(
        "from offset {at} to its end at offset {end} the destination holds {met} messages of the \
         copy, those up to upstream offset {}, among {} others",
        .position - 1, .end - .at - .met
    )]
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
    #[error(
        "the destination, which ends at offset {end}, matches two places upstream: after offset {} \
         ({} equal messages) and after offset {} ({} equal messages)",
        .first.offset, .first.compared, .second.offset, .second.compared
    )]
    TwoPlaces {
        /// Where the destination ends.
        end: u64,
        /// The first place.
        first: Place,
        /// The second place. There may be more.
        second: Place,
    },
    /// One place, but with too few equal messages.
    #[error(
        "only {} messages can be compared, and at least {COMPARE_LEAST} are required; they match \
         the destination, which ends at offset {end}, up to upstream offset {}",
        .place.compared, .place.offset
    )]
    TooFew {
        /// Where the destination ends.
        end: u64,
        /// The place.
        place: Place,
    },
    /// The operator's offset is past the upstream end.
    #[error("upstream offset {position} is beyond the end of the upstream log, {upstream_end}")]
    BehindEnd {
        /// Named by the operator.
        position: u64,
        /// Where upstream ends.
        upstream_end: u64,
    },
    /// A side never gave a usable answer.
    #[error("{}: {why}", side_name(*.side))]
    NoAnswer {
        /// Which side.
        side: Side,
        /// The last answer.
        why: String,
    },
}

impl Refusal {
    /// What the operator can do.
    pub fn advice(&self) -> String {
        match self {
            Refusal::Nowhere { nearest: Some(near), .. } => format!(
                "compare both sides there; if the copy should continue after upstream offset {}, \
                 confirm that with --accept-tail {}",
                near.offset,
                near.offset + 1
            ),
            Refusal::Nowhere { tail: 0, end, .. } => format!(
                "name the next upstream offset to copy with --accept-tail; it is {end} if the copy \
                 began at offset 0 on both sides and has no gap"
            ),
            Refusal::Nowhere { nearest: None, .. } => {
                "compare both sides and name the next upstream offset to copy with --accept-tail; \
                 after a failover, that is the first message that clients wrote to the new \
                 upstream, which the old mirror's source name and state_dir let `auto` find"
                    .to_owned()
            }
            Refusal::Forked { position, .. } => format!(
                "if upstream lost its last messages in a crash, or others wrote to the \
                 destination, continue with --accept-tail {position}: upstream's messages from \
                 that offset on are appended to the destination, and nothing is copied twice"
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

fn side_name(side: Side) -> &'static str {
    match side {
        Side::Upstream => "upstream",
        Side::Destination => "the destination",
    }
}

fn nowhere(end: u64, tail: u64, first: u64, upstream_end: u64) -> String {
    if tail == 0 {
        return format!(
            "retention has emptied the destination, which ends at offset {end}, so no message can \
             be compared; the upstream log ends at {upstream_end}"
        );
    }
    format!(
        "the last {tail} messages of the destination, which ends at offset {end}, were not found \
         in the upstream log, which begins at {first} and ends at {upstream_end}"
    )
}

/// Describes the closest partial match for an error message.
fn near(nearest: &Option<Stretch>, end: u64, tail: u64) -> String {
    let Some(near) = nearest else { return String::new() };
    let there = end - tail + near.index as u64;
    format!(
        "; nearest: {} messages up to destination offset {there} equal those up to upstream \
         offset {}",
        near.len, near.offset
    )
}
