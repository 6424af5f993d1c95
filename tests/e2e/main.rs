//! End-to-end tests of the real binary: mirrors, subcommands and injected faults.
#![allow(clippy::disallowed_methods, reason = "tests own their processes, files and clock")]

// Replaces `#[test]`, so that a test is skipped if a program that it needs is missing.
#[macro_use]
extern crate tidegate_skippable;

mod admin_tls;
mod advice;
mod avro;
mod bench;
mod bench_clusters;
mod bench_link;
mod check;
mod cli;
mod config;
mod console;
mod coordination;
mod demo;
mod etcd;
mod exactly_once;
mod fault;
mod file;
mod gateway;
mod grants;
mod guides;
mod harness;
mod http;
mod iggy_connectors;
mod logins;
mod migrate;
mod migration;
mod mirror;
mod monitoring;
mod mqtt;
mod plan;
mod plugin;
mod pollers;
mod polling;
mod random;
mod rebuild;
mod released_state;
mod reload;
mod route;
mod routed_mirror;
mod service;
mod sizing;
#[path = "../support/mod.rs"]
mod support;
mod tail;
mod takeover;
mod transforms;
mod verify;
