//! Keeps the latest replies that the mirror's watcher has received, so that the provisioner need
//! not repeat their requests. With little live traffic, those would be a twentieth of all bytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::iggy_wire::{Reply, TopicInfo};
use crate::shard::mirror::watcher::WatchRequest;
use crate::time::{Millis, Now};

/// The oldest lookup that is used. The watcher looks a topic up again when its partitions or its
/// identity change, so an old reply delays only the news of a changed option.
const MAX_LOOKUP_AGE: Duration = Duration::from_secs(5);
/// The oldest listing that is used. A new topic may be found that much later.
const MAX_LISTING_AGE: Duration = Duration::from_millis(500);

/// The replies, each with the time of its request.
#[derive(Debug, Default)]
pub(crate) struct WatchedReplies {
    lookups: BTreeMap<TopicName, (Now, TopicInfo)>,
    listings: BTreeMap<Arc<str>, (Now, Vec<TopicInfo>)>,
    /// Replies to earlier requests are not used.
    valid_from: Millis,
}

impl WatchedReplies {
    /// Takes the end of a request, whose `reply` is `None` if it has failed.
    pub fn handle_reply(&mut self, asked_at: Now, request: &WatchRequest, reply: Option<&Reply>) {
        match (request, reply.filter(|_| asked_at.mono > self.valid_from)) {
            (WatchRequest::Lookup(name), Some(Reply::Topic(Some(info)))) => {
                self.lookups.insert(name.clone(), (asked_at, info.clone()));
            }
            (WatchRequest::Listing { stream, .. }, Some(Reply::Topics(topics))) => {
                self.listings.insert(stream.clone(), (asked_at, topics.clone()));
            }
            (WatchRequest::Lookup(name), _) => _ = self.lookups.remove(name),
            (WatchRequest::Listing { stream, .. }, _) => _ = self.listings.remove(stream),
        }
    }

    /// Discards the replies to all requests so far, because upstream's present state is wanted.
    pub fn discard(&mut self, now: Now) {
        *self = WatchedReplies { valid_from: now.mono, ..WatchedReplies::default() };
    }

    /// Takes the topic's lookup, if it is younger than `max_age` and differs from the `known` one
    /// only in its counts. The provisioner thus never acts on outdated news.
    pub(super) fn take_unchanged_lookup(
        &mut self,
        now: Now,
        (name, known): (&TopicName, &TopicInfo),
        max_age: Duration,
    ) -> Option<(Now, TopicInfo)> {
        let (asked_at, info) = self.lookups.remove(name)?;
        let is_unchanged = (info.created_at, info.partitions_count, &info.options)
            == (known.created_at, known.partitions_count, &known.options)
            && (info.message_expiry, info.compression, info.max_size)
                == (known.message_expiry, known.compression, known.max_size);
        let is_recent = now.mono.since(asked_at.mono) < max_age.min(MAX_LOOKUP_AGE);
        (is_unchanged && is_recent).then_some((asked_at, info))
    }

    /// Takes the listings that are younger than `max_age`.
    pub(super) fn take_listings(
        &mut self,
        now: Now,
        max_age: Duration,
    ) -> BTreeMap<Arc<str>, (Now, Vec<TopicInfo>)> {
        let mut listings = std::mem::take(&mut self.listings);
        listings.retain(|_, (at, _)| now.mono.since(at.mono) < max_age.min(MAX_LISTING_AGE));
        listings
    }
}
