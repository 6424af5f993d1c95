//! Reads an Iggy partition, for both kinds of mirror.
//!
//! [`reader`] chooses each poll, and [`poll_timer`] and [`watcher`] its time. [`anchor`] ties each
//! reply to the log that was read before, and [`log_identity`] decides whether that log has ended.
//! The [`ledger`] counts what upstream has shown, and what of that is lost.

pub(crate) mod anchor;
pub(crate) mod evidence;
pub(crate) mod fingerprint;
pub(crate) mod holes;
pub(crate) mod ledger;
pub(crate) mod log_identity;
pub(crate) mod poll_timer;
pub(crate) mod reader;
pub(crate) mod record_size;
pub(crate) mod watcher;
