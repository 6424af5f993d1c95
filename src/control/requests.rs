//! The queue of requests for the reload task: to reload the configuration, or to reopen one source.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::unix::net::UnixStream;

use super::Control;
use crate::batch::SourceKey;
use crate::os::notify::Notify;
use crate::os::wake::Listener;
use crate::state_dir::source_lock;
use crate::status::admin_command::{AnswerCallback, Refused, Reopen};

pub(super) struct ReopenCommand {
    pub source: SourceKey,
    pub purpose: Reopen,
    pub reply: AnswerCallback,
}

/// The most commands that may wait for the task.
const MAX_WAITING: usize = 64;

#[derive(Default)]
pub(super) struct Requests {
    pub wants_reload: Cell<bool>,
    reopens: RefCell<VecDeque<ReopenCommand>>,
    pub wake: Notify,
}

impl Requests {
    /// A task of its own reads the requests for a reload, because a timeout must not drop a read.
    pub async fn listen(&self, signal: UnixStream) -> io::Result<()> {
        let mut listener = Listener::new(signal)?;
        while listener.heard().await {
            self.wants_reload.set(true);
            self.wake.notify();
        }
        Ok(())
    }

    /// Queues the command of an operator, or refuses it.
    pub fn handle_reopen(&self, control: &Control, command: ReopenCommand) {
        let key = &command.source;
        let dir = &control.state_dir.access();
        let conflict = |why: &str| Refused::Conflict(format!("source {key:?} {why}"));
        let refusal = if self.reopens.borrow().len() >= MAX_WAITING {
            Refused::Conflict("too many commands are pending".into())
        } else if control.group.as_ref().is_some_and(|group| group.has(key)) {
            conflict("is shared by a group; see docs/reference/groups.md")
        } else if command.purpose == Reopen::Lock && !source_lock::is_held(dir, key) {
            conflict(&format!("is not locked in this daemon's state_dir, {}", dir.display()))
        } else {
            tracing::info!(source = %key, action = command.purpose.as_str(), "ordered");
            return self.push(command);
        };
        (command.reply)(Err(refusal));
    }

    pub fn push(&self, command: ReopenCommand) {
        self.reopens.borrow_mut().push_back(command);
        self.wake.notify();
    }

    pub fn pop(&self) -> Option<ReopenCommand> {
        self.reopens.borrow_mut().pop_front()
    }
}
