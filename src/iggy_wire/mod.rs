//! The Iggy client protocol, sans-IO: bytes ↔ values, no sockets, clocks or threads.
//!
//! Every request and reply is a 256-byte header and a body; see [`frame`]. [`encode`] writes
//! requests and [`decode`] reads replies. Incomplete input is `Ok(None)`, and malformed input a
//! typed error. These speak the protocol of server 0.9, and [`v010`] has what differs for 0.10.
//! [`v08`] translates between that protocol and the older one of Iggy 0.8.
//!
//! Iggy stores messages in *records*, which correspond to Kafka's record batches: a batch header,
//! followed by one *frame* for each message. The frames together are the record's *blob*.
//! [`record`] and [`run`] check polled records and prepare them for another cluster without
//! touching their payloads, and [`assemble`] builds new ones.

pub mod assemble;
mod blob;
pub mod build;
mod check;
mod checksum;
pub mod command;
pub mod decode;
pub(crate) mod dialect;
pub mod encode;
pub mod error;
pub mod frame;
pub(crate) mod grants;
pub(crate) mod header_value;
mod layout;
pub(crate) mod management;
mod options;
pub mod record;
pub mod run;
pub mod session;
pub(crate) mod uptime;
pub(crate) mod users;
pub(crate) mod v010;
pub(crate) mod v08;

pub use assemble::BatchBuilder;
pub use command::{
    Node, OptionInfo, PartitionInfo, PollFrom, Polled, Reply, Request, SendTo, StreamInfo,
    TopicInfo, TopicOption,
};
pub use error::{ServerError, WireError};
pub use record::{MessageView, Record, RecordError, Relay, Verify};
pub use run::{Batch, Run, Runs};
