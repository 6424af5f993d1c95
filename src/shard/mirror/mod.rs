//! The mirror: one feed for each upstream partition, which relays records without decoding them.
//!
//! Start with [`feed`], the coordinator. A feed alternates between two phases:
//!
//! * [`resume`] finds out where it is safe to send, with [`leader_discovery`], [`tail`], [`locate`]
//!   and [`compare`] as its steps. Feeds that resume together share their [`lookups`].
//! * The copy phase reads in [`poll`] (with [`gap`]) and writes in [`send`]. [`throttle`] paces the
//!   polls, and [`bad_record`] leaves out a message that cannot be copied. On a long path,
//!   [`read_ahead`] reads a backlog over the connections of a [`read_pool`], and
//!   [`send_claims`] spreads the busy feeds over the connections to the destination.
//!
//! Both phases work on the parts in [`parts`]. [`watch`] serves all idle feeds of a shard, with a
//! [`topic_watch`] for each topic, or with [`waits`] where the server can announce new messages.

mod bad_record;
pub(crate) mod bottleneck;
mod buffers;
mod compare;
mod dead_letter;
pub(crate) mod event;
pub(crate) mod feed;
mod findings;
mod gap;
mod health;
pub(crate) mod history;
mod leader;
mod leader_discovery;
pub(crate) mod ledger;
mod locate;
pub(crate) mod lookups;
mod oversize;
mod parts;
mod poison;
mod poll;
mod purge;
mod read_ahead;
pub(crate) mod read_pool;
mod resume;
mod rtt;
mod send;
pub(crate) mod send_claims;
pub(crate) mod stop;
mod tail;
pub(crate) mod throttle;
mod topic_watch;
mod waits;
pub(crate) mod watch;
