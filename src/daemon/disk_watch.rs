//! Names the state disk in the log and in status while a thread of the daemon waits for it.
//!
//! The watch has a thread of its own, because the waiting thread may be the control thread, which
//! publishes everything else.

#![allow(clippy::disallowed_methods, reason = "runs on a thread of its own")]

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::admin::overview::DiskWait;
use crate::admin::{STUCK_AFTER, StatusCache};
use crate::control::StartError;
use crate::state_dir::BlockingCalls;
use crate::status::reason::DISK_HUNG;

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts the watch. It ends when the returned record of calls has been dropped.
pub(crate) fn start(
    state_dir: &Path,
    cache: &StatusCache,
) -> Result<Arc<BlockingCalls>, StartError> {
    let calls = Arc::new(BlockingCalls::default());
    let watched = Arc::downgrade(&calls);
    let state_dir = Arc::from(state_dir.display().to_string());
    let cache = cache.clone();
    let thread = std::thread::Builder::new().name("tidegate-disk".into());
    thread.spawn(move || watch(&watched, &state_dir, &cache))?;
    Ok(calls)
}

fn watch(calls: &Weak<BlockingCalls>, state_dir: &Arc<str>, cache: &StatusCache) {
    let mut has_warned = false;
    while let Some(waited) = calls.upgrade().map(|calls| calls.longest_wait()) {
        // Status learns of the wait early, before the shards' figures are old enough to look stuck.
        let wait = DiskWait { state_dir: state_dir.clone(), waited };
        cache.set_disk_wait((waited >= INTERVAL).then_some(wait));
        let is_hung = waited >= STUCK_AFTER;
        if is_hung && !has_warned {
            tracing::warn!(
                %state_dir,
                advice = DISK_HUNG.advice.best_remedy(),
                "the disk of state_dir has not answered for {} s",
                waited.as_secs()
            );
        } else if has_warned && !is_hung {
            tracing::info!(%state_dir, "the disk of state_dir answers again");
        }
        has_warned = is_hung;
        std::thread::sleep(INTERVAL);
    }
}
