//! Stop requests for the daemon: from signals, or from within the process.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// Exit status at a second signal.
pub const SECOND_SIGNAL: i32 = 143;

/// Becomes readable when the daemon is asked to stop.
pub type StopWaker = UnixStream;

/// Installs the signal handlers. The first SIGTERM or SIGINT requests a graceful stop; a second one
/// exits the process from the handler, whatever its threads are doing. SIGHUP, which would end the
/// process by default, does not.
pub fn stop_signals() -> io::Result<StopWaker> {
    let (writer, reader) = UnixStream::pair()?;
    let requested = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        // The order matters: the first signal must find the flag unset.
        flag::register_conditional_shutdown(signal, SECOND_SIGNAL, requested.clone())?;
        flag::register(signal, requested.clone())?;
        low_level::pipe::register(signal, writer.try_clone()?)?;
    }
    // The flag is never read. Registering any handler disables the default action.
    flag::register(SIGHUP, Arc::default())?;
    Ok(reader)
}

/// A writer that never blocks, and its reader, which SIGHUP makes readable too.
pub(crate) fn reload_signal() -> io::Result<(UnixStream, UnixStream)> {
    let (writer, reader) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    low_level::pipe::register(SIGHUP, writer.try_clone()?)?;
    Ok((writer, reader))
}

/// Stops a daemon from within its process.
#[derive(Debug)]
pub struct Stopper {
    writer: UnixStream,
}

impl Stopper {
    /// A stopper and the socket that it wakes.
    pub fn new() -> io::Result<(Stopper, StopWaker)> {
        let (writer, reader) = UnixStream::pair()?;
        Ok((Stopper { writer }, reader))
    }

    /// Asks for an orderly stop.
    pub fn stop(&self) {
        // A closed socket means that the daemon has stopped.
        let _ = (&self.writer).write(&[1]);
    }
}
