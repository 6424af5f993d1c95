//! `tidegate loopback`: runs the built-in broker, to try a configuration without an Iggy server.
//!
//! The broker listens on 127.0.0.1 only and keeps all data in memory. Acked messages are printed.

use std::collections::HashMap;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::Args;

use super::{Exit, report};
use crate::config::{Secrets, SystemSecrets};
use crate::loopback::{Control, Server, ServerOptions, ServerVersion};
use crate::os::signals::stop_signals;

/// The interval between checks for new messages.
const INTERVAL: Duration = Duration::from_millis(100);
/// The most messages printed per partition and interval. The rest are only counted.
const SHOWN_MESSAGES: u32 = 20;
/// Bytes of a payload that are printed.
const SHOWN_BYTES: usize = 400;
/// The default size limit of a topic, and the size of a segment (I5).
const TOPIC_BYTES: u64 = 256 << 20;
const SEGMENT_BYTES: u64 = 8 << 20;
/// Partitions of a topic whose primaries are spread over the nodes; the first node leads the rest.
const SPREAD_PARTITIONS: u32 = 1000;

#[derive(Debug, Args)]
pub(crate) struct BrokerArgs {
    /// Port on 127.0.0.1; 0 picks a free one
    #[arg(long, default_value_t = 8090)]
    pub port: u16,
    /// The Iggy release whose protocol is spoken
    #[arg(long, value_name = "VERSION", value_enum, default_value_t)]
    pub server_version: ServerVersion,
    /// Start a cluster; all nodes but the first get free ports. On 0.10 the partitions' primaries
    /// are spread over the nodes
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub nodes: Option<u8>,
    /// Serve TLS with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<String>,
    /// The PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<String>,
}

impl BrokerArgs {
    /// Serves until SIGTERM or SIGINT.
    pub fn run(&self) -> Exit {
        serve(self).map_or_else(|why| report::fail(false, Exit::Usage, &why), |()| Exit::Ok)
    }
}

fn serve_tls(control: &Control, cert: &str, key: &str) -> Result<(), String> {
    let read = |path| SystemSecrets.file(path).map_err(|error| format!("{path:?} {error}"));
    let served = control.serve_tls(&read(cert)?, &read(key)?);
    served.map_err(|error| format!("--tls-cert {cert:?} and --tls-key {key:?}: {error}"))
}

fn serve(args: &BrokerArgs) -> Result<(), String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port));
    let failed =
        |error: io::Error| format!("cannot serve {address}: {error}; name a free port with --port");
    let mut bell = stop_signals().map_err(failed)?;
    bell.set_read_timeout(Some(INTERVAL)).map_err(failed)?;
    let options = ServerOptions {
        address,
        max_topic_bytes: TOPIC_BYTES,
        segment_bytes: SEGMENT_BYTES,
        ..ServerOptions::default()
    };
    let servers = Server::start_cluster(options, args.nodes.unwrap_or(1).into()).map_err(failed)?;
    let control = servers[0].control();
    control.set_server_version(args.server_version);
    control.nodes(|nodes| nodes.spread_primaries(SPREAD_PARTITIONS));
    if let (Some(cert), Some(key)) = (&args.tls_cert, &args.tls_key) {
        servers.iter().try_for_each(|server| serve_tls(&server.control(), cert, key))?;
    }
    report::out(&format!(
        "listening on {} for user iggy, password iggy. For trying things out: what it acks is \
         gone when it ends",
        control.address()
    ));
    let mut ends = HashMap::new();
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
