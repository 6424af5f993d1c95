//! Paths, names and shapes that a release exported and that the product does not use itself.
//!
//! Programs written against a release keep compiling through this module. Nothing else imports it,
//! apart from one glob re-export in each module that lost an item.
//!
//! Each such re-export has `#[doc(hidden, no_inline)]`, which keeps the old names out of the
//! documentation, and `#[deprecated]`, without which `cargo semver-checks` would count a hidden
//! path as removed. On a re-export, `#[deprecated]` causes no warning for anybody. Only the
//! re-exports in `config` stay visible, because they are the public way to read a configuration.

mod admin;
mod capture;
mod capture_plan;
mod cli;
mod commands;
mod config;
mod conn_error;
mod control;
mod delivery;
mod events;
pub mod finding;
pub mod ingest;
#[rustfmt::skip]
pub mod paths;
mod pipeline;
mod postgres;
mod routed;
mod shard;
mod state;
mod waiter;
