//! The mirror copies each upstream partition with one *feed*, which relays records without decoding
//! them.
//!
//! Start with [`feed`], which holds the stage of a feed. A feed alternates between two phases:
//!
//! * [`resume`] reads the destination's log to find the position from which it is safe to send. Its
//!   steps are [`leader_discovery`], [`tail`], and then [`locate`] or [`compare`]. With balanced
//!   partitions, [`ack_check`] takes their place. [`absence`] and [`kept_copy`] cover deletions.
//! * The copy phase reads upstream in [`poll`] and writes to the destination in [`send`]. [`gap`]
//!   explains missing offsets, [`bad_record`] skips a message that cannot be copied, and
//!   [`throttle`] limits the rate. For a distant cluster, [`read_ahead`] and [`send_claims`] spread
//!   the work over several connections. [`read_back`] checks that acked messages can be read.
//!
//! Both phases work on the same [`parts`], mainly the [`upstream`] side, the [`destination`] side
//! and the [`checkpoint`]. Idle feeds rarely poll: [`watch`] wakes them when their topic changes.

mod absence;
mod ack_check;
mod bad_record;
pub(crate) mod bottleneck;
mod buffers;
pub(crate) mod checkpoint;
mod compare;
mod dead_letter;
mod destination;
mod end_check;
pub(crate) mod event;
pub(crate) mod feed;
mod findings;
mod gap;
mod health;
pub(crate) mod history;
mod kept_copy;
mod known_end;
mod leader;
mod leader_discovery;
mod locate;
mod lookup_tie;
mod parts;
mod poison;
mod poll;
mod purge;
mod query_failure;
mod query_size;
mod read_ahead;
mod read_back;
pub(crate) mod read_pool;
pub(crate) mod report;
mod resume;
mod rtt;
mod send;
pub(crate) mod send_claims;
mod source_watch;
mod spread;
mod stale_lag;
pub(crate) mod stop;
mod tail;
pub(crate) mod throttle;
pub(crate) mod topic_proof;
mod upstream;
pub(crate) mod waits;
pub(crate) mod watch;
pub(crate) mod watcher;
