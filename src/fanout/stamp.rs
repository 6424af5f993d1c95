//! Defines the *stamp*, a user header by which a source with `exactly_once` recognizes its own
//! messages when it reads the destination back.
//!
//! ```text
//! tidegate_once, raw bytes: | writer tag: 8 | position: 16 |
//! ```
//!
//! Message ids cannot serve this purpose. Two sources may use the same ids, and with `id_column` an
//! id identifies a row, so all changes of that row share it.

/// The kind, length and text of the key, then the kind and length of the value.
const PREFIX: &[u8; 23] = b"\x02\x0d\0\0\0tidegate_once\x01\x18\0\0\0";
const LEN: usize = PREFIX.len() + 8 + 16;

/// Identifies a message among those of its source. The lowest bit says whether it is stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessagePosition(pub u128);

impl MessagePosition {
    /// The message has this hash again in a replay, and no other message has it.
    #[inline]
    pub fn stable(hash: u128) -> MessagePosition {
        MessagePosition(hash | 1)
    }

    /// A replay reads the message anew, under another hash.
    #[inline]
    pub fn unstable(hash: u128) -> MessagePosition {
        MessagePosition(hash & !1)
    }

    /// Another position that is as stable, or the same for 0.
    #[inline]
    pub fn mixed(self, hash: u128) -> MessagePosition {
        MessagePosition(self.0 ^ (hash & !1))
    }

    pub fn is_stable(self) -> bool {
        self.0 & 1 == 1
    }
}

/// The value of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageStamp {
    pub tag: u64,
    pub position: MessagePosition,
}

impl MessageStamp {
    /// Appends the header to the user headers that begin at `start`. It replaces the one that ends
    /// the headers of a message which another source has stamped.
    pub fn write(self, out: &mut Vec<u8>, start: usize) {
        out.truncate(start + without_stamp(&out[start..]).len());
        out.extend_from_slice(PREFIX);
        out.extend_from_slice(&self.tag.to_le_bytes());
        out.extend_from_slice(&self.position.0.to_le_bytes());
    }

    /// The last stamp among user headers, which may be any bytes. Allocates nothing.
    pub fn read(headers: &[u8]) -> Option<MessageStamp> {
        let value = headers.get(find(headers)? + PREFIX.len()..)?;
        let (tag, rest) = value.split_first_chunk()?;
        let position = MessagePosition(u128::from_le_bytes(*rest.first_chunk()?));
        Some(MessageStamp { tag: u64::from_le_bytes(*tag), position })
    }
}

/// User headers without the stamp that ends them, if one does.
#[inline]
pub(crate) fn without_stamp(headers: &[u8]) -> &[u8] {
    match headers.len().checked_sub(LEN) {
        Some(at) if headers[at..].starts_with(PREFIX) && find(headers) == Some(at) => {
            &headers[..at]
        }
        _ => headers,
    }
}

/// Whether these bytes are whole headers. Those that a client has encrypted are not.
pub(crate) fn can_follow(mut headers: &[u8]) -> bool {
    while let Some(rest) = after_field(headers).and_then(after_field) {
        headers = rest;
    }
    headers.is_empty()
}

/// Where the last stamp begins.
fn find(headers: &[u8]) -> Option<usize> {
    let mut rest = headers;
    let mut found = None;
    while let Some(next) = after_field(rest).and_then(after_field) {
        if rest.starts_with(PREFIX) {
            found = Some(headers.len() - rest.len());
        }
        rest = next;
    }
    found
}

/// Skips a key or a value.
fn after_field(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.get(1..)?.split_first_chunk()?;
    rest.get(u32::from_le_bytes(*length) as usize..)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::build::{encode_header, encode_typed};

    const STAMP: MessageStamp = MessageStamp { tag: 7, position: MessagePosition(9) };

    #[test]
    fn a_stamp_is_an_ordinary_header_and_replaces_that_of_another_source() {
        let mut expected = b"payload".to_vec();
        encode_header(&mut expected, "op", "I");
        let mut written = expected.clone();
        let value = [&7u64.to_le_bytes()[..], &9u128.to_le_bytes()].concat();
        encode_typed(&mut expected, "tidegate_once", 1, &value);
        MessageStamp { tag: 1, ..STAMP }.write(&mut written, 7);
        STAMP.write(&mut written, 7);
        assert_eq!(written, expected);
        assert!(can_follow(&written[7..]) && can_follow(b"") && !can_follow(b"ciphertext"));
        encode_header(&mut written, "tidegate_reason", "too_large");
        assert_eq!(MessageStamp::read(&written[7..]), Some(STAMP));
    }

    #[test]
    fn a_value_that_looks_like_a_stamp_is_none() {
        let mut inner = Vec::new();
        let mut headers = Vec::new();
        STAMP.write(&mut inner, 0);
        encode_typed(&mut headers, "other", 1, &inner);
        assert_eq!(MessageStamp::read(&headers), None);
        let before = headers.clone();
        STAMP.write(&mut headers, 0);
        assert_eq!(headers, [before, inner].concat());
    }

    #[test]
    fn damaged_headers_are_read_without_a_panic() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let mut headers = Vec::new();
            encode_header(&mut headers, "op", "I");
            STAMP.write(&mut headers, 0);
            let whole = headers.len();
            let at = rng.usize(..headers.len());
            headers[at] = rng.u8(..);
            headers.truncate(rng.usize(..=whole));
            assert!(MessageStamp::read(&headers).is_none() || headers.len() >= LEN);
        }
    }
}
