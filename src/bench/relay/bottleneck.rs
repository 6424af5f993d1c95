//! Asks the daemon of a run what limits it, as `tidegate status` does. The daemon listens on a
//! socket in a private directory, so it takes no port.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::real::ClusterPair;
use crate::bench::error::BenchError;
use crate::bench::joined;
use crate::bench::scratch::Scratch;

/// The daemon names no bottleneck before it has had a backlog for this long.
const FIRST_PAUSE: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REPLY_BYTES: u64 = 64 << 20;
/// In a longer temporary directory, the path of the socket would exceed its limit.
const MAX_DIRECTORY_BYTES: usize = 50;

/// The field `bottleneck` of a source in `/status`.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Bottleneck {
    reason: String,
    detail: String,
    advice: String,
}

#[derive(Deserialize)]
struct Status {
    sources: Vec<SourceStatus>,
}

#[derive(Deserialize)]
struct SourceStatus {
    bottleneck: Option<Bottleneck>,
    totals: Totals,
}

#[derive(Deserialize)]
struct Totals {
    errors: u64,
}

/// Collects the bottlenecks of all runs.
pub(super) struct BottleneckWatch {
    dir: Scratch,
    samples: Vec<Bottleneck>,
    /// The mirror's `max_bytes_per_second`. Status reports no bottleneck for a mirror that has one.
    rate_limit: Option<toml::Value>,
    /// The failed operations of the mirror that status has shown, in all runs together.
    errors: u64,
}

impl BottleneckWatch {
    pub fn new(configured: Option<&ClusterPair>) -> Result<BottleneckWatch, BenchError> {
        let usual = std::env::temp_dir();
        let fits = usual.is_absolute() && usual.as_os_str().len() <= MAX_DIRECTORY_BYTES;
        let dir = Scratch::create_in(if fits { &usual } else { Path::new("/tmp") }, "bench");
        let dir = dir.map_err(BenchError::machine("a directory"))?;
        let rate_limit = configured.and_then(ClusterPair::rate_limit).cloned();
        Ok(BottleneckWatch { dir, samples: Vec::new(), rate_limit, errors: 0 })
    }

    /// The table that the daemon's configuration needs.
    pub fn admin_table(&self) -> String {
        let listen = toml::Value::from(format!("unix:{}", self.socket().display()));
        format!("[admin]\nlisten = {listen}\n")
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("admin")
    }

    /// Samples the daemon's status while `work` runs.
    pub fn during<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let socket = self.socket();
        std::thread::scope(|scope| {
            let (running, ended) = crossbeam_channel::bounded::<()>(0);
            let sampler = scope.spawn(move || {
                std::iter::once(FIRST_PAUSE)
                    .chain(std::iter::repeat(PAUSE))
                    .take_while(|it| ended.recv_timeout(*it) == Err(RecvTimeoutError::Timeout))
                    .filter_map(|_| ask(&socket))
                    .collect::<Vec<_>>()
            });
            let result = work();
            drop(running);
            let seen = joined(sampler.join());
            let last = ask(&self.socket());
            self.errors += last.as_ref().or(seen.last()).map_or(0, |it| it.totals.errors);
            self.samples.extend(seen.into_iter().filter_map(|it| it.bottleneck));
            result
        })
    }

    /// The latest sample of the reason that was named most often.
    fn prevailing(&self) -> Option<&Bottleneck> {
        let mut counts = std::collections::HashMap::<&str, usize>::new();
        self.samples.iter().for_each(|it| *counts.entry(&it.reason).or_default() += 1);
        self.samples.iter().max_by_key(|it| counts[it.reason.as_str()])
    }

    pub fn json(&self) -> Value {
        json!(self.prevailing())
    }

    pub fn errors(&self) -> u64 {
        self.errors
    }

    /// Formats the last lines of a report. `larger` is the flag that the user can raise to cause a
    /// longer backlog, or `None` if the producer could not send any faster.
    pub fn text(&self, larger: Option<&str>) -> String {
        let warning = match self.errors {
            0 => String::new(),
            errors => format!(
                "warning: {errors} operations of the mirror have failed, as they do in an outage, \
                 and the figures include the retries\n"
            ),
        };
        let bottleneck = match (self.prevailing(), &self.rate_limit, larger) {
            (Some(Bottleneck { reason, detail, advice }), ..) => {
                format!("{reason}: {detail}\n  to do: {advice}")
            }
            (None, Some(limit), _) => format!(
                "none is named, because the mirror has max_bytes_per_second = {limit}; to \
                 measure the clusters, pass a copy of the file without that key"
            ),
            (None, None, Some(larger)) => format!(
                "none was named. Status names one after 4 s of backlog; raise {larger} to find it"
            ),
            (None, None, None) => "none was named, because the producer was too slow".to_owned(),
        };
        format!("{warning}bottleneck: {bottleneck}")
    }
}

/// Returns `None` also while the daemon starts or stops.
fn ask(socket: &Path) -> Option<SourceStatus> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).ok()?;
    stream.write_all(b"GET /status HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
    let mut reply = String::new();
    stream.take(MAX_REPLY_BYTES).read_to_string(&mut reply).ok()?;
    let mut status: Status = serde_json::from_str(reply.split_once("\r\n\r\n")?.1).ok()?;
    status.sources.pop()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_frequent_reason_is_reported_in_its_latest_words() {
        let mut watch = BottleneckWatch::new(None).unwrap();
        assert!(watch.json().is_null() && watch.text(Some("--rate")).contains("raise --rate"));
        for (reason, detail) in [("link", "early"), ("link", "late"), ("cpu", "last")] {
            let advice = "act".into();
            watch.samples.push(Bottleneck { reason: reason.into(), detail: detail.into(), advice });
        }
        assert_eq!(watch.text(None), "bottleneck: link: late\n  to do: act");
    }

    #[test]
    fn a_rate_limit_and_failed_operations_are_named() {
        let rate_limit = Some(200_000.into());
        let watch =
            BottleneckWatch { rate_limit, errors: 3, ..BottleneckWatch::new(None).unwrap() };
        let text = watch.text(Some("--rate"));
        assert!(text.starts_with("warning: 3 operations") && !text.contains("--rate"), "{text}");
        assert!(text.contains("max_bytes_per_second = 200000"), "{text}");
    }
}
