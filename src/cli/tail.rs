//! `tidegate tail` and `tidegate topics`: the arguments and the output. [`crate::ops::tail`] and
//! [`crate::ops::catalog`] do the work.
//!
//! `tail` writes nothing but messages to standard output, also with `--json`, so that an error
//! never ends up in an exported file.

use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write as _};
use std::ops::ControlFlow;
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use clap::{Args, value_parser};
use serde::Serialize;

use super::{Exit, report, verify};
use crate::ops::catalog::{TopicListing, load_cluster, scope_of_stream, scope_of_topic};
use crate::ops::clusters::with_cluster;
use crate::ops::exit::CommandError;
use crate::ops::message_output::{self, MessageContent};
use crate::ops::tail::{TailOutput, TailRequest, TailStart, TailedMessage};
use crate::state_dir::has_lost_its_reader;
use crate::time::UnixMicros;

/// The limit of `--last`, whose search remembers the place of each message.
const MAX_LAST_MESSAGES: i64 = 1_000_000;

const TAIL_EXAMPLES: &str = "\
Examples:
  tidegate tail shop/orders
  tidegate tail east shop/orders --since 15m --follow
  tidegate tail shop/orders --partition 0 --from-offset 100 --to-offset 106 --json > saved.jsonl
  tidegate tail shop/orders --last 100 --raw | jq .

Exit code 1 means that a part of the range up to --to-offset is not stored, or that a followed
topic was deleted.";

/// Arguments of `tidegate tail`.
#[derive(Debug, Args)]
#[command(override_usage = "tidegate tail [OPTIONS] [CLUSTER] <STREAM/TOPIC>")]
#[command(after_help = TAIL_EXAMPLES)]
pub(super) struct TailArgs {
    /// The cluster to read; default: the only configured cluster, or the only destination cluster
    cluster: Option<String>,
    /// The topic to read
    #[arg(value_name = "STREAM/TOPIC")]
    topic: Option<String>,
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Only this partition; default: all partitions, merged by append time
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    /// Print this many of the newest messages
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 10, group = "start")]
    #[arg(value_parser = value_parser!(u32).range(..=MAX_LAST_MESSAGES))]
    last: u32,
    /// Print the messages from this offset on, in each partition
    #[arg(long, value_name = "OFFSET", group = "start")]
    from_offset: Option<u64>,
    /// Print the messages appended since an RFC 3339 time, or within a duration such as 2h
    #[arg(long, value_name = "TIME|DURATION", value_parser = verify::since, group = "start")]
    since: Option<UnixMicros>,
    /// End with the message at this offset
    #[arg(long, value_name = "OFFSET", conflicts_with = "follow")]
    to_offset: Option<u64>,
    /// Keep printing new messages as they arrive
    #[arg(short, long)]
    follow: bool,
    /// Print each message as one line of JSON, from which all of its bytes can be restored
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// Print only the payloads, each followed by a newline; a pipe or a file gets the exact bytes
    #[arg(long)]
    raw: bool,
    /// With --raw, add no newline after a payload
    #[arg(long, requires = "raw")]
    no_newline: bool,
}

/// Arguments of `tidegate topics`.
#[derive(Debug, Args)]
pub(super) struct TopicsArgs {
    /// The cluster to read; default: the only configured cluster, or the only destination cluster
    cluster: Option<String>,
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Only the topics of this stream
    #[arg(long, value_name = "STREAM")]
    stream: Option<String>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

impl TopicsArgs {
    pub(super) fn run(&self) -> Exit {
        report::exit_or_fail(self.json, self.perform())
    }

    fn perform(&self) -> Result<Exit, CommandError> {
        let (config, plan) = load_cluster(&self.config, self.cluster.as_deref())?;
        let scope = scope_of_stream(self.stream.as_deref());
        let listing = with_cluster(&config, &plan, scope, async |cluster| {
            TopicListing::read(cluster, self.stream.as_deref()).await
        });
        let listing = listing.map_err(|error| (Exit::Peer, error.to_string()))??;
        match self.json {
            true => report::out(&listing.json().to_string()),
            false => report::out(&listing.text()),
        }
        Ok(Exit::Ok)
    }
}

impl TailArgs {
    pub(super) fn run(&self) -> Exit {
        report::exit_or_fail(false, self.perform())
    }

    fn perform(&self) -> Result<Exit, CommandError> {
        let usage = |why: &str| CommandError::Other(Exit::Usage, why.to_owned());
        // A single argument is the topic, although the parser takes it for the cluster.
        let (cluster, topic) = match (self.cluster.as_deref(), self.topic.as_deref()) {
            (cluster, Some(topic)) => (cluster, topic),
            (Some(topic), None) => (None, topic),
            (None, None) => return Err(usage("name a STREAM/TOPIC; `tidegate topics` lists them")),
        };
        if self.to_offset.is_some_and(|last| Some(last) < self.from_offset) {
            return Err(usage("--to-offset is below --from-offset, so the range is empty"));
        }
        let (config, plan) = load_cluster(&self.config, cluster)?;
        let start = self.from_offset.map(TailStart::Offset).or(self.since.map(TailStart::Since));
        let request = TailRequest {
            topic,
            partition: self.partition,
            start: start.unwrap_or(TailStart::Last(self.last)),
            to_offset: self.to_offset,
            follow: self.follow,
        };
        let mut printer = MessagePrinter {
            args: self,
            cluster: &plan.key,
            is_terminal: io::stdout().is_terminal(),
            out: BufWriter::new(io::stdout().lock()),
            error: None,
        };
        let exit = with_cluster(&config, &plan, scope_of_topic(topic), async |cluster| {
            request.perform(cluster, &mut printer).await
        });
        printer.error.into_iter().for_each(crate::ops::text::record_write_error);
        Ok(exit.map_err(|error| (Exit::Peer, error.to_string()))??)
    }
}

/// One line of `--json`.
#[derive(Serialize)]
struct ExportedMessage<'a> {
    cluster: &'a str,
    stream: &'a str,
    topic: &'a str,
    partition: u32,
    offset: u64,
    id: String,
    appended_at: String,
    origin_time: String,
    #[serde(flatten)]
    content: MessageContent<'a>,
}

struct MessagePrinter<'a> {
    args: &'a TailArgs,
    cluster: &'a str,
    is_terminal: bool,
    out: BufWriter<StdoutLock<'static>>,
    /// The failed write that has ended the command.
    error: Option<io::Error>,
}

impl MessagePrinter<'_> {
    fn write_json(&mut self, tailed: &TailedMessage<'_>) -> io::Result<()> {
        let exported = ExportedMessage {
            cluster: self.cluster,
            stream: &tailed.topic.stream,
            topic: &tailed.topic.topic,
            partition: tailed.partition,
            offset: tailed.message.offset,
            id: format!("{:032x}", tailed.message.id),
            appended_at: tailed.appended_at.to_string(),
            origin_time: UnixMicros(tailed.message.origin_timestamp).to_string(),
            content: MessageContent::of(&tailed.message),
        };
        message_output::write_json_line(&mut self.out, &exported)
    }

    fn write_raw(&mut self, payload: &[u8]) -> io::Result<()> {
        match self.is_terminal {
            true => message_output::write_printable(&mut self.out, payload)?,
            false => self.out.write_all(payload)?,
        }
        if self.args.no_newline { Ok(()) } else { self.out.write_all(b"\n") }
    }

    fn write_readable(&mut self, tailed: &TailedMessage<'_>) -> io::Result<()> {
        let TailedMessage { topic, partition, appended_at, message } = tailed;
        let cluster = self.cluster;
        let topic = format!("{topic:#}");
        let offset = message.offset;
        let time = report::utc(appended_at.0);
        writeln!(self.out, "{cluster} {topic} partition {partition} offset {offset} at {time}")?;
        let lines = message_output::readable_lines(message);
        lines.iter().try_for_each(|line| writeln!(self.out, "{line}"))
    }

    fn continue_after(&mut self, written: io::Result<()>) -> ControlFlow<()> {
        let Err(error) = written else { return ControlFlow::Continue(()) };
        self.error = Some(error);
        ControlFlow::Break(())
    }
}

impl TailOutput for MessagePrinter<'_> {
    fn print(&mut self, tailed: &TailedMessage<'_>) -> ControlFlow<()> {
        let written = match self.args {
            TailArgs { json: true, .. } => self.write_json(tailed),
            TailArgs { raw: true, .. } => self.write_raw(tailed.message.payload),
            _ => self.write_readable(tailed),
        };
        self.continue_after(written)
    }

    fn flush(&mut self) -> ControlFlow<()> {
        let flushed = self.out.flush();
        self.continue_after(flushed)?;
        // On an idle topic, no write would ever notice that `head` has ended.
        match has_lost_its_reader(self.out.get_ref().as_fd()) {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}
