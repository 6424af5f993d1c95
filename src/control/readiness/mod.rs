//! What clients need at a mirror's destination besides messages and offsets: the streams that have
//! no topics, their users, and the same permissions.
//!
//! [`names`] relates the names of both clusters, [`places`] their ids, and [`permissions`] compares
//! and translates grants. [`check`] does the I/O, for commands and for the daemon's [`task`].

mod check;
mod names;
mod permissions;
mod places;
pub(super) mod task;
#[cfg(test)]
mod tests;

pub(crate) use self::check::{Check, Mode};
pub(crate) use self::names::Names;
