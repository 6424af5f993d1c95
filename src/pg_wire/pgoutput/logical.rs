//! Reads a logical message as far as its prefix. Any database role can choose the prefix, so it
//! need not be valid UTF-8.

use super::{DecodeError, decode_error, read_bool_byte, read_lsn};
use crate::pg_wire::error::PgWireError;
use crate::pg_wire::lsn::Lsn;
use crate::pg_wire::reader::{Reader, wide};

/// The start of a message of `pg_logical_emit_message` outside a streamed block.
#[derive(Clone, Copy)]
pub(crate) struct LogicalMessageHeader<'a> {
    pub is_transactional: bool,
    /// The end of the message's WAL record, which is also what `pg_logical_emit_message` returned.
    pub lsn: Lsn,
    pub prefix: &'a [u8],
    message_bytes: &'a [u8],
    reader_after_prefix: Reader<'a>,
}

impl<'a> LogicalMessageHeader<'a> {
    /// Parses the start of `data`. Returns `None` if it is not a logical message, or ends before
    /// the prefix does.
    pub fn read(data: &'a [u8]) -> Option<LogicalMessageHeader<'a>> {
        let mut rest = Reader::new(data);
        rest.u8("tag").ok().filter(|tag| *tag == b'M')?;
        Some(LogicalMessageHeader {
            is_transactional: read_bool_byte(&mut rest, "message flags").ok()?,
            lsn: read_lsn(&mut rest, "message's LSN").ok()?,
            prefix: rest.cstr("message's prefix").ok()?,
            message_bytes: data,
            reader_after_prefix: rest,
        })
    }

    /// The message's content. It fails if `data` did not hold the whole message.
    pub fn content(&self) -> Result<&'a [u8], DecodeError> {
        let mut reader = self.reader_after_prefix;
        let mut read = || -> Result<&'a [u8], PgWireError> {
            let length = reader.u32("message's length")?;
            let content = reader.take(wide(length), "message's content")?;
            reader.end("message").map(|()| content)
        };
        read().map_err(|problem| decode_error(self.message_bytes, reader, problem))
    }
}

#[cfg(any(test, feature = "fuzz"))]
impl<'a> super::Message<'a> {
    /// For the fuzzer: the prefix and content of a logical message, as a capture reads them.
    pub(crate) fn logical_parts(data: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let head = LogicalMessageHeader::read(data)?;
        Some((head.prefix, head.content().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg_wire::pgoutput::{Message, decode};

    fn message(prefix: &[u8], content: &[u8]) -> Vec<u8> {
        let length = (content.len() as u32).to_be_bytes();
        [&b"M\x01"[..], &7_u64.to_be_bytes(), prefix, b"\0", &length, content].concat()
    }

    #[test]
    fn a_prefix_is_bytes_and_a_head_needs_no_content() {
        let whole = message(b"\xff", b"\0hi");
        let head = LogicalMessageHeader::read(&whole).unwrap();
        assert_eq!((head.is_transactional, head.lsn, head.prefix), (true, Lsn(7), &b"\xff"[..]));
        assert_eq!(head.content(), Ok(&b"\0hi"[..]));
        assert!(LogicalMessageHeader::read(&whole[..12]).unwrap().content().is_err());
        assert!(LogicalMessageHeader::read(&whole[..11]).is_none());
    }

    #[test]
    fn damaged_messages_read_as_the_whole_decoder_reads_them() {
        let mut rng = fastrand::Rng::with_seed(22);
        for _ in 0..20_000 {
            let mut data = message(&b"outbox"[..rng.usize(..7)], &b"content"[..rng.usize(..8)]);
            let at = rng.usize(..data.len());
            match rng.u8(..4) {
                0 => data.truncate(at),
                1 => data[at] = rng.u8(..128),
                2 => data.insert(at, rng.u8(..128)),
                _ => {}
            }
            let read = LogicalMessageHeader::read(&data).and_then(|head| {
                Some((head.is_transactional, head.lsn, head.prefix, head.content().ok()?))
            });
            let decoded = match decode(&data, false) {
                Ok(Message::Logical { transactional, lsn, prefix, content, .. }) => {
                    Some((transactional, lsn, prefix.as_bytes(), content))
                }
                _ => None,
            };
            assert_eq!(read, decoded, "{data:?}");
        }
    }
}
