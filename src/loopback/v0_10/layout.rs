//! Encodes the replies whose layout on server 0.10 differs from that on 0.9:
//!
//! ```text
//! node       replica id u8 | as 0.9
//! stream     as 0.9 | derived options
//! topic      id | created_at | partitions | size | messages | name | options | derived options
//! partition  as 0.9 | context | u8+member ids | u8+in-sync ids
//! context    incarnation u64 | owner generation u64 | metadata op u64
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::responses::topics::PartitionResponse;
use iggy_binary_protocol::{WireEncode, WireName, WireOptions};

use super::request::Context;
use crate::loopback::catalog::{Partition, Stream, Topic};
use crate::loopback::core::Core;
use crate::loopback::nodes::{Nodes, replica_id};
use crate::loopback::options::{describe_0_10, unknown_option};

/// Bytes of a poll reply in front of the records.
pub(in crate::loopback) const POLL_HEAD: usize = 40;

/// What a read found in one partition, without the records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SectionHead {
    pub partition: u32,
    pub status: u32,
    pub current_offset: u64,
    pub count: u32,
    pub context: Context,
    pub next_offset: u64,
    pub bytes: u64,
}

impl Core {
    pub(super) fn context_of(&self, partition: &Partition) -> Context {
        let incarnation = partition.log.incarnation;
        Context { incarnation, owner_generation: 0, metadata_op: self.commit }
    }

    pub(super) fn streams_reply(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.streams.iter().for_each(|(id, name, stream)| put_stream(&mut out, id, name, stream));
        out.freeze()
    }

    /// A stream and its topics; empty if there is none.
    pub(in crate::loopback) fn stream_reply(&self, id: u32) -> Bytes {
        let mut out = BytesMut::new();
        if let Some((name, stream)) = self.streams.name(id).zip(self.streams.get(id)) {
            put_stream(&mut out, id, name, stream);
        }
        self.put_topic_heads(&mut out, id);
        out.freeze()
    }

    pub(super) fn topics_reply(&self, stream: u32) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32_le(self.streams.get(stream).map_or(0, |stream| stream.topics.count()));
        self.put_topic_heads(&mut out, stream);
        out.freeze()
    }

    /// A topic and its partitions; empty if there is none.
    pub(in crate::loopback) fn topic_reply(&self, stream: u32, id: u32) -> Bytes {
        let name = self.streams.get(stream).and_then(|stream| stream.topics.name(id));
        let Some((name, topic)) = name.zip(self.topic(stream, id)) else { return Bytes::new() };
        let mut out = BytesMut::new();
        self.put_topic_head(&mut out, id, name, topic);
        let factor = topic.options.replication_factor();
        for (id, partition) in (0..).zip(&topic.partitions) {
            let members = self.nodes.members(id, factor);
            let log = &partition.log;
            let row = PartitionResponse {
                id,
                created_at: partition.created_at,
                segments_count: log.segments(),
                current_offset: log.current(),
                size_bytes: log.bytes(),
                messages_count: log.messages(),
            };
            row.encode(&mut out);
            put_context(&mut out, self.context_of(partition));
            put_nodes(&mut out, members.iter());
            put_nodes(&mut out, members.iter().filter(|&&node| self.nodes.lag_of(id, node) == 0));
        }
        out.freeze()
    }

    fn put_topic_heads(&self, out: &mut BytesMut, stream: u32) {
        for (id, name, topic) in self.streams.get(stream).iter().flat_map(|s| s.topics.iter()) {
            self.put_topic_head(out, id, name, topic);
        }
    }

    fn put_topic_head(&self, out: &mut BytesMut, id: u32, name: &WireName, topic: &Topic) {
        out.put_u32_le(id);
        out.put_u64_le(topic.created_at);
        out.put_u32_le(topic.width());
        out.put_u64_le(topic.bytes());
        out.put_u64_le(topic.messages());
        name.encode(out);
        put_options(out, &topic.options.explicit());
        let derived = topic.options.derived_0_10(self.nodes.count(), self.settings.segment_bytes);
        put_options(out, &derived);
    }
}

pub(super) fn roster(nodes: &Nodes) -> Bytes {
    let roster = nodes.roster();
    let mut out = BytesMut::new();
    put_sized(&mut out, roster.name.as_bytes());
    out.put_u32_le(length(roster.nodes.len()));
    for (node, row) in roster.nodes.iter().enumerate() {
        out.put_u8(replica_id(node));
        row.encode(&mut out);
    }
    out.freeze()
}

/// Streams and users have no options here.
pub(super) fn option_catalogue(for_topics: bool, default_segment: u64) -> Bytes {
    let entries = if for_topics { describe_0_10(default_segment) } else { Vec::new() };
    let mut out = BytesMut::new();
    out.put_u32_le(length(entries.len()));
    for (entry, flags) in entries {
        entry.key.encode(&mut out);
        out.put_slice(&[entry.kind, flags]);
        put_sized(&mut out, &entry.default_value);
        put_sized(&mut out, entry.description.as_bytes());
    }
    out.freeze()
}

pub(super) fn route(context: Context, view: u32, partitions: u32, primary: usize) -> Bytes {
    let mut out = BytesMut::with_capacity(25);
    out.put_u64_le(context.incarnation);
    out.put_u64_le(context.metadata_op);
    out.put_u32_le(view);
    out.put_u32_le(partitions);
    out.put_u8(replica_id(primary));
    out.freeze()
}

/// The head of a reply to code 100 or 106.
pub(super) fn poll_head(section: &SectionHead) -> Bytes {
    let mut out = BytesMut::with_capacity(POLL_HEAD);
    out.put_u32_le(section.partition);
    out.put_u64_le(section.current_offset);
    out.put_u32_le(section.count);
    put_context(&mut out, section.context);
    out.freeze()
}

/// The section table of a reply to code 109.
pub(super) fn section_table<'a>(sections: impl ExactSizeIterator<Item = &'a SectionHead>) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + 56 * sections.len());
    out.put_u32_le(length(sections.len()));
    for section in sections {
        out.put_u32_le(section.partition);
        out.put_u32_le(section.status);
        out.put_u64_le(section.current_offset);
        out.put_u32_le(section.count);
        put_context(&mut out, section.context);
        out.put_u64_le(section.next_offset);
        out.put_u32_le(length(section.bytes));
    }
    out.freeze()
}

fn put_stream(out: &mut BytesMut, id: u32, name: &WireName, stream: &Stream) {
    stream.row(id, name).encode(out);
    put_options(out, &unknown_option());
}

fn put_context(out: &mut BytesMut, context: Context) {
    out.put_u64_le(context.incarnation);
    out.put_u64_le(context.owner_generation);
    out.put_u64_le(context.metadata_op);
}

fn put_nodes<'a>(out: &mut BytesMut, nodes: impl Iterator<Item = &'a usize>) {
    let ids: Vec<u8> = nodes.map(|&node| replica_id(node)).collect();
    out.put_u8(u8::try_from(ids.len()).unwrap_or(u8::MAX));
    out.put_slice(&ids);
}

fn put_options(out: &mut BytesMut, options: &WireOptions) {
    put_sized(out, options.as_bytes());
}

fn put_sized(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(length(bytes.len()));
    out.put_slice(bytes);
}

fn length(length: impl TryInto<u32>) -> u32 {
    length.try_into().unwrap_or(u32::MAX)
}
