//! Gives a benchmark its own way to the partitions of a server, which never crosses an emulated
//! link. It is either a call within this process or a connection.

use std::io;

use super::real::{ClusterClient, RecordSender};
use crate::batch::TopicName;
use crate::bench::error::BenchError;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin};
use crate::iggy_wire::build::{self, build_record};
use crate::iggy_wire::{Record, Relay, Verify, record};
use crate::loopback::{Control, Message};

/// A poll asks for about this many bytes, which a slow link delivers before the request times out.
const POLL_BYTES: u64 = 256 << 10;

/// A stream, a topic and the id of a partition.
pub(super) type PartitionName<'a> = (&'a str, &'a str, u32);

pub(super) enum DirectAccess {
    BuiltIn(Control),
    Connected(Box<RecordSender>),
}

impl DirectAccess {
    pub fn over(client: &ClusterClient) -> DirectAccess {
        DirectAccess::Connected(Box::new(RecordSender::new(client.clone())))
    }

    /// Appends the messages as one record, at the latest during [`DirectAccess::flush`].
    pub fn append(
        &mut self,
        name @ (stream, topic, partition): PartitionName<'_>,
        messages: &[Message],
    ) -> Result<(), BenchError> {
        match self {
            DirectAccess::BuiltIn(control) => {
                control.append(stream, topic, partition, messages)?;
                Ok(())
            }
            DirectAccess::Connected(sender) => sender.send(name, encode(messages)?),
        }
    }

    /// Appends the same record several times.
    pub fn append_copies(
        &mut self,
        name @ (stream, topic, partition): PartitionName<'_>,
        messages: &[Message],
        copies: u64,
    ) -> Result<(), BenchError> {
        match self {
            DirectAccess::BuiltIn(control) => control
                .append_copies(stream, topic, partition, messages, copies)
                .map_err(|error| BenchError::Refused(error.to_string())),
            DirectAccess::Connected(sender) => {
                let record = encode(messages)?;
                (0..copies).try_for_each(|_| sender.send(name, record.clone()))
            }
        }
    }

    /// Waits until the server has every record.
    pub fn flush(&mut self) -> Result<(), BenchError> {
        match self {
            DirectAccess::BuiltIn(_) => Ok(()),
            DirectAccess::Connected(sender) => sender.flush(),
        }
    }

    /// Returns the records of at most `count` messages, from this offset on.
    pub fn read(
        &self,
        (stream, topic, partition): PartitionName<'_>,
        offset: u64,
        count: u32,
    ) -> Result<Vec<Record>, BenchError> {
        match self {
            DirectAccess::BuiltIn(control) => {
                let records = control.records(stream, topic, partition, offset, count)?;
                let scanned = record::scan(&records, Verify::Full).map_err(io::Error::other);
                scanned.map_err(BenchError::machine("a stored record is invalid"))
            }
            DirectAccess::Connected(sender) => {
                let topic = TopicName::new(stream, topic);
                sender.client.run(async move |it| poll(it, &topic, partition, offset, count).await)
            }
        }
    }

    pub fn read_all(&self, name: PartitionName<'_>) -> Result<Vec<Record>, BenchError> {
        let mut records = Vec::new();
        loop {
            let offset = records.last().map_or(0, Record::next_offset);
            let polled = self.read(name, offset, u16::MAX.into())?;
            if polled.last().is_none_or(|last| last.next_offset() <= offset) {
                return Ok(records);
            }
            records.extend(polled);
        }
    }
}

/// Polls a node that is not behind.
async fn poll(
    client: &AdminClient,
    topic: &TopicName,
    partition: u32,
    offset: u64,
    count: u32,
) -> Result<Vec<Record>, AdminError> {
    let Some(info) = client.topic(topic).await? else { return Ok(Vec::new()) };
    let fitting = POLL_BYTES.saturating_mul(info.messages_count) / info.size.max(1);
    let count = count.min(u32::try_from(fitting).unwrap_or(u32::MAX));
    client.partition(topic, partition, &info).await?.read_from(offset, count).await
}

fn encode(messages: &[Message]) -> Result<Relay, BenchError> {
    let views = messages.iter().map(|message| build::Message {
        id: message.id,
        origin_timestamp: message.origin_timestamp,
        payload: &message.payload,
        user_headers: &[],
    });
    build_record(&views.collect::<Vec<_>>()).map_err(|error| BenchError::Refused(error.to_string()))
}
