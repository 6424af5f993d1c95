//! The phrases inside the sentences that released versions have saved, where they are the only
//! trace of a fact. No other module may search a saved text.
//!
//! A stop is now saved with a code, so its phrases serve only to migrate older files. The released
//! [`LsnGap`] has no field for a code, so its phrase is still written, and must not be reworded.

use super::LsnGap;
use super::control::Divergence;

/// At the start of a gap's `why`: the gap arose because a publication lacked some tables.
const PUBLICATION_GAP: &str = "rows may have been written while the publication lacked ";

/// The divergence of a stop that was saved without a code for it.
pub(super) fn released_divergence(detail: &str) -> Divergence {
    if detail.starts_with("the destination acks messages that it does not return: ") {
        Divergence::Unreadable
    } else if detail.contains("; acked messages are gone: ") {
        Divergence::AckedLost
    } else {
        Divergence::OtherMessages
    }
}

/// Returns the `why` of a gap during which the publication lacked `tables`.
pub(crate) fn publication_gap(tables: &str) -> String {
    format!("{PUBLICATION_GAP}{tables}")
}

/// Whether the gap's `why` was made by [`publication_gap`].
pub(crate) fn is_publication_gap(gap: &LsnGap) -> bool {
    gap.why.starts_with(PUBLICATION_GAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A text with the phrase as released versions save it, then one without.
    const GAPS: &str = include_str!("../../tests/golden/state/publication_gap.marker");

    #[test]
    fn a_released_publication_gap_is_recognized_and_written_alike() {
        let (marked, plain) = GAPS.trim_end().split_once('\n').unwrap();
        let gap = |why: &str| LsnGap { first: 1, last: 2, found_at: 3, why: why.to_owned() };
        assert_eq!([marked, plain].map(|why| is_publication_gap(&gap(why))), [true, false]);
        assert_eq!(publication_gap("public.orders"), marked);
    }
}
