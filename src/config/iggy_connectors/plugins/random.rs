//! Translates the settings of Iggy's `random` source, which has the same keys and defaults as
//! `kind = "random"`.

use super::{ConnectorInput, Payload, TranslatedSource};

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    source.table.set("kind", "random");
    source.table.put("interval", config.duration("interval", "1s", "1s"));
    for key in ["messages_range", "payload_size", "max_count"] {
        source.table.put(key, config.typed(key));
    }
    Payload::Json
}
