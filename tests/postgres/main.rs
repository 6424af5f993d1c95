//! Tests against real Postgres servers, which the tests start themselves: the protocol, the
//! driver's connections, and captures and polling run by the real binary.
#![allow(clippy::disallowed_methods, reason = "tests own their processes, files and clock")]

// Replaces `#[test]`, so that a test is skipped if a program that it needs is missing.
#[macro_use]
extern crate tidegate_skippable;

mod capture;
mod check;
mod columns;
mod conn;
mod copy;
mod poll;
mod recovery;
mod server;
mod snapshot_tools;
#[path = "../support/mod.rs"]
mod support;
mod values;
mod wire;
