//! The mirror: one feed for each upstream partition, which relays records without decoding them.

pub(crate) mod compare;
pub(crate) mod copy;
pub(crate) mod emptied;
pub(crate) mod feed;
pub(crate) mod gap;
pub(crate) mod halt;
pub(crate) mod lag;
pub(crate) mod leader_discovery;
pub(crate) mod locate;
pub(crate) mod poison;
pub(crate) mod replies;
pub(crate) mod reservations;
pub(crate) mod resume;
pub(crate) mod rtt;
pub(crate) mod snapshot;
pub(crate) mod watch;
