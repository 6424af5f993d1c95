//! What the running daemon tells the outside world about itself.
//!
//! The control thread passes every status report of the shards to the [`observer`]. The observer
//! updates the admin interface, logs what has changed ([`announce`], [`outages`], [`outcome_log`]),
//! informs systemd ([`notify`]) and records the upstream's end for a cutover ([`last_seen`]).
//! While the control thread waits for a hung disk, [`disk_watch`] reports that instead.

pub mod announce;
pub(crate) mod disk_watch;
pub(crate) mod last_seen;
pub(crate) mod left_out;
pub(crate) mod notify;
pub(crate) mod observer;
mod outages;
mod outcome_log;
