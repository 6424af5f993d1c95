//! Maps a row's key to a partition as the server would: XXH32 with seed 0 of the key's bytes,
//! modulo the topic's number of partitions. Partitioning in the client lets rows with different
//! keys share a request, and lets it control the order within a partition. The key's encoding
//! (`KeyEncoding`) says how the text of a key column is used:
//!
//! ```text
//! bytes         the text itself is hashed
//! key_u32       the text is a decimal number, whose 4 little-endian bytes are hashed
//! partition_id  the text is the partition's number, and nothing is hashed
//! ```
//!
//! A row may have no key, because the value is NULL or missing or no key column is configured. That
//! is not an error: such rows are balanced over the partitions.

use std::hash::Hasher;

use twox_hash::XxHash32;

use crate::config::KeyEncoding;

/// A partition id that no topic has. Messages that are queued for it are never sent.
pub const NOWHERE: u32 = u32::MAX;
/// The bound on partition ids. Iggy allows larger topics, but the reply to their lookup would
/// exceed what a feed reads. Each lower id can get a queue, even if its partition is missing.
pub const MOST_PARTITIONS: u32 = 10_000;

/// The partition that a row requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionRequest {
    /// The row has no key, so any partition will do.
    Balanced,
    /// The partition that this hash maps to.
    Hash(u32),
    /// The partition with this number. It is [`NOWHERE`], which no topic has, if the key column's
    /// value is not a valid partition number.
    Id(u32),
}

impl PartitionRequest {
    /// The requested partition in a topic of `count` partitions. `turn` is the destination's
    /// round-robin counter, for rows without a key. An id is returned as it is, even if it is out
    /// of range.
    pub(crate) fn resolve_partition(self, count: u32, turn: u32) -> u32 {
        match self {
            PartitionRequest::Balanced => among(turn, count),
            PartitionRequest::Hash(hash) => among(hash, count),
            PartitionRequest::Id(id) => id,
        }
    }
}

/// Hashes a partition key as the Iggy server does.
pub fn hash(key: &[u8]) -> u32 {
    XxHash32::oneshot(0, key)
}

/// Converts the text of a key column into a partition request.
pub fn wish(encoding: KeyEncoding, text: &[u8]) -> PartitionRequest {
    match encoding {
        KeyEncoding::Bytes => PartitionRequest::Hash(hash(text)),
        KeyEncoding::KeyU32 => match parse_decimal(text) {
            Some(number) => PartitionRequest::Hash(hash(&number.to_le_bytes())),
            None => PartitionRequest::Id(NOWHERE),
        },
        KeyEncoding::PartitionId => {
            let id = parse_decimal(text).filter(|id| *id < MOST_PARTITIONS);
            PartitionRequest::Id(id.unwrap_or(NOWHERE))
        }
    }
}

/// Converts the texts of a row's key columns into a partition request. `None` stands for NULL.
///
/// A single column is hashed as its text. Of several columns, each contributes its length in 4
/// little-endian bytes and then its text, and a NULL contributes the bytes `ff ff ff ff`.
pub fn identity<'a>(
    columns: usize,
    mut texts: impl Iterator<Item = Option<&'a [u8]>>,
) -> PartitionRequest {
    if columns <= 1 {
        return match texts.next().flatten() {
            Some(text) => PartitionRequest::Hash(hash(text)),
            None => PartitionRequest::Balanced,
        };
    }
    let mut hasher = XxHash32::with_seed(0);
    for text in texts {
        let length = text.and_then(|text| u32::try_from(text.len()).ok()).unwrap_or(u32::MAX);
        hasher.write(&length.to_le_bytes());
        hasher.write(text.unwrap_or_default());
    }
    PartitionRequest::Hash(hasher.finish_32())
}

/// Maps a hash to one of `count` partitions. It returns 0 if `count` is 0.
pub fn among(hash: u32, count: u32) -> u32 {
    if count > 1 { hash % count } else { 0 }
}

/// Parses decimal digits, without a sign. Returns `None` for other text and on overflow.
fn parse_decimal(text: &[u8]) -> Option<u32> {
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    text.iter().try_fold(0u32, |sum, digit| {
        sum.checked_mul(10)?.checked_add(u32::from(digit.wrapping_sub(b'0')))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes computed by an independent implementation of the published algorithm.
    const VECTORS: [(&[u8], u32); 8] = [
        (b"abc", 0x32d1_53ff),
        (b"", 0x02cc_5d05),
        (b"a", 0x550d_7456),
        (b"user-1", 0xa43f_b6ad),
        (b"user-42", 0x6181_9a7e),
        (b"\x07\x00\x00\x00", 0xe68b_c8f8),
        (b"\xff\xff\xff\xff", 0x0407_9e5f),
        (b"a rather long key, 40 bytes and more than that", 0xa39f_773d),
    ];

    #[test]
    fn the_hash_is_the_published_one() {
        for (key, expected) in VECTORS {
            assert_eq!(hash(key), expected, "{key:?}");
        }
    }

    /// A recorded send with key "abc" to a topic of two partitions was confirmed for partition 1.
    #[test]
    fn the_partition_is_the_one_a_server_chose() {
        assert_eq!(among(hash(b"abc"), 2), 1);
        assert_eq!(among(hash(b"abc"), 1), 0);
        assert_eq!(among(hash(b"user-42"), 1000), 646);
        assert_eq!(among(5, 0), 0);
    }

    #[test]
    fn encodings_turn_text_into_keys() {
        let wish_of = |encoding, text: &str| wish(encoding, text.as_bytes());
        assert_eq!(wish_of(KeyEncoding::Bytes, "7"), PartitionRequest::Hash(hash(b"7")));
        assert_eq!(wish_of(KeyEncoding::KeyU32, "7"), PartitionRequest::Hash(0xe68b_c8f8));
        assert_eq!(wish_of(KeyEncoding::KeyU32, "4294967295"), PartitionRequest::Hash(0x0407_9e5f));
        assert_eq!(wish_of(KeyEncoding::PartitionId, "7"), PartitionRequest::Id(7));
        assert_eq!(wish_of(KeyEncoding::PartitionId, "999"), PartitionRequest::Id(999));
        for text in ["", "-1", "+1", "1.0", "4294967296", "99999999999999999999", "x", " 1"] {
            assert_eq!(wish_of(KeyEncoding::KeyU32, text), PartitionRequest::Id(NOWHERE), "{text}");
            assert_eq!(
                wish_of(KeyEncoding::PartitionId, text),
                PartitionRequest::Id(NOWHERE),
                "{text}"
            );
        }
        assert_eq!(wish_of(KeyEncoding::PartitionId, "1000"), PartitionRequest::Id(1000));
        assert_eq!(wish_of(KeyEncoding::PartitionId, "10000"), PartitionRequest::Id(NOWHERE));
    }

    #[test]
    fn key_columns_never_run_into_each_other() {
        let of = |texts: &[Option<&str>]| {
            identity(texts.len(), texts.iter().map(|text| text.map(str::as_bytes)))
        };
        assert_eq!(
            of(&[Some("abc")]),
            PartitionRequest::Hash(hash(b"abc")),
            "as a column of that text"
        );
        assert_eq!(
            (of(&[]), of(&[None])),
            (PartitionRequest::Balanced, PartitionRequest::Balanced)
        );
        let pairs = [
            of(&[Some("ab"), Some("c")]),
            of(&[Some("a"), Some("bc")]),
            of(&[Some("abc"), Some("")]),
            of(&[Some("abc"), None]),
            of(&[None, Some("abc")]),
            of(&[Some("ab"), Some("c"), Some("")]),
        ];
        for (index, wish) in pairs.iter().enumerate() {
            assert!(!pairs[..index].contains(wish), "{index}");
        }
        let joined = [2u32.to_le_bytes().as_slice(), b"ab", &1u32.to_le_bytes(), b"c"].concat();
        assert_eq!(pairs[0], PartitionRequest::Hash(hash(&joined)), "the documented joint");
    }
}
