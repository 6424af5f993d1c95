//! The monoio driver: the only code of a shard that touches the kernel.
//!
//! The driver performs each output of the pipeline, reports the result as exactly one input, and
//! decides nothing itself. [`event_loop`] is the loop of one pinned thread. It gets its connections
//! from `iggy_client` and `net`, and saves through `state_dir`. Threads share only mailboxes.

#![allow(clippy::disallowed_methods, reason = "clocks, sockets and threads live here")]

mod alarm;
pub(crate) mod event_loop;
mod fence;
pub(crate) mod in_process;
pub(crate) mod spills;
