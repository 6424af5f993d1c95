//! The worker thread of a plug-in source. It runs the plug-in in a child process, so that a plug-in
//! which crashes or hangs cannot take the daemon with it, and passes the source's calls to that
//! process. The source in `ingest::plugin` makes all decisions.

mod child;

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::Receiver;

use self::child::Child;
use super::Port;
use crate::config::PluginPlan;
use crate::ingest::plugin::io::{PluginAnswer, PluginCall, PluginError, Session};
use crate::ingest::plugin::symbols;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::plugin_abi::Request;
use crate::shard::message::WorkerHandle;

/// The wait before an answer is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);

/// Starts the thread, which ends when the handle is dropped. The child keeps off the `pinned` CPUs.
pub(super) fn start(
    plan: Arc<PluginPlan>,
    pinned: Vec<u16>,
    port: Port,
) -> io::Result<(WorkerHandle, JoinHandle<()>)> {
    let (sender, calls) = crossbeam_channel::unbounded();
    let supervisor = Supervisor { plan, pinned, calls, child: None };
    let thread = std::thread::Builder::new().name("tidegate-plugin".to_owned());
    let thread = thread.spawn(move || supervisor.serve(&port))?;
    let handle: WorkerHandle = Box::new(move |request| {
        if let WorkerRequest::Plugin(session, call) = request {
            sender.send((session, call)).expect("the thread runs while the handle exists");
        }
    });
    Ok((handle, thread))
}

/// Reads the library's symbol table, and runs none of its code.
pub(crate) fn inspect(plan: &PluginPlan) -> Result<(), PluginError> {
    let unreadable = |why: String| PluginError::Broken(format!("{}: {why}", plan.path.display()));
    // Opening a pipe would block.
    if fs::metadata(&plan.path).is_ok_and(|it| !it.is_file()) {
        return Err(unreadable("not a regular file".into()));
    }
    let file = File::open(&plan.path).map_err(|error| unreadable(error.to_string()))?;
    let file = object::read::ReadCache::new(file);
    let seen = symbols::interface(&file)
        .map_err(|error| unreadable(format!("not a 64-bit ELF library ({error})")))?;
    Ok(symbols::require(plan.abi, seen)?)
}

struct Supervisor {
    plan: Arc<PluginPlan>,
    pinned: Vec<u16>,
    calls: Receiver<(Session, PluginCall)>,
    child: Option<Child>,
}

impl Supervisor {
    fn serve(mut self, port: &Port) {
        let mut next = self.calls.recv().ok();
        while let Some((session, call)) = next.take() {
            let mut event = self.call(call).map(|answer| WorkerEvent::Plugin(session, answer));
            // A further call is a `Close`, after which nobody waits for the answer.
            while let Some(returned) = event.take().and_then(|it| port.send(it).err()) {
                match self.calls.recv_timeout(RESEND_AFTER) {
                    Err(error) if error.is_timeout() => event = Some(returned),
                    other => next = other.ok(),
                }
            }
            next = next.or_else(|| self.calls.recv().ok());
        }
    }

    fn call(&mut self, call: PluginCall) -> Option<PluginAnswer> {
        let config = self.plan.config.expose();
        let request = match call {
            PluginCall::Load => Request::Mode(config.to_owned()),
            PluginCall::Open(state) => Request::Open(config.to_owned(), state),
            PluginCall::Poll => Request::Poll,
            PluginCall::Commit(state) => Request::Commit(state),
            PluginCall::Abandon(state) => Request::Abandon(state),
            PluginCall::Close => {
                self.child = None;
                return None;
            }
        };
        Some(self.request(&request))
    }

    /// After an error there is no child.
    fn request(&mut self, request: &Request) -> PluginAnswer {
        let is_cancelled = || !self.calls.is_empty();
        let mut child = match self.child.take() {
            Some(child) => child,
            None => {
                inspect(&self.plan)?;
                Child::start(self.plan.clone(), &self.pinned, &is_cancelled)?
            }
        };
        let reply = child.call(request, &is_cancelled)?;
        self.child = Some(child);
        Ok(reply)
    }
}
