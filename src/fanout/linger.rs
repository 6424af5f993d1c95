//! Decides when to close the open batch and send it, much like `linger.ms` in a Kafka producer.
//!
//! A row is sent at once if everything before it is acknowledged. While sends are outstanding, or
//! while the row rate is high, rows wait for a few milliseconds. They would have to wait anyway,
//! because a partition has only one send in flight (I2), and one request then carries hundreds of
//! rows instead of a dozen.

use std::time::Duration;

use crate::time::Millis;

/// The longest time that a batch stays open while earlier sends are outstanding.
pub const LINGER: Duration = Duration::from_millis(4);
/// The longest time that a batch stays open at a high row rate. It is longer than [`LINGER`]
/// because each batch costs one send per destination and one save.
pub const LINGER_THICK: Duration = Duration::from_millis(10);
/// The longest time that a batch stays open if sending it would reach the limit of batches in
/// flight. The source stops reading at that limit, so on a long round trip the last batch should be
/// a full one, and not one of a few rows.
pub const LINGER_LAST: Duration = Duration::from_secs(1);
/// The rate, in bytes of records per millisecond, from which the row rate counts as high.
pub const THICK: usize = 8 * 1024;
/// A high row rate counts as over if the next batch opens later than this after the previous one
/// closed.
pub const FOLLOWS: Duration = Duration::from_millis(4);

/// The state of the batch under construction.
#[derive(Clone, Copy, Debug)]
pub struct Open {
    /// Whether the batch has rows. A batch without rows only advances the source's position.
    pub has_messages: bool,
    /// Whether sends of earlier batches are outstanding.
    pub is_busy: bool,
    /// Whether sending this batch reaches the limit of batches in flight.
    pub is_last: bool,
    /// The extra time for which a source with a backlog wants the batch to stay open, so that the
    /// rows of its next reads join this batch.
    pub patience: Duration,
}

impl Open {
    /// Creates the state of an open batch, while `in_flight` earlier batches are being sent and
    /// `most` is the limit of batches in flight.
    pub fn new(has_messages: bool, in_flight: usize, most: usize) -> Open {
        let is_busy = in_flight > 0;
        let is_last = has_messages && is_busy && in_flight + 1 >= most;
        Open { has_messages, is_busy, is_last, patience: Duration::ZERO }
    }
}

/// Decides when each batch of one feed is closed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Linger {
    /// When the current batch was opened.
    batch_opened_at: Option<Millis>,
    previous_batch_closed_at: Millis,
    /// Whether the last batch was filled fast enough for the row rate to count as high, so that the
    /// next batch stays open longer.
    is_row_rate_high: bool,
}

impl Linger {
    /// The time at which to close the batch, or `None` to close it now. The caller may close it
    /// sooner, when it is full or an ack arrives.
    pub fn until(&mut self, now: Millis, open: Open) -> Option<Millis> {
        let opened_at = *self.batch_opened_at.get_or_insert(now);
        let continues_high_rate =
            self.is_row_rate_high && opened_at.since(self.previous_batch_closed_at) <= FOLLOWS;
        let linger = match (continues_high_rate, open.is_busy || !open.has_messages) {
            _ if open.is_last => LINGER_LAST,
            _ if !open.patience.is_zero() => LINGER_THICK + open.patience,
            (true, _) => LINGER_THICK,
            (false, true) => LINGER,
            (false, false) => return None,
        };
        Some(opened_at + linger).filter(|until| now < *until)
    }

    /// Records that a batch of `bytes` was closed, and updates the estimate of the row rate.
    pub fn closed(&mut self, now: Millis, bytes: usize) {
        let millis = now.since(self.previous_batch_closed_at).as_millis().max(1);
        let rate = u128::try_from(bytes).unwrap_or(u128::MAX) / millis;
        self.is_row_rate_high = rate >= THICK as u128;
        self.batch_opened_at = None;
        self.previous_batch_closed_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Open =
        Open { has_messages: true, is_busy: false, is_last: false, patience: Duration::ZERO };
    const BUSY: Open = Open { is_busy: true, ..IDLE };

    #[test]
    fn a_row_that_finds_everything_acked_goes_at_once() {
        let mut linger = Linger::default();
        for at in (0..1_000).step_by(2) {
            assert_eq!(linger.until(Millis(at), IDLE), None);
            linger.closed(Millis(at), 300);
        }
    }

    #[test]
    fn transactions_of_some_rows_now_and_then_are_not_delayed() {
        let mut linger = Linger::default();
        for at in (10..1_000).step_by(10) {
            assert_eq!(linger.until(Millis(at), IDLE), None);
            linger.closed(Millis(at), 8 * THICK);
        }
    }

    #[test]
    fn while_sends_are_out_rows_gather_until_they_are_acked_or_the_time_is_over() {
        let mut linger = Linger::default();
        assert_eq!(linger.until(Millis(10), BUSY), Some(Millis(14)));
        assert_eq!(linger.until(Millis(12), BUSY), Some(Millis(14)), "counted from the first row");
        assert_eq!(linger.until(Millis(12), IDLE), None, "acked");
        assert_eq!(linger.until(Millis(14), BUSY), None, "its time is over");
        linger.closed(Millis(14), 300);
        assert_eq!(linger.until(Millis(15), BUSY), Some(Millis(19)), "the next one begins anew");
    }

    #[test]
    fn rows_that_come_thick_gather_until_that_ends() {
        let mut linger = Linger::default();
        assert_eq!(linger.until(Millis(100), IDLE), None, "the first goes at once");
        linger.closed(Millis(100), THICK);
        assert_eq!(linger.until(Millis(101), IDLE), None, "alone it was no stream");
        linger.closed(Millis(101), THICK);
        for round in 0..10 {
            let at = 101 + round * 11;
            assert_eq!(linger.until(Millis(at + 1), IDLE), Some(Millis(at + 11)), "{round}");
            assert_eq!(linger.until(Millis(at + 11), IDLE), None, "{round}");
            linger.closed(Millis(at + 11), 11 * THICK);
        }
        let last = 101 + 10 * 11;
        assert_eq!(linger.until(Millis(last + 5), IDLE), None, "nothing came for some time");
        linger.closed(Millis(last + 5), 300);
        assert_eq!(linger.until(Millis(last + 6), IDLE), None, "the last one was small");
    }

    #[test]
    fn the_last_batch_that_may_go_out_is_closed_when_it_is_full_or_another_is_acked() {
        let mut linger = Linger::default();
        let mut closed = 0;
        // Nothing is acked for 200 ms, a row comes every millisecond.
        for at in 0..200 {
            if linger.until(Millis(at), Open::new(true, closed, 8)).is_none() {
                linger.closed(Millis(at), 300);
                closed += 1;
            }
        }
        assert_eq!(closed, 7, "one may still be filled");
        assert_eq!(linger.until(Millis(200), Open::new(true, 6, 8)), None, "one is acked");
        linger.closed(Millis(200), 300);
        let last = Open::new(true, 7, 8);
        assert_eq!(linger.until(Millis(201), last), Some(Millis(201) + LINGER_LAST));
        assert_eq!(linger.until(Millis(201) + LINGER_LAST, last), None, "but not for ever");
    }

    #[test]
    fn late_rows_wait_for_the_next_read_until_a_fresh_one_joins_them() {
        let mut linger = Linger::default();
        let patience = Duration::from_millis(32);
        assert_eq!(linger.until(Millis(100), Open { patience, ..IDLE }), Some(Millis(142)));
        assert_eq!(linger.until(Millis(101), IDLE), None);
    }

    #[test]
    fn a_single_batch_at_a_time_goes_at_once_when_nothing_is_out() {
        assert_eq!(Linger::default().until(Millis(0), Open::new(true, 0, 1)), None);
        assert!(!Open::new(false, 7, 8).is_last, "a position alone takes no place");
    }

    #[test]
    fn a_position_without_rows_is_in_no_hurry() {
        let mut linger = Linger::default();
        let open = Open::new(false, 0, 8);
        assert_eq!(linger.until(Millis(3), open), Some(Millis(7)));
        assert_eq!(linger.until(Millis(7), open), None);
    }
}
