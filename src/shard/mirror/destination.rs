//! Relates the resets of a feed's connection to the size of its sends: see
//! [`crate::fanout::send_limit`]. A lost send is an unknown outcome like any other, so the smaller
//! sends begin where resume finds the destination's end.

use super::parts::Parts;
use crate::batch::SourceKey;
use crate::fanout::send_limit::{Resets, SMALL_SEND};
use crate::shard::event::{ConnFailure, Output};
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::status::{Condition, Status, reason};

#[derive(Debug, Default)]
pub(super) struct Oversize {
    pub resets: Resets,
    /// The frame size and the message count of the latest send.
    pub sent: (usize, u32),
    /// That send has ended with its connection, whose cause is not known yet.
    pub is_lost: bool,
}

impl Oversize {
    pub fn handle_ack(&mut self, ctx: &mut Ctx<'_>, source: &SourceKey) {
        self.resets.handle_ack(self.sent.0);
        if let Some((unusual, text)) = ctx.send_limit.handle_ack(self.sent.0) {
            ctx.out.push(Output::ToControl(ShardMessage::Note {
                source: source.clone(),
                unusual,
                text,
            }));
        }
    }

    /// Whether the destination has closed the connection on a send that cannot be too large.
    pub fn is_small_reset(&self, cause: &ConnFailure) -> bool {
        self.is_lost && self.sent.0 <= SMALL_SEND && matches!(cause, ConnFailure::Lost(_))
    }

    /// The connection to the destination has ended. Returns the detail for status if the size of a
    /// send is the likely cause.
    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, cause: &ConnFailure) -> Option<String> {
        if cause.is_dial_failure() {
            self.resets = Resets::default();
            ctx.send_limit.handle_outage();
        }
        if !std::mem::take(&mut self.is_lost) || !matches!(cause, ConnFailure::Lost(_)) {
            return None;
        }
        let (frame, messages) = self.sent;
        self.resets.handle_reset(frame, messages);
        let is_suspect = ctx.send_limit.handle_reset(ctx.now.mono, frame, &self.resets);
        is_suspect
            .then(|| format!("the destination closed the connection on a send of {frame} bytes"))
    }
}

/// Names the message that the destination refuses, in place of what each new attempt reports.
pub(super) fn condition(parts: &Parts, conns: &Conns, own: Condition) -> Condition {
    let Some(frame) = parts.oversize.resets.refused_message() else { return own };
    let is_reset = own.reason == reason::DESTINATION_UNREACHABLE.code
        && matches!(conns.slot(parts.down()).down_cause, None | Some(ConnFailure::Lost(_)));
    let is_attempt = matches!(own.status, Status::Starting | Status::Running)
        || own.reason == reason::STALLED.code;
    if !is_reset && !is_attempt {
        return own;
    }
    let detail = format!(
        "the destination closes the connection on the message at upstream offset {}, which needs \
         a frame of {frame} bytes",
        parts.ledger.position()
    );
    let reason::Reason { code, status, advice } = reason::MIRRORED_TOO_LARGE;
    Condition { status, reason: code, detail, advice, since: own.since }
}
