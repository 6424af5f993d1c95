//! Reads the phrases by which older releases have saved the cause of a stop. A stop is now saved
//! with a code, so this module only migrates older files. No other module may search a saved text.

use super::control::Divergence;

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
