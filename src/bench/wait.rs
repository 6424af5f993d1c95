//! Waits for a condition in a benchmark or a demo, without ever hanging. A wait also ends at its
//! time limit, on SIGINT, SIGTERM or SIGHUP, or when the process that it depends on exits. The
//! error then says what was being waited for.
#![allow(clippy::disallowed_methods)] // reads the clock and sleeps

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::error::BenchError;
use super::process::{LINES_SHOWN, Process};

/// Also the precision with which the end of a process is timed.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Polls conditions under a time limit and an interrupt flag.
#[derive(Clone, Debug)]
pub struct ConditionWaiter {
    tool: Tool,
    limit: Duration,
    interrupted: Arc<AtomicBool>,
}

/// Decides what the limit applies to and how errors are worded.
#[derive(Clone, Copy, Debug)]
enum Tool {
    Bench,
    Demo { started: Instant },
}

impl ConditionWaiter {
    /// For a benchmark: `limit` applies to each wait.
    pub fn for_bench(limit: Duration) -> Result<ConditionWaiter, BenchError> {
        ConditionWaiter::new(Tool::Bench, limit).map_err(BenchError::machine("signals"))
    }

    /// For the demo: `limit` applies to all waits together.
    pub fn for_demo(limit: Duration) -> Result<ConditionWaiter, BenchError> {
        let tool = Tool::Demo { started: Instant::now() };
        ConditionWaiter::new(tool, limit).map_err(BenchError::machine("cannot watch for signals"))
    }

    fn new(tool: Tool, limit: Duration) -> io::Result<ConditionWaiter> {
        let interrupted = Arc::new(AtomicBool::new(false));
        let hangup = Some(libc::SIGHUP).filter(|it| !super::procfs::ignores_signal(*it));
        for signal in [libc::SIGINT, libc::SIGTERM].into_iter().chain(hangup) {
            signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
        }
        Ok(ConditionWaiter { tool, limit, interrupted })
    }

    /// For a wait that the user ends.
    pub fn without_limit(&self) -> ConditionWaiter {
        ConditionWaiter { limit: Duration::MAX, ..self.clone() }
    }

    /// Fails if a signal has arrived.
    pub fn check_interrupt(&self, what: &str) -> Result<(), BenchError> {
        if !self.interrupted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let cleanup = match self.tool {
            Tool::Bench => "every process that was started is gone",
            Tool::Demo { .. } => "the mirror and the brokers are gone",
        };
        Err(BenchError::Interrupted { what: what.to_owned(), cleanup })
    }

    /// Waits until `done`.
    pub fn until(
        &self,
        what: &str,
        mut done: impl FnMut() -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        let started = match self.tool {
            Tool::Bench => Instant::now(),
            Tool::Demo { started } => started,
        };
        while !done()? {
            self.check_interrupt(what)?;
            if started.elapsed() > self.limit {
                return Err(self.timed_out(what, started.elapsed()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until `done`, and fails if `process`, called `who` in errors, exits first. A
    /// benchmark also fails if the process logs an error, because a stopped feed never finishes.
    pub fn while_running(
        &self,
        what: &str,
        who: &'static str,
        process: &mut Process,
        mut done: impl FnMut() -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        let mut outcome = self.until(what, || {
            if done()? {
                return Ok(true);
            }
            self.check_interrupt(what)?;
            if let (Tool::Bench, Some(line)) = (self.tool, process.first_error()) {
                return Err(BenchError::Stopped { who, what: what.to_owned(), line: line.into() });
            }
            process.try_wait().map_or(Ok(false), |_| Err(process.failure(who, what)))
        });
        if let Err(BenchError::TimeLimit { log, .. }) = &mut outcome {
            *log = process.last_lines(LINES_SHOWN);
        }
        outcome
    }

    fn timed_out(&self, what: &str, elapsed: Duration) -> BenchError {
        let (waited, advice) = match self.tool {
            Tool::Bench => (format!("{} s", self.limit.as_secs()), "messages or rows. Last lines"),
            Tool::Demo { .. } => {
                (format!("{elapsed:.0?}"), "messages (--messages N). The mirror's last lines")
            }
        };
        BenchError::TimeLimit { what: what.to_owned(), waited, advice, log: String::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn shell(script: &str) -> Process {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        Process::spawn(command).expect("a shell")
    }

    fn waiter(limit: Duration) -> ConditionWaiter {
        ConditionWaiter {
            tool: Tool::Demo { started: Instant::now() },
            limit,
            interrupted: Arc::default(),
        }
    }

    #[test]
    fn a_wait_in_vain_names_what_it_waited_for_and_shows_the_log() {
        let mut mirror = shell("echo last words; exec sleep 600");
        while mirror.lines().is_empty() {
            std::thread::sleep(POLL_INTERVAL);
        }
        let waiter = waiter(Duration::from_millis(30));
        let error = waiter
            .while_running("the moon", "the mirror", &mut mirror, || Ok(false))
            .expect_err("in vain");
        let words = error.to_string();
        assert!(words.contains("waiting for the moon") && words.contains("last words"), "{words}");
    }

    #[test]
    fn a_mirror_that_ends_early_ends_the_wait() {
        let mut mirror = shell("echo broken >&2; exit 4");
        let waiter = waiter(Duration::from_secs(60));
        let error = waiter
            .while_running("the moon", "the mirror", &mut mirror, || Ok(false))
            .expect_err("it ended");
        let words = error.to_string();
        assert!(words.contains("exit status: 4") && words.contains("broken"), "{words}");
    }

    #[test]
    fn a_stopped_feed_ends_the_wait_of_a_benchmark() {
        let log = "echo '12:00 WARN no ERROR'; echo '12:01 ERROR stopped reason=diverged'";
        let mut mirror = shell(&format!("{log}; exec sleep 600"));
        let waiter = ConditionWaiter { tool: Tool::Bench, ..waiter(Duration::from_secs(60)) };
        let result = waiter.while_running("the moon", "the mirror", &mut mirror, || Ok(false));
        let Err(BenchError::Stopped { line, .. }) = result else { panic!("{result:?}") };
        assert_eq!(line, "12:01 ERROR stopped reason=diverged");
    }

    #[test]
    fn an_interrupt_ends_every_wait() {
        let mut mirror = shell("exec sleep 600");
        let waiter = waiter(Duration::from_secs(60));
        waiter.interrupted.store(true, Ordering::Relaxed);
        for waiter in [waiter.without_limit(), waiter] {
            let result = waiter.while_running("the moon", "the mirror", &mut mirror, || Ok(false));
            assert!(matches!(result, Err(BenchError::Interrupted { .. })), "{result:?}");
        }
    }
}
