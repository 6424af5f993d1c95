//! The logic of the operator's commands: [`check`], [`plan`], [`verify`], [`cutover`],
//! [`failback`], [`prune`], [`rebuild`], [`state`], [`dead_letters`] and [`tail`].
//!
//! An operation takes a request, decides, acts and returns its result, which the command line
//! prints. It asks questions through [`operator`], and reaches a running daemon through
//! [`running_source`]. By itself it writes only progress lines, to standard error.
//!
//! Operations run in a process of their own, without shards, so they may block.

pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod clusters;
pub(crate) mod consumer_restart;
pub(crate) mod cutover;
pub(crate) mod dead_letters;
pub(crate) mod differences;
pub(crate) mod exit;
pub(crate) mod failback;
pub(crate) mod finding;
pub(crate) mod message_output;
pub(crate) mod migrate;
pub(crate) mod old_copies;
pub(crate) mod operator;
pub(crate) mod plan;
pub(crate) mod prune;
pub(crate) mod readiness;
pub(crate) mod rebuild;
pub(crate) mod route_mapping;
pub(crate) mod running_source;
pub(crate) mod state;
pub mod statedir;
pub(crate) mod tail;
pub(crate) mod text;
pub(crate) mod topics;
pub(crate) mod verify;
