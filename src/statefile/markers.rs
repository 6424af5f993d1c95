//! The phrases that are part of the file formats, although they are stored inside sentences.
//!
//! The records that hold them have no field for the fact that they state, so the phrase is the only
//! trace of it in a file. Rewording a marker would change how existing files are understood. The
//! text around a marker is free. No other module may search a saved text.

use super::LsnGap;

/// In the detail of a saved stop: the destination lacks messages that it had acknowledged.
const ACKED_LOSS: &str = "; acked messages are gone: ";

/// At the start of a saved stop's detail: the destination counts messages that it cannot return.
const UNREADABLE_COPY: &str = "the destination acks messages that it does not return: ";

/// At the start of a gap's `why`: the gap arose because a publication lacked some tables.
const PUBLICATION_GAP: &str = "rows may have been written while the publication lacked ";

/// Returns the detail of a stop, marked as a loss of acknowledged messages. `extent` tells the
/// operator which messages are missing. A detail that is marked already is returned unchanged.
pub(crate) fn mark_acked_loss(detail: String, extent: &str) -> String {
    if is_acked_loss(&detail) { detail } else { format!("{detail}{ACKED_LOSS}{extent}") }
}

/// Whether the detail of a stop was marked by [`mark_acked_loss`].
pub(crate) fn is_acked_loss(detail: &str) -> bool {
    detail.contains(ACKED_LOSS)
}

/// Returns the detail of a stop for copies that cannot be read back. `seen` says which.
pub(crate) fn unreadable_copy(seen: &str) -> String {
    format!("{UNREADABLE_COPY}{seen}")
}

/// Whether the detail of a stop was made by [`unreadable_copy`].
pub(crate) fn is_unreadable_copy(detail: &str) -> bool {
    detail.starts_with(UNREADABLE_COPY)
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

    /// Each file holds a text with the marker as released versions save it, then one without.
    const STOPS: &str = include_str!("../../tests/golden/state/acked_loss.marker");
    const GAPS: &str = include_str!("../../tests/golden/state/publication_gap.marker");

    #[test]
    fn a_released_stop_with_lost_messages_is_recognized_and_written_alike() {
        let (marked, plain) = STOPS.trim_end().split_once('\n').unwrap();
        assert_eq!([marked, plain].map(is_acked_loss), [true, false]);
        let extent = "the destination ends at offset 7, expected 9";
        assert_eq!(mark_acked_loss(plain.to_owned(), extent), marked);
        assert_eq!(mark_acked_loss(marked.to_owned(), "another extent"), marked);
    }

    #[test]
    fn a_saved_stop_for_an_unreadable_copy_is_recognized_and_written_alike() {
        let saved = include_str!("../../tests/golden/state/unreadable_copy.marker");
        let (marked, plain) = saved.trim_end().split_once('\n').unwrap();
        assert_eq!([marked, plain].map(is_unreadable_copy), [true, false]);
        assert_eq!(unreadable_copy(plain), marked);
    }

    #[test]
    fn a_released_publication_gap_is_recognized_and_written_alike() {
        let (marked, plain) = GAPS.trim_end().split_once('\n').unwrap();
        let gap = |why: &str| LsnGap { first: 1, last: 2, found_at: 3, why: why.to_owned() };
        assert_eq!([marked, plain].map(|why| is_publication_gap(&gap(why))), [true, false]);
        assert_eq!(publication_gap("public.orders"), marked);
    }
}
