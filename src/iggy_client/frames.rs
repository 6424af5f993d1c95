//! Gathers the requests that wait for a socket into one vectored write.
//!
//! The batch owns every byte that the kernel refers to and moves into the write by value. So
//! nothing is reused or freed during the write (I3), even if the waiting task is dropped.

use std::collections::VecDeque;

use libc::iovec;
use monoio::buf::IoVecBuf;

use crate::iggy_wire::session::Outgoing;

/// The most frames in one write.
const MAX_FRAMES: usize = 32;
/// A batch that holds this many bytes takes no further frame.
const BATCH_TARGET_BYTES: usize = 256 * 1024;

/// The kernel refuses a write with more parts (`IOV_MAX`).
const MAX_PARTS: usize = 1024;

/// One encoded request.
pub struct Frame {
    /// The request's number, by which the client recognizes it.
    pub number: u64,
    /// The header and the body.
    pub bytes: Outgoing,
}

/// The frames of the current write, and how much of them the socket has taken.
#[derive(Default)]
pub struct WriteBatch {
    frames: VecDeque<Frame>,
    /// The bytes of the first frame that are already written.
    written_of_first: usize,
    /// The bytes left to write.
    unwritten_bytes: usize,
    iov: Vec<iovec>,
}

impl WriteBatch {
    /// True when everything is written.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }

    /// Moves frames from the front of `queue` into the batch until the batch is full.
    pub fn fill_from(&mut self, queue: &mut VecDeque<Frame>) {
        while self.frames.len() < MAX_FRAMES && self.unwritten_bytes < BATCH_TARGET_BYTES {
            let Some(frame) = queue.pop_front() else { return };
            self.unwritten_bytes += frame.bytes.len();
            self.frames.push_back(frame);
        }
    }

    /// The request numbers of the frames in the batch.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.frames.iter().map(|frame| frame.number)
    }

    /// Points the iovecs at the unwritten bytes. Call it before each write.
    pub fn point(&mut self) {
        self.iov.clear();
        let mut written_of_first = self.written_of_first;
        for frame in &self.frames {
            for part in frame.bytes.parts() {
                let skipped = written_of_first.min(part.len());
                written_of_first -= skipped;
                let rest = &part[skipped..];
                if !rest.is_empty() {
                    let base = rest.as_ptr().cast_mut().cast();
                    self.iov.push(iovec { iov_base: base, iov_len: rest.len() });
                }
            }
        }
        self.iov.truncate(MAX_PARTS);
    }

    /// Consumes `written` bytes, drops the completed frames and passes their numbers to `done`.
    pub fn advance(&mut self, written: usize, mut done: impl FnMut(u64)) {
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(written);
        self.written_of_first += written;
        while let Some(frame) = self.frames.front() {
            let len = frame.bytes.len();
            if self.written_of_first < len {
                return;
            }
            self.written_of_first -= len;
            done(frame.number);
            self.frames.pop_front();
        }
    }
}

// SAFETY: the list of iovecs is on the heap and does not move with the batch; each entry points
// into a `Bytes` that the batch owns and nobody changes. `point` is the only writer of the list,
// and the runtime holds the batch by value while a write is in progress.
unsafe impl IoVecBuf for WriteBatch {
    fn read_iovec_ptr(&self) -> *const iovec {
        self.iov.as_ptr()
    }

    fn read_iovec_len(&self) -> usize {
        self.iov.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn frame(number: u64, head: &'static [u8], tail: Option<&'static [u8]>) -> Frame {
        let head = Bytes::from_static(head);
        let tail = tail.map(Bytes::from_static);
        Frame { number, bytes: Outgoing { head, tail, more: Vec::new() } }
    }

    fn pointed(batch: &mut WriteBatch) -> Vec<u8> {
        batch.point();
        let slices = batch.iov.iter().map(|iov| {
            // SAFETY: `point` made the entry from a live slice of the batch.
            unsafe { std::slice::from_raw_parts(iov.iov_base.cast::<u8>(), iov.iov_len) }
        });
        slices.flatten().copied().collect()
    }

    #[test]
    fn any_split_into_partial_writes_gives_the_same_bytes() {
        for step in 1..=12 {
            let mut queue = VecDeque::from([frame(1, b"abc", Some(b"de")), frame(2, b"fg", None)]);
            let mut merged = frame(3, b"hi", Some(b"j"));
            merged.bytes.more = vec![Bytes::from_static(b"k"), Bytes::from_static(b"lm")];
            queue.push_back(merged);
            let mut batch = WriteBatch::default();
            batch.fill_from(&mut queue);
            let mut out = Vec::new();
            let mut done = Vec::new();
            while !batch.is_empty() {
                let bytes = pointed(&mut batch);
                let written = step.min(bytes.len());
                out.extend_from_slice(&bytes[..written]);
                batch.advance(written, |number| done.push(number));
            }
            assert_eq!(out, b"abcdefghijklm", "step {step}");
            assert_eq!(done, [1, 2, 3], "step {step}");
        }
    }

    #[test]
    fn a_frame_of_very_many_parts_takes_several_writes() {
        let mut long = frame(1, b"h", Some(b"t"));
        long.bytes.more = vec![Bytes::from_static(b"m"); MAX_PARTS];
        let mut batch = WriteBatch::default();
        batch.fill_from(&mut [long].into());
        assert_eq!(pointed(&mut batch).len(), MAX_PARTS);
        batch.advance(MAX_PARTS, |_| panic!("two parts are left"));
        assert_eq!(pointed(&mut batch), b"mm");
    }

    #[test]
    fn a_batch_takes_no_more_frames_than_its_bound() {
        let mut queue: VecDeque<Frame> = (0..100).map(|n| frame(n, b"x", None)).collect();
        let mut batch = WriteBatch::default();
        batch.fill_from(&mut queue);
        assert_eq!((batch.numbers().count(), queue.len()), (MAX_FRAMES, 100 - MAX_FRAMES));
    }
}
