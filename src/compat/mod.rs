//! Paths, names and shapes that a release exported and that the product does not use itself.
//!
//! Programs written against a release keep compiling through this module. Nothing else imports it,
//! apart from one glob re-export in each module that lost an item.

mod admin;
mod cli;
mod commands;
mod config;
mod conn_error;
mod control;
mod events;
pub mod ingest;
#[rustfmt::skip]
pub mod paths;
mod pipeline;
mod routed;
mod shard;
mod state;
mod waiter;
