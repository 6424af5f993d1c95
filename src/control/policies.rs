//! Sends a mirror's feeds the settings that their plan lacks, such as `on_bad_record`, and sends
//! each shard its share of `max_bytes_per_second`.

use std::cell::RefCell;

use super::Control;
use super::bandwidth::{Bandwidth, ShardUsage};
use crate::batch::FeedId;
use crate::config::{BadRecordPolicy, MaxConnections, MirrorOptions};
use crate::shard::event::Input;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::snapshot::ShardReport;

pub(super) struct Policies {
    on_bad_record: BadRecordPolicy,
    limit: Option<u64>,
    follows_history: bool,
    max_connections: MaxConnections,
    bandwidth: RefCell<Bandwidth>,
}

impl Policies {
    pub fn new(options: &MirrorOptions) -> Policies {
        let on_bad_record = options.on_bad_record.clone();
        let limit = options.max_bytes_per_second;
        let max_connections = options.max_upstream_connections;
        Policies {
            on_bad_record,
            limit,
            follows_history: options.follows_history,
            max_connections,
            bandwidth: RefCell::default(),
        }
    }

    /// Precedes the feed on its way to the shard.
    pub fn introduce(&self, control: &Control, shard: u16, feed: FeedId) {
        if self.follows_history {
            control.shards.send(shard, Input::Mirror(feed, MirrorEvent::FollowsHistory));
        }
        let on_bad_record = self.on_bad_record.clone();
        let is_throttled = self.limit.is_some();
        let connections = self.max_connections;
        if (is_throttled, &on_bad_record, connections)
            != (false, &BadRecordPolicy::Fail, MaxConnections::default())
        {
            let event = MirrorEvent::Policies { on_bad_record, is_throttled, connections };
            control.shards.send(shard, Input::Mirror(feed, event));
        }
    }

    /// Answers a shard's report with its part of the limit.
    pub fn handle_status(&self, control: &Control, source: &str, status: &ShardReport) {
        let Some(limit) = self.limit else { return };
        // The members of a group divide the limit by the partitions that they own.
        let share = control.group.as_ref().map(|group| group.status().share(source));
        let (own, all) = share.filter(|(own, _)| *own > 0).unwrap_or((1, 1));
        let limit = (limit / all as u64 * own as u64).max(1);
        let feeds = status.feeds.iter().filter(|feed| *feed.source == *source);
        let mut bandwidth = self.bandwidth.borrow_mut();
        let Some(feed) = feeds.clone().next() else {
            return bandwidth.remove(status.figures.shard);
        };
        let now = control.clock.now().mono;
        let rate = bandwidth.handle_report(limit, now, status.figures.shard, ShardUsage::of(feeds));
        control.shards.send(status.figures.shard, Input::Mirror(feed.id, MirrorEvent::Rate(rate)));
    }
}
