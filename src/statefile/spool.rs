//! The format of the spool, in which an MQTT source keeps messages while Iggy does not take them.
//! `docs/internals/state-format.md` has the layout.
//!
//! A file is a header and then one entry for each message. An entry's length has a checksum of its
//! own, so that an entry that a crash has cut short can be told from a damaged one.

use bytes::{Buf, BufMut};
use twox_hash::XxHash3_64;

const MAGIC: &[u8; 7] = b"TGSPOOL";
const VERSION: u8 = 1;
pub(crate) const FILE_HEADER_BYTES: usize = 24;
/// The length of the body, the checksum of that length, and the checksum of the body.
const ENTRY_HEADER_BYTES: usize = 16;
/// The most bytes of an entry apart from its topic, its headers and its payload or text.
pub(crate) const ENTRY_OVERHEAD: usize = 60;

const DUPLICATE: u8 = 1;
const RETAINED: u8 = 2;
const MQTT_5: u8 = 4;

/// A message with all that is needed to route and deliver it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub id: u128,
    /// In microseconds since the Unix epoch.
    pub arrived_at: u64,
    pub qos: u8,
    pub is_duplicate: bool,
    pub is_retained: bool,
    pub is_mqtt_5: bool,
    pub topic: &'a [u8],
    /// The properties of MQTT 5, encoded as user headers.
    pub property_headers: &'a [u8],
    pub content: Content<'a>,
}

/// The payload of a message, or why it was not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content<'a> {
    Payload(&'a [u8]),
    /// The packet had this many bytes.
    TooLarge(u64),
    Malformed(&'a str),
}

impl<'a> Entry<'a> {
    /// Appends the entry without its checksums, which only a file needs. [`seal`] adds them.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let size;
        let (kind, content) = match self.content {
            Content::Payload(payload) => (0, payload),
            Content::TooLarge(bytes) => {
                size = bytes.to_le_bytes();
                (1, &size[..])
            }
            Content::Malformed(text) => (2, text.as_bytes()),
        };
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let flags = flag(self.is_duplicate, DUPLICATE)
            | flag(self.is_retained, RETAINED)
            | flag(self.is_mqtt_5, MQTT_5);
        let start = out.len();
        out.put_bytes(0, ENTRY_HEADER_BYTES);
        out.put_u128_le(self.id);
        out.put_u64_le(self.arrived_at);
        out.extend_from_slice(&[self.qos, flags, kind]);
        for field in [self.topic, self.property_headers] {
            out.put_u32_le(field.len() as u32);
            out.extend_from_slice(field);
        }
        out.extend_from_slice(content);
        let length = (out.len() - start - ENTRY_HEADER_BYTES) as u32;
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }

    /// The entry at the start of `bytes`, and its size. The checksums are not compared.
    pub fn decode(bytes: &'a [u8]) -> Option<(Entry<'a>, usize)> {
        let size = entry_size(bytes)?;
        let mut body = bytes.get(ENTRY_HEADER_BYTES..size)?;
        let id = body.try_get_u128_le().ok()?;
        let arrived_at = body.try_get_u64_le().ok()?;
        let qos = body.try_get_u8().ok()?;
        let flags = body.try_get_u8().ok()?;
        let kind = body.try_get_u8().ok()?;
        let topic = take_field(&mut body)?;
        let property_headers = take_field(&mut body)?;
        let content = match kind {
            0 => Content::Payload(body),
            1 => Content::TooLarge(u64::from_le_bytes(body.try_into().ok()?)),
            2 => Content::Malformed(str::from_utf8(body).ok()?),
            _ => return None,
        };
        let entry = Entry {
            id,
            arrived_at,
            qos,
            is_duplicate: flags & DUPLICATE != 0,
            is_retained: flags & RETAINED != 0,
            is_mqtt_5: flags & MQTT_5 != 0,
            topic,
            property_headers,
            content,
        };
        Some((entry, size))
    }
}

fn take_field<'a>(body: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = body.try_get_u32_le().ok()? as usize;
    body.split_off(..length)
}

fn entry_size(bytes: &[u8]) -> Option<usize> {
    Some(ENTRY_HEADER_BYTES + u32::from_le_bytes(*bytes.first_chunk::<4>()?) as usize)
}

/// The checksum of the length with which `entry` begins.
fn length_checksum(entry: &[u8]) -> [u8; 4] {
    (XxHash3_64::oneshot(&entry[..4]) as u32).to_le_bytes()
}

fn body_checksum(entry: &[u8]) -> [u8; 8] {
    XxHash3_64::oneshot(&entry[ENTRY_HEADER_BYTES..]).to_le_bytes()
}

/// Adds the checksums to entries that [`Entry::encode`] has written.
pub(crate) fn seal(mut entries: &mut [u8]) {
    while let Some(size) = entry_size(entries) {
        let (entry, rest) = entries.split_at_mut(size);
        let (of_length, of_body) = (length_checksum(entry), body_checksum(entry));
        entry[4..8].copy_from_slice(&of_length);
        entry[8..ENTRY_HEADER_BYTES].copy_from_slice(&of_body);
        entries = rest;
    }
}

/// What some bytes of a file begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// This many bytes of intact entries.
    Intact(usize),
    /// This many bytes without an intact entry.
    Damaged(usize),
    /// A part of an entry that has at least this size.
    Cut(usize),
}

/// The longest span of one kind at the start of `bytes`.
pub(crate) fn first_span(bytes: &[u8]) -> Span {
    let mut span = check_entry(bytes);
    while let Span::Intact(end) | Span::Damaged(end) = span {
        span = match (span, check_entry(&bytes[end..])) {
            (Span::Intact(_), Span::Intact(more)) => Span::Intact(end + more),
            (Span::Damaged(_), Span::Damaged(more)) => Span::Damaged(end + more),
            _ => break,
        };
    }
    span
}

/// After a damaged length, the next entry may begin at any byte.
fn check_entry(bytes: &[u8]) -> Span {
    let Some(size) = entry_size(bytes).filter(|_| bytes.len() >= ENTRY_HEADER_BYTES) else {
        return Span::Cut(ENTRY_HEADER_BYTES);
    };
    if bytes[4..8] != length_checksum(bytes) {
        return Span::Damaged(1);
    }
    let Some(entry) = bytes.get(..size) else { return Span::Cut(size) };
    let is_intact =
        entry[8..ENTRY_HEADER_BYTES] == body_checksum(entry) && Entry::decode(entry).is_some();
    if is_intact { Span::Intact(size) } else { Span::Damaged(size) }
}

/// A file that a later release has written.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has version {0}, expected {VERSION}; run the release of tidegate that wrote it")]
pub(crate) struct UnknownVersion(u8);

/// The header of a file whose first `delivered` bytes of entries are in Iggy.
pub(crate) fn file_header(delivered: u64) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.push(VERSION);
    header.put_u64_le(delivered);
    let checksum = XxHash3_64::oneshot(&header);
    header.put_u64_le(checksum);
    header
}

/// The argument of [`file_header`]. A damaged header counts as 0, which repeats messages and loses
/// none.
pub(crate) fn delivered_bytes(header: &[u8; FILE_HEADER_BYTES]) -> Result<u64, UnknownVersion> {
    let (checked, checksum) = header.split_at(16);
    if checksum != XxHash3_64::oneshot(checked).to_le_bytes() {
        return Ok(0);
    }
    match checked[MAGIC.len()] {
        VERSION => Ok((&checked[8..]).get_u64_le()),
        other => Err(UnknownVersion(other)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/state/v1.spool");

    fn entry(content: Content<'_>) -> Entry<'_> {
        Entry {
            id: 7,
            arrived_at: 9,
            qos: 1,
            is_duplicate: false,
            is_retained: true,
            is_mqtt_5: true,
            topic: b"a/b",
            property_headers: b"h",
            content,
        }
    }

    fn sealed(entries: &[Entry<'_>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        entries.iter().for_each(|entry| entry.encode(&mut bytes));
        seal(&mut bytes);
        bytes
    }

    /// The intact entries, and whether there is any damage.
    fn read(mut bytes: &[u8]) -> (Vec<Entry<'_>>, bool) {
        let (mut entries, mut is_damaged) = (Vec::new(), false);
        loop {
            let size = match first_span(bytes) {
                Span::Cut(_) => return (entries, is_damaged),
                Span::Damaged(size) => {
                    is_damaged = true;
                    size
                }
                Span::Intact(_) => {
                    let (entry, size) = Entry::decode(bytes).unwrap();
                    entries.push(entry);
                    size
                }
            };
            bytes = &bytes[size..];
        }
    }

    #[test]
    fn the_format_is_frozen() {
        let entries =
            [Content::Payload(b"21.5"), Content::TooLarge(2 << 20), Content::Malformed("bad")];
        let entries = entries.map(entry);
        assert_eq!([file_header(59), sealed(&entries)].concat(), GOLDEN);
        let (header, rest) = GOLDEN.split_first_chunk().unwrap();
        assert_eq!(delivered_bytes(header), Ok(59));
        assert_eq!(read(rest), (entries.to_vec(), false));
    }

    #[test]
    fn a_damaged_header_repeats_the_file_and_a_later_version_is_refused() {
        let mut header: [u8; FILE_HEADER_BYTES] = file_header(59).try_into().unwrap();
        header[MAGIC.len()] = 2;
        assert_eq!(delivered_bytes(&header), Ok(0));
        let checksum = XxHash3_64::oneshot(&header[..16]);
        header[16..].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(delivered_bytes(&header), Err(UnknownVersion(2)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(9), ..Default::default() })]

        #[test]
        fn a_cut_is_no_damage_and_a_flipped_bit_costs_one_entry(
            payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6),
            place in any::<prop::sample::Index>(),
            bit in 0..8_u8,
        ) {
            let mut entries: Vec<_> =
                payloads.iter().map(|payload| entry(Content::Payload(payload))).collect();
            let mut bytes = sealed(&entries);
            let at = place.index(bytes.len());
            let ends = (1..=entries.len()).map(|count| sealed(&entries[..count]).len());
            let before = ends.filter(|end| *end <= at).count();
            prop_assert_eq!(read(&bytes[..at]), (entries[..before].to_vec(), false));
            bytes[at] ^= 1 << bit;
            entries.remove(before);
            prop_assert_eq!(read(&bytes), (entries, true));
        }
    }
}
