//! `tidegate bench http` measures how many webhooks per second the daemon routes. The baseline is a
//! hyper server whose handler does nothing.
//!
//! ```text
//! senders ─▶ tidegate run (listener, Route, shard) ─▶ loopback broker ─▶ ack ─▶ 200
//! senders ─▶ hyper on one thread, which discards the body ─▶ 200
//! ```
#![allow(clippy::disallowed_methods)] // sockets, a thread and the clock

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::error::BenchError;
use super::figures::{Figure, MIB, Spread, json_report, text_report};
use super::wait::ConditionWaiter;
use super::webhooks::{ROUTES, WHO, WebhookSender, WebhookTestbed, webhook};
use super::{machine, procfs};
use crate::bench::flags;
use crate::loopback::ServerOptions;
use crate::ops::text::table;
use crate::os::limits::raise_open_files;

/// How long a daemon may take to start.
const START_LIMIT: std::time::Duration = std::time::Duration::from_secs(60);

/// Arguments of `tidegate bench http`.
#[derive(Debug, Args)]
#[command(after_help = "\
One thread posts JSON webhooks of 5 event types with a bearer token, one request at a time on each
connection. The daemon routes them by the last field of the body to a built-in broker. The ratio is
the daemon's requests per second over those of an empty handler on hyper, round by round.")]
pub(crate) struct HttpArgs {
    /// Requests of a run; a single connection sends a tenth of them
    #[arg(long, value_name = "N", default_value_t = 200_000,
          value_parser = clap::value_parser!(u32).range(10..))]
    requests: u32,
    /// Bytes of a body
    #[arg(long, value_name = "BYTES", default_value_t = 1_000,
          value_parser = flags::bytes::<u32>(100..=1 << 20))]
    size: u32,
    /// Numbers of connections, one after the other
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [64, 1],
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: Vec<u32>,
    /// Runs of each variant
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// The runs with one number of connections.
struct WebhookCase {
    connections: usize,
    requests: usize,
    runs: Vec<WebhookRun>,
}

/// One run of the daemon and one of the baseline.
struct WebhookRun {
    rate: f64,
    baseline_rate: f64,
    cpu_seconds_per_million: f64,
    peak_mib: f64,
}

const FIGURES: [Figure<WebhookRun>; 5] = [
    ("requests_per_second", "requests a second", 0, |run| run.rate),
    ("baseline_requests_per_second", "of the empty handler", 0, |run| run.baseline_rate),
    ("ratio", "ratio", 3, |run| run.rate / run.baseline_rate),
    ("cpu_seconds_per_million", "CPU s per million", 1, |run| run.cpu_seconds_per_million),
    ("peak_rss_mib", "largest memory, MiB", 1, |run| run.peak_mib),
];

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &HttpArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(START_LIMIT)?;
    raise_open_files().map_err(io::Error::other).map_err(BenchError::machine("open files"))?;
    let (baseline, _running) = start_baseline().map_err(BenchError::machine("the baseline"))?;
    let case = |&connections: &u32| WebhookCase {
        connections: connections as usize,
        requests: args.requests as usize / if connections == 1 { 10 } else { 1 },
        runs: Vec::new(),
    };
    let mut cases: Vec<WebhookCase> = args.connections.iter().map(case).collect();
    // Every round runs every case, so that other load on the host affects all of them.
    for _ in 0..args.runs {
        for case in &mut cases {
            let run = case.measure(args.size as usize, baseline, &waiter)?;
            case.runs.push(run);
        }
    }
    let runs = args.runs as usize;
    if args.json {
        let cases: Vec<Value> = cases.iter().map(WebhookCase::json).collect();
        let report = json!({ "cases": cases, "size": args.size });
        return Ok(json_report(report, runs, machine(json!({}))).to_string());
    }
    let heads: Vec<String> = cases.iter().map(|case| case.connections.to_string()).collect();
    let heads: Vec<&str> =
        ["connections"].into_iter().chain(heads.iter().map(|it| &**it)).collect();
    let lines = FIGURES.map(|(_, heading, digits, of)| {
        let cells = cases.iter().map(|case| case.spread(of).shown(digits));
        [heading.to_owned()].into_iter().chain(cells).collect()
    });
    Ok(text_report(&table(&heads, &lines), runs))
}

impl WebhookCase {
    fn measure(
        &self,
        size: usize,
        baseline: SocketAddr,
        waiter: &ConditionWaiter,
    ) -> Result<WebhookRun, BenchError> {
        let broker = ServerOptions { discard: true, ..ServerOptions::default() };
        // With room for connections that the sender has closed and the daemon has not.
        let keys = format!("max_connections = {}", 2 * self.connections + 16);
        let testbed = WebhookTestbed::build(broker, &keys)?;
        let requests = ROUTES.map(|(event, ..)| {
            testbed.request("Content-Type: application/json\r\n", &webhook(0, event, size))
        });
        let baseline_rate = post(baseline, &requests, self.connections, self.requests, waiter)?;
        let mut daemon = testbed.start_daemon(waiter)?;
        // Creates the topics.
        post(testbed.listen, &requests, 1, requests.len(), waiter)?;
        let cpu_before = daemon.cpu_so_far();
        let rate = post(testbed.listen, &requests, self.connections, self.requests, waiter)?;
        let peak_mib = procfs::peak_memory(daemon.id()) as f64 / MIB;
        let cpu = daemon.stop(WHO, "an orderly stop")?.cpu.saturating_sub(cpu_before);
        let acked = testbed.broker().acked().messages;
        let sent = self.requests + requests.len();
        BenchError::check_count("messages that the broker acked", acked, sent as u64)?;
        let cpu_seconds_per_million = cpu.as_secs_f64() * 1e6 / self.requests as f64;
        Ok(WebhookRun { rate, baseline_rate, cpu_seconds_per_million, peak_mib })
    }

    fn spread(&self, of: fn(&WebhookRun) -> f64) -> Spread {
        Spread::of(self.runs.iter().map(of))
    }

    fn json(&self) -> Value {
        let mut case = json!({ "connections": self.connections, "requests": self.requests });
        for (name, _, _, of) in FIGURES {
            self.spread(of).add_to(&mut case, name);
        }
        case
    }
}

/// Posts `count` of `requests` in turn, and returns the requests per second.
fn post(
    address: SocketAddr,
    requests: &[Vec<u8>],
    connections: usize,
    count: usize,
    waiter: &ConditionWaiter,
) -> Result<f64, BenchError> {
    let failed = |why| BenchError::Server { address: address.to_string(), why };
    let connections = connections.min(count);
    let senders = (0..connections).map(|_| WebhookSender::connect(address));
    let mut senders = senders.collect::<io::Result<Vec<_>>>().map_err(failed)?;
    let begun = Instant::now();
    for turn in 0..count + connections {
        waiter.check_interrupt("the replies")?;
        let sender = &mut senders[turn % connections];
        if turn >= connections {
            let status = sender.status().map_err(failed)?;
            BenchError::check_count("the status of a reply", status.into(), 200)?;
        }
        if turn < count {
            sender.send(&requests[turn % requests.len()]).map_err(failed)?;
        }
    }
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

/// Starts the empty handler on a thread, which ends when the returned sender is dropped.
fn start_baseline() -> io::Result<(SocketAddr, oneshot::Sender<()>)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let socket = TcpListener::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?;
    socket.set_nonblocking(true)?;
    let socket = runtime.block_on(async { tokio::net::TcpListener::from_std(socket) })?;
    runtime.spawn(async move {
        while let Ok((stream, _)) = socket.accept().await {
            let _ = stream.set_nodelay(true);
            let service = service_fn(discard);
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    let (running, stopped) = oneshot::channel();
    std::thread::Builder::new().spawn(move || runtime.block_on(stopped))?;
    Ok((address, running))
}

/// Reads the body to its end, which keeps the connection open.
async fn discard(mut request: Request<Incoming>) -> Result<Response<Empty<Bytes>>, Infallible> {
    while let Some(Ok(_)) = request.body_mut().frame().await {}
    Ok(Response::default())
}
