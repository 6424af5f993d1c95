//! `tidegate status --wait-caught-up`: polls the status, and shows progress on standard error.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use super::Error;
use super::catch_up::CatchUpProgress;
use super::client::DaemonClient;
use super::model::Report;
use super::owners::{DaemonAnswer, Owners};
use crate::cli::{Exit, report};

/// The daemon renews its status this often.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two lines of progress without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// The last request before the timeout may take this long.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(2);
const BAR_STEPS: u64 = 1000;

/// Returns the status that shows the sources caught up, and its body. `members` are further daemons
/// of its group.
pub(super) fn run(
    client: &DaemonClient,
    members: &[DaemonClient],
    key: Option<&str>,
    timeout: Option<Duration>,
) -> Result<(Report, Vec<u8>), Error> {
    let began = Instant::now();
    let mut wait = Owners::default();
    let mut display = Display::new();
    loop {
        let elapsed = began.elapsed();
        let left = || timeout.map(|it| it.saturating_sub(began.elapsed()).max(MIN_REQUEST_TIME));
        let (exit, progress) = match client.renewing_status(elapsed, left()) {
            Ok((status, body)) => {
                let status = if members.is_empty() { status.cover_group() } else { status };
                let others = members.iter().map(|member| ask(member, elapsed, left()));
                let others = others.collect::<Result<Vec<_>, _>>()?;
                let others: Vec<DaemonAnswer<'_>> =
                    others.iter().map(|it| it.as_ref().map_err(String::as_str)).collect();
                let sources = status.select(key)?;
                let progress = wait.handle_reports(elapsed, &status, &others, sources)?;
                if progress.iter().all(|it| it.is_caught_up) {
                    return Ok((status, body));
                }
                (Exit::Findings, progress)
            }
            Err(Error::Unreachable(line)) => {
                (Exit::Peer, vec![CatchUpProgress { is_caught_up: false, fraction: 0.0, line }])
            }
            Err(error) => return Err(error),
        };
        if let Some(timeout) = timeout.filter(|it| began.elapsed() >= *it) {
            let lines: Vec<&str> = progress.iter().map(|it| it.line.as_str()).collect();
            let timeout = humantime::format_duration(timeout);
            let text = format!("not caught up within {timeout}: {}", lines.join("; "));
            return Err(Error::Other(exit, text));
        }
        display.show(elapsed, &progress);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A member that does not answer may own nothing, so only other errors end the wait.
fn ask(
    member: &DaemonClient,
    elapsed: Duration,
    timeout: Option<Duration>,
) -> Result<Result<Report, String>, Error> {
    match member.renewing_status(elapsed, timeout) {
        Ok((report, _)) => Ok(Ok(report)),
        Err(Error::Unreachable(why)) => Ok(Err(why)),
        Err(error) => Err(error),
    }
}

enum Display {
    /// One bar for each source. A dropped bar clears its line.
    Bars(MultiProgress, Vec<ProgressBar>),
    /// The time of the next lines.
    Lines(Duration),
}

impl Display {
    fn new() -> Display {
        let bars = MultiProgress::new();
        match io::stderr().is_terminal() && !bars.is_hidden() {
            true => Display::Bars(bars, Vec::new()),
            false => Display::Lines(Duration::ZERO),
        }
    }

    fn show(&mut self, elapsed: Duration, progress: &[CatchUpProgress]) {
        match self {
            Display::Bars(all, bars) => {
                bars.resize_with(progress.len(), || all.add(bar()));
                for (bar, progress) in bars.iter().zip(progress) {
                    bar.set_position((progress.fraction * BAR_STEPS as f64) as u64);
                    bar.set_message(progress.line.clone());
                }
            }
            Display::Lines(due) if elapsed >= *due => {
                *due = elapsed + LINE_INTERVAL;
                progress.iter().for_each(|it| report::complain(&it.line));
            }
            Display::Lines(_) => {}
        }
    }
}

fn bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:20} {msg}").expect("a constant template");
    ProgressBar::new(BAR_STEPS).with_style(style).with_finish(ProgressFinish::AndClear)
}
