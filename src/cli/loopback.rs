//! `tidegate loopback`: the built-in broker by itself, to try a configuration without a server.
//!
//! It listens on this host alone and keeps everything in memory. What it acks is printed.

use std::collections::HashMap;
use std::io::{self, Read};
use std::time::Duration;

use clap::Args;

use super::{Exit, report};
use crate::loopback::{Control, Server, ServerOptions};
use crate::shard::driver::signals::stop_signals;

/// Time between two looks for new messages.
const INTERVAL: Duration = Duration::from_millis(100);
/// Messages of one partition that are printed for each look; the others are counted.
const SHOWN_MESSAGES: u32 = 20;
/// Bytes of a payload that are printed.
const SHOWN_BYTES: usize = 400;
/// Bytes that a topic keeps unless it has a limit of its own, and of one segment (I5).
const TOPIC_BYTES: u64 = 256 << 20;
const SEGMENT_BYTES: u64 = 8 << 20;

/// Arguments of `tidegate loopback`.
#[derive(Debug, Args)]
pub struct LoopbackArgs {
    /// Port on 127.0.0.1; 0 picks a free one
    #[arg(long, default_value_t = 8090)]
    pub port: u16,
}

/// Serves until SIGTERM or SIGINT.
pub fn run(args: &LoopbackArgs) -> Exit {
    let address = format!("127.0.0.1:{}", args.port);
    match serve(address.clone()) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            let why = format!("cannot serve {address}: {error}; name a free port with --port");
            report::fail(false, Exit::Usage, &why)
        }
    }
}

fn serve(address: String) -> io::Result<()> {
    let mut bell = stop_signals()?;
    bell.set_read_timeout(Some(INTERVAL))?;
    let server = Server::start(ServerOptions {
        address,
        max_topic_bytes: TOPIC_BYTES,
        segment_bytes: SEGMENT_BYTES,
        ..ServerOptions::default()
    })?;
    report::out(&format!(
        "listening on {} for user iggy, password iggy. For trying things out: what it acks is \
         gone when it ends",
        server.address()
    ));
    let (control, mut ends) = (server.control(), HashMap::new());
    loop {
        let is_over = bell.read(&mut [0]).is_ok();
        let before = std::mem::take(&mut ends);
        for place in control.all_partitions() {
            let from = before.get(&place).copied().unwrap_or(0);
            let end = show(&control, &place, from);
            ends.insert(place, end);
        }
        if is_over {
            return Ok(());
        }
    }
}

/// Prints what a partition has from an offset on, and gives its end.
fn show(control: &Control, (stream, topic, partition): &(String, String, u32), from: u64) -> u64 {
    // It may have been deleted since.
    let first = control.dump(stream, topic, *partition, from, SHOWN_MESSAGES).unwrap_or_default();
    let mut next = from;
    for message in &first {
        let head = message.payload.get(..SHOWN_BYTES).unwrap_or(&message.payload);
        let cut = if head.len() < message.payload.len() { "…" } else { "" };
        let text = String::from_utf8_lossy(head).replace('\n', "\\n");
        report::out(&format!("{stream}/{topic} [{partition}] {}: {text}{cut}", message.offset));
        next = message.offset + 1;
    }
    let end = control.end(stream, topic, *partition).unwrap_or(0);
    if first.len() < SHOWN_MESSAGES as usize || end <= next {
        return next.min(end);
    }
    report::out(&format!("{stream}/{topic} [{partition}] and {} more", end - next));
    end
}
