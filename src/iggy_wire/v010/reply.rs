//! The reply bodies that protocol 0.12.2 adds or changes.
//!
//! ```text
//! roster     4+name | n:4 | n x { replica:1 | 4+name | 4+ip | ports:8 | role:1 | status:1 }
//! poll       partition:4 | current_offset:8 | count:4 | context | records
//! fetch      n:4 | n x { partition:4 | status:4 | current_offset:8 | count:4 | context
//!            | next_offset:8 | length:4 } | the records of each
//! resource   id:4 | created_at:8 | children:4 | size:8 | messages:8 | 1+name | 4+explicit options
//!            | 4+derived options                                          a stream or a topic
//! partition  id:4 | created_at:8 | segments:4 | current_offset:8 | size:8 | messages:8 | context
//!            | 1+members | 1+members in sync
//! catalogue  n:4 | n x { 1+key | kind:1 | flags:1 | 4+default | 4+description }
//! ```
//!
//! The workspace `sdk-0.10` compiles this file too, and feeds it the SDK's encodings.

use bytes::Bytes;

use crate::iggy_wire::command::{
    Node, OptionInfo, PartitionInfo, Polled, StreamInfo, TopicInfo, TopicOption,
};
use crate::iggy_wire::error::WireError;
use crate::iggy_wire::layout::{Reader, wide};
use crate::iggy_wire::options::value_text;

/// The catalogue's flag for an option that only the server sets.
const READ_ONLY: u8 = 8;

/// Where a partition is served, as far as one node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The metadata revision that created the partition.
    pub incarnation: u64,
    /// A position in the metadata log. A node that has not applied the log up to here cannot tell
    /// whether the incarnation is current.
    pub metadata_op: u64,
    /// A number that grows with each change of the primary, like a leader epoch in Kafka.
    pub view: u32,
    /// How many partitions the topic has.
    pub partitions: u32,
    /// The [`Replica::id`] of the partition's primary.
    pub primary: u8,
}

/// A node of the roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replica {
    /// The number by which routes refer to the node. It is not the node's position in the list.
    pub id: u8,
    pub node: Node,
}

/// One partition's part of the reply to a fetch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "some fields are only compared with the vectors of the SDK")]
pub(crate) struct Section {
    /// 0 for success. Otherwise it is an error code, and there are no records.
    pub status: u32,
    pub incarnation: u64,
    pub next_offset: u64,
    pub polled: Polled,
}

/// Decodes the reply to a bind: the session id and the server's version.
pub(crate) fn bound(body: &[u8]) -> Result<(u64, String), WireError> {
    let mut rest = Reader::new(body);
    rest.u32("bound user")?;
    let session = rest.u64("bound session")?;
    rest.u32("server protocol")?;
    Ok((session, text(rest.short("server version")?, "server version")?))
}

pub(crate) fn route(body: &[u8]) -> Result<Route, WireError> {
    let mut rest = Reader::new(body);
    let route = Route {
        incarnation: rest.u64("route incarnation")?,
        metadata_op: rest.u64("route metadata op")?,
        view: rest.u32("route view")?,
        partitions: rest.u32("route partitions")?,
        primary: rest.u8("route primary")?,
    };
    expect_end(&rest, "partition route")?;
    Ok(route)
}

pub(crate) fn roster(body: &[u8]) -> Result<Vec<Replica>, WireError> {
    let mut rest = Reader::new(body);
    rest.long("cluster name")?;
    counted(&mut rest, "node count", |rest| {
        let id = rest.u8("replica id")?;
        let name = text(rest.long("node name")?, "node name")?;
        let ip = text(rest.long("node address")?, "node address")?;
        let [low, high, _, _, _, _, _, _, role, status] = rest.array("node ports and state")?;
        let tcp_port = u16::from_le_bytes([low, high]);
        let node = Node { name, ip, tcp_port, leader: role == 0, healthy: status == 0 };
        Ok(Replica { id, node })
    })
}

/// Decodes the reply to a poll: the incarnation of the partition that was read, and the records.
/// Incarnation 0 means that the server failed to build the reply, not that the partition is empty.
pub(crate) fn polled(body: &Bytes) -> Result<(u64, Polled), WireError> {
    let mut rest = Reader::new(body);
    let partition = rest.u32("poll reply partition")?;
    let current_offset = rest.u64("poll reply current offset")?;
    let count = rest.u32("poll reply count")?;
    let incarnation = incarnation(&mut rest)?;
    let records = body.slice_ref(rest.rest());
    Ok((incarnation, Polled { partition, current_offset, count, records }.checked()?))
}

/// A section without its records, and their length.
pub(crate) type TableEntry = (Section, u32);

/// The most bytes of the table that begins the reply to a fetch of so many targets.
pub(crate) fn section_table_len(targets: u32) -> u32 {
    targets.saturating_mul(56).saturating_add(4)
}

/// The table that begins the reply to a fetch, and the bytes after it.
pub(crate) fn section_table(body: &[u8]) -> Result<(Vec<TableEntry>, &[u8]), WireError> {
    let mut rest = Reader::new(body);
    let table = counted(&mut rest, "section count", |rest| {
        let partition = rest.u32("section partition")?;
        let status = rest.u32("section status")?;
        let current_offset = rest.u64("section current offset")?;
        let count = rest.u32("section message count")?;
        let polled = Polled { partition, current_offset, count, records: Bytes::new() };
        let incarnation = incarnation(rest)?;
        let next_offset = rest.u64("section next offset")?;
        Ok((Section { status, incarnation, next_offset, polled }, rest.u32("section length")?))
    })?;
    Ok((table, rest.rest()))
}

/// Decodes the reply to a fetch. The server may leave out any of the partitions that were asked
/// for.
pub(crate) fn sections(body: &Bytes) -> Result<Vec<Section>, WireError> {
    let (table, records) = section_table(body)?;
    let mut rest = Reader::new(records);
    let mut sections = Vec::with_capacity(table.len());
    for (section, length) in table {
        if section.status != 0 && length != 0 {
            let what = "section of a fetch";
            let seen = format!("status {}", section.status);
            return Err(WireError::Invalid { what, seen, expected: "status 0 with records" });
        }
        let records = body.slice_ref(rest.bytes(wide(length), "section records")?);
        let polled = Polled { records, ..section.polled }.checked()?;
        sections.push(Section { polled, ..section });
    }
    expect_end(&rest, "fetch reply")?;
    Ok(sections)
}

/// The options that a topic can be created with.
pub(crate) fn catalogue(body: &[u8]) -> Result<Vec<OptionInfo>, WireError> {
    let entries = counted(&mut Reader::new(body), "option count", |rest| {
        let key = text(rest.short("option key")?, "option key")?;
        let [_, flags] = rest.array("option kind and flags")?;
        rest.long("option default")?;
        rest.long("option description")?;
        // The name is listed because it can be changed.
        Ok((flags & READ_ONLY == 0 && key != "name").then_some(OptionInfo { key }))
    })?;
    Ok(entries.into_iter().flatten().collect())
}

pub(crate) fn stream(body: &[u8]) -> Result<StreamInfo, WireError> {
    resource(&mut Reader::new(body)).map(stream_of)
}

pub(crate) fn streams(body: &[u8]) -> Result<Vec<StreamInfo>, WireError> {
    Ok(stream_heads(body)?.into_iter().map(stream_of).collect())
}

/// The list of streams with their counters. `partitions_count` is a stream's number of topics.
pub(crate) fn stream_heads(body: &[u8]) -> Result<Vec<TopicInfo>, WireError> {
    let mut rest = Reader::new(body);
    std::iter::from_fn(|| (!rest.rest().is_empty()).then(|| resource(&mut rest))).collect()
}

pub(crate) fn topic(body: &[u8]) -> Result<TopicInfo, WireError> {
    let mut rest = Reader::new(body);
    let info = resource(&mut rest)?;
    let rows = (0..info.partitions_count).map(|_| partition(&mut rest));
    Ok(TopicInfo { partitions: rows.collect::<Result<_, _>>()?, ..info })
}

pub(crate) fn topics(body: &[u8]) -> Result<Vec<TopicInfo>, WireError> {
    counted(&mut Reader::new(body), "topic count", |rest| {
        Ok(TopicInfo { options: Vec::new(), ..resource(rest)? })
    })
}

fn stream_of(head: TopicInfo) -> StreamInfo {
    StreamInfo { name: head.name, created_at: head.created_at, topics: head.partitions_count }
}

/// The head that streams and topics share. Expiry, size cap and compression are options here.
fn resource(rest: &mut Reader<'_>) -> Result<TopicInfo, WireError> {
    rest.u32("id")?;
    let created_at = rest.u64("creation time")?;
    let partitions_count = rest.u32("topic or partition count")?;
    let size = rest.u64("stored bytes")?;
    let messages_count = rest.u64("stored messages")?;
    let name = text(rest.short("name")?, "name")?;
    let mut options = Vec::new();
    for block in ["explicit options", "derived options"] {
        let mut block = Reader::new(rest.long(block)?);
        while !block.rest().is_empty() {
            block.u8("kind of an option key")?;
            let key = text(block.long("option key")?, "option key")?;
            let kind = block.u8("kind of an option value")?;
            options.push(TopicOption { key, value: value_text(kind, block.long("option value")?) });
        }
    }
    let value = |key| options.iter().find(|it| it.key == key).map(|it| it.value.as_str());
    let number = |key| value(key).and_then(|value| value.parse().ok()).unwrap_or(0);
    Ok(TopicInfo {
        name,
        created_at,
        partitions_count,
        message_expiry: number("message_expiry"),
        compression: if value("compression_algorithm") == Some("gzip") { 2 } else { 1 },
        max_size: number("max_topic_size"),
        size,
        messages_count,
        options,
        partitions: Vec::new(),
    })
}

fn partition(rest: &mut Reader<'_>) -> Result<PartitionInfo, WireError> {
    let id = rest.u32("partition id")?;
    let created_at = rest.u64("partition creation time")?;
    rest.u32("partition segments")?;
    let current_offset = rest.u64("partition current offset")?;
    rest.u64("partition size")?;
    let messages_count = rest.u64("partition messages")?;
    incarnation(rest)?;
    rest.short("partition members")?;
    rest.short("partition members in sync")?;
    Ok(PartitionInfo { id, created_at, current_offset, messages_count })
}

/// Reads a context: the incarnation, the owner generation and the metadata op.
fn incarnation(rest: &mut Reader<'_>) -> Result<u64, WireError> {
    let incarnation = rest.u64("incarnation")?;
    rest.array::<16>("owner generation and metadata op")?;
    Ok(incarnation)
}

/// Reads a count, and then that many items. Nothing is allocated from the count, so a wrong one
/// only causes an error at the end of the body.
fn counted<'a, T>(
    rest: &mut Reader<'a>,
    what: &'static str,
    mut item: impl FnMut(&mut Reader<'a>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    (0..rest.u32(what)?).map(|_| item(rest)).collect()
}

fn text(bytes: &[u8], what: &'static str) -> Result<String, WireError> {
    let invalid = |why| WireError::Invalid { what, seen: format!("{why}"), expected: "UTF-8" };
    std::str::from_utf8(bytes).map(str::to_owned).map_err(invalid)
}

fn expect_end(rest: &Reader<'_>, what: &'static str) -> Result<(), WireError> {
    match rest.rest().len() {
        0 => Ok(()),
        more => {
            Err(WireError::Invalid { what, seen: format!("{more} more bytes"), expected: "none" })
        }
    }
}
