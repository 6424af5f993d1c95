//! `[sources.<key>]` of `kind = "random"`: a generator of messages for one topic.

use std::ops::Range;
use std::time::Duration;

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
