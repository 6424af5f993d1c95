//! Parses the log formats of container runtimes (CRI and Docker), and joins the long lines that a
//! runtime has split into several records.
//!
//! An incomplete line is kept in memory only, so it must be read again after a restart. The saved
//! position of each file that it spans therefore stays before the line's first record. A second
//! offset records which later lines have already been sent.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;

use hashbrown::HashMap;
use serde::Deserialize;

use super::io::Position;
use crate::config::FileFormat;

pub(super) const STREAMS: [&str; 2] = ["stdout", "stderr"];
const MAX_TIME_BYTES: usize = 64;

/// One line of a container's log file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fragment<'a> {
    /// The index in [`STREAMS`].
    pub stream: usize,
    pub time: &'a str,
    pub text: Cow<'a, [u8]>,
    /// The line goes on in the next record of the stream.
    pub is_partial: bool,
}

/// `None` if `record`, which has no newline, is not in this format.
pub(crate) fn parse(format: FileFormat, record: &[u8]) -> Option<Fragment<'_>> {
    let fragment = match format {
        FileFormat::Lines => None,
        FileFormat::Cri => parse_cri(record),
        FileFormat::Docker => parse_docker(record),
    };
    fragment.filter(|it| it.time.len() <= MAX_TIME_BYTES)
}

/// `2026-01-31T23:59:59.000000001Z stdout F text`
fn parse_cri(record: &[u8]) -> Option<Fragment<'_>> {
    let mut parts = record.splitn(4, |byte| *byte == b' ');
    let time = parts.next().filter(|time| time.first().is_some_and(u8::is_ascii_digit))?;
    let stream = stream_index(parts.next()?)?;
    let is_partial = match parts.next()?.split(|byte| *byte == b':').next()? {
        b"P" => true,
        b"F" => false,
        _ => return None,
    };
    let text = Cow::Borrowed(parts.next().unwrap_or_default());
    Some(Fragment { stream, time: str::from_utf8(time).ok()?, text, is_partial })
}

/// `{"log":"text\n","stream":"stdout","time":"2026-01-31T23:59:59.000000001Z"}`
fn parse_docker(record: &[u8]) -> Option<Fragment<'_>> {
    #[derive(Deserialize)]
    struct Record<'a> {
        /// As bytes, it need not be UTF-8.
        #[serde(deserialize_with = "text_bytes")]
        log: Vec<u8>,
        stream: &'a str,
        #[serde(default)]
        time: &'a str,
    }
    let Record { mut log, stream, time } = serde_json::from_slice(record).ok()?;
    let is_partial = log.pop_if(|byte| *byte == b'\n').is_none();
    Some(Fragment { stream: stream_index(stream.as_bytes())?, time, text: log.into(), is_partial })
}

fn text_bytes<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    struct Text;
    impl serde::de::Visitor<'_> for Text {
        type Value = Vec<u8>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            out.write_str("a string")
        }

        fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }
    from.deserialize_bytes(Text)
}

fn stream_index(name: &[u8]) -> Option<usize> {
    STREAMS.iter().position(|stream| stream.as_bytes() == name)
}

/// A line whose last record has not been read.
pub(super) struct Partial {
    /// The file, its salt and the offset of the first record, which give the line its id.
    pub path: Arc<Path>,
    pub salt: u128,
    pub offset: u64,
    pub time: String,
    /// Empty once `size` exceeds the limit.
    pub text: Vec<u8>,
    pub size: u64,
    /// For each entry that it spans, the position from which it can be read again.
    pub holds: Vec<(u64, Position)>,
}

impl Partial {
    pub fn push(&mut self, text: &[u8], max_line_bytes: usize) {
        self.size += text.len() as u64;
        // One more byte may be a CR.
        match self.size <= max_line_bytes as u64 + 1 {
            true => self.text.extend_from_slice(text),
            false => self.text = Vec::new(),
        }
    }
}

/// The partial line of each stream of one log.
pub(super) type Streams = [Option<Partial>; 2];

/// The logs that have a partial line, by name, so that a line continues in the next file.
#[derive(Default)]
pub(super) struct Partials(HashMap<Arc<Path>, Streams>);

impl Partials {
    pub fn take(&mut self, name: &Path) -> Streams {
        if self.0.is_empty() { Streams::default() } else { self.0.remove(name).unwrap_or_default() }
    }

    pub fn put(&mut self, name: &Arc<Path>, streams: Streams) {
        if streams.iter().any(Option::is_some) {
            self.0.insert(name.clone(), streams);
        }
    }

    pub fn names(&self) -> impl Iterator<Item = &Arc<Path>> {
        self.0.keys()
    }

    /// The position that the saved one of an entry must not pass.
    pub fn hold(&self, name: &Path, serial: u64) -> Option<Position> {
        let holds = self.0.get(name)?.iter().flatten().flat_map(|partial| &partial.holds);
        holds.filter(|hold| hold.0 == serial).map(|hold| hold.1).min_by_key(|it| it.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_parsed_back_and_no_damage_panics() {
        let mut rng = fastrand::Rng::with_seed(35);
        for _ in 0..500 {
            let letters = ['a', ' ', '"', '\\', 'é', '\r', '\0', ':', 'P'];
            let text: String = (0..rng.usize(0..9)).filter_map(|_| rng.choice(letters)).collect();
            let stream = rng.usize(0..2);
            let is_partial = rng.bool();
            let time = "2026-01-31T00:00:00Z";
            let (tag, end) = if is_partial { ("P", "") } else { ("F:x", "\n") };
            let cri = format!("{time} {} {tag} {text}", STREAMS[stream]);
            let log = format!("{text}{end}");
            let docker = serde_json::json!({"log": log, "stream": STREAMS[stream], "time": time});
            let expected = Fragment { stream, time, text: text.as_bytes().into(), is_partial };
            for (format, record) in
                [(FileFormat::Cri, cri), (FileFormat::Docker, docker.to_string())]
            {
                let mut record = record.into_bytes();
                assert_eq!(parse(format, &record).as_ref(), Some(&expected));
                let at = rng.usize(0..record.len());
                record[at] = rng.u8(..);
                assert!(parse(format, &record).is_none_or(|it| it.text.len() < record.len()));
            }
        }
        assert_eq!(parse(FileFormat::Cri, b"1 stdout and more"), None);
        assert_eq!(parse(FileFormat::Docker, br#"{"log":"a\n"}"#), None);
    }
}
