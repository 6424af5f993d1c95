//! Tidegate moves messages into Apache Iggy, one thread ("shard") per core.
//!
//! ```text
//!             one OS thread per core: nothing below is shared with another core
//!   upstream ┌──────────────────────────────────────────────────────────────┐ downstream
//!   Iggy ────┤ ingest ─batch─▶ fanout ─send─▶ … ─ack─▶ commit ─▶ statefile  ├──── Iggy
//!            └──────────────────────────────────────────────────────────────┘
//! ```
//!
//! # Using the library
//!
//! Most users run the `tidegate` program, and a plug-in uses the crate `tidegate-source`. Other
//! programs are meant to use these modules:
//!
//! | module | use |
//! |---|---|
//! | [`config`] | read and validate a configuration file, with the daemon's own error messages |
//! | [`cli`] | run any subcommand in the calling process, with [`cli::main_with`] |
//! | [`statefile`] | read the positions that a daemon has saved |
//! | [`iggy_wire`], [`pg_wire`] | encode and decode the protocols of Iggy and Postgres |
//! | [`loopback`] | start an in-process Iggy broker with named faults, for tests |
//! | [`batch`], [`time`], [`mod@secret`] | the values that those modules take and return |
//!
//! This example validates a configuration, and lists the topics that it mirrors:
//!
//! ```
#![cfg_attr(doc, doc = include_str!("../tests/library/example/list_mirrors.rs"))]
//! ```
//!
//! All other modules are private, except for the hidden `internals`. It serves this package's own
//! program, tests and benchmarks, and any release may change it.
//!
//! # Inside the daemon
//!
//! Codecs turn bytes into values, decisions turn events into commands, drivers turn commands
//! into I/O; `ARCHITECTURE.md` has the rules.
//!
//! * [`ingest`]: the source contract and the sources
//! * [`fanout`]: routing, admission, and one outstanding send per destination partition
//! * [`pacing`]: how many bytes may be in flight to and from each cluster
//! * [`commit`]: the ack barrier, group commit and the retry policy
//! * [`shard`]: the scheduler, the mirror, the routed feed, and the driver that runs them
//! * [`os`], [`net`] and [`state_dir`]: the operating system, connections, and the saved files
//! * [`iggy_client`]: the connections of shards, the control thread and commands to a cluster
//! * [`control`] and [`admin`]: the control thread and the HTTP interface
//! * [`coordination`]: which daemon of a group runs what
//! * [`workers`]: the threads that do I/O for webhooks and files
//! * [`gateway`] and [`plugin_host`]: the processes of a gateway and of a plug-in
//! * [`status`] and [`daemon`]: how each source is doing, and the log lines about it
//! * [`ops`]: the logic of commands such as `check`, `verify` and `cutover`
//! * [`mod@bench`] and [`demo`]: the subcommands of those names
//! * [`sabotage`]: planted bugs for the simulator

#![allow(rustdoc::private_intra_doc_links, reason = "the docs are built with private items")]

mod admin;
pub mod batch;
mod bench;
mod clear_text;
pub mod cli;
mod commit;
mod iggy_client;
mod net;
mod os;
mod plugin_host;
mod state_dir;
// The component tests drive crate-private code, so they are compiled with the unit tests.
#[cfg(test)]
#[path = "../tests/components/mod.rs"]
mod components;
pub mod config;
mod control;
mod coordination;
mod daemon;
mod demo;
mod fanout;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gateway;
mod http_client;
pub mod iggy_wire;
mod ingest;
#[doc(hidden)]
pub mod internals;
pub mod loopback;
#[cfg(test)]
#[path = "../tests/support/manual.rs"]
mod manual;
mod ops;
mod pacing;
pub mod pg_wire;
mod plugin_abi;
mod sabotage;
pub mod secret;
mod shard;
mod status;
// The simulator drives crate-private code, so it is compiled with the unit tests.
#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
#[cfg(test)]
#[path = "../tests/support/skip.rs"]
mod skip;
pub mod statefile;
mod text_file;
pub mod time;
mod tls_errors;
mod tls_provider;
mod workers;
