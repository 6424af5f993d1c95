//! Splits the bytes from a socket into headers and bodies.
//!
//! Headers are read through one small buffer per connection, so a short reply costs one read. The
//! rest of a long body is read directly into an uninitialized buffer of exactly the body's size,
//! which is handed on and never reused (I3).

use std::io;

use monoio::buf::SliceMut;
use monoio::io::AsyncReadRent;

use crate::iggy_wire::frame::{HEADER_LEN, HeaderBytes};
use crate::iggy_wire::v08::ReplyHead;

/// The size of the buffer through which headers and short bodies are read.
const HEADER_BUFFER_LEN: usize = 4096;
/// The read size for discarding an unwanted body.
const DISCARD_READ_LEN: usize = 64 * 1024;

/// The received bytes that are not consumed yet.
#[derive(Default)]
pub struct Intake {
    buffer: Vec<u8>,
    consumed: usize,
}

impl Intake {
    /// Reads the next header.
    pub async fn header(&mut self, stream: &mut impl AsyncReadRent) -> io::Result<HeaderBytes> {
        loop {
            if let Some(header) = self.unconsumed().first_chunk::<HEADER_LEN>() {
                let header = *header;
                self.consumed += HEADER_LEN;
                return Ok(header);
            }
            self.read_more(stream).await?;
        }
    }

    /// Waits for the next `N` bytes, which must be fewer than a header, without consuming them.
    pub(crate) async fn peek<const N: usize>(
        &mut self,
        stream: &mut impl AsyncReadRent,
    ) -> io::Result<[u8; N]> {
        loop {
            if let Some(bytes) = self.unconsumed().first_chunk::<N>() {
                return Ok(*bytes);
            }
            self.read_more(stream).await?;
        }
    }

    /// Reads the head of a reply of Iggy 0.8.
    pub(crate) async fn old_head(
        &mut self,
        stream: &mut impl AsyncReadRent,
    ) -> io::Result<ReplyHead> {
        let head = self.peek(stream).await?;
        self.consumed += head.len();
        Ok(ReplyHead::read(&head))
    }

    /// The bytes that have arrived and are not consumed, such as the start of a header.
    pub(crate) fn unconsumed(&self) -> &[u8] {
        self.buffer.get(self.consumed..).unwrap_or_default()
    }

    /// Reads a body of `len` bytes. `progress` is called with the size of each read.
    pub async fn body(
        &mut self,
        stream: &mut impl AsyncReadRent,
        len: usize,
        progress: impl FnMut(usize),
    ) -> io::Result<Vec<u8>> {
        self.body_in(stream, Vec::with_capacity(len), len, progress).await
    }

    /// Like `body`, but overwrites a reused buffer.
    pub async fn body_in(
        &mut self,
        stream: &mut impl AsyncReadRent,
        body: Vec<u8>,
        len: usize,
        mut progress: impl FnMut(usize),
    ) -> io::Result<Vec<u8>> {
        self.body_in_pieces(stream, body, len, len, |read, _| progress(read)).await
    }

    /// Like `body_in`, but reads at most `piece` bytes at a time. `progress` also gets the part of
    /// the body that has arrived.
    pub(crate) async fn body_in_pieces(
        &mut self,
        stream: &mut impl AsyncReadRent,
        mut body: Vec<u8>,
        len: usize,
        piece: usize,
        mut progress: impl FnMut(usize, &[u8]),
    ) -> io::Result<Vec<u8>> {
        body.clear();
        body.reserve(len);
        body.extend_from_slice(self.take(len));
        while body.len() < len {
            let start = body.len();
            let end = len.min(body.len().saturating_add(piece));
            let (read, slice) = stream.read(SliceMut::new(body, start, end)).await;
            body = slice.into_inner();
            progress(fail_on_eof(read?)?, &body);
        }
        Ok(body)
    }

    /// Discards the next `len` bytes, however many they are.
    pub async fn discard(
        &mut self,
        stream: &mut impl AsyncReadRent,
        len: usize,
        progress: impl Fn(usize),
    ) -> io::Result<()> {
        let mut left = len;
        while left > 0 {
            left -= self.body(stream, left.min(DISCARD_READ_LEN), &progress).await?.len();
        }
        Ok(())
    }

    /// Consumes up to `len` buffered bytes.
    fn take(&mut self, len: usize) -> &[u8] {
        let start = self.consumed.min(self.buffer.len());
        let end = self.buffer.len().min(start.saturating_add(len));
        self.consumed = end;
        &self.buffer[start..end]
    }

    async fn read_more(&mut self, stream: &mut impl AsyncReadRent) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        // This moves few bytes, because less than a header is unconsumed.
        buffer.drain(..self.consumed.min(buffer.len()));
        self.consumed = 0;
        buffer.reserve_exact(HEADER_BUFFER_LEN - buffer.len());
        let filled = buffer.len();
        let (read, slice) = stream.read(SliceMut::new(buffer, filled, HEADER_BUFFER_LEN)).await;
        self.buffer = slice.into_inner();
        fail_on_eof(read?).map(drop)
    }
}

fn fail_on_eof(read: usize) -> io::Result<usize> {
    if read == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(read) }
}
