//! Checks that clients can move to a mirror's destination. Besides messages and offsets, they need
//! the streams that have no topics, their users, and the same permissions.
//!
//! [`names`] relates the names of both clusters, [`id_map`] their ids, and [`permissions`] compares
//! and translates grants. [`check`] does the I/O, for commands and for the daemon's [`task`].

mod check;
mod id_map;
mod names;
mod permissions;
pub(in crate::control) mod task;
#[cfg(test)]
mod tests;

pub(crate) use self::check::{Check, Mode, catalog, grants, users};
pub(crate) use self::id_map::IdCatalog;
pub(crate) use self::names::Names;
