//! Reads from a server's statistics when its process has started.

use iggy_binary_protocol::WireDecode;
use iggy_binary_protocol::responses::system::get_stats::StatsResponse;

use super::Reply;
use crate::time::UnixMicros;

/// A server counts its run time in whole seconds.
const RESOLUTION_MICROS: u64 = 1_000_000;

/// The latest time at which the process may have started, by the clock that shows `now`. Returns
/// `None` if the reply does not say.
pub(crate) fn started_by(statistics: &Reply, now: UnixMicros) -> Option<UnixMicros> {
    let Reply::QueryBody(body) = statistics else { return None };
    let StatsResponse { start_time, run_time, .. } = StatsResponse::decode_from(body).ok()?;
    (start_time > 0).then(|| UnixMicros((now.0 + RESOLUTION_MICROS).saturating_sub(run_time)))
}
