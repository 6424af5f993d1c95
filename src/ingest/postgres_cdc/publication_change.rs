//! Finds the risk `publication_changed`, for the start of a capture and for `tidegate check`.
//!
//! An id contains the row's ordinal among those that the publication sends of its transaction. So
//! another publication could shift the ids of the rows that are sent again.

use crate::config::{CaptureSettings, Decoder, Risk};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::Lsn;
use crate::statefile::CaptureState;

/// A refusal, or a warning if the source accepts the risk. `may_repeat` is true if rows beyond the
/// `saved` position may have been sent.
pub(crate) fn finding(
    plan: &CaptureSettings,
    saved: &CaptureState,
    may_repeat: bool,
) -> Option<Finding> {
    let was = &saved.publication;
    let now = &plan.publication;
    let repeats = may_repeat || saved.unfinished.is_some();
    if !repeats || was == now || plan.decoder == Decoder::TestDecoding {
        return None;
    }
    let risk = Risk::PublicationChanged;
    let found = format!(
        "rows after {} may have been sent through publication {was:?}, and {now:?} can give their \
         ids to other rows, which a consumer that drops repeated ids would lose",
        Lsn(saved.end_lsn)
    );
    let fix = match plan.accepted_risks.has(risk) {
        // The capture starts, so a return to the earlier publication would shift the ids again.
        true => Fix::default(),
        false => Fix::setting(
            "restore the earlier `publication` and its `tables` in [sources.<source>] and \
             <reload>; change them again when the capture has caught up and holds no row",
        ),
    };
    Some(Finding::of_risk(risk, &plan.accepted_risks, found, "", fix))
}
