//! Repeats a step of `prune` that has met a passing error, such as an election or a restart.

use std::time::Duration;

use crate::iggy_client::admin::{AdminError, AdminErrorCause, ClusterAdmin};

/// The pause before each repetition. A single request has its own, shorter retries.
const PAUSES: [Duration; 4] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
];

/// Runs `step` from its beginning until it succeeds, fails for good, or has used up the pauses.
pub(super) async fn with_retries<T>(
    [up, down]: [&impl ClusterAdmin; 2],
    step: impl AsyncFn() -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    for pause in PAUSES {
        match step().await {
            Err(error) if may_pass(&error) => up.sleep(pause).await,
            result => return result,
        }
        up.expire_view();
        down.expire_view();
    }
    step().await
}

fn may_pass(error: &AdminError) -> bool {
    error.is_unavailable() && !matches!(error.cause, AdminErrorCause::MissingGrant { .. })
}
