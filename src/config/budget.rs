//! Divides the memory limit `max_buffered_bytes` among the shards and their feeds. The check of the
//! configuration, the daemon's start and the shards all use these functions, so they always agree.
//!
//! ```text
//! max_buffered_bytes / shards = one shard's part
//! ┌────────────────────┬───────────────┬───────────────┬─────┬───────────────────────────┐
//! │ SHARD_RESERVE      │ FEED_SHARE    │ FEED_SHARE    │  …  │ pool of the feeds whose    │
//! │ never polled into  │ feed 1 always │ feed 2 always │     │ destination moves          │
//! └────────────────────┴───────────────┴───────────────┴─────┴───────────────────────────┘
//! ```
//!
//! The reserve is kept for queries. A feed's share lets it make progress whatever the other feeds
//! do, and the pool is open only to feeds whose destination accepts data. If there are more feeds
//! than shares, they take turns, so a memory limit never restricts the number of partitions.

use super::value::show_size;

/// The bytes that the holder of the oversize permit may buffer beyond the shard's limit. They
/// suffice for the largest message that Iggy accepts.
pub const OVERSIZE_PERMIT_BYTES: u64 = 64 * 1024 * 1024 + 64 * 1024;
/// The bytes that every shard keeps for resume comparisons and other queries; polls never use them.
/// They are lent in order of request, and a feed waits if too few are free. 8 MiB let seven feeds
/// compare their last MiB at once.
pub const SHARD_RESERVE: u64 = 8 << 20;

/// What a feed may hold outside the pool: an idle or stuck feed can still read one ordinary
/// message.
pub const FEED_SHARE: u64 = 256 << 10;

/// What `max_buffered_bytes = "auto"` gives each shard if memory allows. It fills a long path.
pub(crate) const SHARD_BUFFERS: u64 = 128 << 20;
/// The size up to which a mirror's sends grow on a long path, unless `max_batch_bytes` is set. A
/// poll reserves half as much again, and its reply must fit a frame of 64 MiB.
pub(crate) const LARGEST_BATCH: u32 = 40 << 20;
/// The size of such sends that shards are planned for. They grow only into memory that is free.
pub(crate) const USUAL_BATCH: u32 = 8 << 20;
/// The same limit for a routed source. It is lower, because merging copies the batches.
pub(crate) const LARGEST_ROUTED_SEND: u32 = 16 << 20;

/// So many shares are set aside even if they leave the pool less than half of the buffers.
const FEW_SHARES: u64 = 64;

/// The batches that a shard's pool should hold under `shards = "auto"`: one is sent while the next
/// is read.
const POOL_BATCHES: u64 = 2;

/// The batch size to plan for, given a mirror's `max_batch_bytes`.
pub(crate) fn planned_batch(max_batch_bytes: u32) -> u32 {
    if max_batch_bytes == LARGEST_BATCH { USUAL_BATCH } else { max_batch_bytes }
}

/// `max_buffered_bytes` is too small for the shards and feeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "daemon.max_buffered_bytes: {}; expected {}; {}",
    self.seen(), self.expected(), self.advice()
)]
pub struct BudgetShort {
    /// `max_buffered_bytes` as configured.
    pub given: u64,
    /// The number of shards.
    pub shards: u16,
    /// Feeds on the fullest shard.
    pub feeds_per_shard: u32,
    /// The smallest sufficient value for these shards and feeds.
    pub needed: u64,
}

/// The bytes of a shard's part that are left for all its feeds; `None` if their guaranteed shares
/// do not fit.
pub fn pool(part: u64, feeds: u64) -> Option<u64> {
    part.checked_sub(SHARD_RESERVE)?.checked_sub(feeds.saturating_mul(FEED_SHARE))
}

/// The bytes of one shard's part that are set aside for shares: one share for each feed, but for
/// many feeds no more than half of what the reserve leaves.
pub(crate) fn shares(part: u64, feeds: u64) -> u64 {
    let polls = part.saturating_sub(SHARD_RESERVE);
    let most = (polls / 2).max(FEW_SHARES * FEED_SHARE).min(polls);
    feeds.saturating_mul(FEED_SHARE).min(most)
}

/// What the reserve and the [`shares`] leave of one shard's part.
pub(crate) fn common_pool(part: u64, feeds: u64) -> u64 {
    part.saturating_sub(SHARD_RESERVE) - shares(part, feeds)
}

/// Whether every shard has its reserve and one share, which any number of feeds can run with.
pub(crate) fn check_minimum(given: u64, shards: u16) -> Result<(), BudgetShort> {
    check(given, shards, 1)
}

/// Whether every shard has its reserve and every feed its share, with `feeds_per_shard` feeds on
/// the fullest shard. Zero shards count as one.
pub fn check(given: u64, shards: u16, feeds_per_shard: u32) -> Result<(), BudgetShort> {
    let shards = shards.max(1);
    let part = given / u64::from(shards);
    if pool(part, u64::from(feeds_per_shard)).is_some() {
        return Ok(());
    }
    let least = SHARD_RESERVE + u64::from(feeds_per_shard) * FEED_SHARE;
    Err(BudgetShort { given, shards, feeds_per_shard, needed: least * u64::from(shards) })
}

/// The shard count for `"auto"`: the most shards, up to `allowed`, whose pools each hold
/// `POOL_BATCHES` batches of the largest size, and at least one. `feeds_per_shard` gives the
/// feeds on the fullest shard for a shard count.
pub fn auto_shards(
    given: u64,
    allowed: u16,
    max_batch_bytes: u64,
    feeds_per_shard: impl Fn(u16) -> u32,
) -> u16 {
    let is_roomy = |shards: &u16| {
        let part = given / u64::from(*shards);
        let pool = common_pool(part, u64::from(feeds_per_shard(*shards)));
        check_minimum(given, *shards).is_ok()
            && pool >= max_batch_bytes.saturating_mul(POOL_BATCHES)
    };
    (1..=allowed).rev().find(is_roomy).unwrap_or(1)
}

impl BudgetShort {
    /// What was seen.
    pub fn seen(&self) -> String {
        format!(
            "{} split over {} leaves {} bytes each",
            show_size(self.given),
            count(u64::from(self.shards), "shard"),
            self.given / u64::from(self.shards.max(1)),
        )
    }

    /// What would have been right.
    pub fn expected(&self) -> String {
        let feeds = match self.feeds_per_shard {
            1 => "its feeds".to_owned(),
            feeds => format!("each of {feeds} feeds"),
        };
        format!(
            "at least {}: on each shard {} in reserve plus {} for {feeds}",
            show_size(self.needed),
            show_size(SHARD_RESERVE),
            show_size(FEED_SHARE),
        )
    }

    /// What to do.
    pub fn advice(&self) -> String {
        format!("set max_buffered_bytes = \"{}\" or more, or fewer shards", show_size(self.needed))
    }
}

fn count(number: u64, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_pool_is_what_reserve_and_shares_leave() {
        assert_eq!(pool(32 * MIB, 16), Some(20 * MIB));
        assert_eq!(pool(SHARD_RESERVE + FEED_SHARE, 1), Some(0));
        assert_eq!(pool(SHARD_RESERVE + FEED_SHARE, 2), None);
        assert_eq!(pool(SHARD_RESERVE - 1, 0), None);
    }

    #[test]
    fn many_feeds_leave_half_of_the_buffers_to_the_pool() {
        let split = |part, feeds| (shares(part, feeds), common_pool(part, feeds));
        assert_eq!(split(128 * MIB, 16), (4 * MIB, 116 * MIB));
        assert_eq!(split(128 * MIB, 500), (60 * MIB, 60 * MIB));
        assert_eq!(split(128 * MIB, 4096), (60 * MIB, 60 * MIB));
        assert_eq!(split(9 * MIB, 4096), (MIB, 0));
    }

    #[test]
    fn needed_is_the_least_that_is_accepted() {
        for (shards, feeds) in [(1, 1), (2, 2), (7, 10), (64, 1)] {
            let short = check(1, shards, feeds).unwrap_err();
            assert_eq!(check(short.needed, shards, feeds), Ok(()));
            assert_eq!(check(short.needed - 1, shards, feeds).unwrap_err().needed, short.needed);
        }
    }

    #[test]
    fn a_short_budget_says_its_figures() {
        let text = check(16 << 20, 2, 2).unwrap_err().to_string();
        for figure in ["16MiB", "2 shards", "8388608", "17MiB", "8MiB", "256KiB", "2 feeds"] {
            assert!(text.contains(figure), "{figure} not in {text}");
        }
    }

    #[test]
    fn auto_leaves_every_shard_a_pool_of_two_batches() {
        let auto = |given, allowed, batch, feeds| auto_shards(given, allowed, batch, |_| feeds);
        assert_eq!(auto(128 * MIB, 64, 8 * MIB, 4), 5);
        assert_eq!(auto(128 * MIB, 2, 8 * MIB, 4), 2, "no more than there are");
        assert_eq!(auto(128 * MIB, 64, MIB, 4), 11);
        assert_eq!(auto(128 * MIB, 64, 60 * MIB, 4), 1, "one at least, however small");
        assert_eq!(auto(8 * MIB, 64, 8 * MIB, 4), 1);
        let spread = |shards: u16| 160_u32.div_ceil(u32::from(shards));
        assert_eq!(auto_shards(128 * MIB, 64, 8 * MIB, spread), 3, "feeds take their shares first");
    }
}
