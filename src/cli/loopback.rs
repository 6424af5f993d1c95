//! `tidegate loopback`: runs the built-in broker, to try a configuration without an Iggy server.
//!
//! The broker listens on 127.0.0.1 only and keeps all data in memory. Acked messages are printed.

use std::collections::HashMap;
use std::io::{self, Read};
use std::time::Duration;

use clap::Args;

use super::{Exit, report};
use crate::loopback::{Control, Server, ServerOptions};
use crate::shard::driver::signals::stop_signals;

/// The interval between checks for new messages.
const INTERVAL: Duration = Duration::from_millis(100);
/// The most messages printed per partition and interval. The rest are only counted.
const SHOWN_MESSAGES: u32 = 20;
/// Bytes of a payload that are printed.
const SHOWN_BYTES: usize = 400;
/// The default size limit of a topic, and the size of a segment (I5).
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

/// Prints a partition's messages from an offset on, and returns its end offset.
fn show(control: &Control, (stream, topic, partition): &(String, String, u32), from: u64) -> u64 {
    // The topic may have been deleted meanwhile.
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
