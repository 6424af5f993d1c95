//! Reads a text file that a user has saved, such as a configuration, a secret or a certificate.
//!
//! Editors on Windows begin a file with a byte order mark, and some save UTF-16. The mark selects
//! the encoding and is no part of the text. A file without a mark is UTF-8.
#![allow(clippy::disallowed_methods, reason = "no shard reads these files")]

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::UTF_8;
use zeroize::Zeroizing;

use crate::secret::Secret;

/// Why a file has no text. The message follows the file's name, and shows none of its content.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TextFileError {
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error("is larger than {limit} bytes")]
    TooLarge { limit: u64 },
    /// `lossy` is the text with U+FFFD in the place of each malformed byte.
    #[error("is neither UTF-8 nor UTF-16 with a byte order mark")]
    Malformed { lossy: Secret },
}

/// Reads a file of at most `limit` bytes. The text is a `Secret`, because it may hold passwords.
pub(crate) fn read(path: &Path, limit: u64) -> Result<Secret, TextFileError> {
    let file = File::open(path)?;
    // Both buffers get their full size at once, because growing would leave an unwiped copy. A pipe
    // reports no length.
    let length = file.metadata()?.len();
    let expected = if length == 0 { limit } else { length.min(limit) };
    let mut bytes = Zeroizing::new(Vec::with_capacity(2 + expected as usize));
    if file.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(TextFileError::TooLarge { limit });
    }
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length(bytes.len());
    let mut text = String::with_capacity(capacity.ok_or(TextFileError::TooLarge { limit })?);
    let (_, _, is_malformed) = decoder.decode_to_string(&bytes, &mut text, true);
    if is_malformed {
        Err(TextFileError::Malformed { lossy: text.into() })
    } else {
        Ok(text.into())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    /// A file of mode 0600.
    fn file_of(bytes: &[u8]) -> NamedTempFile {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        file
    }

    /// The text in a clean file, and then with a mark and CR LF in UTF-8, UTF-16LE and UTF-16BE.
    pub(crate) fn saved_by_every_editor(text: &str) -> [NamedTempFile; 4] {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [text.as_bytes(), marked.as_bytes(), little.as_slice(), big.as_slice()].map(file_of)
    }

    #[test]
    fn the_mark_selects_the_encoding_and_is_dropped() {
        for text in ["", "a", "pä注文🔑"] {
            for file in saved_by_every_editor(text) {
                assert_eq!(read(file.path(), 64).unwrap().expose(), text);
            }
        }
    }

    #[test]
    fn malformed_bytes_are_an_error_that_shows_no_content() {
        let latin_1 = b"pw\xe4x".as_slice();
        let cut_off = b"\xef\xbb\xbfpw\xc3".as_slice();
        let odd_length = b"\xff\xfep\0w\0x".as_slice();
        let lone_surrogate = b"\xff\xfep\0w\0\0\xd8x\0".as_slice();
        for bytes in [latin_1, cut_off, odd_length, lone_surrogate] {
            let error = read(file_of(bytes).path(), 64).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("pw"), "{error}");
            let TextFileError::Malformed { lossy } = error else { panic!("{bytes:?}") };
            assert!(lossy.expose().starts_with("pw\u{fffd}"));
        }
    }

    #[test]
    fn a_file_may_be_as_large_as_the_limit() {
        let file = file_of(b"1234");
        assert_eq!(read(file.path(), 4).unwrap().expose(), "1234");
        assert!(matches!(read(file.path(), 3), Err(TextFileError::TooLarge { limit: 3 })));
    }
}
