//! The two logs of a comparison: polls them together, and checks the framing of the replies.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::iggy_client::admin::{AdminError, PartitionClient, try_side_by_side};
use crate::iggy_wire::{MessageView, PollFrom, Polled, Record, Verify};
use crate::ingest::iggy::fingerprint::end_of_last_poll;

/// How often a poll is made whose reply is damaged.
const TRIES: u32 = 3;
/// The bytes of messages that all comparisons together request from one side before they compare
/// them. Without this limit, the replies of a near cluster would pile up behind a distant one.
const REPLY_MEMORY: u32 = 64 << 20;
/// The most polls of the recommended size that share [`REPLY_MEMORY`]. Polls are smaller on a
/// short path, so fewer bytes wait there to be compared.
const MAX_FULL_POLLS: u64 = 16;

/// One partition at one cluster.
pub(crate) trait LogReader {
    /// The cluster's key in the configuration.
    fn cluster(&self) -> &Arc<str>;

    /// The size that a reply should have on the path to the cluster.
    fn poll_bytes(&self) -> u64;

    /// The most messages that the server returns for one poll, if it has such a limit.
    fn max_poll_messages(&self) -> Option<u32>;

    /// Polls `count` messages, which are expected to have `bytes` in all.
    async fn read(&self, from: PollFrom, count: u32, bytes: u64) -> Result<Polled, AdminError>;
}

impl LogReader for PartitionClient<'_> {
    fn cluster(&self) -> &Arc<str> {
        PartitionClient::cluster(self)
    }

    fn poll_bytes(&self) -> u64 {
        PartitionClient::poll_bytes(self)
    }

    fn max_poll_messages(&self) -> Option<u32> {
        PartitionClient::max_poll_messages(self)
    }

    async fn read(&self, from: PollFrom, count: u32, bytes: u64) -> Result<Polled, AdminError> {
        self.poll_expecting(from, count, bytes).await
    }
}

/// Shares [`REPLY_MEMORY`] among the comparisons, in the order of their requests.
pub(crate) struct ReplyMemory(Semaphore);

impl ReplyMemory {
    pub fn new() -> ReplyMemory {
        ReplyMemory(Semaphore::new(REPLY_MEMORY as usize))
    }

    /// Waits for room for a reply of `bytes`, on a path where a full poll has `full_poll_bytes`.
    pub(super) async fn reserve(
        &self,
        bytes: u64,
        full_poll_bytes: u64,
    ) -> Option<SemaphorePermit<'_>> {
        let full_share = u64::from(REPLY_MEMORY) / MAX_FULL_POLLS;
        let share = full_share * bytes.min(full_poll_bytes) / full_poll_bytes.max(1);
        self.0.acquire_many(share.max(bytes).min(REPLY_MEMORY.into()) as u32).await.ok()
    }
}

pub(crate) struct ComparedLogs<'a, L> {
    pub originals: &'a L,
    pub copies: &'a L,
    pub memory: &'a ReplyMemory,
}

/// One reply of each side.
pub(super) struct ReplyPair {
    pub originals: CheckedReply,
    pub copies: CheckedReply,
}

impl<L: LogReader> ComparedLogs<'_, L> {
    /// The size of a reply that suits the paths to both clusters.
    pub(super) fn poll_bytes(&self) -> u64 {
        self.originals.poll_bytes().min(self.copies.poll_bytes())
    }

    /// Polls up to `count` messages of both sides at once.
    pub(super) async fn read(
        &self,
        [original, copy]: [PollFrom; 2],
        count: u32,
        message_bytes: u64,
    ) -> Result<ReplyPair, AdminError> {
        let (originals, copies) = monoio::join!(
            read_pages(self.originals, original, count, message_bytes),
            read_pages(self.copies, copy, count, message_bytes)
        );
        Ok(ReplyPair { originals: originals?, copies: copies? })
    }
}

/// Divides a poll that exceeds the server's limit into several, and joins their replies. The other
/// side's reply would otherwise be read for the most part in vain.
async fn read_pages(
    log: &impl LogReader,
    from: PollFrom,
    count: u32,
    message_bytes: u64,
) -> Result<CheckedReply, AdminError> {
    let limit = log.max_poll_messages().filter(|limit| count > *limit);
    let (PollFrom::Offset(first), Some(limit)) = (from, limit) else {
        return read_page(log, from, count, message_bytes).await;
    };
    let pages = try_side_by_side((0..count).step_by(limit as usize), async |skipped| {
        let from = PollFrom::Offset(first + u64::from(skipped));
        read_page(log, from, limit.min(count - skipped), message_bytes).await
    });
    let mut joined = CheckedReply { records: Vec::new(), end: first, message_bytes: 0 };
    for page in pages.await? {
        joined.records.extend(page.records);
        joined.end = page.end;
        joined.message_bytes = joined.message_bytes.max(page.message_bytes);
    }
    Ok(joined)
}

/// Asks for fewer messages if the reply is too large.
async fn read_page(
    log: &impl LogReader,
    from: PollFrom,
    mut count: u32,
    message_bytes: u64,
) -> Result<CheckedReply, AdminError> {
    let bytes = message_bytes.saturating_mul(count.into());
    let mut tries = 1;
    loop {
        match log.read(from, count, bytes).await {
            Err(error) if error.is_too_large() && count > 1 => count = (count / 4).max(1),
            polled => match CheckedReply::new(from, &polled?) {
                Err(_) if tries < TRIES => tries += 1,
                page => return page.map_err(|why| AdminError::malformed(log.cluster(), why)),
            },
        }
    }
}

/// A reply whose framing is checked.
pub(super) struct CheckedReply {
    pub records: Vec<Record>,
    /// The offset after the last message, or the end of the log if there is none.
    pub end: u64,
    /// The mean size of its messages.
    pub message_bytes: u64,
}

impl CheckedReply {
    fn new(from: PollFrom, polled: &Polled) -> Result<CheckedReply, String> {
        let records = polled.scan(Verify::FramingOnly).map_err(|why| why.to_string())?;
        let message_bytes = polled.body_len() / u64::from(polled.count.max(1));
        let page = CheckedReply { end: end_of_last_poll(polled, &records), records, message_bytes };
        match (from, page.first()) {
            (PollFrom::Offset(asked), Some(got)) if got < asked => {
                Err(format!("asked for offset {asked}, got {got}"))
            }
            _ => Ok(page),
        }
    }

    pub fn first(&self) -> Option<u64> {
        self.records.first().map(Record::first_offset)
    }

    pub fn message(&self) -> Option<MessageView<'_>> {
        self.records.first()?.messages().next()
    }

    /// In a poll of the first message, where the log begins.
    pub fn start(&self) -> u64 {
        self.first().unwrap_or(self.end)
    }

    /// The number of consecutive messages from `from` on.
    pub fn run_from(&self, from: u64) -> u64 {
        let mut next = from;
        for record in &self.records {
            if record.first_offset() != next {
                break;
            }
            next = record.next_offset();
        }
        next - from
    }
}
