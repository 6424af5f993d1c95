//! The bytes of a state file: a fixed header, an archived body, zeros up to a multiple of 4 KiB.
//!
//! ```text
//!   0         8        12         16         24           32        48         56         64
//!   ├─ magic ─┼─ ver ──┼─ header ─┼─ body ───┼─ gener- ───┼─ body ──┼─ zero ───┼─ header ─┤
//!   │  8 B    │  u32   │  len u32 │  len u64 │  ation u64 │  XXH3-  │  8 B     │  XXH3-64 │
//!   │         │        │  = 64    │          │            │  128    │          │  of 0–55 │
//!   ├─────────┴────────┴──────────┴──────────┴────────────┴─────────┴──────────┴──────────┤
//!   │ 64 … 64 + body len: rkyv archive of `Body`, its root at the end                      │
//!   ├──────────────────────────────────────────────────────────────────────────────────────┤
//!   │ zeros up to the next multiple of 4096, which is the length of the file               │
//!   └──────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! Integers are little endian. Decoding accepts only the exact output of [`StateFile::encode`]
//! and never repairs a file.

use std::collections::HashSet;
use std::fmt;

use rkyv::util::AlignedVec;
use rkyv::{from_bytes, rancor};
use twox_hash::{XxHash3_64, XxHash3_128};

use super::archive::{Body, BodyV1, BodyV2, BodyV3, BodyV4, BodyV6, BodyV7};
use super::names::{is_source_key, parse_file_name};
use super::routed::OpaqueCheckpoint;
use super::snapshots;
use super::{FeedState, MAX_DESTINATIONS, MAX_GAPS, OpaqueState, StateFile, capture};

/// The length of every file is a multiple of this, because `O_DIRECT` writes whole blocks.
pub const BLOCK: usize = 4096;
/// Bytes before the body.
pub const HEADER_LEN: usize = 64;
/// The version of a file that holds only mirror partitions and replication slots.
pub const VERSION: u32 = 5;
/// The format version that adds checkpoints which a source encodes itself.
pub(crate) const OPAQUE_CHECKPOINT_VERSION: u32 = 6;
/// The newest format version that this program reads and writes. It adds further state for each
/// replication slot, such as the progress of table snapshots.
pub const LATEST_VERSION: u32 = 7;
/// The oldest readable version, which holds only mirrors.
pub const OLDEST_VERSION: u32 = 1;
/// The first bytes of a file. The non-ASCII byte and the newline expose damage by text tools.
pub const MAGIC: [u8; 8] = *b"\x89TDGATE\n";

/// A state file failed to decode. The message names the file, the seen and expected values, and the
/// fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("state file {file}: {fault}; {}", self.fault.advice())]
pub struct FormatError {
    /// The file's path, as the caller gave it.
    pub file: String,
    /// What is wrong with the file.
    #[source]
    pub fault: Fault,
}

/// A defect in a state file's bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The file is empty.
    #[error("the file is empty, expected at least {BLOCK} bytes")]
    Empty,
    /// The file is truncated.
    #[error("truncated: {have} bytes, expected {need}")]
    Cut {
        /// The actual length of the file.
        have: u64,
        /// The length that the header declares, or that of the smallest file if the header itself
        /// is incomplete.
        need: u64,
    },
    /// The file is longer than its header declares.
    #[error("longer than its header declares: {have} bytes, expected {need}")]
    Longer {
        /// The actual length of the file.
        have: u64,
        /// The length that the header declares.
        need: u64,
    },
    /// Not a state file.
    #[error("not a state file: it starts with {}, expected {}", Hex(.seen), Hex(&MAGIC))]
    BadMagic {
        /// First bytes seen.
        seen: [u8; 8],
    },
    /// The file was written by a later release, in a format that this one cannot read.
    #[error("format version {seen}, this program reads versions {OLDEST_VERSION} to {known}")]
    NewerVersion {
        /// The format version in the file's header.
        seen: u32,
        /// The newest version that the reader knows.
        known: u32,
    },
    /// The header was changed after it was written.
    #[error("header checksum is {seen:#018x}, expected {expected:#018x}")]
    HeaderChecksum {
        /// The computed checksum.
        seen: u64,
        /// The stored checksum.
        expected: u64,
    },
    /// The header's checksum is valid, but a field has a value that this version never writes.
    #[error("header field {field} is {seen}, expected {expected}")]
    BadHeader {
        /// The field's name in the module's diagram.
        field: &'static str,
        /// The value that the header has.
        seen: u64,
        /// The value that the field should have.
        expected: u64,
    },
    /// The body was changed after it was written.
    #[error("body checksum is {seen:#034x}, expected {expected:#034x}")]
    BodyChecksum {
        /// The computed checksum.
        seen: u128,
        /// The stored checksum.
        expected: u128,
    },
    /// Bytes after the body are not zero.
    #[error("byte {offset} after the body is {seen:#04x}, expected zero")]
    BadPadding {
        /// Offset in the file.
        offset: u64,
        /// Byte seen.
        seen: u8,
    },
    /// The body's checksum is right, but the body is not a valid rkyv archive.
    #[error("the body is not a valid archive: {0}")]
    BadBody(String),
    /// The archive is valid and its values contradict each other or the file's name.
    #[error("{place}: {seen}, expected {expected}")]
    Inconsistent {
        /// The entry with the contradiction.
        place: String,
        /// A description of what the file has.
        seen: String,
        /// A description of what the file should have.
        expected: &'static str,
    },
}

impl StateFile {
    /// The bytes of the file, whose length is a multiple of [`BLOCK`]. The file has the oldest
    /// format that holds its entries, so that an operator can go back to an earlier release.
    ///
    /// # Panics
    /// If the entries are inconsistent, because an unreadable file must not replace a good one.
    pub fn encode(&self) -> Vec<u8> {
        if let Err(fault) = check_entries(self) {
            panic!("inconsistent state of source {:?} is not saved: {fault}", self.source);
        }
        let (version, body) = match (&self.opaque_entries[..], &self.snapshots[..]) {
            ([], []) => (VERSION, rkyv::to_bytes::<rancor::Error>(&Body::from(self))),
            (_, []) => (OPAQUE_CHECKPOINT_VERSION, rkyv::to_bytes(&BodyV6::new(self))),
            _ => (LATEST_VERSION, rkyv::to_bytes(&BodyV7::new(self))),
        };
        let body = body
            .expect("serializing into memory fails only beyond 2 GiB, far above MAX_GAPS × feeds");
        add_header_and_padding(version, self.generation, &body)
    }
}

/// A file's bytes: the header, `body` and the padding.
pub(crate) fn add_header_and_padding(version: u32, generation: u64, body: &[u8]) -> Vec<u8> {
    let mut image = Vec::with_capacity((HEADER_LEN + body.len()).next_multiple_of(BLOCK));
    image.extend_from_slice(&encode_header(version, generation, body));
    image.extend_from_slice(body);
    image.resize(image.len().next_multiple_of(BLOCK), 0);
    image
}

/// Returns the header and the body of an encoded file, without the zeros that follow them.
pub(crate) fn without_padding(image: &[u8]) -> &[u8] {
    let header = image.first_chunk::<HEADER_LEN>().expect("an image has a header");
    &image[..HEADER_LEN + u64_at(header, 16) as usize]
}

pub(crate) fn with_padding(bytes: &[u8]) -> Vec<u8> {
    let mut image = bytes.to_vec();
    image.resize(bytes.len().next_multiple_of(BLOCK), 0);
    image
}

/// Decodes a state file of any format. `file` names the file in errors. If its last component is a
/// state file name, the source and shard must match that name.
pub fn decode(bytes: &[u8], file: &str) -> Result<StateFile, FormatError> {
    decode_without_name_check(bytes)
        .and_then(|read| check_file_name(&read, file).map(|()| read))
        .map_err(|fault| FormatError { file: file.to_owned(), fault })
}

impl Fault {
    /// What an operator should do.
    pub fn advice(&self) -> &'static str {
        match self {
            Fault::NewerVersion { .. } => {
                "start the release that wrote it, or put back the file saved before the upgrade"
            }
            Fault::BadMagic { .. } => {
                "move the file out of state_dir if it is not Tidegate's; otherwise run `tidegate \
                 state rebuild` for a mirror, or `tidegate state reset` for a capture"
            }
            Fault::Inconsistent { .. } => {
                "give the file its own name back if it was renamed; otherwise run `tidegate state \
                 rebuild` for a mirror, or `tidegate state reset` for a capture"
            }
            _ => {
                "check the disk, then run `tidegate state rebuild` for a mirror, which reads the \
                 positions back from the destination, or `tidegate state reset` for a capture"
            }
        }
    }
}

fn encode_header(version: u32, generation: u64, body: &[u8]) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[0..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&version.to_le_bytes());
    header[12..16].copy_from_slice(&(HEADER_LEN as u32).to_le_bytes());
    header[16..24].copy_from_slice(&(body.len() as u64).to_le_bytes());
    header[24..32].copy_from_slice(&generation.to_le_bytes());
    header[32..48].copy_from_slice(&XxHash3_128::oneshot(body).to_le_bytes());
    let sum = XxHash3_64::oneshot(&header[..56]);
    header[56..64].copy_from_slice(&sum.to_le_bytes());
    header
}

/// A header that passed its checks.
pub(super) struct CheckedHeader {
    version: u32,
    body_len: usize,
    generation: u64,
    body_checksum: u128,
}

/// The header and the body of an undamaged file of format `known` or older.
pub(super) fn verify_and_split_file(
    bytes: &[u8],
    known: u32,
) -> Result<(CheckedHeader, &[u8]), Fault> {
    let header = read_header(bytes, known)?;
    let (body, padding) = bytes[HEADER_LEN..].split_at(header.body_len);
    let seen = XxHash3_128::oneshot(body);
    if seen != header.body_checksum {
        return Err(Fault::BodyChecksum { seen, expected: header.body_checksum });
    }
    if let Some(at) = padding.iter().position(|b| *b != 0) {
        let offset = (HEADER_LEN + header.body_len + at) as u64;
        return Err(Fault::BadPadding { offset, seen: padding[at] });
    }
    Ok((header, body))
}

fn decode_without_name_check(bytes: &[u8]) -> Result<StateFile, Fault> {
    let (header, body) = verify_and_split_file(bytes, LATEST_VERSION)?;
    let read = read_body(body, &header)?;
    check_entries(&read)?;
    if header.version == LATEST_VERSION && read.snapshots.is_empty() {
        inconsistency_error("format 7".to_owned(), "no snapshot".to_owned(), "at least one")?;
    }
    if header.version == OPAQUE_CHECKPOINT_VERSION && read.opaque_entries.is_empty() {
        inconsistency_error("format 6".to_owned(), "no checkpoint".to_owned(), "at least one")?;
    }
    Ok(read)
}

fn read_header(bytes: &[u8], known: u32) -> Result<CheckedHeader, Fault> {
    if bytes.is_empty() {
        return Err(Fault::Empty);
    }
    let have = bytes.len() as u64;
    let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
        return Err(Fault::Cut { have, need: BLOCK as u64 });
    };
    let magic = header_bytes_at::<8>(header, 0);
    if magic != MAGIC {
        return Err(Fault::BadMagic { seen: magic });
    }
    // Every later version keeps the magic, the version and this checksum in place, so a flipped bit
    // in the version is reported as damage, not as a newer format.
    let seen = XxHash3_64::oneshot(&header[..56]);
    let expected = u64_at(header, 56);
    if seen != expected {
        return Err(Fault::HeaderChecksum { seen, expected });
    }
    let version = u32::from_le_bytes(header_bytes_at(header, 8));
    if version > known {
        return Err(Fault::NewerVersion { seen: version, known });
    }
    if version < OLDEST_VERSION {
        let seen = u64::from(version);
        let expected = u64::from(OLDEST_VERSION);
        return Err(Fault::BadHeader { field: "version", seen, expected });
    }
    let fixed = [
        (
            "header len",
            u64::from(u32::from_le_bytes(header_bytes_at(header, 12))),
            HEADER_LEN as u64,
        ),
        ("zero", u64_at(header, 48), 0),
    ];
    for (field, seen, expected) in fixed {
        if seen != expected {
            return Err(Fault::BadHeader { field, seen, expected });
        }
    }
    let body_len = u64_at(header, 16);
    let need = body_len.saturating_add(HEADER_LEN as u64);
    let need = need.checked_next_multiple_of(BLOCK as u64).unwrap_or(u64::MAX);
    if have < need {
        return Err(Fault::Cut { have, need });
    }
    if have > need {
        return Err(Fault::Longer { have, need });
    }
    // The cast is lossless: the file is in memory and longer than its body.
    let body_len = body_len as usize;
    let body_sum = u128::from_le_bytes(header_bytes_at(header, 32));
    Ok(CheckedHeader { version, body_len, generation: u64_at(header, 24), body_checksum: body_sum })
}

/// Validates the body in place. It is copied only if the caller's buffer is misaligned.
fn read_body(body: &[u8], header: &CheckedHeader) -> Result<StateFile, Fault> {
    let copy: AlignedVec;
    let aligned = if body.as_ptr().addr().is_multiple_of(AlignedVec::<16>::ALIGNMENT) {
        body
    } else {
        let mut aligned = AlignedVec::with_capacity(body.len());
        aligned.extend_from_slice(body);
        copy = aligned;
        &copy
    };
    let invalid = |error: rancor::Error| Fault::BadBody(error.to_string());
    if header.version == LATEST_VERSION {
        return Ok(from_bytes::<BodyV7, _>(aligned).map_err(invalid)?.load(header.generation));
    }
    let body = match header.version {
        1 => from_bytes::<BodyV1, _>(aligned).map(BodyV6::from),
        2 => from_bytes::<BodyV2, _>(aligned).map(BodyV6::from),
        3 => from_bytes::<BodyV3, _>(aligned).map(BodyV6::from),
        4 => from_bytes::<BodyV4, _>(aligned).map(BodyV6::from),
        5 => from_bytes::<Body, _>(aligned).map(BodyV6::from),
        _ => from_bytes::<BodyV6, _>(aligned),
    };
    Ok(body.map_err(invalid)?.load(header.generation))
}

/// Checks the constraints that the archive's types cannot express.
fn check_entries(state: &StateFile) -> Result<(), Fault> {
    if !is_source_key(&state.source) {
        let seen = format!("key {:?}", state.source);
        return inconsistency_error("source".to_owned(), seen, "one or more of a-z, 0-9, _, -");
    }
    let mut known = HashSet::with_capacity(state.feeds.len());
    for feed in &state.feeds {
        check_feed(feed)?;
        if !known.insert((&feed.upstream, &feed.downstream, feed.partition)) {
            return inconsistency_error(
                describe_feed(feed),
                "a second entry".to_owned(),
                "one entry per feed",
            );
        }
    }
    let mut slots = HashSet::with_capacity(state.captures.len());
    for entry in &state.captures {
        capture::check(entry)?;
        if !slots.insert(&entry.slot) {
            let place = format!("slot {:?}", entry.slot);
            return inconsistency_error(place, "a second entry".to_owned(), "one entry per slot");
        }
    }
    let mut kinds = HashSet::new();
    for OpaqueState { delivery, checkpoint } in &state.opaque_entries {
        let OpaqueCheckpoint { kind, bytes, display, .. } = checkpoint;
        let (seen, expected) = if !is_source_key(kind) || kind.len() > 64 {
            ("that name".to_owned(), "1 to 64 of a-z, 0-9, _, -")
        } else if !kinds.insert(kind) {
            ("a second entry".to_owned(), "one entry per kind")
        } else if bytes.len() > 1 << 20 {
            (format!("{} bytes", bytes.len()), "at most 1 MiB")
        } else if display.len() > 1024 {
            (format!("a position text of {} bytes", display.len()), "at most 1024 bytes")
        } else if delivery.destinations.len() > MAX_DESTINATIONS {
            (format!("{} destinations", delivery.destinations.len()), "at most 4096")
        } else {
            continue;
        };
        return inconsistency_error(format!("checkpoint of kind {kind:?}"), seen, expected);
    }
    snapshots::check(state)
}

fn check_feed(feed: &FeedState) -> Result<(), Fault> {
    let bad = |seen: String, expected| inconsistency_error(describe_feed(feed), seen, expected);
    for name in [
        &feed.upstream.stream,
        &feed.upstream.topic,
        &feed.downstream.stream,
        &feed.downstream.topic,
    ] {
        if name.is_empty() || name.len() > 255 || name.contains('\0') {
            return bad(format!("name {name:?}"), "1 to 255 bytes without NUL");
        }
    }
    let pieces = || {
        let pieces =
            feed.deltas.iter().map(|piece| format!("{} from {}", piece.delta, piece.from_upstream));
        format!("delta pieces [{}]", pieces.collect::<Vec<_>>().join(", "))
    };
    // Two entries of the offset map may begin at the same upstream offset, when the second one
    // records a hole in the destination's log. They are then ordered by their deltas.
    if !feed.deltas.is_sorted_by(|a, b| (a.from_upstream, a.delta) < (b.from_upstream, b.delta)) {
        return bad(pieces(), "ascending by from_upstream");
    }
    let position = feed.position;
    let Some(piece) = feed.deltas.iter().rev().find(|d| d.from_upstream <= position) else {
        let seen = format!("position {position}, {}", pieces());
        return bad(seen, "a piece that covers the position");
    };
    let downstream = i128::from(position) + i128::from(piece.delta);
    if u64::try_from(downstream).is_err() {
        let seen = format!("position {position} with delta {}", piece.delta);
        return bad(seen, "a destination offset from 0 to 2^64 - 1");
    }
    if let Some(last) = feed.last.filter(|last| last.offset >= position) {
        let seen = format!("last message at {}, position {position}", last.offset);
        return bad(seen, "the last message below the position");
    }
    if feed.gaps.len() > MAX_GAPS {
        return bad(format!("{} gap records", feed.gaps.len()), "at most 256");
    }
    if let Some(gap) = feed.gaps.iter().find(|g| g.first > g.last || g.last == u64::MAX) {
        return bad(format!("gap {} to {}", gap.first, gap.last), "first <= last < 2^64 - 1");
    }
    if feed.repeats.len() > MAX_GAPS {
        return bad(format!("{} repeat records", feed.repeats.len()), "at most 256");
    }
    if let Some(repeat) = feed.repeats.iter().find(|r| r.first > r.last || r.last == u64::MAX) {
        return bad(
            format!("repeat {} to {}", repeat.first, repeat.last),
            "first <= last < 2^64 - 1",
        );
    }
    Ok(())
}

fn check_file_name(state: &StateFile, file: &str) -> Result<(), Fault> {
    let name = file.rsplit('/').next().unwrap_or(file);
    match parse_file_name(name) {
        Some((source, shard)) if source != &*state.source || shard != state.shard => {
            inconsistency_error(
                "file name".to_owned(),
                format!("content of source {:?}, shard {}", state.source, state.shard),
                "source and shard of the file's name",
            )
        }
        _ => Ok(()),
    }
}

fn inconsistency_error(place: String, seen: String, expected: &'static str) -> Result<(), Fault> {
    Err(Fault::Inconsistent { place, seen, expected })
}

fn describe_feed(feed: &FeedState) -> String {
    format!("feed {} -> {} partition {}", feed.upstream, feed.downstream, feed.partition)
}

fn header_bytes_at<const N: usize>(header: &[u8; HEADER_LEN], at: usize) -> [u8; N] {
    std::array::from_fn(|i| header[at + i])
}

fn u64_at(header: &[u8; HEADER_LEN], at: usize) -> u64 {
    u64::from_le_bytes(header_bytes_at(header, at))
}

// The error texts above name these limits.
const _: () = assert!(MAX_GAPS == 256 && MAX_DESTINATIONS == 4096);

struct Hex<'a>(&'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{
        any_state, fourth_state, full_capture, full_feed, full_state, mirror_state, second_state,
        third_state,
    };
    use super::*;
    use crate::batch::{DeltaPiece, Gap};
    use proptest::prelude::*;

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/state/v5.state");
    const GOLDEN_V4: &[u8] = include_bytes!("../../tests/golden/state/v4.state");
    const GOLDEN_V3: &[u8] = include_bytes!("../../tests/golden/state/v3.state");
    const GOLDEN_V2: &[u8] = include_bytes!("../../tests/golden/state/v2.state");
    const GOLDEN_V1: &[u8] = include_bytes!("../../tests/golden/state/v1.state");

    fn fault(bytes: &[u8]) -> Fault {
        decode(bytes, "orders.5.state").expect_err("bytes that are refused").fault
    }

    /// Prepends a valid header to any `body`.
    fn sealed(body: &[u8], change: impl FnOnce(&mut [u8; HEADER_LEN])) -> Vec<u8> {
        let mut head = encode_header(VERSION, 9, body);
        change(&mut head);
        let sum = XxHash3_64::oneshot(&head[..56]);
        head[56..].copy_from_slice(&sum.to_le_bytes());
        let mut image = [&head, body].concat();
        image.resize(image.len().next_multiple_of(BLOCK), 0);
        image
    }

    /// What an encoder without `check` would write.
    fn unchecked(change: impl FnOnce(&mut StateFile)) -> Vec<u8> {
        let mut state = full_state();
        change(&mut state);
        sealed(&rkyv::to_bytes::<rancor::Error>(&Body::from(&state)).unwrap(), |_| ())
    }

    proptest! {
        #[test]
        fn every_field_survives(state in any_state()) {
            let image = state.encode();
            prop_assert_eq!(image.len() % BLOCK, 0);
            let name = format!("dir/{}.{}.state", state.source, state.shard);
            prop_assert_eq!(decode(&image, &name).unwrap(), state);
        }

        #[test]
        fn noise_is_refused_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..9000)) {
            prop_assert!(decode(&bytes, "x").is_err());
        }

        #[test]
        fn a_sealed_body_of_noise_is_refused(body in prop::collection::vec(any::<u8>(), 0..600)) {
            prop_assert!(decode(&sealed(&body, |_| ()), "x").is_err());
        }

        #[test]
        fn a_sealed_body_with_one_changed_byte_never_panics(at in 0usize..2000, to in any::<u8>()) {
            let mut body = rkyv::to_bytes::<rancor::Error>(&Body::from(&full_state())).unwrap();
            let at = at % body.len();
            body[at] = to;
            let _ = decode(&sealed(&body, |_| ()), "x");
        }
    }

    #[test]
    fn version_3_files_stay_readable() {
        assert_eq!(decode(GOLDEN_V3, "orders.5.state").unwrap(), third_state());
    }

    #[test]
    fn version_4_files_stay_readable() {
        assert_eq!(decode(GOLDEN_V4, "orders.5.state").unwrap(), fourth_state());
    }

    #[test]
    fn version_5_files_stay_readable_and_writable() {
        assert_eq!(decode(GOLDEN, "orders.5.state").unwrap(), full_state());
        assert!(full_state().encode() == GOLDEN, "the bytes of version 5 changed: that needs a 6");
    }

    #[test]
    fn version_1_files_stay_readable() {
        assert_eq!(decode(GOLDEN_V1, "orders.5.state").unwrap(), mirror_state());
        let body = rkyv::to_bytes::<rancor::Error>(&BodyV1::from(&mirror_state())).unwrap();
        let is_same = of_version(1, &body) == GOLDEN_V1;
        assert!(is_same, "the type that reads version 1 has another layout");
    }

    #[test]
    fn version_2_files_stay_readable() {
        assert_eq!(decode(GOLDEN_V2, "orders.5.state").unwrap(), second_state());
        let body = rkyv::to_bytes::<rancor::Error>(&BodyV2::from(&second_state())).unwrap();
        let is_same = of_version(2, &body) == GOLDEN_V2;
        assert!(is_same, "the type that reads version 2 has another layout");
    }

    fn of_version(version: u32, body: &[u8]) -> Vec<u8> {
        let head = encode_header(version, full_state().generation, body);
        let mut image = [&head[..], body].concat();
        image.resize(image.len().next_multiple_of(BLOCK), 0);
        image
    }

    #[test]
    fn a_version_1_body_under_another_version_is_refused() {
        let body = &GOLDEN_V1[HEADER_LEN..HEADER_LEN + 700];
        assert!(decode(&sealed(body, |_| ()), "x").is_err());
        let mut bytes = GOLDEN.to_vec();
        bytes[8] = 1;
        let sum = XxHash3_64::oneshot(&bytes[..56]);
        bytes[56..64].copy_from_slice(&sum.to_le_bytes());
        assert_ne!(decode(&bytes, "x").ok(), Some(full_state()));
    }

    #[test]
    fn a_buffer_at_any_address_decodes() {
        let mut room = vec![0; GOLDEN.len() + 32];
        for shift in 0..32 {
            room[shift..shift + GOLDEN.len()].copy_from_slice(GOLDEN);
            let bytes = &room[shift..shift + GOLDEN.len()];
            assert_eq!(decode(bytes, "orders.5.state").unwrap(), full_state());
        }
    }

    #[test]
    fn every_truncation_is_refused() {
        assert_eq!(fault(&[]), Fault::Empty);
        for have in 1..GOLDEN.len() {
            let need = GOLDEN.len() as u64;
            assert_eq!(fault(&GOLDEN[..have]), Fault::Cut { have: have as u64, need });
        }
    }

    #[test]
    fn every_flipped_bit_is_refused() {
        let mut bytes = GOLDEN.to_vec();
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            let fault = fault(&bytes);
            let expected = match bit / 8 {
                0..8 => matches!(fault, Fault::BadMagic { .. }),
                8..64 => matches!(fault, Fault::HeaderChecksum { .. }),
                _ => matches!(fault, Fault::BodyChecksum { .. } | Fault::BadPadding { .. }),
            };
            assert!(expected, "bit {bit}: {fault}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_longer_file_is_refused() {
        for more in [1, 512, BLOCK] {
            let mut bytes = GOLDEN.to_vec();
            bytes.resize(bytes.len() + more, 0);
            let have = bytes.len() as u64;
            assert_eq!(fault(&bytes), Fault::Longer { have, need: GOLDEN.len() as u64 });
        }
    }

    #[test]
    fn zeros_of_a_file_that_never_reached_the_disk_are_refused() {
        assert_eq!(fault(&[0; BLOCK]), Fault::BadMagic { seen: [0; 8] });
    }

    #[test]
    fn a_newer_version_is_named() {
        let bytes = sealed(b"another layout", |h| h[8] = 8);
        assert_eq!(fault(&bytes), Fault::NewerVersion { seen: 8, known: 7 });
        let text = decode(&bytes, "a.0.state").unwrap_err().to_string();
        assert_eq!(
            text,
            "state file a.0.state: format version 8, this program reads versions 1 to 7; start the \
             release that wrote it, or put back the file saved before the upgrade"
        );
    }

    #[test]
    fn odd_header_fields_are_named() {
        let cases: [(usize, &str); 3] = [(8, "version"), (12, "header len"), (50, "zero")];
        for (at, name) in cases {
            let bytes = sealed(b"", |h| h[at] = if at == 8 { 0 } else { 9 });
            assert!(matches!(fault(&bytes), Fault::BadHeader { field, .. } if field == name));
        }
    }

    #[test]
    fn an_absurd_body_length_is_a_cut_file() {
        for len in [u64::MAX, u64::MAX - 64, 1 << 40] {
            let bytes = sealed(b"", |h| h[16..24].copy_from_slice(&len.to_le_bytes()));
            assert!(matches!(fault(&bytes), Fault::Cut { have: 4096, .. }), "{len}");
        }
    }

    #[test]
    fn a_body_that_is_no_archive_is_named() {
        assert!(matches!(fault(&sealed(b"", |_| ())), Fault::BadBody(_)));
        assert!(matches!(fault(&sealed(&[0xff; 300], |_| ())), Fault::BadBody(_)));
    }

    #[test]
    fn a_file_under_another_name_is_refused() {
        for name in ["orders.4.state", "audit.5.state", "/var/lib/tidegate/audit.5.state"] {
            let error = decode(GOLDEN, name).unwrap_err();
            assert!(matches!(error.fault, Fault::Inconsistent { .. }), "{error}");
        }
        for name in ["orders.5.state", "d/orders.5.state", "copy", "orders.5.state.bak"] {
            assert!(decode(GOLDEN, name).is_ok(), "{name}");
        }
    }

    #[test]
    fn values_that_contradict_each_other_are_refused() {
        type Change = fn(&mut StateFile);
        let changes: [(&str, Change); 21] = [
            ("no source key", |s| s.source = "".into()),
            ("path as source key", |s| s.source = "../x".into()),
            ("no delta piece", |s| s.feeds[0].deltas.clear()),
            ("pieces descend", |s| s.feeds[0].deltas.reverse()),
            ("pieces repeat", |s| {
                s.feeds[0].deltas[1].from_upstream = s.feeds[0].deltas[0].from_upstream;
            }),
            ("position before the first piece", |s| s.feeds[0].position = 99),
            ("destination offset below zero", |s| {
                s.feeds[0].deltas = vec![DeltaPiece { from_upstream: 0, delta: -1_001 }];
            }),
            ("destination offset too large", |s| {
                s.feeds[0].position = u64::MAX;
                s.feeds[0].deltas = vec![DeltaPiece { from_upstream: 0, delta: 1 }];
            }),
            ("last message at the position", |s| s.feeds[0].position = 999),
            ("gap of no offset", |s| s.feeds[0].gaps[0].last = 549),
            ("gap without end", |s| s.feeds[0].gaps[0].last = u64::MAX),
            ("too many gaps", |s| {
                s.feeds[0].gaps = vec![Gap { first: 0, last: 0, found_at: 0 }; MAX_GAPS + 1];
            }),
            ("repeat of no offset", |s| s.feeds[0].repeats[0].last = 899),
            ("repeat without end", |s| s.feeds[0].repeats[0].last = u64::MAX),
            ("too many repeats", |s| {
                s.feeds[0].repeats = vec![s.feeds[0].repeats[0]; MAX_GAPS + 1];
            }),
            ("NUL in a name", |s| s.feeds[0].upstream.topic = "a\0b".into()),
            ("empty name", |s| s.feeds[0].upstream.stream = "".into()),
            ("long name", |s| s.feeds[0].downstream.topic = "x".repeat(256).into()),
            ("one feed twice", |s| s.feeds[1] = full_feed()),
            ("one slot twice", |s| s.captures.push(full_capture())),
            ("slot without a name", |s| s.captures[0].slot.clear()),
        ];
        for (name, change) in changes {
            let fault = decode(&unchecked(change), "x").expect_err(name).fault;
            assert!(matches!(fault, Fault::Inconsistent { .. }), "{name}: {fault}");
        }
    }

    #[test]
    #[should_panic(expected = "inconsistent state of source \"orders\" is not saved")]
    fn a_state_that_no_start_would_read_is_not_encoded() {
        let mut state = full_state();
        state.feeds[0].deltas.clear();
        state.encode();
    }

    #[test]
    fn every_fault_says_what_was_seen_expected_and_what_to_do() {
        let faults = [fault(&[]), fault(&GOLDEN[..70]), fault(&[7; 64]), fault(&[0; 4096])];
        for fault in faults {
            let error = FormatError { file: "f".into(), fault };
            let text = error.to_string();
            assert!(text.starts_with("state file f: ") && text.contains("expected"), "{text}");
            assert!(text.contains("`tidegate state rebuild` for a mirror"), "{text}");
            assert!(text.contains("`tidegate state reset` for a capture"), "{text}");
        }
    }
}
