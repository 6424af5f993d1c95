//! Notices a history that the destination holds twice.
//!
//! A copy that starts over, as with `on_history_changed = "restart"`, follows the destination's
//! earlier messages and is itself equal to upstream. If those earlier messages came from the same
//! history, the first or the last of them occurs again in the copy. The feed has recorded such
//! repeats only if both logs had them at the same offsets.

use super::super::difference::{DifferingField, MessageDifference};
use super::super::spans::OffsetSpan;
use super::logs::{CheckedReply, ComparedLogs, LogReader};
use crate::batch::{Fingerprint, Repeat};
use crate::iggy_client::admin::AdminError;
use crate::iggy_wire::{MessageView, PollFrom};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::statefile::FeedState;

/// The first and the last message that the destination holds before the copy, with their offsets.
#[derive(Default)]
pub(super) struct EarlierMessages(Vec<(u64, Fingerprint)>);

impl EarlierMessages {
    /// Reads them for a copy that begins with `span`.
    pub async fn read(
        logs: &ComparedLogs<'_, impl LogReader>,
        span: OffsetSpan,
        entry: &FeedState,
        message_bytes: u64,
    ) -> Result<EarlierMessages, AdminError> {
        let start = span.downstream(span.from);
        if start == 0 {
            return Ok(EarlierMessages::default());
        }
        let below = |reply: &CheckedReply, limit: u64| {
            let message = reply.message().filter(|message| message.offset < limit)?;
            Some((message.offset, fingerprint(&message)))
        };
        // A message that the mirror has skipped has no copy, and may be unreadable.
        let previous = span.from.saturating_sub(1);
        let is_skipped = entry.gaps.iter().any(|gap| (gap.first..=gap.last).contains(&previous));
        let before = [if is_skipped { span.from } else { previous }, start - 1];
        let before = before.map(PollFrom::Offset);
        let before = logs.read(before, 1, message_bytes).await?;
        let last = below(&before.copies, start);
        // A rebuilt position begins within a copy, so both sides have the same message before it.
        let original = below(&before.originals, span.from);
        if last.zip(original).is_some_and(|(copy, original)| copy.1 == original.1) {
            return Ok(EarlierMessages::default());
        }
        let first = logs.read([PollFrom::First; 2], 1, message_bytes).await?;
        Ok(EarlierMessages(below(&first.copies, start).into_iter().chain(last).collect()))
    }

    /// The first of the `copies` in `span` that repeats an earlier message without a repeat record.
    pub fn find_duplicate<'m>(
        &self,
        mut copies: impl Iterator<Item = MessageView<'m>>,
        span: OffsetSpan,
        entry: &FeedState,
    ) -> Option<MessageDifference> {
        self.0.first()?;
        copies.find_map(|copy| {
            let (earlier, _) = self.0.iter().find(|(_, known)| {
                known.id == copy.id
                    && known.origin_timestamp == copy.origin_timestamp
                    && *known == fingerprint(&copy)
            })?;
            let original = span.upstream(copy.offset);
            let covers = |repeat: &Repeat| (repeat.first..=repeat.last).contains(&original);
            (!entry.repeats.iter().any(covers)).then(|| {
                let detail = format!(
                    "this message is also stored at offset {earlier}, before the start of the \
                     copy: messages were copied twice"
                );
                MessageDifference::at(original, copy.offset, DifferingField::Duplicate, detail)
            })
        })
    }
}
