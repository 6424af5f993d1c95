//! The mirror copies each upstream partition with one *feed*, which relays records without decoding
//! them.
//!
//! Start with [`feed`], which holds the stage of a feed. Each folder is one of its phases:
//! [`resuming`], [`copying`] and [`idling`]. The files beside them hold the state that the phases
//! share, which [`parts`] puts together: mainly the [`upstream`] side, the [`destination`] side and
//! the [`checkpoint`].

mod buffers;
pub(crate) mod checkpoint;
mod copy_state;
pub(crate) mod copying;
mod destination;
pub(crate) mod event;
pub(crate) mod feed;
mod health;
pub(crate) mod history;
pub(crate) mod idling;
mod leader;
mod node;
mod parts;
pub(crate) mod report;
pub(crate) mod resuming;
mod rtt;
mod stage;
pub(crate) mod stop;
mod topic;
mod upstream;
