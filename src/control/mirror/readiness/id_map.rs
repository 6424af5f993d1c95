//! Maps the ids of the destination's streams and topics to those of upstream. Grants refer to
//! streams and topics by id, and each cluster assigns its own ids.

use std::collections::{BTreeMap, BTreeSet};

use super::Names;
use crate::batch::TopicName;

/// The streams of one cluster by name, each with its id and the ids of its topics.
pub(crate) type IdCatalog = BTreeMap<String, (u32, BTreeMap<String, u32>)>;

/// A stream and a topic in one cluster. Without an id, only wider grants apply.
pub(super) type ResourceIds = (Option<u32>, Option<u32>);

/// A stream or a topic of the destination.
#[derive(Debug)]
pub(super) struct MappedResource {
    /// As in `topic shop/orders`.
    pub label: String,
    pub here: ResourceIds,
    /// What it is the copy of, or else what has its name upstream.
    pub upstream: ResourceIds,
    pub is_copy: bool,
    /// It is a topic whose clients move now.
    pub is_moving: bool,
}

#[derive(Debug)]
pub(super) struct MappedStream {
    /// `None` if it has copies from several streams, or none beside topics that are left out.
    pub stream: Option<MappedResource>,
    /// Without those that another mirror writes, and those that were cut over.
    pub topics: Vec<MappedResource>,
    /// The ids of all its topics.
    pub topic_ids: BTreeSet<u32>,
    /// It holds nothing but the copy of one upstream stream.
    pub is_pure: bool,
}

impl MappedStream {
    pub fn all(&self) -> impl Iterator<Item = &MappedResource> {
        self.stream.iter().chain(&self.topics)
    }
}

#[derive(Debug)]
pub(super) struct IdMap {
    pub streams: BTreeMap<u32, MappedStream>,
    /// The copies that are not created yet.
    pub pending: Vec<MappedResource>,
    /// A global grant reaches nothing but copies, and no other mirror will change that.
    pub is_pure: bool,
}

/// The mirror, and the others that write to its destination.
pub(super) struct Mirrors<'a> {
    pub own: &'a Names,
    pub others: &'a [Names],
    /// The upstream topics whose clients move, unless all do.
    pub moving: Option<&'a BTreeSet<TopicName>>,
}

impl IdMap {
    pub fn new(mirrors: &Mirrors<'_>, upstream: &IdCatalog, destination: &IdCatalog) -> IdMap {
        let mut originals = BTreeMap::new();
        let mut whole = BTreeMap::new();
        for (stream, (stream_id, topics)) in upstream {
            whole.extend(mirrors.own.stream_copy_of(stream).map(|copy| (copy, stream)));
            for (topic, id) in topics {
                let name = TopicName::new(stream, topic);
                let is_moving = mirrors.moving.is_none_or(|it| it.contains(&name));
                let original = ((Some(*stream_id), Some(*id)), is_moving);
                let copy = mirrors.own.copy_of(&name).filter(|it| !mirrors.own.moved.contains(it));
                originals.extend(copy.map(|copy| (copy, original)));
            }
        }
        let mut streams = BTreeMap::new();
        for (stream, (id, topics)) in destination {
            let namesake = upstream.get(whole.get(stream).copied().unwrap_or(stream));
            let is_others = |name: &TopicName| {
                mirrors.own.moved.contains(name)
                    || mirrors.others.iter().any(|it| it.may_write(name))
            };
            let mut id_map = Vec::new();
            for (topic, topic_id) in topics {
                let name = TopicName::new(stream, topic);
                let original = originals.remove(&name);
                if original.is_some() || !is_others(&name) {
                    let named = namesake.map(|it| (Some(it.0), it.1.get(topic).copied()));
                    let (upstream, is_moving) =
                        original.unwrap_or((named.unwrap_or_default(), false));
                    let label = format!("topic {name}");
                    let here = (Some(*id), Some(*topic_id));
                    let is_copy = original.is_some();
                    id_map.push(MappedResource { label, here, upstream, is_copy, is_moving });
                }
            }
            let copies = || id_map.iter().filter(|it| it.is_copy);
            let origins: BTreeSet<u32> = copies().filter_map(|it| it.upstream.0).collect();
            let is_copy =
                !origins.is_empty() || (whole.contains_key(stream) && id_map.len() == topics.len());
            let is_shared = id_map.len() < topics.len() || is_others(&TopicName::new(stream, ""));
            let place = (origins.len() <= 1 && (is_copy || !is_shared)).then(|| MappedResource {
                label: format!("stream {stream}"),
                here: (Some(*id), None),
                upstream: (origins.first().copied().or(namesake.map(|it| it.0)), None),
                is_copy,
                is_moving: false,
            });
            let is_pure =
                is_copy && !is_shared && place.is_some() && copies().count() == topics.len();
            let topic_ids = topics.values().copied().collect();
            streams.insert(*id, MappedStream { stream: place, topics: id_map, topic_ids, is_pure });
        }
        let pending = originals.into_iter().map(|(name, (upstream, is_moving))| MappedResource {
            label: format!("topic {name}"),
            here: (destination.get(&*name.stream).map(|it| it.0), None),
            upstream,
            is_copy: true,
            is_moving,
        });
        let is_pure = mirrors.others.is_empty() && streams.values().all(|it| it.is_pure);
        IdMap { streams, pending: pending.collect(), is_pure }
    }

    pub fn all(&self) -> impl Iterator<Item = &MappedResource> {
        self.streams.values().flat_map(MappedStream::all).chain(&self.pending)
    }
}
