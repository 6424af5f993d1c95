//! Ends a migration that has stopped making progress inside one of its steps.
//!
//! A request times out only when its server is silent, so a server that sends a reply byte by byte
//! blocks the command's thread for ever. Ending the process is safe, because a migration survives a
//! kill at any point.
//!
//! A long step makes progress while its calls are answered at a mean rate of one per second.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use crate::iggy_client::admin::ANSWERED_CALLS;

/// The pause between two looks at the progress.
const INTERVAL: Duration = Duration::from_millis(500);

/// Reports that the migration has stalled, and ends the process.
pub(crate) type OnStall = Arc<dyn Fn() + Send + Sync>;

/// Watches until it is dropped.
pub(super) struct Watchdog(Sender<Option<ProgressBar>>);

impl Watchdog {
    pub fn start(limit: Duration, on_stall: OnStall) -> Watchdog {
        let (sender, receiver) = mpsc::channel::<Option<ProgressBar>>();
        std::thread::spawn(move || {
            let mut bar = ProgressBar::hidden();
            let mut moved_at = Instant::now();
            let answered = || ANSWERED_CALLS.load(Ordering::Relaxed);
            let mut answered_before = answered();
            while moved_at.elapsed() < limit {
                let position = bar.position();
                match receiver.recv_timeout(INTERVAL) {
                    Ok(next) => bar = next.unwrap_or(bar),
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {
                        let is_busy = answered() - answered_before >= limit.as_secs();
                        if !is_busy && bar.position() == position {
                            continue;
                        }
                    }
                }
                moved_at = Instant::now();
                answered_before = answered();
            }
            on_stall();
        });
        Watchdog(sender)
    }

    pub fn note_progress(&self) {
        // A send fails only while the process is ending.
        let _ = self.0.send(None);
    }

    /// Takes each advance of this bar for progress, and returns the bar.
    pub fn watch(&self, bar: ProgressBar) -> ProgressBar {
        let _ = self.0.send(Some(bar.clone()));
        bar
    }
}
