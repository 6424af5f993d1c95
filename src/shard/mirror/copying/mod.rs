//! The phase in which a feed reads upstream in [`poll`] and writes to the destination in [`send`].
//!
//! [`gap`] explains missing offsets, [`bad_record`] skips a message that cannot be copied, and
//! [`throttle`] limits the rate. For a distant cluster, [`read_ahead`], [`send_claims`] and
//! [`staging`] spread the work over several connections. [`read_back`] checks that acked messages
//! can be read.

pub(super) mod bad_record;
pub(crate) mod bottleneck;
pub(super) mod dead_letter;
pub(super) mod findings;
pub(super) mod gap;
pub(super) mod later_tie;
pub(super) mod poll;
pub(super) mod poll_size;
pub(crate) mod probe;
pub(super) mod read_ahead;
pub(super) mod read_back;
pub(crate) mod read_pool;
pub(super) mod send;
pub(crate) mod send_claims;
pub(crate) mod staging;
pub(crate) mod throttle;
mod unreadable;
