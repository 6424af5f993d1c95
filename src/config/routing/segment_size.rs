//! Reads `topic_defaults.segment_size`, the size of the log segments of the topics that Tidegate
//! creates, and checks it against Iggy's limits and `max_topic_size`.

use crate::config::TopicDefaults;
use crate::config::reader::{Section, words};
use crate::config::value::show_size;

const KEY: &str = "segment_size";
/// Iggy's bounds. The largest size is also its default.
const SMALLEST: u64 = 1 << 20;
const LARGEST: u64 = 1 << 30;
const MULTIPLE: u64 = 512;

/// Reads the key of the source `section`, whose other topic options are `defaults`.
pub(in crate::config) fn read(source: &Section<'_>, defaults: &TopicDefaults) -> Option<u64> {
    let routed = source.peek_table("routing").and_then(|it| it.peek_table("topic_defaults"));
    let section = routed.or_else(|| source.peek_table("topic_defaults"))?;
    let limit = defaults.max_topic_size.unwrap_or(u64::MAX);
    let below = |segment: &str| {
        let seen = format!("max_topic_size is {}, {segment}", show_size(limit));
        let advice = "set segment_size, 1MiB at least, to max_topic_size or less";
        words(seen, "room for one segment, or the server refuses to create a topic", advice)
    };
    let size = if section.is_integer(KEY) {
        section.number(KEY, SMALLEST..=LARGEST)?
    } else if section.text(KEY).is_some_and(|text| !text.is("server_default")) {
        section.size_in(KEY, SMALLEST..=LARGEST)?
    } else {
        // A server may be configured with a smaller default.
        if limit < LARGEST {
            section.warn("max_topic_size", below("a server's default segment_size is 1GiB"));
        }
        return None;
    };
    if !size.is_multiple_of(MULTIPLE) {
        let advice = "write it in KiB or MiB, such as \"64MiB\"";
        section.fail(KEY, words(format!("{size} bytes"), "a multiple of 512 bytes", advice));
    } else if limit < size {
        section.fail(KEY, below(&format!("segment_size is {}", show_size(size))));
    }
    Some(size)
}
