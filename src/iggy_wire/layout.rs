//! Reads and writes little-endian fields without panicking.
//!
//! Fixed headers are arrays and their field positions are constants, so a field outside its header
//! does not compile. Bodies of varying length go through [`Reader`], whose errors name the field
//! and the number of missing bytes.

use bytes::{BufMut, BytesMut};

use super::error::WireError;

/// Bytes `AT..AT + N` of a fixed header.
#[inline(always)] // one load
pub(super) fn get<const AT: usize, const N: usize, const LEN: usize>(h: &[u8; LEN]) -> [u8; N] {
    const { assert!(AT + N <= LEN, "field outside its header") };
    h.get(AT..).and_then(|rest| rest.first_chunk::<N>()).copied().unwrap_or([0; N])
}

/// Overwrites bytes `AT..AT + N` of a fixed header.
#[inline(always)] // one store
pub(super) fn put<const AT: usize, const N: usize, const LEN: usize>(
    h: &mut [u8; LEN],
    value: [u8; N],
) {
    const { assert!(AT + N <= LEN, "field outside its header") };
    if let Some(place) = h.get_mut(AT..).and_then(|rest| rest.first_chunk_mut::<N>()) {
        *place = value;
    }
}

/// A cursor over a body; each read names the field for the error.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Starts at the beginning of `body`.
    pub(super) fn new(body: &'a [u8]) -> Reader<'a> {
        Reader { rest: body }
    }

    /// The unread bytes.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// The next `N` bytes.
    pub(super) fn array<const N: usize>(
        &mut self,
        what: &'static str,
    ) -> Result<[u8; N], WireError> {
        let cut = WireError::Truncated { what, need: N, have: self.rest.len() };
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or(cut)?;
        self.rest = rest;
        Ok(*head)
    }

    /// The next `need` bytes.
    pub(super) fn bytes(&mut self, need: usize, what: &'static str) -> Result<&'a [u8], WireError> {
        let cut = WireError::Truncated { what, need, have: self.rest.len() };
        let (head, rest) = self.rest.split_at_checked(need).ok_or(cut)?;
        self.rest = rest;
        Ok(head)
    }

    /// Reads a one-byte length, and then that many bytes.
    pub(super) fn short(&mut self, what: &'static str) -> Result<&'a [u8], WireError> {
        let length = self.u8(what)?;
        self.bytes(length.into(), what)
    }

    /// Reads a four-byte length, and then that many bytes.
    pub(super) fn long(&mut self, what: &'static str) -> Result<&'a [u8], WireError> {
        let length = self.u32(what)?;
        self.bytes(wide(length), what)
    }

    /// The next byte.
    pub(super) fn u8(&mut self, what: &'static str) -> Result<u8, WireError> {
        Ok(u8::from_le_bytes(self.array(what)?))
    }

    /// The next four bytes as a number.
    pub(super) fn u32(&mut self, what: &'static str) -> Result<u32, WireError> {
        Ok(u32::from_le_bytes(self.array(what)?))
    }

    /// The next eight bytes as a number.
    pub(super) fn u64(&mut self, what: &'static str) -> Result<u64, WireError> {
        Ok(u64::from_le_bytes(self.array(what)?))
    }
}

/// Writes a one-byte length and the text. `least` is the shortest length that is allowed, 0 or 1.
pub(super) fn put_short(
    buf: &mut BytesMut,
    what: &'static str,
    text: &str,
    least: u8,
) -> Result<(), WireError> {
    let expected = if least == 0 { "at most 255 bytes" } else { "1 to 255 bytes" };
    let length = u8::try_from(text.len()).ok().filter(|length| *length >= least);
    buf.put_u8(length.ok_or_else(|| bad_length(what, text.len(), expected))?);
    buf.put_slice(text.as_bytes());
    Ok(())
}

/// Writes the identifier of a stream or a topic, as a name.
pub(super) fn put_name(
    buf: &mut BytesMut,
    what: &'static str,
    name: &str,
) -> Result<(), WireError> {
    buf.put_u8(2);
    put_short(buf, what, name, 1)
}

/// Writes the identifier of a single consumer, as a number.
pub(super) fn put_consumer(buf: &mut BytesMut, id: u32) {
    buf.put_slice(&[1, 1, 4]);
    buf.put_u32_le(id);
}

pub(super) fn bad_length(what: &'static str, seen: usize, expected: &'static str) -> WireError {
    WireError::Invalid { what, seen: format!("{seen} bytes"), expected }
}

/// Converts a 32-bit wire length to `usize`, which has at least 32 bits on every target.
#[inline]
pub(super) fn wide(length: u32) -> usize {
    usize::try_from(length).unwrap_or(usize::MAX)
}
