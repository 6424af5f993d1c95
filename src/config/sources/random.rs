//! Reads the settings of a `kind = "random"` source, which generates test messages.

use std::ops::Range;
use std::time::Duration;

use super::{SourcePlan, SourceTable, delivery};
use crate::config::describe::Used;
use crate::config::reader::{Section, short, words};
use crate::config::routing::admission::read_topic_defaults;
use crate::config::routing::read_payload_routing;
use crate::config::{DeliveryPlan, RoutingPlan};

const USUAL_MESSAGES: Range<u32> = 10..50;
/// The largest number in `messages_range`. For more load, shorten `interval`.
const MAX_MESSAGES: u32 = 1_000_000;
/// The largest `payload_size`. Such a message fits into the buffer share that every feed has.
const MAX_PAYLOAD_SIZE: u64 = 128 << 10;

/// How many messages the generator produces, how large and how often.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RandomPlan {
    /// Time between two bursts; zero means as fast as the destination takes them.
    pub interval: Duration,
    /// Messages in one burst. Never empty.
    pub messages: Range<u32>,
    /// Letters and digits in the `text` of each message.
    pub payload_size: u32,
    /// The total over all starts after which the source produces nothing more.
    pub max_count: Option<u64>,
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let payload_size = if section.is_text("payload_size") {
        section.size_in("payload_size", 0..=MAX_PAYLOAD_SIZE)
    } else {
        section.number("payload_size", 0..=MAX_PAYLOAD_SIZE)
    };
    let payload_size = payload_size.and_then(|size| size.try_into().ok());
    section.record_default("messages_range", vec![USUAL_MESSAGES.start, USUAL_MESSAGES.end]);
    let plan = RandomPlan {
        interval: section.duration_or("interval", Duration::from_secs(1)),
        messages: read_range(section).unwrap_or(USUAL_MESSAGES),
        payload_size: section.or("payload_size", payload_size, 100),
        max_count: section.number("max_count", 1..=u64::MAX),
    };
    let delivery = delivery::read(table, read_routing(section))?;
    Some((delivery, SourcePlan::Random(plan)))
}

/// `topic_defaults` may be a key of the source itself, so that one topic needs no routing table.
fn read_routing(section: &Section<'_>) -> Option<RoutingPlan> {
    let routing = read_payload_routing(section);
    if !section.has("topic_defaults") {
        return routing;
    }
    let table = section.table_or_empty("routing");
    table.record("topic_defaults", Used::Nothing);
    if table.has("topic_defaults") {
        let seen = "topic_defaults next to routing.topic_defaults";
        section.fail("topic_defaults", words(seen, "one of them", "remove this one"));
    }
    Some(RoutingPlan { topic_defaults: read_topic_defaults(section), ..routing? })
}

/// `messages_range = [low, high]`: `high` is excluded, unless it equals `low`.
fn read_range(section: &Section<'_>) -> Option<Range<u32>> {
    let expected = format!("[low, high], whole numbers with 0 <= low <= high <= {MAX_MESSAGES}");
    let advice = "write [10, 50] for 10 to 49 messages in each interval, or [5, 5] for exactly 5";
    let numbers = section.numbers("messages_range", &expected, advice)?;
    let problem = match numbers[..] {
        [low, high] if low > high => "is reversed",
        [_, high] if high > u64::from(MAX_MESSAGES) => "is too large",
        [0, 0 | 1] => "never gives a message",
        [low, high] => return Some(low.try_into().ok()?..high.max(low + 1).try_into().ok()?),
        _ => "is not two numbers",
    };
    let seen = format!("{} {problem}", short(&format!("{numbers:?}")));
    section.fail("messages_range", words(seen, expected, advice));
    None
}
