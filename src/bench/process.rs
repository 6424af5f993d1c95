//! Runs a child process for a benchmark or a demo. It collects the child's log lines, sends it
//! signals, and reports its exit status and CPU time.
//!
//! No process outlives its handle: dropping the handle kills and reaps it, and the kernel kills it
//! when the thread that started it ends. It is reaped only here, never through
//! [`std::process::Child`], so its pid is never used after the kernel may have reassigned it.
#![allow(clippy::disallowed_methods)] // processes, their pipes and the clock are its job

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::error::BenchError;
use super::procfs;
use crate::os::child;
pub use crate::os::child::Ended;

/// The most log lines kept. The oldest are dropped first.
const LINES_KEPT: usize = 20_000;
/// Pause between two checks whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Log lines shown in an error.
pub(super) const LINES_SHOWN: usize = 15;
/// Longer than the daemon's own limit for a graceful stop.
const STOP_LIMIT: Duration = Duration::from_secs(45);

/// A signal for a child process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM.
    Term,
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Stop,
    /// SIGCONT.
    Continue,
}

/// A running or ended process.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    lines: OutputLines,
    readers: Vec<JoinHandle<()>>,
    ended: Option<Ended>,
}

impl Process {
    /// Starts the command in its own process group, so that Ctrl-C reaches only the parent, and
    /// collects its output.
    pub fn spawn(mut command: Command) -> io::Result<Process> {
        child::die_with_parent(&mut command);
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let lines = OutputLines::default();
        let stdout = child.stdout.take().map(|output| lines.collect(output));
        let stderr = child.stderr.take().map(|output| lines.collect(output));
        let readers = stdout.into_iter().chain(stderr).collect();
        Ok(Process { pid: child.id(), lines, readers, ended: None })
    }

    /// Process id; another process may have it once this one was reaped.
    pub fn id(&self) -> u32 {
        self.pid
    }

    /// Sends a signal; nothing happens when the process has ended.
    pub fn signal(&self, signal: Signal) {
        if self.ended.is_some() {
            return;
        }
        let number = match signal {
            Signal::Term => libc::SIGTERM,
            Signal::Kill => libc::SIGKILL,
            Signal::Stop => libc::SIGSTOP,
            Signal::Continue => libc::SIGCONT,
        };
        // The process is not reaped yet, so the pid is valid and the call cannot fail.
        let _ = child::send_signal(self.pid, number);
    }

    /// The exit status, if the process has ended.
    pub fn try_wait(&mut self) -> Option<Ended> {
        if self.ended.is_none() {
            self.ended = child::try_reap(self.pid).expect("only this handle reaps it");
        }
        self.ended
    }

    /// Waits at most `limit` for the process to end.
    pub fn wait(&mut self, limit: Duration) -> Option<Ended> {
        let begun = Instant::now();
        loop {
            match self.try_wait() {
                None if begun.elapsed() < limit => std::thread::sleep(POLL_INTERVAL),
                ended => return ended,
            }
        }
    }

    /// Kills the process and reaps it.
    pub fn kill(&mut self) -> Ended {
        self.signal(Signal::Kill);
        let reap = || child::reap(self.pid).expect("only this handle reaps it");
        let ended = *self.ended.get_or_insert_with(reap);
        for reader in self.readers.drain(..) {
            // A panic of that thread has already been printed.
            let _ = reader.join();
        }
        ended
    }

    /// The CPU time used so far, which is exact once the process has ended.
    pub fn cpu_so_far(&self) -> Duration {
        self.ended.map_or_else(|| procfs::own_cpu(self.pid), |ended| ended.cpu)
    }

    /// The kept lines of output, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.lines.locked().iter().cloned().collect()
    }

    /// The last lines it wrote, for a message.
    pub fn last_lines(&self, count: usize) -> String {
        let lines = self.lines.locked();
        let from = lines.len().saturating_sub(count);
        let text: Vec<&str> = lines.range(from..).map(String::as_str).collect();
        if text.is_empty() { "(it wrote nothing)".to_owned() } else { text.join("\n") }
    }

    /// The first line that a daemon has logged as an error, for example because a feed has stopped.
    pub(crate) fn first_error(&self) -> Option<&str> {
        self.lines.first_error.get().map(String::as_str)
    }

    /// Stops a daemon with SIGTERM; an error unless it exits with 0.
    pub(crate) fn stop(&mut self, who: &'static str, what: &str) -> Result<Ended, BenchError> {
        self.signal(Signal::Term);
        let ended = self.wait(STOP_LIMIT).unwrap_or_else(|| self.kill());
        if ended.status.success() { Ok(ended) } else { Err(self.failure(who, what)) }
    }

    /// The error for a process that ended unexpectedly during `what`.
    pub(crate) fn failure(&mut self, who: &'static str, what: &str) -> BenchError {
        // The process has ended; this only waits for the rest of its output.
        let end = self.kill().status;
        BenchError::Ended { who, end, what: what.to_owned(), log: self.last_lines(LINES_SHOWN) }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The lines of standard output and standard error, interleaved.
#[derive(Clone, Debug, Default)]
struct OutputLines {
    latest: Arc<Mutex<VecDeque<String>>>,
    first_error: Arc<OnceLock<String>>,
}

impl OutputLines {
    fn locked(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a thread that reads `output` to its end; a full pipe would block the process.
    fn collect(&self, output: impl Read + Send + 'static) -> JoinHandle<()> {
        let shared = self.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                if is_logged_error(&line) {
                    shared.first_error.get_or_init(|| line.clone());
                }
                let mut lines = shared.locked();
                if lines.len() == LINES_KEPT {
                    lines.pop_front();
                }
                lines.push_back(line);
            }
        })
    }
}

/// Whether a line of the daemon's log, as text or as JSON, has the level `ERROR`.
fn is_logged_error(line: &str) -> bool {
    line.split_whitespace().nth(1) == Some("ERROR") || line.contains(r#""level":"ERROR""#)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::path::Path;

    fn shell(script: &str) -> Process {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        Process::spawn(command).expect("a shell")
    }

    #[test]
    fn an_ended_process_tells_how_and_what_it_wrote() {
        let mut process = shell("echo out; echo err >&2; exit 3");
        let ended = process.wait(Duration::from_secs(20)).expect("ends by itself");
        assert_eq!(ended.status.code(), Some(3));
        process.kill();
        let mut lines = process.lines();
        lines.sort();
        assert_eq!(lines, ["err", "out"]);
        assert_eq!(process.last_lines(5).lines().count(), 2);
    }

    #[test]
    fn a_killed_process_is_reaped_with_its_processor_time() {
        let mut process = shell("while :; do :; done");
        assert!(process.wait(Duration::from_millis(200)).is_none());
        assert!(process.cpu_so_far() > Duration::ZERO);
        let ended = process.kill();
        assert_eq!(ended.status.signal(), Some(libc::SIGKILL));
        assert!(ended.cpu > Duration::ZERO && ended.max_memory > 0);
        assert_eq!(process.kill(), ended, "once more changes nothing");
    }

    #[test]
    fn a_dropped_handle_leaves_no_process() {
        let process = shell("exec sleep 600");
        let path = format!("/proc/{}", process.id());
        assert!(Path::new(&path).exists());
        drop(process);
        assert!(!Path::new(&path).exists());
    }

    #[test]
    fn a_stopped_process_takes_a_signal_when_it_goes_on() {
        let mut process = shell("trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done");
        while process.lines().is_empty() {
            std::thread::sleep(POLL_INTERVAL);
        }
        process.signal(Signal::Stop);
        process.signal(Signal::Term);
        assert!(process.wait(Duration::from_millis(50)).is_none());
        process.signal(Signal::Continue);
        let ended = process.wait(Duration::from_secs(20)).expect("ends on the signal");
        assert_eq!(ended.status.code(), Some(7));
    }
}
