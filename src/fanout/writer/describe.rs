//! Describes a message for the log, for status and for its dead letter.

use super::SourceMessage;
use crate::fanout::naming::shortened;
use crate::fanout::producer::refused::RowDescriptionText;
use crate::fanout::route::Router;
use crate::fanout::transform::TransformedMessage;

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
