//! The destination of `tidegate bench capture --sink null`: a broker in the daemon's shard thread
//! that acks every send and stores nothing ([`crate::loopback::InProcessBroker`]).
//!
//! Every message is lost although Postgres is told that it was delivered. The sink is therefore
//! enabled only by a hidden argument, only for slots whose names start with [`SLOTS`], and only
//! with an empty state directory. It writes its counts to a report file twice a second, and the
//! full report after a graceful stop.
#![allow(clippy::disallowed_methods)] // files

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};

use crate::config::{ClusterPlan, Config, Credentials};
use crate::iggy_wire::session::Outgoing;
use crate::loopback::{Acked, Arrival, InProcessBroker, Tally};
use crate::shard::driver::in_process::{Broker, MakeBroker};
use crate::state_dir::lock_path;

/// Name prefix of the slots whose changes may be discarded.
pub const SLOTS: &str = "bench_";

/// Hidden arguments of `tidegate run`.
#[derive(Clone, Debug, Default, Args)]
pub struct NullSinkArgs {
    /// Ack every message without delivering it, and write the counts to this new file
    #[arg(long, hide = true, value_name = "FILE")]
    pub bench_null_sink: Option<PathBuf>,
    /// Also record when each message was created and acked
    #[arg(long, hide = true, requires = "bench_null_sink")]
    pub bench_each_message: bool,
}

/// The ack counts and their report file.
#[derive(Clone, Debug)]
pub struct NullSink {
    file: Rc<Path>,
    tally: Tally,
    shown: Rc<Cell<u64>>,
}

/// The content of the report file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Messages, sends and the time of the last ack.
    pub acked: Acked,
    /// The latency of each message, if requested; present only after the graceful stop.
    pub arrivals: Vec<Arrival>,
}

impl NullSink {
    /// Returns `None` without the argument, and an error if the configuration does not allow it.
    pub(crate) fn for_config(
        args: &NullSinkArgs,
        plan: &Config,
    ) -> Result<Option<NullSink>, String> {
        let Some(file) = &args.bench_null_sink else { return Ok(None) };
        may_lose(plan).map_err(|why| {
            format!(
                "--bench-null-sink throws every message away and tells Postgres that it arrived; \
                 {why}. It is for `tidegate bench capture --sink null`; leave it out"
            )
        })?;
        let unwritable = |error| format!("--bench-null-sink {}: {error}", file.display());
        fs::File::create_new(file).map_err(unwritable)?;
        let tally = Tally::default();
        tally.watch(args.bench_each_message);
        let sink =
            NullSink { file: file.as_path().into(), tally, shown: Rc::new(Cell::new(u64::MAX)) };
        sink.show();
        tracing::warn!(
            "NOTHING IS DELIVERED: --bench-null-sink acks every message and throws it away"
        );
        Ok(Some(sink))
    }

    /// The factory that each shard calls to create its broker.
    pub fn maker(&self) -> MakeBroker {
        let tally = self.tally.clone();
        Arc::new(move |cluster| Box::new(InProcessBroker::new(user(cluster), tally.clone())))
    }

    /// Brings the counts in the file up to date.
    pub fn show(&self) {
        let acked = self.tally.acked();
        if self.shown.replace(acked.messages) != acked.messages
            && let Err(error) = self.write(&Report { acked, arrivals: Vec::new() })
        {
            tracing::warn!(file = %self.file.display(), %error, "no progress can be shown");
        }
    }

    /// Writes the final report, after the last shard has ended.
    pub fn finish(self) -> Result<(), String> {
        let report = Report { acked: self.tally.acked(), arrivals: self.tally.take() };
        tracing::warn!(messages = report.acked.messages, "nothing was delivered");
        self.write(&report).map_err(|error| format!("{}: {error}", self.file.display()))
    }

    /// Replaces the file atomically.
    fn write(&self, report: &Report) -> io::Result<()> {
        let new = self.file.with_extension("new");
        fs::write(&new, report.json().to_string())?;
        fs::rename(&new, &self.file)
    }
}

impl Report {
    /// Reads the file of a [`NullSink`]. A missing file counts as nothing acked.
    pub fn read(file: &Path) -> io::Result<Report> {
        let text = match fs::read_to_string(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Report::default()),
            text => text?,
        };
        match text.is_empty() {
            true => Ok(Report::default()),
            false => Report::parse(&text).ok_or_else(|| io::ErrorKind::InvalidData.into()),
        }
    }

    fn json(&self) -> Value {
        let Acked { messages, sends, last } = self.acked;
        let latencies: Vec<[u64; 2]> =
            self.arrivals.iter().map(|latency| [latency.origin, latency.acked]).collect();
        json!({ "messages": messages, "sends": sends, "last_ack_us": last, "ways_us": latencies })
    }

    fn parse(text: &str) -> Option<Report> {
        let value: Value = serde_json::from_str(text).ok()?;
        let number = |key: &str| value[key].as_u64();
        let acked = Acked {
            messages: number("messages")?,
            sends: number("sends")?,
            last: number("last_ack_us")?,
        };
        let latency = |latency: &Value| {
            Some(Arrival { origin: latency[0].as_u64()?, acked: latency[1].as_u64()? })
        };
        let arrivals = value["ways_us"].as_array()?.iter().map(latency).collect::<Option<_>>()?;
        Some(Report { acked, arrivals })
    }
}

impl Broker for InProcessBroker {
    fn connect(&mut self) -> u64 {
        InProcessBroker::connect(self)
    }

    fn exchange(&mut self, connection: u64, request: &Outgoing) -> Option<Vec<Bytes>> {
        InProcessBroker::exchange(self, connection, request)
    }

    fn disconnect(&mut self, connection: u64) {
        InProcessBroker::disconnect(self, connection);
    }
}

/// Checks that the plan's data may be discarded; the error says why not.
fn may_lose(plan: &Config) -> Result<(), String> {
    if let Some(source) = plan.mirrors.first() {
        return Err(format!("source {:?} is a mirror, and only captures are measured", source.key));
    }
    if let Some(source) =
        plan.routed.iter().find(|it| it.poll().is_some_and(|it| it.is_destructive()))
    {
        return Err(format!("source {:?} would delete or mark its rows", source.delivery.key));
    }
    if plan.routed.iter().all(|source| source.postgres().is_none()) {
        return Err("there is no capture to measure".to_owned());
    }
    if let Some(capture) = plan.captures().find(|capture| !capture.slot.starts_with(SLOTS)) {
        let key = &capture.key;
        let slot = &capture.slot;
        return Err(format!(
            "slot {slot:?} of source {key:?} is not named {SLOTS}…, its changes may be wanted"
        ));
    }
    let dir = &plan.daemon.state_dir;
    let lock = lock_path(dir);
    let unreadable = |error| format!("state_dir {} cannot be listed: {error}", dir.display());
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let found = entry.map_err(unreadable)?.path();
        if found != lock {
            let found = found.display();
            return Err(format!("there is {found}, and only a fresh state_dir may be used"));
        }
    }
    Ok(())
}

/// The broker accepts the credentials of the configuration.
fn user(cluster: &ClusterPlan) -> (String, String) {
    match &cluster.credentials {
        Credentials::Password { username, password } => {
            (username.clone(), password.expose().to_owned())
        }
        Credentials::Token(_) => ("iggy".to_owned(), "iggy".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("report");
        assert_eq!(Report::read(&file).expect("nothing yet"), Report::default());
        fs::write(&file, "").expect("written");
        assert_eq!(Report::read(&file).expect("nothing yet"), Report::default());
        let arrivals = vec![Arrival { origin: 5, acked: 7 }, Arrival { origin: 6, acked: 9 }];
        let report = Report { acked: Acked { messages: 3, sends: 2, last: 9 }, arrivals };
        let sink = NullSink {
            file: file.as_path().into(),
            tally: Tally::default(),
            shown: Rc::new(Cell::new(0)),
        };
        sink.write(&report).expect("written");
        assert_eq!(Report::read(&file).expect("a report"), report);
        fs::write(&file, "{\"messages\": 1}").expect("written");
        assert!(Report::read(&file).is_err());
    }
}
