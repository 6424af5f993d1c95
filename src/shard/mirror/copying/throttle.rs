//! Paces the polls of a source with `max_bytes_per_second`.
//!
//! The control thread gives each shard a part of the limit, which fills that shard's token
//! [`ByteTokenBucket`]. Before a poll, a feed's [`Throttle`] books the expected bytes, and the poll
//! goes out once the bucket has covered all earlier bookings. Feeds therefore take turns, and a
//! message of any size can pass. The reply corrects the booking, so that later polls wait for what
//! was really read.

use std::time::Duration;

use crate::time::Millis;

/// The token bucket holds at most the bytes that the rate supplies in this time, and one poll asks
/// for no more. A waiting feed also checks again this often, because a smaller reply than expected
/// or a new rate may have shortened its wait.
const BURST_TIME: Duration = Duration::from_millis(250);
/// A feed that has not tried to poll for this long loses the bytes that it had booked in the token
/// bucket, and no longer shows as throttled.
const BOOKING_LIFETIME: Duration = Duration::from_secs(1);

/// The token bucket of one source on one shard.
#[derive(Debug, Default)]
pub(crate) struct ByteTokenBucket {
    /// Bytes per second.
    bytes_per_second: u64,
    filled_at: Millis,
    /// The total that the rate limit has added to the bucket so far, in thousandths of a byte. It
    /// is corrected whenever a reply is smaller or larger than its poll had booked.
    supplied_millibytes: i128,
    /// The total that feeds have booked so far, in thousandths of a byte.
    booked_millibytes: i128,
}

fn to_millibytes(bytes: u64) -> i128 {
    i128::from(bytes) * 1000
}

impl ByteTokenBucket {
    pub fn set_rate(&mut self, now: Millis, rate: u64) {
        self.fill(now);
        self.bytes_per_second = rate;
    }

    fn burst_millibytes(&self) -> i128 {
        i128::from(self.bytes_per_second) * BURST_TIME.as_millis() as i128
    }

    fn fill(&mut self, now: Millis) {
        let passed = now.since(std::mem::replace(&mut self.filled_at, now));
        let supplied = self.supplied_millibytes
            + i128::from(self.bytes_per_second) * passed.as_millis() as i128;
        self.supplied_millibytes = supplied.min(self.booked_millibytes + self.burst_millibytes());
    }

    /// The bytes in the token bucket that no feed has booked for a poll.
    fn unbooked_bytes(&self) -> u64 {
        u64::try_from((self.supplied_millibytes - self.booked_millibytes) / 1000).unwrap_or(0)
    }

    /// The most bytes that a feed may book for one poll. The amount shrinks as more feeds wait, so
    /// that even a thousand feeds each get to poll within seconds.
    fn max_booking_bytes(&self) -> u64 {
        let slice = self.burst_millibytes() as f64;
        let queued = (self.booked_millibytes - self.supplied_millibytes).max(0) as f64;
        ((slice / (1.0 + queued / slice).powi(2) / 1000.0) as u64).max(1)
    }

    /// How long it takes until the rate has supplied the total `booked_before`, but at most
    /// [`BURST_TIME`].
    fn time_until_supplied(&self, booked_before: i128) -> Duration {
        let millis = (booked_before - self.supplied_millibytes)
            / i128::from(self.bytes_per_second.max(1))
            + 1;
        Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)).min(BURST_TIME)
    }
}

/// The sizes, in bytes, of the poll that a feed would send if it had no rate limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PollByteDemand {
    /// The most bytes that the reply could have.
    pub max_reply_bytes: u64,
    /// The bytes that upstream is known to have ready.
    pub known_backlog_bytes: u64,
    /// The estimated bytes of one message.
    pub bytes_per_message: u64,
}

#[derive(Clone, Copy, Debug)]
struct RateLimitBooking {
    /// The total of all earlier bookings. The poll may go out once the bucket has supplied that
    /// much.
    earlier_booked_millibytes: i128,
    /// The bytes booked for the poll, or `None` if the feed lets the other feeds go first because
    /// an earlier reply exceeded its share.
    bytes: Option<u64>,
}

/// One feed's part in the rate limit: the bytes that it has booked in the source's
/// [`ByteTokenBucket`], and its place among the feeds that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    pub is_enabled: bool,
    /// A new rate from the control thread. The feed's next turn passes it to the bucket.
    pub new_rate: Option<u64>,
    /// Whether a topic lookup has shown a new message that the reader does not know of yet.
    pub expects_message: bool,
    booking: Option<RateLimitBooking>,
    last_poll_attempt_at: Millis,
    last_delayed_at: Option<Millis>,
    /// The bytes that were booked for the poll in flight.
    booked_bytes_in_flight: u64,
    /// The bytes by which the latest reply exceeded the feed's share, because of a large message.
    /// The feed lets other feeds go first until it has made up for them.
    overdrawn_bytes: u64,
    max_booking_bytes: u64,
}

impl Throttle {
    /// Returns how many messages the next poll may ask for, or else the time at which to ask again.
    pub fn admit_poll(
        &mut self,
        bucket: &mut ByteTokenBucket,
        now: Millis,
        demand: PollByteDemand,
    ) -> Result<u64, Millis> {
        bucket.fill(now);
        if now.since(std::mem::replace(&mut self.last_poll_attempt_at, now)) > BOOKING_LIFETIME {
            self.booking = None;
        }
        // The loop ends, because a feed gives up its booking only while other feeds are queued, and
        // its next booking then has to wait for them.
        let wait = loop {
            if bucket.bytes_per_second == 0 {
                break BURST_TIME;
            }
            let booking = self.booking.unwrap_or_else(|| self.book_poll_bytes(bucket, demand));
            self.booking = Some(booking);
            match booking.bytes {
                _ if bucket.supplied_millibytes < booking.earlier_booked_millibytes => {
                    break bucket.time_until_supplied(booking.earlier_booked_millibytes);
                }
                Some(bytes) => return Ok((bytes / demand.bytes_per_message.max(1)).max(1)),
                None => self.booking = None,
            }
        };
        self.last_delayed_at = Some(now);
        Err(now + wait)
    }

    fn book_poll_bytes(
        &mut self,
        bucket: &mut ByteTokenBucket,
        demand: PollByteDemand,
    ) -> RateLimitBooking {
        let booked_before = bucket.booked_millibytes;
        self.max_booking_bytes = bucket.max_booking_bytes();
        if self.overdrawn_bytes >= self.max_booking_bytes
            && bucket.supplied_millibytes < booked_before
        {
            self.overdrawn_bytes -= self.max_booking_bytes;
            return RateLimitBooking { earlier_booked_millibytes: booked_before, bytes: None };
        }
        // A poll that expects no message books only bytes that no other feed wants. Otherwise idle
        // feeds would delay those with a backlog.
        let expected = if self.expects_message { demand.bytes_per_message } else { 0 };
        let known = demand.known_backlog_bytes.max(expected);
        let wanted = known
            .max(bucket.unbooked_bytes())
            .min(demand.max_reply_bytes)
            .min(self.max_booking_bytes);
        let bytes = wanted.max(known.min(demand.bytes_per_message));
        bucket.booked_millibytes += to_millibytes(bytes);
        RateLimitBooking { earlier_booked_millibytes: booked_before, bytes: Some(bytes) }
    }

    /// Records that the admitted poll was sent.
    pub fn handle_poll(&mut self) {
        self.booked_bytes_in_flight =
            self.booking.take().and_then(|booking| booking.bytes).unwrap_or(0);
        self.expects_message = false;
    }

    /// Corrects the booking of the poll in flight to the `bytes` that its reply really had.
    pub fn handle_reply(&mut self, bucket: &mut ByteTokenBucket, now: Millis, bytes: u64) {
        bucket.fill(now);
        bucket.supplied_millibytes +=
            to_millibytes(std::mem::take(&mut self.booked_bytes_in_flight)) - to_millibytes(bytes);
        self.overdrawn_bytes = bytes.saturating_sub(self.max_booking_bytes);
    }

    /// Whether the rate limit has delayed a poll of this feed recently.
    pub fn has_delayed_recently(&self, now: Millis) -> bool {
        self.last_delayed_at.is_some_and(|at| now.since(at) <= BOOKING_LIFETIME)
    }

    /// Whether the feed has booked bytes for a poll that it has not sent yet.
    pub fn is_queued(&self) -> bool {
        self.booking.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 100_000;

    /// Feeds with an endless backlog of messages of these sizes, or idle ones for size 0, and a
    /// round trip of 20 ms. Returns the time, the feed and the bytes of each reply.
    fn run(sizes: &[u64], seconds: u64) -> Vec<(u64, usize, u64)> {
        let mut bucket = ByteTokenBucket::default();
        bucket.set_rate(Millis(0), RATE);
        let feed = |size: &u64| (*size, Throttle::default(), 5000, None);
        let mut feeds = sizes.iter().map(feed).collect::<Vec<_>>();
        let mut replies = Vec::new();
        for now in 5000..5000 + seconds * 1000 {
            for (index, (size, throttle, due, reply)) in feeds.iter_mut().enumerate() {
                if *due > now {
                    continue;
                }
                if let Some(bytes) = reply.take() {
                    throttle.handle_reply(&mut bucket, Millis(now), bytes);
                    replies.push((now, index, bytes));
                }
                let known = if *size == 0 { 0 } else { 8 << 20 };
                let demand = PollByteDemand {
                    max_reply_bytes: 8 << 20,
                    known_backlog_bytes: known,
                    bytes_per_message: (*size + *size / 4).max(64),
                };
                match throttle.admit_poll(&mut bucket, Millis(now), demand) {
                    Ok(count) => {
                        throttle.handle_poll();
                        *due = now + 20;
                        *reply = Some(count * *size);
                    }
                    Err(at) => *due = at.0,
                }
            }
        }
        replies
    }

    fn bytes_of(replies: &[(u64, usize, u64)], feed: usize) -> u64 {
        replies.iter().filter(|it| it.1 == feed).map(|it| it.2).sum()
    }

    #[test]
    fn the_limit_is_reached_and_holds_over_any_three_seconds() {
        let beside_idle = [&[100][..], &[0; 50]].concat();
        for sizes in [&[100][..], &[100, 1000, 5000], &[200; 300], &beside_idle] {
            let replies = run(sizes, 20);
            let within = |from: u64, span: u64| -> u64 {
                let is_within = |it: &&(u64, usize, u64)| (from..from + span).contains(&it.0);
                replies.iter().filter(is_within).map(|it| it.2).sum()
            };
            let most = (5000..22_000).step_by(100).map(|from| within(from, 3000)).max().unwrap();
            assert!(most <= 3 * RATE + RATE / 2, "{most} bytes with {} feeds", sizes.len());
            let all = within(5000, 20_000);
            assert!(all >= 19 * RATE, "{all} bytes with {} feeds", sizes.len());
        }
    }

    #[test]
    fn feeds_get_equal_bytes_whatever_the_size_of_their_messages() {
        let replies = run(&[100, 2000, 100, 150_000], 120);
        for feed in 0..4 {
            let share = bytes_of(&replies, feed) * 100 / (120 * RATE);
            assert!((15..=35).contains(&share), "feed {feed} got {share} %");
        }
    }

    #[test]
    fn a_message_above_the_allowance_of_a_second_passes_and_the_next_one_waits_for_it() {
        let times: Vec<u64> = run(&[5 * RATE], 18).iter().map(|it| it.0).collect();
        assert_eq!((times.len(), times[0]), (4, 5020));
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 4700), "{times:?}");
    }

    #[test]
    fn nothing_passes_without_a_rate_and_an_old_place_is_not_kept() {
        let mut bucket = ByteTokenBucket::default();
        let demand =
            PollByteDemand { max_reply_bytes: 900, known_backlog_bytes: 900, bytes_per_message: 9 };
        let [mut one, mut other] = [(); 2].map(|()| Throttle::default());
        assert_eq!(one.admit_poll(&mut bucket, Millis(0), demand), Err(Millis(250)));
        assert!(one.has_delayed_recently(Millis(900)) && !one.has_delayed_recently(Millis(1100)));
        bucket.set_rate(Millis(0), 360);
        assert_eq!(one.admit_poll(&mut bucket, Millis(0), demand), Ok(10));
        assert!(other.admit_poll(&mut bucket, Millis(5000), demand).is_ok());
        other.handle_poll();
        other.handle_reply(&mut bucket, Millis(5000), 200);
        assert!(one.admit_poll(&mut bucket, Millis(5000), demand).is_err());
    }
}
