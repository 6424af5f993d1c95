//! Describes a refused message, and reports it in the log and in status.

use super::{BatchWriter, SourceMessage};
use crate::fanout::naming::shortened;
use crate::fanout::producer::Producer;
use crate::fanout::producer::refused::{RowDescriptionText, first_refusal_log_line};
use crate::fanout::route::Router;
use crate::fanout::transform::TransformedMessage;
use crate::status::outcomes::MessageOutcome;

/// Describes a message for an operator, with the values that routed it and the destination that
/// they selected.
#[cold]
pub(super) fn describe_with_destination(
    router: &Router,
    message: &TransformedMessage<'_, impl SourceMessage>,
) -> String {
    let description = describe_row(message);
    let (stream, topic) = router.names(message.intent());
    match stream.is_empty() && topic.is_empty() {
        true => description.to_string(),
        false => format!("{description}, for {}/{}", shortened(stream), shortened(topic)),
    }
}

#[cold]
pub(super) fn describe_row(
    message: &TransformedMessage<'_, impl SourceMessage>,
) -> RowDescriptionText {
    let routing_values = message.describe_routing_values();
    RowDescriptionText { row_label: message.describe(), routing_values }
}

impl BatchWriter<'_> {
    /// Logs a dropped or dead-lettered message, if it is the first one with this reason and
    /// destination.
    pub(super) fn log_first_refusal(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        why: &str,
        drops: bool,
    ) {
        let Producer { router, refused_rows: refused, .. } = &mut *self.producer;
        if refused.mark_if_first_refusal(why, router.names(message.intent())) {
            self.producer.tell(first_refusal_log_line(why, &describe_row(message), drops));
        }
    }

    pub(super) fn record_outcome(
        &mut self,
        what: (MessageOutcome, &'static str),
        message: &TransformedMessage<'_, impl SourceMessage>,
    ) {
        let Producer { router, outcomes, .. } = &mut *self.producer;
        outcomes.record(what, 1, || describe_with_destination(router, message));
    }
}
