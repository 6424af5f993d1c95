//! What a thread needs from the operating system: memory, clocks, signals, limits, a runtime, and
//! the means to wake a task or another thread.

#![allow(clippy::disallowed_methods, reason = "clocks and threads live here")]

pub(crate) mod allocator;
pub(crate) mod child;
pub(crate) mod clock;
pub(crate) mod environment;
pub(crate) mod limits;
pub(crate) mod mailbox;
pub(crate) mod meminfo;
pub(crate) mod notify;
pub(crate) mod pin;
pub(crate) mod queue;
pub(crate) mod runtime;
pub(crate) mod signals;
pub(crate) mod wake;
