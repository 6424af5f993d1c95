//! Paces the polls of a source with `max_bytes_per_second`.
//!
//! The control thread gives each shard a part of the limit, which fills that shard's [`Bucket`].
//! Before a poll, a feed's [`Throttle`] books the expected bytes, and the poll goes out once the
//! bucket has covered all earlier bookings. Feeds therefore take turns, and a message of any size
//! passes. The reply corrects the booking, so the later polls wait for what was really read.

use std::time::Duration;

use crate::time::Millis;

/// The bucket saves up, and one poll asks for, at most the allowance of this time. A waiting feed
/// also looks again this often, because a correction or a new rate may have shortened its wait.
const SLICE: Duration = Duration::from_millis(250);
/// A feed that has not asked for this long has lost its place, and no longer shows as throttled.
const PATIENCE: Duration = Duration::from_secs(1);

/// The allowance of one source on one shard.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    /// Bytes per second.
    rate: u64,
    filled_at: Millis,
    /// The sum of the allowance so far, less the corrections, in thousandths of a byte.
    supplied: i128,
    /// The sum of the bookings so far, in the same unit.
    booked: i128,
}

fn thousandths(bytes: u64) -> i128 {
    i128::from(bytes) * 1000
}

impl Bucket {
    pub fn set_rate(&mut self, now: Millis, rate: u64) {
        self.fill(now);
        self.rate = rate;
    }

    fn slice(&self) -> i128 {
        i128::from(self.rate) * SLICE.as_millis() as i128
    }

    fn fill(&mut self, now: Millis) {
        let passed = now.since(std::mem::replace(&mut self.filled_at, now));
        let supplied = self.supplied + i128::from(self.rate) * passed.as_millis() as i128;
        self.supplied = supplied.min(self.booked + self.slice());
    }

    /// The bytes that nobody has booked.
    fn spare(&self) -> u64 {
        u64::try_from((self.supplied - self.booked) / 1000).unwrap_or(0)
    }

    /// The bytes of one turn. Turns shrink as the queue grows, so that a round of a thousand feeds
    /// takes seconds.
    fn turn_size(&self) -> u64 {
        let (slice, queued) = (self.slice() as f64, (self.booked - self.supplied).max(0) as f64);
        ((slice / (1.0 + queued / slice).powi(2) / 1000.0) as u64).max(1)
    }

    /// How long until the bookings up to `place` are covered, at most [`SLICE`].
    fn wait_for(&self, place: i128) -> Duration {
        let millis = (place - self.supplied) / i128::from(self.rate.max(1)) + 1;
        Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)).min(SLICE)
    }
}

/// The poll that a feed would send without a limit, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// What the poll could bring.
    pub most: u64,
    /// What upstream is known to hold of that.
    pub known: u64,
    /// The estimate for one message.
    pub message: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ticket {
    /// The sum of the earlier bookings.
    place: i128,
    /// The booked bytes, or `None` for a turn that the feed sits out.
    bytes: Option<u64>,
}

/// One feed's place in the queue of its [`Bucket`].
#[derive(Debug, Default)]
pub(super) struct Throttle {
    pub is_on: bool,
    /// A rate for the bucket, which the feed's next turn passes on.
    pub new_rate: Option<u64>,
    /// A lookup has shown a new message, which the reader does not know of.
    pub expects_message: bool,
    ticket: Option<Ticket>,
    asked_at: Millis,
    waited_at: Option<Millis>,
    /// The booking of the poll in flight.
    in_flight: u64,
    /// Bytes that large messages took beyond the feed's share. It skips turns to pay them back.
    excess: u64,
    turn_size: u64,
}

impl Throttle {
    /// How many messages the next poll may ask for, or when to ask again.
    pub fn admit(&mut self, bucket: &mut Bucket, now: Millis, it: Demand) -> Result<u64, Millis> {
        bucket.fill(now);
        if now.since(std::mem::replace(&mut self.asked_at, now)) > PATIENCE {
            self.ticket = None;
        }
        // Ends because only a queue makes a feed sit out, and a queue also makes it wait.
        let wait = loop {
            if bucket.rate == 0 {
                break SLICE;
            }
            let ticket = self.ticket.unwrap_or_else(|| self.book(bucket, it));
            self.ticket = Some(ticket);
            match ticket.bytes {
                _ if bucket.supplied < ticket.place => break bucket.wait_for(ticket.place),
                Some(bytes) => return Ok((bytes / it.message.max(1)).max(1)),
                None => self.ticket = None,
            }
        };
        self.waited_at = Some(now);
        Err(now + wait)
    }

    fn book(&mut self, bucket: &mut Bucket, demand: Demand) -> Ticket {
        let place = bucket.booked;
        self.turn_size = bucket.turn_size();
        if self.excess >= self.turn_size && bucket.supplied < place {
            self.excess -= self.turn_size;
            return Ticket { place, bytes: None };
        }
        // A poll that expects nothing books only spare bytes, or idle feeds would fill the queue.
        let known = demand.known.max(if self.expects_message { demand.message } else { 0 });
        let wanted = known.max(bucket.spare()).min(demand.most).min(self.turn_size);
        let bytes = wanted.max(known.min(demand.message));
        bucket.booked += thousandths(bytes);
        Ticket { place, bytes: Some(bytes) }
    }

    /// The poll has gone out.
    pub fn handle_poll(&mut self) {
        self.in_flight = self.ticket.take().and_then(|ticket| ticket.bytes).unwrap_or(0);
        self.expects_message = false;
    }

    /// Its reply had this many bytes that count.
    pub fn handle_reply(&mut self, bucket: &mut Bucket, now: Millis, bytes: u64) {
        bucket.fill(now);
        bucket.supplied += thousandths(std::mem::take(&mut self.in_flight)) - thousandths(bytes);
        self.excess = bytes.saturating_sub(self.turn_size);
    }

    /// Whether the limit has delayed a poll just now.
    pub fn is_holding(&self, now: Millis) -> bool {
        self.waited_at.is_some_and(|at| now.since(at) <= PATIENCE)
    }

    /// Whether the feed waits for its turn.
    pub fn is_queued(&self) -> bool {
        self.ticket.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 100_000;

    /// Feeds with an endless backlog of messages of these sizes, or idle ones for size 0, and a
    /// round trip of 20 ms. Returns the time, the feed and the bytes of each reply.
    fn run(sizes: &[u64], seconds: u64) -> Vec<(u64, usize, u64)> {
        let mut bucket = Bucket::default();
        bucket.set_rate(Millis(0), RATE);
        let feed = |size: &u64| (*size, Throttle::default(), 5000, None);
        let (mut feeds, mut replies) = (sizes.iter().map(feed).collect::<Vec<_>>(), Vec::new());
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
                let demand = Demand { most: 8 << 20, known, message: (*size + *size / 4).max(64) };
                match throttle.admit(&mut bucket, Millis(now), demand) {
                    Ok(count) => {
                        throttle.handle_poll();
                        (*due, *reply) = (now + 20, Some(count * *size));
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
        let (mut bucket, demand) =
            (Bucket::default(), Demand { most: 900, known: 900, message: 9 });
        let [mut one, mut other] = [(); 2].map(|()| Throttle::default());
        assert_eq!(one.admit(&mut bucket, Millis(0), demand), Err(Millis(250)));
        assert!(one.is_holding(Millis(900)) && !one.is_holding(Millis(1100)));
        bucket.set_rate(Millis(0), 360);
        assert_eq!(one.admit(&mut bucket, Millis(0), demand), Ok(10));
        assert!(other.admit(&mut bucket, Millis(5000), demand).is_ok());
        other.handle_poll();
        other.handle_reply(&mut bucket, Millis(5000), 200);
        assert!(one.admit(&mut bucket, Millis(5000), demand).is_err());
    }
}
