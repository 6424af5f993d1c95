//! Ends a migration that has stopped making progress inside one of its steps.
//!
//! A request times out only when its server is silent, so a server that sends a reply byte by byte
//! blocks the command's thread for ever. Ending the process is safe, because a migration survives a
//! kill at any point.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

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
            while moved_at.elapsed() < limit {
                let position = bar.position();
                match receiver.recv_timeout(INTERVAL) {
                    Ok(next) => bar = next.unwrap_or(bar),
                    Err(RecvTimeoutError::Timeout) if bar.position() == position => continue,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                moved_at = Instant::now();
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
