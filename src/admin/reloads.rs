//! The reloads of a daemon: `POST /reload`, `GET /reload/{number}`, and their metrics.
//!
//! A request is answered by the first reload that begins after it, so that reload reads the file as
//! the caller left it. All requests that arrive during one reload share the next.

use std::collections::VecDeque;
use std::fmt;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::caller::{Caller, withhold};
use super::metric_writer::MetricWriter;
use super::routes::{COMMAND_TIMEOUT, HandlerState, RequestBody, json, refusal, refuse_body};
use crate::status::reload::ReloadReport;

/// The reports that are kept for callers who wait.
const KEPT: usize = 64;
/// How often a waiting request looks for its report.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Shared by the control thread, which performs the reloads, and the admin thread.
#[derive(Debug, Default)]
pub(crate) struct Reloads {
    /// A byte asks the control thread for a reload. `None` if the daemon has no file.
    waker: Option<UnixStream>,
    log: Mutex<ReloadHistory>,
}

#[derive(Debug, Default)]
struct ReloadHistory {
    begun: u64,
    refused: u64,
    reports: VecDeque<ReloadReport>,
}

impl Reloads {
    /// `waker` must not block.
    pub fn new(waker: UnixStream) -> Reloads {
        Reloads { waker: Some(waker), log: Mutex::default() }
    }

    /// A reload begins, and has not read the file yet.
    pub fn begin(&self) {
        self.log().begun += 1;
    }

    pub fn finish(&self, report: ReloadReport) {
        let mut log = self.log();
        log.refused += u64::from(report.error.is_some());
        if log.reports.len() == KEPT {
            log.reports.pop_front();
        }
        let number = log.begun;
        log.reports.push_back(ReloadReport { number, ..report });
    }

    pub(super) fn last(&self) -> Option<ReloadReport> {
        self.log().reports.back().cloned()
    }

    /// Asks for a reload, and returns the number that it will have.
    fn request(&self) -> Option<u64> {
        let number = self.log().begun + 1;
        // A full socket holds earlier requests, and a closed one means that the daemon stops.
        let _ = self.waker.as_ref()?.write(&[1]);
        Some(number)
    }

    pub(super) fn encode(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let log = self.log();
        let last = log.reports.back();
        let applied = last.map_or(0, |it| it.number) - log.refused;
        let counts = [([("result", "applied")], applied), ([("result", "refused")], log.refused)];
        let help = "Reloads of the configuration: applied or refused";
        out.counter("tidegate_config_reloads", help, counts.into_iter())?;
        let is_refused = u64::from(last.is_some_and(|it| it.error.is_some()));
        let help =
            "1 if the last reload was refused, so the daemon does not run what its file says";
        out.plain_gauge("tidegate_config_reload_refused", help, is_refused)
    }

    fn log(&self) -> MutexGuard<'_, ReloadHistory> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    Router::new().route("/reload", post(reload)).route("/reload/{number}", get(outcome))
}

async fn outcome(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
    Path(number): Path<String>,
) -> Response {
    await_report(&shared, caller, number.parse().unwrap_or(0)).await
}

async fn reload(State(shared): State<Arc<HandlerState>>, body: RequestBody) -> Response {
    if let Some(refusal) = refuse_body(body) {
        return refusal;
    }
    let number = shared.cache.overview().info.reloads.request();
    match number {
        Some(number) => await_report(&shared, Caller::SeesValues, number).await,
        None => refusal(StatusCode::CONFLICT, "this daemon has no file to read again".into()),
    }
}

/// 200 or 422 with the report, or 202 with the number if the reload takes longer than a command.
async fn await_report(shared: &HandlerState, caller: Caller, number: u64) -> Response {
    let reloads = shared.cache.overview().info.reloads.clone();
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    while Instant::now() < deadline {
        {
            let log = reloads.log();
            if let Some(report) = log.reports.iter().find(|it| it.number == number) {
                let refused = report.error.as_ref().map(|_| StatusCode::UNPROCESSABLE_ENTITY);
                return caller.reply(refused.unwrap_or(StatusCode::OK), report, withhold);
            }
            if number <= log.reports.back().map_or(0, |it| it.number) || number > log.begun + 1 {
                let text = format!("there is no such reload among the last {KEPT} of this run");
                return refusal(StatusCode::NOT_FOUND, text);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    json(StatusCode::ACCEPTED, &json!({ "number": number }))
}
