//! The client of Iggy, which the shards, the control thread and the commands share.
//!
//! [`client`] is the protocol of one connection as a state machine, and [`conn`] runs it over real
//! sockets. A shard uses a `conn` directly. Other threads await replies through a [`link`], on
//! which [`admin`] builds its retries. [`cluster`] knows which node to use.

pub(crate) mod admin;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod conn;
pub(crate) mod connect;
pub(crate) mod event;
pub(crate) mod frames;
pub(crate) mod intake;
pub(crate) mod link;
pub(crate) mod login;
pub(crate) mod stream;
pub(crate) mod traffic;
pub(crate) mod wait;
mod window_limit;
