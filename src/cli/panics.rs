//! Ends the process after a panic in any thread or task.
//!
//! A dead thread would leave a daemon that looks alive and does part of its work. Runtimes also
//! catch the panics of their tasks, including tasks that a library has spawned. Only the panic hook
//! sees them all.

#![allow(clippy::disallowed_methods, reason = "a thread of its own keeps the deadline")]

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::{Once, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;
use std::{io, panic, process};

use super::{Exit, log_queue};
use crate::os::signals::{StopWaker, Stopper};

/// The time in which a command can clean up, and a daemon can end after its drain.
const GRACE: Duration = Duration::from_secs(15);

/// The thread and the place of the first panic.
static FIRST: OnceLock<String> = OnceLock::new();
static DAEMON: OnceLock<SupervisedDaemon> = OnceLock::new();

struct SupervisedDaemon {
    stopper: Stopper,
    control_thread: ThreadId,
    drain_timeout: Duration,
}

/// From now on the process exits within [`GRACE`] of a panic.
pub(super) fn supervise() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            match log_queue::running() {
                // The standard report would block while nobody reads standard error.
                Some(queue) => queue.push(describe(info).as_bytes()),
                None => report(info),
            }
            // A panic that cannot unwind aborts the process as soon as this returns.
            log_queue::finish();
            handle_panic(info.location());
        }));
    });
}

/// As [`supervise`], for the daemon whose control thread calls this. It gets the time to drain
/// first, and a request to do so on the returned socket.
pub(super) fn supervise_daemon(drain_timeout: Duration) -> io::Result<StopWaker> {
    let (stopper, waker) = Stopper::new()?;
    let control_thread = thread::current().id();
    // A second daemon in one process would end without a drain.
    let _ = DAEMON.set(SupervisedDaemon { stopper, control_thread, drain_timeout });
    supervise();
    Ok(waker)
}

/// Describes the first panic, if there was one.
pub(super) fn first() -> Option<&'static str> {
    FIRST.get().map(String::as_str)
}

fn describe(info: &panic::PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => format!("thread '{name}' {info}\n{backtrace}"),
        _ => format!("thread '{name}' {info}\n"),
    }
}

fn handle_panic(place: Option<&panic::Location<'_>>) {
    let thread = thread::current();
    let daemon = DAEMON.get();
    // Nothing could drain the shards, and unwinding would unlock `state_dir` while they write.
    if daemon.is_some_and(|it| it.control_thread == thread.id()) {
        exit();
    }
    let place = place.map(ToString::to_string).unwrap_or_default();
    let name = thread.name().unwrap_or("without a name");
    if FIRST.set(format!("thread {name} panicked at {place}")).is_err() {
        return;
    }
    daemon.iter().for_each(|it| it.stopper.stop());
    let grace = daemon.map_or(GRACE, |it| GRACE + it.drain_timeout);
    let deadline = thread::Builder::new().spawn(move || {
        thread::sleep(grace);
        exit();
    });
    if deadline.is_err() {
        exit();
    }
}

fn exit() -> ! {
    process::exit(Exit::Findings.code().into())
}
