//! `tidegate reroute`: the arguments. [`crate::ops::dead_letters`] does the work.

use std::path::PathBuf;

use clap::Args;

use super::{Exit, dead_letters, report, verify};
use crate::ops::dead_letters::{DeadLetterAction, DeadLetterRequest, LetterFilter, Period};
use crate::time::UnixMicros;

#[derive(Debug, Args)]
pub(super) struct RerouteArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The source whose rules route the messages
    #[arg(long, value_name = "SOURCE")]
    source: String,
    /// The topic that has the misrouted messages, on the source's destination cluster
    #[arg(long, value_name = "STREAM/TOPIC", value_parser = stream_and_topic)]
    from: String,
    /// Only the messages appended since an RFC 3339 time, or within a duration such as 2h
    #[arg(long, value_name = "TIME|DURATION", value_parser = verify::since)]
    since: Option<UnixMicros>,
    /// Only the messages appended before an RFC 3339 time, or more than a duration such as 5m ago
    #[arg(long, value_name = "TIME|DURATION", value_parser = verify::since)]
    until: Option<UnixMicros>,
    /// Only report how many messages would go where; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl RerouteArgs {
    pub(super) fn run(&self) -> Exit {
        if let Some((since, until)) = self.since.zip(self.until)
            && since >= until
        {
            let why = format!("--since is {since} and --until is {until}; --since must be earlier");
            return report::fail(self.json, Exit::Usage, &why);
        }
        let period = Period { since: self.since, until: self.until };
        let request = DeadLetterRequest {
            source: Some(&self.source),
            topic: Some(&self.from),
            filter: LetterFilter::default(),
            action: DeadLetterAction::Reroute { period, dry_run: self.dry_run },
        };
        dead_letters::perform(&self.config, &request, self.json)
    }
}

fn stream_and_topic(text: &str) -> Result<String, &'static str> {
    let expected = "expected STREAM/TOPIC, as `tidegate topics` lists them";
    text.contains('/').then(|| text.to_owned()).ok_or(expected)
}
