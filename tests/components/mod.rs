//! Tests that drive a whole part of the daemon in one process: the mirror's pipeline, a connection,
//! a shard's thread, the control thread and the configuration reader. They use the daemon's own
//! types, so they are compiled with the unit tests.
#![allow(clippy::disallowed_methods, reason = "tests own their files, sockets and clock")]

mod config;
mod conn;
mod control;
mod heap;
mod mirror;
mod pg_decode;
mod pg_stream;
#[path = "../support/port.rs"]
#[allow(dead_code, reason = "the other test binaries use the rest")]
mod port;
mod shard_loop;

/// Tracks buffers per thread, so tests that run side by side do not see each other.
#[global_allocator]
static HEAP: heap::Heap = heap::Heap;
