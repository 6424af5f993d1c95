//! In-process tests of the library's public API. They start neither the binary nor a database.
#![allow(clippy::disallowed_methods, reason = "tests own their files, sockets and clock")]

mod config;
mod conn;
mod control;
mod example;
mod fuzz;
mod golden;
mod heap;
mod mirror;
mod pg_decode;
mod pg_stream;
#[path = "../support/port.rs"]
#[allow(dead_code, reason = "the other test binaries use the rest")]
mod port;
mod released_paths;
mod shard_loop;
mod wire_property;

/// Tracks buffers per thread, so tests that run side by side do not see each other.
#[global_allocator]
static HEAP: heap::Heap = heap::Heap;
