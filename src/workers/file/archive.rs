//! Reads the decompressed content of a gzip, zstd, bzip2 or xz file, so that a file source can
//! finish a log that was compressed after rotation. It keeps only a bounded window of the content
//! in memory, so reading an earlier offset decompresses the file again from its start.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use zstd::stream::raw::{DParameter, Decoder, Operation};

/// The largest dictionary or window that an archive may ask for.
const MAX_DECODER_BYTES: u32 = 128 << 20;
/// Always the same, so that a damaged archive gives the same bytes each time.
const STEP_BYTES: usize = 32 << 10;
/// A file with fewer bytes may be an archive that is just begun.
pub(super) const MAGIC_BYTES: usize = 6;

/// A decoder of the archive that begins with `magic`, or `None` if that is no known format.
pub(crate) fn decoder<'a>(magic: &[u8], input: impl Read + 'a) -> Option<Box<dyn Read + 'a>> {
    let input = BufReader::with_capacity(STEP_BYTES, input);
    Some(match magic {
        [0x1f, 0x8b, 8, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut frames = Decoder::new().expect("a decoder without a dictionary");
            let limit = DParameter::WindowLogMax(MAX_DECODER_BYTES.ilog2());
            frames.set_parameter(limit).expect("a window that zstd supports");
            Box::new(Zstd { input, frames, is_in_frame: false })
        }
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', ..]
        | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, b'r', ..] => {
            Box::new(bzip2::bufread::MultiBzDecoder::new(input))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, MAX_DECODER_BYTES >> 10))
        }
        _ => return None,
    })
}

/// A decoder, and the bytes that it gave last. Reading before them needs a new stream.
pub(super) struct DecodedStream {
    decoder: Box<dyn Read>,
    window: Vec<u8>,
    /// The offset of the window's first byte.
    start: u64,
    /// Set at the end: whether the archive was whole.
    pub is_whole: Option<bool>,
}

impl DecodedStream {
    /// `None` if the file is no archive of a known format.
    pub fn open(file: &Arc<File>) -> io::Result<Option<DecodedStream>> {
        let magic = super::read_at(file, 0, MAGIC_BYTES, Vec::new())?;
        let decoder = decoder(&magic, PositionalReader { file: file.clone(), offset: 0 });
        Ok(decoder.map(|decoder| DecodedStream {
            decoder,
            window: Vec::new(),
            start: 0,
            is_whole: None,
        }))
    }

    pub fn end(&self) -> u64 {
        self.start + self.window.len() as u64
    }

    /// Whether these bytes can be had. An archive that was not whole may have grown since.
    pub fn reaches(&self, offset: u64, len: usize) -> bool {
        offset >= self.start && (self.is_whole.is_none() || offset + len as u64 <= self.end())
    }

    /// Up to `len` bytes from an `offset` that it [reaches](Self::reaches). The `history` bytes
    /// before them stay within reach.
    pub fn read(&mut self, offset: u64, len: usize, history: usize) -> &[u8] {
        while self.is_whole.is_none() && self.end() < offset.saturating_add(len as u64) {
            let needed = offset.saturating_sub(history as u64).clamp(self.start, self.end());
            let unneeded = (needed - self.start) as usize;
            if unneeded > self.window.len() / 2 {
                self.window.drain(..unneeded);
                self.start = needed;
            }
            let filled = self.window.len();
            self.window.resize(filled + STEP_BYTES, 0);
            let count = self.decoder.read(&mut self.window[filled..]);
            self.window.truncate(filled + count.as_ref().map_or(0, |count| *count));
            match count {
                Ok(0) => self.is_whole = Some(true),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    self.is_whole = Some(false);
                }
                _ => {}
            }
        }
        let rest = &self.window[(offset.clamp(self.start, self.end()) - self.start) as usize..];
        &rest[..len.min(rest.len())]
    }

    /// Decodes to the end.
    pub fn measure(&mut self) {
        self.read(u64::MAX, 0, 0);
    }
}

/// Reads a file without its descriptor's offset, which others share.
struct PositionalReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for PositionalReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// All frames of a zstd file. The crate's own reader takes input and gives output in one call, and
/// so drops the bytes that it has decoded just before an error. This one does them in turns.
struct Zstd<R> {
    input: BufReader<R>,
    frames: Decoder<'static>,
    is_in_frame: bool,
}

impl<R: Read> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let drained = self.frames.run_on_buffers(&[], buffer)?;
            self.is_in_frame &= drained.remaining > 0;
            if drained.bytes_written > 0 || buffer.is_empty() {
                return Ok(drained.bytes_written);
            }
            let input = self.input.fill_buf()?;
            if input.is_empty() {
                let is_cut = self.is_in_frame;
                return if is_cut { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(0) };
            }
            let fed = self.frames.run_on_buffers(input, &mut [])?;
            self.input.consume(fed.bytes_read);
            self.is_in_frame = fed.remaining > 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn stream(bytes: &[u8]) -> DecodedStream {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        DecodedStream::open(&Arc::new(file)).unwrap().expect("an archive")
    }

    fn archives(text: &[u8]) -> [Vec<u8>; 3] {
        let mut gzip = Vec::new();
        let mut bzip2 = Vec::new();
        let fast = flate2::Compression::fast();
        flate2::read::GzEncoder::new(text, fast).read_to_end(&mut gzip).unwrap();
        let fast = bzip2::Compression::fast();
        bzip2::read::BzEncoder::new(text, fast).read_to_end(&mut bzip2).unwrap();
        [gzip, bzip2, zstd::encode_all(text, 1).unwrap()]
    }

    #[test]
    fn concatenated_archives_are_read_at_any_offset_and_cut_ones_are_not_whole() {
        let mut rng = fastrand::Rng::with_seed(35);
        let text: Vec<u8> = (0..150_000).map(|_| rng.u8(b'a'..b'e')).collect();
        let twice = text.repeat(2);
        for archive in archives(&text) {
            let mut whole = stream(&archive.repeat(2));
            let mut offset = 0;
            while offset < twice.len() {
                let end = twice.len().min(offset + 9_000);
                assert!(whole.read(offset as u64, 9_000, 1_000) == &twice[offset..end]);
                assert!(whole.window.len() < 4 * STEP_BYTES);
                offset += rng.usize(0..40_000);
            }
            whole.measure();
            assert_eq!((whole.end(), whole.is_whole), (300_000, Some(true)));
            for _ in 0..5 {
                let mut cut = stream(&archive[..rng.usize(MAGIC_BYTES..archive.len())]);
                assert!(text.starts_with(cut.read(0, 200_000, 0)));
                assert_eq!(cut.is_whole, Some(false));
            }
        }
    }

    #[test]
    fn zstd_skips_metadata_verifies_its_checksum_and_bounds_its_window() {
        let content = |archive: &[u8]| {
            let mut stream = stream(archive);
            (stream.read(0, 100, 0).to_vec(), stream.is_whole)
        };
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.include_checksum(true).unwrap();
        encoder.write_all(b"line\n").unwrap();
        let mut frame = encoder.finish().unwrap();
        let metadata = b"\x50\x2a\x4d\x18\x02\0\0\0ab";
        let archive = [&metadata[..], &frame, metadata, &frame, metadata].concat();
        assert_eq!(content(&archive), (b"line\nline\n".to_vec(), Some(true)));
        assert_eq!(content(&[&frame[..], b"garbage"].concat()), (b"line\n".to_vec(), Some(false)));
        // Byte 5 is eight times the number of doublings from a window of 1 KiB.
        frame[5] = 17 * 8;
        assert_eq!(content(&frame), (b"line\n".to_vec(), Some(true)), "128 MiB");
        frame[5] += 1;
        assert_eq!(content(&frame), (Vec::new(), Some(false)), "144 MiB");
        frame[5] = 0;
        *frame.last_mut().unwrap() ^= 1;
        assert_eq!(content(&frame), (b"line\n".to_vec(), Some(false)));
    }
}
