//! `/livez` and `/metrics` of `tidegate gateway`. They show counts only, so they need no token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use axum::Router;
use axum::extract::State;
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::get;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::metric_writer::MetricWriter;
use super::metrics::{TextFormat, encode_build, encode_usage, render};
use super::routes::{answer, json};
use super::server::start_routes;
use super::{AdminServer, ProcessUsage, STUCK_AFTER};
use crate::config::Listen;
use crate::gateway::counters::{ByteCounters, GatewayCounters, ResetCause, ShardCounters};
use crate::gateway::handshake::Refusal;

/// A running gateway, as other threads see it.
#[derive(Clone, Debug)]
pub(crate) struct GatewayView {
    pub counters: Arc<GatewayCounters>,
    /// The time from which the shards count their ticks.
    pub started: Instant,
}

impl GatewayView {
    /// The first shard whose loop has not advanced for [`STUCK_AFTER`].
    pub fn stuck_shard(&self) -> Option<usize> {
        let now = self.started.elapsed();
        let ticks = self.counters.shards.iter().map(|shard| shard.ticked_at.value());
        ticks.map(Duration::from_millis).position(|tick| now > tick + STUCK_AFTER)
    }

    /// Serves the routes on a thread of their own.
    pub fn serve(self, address: SocketAddr) -> io::Result<AdminServer> {
        let routes = Router::new().route("/livez", get(livez)).route("/metrics", get(metrics));
        start_routes(&Listen::Tcp(address), routes.with_state(self))
    }
}

async fn livez(State(view): State<GatewayView>) -> Response {
    let stuck = view.stuck_shard();
    let status = if stuck.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(status, &serde_json::json!({ "live": stuck.is_none(), "stuck_shard": stuck }))
}

async fn metrics(State(view): State<GatewayView>, headers: HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let format = TextFormat::negotiate(accept);
    match render(view, format) {
        Ok(body) => answer(StatusCode::OK, format.content_type(), body),
        Err(error) => answer(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
    }
}

impl Collector for GatewayView {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        type Direction = fn(&ShardCounters) -> &ByteCounters;
        const DIRECTIONS: [(&str, Direction); 2] =
            [("requests", |shard| &shard.requests), ("replies", |shard| &shard.replies)];
        let mut out = MetricWriter { encoder };
        let counters = &*self.counters;
        let open = counters.sum(|of| &of.connections);
        let logged_in = counters.logged_in.value();
        let states = [("logged_in", logged_in), ("opening", open.saturating_sub(logged_in))];
        let rows = states.into_iter().map(|(state, count)| ([("state", state)], count));
        out.gauge("tidegate_gateway_connections", "Open connections from daemons", rows)?;
        let help = "The limit on connections that are logged in";
        out.plain_gauge("tidegate_gateway_max_connections", help, counters.max_connections)?;

        let rows = DIRECTIONS
            .into_iter()
            .map(|(name, of)| ([("direction", name)], counters.sum(|shard| &of(shard).original)));
        out.counter("tidegate_gateway_original_bytes", "Bytes to and from the nodes", rows)?;
        let rows = DIRECTIONS
            .into_iter()
            .map(|(name, of)| ([("direction", name)], counters.sum(|shard| &of(shard).packed)));
        let help = "The same bytes as blocks on the link, without TLS and TCP";
        out.counter("tidegate_gateway_packed_bytes", help, rows)?;
        let seconds = counters.sum(|shard| &shard.packing_micros) as f64 / 1e6;
        out.plain_counter("tidegate_gateway_packing_seconds", "Time spent packing", seconds)?;

        let rows = Refusal::ALL.into_iter().map(|refusal| {
            ([("cause", refusal.as_str())], counters.sum(|shard| shard.refusals(refusal)))
        });
        out.counter("tidegate_gateway_refusals", "Handshakes that were refused", rows)?;
        let rows = ResetCause::ALL
            .into_iter()
            .map(|cause| ([("cause", cause.as_str())], counters.sum(|shard| shard.resets(cause))));
        out.counter("tidegate_gateway_resets", "Connections that the gateway has reset", rows)?;
        encode_build(env!("CARGO_PKG_VERSION"), &mut out)?;
        encode_usage(&ProcessUsage::read(), &mut out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manual;

    fn view(age: Duration) -> GatewayView {
        GatewayView {
            counters: Arc::new(GatewayCounters::new(2, 8)),
            started: Instant::now() - age,
        }
    }

    #[test]
    fn a_shard_without_a_recent_tick_is_stuck() {
        let view = view(2 * STUCK_AFTER);
        view.counters.shards[0].ticked_at.set(3_600_000);
        assert_eq!(view.stuck_shard(), Some(1));
        view.counters.shards[1].ticked_at.set(3_600_000);
        assert_eq!(view.stuck_shard(), None);
    }

    #[test]
    fn a_gateway_exports_its_version() {
        let scrape = render(view(Duration::ZERO), TextFormat::Prometheus).unwrap();
        let version = env!("CARGO_PKG_VERSION");
        let line = format!("tidegate_build_info{{version=\"{version}\"}} 1");
        assert!(scrape.contains(&line), "{scrape}");
    }

    #[test]
    fn the_manual_names_every_metric_and_label_of_a_gateway() {
        let scrape = render(view(Duration::ZERO), TextFormat::Prometheus).unwrap();
        let page = manual::read("gateway.md");
        let is_own = |line: &&str| line.starts_with("tidegate_gateway_");
        let series = Vec::from_iter(scrape.lines().filter(is_own));
        assert!(series.len() > 10, "{scrape}");
        for line in series {
            let name = line.split(['{', ' ']).next();
            for word in name.into_iter().chain(line.split('"').nth(1)) {
                assert!(page.contains(&format!("`{word}`")), "gateway.md lacks {word}");
            }
        }
    }
}
