//! Finds the copied messages that the destination holds after the fork.
//!
//! ```text
//! destination  a b c │ X d e f Y Z        others wrote while the mirror ran
//! upstream     a b c │ d e f g h …        the copy goes on with `g`
//! ```
//!
//! The destination is read once. Each of its messages is either the next upstream message or a
//! foreign one. Only the fingerprints of one reply per side are kept.

use std::collections::VecDeque;

use super::Side;
use crate::batch::Fingerprint;

/// Reads both logs on from the offset where they diverge.
#[derive(Debug, Default)]
pub struct Sift {
    /// The next destination offset to compare.
    at: u64,
    /// The first upstream offset not yet found at the destination.
    pub position: u64,
    /// The offset of the next upstream message, which lies above `position` after a hole.
    next: u64,
    /// The number of copied messages found.
    pub met: u64,
    copies: VecDeque<Fingerprint>,
    originals: VecDeque<Fingerprint>,
}

impl Sift {
    /// Starts where destination offset `at` should hold upstream offset `position` but does not.
    pub fn new(at: u64, position: u64) -> Sift {
        Sift { at, position, next: position, ..Sift::default() }
    }

    /// Where to read on; `None` at the end of either log.
    pub fn wants(&self, end: u64, upstream_end: u64) -> Option<(Side, u64)> {
        (self.at < end && self.next < upstream_end).then_some(match self.originals.front() {
            None => (Side::Upstream, self.next),
            Some(_) => (Side::Destination, self.at),
        })
    }

    /// The side has a hole where [`Sift::wants`] named, and continues at offset `to`.
    pub(super) fn skip(&mut self, side: Side, to: u64) {
        match side {
            Side::Upstream => self.next = to,
            Side::Destination => self.at = to,
        }
    }

    /// The messages that [`Sift::wants`] named.
    pub fn read(&mut self, side: Side, messages: VecDeque<Fingerprint>) {
        match side {
            Side::Upstream => self.originals = messages,
            Side::Destination => self.copies = messages,
        }
        while let Some(original) = self.originals.front()
            && let Some(copy) = self.copies.pop_front()
        {
            self.at += 1;
            if copy == *original {
                self.originals.pop_front();
                self.next += 1;
                self.position = self.next;
                self.met += 1;
            }
        }
    }
}
