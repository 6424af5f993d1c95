//! Defines the *mark*, which records on a destination topic which topic it is a copy of. Marks let
//! a mirror avoid copying messages back to their origin. Iggy topics have no field for custom
//! metadata, so a mark is a consumer group without members or offsets, whose name identifies the
//! origin:
//!
//! ```text
//! tidegate.copy-of.<creation time>.<length of the stream's name>.<stream>/<topic>
//! tidegate.copy-of.<creation time>.<hash of the names>          if that exceeds 255 bytes
//! ```
//!
//! These formats must never change, because marks stay on users' servers across our releases.

use std::collections::BTreeSet;
use std::fmt;
use std::iter::once;

use twox_hash::XxHash3_128;

use crate::batch::TopicName;

const PREFIX: &str = "tidegate.copy-of.";
const MAX_GROUP_NAME: usize = 255;

/// A topic that another one is a copy of, directly or through further copies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    created_at: u64,
    group: String,
}

/// Whether a consumer group is a mark. Deleting all of them makes a copy an original.
pub(crate) fn is_mark(group: &str) -> bool {
    Origin::parse(group).is_some()
}

/// The origins of a topic that has these consumer groups, the oldest first.
pub(crate) fn origins<'a>(groups: impl IntoIterator<Item = &'a str>) -> BTreeSet<Origin> {
    groups.into_iter().filter_map(Origin::parse).collect()
}

/// Describes a mark among the destination's `marks` that a mirror of another topic has left.
///
/// A mirror of the topic `own` leaves that mark and those of its `origins`. They stay when one of
/// these topics is recreated. Beside the mark `own`, a mark with the name of one of them therefore
/// counts as an older one of the same mirror. By itself it could as well be another site's.
pub(crate) fn other_mirror(
    marks: &BTreeSet<Origin>,
    own: &Origin,
    origins: &BTreeSet<Origin>,
) -> Option<String> {
    let is_namesake = |mark: &Origin| once(own).chain(origins).any(|it| it.names() == mark.names());
    let is_own = |mark: &Origin| marks.contains(own) && is_namesake(mark);
    marks.difference(origins).filter(|mark| !is_own(mark)).last().map(Origin::describe_mark)
}

impl Origin {
    pub fn of(name: &TopicName, created_at: u64) -> Origin {
        let names = format!("{}.{}/{}", name.stream.len(), name.stream, name.topic);
        let mut group = format!("{PREFIX}{created_at}.{names}");
        if group.len() > MAX_GROUP_NAME {
            group = format!("{PREFIX}{created_at}.{:032x}", XxHash3_128::oneshot(names.as_bytes()));
        }
        Origin { created_at, group }
    }

    fn parse(group: &str) -> Option<Origin> {
        let (created_at, _) = group.strip_prefix(PREFIX)?.split_once('.')?;
        Some(Origin { created_at: created_at.parse().ok()?, group: group.to_owned() })
    }

    pub fn created_at(&self) -> u64 {
        self.created_at
    }

    /// The name of the consumer group that marks a copy of this topic.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Tells an operator that a destination topic has this mark.
    pub fn describe_mark(&self) -> String {
        format!("the consumer group {:?} marks it as another mirror's copy of {self}", self.group)
    }

    /// The name to look the topic up by. A pattern skips a copy if the destination cluster has a
    /// topic of this name that [`Origin::is`] the origin, or if the name was too long to record.
    pub fn name(&self) -> Option<TopicName> {
        let (length, names) = self.names()?.split_once('.')?;
        let (stream, topic) = names.split_at_checked(length.parse().ok()?)?;
        let topic = topic.strip_prefix('/')?;
        (!stream.is_empty() && !topic.is_empty()).then(|| TopicName::new(stream, topic))
    }

    /// The part of the mark that does not depend on the creation time.
    fn names(&self) -> Option<&str> {
        Some(self.group.strip_prefix(PREFIX)?.split_once('.')?.1)
    }

    pub fn has_name(&self, name: &TopicName) -> bool {
        self.is(name, self.created_at)
    }

    /// Whether this is the topic with this name and creation time.
    pub fn is(&self, name: &TopicName, created_at: u64) -> bool {
        self.created_at == created_at && *self == Origin::of(name, created_at)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => name.fmt(f),
            None => f.write_str("a topic whose name is too long to record"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_mark_never_changes() {
        let name = TopicName::new("orders", "events");
        let origin = Origin::of(&name, 1_700_000_000_000_000);
        assert_eq!(origin.group(), "tidegate.copy-of.1700000000000000.6.orders/events");
        assert_eq!(origins(["billing", origin.group(), "tidegate.other"]), [origin.clone()].into());
        assert!(is_mark(origin.group()) && !is_mark("tidegate.copy-of.me"));
        assert!(origin.is(&name, 1_700_000_000_000_000) && !origin.is(&name, 1));
    }

    #[test]
    fn the_mark_of_a_recreated_topic_is_not_blamed_on_another_mirror() {
        let mark = |topic, created_at| Origin::of(&TopicName::new("orders", topic), created_at);
        let own = mark("events", 9);
        let origins = BTreeSet::from([mark("source", 5)]);
        let blames_other = |marks: &[Origin]| {
            other_mirror(&marks.iter().cloned().collect(), &own, &origins).is_some()
        };
        assert!(!blames_other(&[own.clone(), mark("events", 1), mark("source", 2)]));
        assert!(blames_other(&[mark("events", 1)]));
        assert!(blames_other(&[own.clone(), mark("other", 1)]));
    }

    #[test]
    fn any_name_is_recognized_and_no_group_causes_a_panic() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut text = |longest| -> String {
            let length = rng.usize(1..longest);
            (0..length).map(|_| ['a', '.', '/', '1', 'é'][rng.usize(..5)]).collect()
        };
        let mut hashed = 0;
        for _ in 0..2_000 {
            let name = TopicName::new(&text(127), &text(127));
            let written = Origin::of(&name, u64::MAX);
            let origin = Origin::parse(written.group()).expect("a mark");
            assert!(origin.group().len() <= MAX_GROUP_NAME && origin.has_name(&name));
            assert!(!origin.has_name(&TopicName::new(&name.stream, "other")));
            assert!(origin.name().is_none_or(|read| read == name));
            hashed += usize::from(origin.name().is_none());
            let noise = Origin::parse(&format!("{PREFIX}1.{}", text(12))).expect("a mark");
            assert!(!noise.to_string().is_empty());
        }
        assert!((100..1_000).contains(&hashed), "{hashed}");
    }
}
