//! Connections to Postgres servers.
//!
//! Each connection is one task: [`login`] connects and logs in, [`traffic`] reads and writes, and
//! the rest of the thread only changes its state in [`conn`] and wakes it.
//!
//! While the server streams changes (the COPY phase), the socket is read only when the source has
//! reserved memory and asks for more. If the destination stalls, the server therefore waits, and
//! the daemon buffers nothing further. Standby status updates are still sent.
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
