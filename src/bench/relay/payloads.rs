//! Supplies realistic payloads for `bench relay`, for cases in which the content matters, such as a
//! link with compression.
//!
//! Otherwise the benchmark repeats a single record, which needs almost no memory and costs a mirror
//! just as much to copy.
#![allow(clippy::disallowed_methods)] // reads a file

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};

use super::routing::with_route_fields;
use crate::bench::events::EventGenerator;
use crate::bench::plain_message;
use crate::config::value;
use crate::loopback::Message;

const MAX_FILE_BYTES: u64 = 1 << 30;
const MAX_LINES: usize = 20_000_000;
const MAX_LINE_BYTES: usize = 1_000_000;
/// A server takes frames of up to 64 MiB.
const MAX_RECORD_BYTES: u64 = 60 << 20;
/// The bytes that a server stores with each payload.
pub(super) const MESSAGE_HEADER: u32 = 48;
/// The bytes that a server stores with each record.
pub(super) const RECORD_HEADER: u64 = 256;
/// Every benchmark has the same events and ids.
const SEED: u64 = 1;
/// The mean size of the events is that of the first so many.
const SAMPLED_EVENTS: usize = 10_000;

/// The arguments that choose the payloads.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PayloadOptions {
    /// Send each line of this file as one message
    #[arg(long, value_name = "FILE", conflicts_with = "size")]
    pub payloads: Option<PathBuf>,
    /// Send generated JSON events of about 150 bytes
    #[arg(long, conflicts_with_all = ["size", "payloads", "matrix"])]
    pub events: bool,
    /// Send random bytes with sizes in a range, such as 100..2kB
    #[arg(long, value_name = "MIN..MAX",
          conflicts_with_all = ["size", "payloads", "events", "matrix"])]
    pub sizes: Option<SizeRange>,
}

/// The least and the greatest size of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeRange {
    least: usize,
    most: usize,
}

impl FromStr for SizeRange {
    type Err = String;

    fn from_str(text: &str) -> Result<SizeRange, String> {
        let size = |text: &str| {
            let bytes = text.parse().or_else(|_| value::size(text)).ok()?;
            usize::try_from(bytes).ok().filter(|bytes| (1..=MAX_LINE_BYTES).contains(bytes))
        };
        let (least, most) = text.split_once("..").unwrap_or((text, text));
        match size(least).zip(size(most)) {
            Some((least, most)) if least <= most => Ok(SizeRange { least, most }),
            _ => Err(format!(
                "expected 1 to {MAX_LINE_BYTES} bytes; write one size, or two with the smaller \
                 first, as in 100..2kB"
            )),
        }
    }
}

/// An endless series of messages. Their ids are random, as those of Iggy's SDKs are.
#[derive(Clone, Debug)]
pub(super) struct Payloads {
    content: PayloadSource,
    rng: fastrand::Rng,
    /// The mean length of a payload, in bytes.
    pub mean_size: u32,
}

#[derive(Clone, Debug)]
enum PayloadSource {
    Events(EventGenerator),
    /// Events with a field to route by for each of these numbers of topics.
    RoutedEvents(EventGenerator, Vec<u32>),
    /// Bytes that do not compress.
    Random(SizeRange),
    Lines {
        lines: Arc<[Bytes]>,
        next: usize,
    },
}

impl PayloadOptions {
    /// `None` if the arguments choose none. `record` is the number of messages in a record.
    pub(super) fn load(&self, record: u32) -> Result<Option<Payloads>, String> {
        if let Some(sizes) = self.sizes {
            return Payloads::ranging(sizes, record).map(Some);
        }
        match &self.payloads {
            Some(path) => read_file(path)
                .and_then(|text| Payloads::lines(&text, record))
                .map(Some)
                .map_err(|why| format!("--payloads {}: {why}", path.display())),
            None => Ok(self.events.then(Payloads::events)),
        }
    }
}

impl Payloads {
    fn new(content: PayloadSource, mean_size: usize) -> Payloads {
        let mean_size = u32::try_from(mean_size).unwrap_or(u32::MAX);
        Payloads { content, rng: fastrand::Rng::with_seed(SEED), mean_size }
    }

    pub fn events() -> Payloads {
        Payloads::with_sampled_size(PayloadSource::Events(EventGenerator::new(SEED)))
    }

    pub fn routed_events(topic_counts: Vec<u32>) -> Payloads {
        let events = EventGenerator::new(SEED);
        Payloads::with_sampled_size(PayloadSource::RoutedEvents(events, topic_counts))
    }

    fn with_sampled_size(content: PayloadSource) -> Payloads {
        let mut sample = Payloads::new(content.clone(), 0);
        let bytes: usize = (0..SAMPLED_EVENTS).map(|_| sample.next_payload().len()).sum();
        Payloads::new(content, (bytes + SAMPLED_EVENTS / 2) / SAMPLED_EVENTS)
    }

    pub fn random(size: u32) -> Payloads {
        let size = size as usize;
        Payloads::new(PayloadSource::Random(SizeRange { least: size, most: size }), size)
    }

    fn ranging(sizes: SizeRange, record: u32) -> Result<Payloads, String> {
        let stored = (sizes.most as u64 + u64::from(MESSAGE_HEADER)) * u64::from(record);
        if stored > MAX_RECORD_BYTES {
            let seen = format!("{record} messages of {} bytes take {stored} bytes", sizes.most);
            return Err(format!("{seen}, expected at most {MAX_RECORD_BYTES}; lower --record"));
        }
        Ok(Payloads::new(PayloadSource::Random(sizes), sizes.least.midpoint(sizes.most)))
    }

    /// The lines that are not empty, without their line ends.
    fn lines(text: &Bytes, record: u32) -> Result<Payloads, String> {
        let mut lines = Vec::new();
        for (number, line) in (1_u64..).zip(text.split(|byte| *byte == b'\n')) {
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            let stored = (line.len() as u64 + u64::from(MESSAGE_HEADER)) * u64::from(record);
            if line.len() > MAX_LINE_BYTES {
                let seen = format!("line {number} has {} bytes", line.len());
                return Err(format!("{seen}, expected at most {MAX_LINE_BYTES}; remove that line"));
            }
            if stored > MAX_RECORD_BYTES {
                let seen = format!("{record} messages like line {number} take {stored} bytes");
                return Err(format!("{seen}, expected at most {MAX_RECORD_BYTES}; lower --record"));
            }
            lines.extend((!line.is_empty()).then(|| text.slice_ref(line)));
            if lines.len() > MAX_LINES {
                return Err(format!("it has more than {MAX_LINES} lines; use a part of it"));
            }
        }
        if lines.is_empty() {
            return Err("it has no line with a payload; write one message on each line".to_owned());
        }
        let bytes: usize = lines.iter().map(Bytes::len).sum();
        let mean_size = (bytes + lines.len() / 2) / lines.len();
        Ok(Payloads::new(PayloadSource::Lines { lines: lines.into(), next: 0 }, mean_size))
    }

    /// The next `count` messages, made at `now` microseconds since the Unix epoch.
    pub fn next_record(&mut self, count: u32, now: u64) -> Vec<Message> {
        let message = |_| plain_message(self.rng.u128(1..), now, self.next_payload());
        (0..count).map(message).collect()
    }

    fn next_payload(&mut self) -> Bytes {
        match &mut self.content {
            PayloadSource::Events(events) => events.next_event().into(),
            PayloadSource::RoutedEvents(events, counts) => {
                with_route_fields(&events.next_event(), counts, &mut self.rng).into()
            }
            PayloadSource::Random(sizes) => {
                let mut bytes = vec![0; self.rng.usize(sizes.least..=sizes.most)];
                self.rng.fill(&mut bytes);
                bytes.into()
            }
            PayloadSource::Lines { lines, next } => {
                let line = lines[*next].clone();
                *next = (*next + 1) % lines.len();
                line
            }
        }
    }

    /// What the payloads are, for reports.
    pub fn json(&self) -> Value {
        match &self.content {
            PayloadSource::Events(_) | PayloadSource::RoutedEvents(..) => {
                json!({ "kind": "events" })
            }
            PayloadSource::Random(SizeRange { least, most }) if least < most => {
                json!({ "kind": "random", "sizes": [least, most] })
            }
            PayloadSource::Random(_) => json!({ "kind": "random" }),
            PayloadSource::Lines { lines, .. } => json!({ "kind": "file", "lines": lines.len() }),
        }
    }

    /// The same in a word.
    pub fn name(&self) -> &'static str {
        match self.content {
            PayloadSource::Events(_) | PayloadSource::RoutedEvents(..) => "events",
            PayloadSource::Random(_) => "random bytes",
            PayloadSource::Lines { .. } => "a file's lines",
        }
    }
}

fn read_file(path: &Path) -> Result<Bytes, String> {
    let mut text = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut text));
    if read.map_err(|error| format!("cannot read it: {error}"))? as u64 > MAX_FILE_BYTES {
        return Err(format!("it has more than {MAX_FILE_BYTES} bytes; use a part of it"));
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &[u8], record: u32) -> Result<Payloads, String> {
        Payloads::lines(&Bytes::copy_from_slice(text), record)
    }

    #[test]
    fn each_line_is_a_message_with_its_own_id_and_the_file_repeats() {
        let mut payloads = lines(b"one\r\n\n\xff\x00\nthree33", 10).unwrap();
        assert_eq!(payloads.mean_size, 4);
        let record = payloads.next_record(4, 7);
        let texts: Vec<&[u8]> = record.iter().map(|message| &message.payload[..]).collect();
        assert_eq!(texts, [&b"one"[..], b"\xff\x00", b"three33", b"one"]);
        assert_ne!(record[0].id, record[3].id);
    }

    #[test]
    fn sizes_cover_their_range_and_stay_within_the_limits() {
        let record = Payloads::ranging("2..4".parse().unwrap(), 99).unwrap().next_record(99, 7);
        let sizes = || record.iter().map(|message| message.payload.len());
        assert_eq!((sizes().min(), sizes().max()), (Some(2), Some(4)));
        assert!(Payloads::ranging("1..1MB".parse().unwrap(), 99).is_err());
        for wrong in ["", "0", "4..2", "1..", "1..2MB", "1..2..3"] {
            assert!(wrong.parse::<SizeRange>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_file_beyond_a_limit_is_refused_with_the_line() {
        let long = |bytes| [b"a\n".to_vec(), vec![b'x'; bytes]].concat();
        lines(&long(MAX_LINE_BYTES), 1).unwrap();
        for (text, record, words) in [
            (long(MAX_LINE_BYTES + 1), 1, "line 2 has 1000001 bytes"),
            (long(70_000), 1_000, "lower --record"),
            (b"\n\r\n".to_vec(), 1, "no line with a payload"),
        ] {
            assert!(lines(&text, record).unwrap_err().contains(words), "{words}");
        }
    }
}
