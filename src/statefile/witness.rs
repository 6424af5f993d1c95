//! The facts that tie a mirror's position to its upstream log, and that are saved with it.
//!
//! `ingest::iggy::log_identity` compares them with what upstream shows later. Every layout in this
//! file is a stored format.

use serde::{Deserialize, Serialize};

/// What a reader has seen of a log. The default knows nothing, like a position that an operator has
/// set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Witness {
    /// The log had no message below this offset.
    pub start: u64,
    pub message: Option<KnownMessage>,
    pub appended: Option<AppendTime>,
}

/// Identifies the message at one offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownMessage {
    pub offset: u64,
    pub hash: u32,
}

/// No message up to `offset` was appended after `micros`, by upstream's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendTime {
    pub offset: u64,
    pub micros: u64,
}

impl AppendTime {
    /// Whether the log cannot have a message at `offset` that was appended at `micros`. Producers
    /// may repeat their messages, so that shows another log even if the message is an equal one.
    pub fn rules_out(self, offset: u64, micros: u64) -> bool {
        offset <= self.offset && micros > self.micros
    }
}

impl Witness {
    /// The offset from which a poll of one message checks the witness, if it has anything to check.
    /// A poll from just below the log's start returns the first message, and so checks both.
    pub fn probe_offset(&self) -> Option<u64> {
        match self.message {
            Some(message) if message.offset != self.start => Some(message.offset),
            Some(_) => Some(self.start.saturating_sub(1)),
            None => self.start.checked_sub(1),
        }
    }

    /// Takes the append time of a message of the log. The latest time is kept, because a server's
    /// clock can go back at a restart.
    pub fn handle_append_time(&mut self, seen: AppendTime) {
        let micros = self.appended.map_or(seen.micros, |known| known.micros.max(seen.micros));
        self.appended = Some(AppendTime { micros, ..seen });
    }
}
