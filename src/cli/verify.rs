//! `tidegate verify`: the arguments and the output. [`crate::ops::verify`] does the work.

use std::path::PathBuf;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::remote::{DaemonFlags, SourceHandle};
use super::{Exit, report};
use crate::config::value;
use crate::ops::verify::outcome::{self, Verified};
use crate::ops::verify::{MessageTally, VerifyRequest, VerifyScope, VerifyStart, verify_all};
use crate::os::clock::wall;
use crate::time::{Timestamp, UnixMicros};

/// Arguments of `tidegate verify`.
#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Only this source; default: every mirror
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Only this upstream topic
    #[arg(long, value_name = "STREAM/TOPIC")]
    topic: Option<String>,
    /// Only messages that upstream appended since an RFC 3339 time, or within a duration such as 2h
    #[arg(long, value_name = "TIME|DURATION", value_parser = since)]
    since: Option<UnixMicros>,
    /// Compare only this share of each partition, such as 0.01 or 1%, with its first and last
    /// messages
    #[arg(long, value_name = "SHARE", value_parser = share)]
    sample: Option<f64>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub(super) fn since(text: &str) -> Result<UnixMicros, String> {
    let now = wall().0;
    let time = match (Timestamp::parse(text), value::duration(text)) {
        (Some(time), _) => u64::try_from(time.0 / 1_000).unwrap_or(0),
        (_, Ok(age)) => now.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
        _ => {
            let expected = "a time such as 2026-01-31T12:00:00Z, or a duration of at most 1y";
            return Err(format!("expected {expected} such as 90m"));
        }
    };
    let future = || format!("expected a time in the past; it is {} now", report::utc(now));
    (time <= now).then_some(UnixMicros(time)).ok_or_else(future)
}

fn share(text: &str) -> Result<f64, &'static str> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number, 100.0));
    let share = number.parse::<f64>().ok().map(|number| number / whole);
    let share = share.filter(|share| *share > 0.0 && *share <= 1.0);
    share.ok_or("expected a share above 0 and at most 1, such as 0.01 or 1%")
}

/// Runs the command and reports.
pub(super) fn run(args: &VerifyArgs) -> Exit {
    let config = match crate::ops::state::saved::load_config(&args.config) {
        Ok(config) if args.topic.is_some() => config,
        Ok(config) => crate::ops::state::saved::without_cut_over(config),
        Err(errors) => return report::fail_config(args.json, &errors),
    };
    let start = args.since.map_or(VerifyStart::First, VerifyStart::Since);
    let request = VerifyRequest {
        source: args.source.as_deref(),
        topic: args.topic.as_deref(),
        scope: VerifyScope { start, share: args.sample.unwrap_or(1.0) },
        daemon_status: &|source| {
            let daemon = SourceHandle::connect(source, &args.config, &DaemonFlags::default());
            daemon.ok()?.status().ok()
        },
    };
    let sources = match verify_all(&config, &request, || progress_bar(args.json)) {
        Ok(sources) => sources,
        Err(message) => return report::fail(args.json, Exit::Usage, &message),
    };
    let exit = outcome::worst(sources.iter().map(Verified::exit));
    if args.json {
        let mut tally = MessageTally::default();
        sources.iter().for_each(|source| tally += source.tally());
        let sources: Vec<_> = sources.iter().map(Verified::json).collect();
        let result = outcome::result(exit, tally);
        let complete = sources.iter().all(|it| it["complete"] == true);
        let all =
            json!({"result": result, "complete": complete, "messages": tally, "sources": sources});
        report::out(&all.to_string());
    } else {
        sources.iter().for_each(|source| report::out(&source.text()));
    }
    exit
}

/// It is drawn on standard error, and only if that is a terminal.
pub(super) fn progress_bar(is_hidden: bool) -> ProgressBar {
    let template = "{wide_bar} {human_pos}/{human_len} messages, {eta} left";
    let style = ProgressStyle::with_template(template).expect("a valid template");
    if is_hidden { ProgressBar::hidden() } else { ProgressBar::new(0).with_style(style) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_a_fraction_or_a_percentage() {
        assert_eq!(["0.25", "25%", "1", "100%"].map(share), [0.25, 0.25, 1.0, 1.0].map(Ok));
        for text in ["", "0", "0%", "-0.1", "1.01", "25", "101%", "NaN", "inf", "%", "half"] {
            assert!(share(text).is_err(), "{text}");
        }
    }

    #[test]
    fn since_is_a_past_time_or_a_duration() {
        assert_eq!(since("1970-01-01T01:00:01+01:00"), Ok(UnixMicros(1_000_000)));
        assert_eq!(since("1900-01-01T00:00:00Z"), Ok(UnixMicros(0)));
        assert!(since("2h").unwrap().0 + 7_200_000_000 <= wall().0);
        for text in ["", "yesterday", "2026-01-31", "-2h", "5", "2261-01-01T00:00:00Z"] {
            assert!(since(text).is_err(), "{text}");
        }
    }
}
