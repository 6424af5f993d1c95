//! The phase in which a feed finds the position from which it is safe to send.
//!
//! [`resume`] leads through the steps: [`leader_discovery`], [`tail`], and then [`locate`] or
//! [`compare`]. With balanced partitions, [`ack_check`] takes their place. [`kept_copy`] checks the
//! copy of a log that upstream no longer has.

pub(super) mod ack_check;
pub(super) mod compare;
pub(super) mod end_check;
pub(super) mod kept_copy;
pub(super) mod leader_discovery;
pub(super) mod locate;
mod new_topic;
pub(super) mod overlap;
pub(super) mod poison;
pub(super) mod purge;
pub(super) mod query_failure;
pub(super) mod query_size;
pub(super) mod resume;
mod step;
pub(super) mod tail;
