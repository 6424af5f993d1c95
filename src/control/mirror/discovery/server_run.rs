//! Identifies the server process that has answered a listing. Topics that vanish between two
//! listings by one process were deleted, because a restore or a failover needs another process.

use iggy_binary_protocol::WireDecode;
use iggy_binary_protocol::responses::system::get_stats::StatsResponse;
use twox_hash::XxHash3_64;

use crate::iggy_client::admin::ClusterAdmin;
use crate::iggy_wire::{Reply, Request};

#[derive(Clone, Copy, Debug)]
pub(super) struct ServerRun {
    /// The [`ClusterAdmin::connection`] that leads to this process.
    pub connection: u64,
    pub id: u64,
}

impl ServerRun {
    /// The server's statistics name its process, if the user may read them. Otherwise the id is
    /// `unique`, so that each connection counts as another run.
    pub async fn identify(upstream: &impl ClusterAdmin, unique: u64) -> Option<ServerRun> {
        let id = match upstream.attempt(&Request::Stats).await {
            Ok(Reply::QueryBody(statistics)) => process_hash(&statistics),
            _ => None,
        };
        Some(ServerRun { connection: upstream.connection()?, id: id.unwrap_or(unique) })
    }
}

fn process_hash(statistics: &[u8]) -> Option<u64> {
    let StatsResponse { process_id, start_time, hostname, .. } =
        StatsResponse::decode_from(statistics).ok()?;
    let process = format!("{process_id} {start_time} {hostname}");
    (process_id != 0 && start_time != 0).then(|| XxHash3_64::oneshot(process.as_bytes()))
}
