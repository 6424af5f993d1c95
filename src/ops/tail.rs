//! `tidegate tail`: reads the messages of a topic without a daemon, and stores no consumer offset.
//!
//! Each partition has a [`PartitionCursor`]. Their messages are merged by the time at which the
//! server appended them, and those of one partition always keep their order. Memory does not grow
//! with the topic, because the cursors share [`BUFFER_BYTES`]. The partitions are read side by
//! side, so that a distant cluster costs as many round trips for many of them as for one.

mod cursor;
pub(crate) mod export;
mod last;

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use self::cursor::PartitionCursor;
use super::catalog::{find_topic, request_failure};
use super::exit::{CommandFailure, Exit};
use super::text::complain;
use crate::batch::TopicName;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::{MessageView, TopicInfo};
use crate::time::UnixMicros;

/// The size of the polled messages that the waiting partitions aim to hold together. The partition
/// that is being printed may hold one reply of any size in addition.
const BUFFER_BYTES: u64 = 16 << 20;
/// How often `--follow` looks for new messages.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);

/// Which messages to print. The fields are the arguments of `tidegate tail`.
pub(crate) struct TailRequest<'a> {
    /// `STREAM/TOPIC`.
    pub topic: &'a str,
    pub partition: Option<u32>,
    pub start: TailStart,
    /// The last offset to print.
    pub to_offset: Option<u64>,
    pub follow: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum TailStart {
    /// This many of the newest messages, of all chosen partitions together.
    Last(u32),
    Offset(u64),
    /// The first message that the server appended at or after this time.
    Since(UnixMicros),
}

/// A message, and the place where it is stored.
pub(crate) struct TailedMessage<'a> {
    pub topic: &'a TopicName,
    pub partition: u32,
    pub appended_at: UnixMicros,
    pub message: MessageView<'a>,
}

/// Receives the messages. Either method ends the command by returning `Break`.
pub(crate) trait TailOutput {
    fn print(&mut self, message: &TailedMessage<'_>) -> ControlFlow<()>;

    /// Is called whenever all messages so far have been printed.
    fn flush(&mut self) -> ControlFlow<()>;
}

impl TailRequest<'_> {
    /// Returns [`Exit::Findings`] if a range that ends at `to_offset` could not be read completely.
    ///
    /// Without a majority it prints what the remaining nodes have, which may be the last copy.
    pub async fn perform(
        &self,
        cluster: &AdminClient,
        output: &mut impl TailOutput,
    ) -> Result<Exit, CommandFailure> {
        let failed = |error: AdminError| request_failure(&error, "read_topic");
        cluster.accept_minority(true);
        let (topic, info) = find_topic(cluster, self.topic).await?;
        if let Some(node) = cluster.sole_node() {
            complain(&format!("warning: {}", node.text()));
        }
        let count = info.partitions_count;
        if let Some(partition) = self.partition.filter(|partition| *partition >= count) {
            cluster.require_majority().map_err(failed)?;
            let has = format!("it has {count}, which are numbered from 0");
            return Err((Exit::Usage, format!("{topic:#} has no partition {partition}; {has}")));
        }
        let (cursors, printed, has_restarted) = Default::default();
        let mut reader =
            TopicReader { request: self, cluster, topic, info, cursors, printed, has_restarted };
        reader.open().await.map_err(failed)?;
        if let ControlFlow::Break(end) = reader.print_unread(output).await.map_err(failed)? {
            return reader.exit_for(end);
        }
        if self.follow {
            return reader.follow(output).await;
        }
        if !reader.has_printed_whole_range() {
            cluster.require_majority().map_err(failed)?;
        }
        Ok(reader.conclude())
    }
}

/// Why the command ends before it has printed all messages.
#[derive(Clone, Copy)]
enum TailEnd {
    OutputClosed,
    TopicDeleted,
}

struct TopicReader<'a> {
    request: &'a TailRequest<'a>,
    cluster: &'a AdminClient,
    topic: TopicName,
    /// The latest lookup of the topic.
    info: TopicInfo,
    cursors: Vec<PartitionCursor<'a>>,
    printed: u64,
    /// Whether the latest refresh has found a log that had started again.
    has_restarted: bool,
}

impl<'a> TopicReader<'a> {
    fn partitions(&self) -> Range<u32> {
        self.request.partition.map_or(0..self.info.partitions_count, |only| only..only + 1)
    }

    /// The part of [`BUFFER_BYTES`] that each cursor with unread messages has.
    fn share(&self) -> u64 {
        let readers = self.cursors.iter().filter(|cursor| !cursor.is_at_end());
        BUFFER_BYTES / readers.count().max(1) as u64
    }

    async fn open_cursor(&self, partition: u32) -> Result<PartitionCursor<'a>, AdminError> {
        PartitionCursor::open(self.cluster, &self.topic, partition, &self.info).await
    }

    /// Creates the cursors, each at the first offset to print.
    async fn open(&mut self) -> Result<(), AdminError> {
        let TailRequest { start, to_offset, .. } = *self.request;
        let opened = try_side_by_side(self.partitions(), async |id| {
            let mut cursor = self.open_cursor(id).await?;
            let end = to_offset.map_or(cursor.end, |last| cursor.end.min(last.saturating_add(1)));
            let first = match start {
                TailStart::Last(_) => end,
                TailStart::Offset(offset) => offset,
                TailStart::Since(time) => cursor.log.first_since(time).await?.unwrap_or(end),
            };
            cursor.seek(first..end);
            Ok(cursor)
        });
        self.cursors = opened.await?;
        if let TailStart::Last(count) = start {
            last::seek_to_last(&mut self.cursors, count).await?;
        }
        if self.request.follow {
            try_side_by_side(&mut self.cursors, async |it| it.date_skipped_messages().await)
                .await?;
        }
        Ok(())
    }

    /// Like [`PartitionCursor::next_time`] for the cursor at `index`. If that one has to poll, the
    /// others that have room read ahead in the same round trip.
    async fn next_time(
        &mut self,
        index: usize,
        share: u64,
    ) -> Result<Option<UnixMicros>, AdminError> {
        if self.cursors[index].needs_poll() {
            let cursors = self.cursors.iter_mut().enumerate();
            let due = cursors.filter(|(at, cursor)| *at == index || cursor.has_room(share));
            let polls = try_side_by_side(due, async |(at, cursor)| {
                cursor.poll(share).await?;
                if at != index {
                    cursor.shrink_to(share);
                }
                Ok(())
            });
            polls.await?;
        }
        self.cursors[index].next_time(share).await
    }

    /// Prints the messages up to the ends that the cursors know, the oldest first.
    async fn print_unread(
        &mut self,
        output: &mut impl TailOutput,
    ) -> Result<ControlFlow<TailEnd>, AdminError> {
        let share = self.share();
        let first_places =
            try_side_by_side(self.cursors.iter_mut().enumerate(), async |(at, it)| {
                let time = it.next_time(share).await?;
                it.shrink_to(share);
                Ok(time.map(|time| (time, at)))
            });
        let mut waiting = BTreeSet::from_iter(first_places.await?.into_iter().flatten());
        while let Some((_, index)) = waiting.pop_first() {
            while let Some(time) = self.next_time(index, share).await? {
                if waiting.first().is_some_and(|other| *other < (time, index)) {
                    waiting.insert((time, index));
                    break;
                }
                if self.cursors[index].needs_lookup {
                    if self.look_up_same_topic().await?.is_none() {
                        return Ok(ControlFlow::Break(TailEnd::TopicDeleted));
                    }
                    self.cursors.iter_mut().for_each(|cursor| cursor.needs_lookup = false);
                }
                let cursor = &mut self.cursors[index];
                let Some(record) = cursor.take_record() else { continue };
                let topic = &self.topic;
                let partition = cursor.partition;
                for message in record.messages() {
                    self.printed += 1;
                    let tailed = TailedMessage { topic, partition, appended_at: time, message };
                    if output.print(&tailed).is_break() {
                        return Ok(ControlFlow::Break(TailEnd::OutputClosed));
                    }
                }
            }
            self.cursors[index].shrink_to(share);
        }
        Ok(output.flush().map_break(|()| TailEnd::OutputClosed))
    }

    fn exit_for(&self, end: TailEnd) -> Result<Exit, CommandFailure> {
        let cluster = self.cluster.key();
        let topic = &self.topic;
        match end {
            TailEnd::OutputClosed => Ok(Exit::Ok),
            TailEnd::TopicDeleted => {
                Err((Exit::Findings, format!("{topic:#} was deleted on {cluster}")))
            }
        }
    }

    fn has_printed_whole_range(&self) -> bool {
        let Some(last) = self.request.to_offset else { return false };
        self.cursors.iter().all(|cursor| cursor.end > last && !cursor.has_missed_messages)
    }

    /// Says why nothing was printed, or which of the requested offsets do not exist.
    fn conclude(&self) -> Exit {
        let cluster = self.cluster.key();
        let topic = &self.topic;
        if self.printed == 0 {
            let which = match self.request.start {
                TailStart::Last(1..) if self.request.to_offset.is_none() => "no messages",
                _ => "no messages in this range",
            };
            let partition = self.request.partition.map(|id| format!(" partition {id}"));
            complain(&format!(
                "{topic:#}{} on {cluster} has {which}",
                partition.unwrap_or_default()
            ));
        }
        let Some(last) = self.request.to_offset else { return Exit::Ok };
        for cursor in self.cursors.iter().filter(|cursor| cursor.end <= last) {
            cursor.warn(&format!("offsets {} to {last} do not exist", cursor.end));
        }
        if self.has_printed_whole_range() { Exit::Ok } else { Exit::Findings }
    }

    /// Prints new messages until the output is closed. It outlasts an outage of the cluster.
    async fn follow(&mut self, output: &mut impl TailOutput) -> Result<Exit, CommandFailure> {
        let mut is_in_outage = false;
        while output.flush().is_continue() {
            self.cluster.sleep(FOLLOW_INTERVAL).await;
            let printed = match self.refresh(is_in_outage).await {
                Ok(true) => self.print_unread(output).await,
                Ok(false) => Ok(ControlFlow::Break(TailEnd::TopicDeleted)),
                Err(error) => Err(error),
            };
            let caught_up = match printed {
                Ok(ControlFlow::Break(end)) => return self.exit_for(end),
                Ok(ControlFlow::Continue(())) => self.cluster.require_majority(),
                Err(error) => Err(error),
            };
            match caught_up {
                Ok(()) => is_in_outage = false,
                Err(error) if error.is_unavailable() => {
                    if !std::mem::replace(&mut is_in_outage, true) {
                        complain(&format!("warning: {error}; waiting until it answers again"));
                    }
                }
                Err(error) => return Err(request_failure(&error, "read_topic")),
            }
        }
        Ok(Exit::Ok)
    }

    /// Returns `None` if the topic was deleted, even if another has its name by now.
    async fn look_up_same_topic(&self) -> Result<Option<TopicInfo>, AdminError> {
        let look_up = async || -> Result<Option<TopicInfo>, AdminError> {
            let info = self.cluster.topic(&self.topic).await?;
            Ok(info.filter(|info| info.created_at == self.info.created_at))
        };
        let mut info = look_up().await?;
        if info.is_none() && self.cluster.view().is_some() {
            // The node may have lost its data since the nodes were compared.
            self.cluster.expire_view();
            info = look_up().await?;
            self.cluster.require_majority()?;
        }
        Ok(info)
    }

    /// Learns of new messages and new partitions. Returns false if the topic no longer exists.
    async fn refresh(&mut self, is_in_outage: bool) -> Result<bool, AdminError> {
        let Some(info) = self.look_up_same_topic().await? else { return Ok(false) };
        self.info = info;
        self.cursors.retain(|cursor| cursor.partition < self.info.partitions_count);
        self.refresh_cursors(is_in_outage).await?;
        let added = self.partitions().skip(self.cursors.len());
        let opened = try_side_by_side(added, async |id| self.open_cursor(id).await).await?;
        self.cursors.extend(opened);
        Ok(true)
    }

    /// Refreshes the partitions that the topic's lookup shows to have changed. The lookup hides a
    /// refill with as many messages as before. A purge affects the whole topic, so it is enough to
    /// refresh one partition that had messages, unless a purge is under way.
    async fn refresh_cursors(&mut self, is_in_outage: bool) -> Result<(), AdminError> {
        let info = &self.info;
        let has_changed = |cursor: &PartitionCursor<'_>| {
            let listed_end = info.partition(cursor.partition).map(|row| row.end());
            is_in_outage || listed_end != Some(cursor.end) || !cursor.is_at_end()
        };
        let seen = self.cursors.iter().filter(|cursor| cursor.has_seen_messages());
        let sample = seen.min_by_key(|cursor| !has_changed(cursor)).map(|cursor| cursor.partition);
        let changed = self.cursors.iter().filter(|cursor| has_changed(cursor)).count();
        let (due, mut others): (Vec<_>, Vec<_>) =
            self.cursors.iter_mut().partition(|it| has_changed(it) || Some(it.partition) == sample);
        others.retain(|cursor| cursor.has_seen_messages());
        let was_purging = std::mem::take(&mut self.has_restarted);
        for cursors in [due, others] {
            let restarts = try_side_by_side(cursors, async |cursor| {
                let is_changed = has_changed(cursor);
                if is_changed {
                    // The partition may have another leader by now.
                    cursor.log =
                        self.cluster.partition(&self.topic, cursor.partition, info).await?;
                }
                let has_restarted = cursor.refresh(is_changed).await?;
                cursor.shrink_to(BUFFER_BYTES / changed.max(1) as u64);
                Ok(has_restarted)
            });
            let restarts = restarts.await?;
            self.has_restarted |= restarts.contains(&true);
            if !was_purging && !self.has_restarted {
                break;
            }
        }
        Ok(())
    }
}
