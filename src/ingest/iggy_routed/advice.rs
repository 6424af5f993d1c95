//! What a routed mirror tells the operator. A mirror's advice for the same reasons names commands
//! that work on its own state only.

use crate::batch::TopicName;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::Right;
use crate::ingest::source::SourceError;
use crate::status::reason::{self, Reason};

pub(super) const HISTORY_LOST: Reason = Reason {
    advice: "the upstream topic was purged or lost messages in a crash; to copy all that the \
             partition has now, set `on_history_changed = \"restart\"` in [sources.<source>] and \
             restart the daemon with `tidegate run --config <config>`",
    ..reason::HISTORY_LOST
};
pub(super) const UPSTREAM_BEHIND: Reason = Reason {
    advice: "wait if the upstream node lags, or name one that does not first in addresses; or if \
             the topic was purged, start all topics over with `tidegate state reset --config \
             <config> --source <source> --yes`, then `tidegate run --config <config>`",
    ..reason::UPSTREAM_BEHIND
};
pub(super) const MISSING_UPSTREAM: Reason = Reason {
    advice: "create the upstream topic, then <restart>; or set `on_missing_upstream = \"wait\"` \
             in [sources.<source>] and restart the daemon with `tidegate run --config <config>`",
    ..reason::MISSING_UPSTREAM
};
pub(super) const BAD_RECORD: Reason = Reason {
    advice: "remove the message upstream and <restart>; or if only its checksum is wrong, set \
             `verify_checksums = false` in [sources.<source>] and restart the daemon with \
             `tidegate run --config <config>`",
    ..reason::BAD_RECORD
};

pub(super) fn refusal(name: &TopicName, error: ServerError) -> SourceError {
    if !error.is_unauthorized() {
        return SourceError::Retry(reason::WAITING_UPSTREAM, format!("reading {name}: {error}"));
    }
    let [read, poll] =
        [Right::ReadTopic, Right::Poll].map(|it| it.grant(&name.stream, &name.topic));
    SourceError::Retry(reason::UNAUTHORIZED, format!("reading {name} needs {read}, and {poll}"))
}
