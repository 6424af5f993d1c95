//! Starts the child process that runs a plug-in, and exchanges messages with it. The daemon does
//! not trust anything that the child sends.
//!
//! The child's standard input is a socket, which carries frames in both directions. A frame is a
//! four-byte length followed by a value in the postcard encoding. The child sends the first frame,
//! which is a [`Hello`].

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::{Abi, PluginPlan};
use crate::ingest::plugin::io::{PluginAnswer, PluginError};
use crate::ingest::plugin::symbols::{self, Interface};
use crate::ingest::plugin::wire;
use crate::os::child::die_with_parent;
use crate::plugin_abi::Request;
use crate::plugin_host::{Hello, encode, frame};

/// How often a wait looks at its deadline.
const TICK: Duration = Duration::from_millis(100);
/// The time for a child to close its plug-in, before it is killed.
const CLOSE_GRACE: Duration = Duration::from_secs(2);
/// The variables by which systemd addresses the daemon itself.
const SYSTEMD: [&str; 5] =
    ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "LISTEN_PID", "LISTEN_FDS"];

/// Whether the source no longer waits for the answer.
type IsCancelled<'a> = &'a dyn Fn() -> bool;

/// Dropping it ends the process.
pub(super) struct Child {
    plan: Arc<PluginPlan>,
    process: std::process::Child,
    socket: UnixStream,
}

impl Child {
    /// Starts the process, which loads the library, and checks the version of its ABI.
    pub fn start(
        plan: Arc<PluginPlan>,
        pinned: &[u16],
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Child, PluginError> {
        let (process, socket) = spawn(&plan, pinned).map_err(|error| {
            PluginError::Broken(format!("the plug-in's process cannot be started: {error}"))
        })?;
        let mut child = Child { plan, process, socket };
        let hello = child.exchange("load", &[], is_cancelled)?;
        match postcard::from_bytes::<Hello>(&hello).unwrap_or_else(|it| Err(it.to_string())) {
            Ok(None) => {}
            Ok(version) => symbols::require(child.plan.abi, Interface::Tidegate(version))?,
            Err(why) => return Err(PluginError::Broken(format!("loading has failed: {why}"))),
        }
        Ok(child)
    }

    pub fn call(&mut self, request: &Request, is_cancelled: IsCancelled<'_>) -> PluginAnswer {
        let name = match request {
            Request::Mode(_) => "mode",
            Request::Open(..) => "open",
            Request::Poll => "poll",
            Request::Commit(_) => "commit",
            _ => "abandon",
        };
        let reply = self.exchange(name, &frame(&encode(request)), is_cancelled)?;
        wire::reply(&reply)
            .map_err(|why| PluginError::Broken(format!("the reply to {name} is refused: {why}")))
    }

    /// Writes `out` and reads one frame, both within `call_timeout`.
    fn exchange(
        &mut self,
        name: &str,
        out: &[u8],
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Vec<u8>, PluginError> {
        let started = Instant::now();
        let timeout = self.plan.call_timeout;
        let is_over = || started.elapsed() >= timeout || is_cancelled();
        let mut socket = &self.socket;
        let most = self.plan.max_poll_bytes;
        let mut attempt = || -> io::Result<Vec<u8>> {
            transfer(out.len(), &is_over, |at| socket.write(&out[at..]))?;
            let mut len = [0; 4];
            transfer(4, &is_over, |at| socket.read(&mut len[at..]))?;
            let len = u32::from_le_bytes(len) as usize;
            if len > most {
                let text = format!("returned {len} bytes, and max_poll_bytes is {most}");
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
            let mut reply = vec![0; len];
            transfer(len, &is_over, |at| socket.read(&mut reply[at..]))?;
            Ok(reply)
        };
        let result = attempt();
        result.map_err(|error| {
            let timeout = humantime::format_duration(timeout);
            let what = match error.kind() {
                ErrorKind::TimedOut => format!("did not return within call_timeout, {timeout}"),
                ErrorKind::InvalidData => error.to_string(),
                _ => match self.end() {
                    Ok(status) => format!("ended its process ({status})"),
                    Err(_) => format!("lost its process ({error})"),
                },
            };
            PluginError::Broken(format!("the plug-in's {name} {what}"))
        })
    }

    fn end(&mut self) -> io::Result<ExitStatus> {
        // The end of the stream tells the child to close. It may have gone already.
        let _ = self.socket.shutdown(Shutdown::Both);
        let started = Instant::now();
        while self.process.try_wait()?.is_none() && started.elapsed() < CLOSE_GRACE {
            std::thread::sleep(TICK / 10);
        }
        self.process.kill()?;
        self.process.wait()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!("a plug-in's process cannot be ended: {error}");
        }
    }
}

/// The configuration may hold secrets, so it travels over the socket only.
fn spawn(plan: &PluginPlan, pinned: &[u16]) -> io::Result<(std::process::Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(TICK))?;
    ours.set_write_timeout(Some(TICK))?;
    // This is the running program even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    // The loader would search for a bare name, and find another file than the inspected one.
    command.arg0("tidegate").arg("plugin-host").arg(std::path::absolute(&plan.path)?);
    command.args((plan.abi == Abi::Iggy).then_some("--iggy"));
    command.args(plan.idle_timeout.map(|it| format!("--idle-timeout-ms={}", it.as_millis())));
    command.args(pinned.iter().map(|cpu| format!("--avoid-cpu={cpu}")));
    for name in SYSTEMD {
        command.env_remove(name);
    }
    die_with_parent(command.stdin(OwnedFd::from(theirs)).stdout(io::stderr()));
    Ok((command.spawn()?, ours))
}

/// Repeats `step`, which takes the number of bytes done, until `len` are.
fn transfer(
    len: usize,
    is_over: &dyn Fn() -> bool,
    mut step: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<()> {
    let mut done = 0;
    while done < len {
        match step(done) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => done += bytes,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
        if done < len && is_over() {
            return Err(ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}
