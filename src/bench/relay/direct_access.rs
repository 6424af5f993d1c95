//! Gives a benchmark its own way to the partitions of a server, which never crosses the link. A
//! built-in broker is reached within this process, and a real server through a connection.

use std::io;

use crate::bench::client::{BenchClient, ServerLogin};
use crate::bench::error::BenchError;
use crate::iggy_wire::build::{self, build_record};
use crate::iggy_wire::{PollFrom, Record, Reply, Request, SendTo, Verify, record};
use crate::loopback::{Control, Message};

/// A stream, a topic and the id of a partition.
pub(super) type PartitionName<'a> = (&'a str, &'a str, u32);

pub(super) enum DirectAccess {
    BuiltIn(Control),
    Real(ServerLogin, Box<BenchClient>),
}

impl DirectAccess {
    pub fn connect(endpoint: &ServerLogin) -> Result<DirectAccess, BenchError> {
        let client = BenchClient::connect(endpoint).map_err(server(endpoint))?;
        Ok(DirectAccess::Real(endpoint.clone(), Box::new(client)))
    }

    /// Appends the messages as one record.
    pub fn append(
        &mut self,
        (stream, topic, partition): PartitionName<'_>,
        messages: &[Message],
    ) -> Result<(), BenchError> {
        match self {
            DirectAccess::BuiltIn(control) => {
                control.append(stream, topic, partition, messages)?;
            }
            DirectAccess::Real(endpoint, client) => {
                let views = messages.iter().map(|message| build::Message {
                    id: message.id,
                    origin_timestamp: message.origin_timestamp,
                    payload: &message.payload,
                    user_headers: &[],
                });
                let record = build_record(&views.collect::<Vec<_>>())
                    .map_err(|error| BenchError::Refused(error.to_string()))?;
                let (stream, topic) = (stream.into(), topic.into());
                let send =
                    Request::Send { stream, topic, to: SendTo::Partition(partition), record };
                client.expect(&send).map_err(server(endpoint))?;
            }
        }
        Ok(())
    }

    /// Returns the records of at most `count` messages, from this offset on.
    pub fn read(
        &mut self,
        (stream, topic, partition): PartitionName<'_>,
        offset: u64,
        count: u32,
    ) -> Result<Vec<Record>, BenchError> {
        let records = match self {
            DirectAccess::BuiltIn(control) => {
                control.records(stream, topic, partition, offset, count)?
            }
            DirectAccess::Real(endpoint, client) => {
                let (stream, topic, from) = (stream.into(), topic.into(), PollFrom::Offset(offset));
                let poll = Request::Poll { stream, topic, partition, from, count };
                match client.expect(&poll).map_err(server(endpoint))? {
                    Reply::Polled(polled) => polled.records,
                    _ => return Err(server(endpoint)(io::Error::other("no reply to a poll"))),
                }
            }
        };
        let scanned = record::scan(&records, Verify::Full).map_err(io::Error::other);
        scanned.map_err(BenchError::machine("a stored record is invalid"))
    }
}

/// For `map_err`: a request to this server has failed.
pub(super) fn server(endpoint: &ServerLogin) -> impl Fn(io::Error) -> BenchError {
    move |why| BenchError::Server { address: endpoint.address.clone(), why }
}
