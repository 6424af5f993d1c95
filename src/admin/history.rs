//! The rate and lag of every source over the last hour, and `/history`, which serves them.
//!
//! The admin thread takes a sample every [`STEP`], so the plots of the console and of `top` are
//! full when someone opens them. A source needs at most [`MAX_SAMPLES`] samples of 32 bytes. They
//! are kept only in memory, and a reload that removes a source also removes its samples.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use serde::Serialize;
use serde_json::Value;
use tokio::time::MissedTickBehavior;

use super::member_report::group_view;
use super::overview::{Overview, SourceOverview};
use super::report::{liveness, source_report_with, tenths};
use super::routes::{HandlerState, answer, refusal};
use super::status_cache::StatusCache;
use crate::batch::SourceKey;
use crate::config::LagUnit;
use crate::status::Status;
use crate::status::admin_command::Refused;
use crate::status::lag::LAG_STALE_AFTER;
use crate::time::{Now, UnixMicros};

/// The time between two samples.
const STEP: Duration = Duration::from_secs(5);
/// The samples of one hour.
const MAX_SAMPLES: usize = 720;
/// `/history` lists all sources, so it merges their samples into at most this many points each.
const OVERVIEW_POINTS: usize = 60;

/// The figures of one source at one time. `None` is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Sample {
    messages_per_second: Option<f64>,
    /// In the source's [`LagUnit`].
    lag: Option<u64>,
}

#[derive(Debug, Default)]
struct SourceSamples {
    lag_unit: Option<LagUnit>,
    /// One for each step, the oldest first.
    samples: VecDeque<Sample>,
}

/// The samples of all sources. The last sample of each was taken at the same time.
#[derive(Debug, Default)]
pub(super) struct FlowHistory {
    sources: BTreeMap<SourceKey, SourceSamples>,
    sampled_at: Option<Now>,
}

/// The body of `/history` and of `/history/{key}`.
#[derive(Debug, Serialize)]
struct HistoryReport<'a> {
    /// The time of the last point of each list.
    end: Option<String>,
    sources: Vec<SourceHistoryReport<'a>>,
}

#[derive(Debug, Serialize)]
struct SourceHistoryReport<'a> {
    key: &'a str,
    step_seconds: u64,
    messages_per_second: Vec<Option<f64>>,
    lag: Vec<Option<u64>>,
}

impl FlowHistory {
    /// Adds a sample for each source of `view`. Steps that were missed are recorded as unknown, and
    /// so are all figures while a shard is stuck, because they are then out of date.
    fn record(&mut self, view: &Overview, now: Now) {
        let elapsed = self.sampled_at.map_or(STEP, |last| now.mono.since(last.mono));
        let steps = elapsed.div_duration_f64(STEP).round() as usize;
        if steps == 0 {
            return;
        }
        self.sampled_at = Some(now);
        let is_live = liveness(view, now).live;
        let mut earlier = std::mem::take(&mut self.sources);
        for source in &view.sources {
            let lag_unit = source.info.capabilities.lag_unit;
            let kept = earlier.remove(&source.info.key).filter(|kept| kept.lag_unit == lag_unit);
            let mut samples = kept.unwrap_or_default().samples;
            let missed = if samples.is_empty() { 0 } else { (steps - 1).min(MAX_SAMPLES) };
            let sample = if is_live { Sample::of(view, source, now) } else { Sample::default() };
            for sample in std::iter::repeat_n(Sample::default(), missed).chain([sample]) {
                if samples.len() == MAX_SAMPLES {
                    samples.pop_front();
                }
                samples.push_back(sample);
            }
            self.sources.insert(source.info.key.clone(), SourceSamples { lag_unit, samples });
        }
    }

    /// One source with all its samples, or else every source with fewer points.
    fn report(&self, only: Option<&str>) -> HistoryReport<'_> {
        let most_points = if only.is_some() { MAX_SAMPLES } else { OVERVIEW_POINTS };
        let sources =
            self.sources.iter().filter(|(key, _)| only.is_none_or(|only| ***key == *only));
        HistoryReport {
            end: self.sampled_at.map(|time| time.wall.to_string()),
            sources: sources.map(|(key, source)| source.report(key, most_points)).collect(),
        }
    }
}

impl SourceSamples {
    fn report<'a>(&self, key: &'a str, most_points: usize) -> SourceHistoryReport<'a> {
        let samples = Vec::from_iter(self.samples.iter().copied());
        let per_point = samples.len().div_ceil(most_points).max(1);
        let points = Vec::from_iter(samples.rchunks(per_point).rev().map(Sample::merged));
        SourceHistoryReport {
            key,
            step_seconds: STEP.as_secs() * per_point as u64,
            messages_per_second: points.iter().map(|point| point.messages_per_second).collect(),
            lag: points.iter().map(|point| point.lag).collect(),
        }
    }
}

impl Sample {
    /// Reads the source's object in `/status`, because the figures of a whole group exist only in
    /// that form.
    fn of(view: &Overview, source: &SourceOverview, now: Now) -> Sample {
        let own = || serde_json::to_value(source_report_with(source, now, std::iter::empty()));
        let status = group_view(view, source, now).unwrap_or_else(|| own().unwrap_or_default());
        let totals = &status["totals"];
        let is_running = status["status"] == Status::Running.as_str();
        let idle_interval = source.info.lag_interval.filter(|_| is_running).unwrap_or_default();
        let is_recent = age(&totals["lag_as_of"], now.wall)
            .is_some_and(|age| age <= LAG_STALE_AFTER.saturating_add(idle_interval));
        // A mirror withdraws the age of its lag as soon as it loses its upstream.
        let is_followed = !source.info.is_mirror() || totals["lag_seconds"].is_number();
        // A zero is a claim, which holds only if upstream has confirmed it lately.
        let confirmed = |lag: Option<u64>| lag.filter(|lag| *lag > 0 || (is_recent && is_followed));
        let lag = source.info.capabilities.lag_unit.and_then(|unit| match unit {
            LagUnit::Messages => confirmed(totals["lag_messages"].as_u64()),
            LagUnit::WalBytes => confirmed(totals["lag_bytes"].as_u64()),
            LagUnit::FileBytes => confirmed(status["routed"]["files"]["backlog_bytes"].as_u64()),
            LagUnit::Rows => confirmed(Some(0)),
            LagUnit::UnackedBytes => status["routed"]["pending"]["bytes"].as_u64(),
        });
        Sample { messages_per_second: totals["messages_per_second"].as_f64(), lag }
    }

    /// The mean rate and the largest lag. A lag of zero needs every sample to be known.
    fn merged(samples: &[Sample]) -> Sample {
        let rates = || samples.iter().filter_map(|sample| sample.messages_per_second);
        let rate = rates().reduce(|sum, rate| sum + rate).map(|sum| sum / rates().count() as f64);
        let is_complete = samples.iter().all(|sample| sample.lag.is_some());
        let largest = samples.iter().filter_map(|sample| sample.lag).max();
        Sample {
            messages_per_second: rate.map(tenths),
            lag: largest.filter(|lag| *lag > 0 || is_complete),
        }
    }
}

/// The time since a timestamp of `/status`. `None` if it is null.
fn age(timestamp: &Value, now: UnixMicros) -> Option<Duration> {
    let then = humantime::parse_rfc3339(timestamp.as_str()?).ok()?;
    Some((UNIX_EPOCH + Duration::from_micros(now.0)).duration_since(then).unwrap_or_default())
}

/// Takes the samples for as long as the admin interface runs.
pub(super) async fn keep_sampling(cache: StatusCache, history: Arc<Mutex<FlowHistory>>) {
    let mut ticks = tokio::time::interval(STEP);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
        history.record(&cache.overview(), cache.now());
    }
}

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    Router::new().route("/history", get(of_all_sources)).route("/history/{key}", get(of_one_source))
}

async fn of_all_sources(State(shared): State<Arc<HandlerState>>) -> Response {
    respond(&shared, None)
}

async fn of_one_source(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
) -> Response {
    if !shared.cache.overview().sources.iter().any(|source| *source.info.key == *key) {
        return refusal(StatusCode::NOT_FOUND, Refused::Unknown(key).to_string());
    }
    respond(&shared, Some(key.as_str()))
}

/// The JSON is not indented, because that would put each of thousands of numbers on its own line.
fn respond(shared: &HandlerState, only: Option<&str>) -> Response {
    let history = shared.history.lock().unwrap_or_else(PoisonError::into_inner);
    match serde_json::to_string(&history.report(only)) {
        Ok(text) => answer(StatusCode::OK, "application/json", text + "\n"),
        Err(error) => refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::derive::Aggregator;
    use super::super::fixture::{at, info, running, shard};
    use super::*;

    /// A daemon whose mirror `key` has this lag, which upstream confirmed at the second `as_of`.
    fn view(key: &str, second: u64, lag: u64, as_of: u64) -> Overview {
        let mut feed = running(key, 0, 0);
        feed.lag_messages = lag;
        let mut aggregator = Aggregator::new(info(1, &[key]));
        let mut view = aggregator.derive(at(second), vec![shard(0, 1, vec![feed])], vec![]);
        view.sources[0].lag.age = Some(Duration::ZERO);
        view.sources[0].lag_as_of = Some(at(as_of).wall.0);
        view.sources[0].feeds[0].rates.messages_per_second = second as f64;
        view
    }

    #[test]
    fn only_the_last_hour_is_kept_and_the_overview_keeps_its_peaks() {
        let mut history = FlowHistory::default();
        for second in (0..4000).step_by(5) {
            let lag = if second == 3990 { 77 } else { 0 };
            history.record(&view("orders", second, lag, second), at(second));
        }
        let whole = history.report(Some("orders"));
        let rates = &whole.sources[0].messages_per_second;
        assert_eq!((rates.len(), rates[0], rates[719]), (720, Some(400.0), Some(3995.0)));
        assert_eq!(whole.end, Some(at(3995).wall.to_string()));
        let overview = history.report(None);
        let orders = &overview.sources[0];
        assert_eq!((orders.step_seconds, orders.lag.len()), (60, 60));
        assert_eq!(orders.lag[58..], [Some(0), Some(77)]);
        assert_eq!(orders.messages_per_second[59], Some(3967.5));
        assert!(size_of::<Sample>() <= 32, "the manual states the memory");
    }

    #[test]
    fn what_was_not_measured_is_null_and_never_zero() {
        let mut history = FlowHistory::default();
        history.record(&view("orders", 20, 0, 0), at(20));
        history.record(&view("orders", 21, 9, 0), at(21));
        // Two steps are missed, and upstream's last answer is too old to confirm a zero.
        history.record(&view("orders", 35, 0, 0), at(35));
        history.record(&view("orders", 40, 3, 0), at(40));
        // The shard has not reported for too long.
        history.record(&view("orders", 39, 3, 0), at(45));
        // Upstream has answered lately, and is unreachable since.
        let mut unreachable = view("orders", 50, 0, 49);
        unreachable.sources[0].lag.age = None;
        history.record(&unreachable, at(50));
        let expected = json!({
            "end": "2025-06-15T15:07:30.000000Z",
            "sources": [{
                "key": "orders",
                "step_seconds": 5,
                "messages_per_second": [20.0, null, null, 35.0, 40.0, null, 50.0],
                "lag": [0, null, null, null, 3, null, null],
            }],
        });
        assert_eq!(serde_json::to_value(history.report(None)).unwrap(), expected);
    }

    #[test]
    fn a_removed_source_is_forgotten_and_a_long_silence_needs_no_more_memory() {
        let mut history = FlowHistory::default();
        history.record(&view("orders", 0, 1, 0), at(0));
        history.record(&view("audit", 5, 1, 5), at(5));
        assert!(history.report(Some("orders")).sources.is_empty());
        history.record(&view("audit", 900_000, 2, 900_000), at(900_000));
        let report = history.report(Some("audit"));
        let lags = &report.sources[0].lag;
        assert_eq!((lags.len(), lags.iter().flatten().count()), (MAX_SAMPLES, 1));
    }
}
