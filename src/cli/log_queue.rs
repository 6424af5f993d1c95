//! Keeps a long-running process from waiting for the reader of its standard error.
//!
//! Lines wait in a bounded queue, and a thread of its own writes them. A line that finds the queue
//! full, or whose write fails, is dropped whole and counted. The descriptor is not made
//! non-blocking, because that flag would also apply to the other processes that share it.
#![allow(clippy::disallowed_methods, reason = "the log has a thread of its own")]

use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};

use crate::admin::DROPPED_LOG_LINES;

/// The queue takes no line while this many bytes wait.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// How long the end of the process waits for the last lines.
const EXIT_WAIT: Duration = Duration::from_secs(3);
/// The pause between two checks of whether the queue is empty.
const DRAIN_PAUSE: Duration = Duration::from_millis(1);
/// The pause before a write to a full non-blocking descriptor is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The lines that wait for standard error.
pub(super) struct LogQueue {
    lines: Sender<Vec<u8>>,
    /// Includes the line that is being written.
    queued_bytes: AtomicUsize,
    line_wait: Duration,
}

/// Starts the queue of this process. Whoever logs a line into an empty queue waits up to
/// `line_wait` until it is written.
pub(super) fn start(line_wait: Duration) -> io::Result<&'static LogQueue> {
    let (queue, lines) = LogQueue::new(line_wait);
    let writer = thread::Builder::new().name("tidegate-log".into());
    writer.spawn(move || QUEUE.wait().write_lines(&lines))?;
    Ok(QUEUE.get_or_init(|| queue))
}

/// The queue of this process, if it has one.
pub(super) fn running() -> Option<&'static LogQueue> {
    QUEUE.get()
}

/// Gives the last lines time to be written before the process ends.
pub(super) fn finish() {
    if let Some(queue) = running() {
        queue.wait_until_empty(EXIT_WAIT);
    }
}

impl LogQueue {
    fn new(line_wait: Duration) -> (LogQueue, Receiver<Vec<u8>>) {
        let (lines, receiver) = crossbeam_channel::unbounded();
        (LogQueue { lines, queued_bytes: AtomicUsize::new(0), line_wait }, receiver)
    }

    /// Queues or drops `text`, which consists of whole lines.
    pub fn push(&self, text: &[u8]) {
        if text.is_empty() {
            return;
        }
        let waiting = self.queued_bytes.fetch_add(text.len(), Ordering::Relaxed);
        if waiting >= MAX_QUEUED_BYTES || self.lines.send(text.to_vec()).is_err() {
            self.queued_bytes.fetch_sub(text.len(), Ordering::Relaxed);
            count_dropped(text);
        } else if waiting == 0 {
            self.wait_until_empty(self.line_wait);
        }
    }

    fn wait_until_empty(&self, limit: Duration) {
        let begun = Instant::now();
        while self.queued_bytes.load(Ordering::Relaxed) > 0 && begun.elapsed() < limit {
            thread::sleep(DRAIN_PAUSE);
        }
    }

    /// Writes the queued lines, and reports the dropped ones whenever the reader has caught up.
    fn write_lines(&self, lines: &Receiver<Vec<u8>>) {
        let mut reported = 0;
        for text in lines {
            let outcome = write_whole(&text);
            let dropped = DROPPED_LOG_LINES.load(Ordering::Relaxed) - reported;
            if outcome.is_err() {
                count_dropped(&text);
            } else if dropped > 0 && lines.is_empty() {
                reported += dropped;
                tracing::warn!(dropped, "log lines were dropped: standard error did not take them");
            }
            self.queued_bytes.fetch_sub(text.len(), Ordering::Relaxed);
        }
    }
}

/// The formatter of the log passes each event in one call.
impl Write for &LogQueue {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.push(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Unlike `write_all`, this also waits if the parent process has made the descriptor non-blocking.
fn write_whole(mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match io::stderr().write(text) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RETRY_PAUSE),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn count_dropped(text: &[u8]) {
    let lines = memchr::memchr_iter(b'\n', text).count();
    DROPPED_LOG_LINES.fetch_add(lines as u64, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_whole_lines_and_counts_them() {
        let (queue, lines) = LogQueue::new(Duration::ZERO);
        let line = "x".repeat(1023) + "\n";
        let capacity = MAX_QUEUED_BYTES / line.len();
        for _ in 0..capacity + 7 {
            queue.push(line.as_bytes());
        }
        assert_eq!(lines.len(), capacity);
        assert!(lines.try_iter().all(|queued| queued == line.as_bytes()));
        assert_eq!(DROPPED_LOG_LINES.load(Ordering::Relaxed), 7);
    }
}
