//! `tidegate bench pack` measures the compression ratio and the speed of the gateway's codec at
//! each effort, and compares them with plain zstd on the same data.
#![allow(clippy::disallowed_methods, reason = "it reads a file of payloads")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::error::BenchError;
use super::events::EventGenerator;
use super::figures::{Spread, json_report, rounded, text_report};
use super::machine;
use super::relay::RUNS_WORTH;
use crate::gateway::codec::{Direction, Effort, Format, MAX_BLOCK_LEN, Packer, Unpacker};
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, ReplyHeader};
use crate::ops::text::table;
use crate::os::clock::thread_cpu_time;

/// The most bytes that are read from a file of payloads.
const MAX_FILE_BYTES: u64 = 256 << 20;
/// A poll's reply ends with the record that takes it beyond this length, as a mirror's does.
const REPLY_BYTES: usize = 2 << 20;
/// The partition, the current offset and the count, which precede the records of a reply.
const REPLY_PREFIX_LEN: usize = 16;
/// The level of the default effort.
const ZSTD_LEVEL: i32 = 1;

/// Arguments of `tidegate bench pack`.
#[derive(Debug, Args)]
#[command(after_help = "\
The messages have random ids, and are packed as the replies to polls. zstd alone compresses only
their payloads, at level 1. All speeds are in 10^6 bytes of Iggy's frames per second of CPU time.")]
pub(crate) struct PackArgs {
    /// Take the payloads from the lines in the first 256 MiB of this file, not from a generator
    #[arg(long, value_name = "FILE")]
    payloads: Option<PathBuf>,
    /// The most payloads to pack in each run
    #[arg(long, value_name = "N", default_value_t = 100_000,
          value_parser = clap::value_parser!(u32).range(1..=5_000_000))]
    events: u32,
    /// Messages in one batch of the producer
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Runs of each variant
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// One effort, or zstd alone, with its CPU time in each run.
#[derive(Default)]
struct PackSeries {
    name: String,
    packed_bytes: usize,
    packing: Vec<Duration>,
    unpacking: Vec<Duration>,
}

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &PackArgs) -> Result<String, BenchError> {
    let count = args.events as usize;
    let payloads = match &args.payloads {
        Some(path) => read_lines(path, count).map_err(BenchError::machine("--payloads"))?,
        None => EventGenerator::new(1).take(count).map(String::into_bytes).collect(),
    };
    let stream = poll_replies(&payloads, args.batch as usize)?;
    let text = payloads.concat();
    // zstd alone gets as many payloads at a time as a block has.
    let chunk_len = text.len().div_ceil(stream.len().div_ceil(MAX_BLOCK_LEN)).max(1);
    let named = |name: String| PackSeries { name, ..PackSeries::default() };
    let mut alone = named("zstd alone".to_owned());
    let mut efforts = Effort::LADDER.map(|effort| named(format!("{effort:?}").to_lowercase()));
    for _ in 0..args.runs {
        alone.run_zstd(&text, chunk_len).map_err(BenchError::machine("zstd"))?;
        for (series, effort) in efforts.iter_mut().zip(Effort::LADDER) {
            series.run_codec(&stream, effort)?;
        }
    }
    let figures =
        PackFigures { messages: payloads.len(), frame_bytes: stream.len(), alone, efforts };
    let runs = args.runs as usize;
    Ok(match args.json {
        true => json_report(figures.json(), runs, machine(json!({}))).to_string(),
        false => text_report(&figures.text(), runs),
    })
}

fn read_lines(path: &Path, count: usize) -> io::Result<Vec<Vec<u8>>> {
    let lines = BufReader::new(File::open(path)?.take(MAX_FILE_BYTES)).split(b'\n').take(count);
    let lines = lines.collect::<io::Result<Vec<_>>>()?;
    if lines.is_empty() {
        return Err(io::Error::other("the file is empty, expected one payload on each line"));
    }
    Ok(lines)
}

/// The replies of Iggy 0.9 to polls of these payloads, which were sent in batches of `batch`.
fn poll_replies(payloads: &[Vec<u8>], batch: usize) -> Result<Vec<u8>, BenchError> {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut stream = Vec::new();
    let mut records = Vec::new();
    let mut time = 1_767_225_600_000_000;
    for (offset, sent) in (0_usize..).step_by(batch).zip(payloads.chunks(batch)) {
        time += rng.u64(..2_000);
        let messages = sent.iter().map(|payload| Message {
            id: rng.u128(..),
            origin_timestamp: time,
            payload,
            user_headers: &[],
        });
        let record = build_record(&messages.collect::<Vec<_>>())
            .map_err(|error| BenchError::Refused(error.to_string()))?;
        records.extend_from_slice(&record.stored(0, offset as u64, time + rng.u64(..200)));
        if records.len() >= REPLY_BYTES || offset + sent.len() == payloads.len() {
            let size = (HEADER_LEN + REPLY_PREFIX_LEN + records.len()) as u32;
            let header = ReplyHeader { size, operation: OP_NON_REPLICATED, ..Default::default() };
            stream.extend_from_slice(&header.encode());
            stream.extend_from_slice(&[0; REPLY_PREFIX_LEN]);
            stream.append(&mut records);
        }
    }
    Ok(stream)
}

/// Adds the CPU time of `work` to `total`.
fn timed<T>(total: &mut Duration, work: impl FnOnce() -> T) -> T {
    let before = thread_cpu_time();
    let result = work();
    *total += thread_cpu_time().saturating_sub(before);
    result
}

impl PackSeries {
    fn run_zstd(&mut self, text: &[u8], chunk_len: usize) -> io::Result<()> {
        let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
        let mut decompressor = zstd::bulk::Decompressor::new()?;
        let mut frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(chunk_len));
        let mut original = Vec::with_capacity(chunk_len);
        let mut packing = Duration::ZERO;
        let mut unpacking = Duration::ZERO;
        self.packed_bytes = 0;
        for chunk in text.chunks(chunk_len) {
            let compress = || compressor.compress_to_buffer(chunk, &mut frame);
            self.packed_bytes += timed(&mut packing, compress)?;
            timed(&mut unpacking, || decompressor.decompress_to_buffer(&frame, &mut original))?;
        }
        self.packing.push(packing);
        self.unpacking.push(unpacking);
        Ok(())
    }

    /// Packs and unpacks `stream` in pieces, as a gateway does, and compares the result with it.
    fn run_codec(&mut self, stream: &[u8], effort: Effort) -> Result<(), BenchError> {
        let mut packer = Packer::new(Direction::Replies, Format::V2);
        let mut unpacker = Unpacker::new();
        let mut blocks = Vec::new();
        let mut original = Vec::new();
        let mut packing = Duration::ZERO;
        let mut unpacking = Duration::ZERO;
        let mut equal_len = 0;
        self.packed_bytes = 0;
        for piece in stream.chunks(MAX_BLOCK_LEN) {
            blocks.clear();
            timed(&mut packing, || packer.pack(piece, effort, &mut blocks));
            self.packed_bytes += blocks.len();
            let mut rest = &blocks[..];
            while let Some(len) =
                timed(&mut unpacking, || unpacker.unpack_next(rest, &mut original))
                    .map_err(|error| BenchError::Refused(error.to_string()))?
            {
                rest = &rest[len..];
                if stream[equal_len..].starts_with(&original) {
                    equal_len += original.len();
                }
                original.clear();
            }
        }
        self.packing.push(packing);
        self.unpacking.push(unpacking);
        BenchError::check_count("bytes given back unchanged", equal_len as u64, stream.len() as u64)
    }
}

struct PackFigures {
    messages: usize,
    frame_bytes: usize,
    alone: PackSeries,
    efforts: [PackSeries; Effort::LADDER.len()],
}

impl PackFigures {
    fn all(&self) -> impl Iterator<Item = &PackSeries> {
        self.efforts.iter().chain([&self.alone])
    }

    fn per_message(&self, bytes: usize) -> f64 {
        bytes as f64 / self.messages as f64
    }

    fn speed(&self, times: &[Duration]) -> Spread {
        Spread::of(times.iter().map(|time| self.frame_bytes as f64 / 1e6 / time.as_secs_f64()))
    }

    /// The speed of packing at the default effort, divided by that of zstd alone.
    fn ratio(&self) -> f64 {
        let usual = &self.efforts[Effort::default() as usize];
        self.speed(&usual.packing).ratio(self.speed(&self.alone.packing))
    }

    fn json(&self) -> Value {
        let mut report = json!({
            "messages": self.messages,
            "frame_bytes_per_message": rounded(self.per_message(self.frame_bytes)),
            "ratio": rounded(self.ratio()),
        });
        for series in self.all() {
            let figures = &mut report[series.name.replace(' ', "_")];
            figures["bytes_per_message"] = rounded(self.per_message(series.packed_bytes)).into();
            self.speed(&series.packing).add_to(figures, "pack_megabytes_per_second");
            self.speed(&series.unpacking).add_to(figures, "unpack_megabytes_per_second");
        }
        report
    }

    fn text(&self) -> String {
        let row = |series: &PackSeries| {
            let size = format!("{:.1}", self.per_message(series.packed_bytes));
            let speeds =
                [&series.packing, &series.unpacking].map(|times| self.speed(times).shown(0));
            [[series.name.clone(), size], speeds].concat()
        };
        let heads = ["effort", "bytes per message", "pack, MB/s", "unpack, MB/s"];
        let table = table(&heads, &self.all().map(row).collect::<Vec<_>>());
        format!(
            "{} messages, {:.1} bytes each in Iggy's frames\n\n{table}\n\
             The default effort, fast, packs at {:.2} of the speed of zstd alone.",
            self.messages,
            self.per_message(self.frame_bytes),
            self.ratio()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_effort_is_reported_for_generated_events_and_for_a_file() {
        let mut args = PackArgs { payloads: None, events: 2_000, batch: 10, runs: 1, json: true };
        let report: Value = serde_json::from_str(&perform(&args).unwrap()).unwrap();
        let size = |name: &str| report[name]["bytes_per_message"].as_f64().unwrap();
        assert!(["zstd_alone", "fast", "columns", "plain"].map(size).is_sorted(), "{report}");
        assert!(size("fast") < size("zstd_alone") + 19.0, "little more than an id: {report}");

        let file = tempfile::NamedTempFile::new().unwrap();
        args.payloads = Some(file.path().to_owned());
        args.json = false;
        assert!(perform(&args).unwrap_err().to_string().contains("the file is empty"));
        std::fs::write(file.path(), "one\n\nthree\n").unwrap();
        assert!(perform(&args).unwrap().starts_with("3 messages"));
    }
}
