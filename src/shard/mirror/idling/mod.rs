//! The phase in which a feed has nothing to copy, and rarely polls. [`watch`] wakes it when its
//! topic changes, and [`stale_lag`] keeps the lag of a feed current while it cannot poll.

pub(super) mod source_watch;
pub(super) mod spread;
pub(super) mod stale_lag;
pub(crate) mod topic_proof;
pub(crate) mod waits;
pub(crate) mod watch;
