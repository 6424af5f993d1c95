//! Finds the largest send that a destination accepts. A server closes the connection, without a
//! reply, on a frame above its `message_bus.max_message_size`, and no request reveals that value.
//!
//! ```text
//! no limit ─ three resets ─▶ halved at each further reset ─ a pause ─▶ twice the refused size
//!    ▲                          ▲──────────── a reset; the pause doubles ──────┤
//!    └───────────────────────── a send of the refused size is acked ───────────┘
//! ```
//!
//! An unstable network looks the same at first, which is why every limit is tested again. All sizes
//! are those of whole frames.

use std::time::Duration;

use crate::commit::policy::exponential_delay;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::time::Millis;

/// Resets without progress after which the size of a send is taken for their cause.
const RESETS: u32 = 3;
/// Smaller sends clear the count of resets only after this many times the lost send's bytes. Sends
/// vary in size, so most of them succeed even when the largest exceed the frame limit.
const PROGRESS: usize = 16;
/// A send of up to this size is never taken for too large.
pub(crate) const SMALL_SEND: usize = 16 * 1024;
/// The first and the longest pause before a larger send is tried again.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);
/// Status keeps showing a limit for this long while no send is large enough to test it.
const SHOWN_UNTESTED: Duration = Duration::from_secs(600);

/// The resets of one partition's large sends, since acks last cleared them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Resets {
    count: u32,
    /// How many of the latest ones hit a send of a single message.
    alone: u32,
    /// The size of the latest such send.
    lost: usize,
    /// The bytes that smaller sends have yet to deliver.
    undelivered: usize,
}

impl Resets {
    /// The connection ended before the reply to a send of this size.
    pub fn handle_reset(&mut self, frame: usize, messages: u32) {
        if frame > SMALL_SEND {
            self.count = self.count.saturating_add(1);
            self.alone = if messages == 1 { self.alone.saturating_add(1) } else { 0 };
            self.lost = frame;
            self.undelivered = frame.saturating_mul(PROGRESS);
        }
    }

    #[inline]
    pub fn handle_ack(&mut self, frame: usize) {
        if self.count > 0 {
            self.alone = 0;
            self.undelivered = self.undelivered.saturating_sub(frame);
            self.count = if frame >= self.lost || self.undelivered == 0 { 0 } else { self.count };
        }
    }

    /// The frame size of the next message, if the destination refuses it even by itself.
    pub fn refused_message(&self) -> Option<usize> {
        (self.alone >= RESETS).then_some(self.lost)
    }
}

/// The limit of one source's sends on one shard.
#[derive(Debug, Default)]
pub(crate) struct SendLimit {
    found: Option<FoundLimit>,
    /// The largest send that was lost since the last send began. A reset also takes the other
    /// sends of its connection, and only the largest can be the cause.
    largest_lost: usize,
    /// Those resets call for a lower limit.
    is_due: bool,
    /// The limit that was logged last.
    reported: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct FoundLimit {
    limit: usize,
    /// The smallest send that was taken for too large.
    refused: usize,
    /// From this time on larger sends test the limit.
    test_at: Millis,
    failed_tests: u32,
}

impl FoundLimit {
    fn in_force(&self, now: Millis) -> usize {
        if now < self.test_at { self.limit } else { (2 * self.refused).min(MAX_REQUEST) }
    }
}

impl SendLimit {
    /// The largest frame to send now. A message above it is sent by itself.
    #[inline]
    pub fn poll(&mut self, now: Millis) -> usize {
        if self.largest_lost > 0 {
            self.conclude(now);
        }
        self.found.map_or(MAX_REQUEST, |found| found.in_force(now))
    }

    /// A send was lost, and `resets` has counted it. Returns whether its size is the likely cause.
    pub fn handle_reset(&mut self, now: Millis, frame: usize, resets: &Resets) -> bool {
        let is_test = self.found.is_some_and(|it| now >= it.test_at && frame > it.limit);
        let is_suspect = frame > SMALL_SEND && (is_test || resets.count >= RESETS);
        self.largest_lost = self.largest_lost.max(frame);
        self.is_due |= is_suspect;
        is_suspect
    }

    /// The destination accepts no connections. That explains the resets, and it may return with
    /// another limit.
    pub fn handle_outage(&mut self) {
        *self = SendLimit { reported: self.reported, ..SendLimit::default() };
    }

    /// Returns a line for the log if the limit has changed, and whether it is a warning.
    #[inline]
    pub fn handle_ack(&mut self, frame: usize) -> Option<(bool, String)> {
        if self.found.is_none() && self.reported.is_none() {
            return None;
        }
        self.learn(frame)
    }

    /// The limit for status, once a send has shown that it helps.
    pub fn detail(&self, now: Millis) -> Option<String> {
        let is_shown =
            |it: &FoundLimit| self.reported.is_some() && now < it.test_at + SHOWN_UNTESTED;
        let FoundLimit { limit, refused, .. } = self.found.filter(is_shown)?;
        Some(describe(limit, refused))
    }

    #[cold]
    fn learn(&mut self, frame: usize) -> Option<(bool, String)> {
        self.found.take_if(|found| frame >= found.refused);
        let Some(found) = &mut self.found else {
            let limit = self.reported.take()?;
            return Some((false, format!("sends are no longer limited to {limit} bytes")));
        };
        found.limit = found.limit.max(frame);
        // A much smaller send says nothing about the limit.
        if frame < found.limit / 4 || self.reported.is_some_and(|known| known <= found.limit) {
            return None;
        }
        self.reported = Some(found.limit);
        let text = describe(found.limit, found.refused);
        Some((true, format!("{text}; see message_bus.max_message_size on the destination")))
    }

    #[cold]
    fn conclude(&mut self, now: Millis) {
        let lost = std::mem::take(&mut self.largest_lost);
        if !std::mem::take(&mut self.is_due) {
            return;
        }
        let (limit, refused, failed_tests) = match self.found {
            Some(it) if lost > it.limit && now >= it.test_at => {
                (it.limit, it.refused.min(lost), it.failed_tests.saturating_add(1))
            }
            // The send began under an earlier limit, or held a single message.
            Some(it) if lost > it.limit => return,
            _ => ((lost / 2).max(SMALL_SEND), lost, 0),
        };
        let test_at = now + exponential_delay(FIRST_PAUSE, LONGEST_PAUSE, failed_tests);
        self.found = Some(FoundLimit { limit, refused, test_at, failed_tests });
    }
}

fn describe(limit: usize, refused: usize) -> String {
    format!(
        "sends are limited to {limit} bytes, because the destination closed the connection on \
         sends of {refused} bytes and more"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Sends as much of 8 MiB as the limit allows to a server that takes `most`. Returns the size.
    fn send(limit: &mut SendLimit, resets: &mut Resets, seconds: u64, most: usize) -> usize {
        let now = Millis(seconds * 1000);
        let frame = limit.poll(now).min(8 * MIB);
        if frame > most {
            resets.handle_reset(frame, 100);
            limit.handle_reset(now, frame, resets);
        } else {
            resets.handle_ack(frame);
            limit.handle_ack(frame);
        }
        frame
    }

    #[test]
    fn a_limit_is_found_by_halving_and_tested_ever_more_rarely() {
        let limit = &mut SendLimit::default();
        let resets = &mut Resets::default();
        let sizes = [0; 6].map(|at| send(limit, resets, at, 3 * MIB) / MIB);
        assert_eq!(sizes, [8, 8, 8, 4, 2, 2]);
        assert!(limit.detail(Millis(0)).unwrap().contains("limited to 2097152 bytes"));
        let tests = (1..300).filter(|at| send(limit, resets, *at, 3 * MIB) > 2 * MIB);
        assert_eq!(tests.collect::<Vec<_>>(), [30, 91, 212]);
    }

    #[test]
    fn a_limit_that_an_unstable_network_caused_is_lifted() {
        let limit = &mut SendLimit::default();
        let resets = &mut Resets::default();
        assert_eq!([0; 20].map(|at| send(limit, resets, at, 0))[19], SMALL_SEND);
        assert_eq!(limit.detail(Millis(0)), None, "no smaller send has passed");
        assert_eq!(send(limit, resets, 1, 8 * MIB), SMALL_SEND);
        assert_eq!([31; 2].map(|at| send(limit, resets, at, 8 * MIB))[1], 8 * MIB);
        assert_eq!(limit.detail(Millis(31_000)), None);
    }

    #[test]
    fn a_limit_is_found_although_most_sends_stay_below_it() {
        let is_suspect = |passed: usize, times: usize| {
            let mut resets = Resets::default();
            for _ in 0..RESETS {
                (0..times).for_each(|_| resets.handle_ack(passed));
                resets.handle_reset(5 * MIB, 100);
            }
            SendLimit::default().handle_reset(Millis(0), 5 * MIB, &resets)
        };
        assert!(is_suspect(4 * MIB, 10));
        assert!(!is_suspect(4 * MIB, 20), "resets this rare are the network's");
        assert!(!is_suspect(5 * MIB, 1), "that size has passed");
    }

    #[test]
    fn a_small_send_that_is_lost_beside_a_large_one_does_not_set_the_limit() {
        let mut limit = SendLimit::default();
        let mut resets = Resets::default();
        (0..3).for_each(|_| resets.handle_reset(MIB, 10));
        for _ in 0..2 {
            limit.handle_reset(Millis(0), 8 * MIB, &Resets::default());
            limit.handle_reset(Millis(0), MIB, &resets);
            assert_eq!(limit.poll(Millis(0)), 4 * MIB);
        }
    }
}
