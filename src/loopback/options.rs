//! The topic options that each server version supports, and how a request's options are applied to
//! a topic.
//!
//! A value may arrive typed or as text, and is stored in the type that the option defines. The
//! defaults of the options that a request omits are returned in a separate block of *derived*
//! options.
//!
//! The pre-release server 0.9.0-edge has the option `enforce_fsync`, and the 0.9.0 release has two
//! durability options instead. When this broker imitates the release it accepts all three, so that
//! one demo can mirror from either version.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use iggy_binary_protocol::responses::system::{DescribeOptionsResponse, OptionDescriptor};
use iggy_binary_protocol::{WireName, WireOptions, encode_user_headers};

use super::core::Flavour;
use super::version::ServerVersion;

/// Unknown key.
pub const BAD_KEY: u32 = 4041;
/// Value that does not fit its key.
pub const BAD_VALUE: u32 = 4042;
/// On 0.10, an option that only a creation takes.
const NOT_UPDATABLE: u32 = 4103;
/// Zero, or more copies than there are nodes.
const BAD_REPLICATION_FACTOR: u32 = 2018;

/// Type bytes of option values.
pub const TEXT: u8 = 2;
const BOOL: u8 = 3;
const U32: u8 = 11;
const U64: u8 = 12;

const MIN_SEGMENT: u64 = 1 << 20;
const MAX_SEGMENT: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    Both,
    Edge,
    /// 0.9.0 and later.
    Release,
    V0_10,
}

struct Key {
    name: &'static str,
    kind: u8,
    line: Line,
    description: &'static str,
}

const fn key(name: &'static str, kind: u8, line: Line, description: &'static str) -> Key {
    Key { name, kind, line, description }
}

/// In the order a server describes them.
const CATALOGUE: [Key; 12] = [
    key("compression_algorithm", TEXT, Line::Both, "none or gzip"),
    key("message_expiry", U64, Line::Both, "microseconds until a message may be removed"),
    key("max_topic_size", U64, Line::Both, "bytes after which the oldest segments go"),
    key("segment_size", U64, Line::Both, "bytes of a segment, a multiple of 512"),
    key("enforce_fsync", BOOL, Line::Edge, "fsync on every flush"),
    key("durability", TEXT, Line::Release, "what an ack means: replicated or persisted"),
    key("consumer_offset_durability", TEXT, Line::Release, "the same for consumer offsets"),
    key("messages_required_to_save", U32, Line::Both, "messages that trigger a flush"),
    key("size_of_messages_required_to_save", U64, Line::Both, "bytes that trigger a flush"),
    key("preallocate_segments", BOOL, Line::Both, "reserve a segment's bytes up front"),
    key("partition_resize_policy", TEXT, Line::V0_10, "mutable or fixed"),
    key("replication_factor", U32, Line::V0_10, "nodes that hold a copy; default: all"),
];

/// What a topic was created with, and what follows from it.
#[derive(Clone, Debug, Default)]
pub struct TopicOptions {
    explicit: BTreeMap<&'static str, Bytes>,
}

impl TopicOptions {
    /// Takes over the options of a request; the error is a status code.
    pub fn merge(
        &mut self,
        wire: &WireOptions,
        flavour: Flavour,
        default_segment: u64,
    ) -> Result<(), u32> {
        let accepts = |line| line == Line::Edge || shown(flavour, line);
        self.merge_keys(wire, accepts, default_segment)
    }

    /// The same on 0.10, in a cluster of so many nodes.
    pub(super) fn merge_0_10(
        &mut self,
        wire: &WireOptions,
        nodes: usize,
        default_segment: u64,
    ) -> Result<(), u32> {
        self.merge_keys(wire, |line| line != Line::Edge, default_segment)?;
        let fits = self.replication_factor().is_none_or(|factor| (1..=nodes).contains(&factor));
        fits.then_some(()).ok_or(BAD_REPLICATION_FACTOR)
    }

    /// Changes the options of an existing topic. Most are fixed at its creation.
    pub(super) fn update(
        &mut self,
        wire: &WireOptions,
        version: ServerVersion,
        default_segment: u64,
    ) -> Result<(), u32> {
        let is_0_10 = version == ServerVersion::V0_10;
        for entry in wire {
            let is_known = CATALOGUE.iter().any(|key| key.name.as_bytes() == entry.key);
            match entry.key {
                b"message_expiry" | b"max_topic_size" => {}
                b"compression_algorithm" if !is_0_10 => {}
                _ if is_0_10 && is_known => return Err(NOT_UPDATABLE),
                _ => return Err(BAD_KEY),
            }
        }
        self.merge_keys(wire, |_| true, default_segment)
    }

    fn merge_keys(
        &mut self,
        wire: &WireOptions,
        accepts: impl Fn(Line) -> bool,
        default_segment: u64,
    ) -> Result<(), u32> {
        let mut merged = self.explicit.clone();
        for entry in wire {
            let key = CATALOGUE
                .iter()
                .find(|key| key.name.as_bytes() == entry.key && accepts(key.line))
                .ok_or(BAD_KEY)?;
            let value = canonical(key, entry.value_kind.0, entry.value).ok_or(BAD_VALUE)?;
            merged.insert(key.name, value);
        }
        let merged = TopicOptions { explicit: merged };
        if !merged.is_valid() {
            return Err(BAD_VALUE);
        }
        if merged.max_size() < merged.segment_size(default_segment) {
            return Err(crate::iggy_wire::ServerError::SIZE_BELOW_SEGMENT);
        }
        *self = merged;
        Ok(())
    }

    /// The explicit block.
    pub fn explicit(&self) -> WireOptions {
        encode(|key| self.explicit.get(key.name).cloned())
    }

    /// The derived block: effective values of the keys that were not sent.
    pub fn derived(&self, flavour: Flavour, default_segment: u64) -> WireOptions {
        let is_derived =
            |key: &Key| shown(flavour, key.line) && !self.explicit.contains_key(key.name);
        encode(|key| is_derived(key).then(|| default_value(key, default_segment)))
    }

    /// The derived block on 0.10, in a cluster of so many nodes. It ends with [`unknown_option`].
    pub(super) fn derived_0_10(&self, nodes: usize, default_segment: u64) -> WireOptions {
        let known = encode(|key| match key.name {
            name if key.line == Line::Edge || self.explicit.contains_key(name) => None,
            "replication_factor" => Some(Bytes::copy_from_slice(&(nodes as u32).to_le_bytes())),
            _ => Some(default_value(key, default_segment)),
        });
        WireOptions::from_validated([known.as_bytes(), unknown_option().as_bytes()].concat().into())
    }

    pub(super) fn replication_factor(&self) -> Option<usize> {
        let value = self.explicit.get("replication_factor")?;
        Some(u32::from_le_bytes(value.as_ref().try_into().ok()?) as usize)
    }

    /// Whether the number of partitions can never change.
    pub(super) fn is_fixed(&self) -> bool {
        self.explicit.get("partition_resize_policy").is_some_and(|value| value.as_ref() == b"fixed")
    }

    /// 1 none, 2 gzip.
    pub fn compression(&self) -> u8 {
        match self.explicit.get("compression_algorithm") {
            Some(value) if value.as_ref() == b"gzip" => 2,
            _ => 1,
        }
    }

    /// Microseconds, `u64::MAX` never.
    pub fn message_expiry(&self) -> u64 {
        self.number("message_expiry").filter(|&expiry| expiry != 0).unwrap_or(u64::MAX)
    }

    pub(super) fn set_message_expiry(&mut self, micros: u64) {
        self.explicit.insert("message_expiry", Bytes::copy_from_slice(&micros.to_le_bytes()));
    }

    /// Bytes, `u64::MAX` unlimited.
    pub fn max_size(&self) -> u64 {
        self.number("max_topic_size").filter(|&size| size != 0).unwrap_or(u64::MAX)
    }

    /// Bytes after which a segment is sealed.
    pub fn segment_size(&self, default_segment: u64) -> u64 {
        self.number("segment_size").unwrap_or(default_segment)
    }

    fn number(&self, name: &str) -> Option<u64> {
        let value = self.explicit.get(name)?;
        Some(u64::from_le_bytes(value.as_ref().try_into().ok()?))
    }

    fn is_valid(&self) -> bool {
        let fits = |segment: u64| {
            (MIN_SEGMENT..=MAX_SEGMENT).contains(&segment) && segment.is_multiple_of(512)
        };
        let one_of = |name: &str, allowed: &[&[u8]]| {
            self.explicit.get(name).is_none_or(|value| allowed.contains(&value.as_ref()))
        };
        let durability: &[&[u8]] = &[b"replicated", b"persisted"];
        self.number("segment_size").is_none_or(fits)
            && one_of("compression_algorithm", &[b"none", b"gzip"])
            && one_of("partition_resize_policy", &[b"mutable", b"fixed"])
            && one_of("durability", durability)
            && one_of("consumer_offset_durability", durability)
    }
}

/// The reply to a describe request for topics.
pub fn describe(flavour: Flavour, default_segment: u64) -> DescribeOptionsResponse {
    let keys = CATALOGUE.iter().filter(|key| shown(flavour, key.line));
    DescribeOptionsResponse { entries: keys.map(|key| descriptor(key, default_segment)).collect() }
}

/// The catalogue of 0.10 with each key's flags. It lists `name`, which is no option of a create.
pub(super) fn describe_0_10(default_segment: u64) -> Vec<(OptionDescriptor, u8)> {
    const UPDATABLE: u8 = 1;
    const RESETTABLE: u8 = 2;
    const NAME: Key = key("name", TEXT, Line::V0_10, "the topic's name");
    let flags = |key: &Key| match key.name {
        "name" => UPDATABLE,
        "message_expiry" | "max_topic_size" => UPDATABLE | RESETTABLE,
        _ => 0,
    };
    let keys = [&NAME].into_iter().chain(CATALOGUE.iter().filter(|key| key.line != Line::Edge));
    keys.map(|key| (descriptor(key, default_segment), flags(key))).collect()
}

/// A derived option that no catalogue lists, as a later server may add. A client must skip it.
pub(super) fn unknown_option() -> WireOptions {
    let mut block = BytesMut::new();
    encode_user_headers(&[(TEXT, b"x_loopback", BOOL, &[1])], &mut block);
    WireOptions::from_validated(block.freeze())
}

fn descriptor(key: &Key, default_segment: u64) -> OptionDescriptor {
    OptionDescriptor {
        key: WireName::new(key.name).expect("catalogue names are short"),
        kind: key.kind,
        default_value: default_value(key, default_segment),
        description: key.description.to_owned(),
    }
}

fn shown(flavour: Flavour, line: Line) -> bool {
    match flavour {
        Flavour::Edge5 => matches!(line, Line::Both | Line::Edge),
        Flavour::Release => matches!(line, Line::Both | Line::Release),
    }
}

/// A block of the keys that have a value, in order of name.
fn encode(value: impl Fn(&Key) -> Option<Bytes>) -> WireOptions {
    let mut entries: Vec<_> = CATALOGUE.iter().filter_map(|key| Some((key, value(key)?))).collect();
    entries.sort_by_key(|(key, _)| key.name);
    let mut block = BytesMut::new();
    for (key, value) in entries {
        encode_user_headers(&[(TEXT, key.name.as_bytes(), key.kind, &value)], &mut block);
    }
    WireOptions::from_validated(block.freeze())
}

fn default_value(key: &Key, default_segment: u64) -> Bytes {
    match key.name {
        "compression_algorithm" => Bytes::from_static(b"none"),
        "durability" | "consumer_offset_durability" => Bytes::from_static(b"replicated"),
        "partition_resize_policy" => Bytes::from_static(b"mutable"),
        "name" | "replication_factor" => Bytes::new(),
        "messages_required_to_save" => Bytes::copy_from_slice(&1024u32.to_le_bytes()),
        "size_of_messages_required_to_save" => Bytes::copy_from_slice(&(1u64 << 20).to_le_bytes()),
        "segment_size" => Bytes::copy_from_slice(&default_segment.to_le_bytes()),
        _ if key.kind == BOOL => Bytes::from_static(&[0]),
        _ => Bytes::copy_from_slice(&u64::MAX.to_le_bytes()),
    }
}

/// The value in the key's kind, from that kind or from text.
fn canonical(key: &Key, kind: u8, value: &[u8]) -> Option<Bytes> {
    if kind == key.kind {
        let width = match kind {
            BOOL => 1,
            U32 => 4,
            U64 => 8,
            _ => value.len(),
        };
        let fits = value.len() == width && (kind != BOOL || value[0] <= 1);
        return fits.then(|| Bytes::copy_from_slice(value));
    }
    let text = std::str::from_utf8(value).ok().filter(|_| kind == TEXT)?.trim();
    match key.kind {
        BOOL => Some(Bytes::copy_from_slice(&[u8::from(text.parse::<bool>().ok()?)])),
        U32 => Some(Bytes::copy_from_slice(&text.parse::<u32>().ok()?.to_le_bytes())),
        // The real server reads this text as a duration, which needs a unit.
        U64 if key.name == "message_expiry" && text.bytes().all(|b| b.is_ascii_digit()) => None,
        U64 => Some(Bytes::copy_from_slice(&quantity(text)?.to_le_bytes())),
        _ => None,
    }
}

/// `123`, `64 MiB`, `7 days`, `never`, `unlimited`: bytes or microseconds.
fn quantity(text: &str) -> Option<u64> {
    if ["never", "never_expire", "unlimited", "none"].contains(&text) {
        return Some(u64::MAX);
    }
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digits].parse().ok()?;
    let unit = match text[digits..].trim() {
        "" | "B" | "us" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "KB" | "ms" => 1_000,
        "MB" | "s" | "sec" => 1_000_000,
        "GB" => 1_000_000_000,
        "m" | "min" => 60_000_000,
        "h" | "hour" | "hours" => 3_600_000_000,
        "d" | "day" | "days" => 86_400_000_000,
        _ => return None,
    };
    number.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 1 << 30;

    fn wire(entries: &[(&str, u8, &[u8])]) -> WireOptions {
        let mut block = BytesMut::new();
        for (name, kind, value) in entries {
            encode_user_headers(&[(TEXT, name.as_bytes(), *kind, value)], &mut block);
        }
        WireOptions::from_bytes(block.freeze()).expect("test options are valid")
    }

    fn merged(flavour: Flavour, entries: &[(&str, u8, &[u8])]) -> Result<TopicOptions, u32> {
        let mut options = TopicOptions::default();
        options.merge(&wire(entries), flavour, SEGMENT).map(|()| options)
    }

    #[test]
    fn text_and_typed_numbers_are_the_same_option() {
        let text = merged(Flavour::Release, &[("message_expiry", TEXT, b"7 days")]);
        let typed = 604_800_000_000u64.to_le_bytes();
        let typed = merged(Flavour::Release, &[("message_expiry", U64, &typed)]);
        assert_eq!(text.expect("valid").explicit(), typed.expect("valid").explicit());
    }

    #[test]
    fn edge_refuses_durability_and_release_takes_both_lines() {
        let durability: &[(&str, u8, &[u8])] = &[("durability", TEXT, b"persisted")];
        assert_eq!(merged(Flavour::Edge5, durability).err(), Some(BAD_KEY));
        assert!(merged(Flavour::Release, durability).is_ok());
        assert!(merged(Flavour::Release, &[("enforce_fsync", BOOL, &[1])]).is_ok());
    }

    #[test]
    fn bad_values_are_named_as_such() {
        let bad: [(&str, u8, &[u8]); 4] = [
            ("segment_size", TEXT, b"1000"),
            ("durability", TEXT, b"sometimes"),
            ("message_expiry", TEXT, b"soon"),
            ("enforce_fsync", BOOL, &[2]),
        ];
        for entry in bad {
            assert_eq!(merged(Flavour::Release, &[entry]).err(), Some(BAD_VALUE), "{entry:?}");
        }
        let small = merged(Flavour::Release, &[("max_topic_size", TEXT, b"4096")]);
        assert_eq!(small.err(), Some(1019));
        assert_eq!(merged(Flavour::Release, &[("nope", TEXT, b"1")]).err(), Some(BAD_KEY));
    }

    #[test]
    fn a_key_is_either_explicit_or_derived() {
        let options = merged(Flavour::Release, &[("max_topic_size", TEXT, b"2 GiB")]);
        let options = options.expect("valid");
        let keys = |block: &WireOptions| block.iter().map(|e| e.key.to_vec()).collect::<Vec<_>>();
        assert_eq!(keys(&options.explicit()), [b"max_topic_size".to_vec()]);
        let derived = keys(&options.derived(Flavour::Release, SEGMENT));
        assert_eq!(derived.len(), 8);
        assert!(!derived.contains(&b"max_topic_size".to_vec()));
        assert_eq!(options.max_size(), 2 << 30);
    }
}
