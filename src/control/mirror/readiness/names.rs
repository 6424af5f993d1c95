//! Derives the destination name of each upstream stream and topic from a mirror's configuration,
//! without asking a cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::config::selection::{Include, Rename, Selection, TopicPattern, is_placeholder};

#[derive(Clone, Debug)]
pub(crate) struct Names {
    /// The copy of each listed topic.
    copies: BTreeMap<TopicName, TopicName>,
    written: BTreeSet<TopicName>,
    selection: Selection,
    /// The copies that were cut over, and so no longer follow upstream.
    pub(super) moved: BTreeSet<TopicName>,
}

impl Names {
    pub fn new(listed: &[TopicPlan], selection: &Selection) -> Names {
        let names = Names {
            copies: listed.iter().map(|it| (it.upstream.clone(), it.downstream.clone())).collect(),
            written: listed.iter().map(|it| it.downstream.clone()).collect(),
            selection: Selection { cut_over: BTreeSet::new(), ..selection.clone() },
            moved: BTreeSet::new(),
        };
        names.without(&selection.cut_over)
    }

    /// These upstream topics were cut over.
    pub fn without<'a>(mut self, cut_over: impl IntoIterator<Item = &'a TopicName>) -> Names {
        let moved: Vec<_> = cut_over.into_iter().filter_map(|it| self.copy_of(it)).collect();
        self.moved.extend(moved);
        self
    }

    pub fn copy_of(&self, upstream: &TopicName) -> Option<TopicName> {
        let listed = self.copies.get(upstream).cloned();
        listed.or_else(|| Some(self.selection.matching(upstream)?.downstream))
    }

    /// Whether the mirror would write to a topic of this name.
    pub(super) fn may_write(&self, downstream: &TopicName) -> bool {
        self.written.contains(downstream) || self.selection.original_of(downstream).is_some()
    }

    /// The patterns that select every topic of their streams. Only `*` matches the empty name.
    pub(super) fn whole_streams(&self) -> impl Iterator<Item = &Include> {
        self.selection.patterns.iter().filter(|it| it.pattern.topic.matches(""))
    }

    fn stream_rename(&self, stream: &str) -> Option<&Rename> {
        let excludes = |it: &TopicPattern| it.stream.matches(stream) && it.topic.matches("");
        let entry = self.whole_streams().find(|it| it.pattern.stream.matches(stream))?;
        let is_left_out = is_placeholder(stream) || self.selection.exclude.iter().any(excludes);
        (!is_left_out).then_some(&entry.stream)
    }

    /// The copy of a stream that is selected as a whole.
    pub fn stream_copy_of(&self, stream: &str) -> Option<String> {
        Some(self.stream_rename(stream)?.apply(stream))
    }

    /// The stream to create for the `empty` upstream stream, unless it is among those `there`.
    ///
    /// Streams carry no marks. So that mirrors in a circle do not add prefixes for ever, a name is
    /// taken for a copy if it has been through this mirror, or ends with a name of the destination.
    pub(super) fn missing_stream(&self, empty: &str, there: &BTreeSet<String>) -> Option<String> {
        let is_returning = match self.stream_rename(empty)? {
            Rename::Prefix(prefix) if !prefix.is_empty() => {
                let mut endings = empty.char_indices().skip(1).map(|(at, _)| &empty[at..]);
                empty.contains(prefix.as_str()) || endings.any(|it| there.contains(it))
            }
            _ => false,
        };
        self.stream_copy_of(empty).filter(|copy| !is_returning && !there.contains(copy))
    }
}
