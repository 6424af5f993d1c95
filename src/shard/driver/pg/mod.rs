//! Connections to Postgres servers.
//!
//! Each connection is one task: [`login`] connects and logs in, [`traffic`] reads and writes, and
//! the rest of the thread only changes its state in [`conn`] and wakes it. During COPY the socket
//! is read only against grants, so a stalled destination makes the server wait and costs no memory.
//! Status updates are sent regardless.
//!
//! * [`settings`] and [`transport`]: socket and TLS setup as in libpq
//! * [`intake`]: splits received bytes into messages without copying
//! * [`link`]: a query interface for the control thread and the command line

pub mod conn;
mod intake;
pub mod link;
mod login;
mod settings;
mod traffic;
mod transport;
