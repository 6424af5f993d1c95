//! Reads and writes consumer groups and their offsets directly, so that tests and demos can act as
//! consumers without opening a connection.

use iggy_binary_protocol::WireName;

use super::catalog::{ConsumerKey, Group};
use super::core::Core;

/// Stream, topic and group.
type Names<'a> = (&'a str, &'a str, &'a str);

impl Core {
    /// The group, which is created if need be, with its id. `None` if there is no such topic.
    pub(crate) fn group(&mut self, (stream, topic, name): Names<'_>) -> Option<(u32, &mut Group)> {
        let groups = &mut self.streams.named_mut(stream)?.topics.named_mut(topic)?.groups;
        groups.insert(WireName::new(name).ok()?, Group::default());
        let id = groups.id_of(name)?;
        Some((id, groups.at_mut(id)?))
    }

    /// `None` if there is no such group.
    #[cfg(test)]
    pub(crate) fn group_members(&mut self, (stream, topic, name): Names<'_>) -> Option<usize> {
        let groups = &mut self.streams.named_mut(stream)?.topics.named_mut(topic)?.groups;
        Some(groups.named_mut(name)?.members.len())
    }

    /// Deletes the group with its offsets.
    #[cfg(test)]
    pub(crate) fn forget_group(&mut self, (stream, topic, name): Names<'_>) -> Option<Group> {
        let topic = self.streams.named_mut(stream)?.topics.named_mut(topic)?;
        let id = topic.groups.id_of(name)?;
        for partition in &mut topic.partitions {
            partition.offsets.remove(&ConsumerKey::group(id));
        }
        topic.groups.remove(id)
    }

    pub(crate) fn group_offset(&self, (stream, topic, name): Names<'_>, id: u32) -> Option<u64> {
        let target = self.target(stream, topic, id)?;
        let topic = self.topic(target.stream, target.topic)?;
        topic.partition(id)?.offsets.get(&ConsumerKey::group(topic.groups.id_of(name)?)).copied()
    }

    /// Stores or removes an offset without any check.
    pub(crate) fn set_group_offset(&mut self, names: Names<'_>, id: u32, offset: Option<u64>) {
        let key = self.group(names).map(|(group, _)| ConsumerKey::group(group));
        let partition = self.target(names.0, names.1, id).and_then(|it| self.partition_mut(it));
        match (key.zip(partition), offset) {
            (Some((key, partition)), Some(offset)) => drop(partition.offsets.insert(key, offset)),
            (Some((key, partition)), None) => drop(partition.offsets.remove(&key)),
            (None, _) => {}
        }
    }
}
