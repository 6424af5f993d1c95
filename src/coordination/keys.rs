//! The keys of a group in etcd, below the group's prefix.

use std::fmt;

use twox_hash::XxHash3_64;

use super::store::LeaseId;
use crate::batch::{SourceKey, TopicName};
use crate::statefile::control::{FactKey, TopicPair};
use crate::statefile::names::is_source_key;

/// What has a record in etcd: a routed source, a mirrored partition, or a mirrored topic. The
/// first two have an owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unit {
    pub source: SourceKey,
    pub topic: Option<TopicPair>,
    pub partition: Option<u32>,
}

impl Unit {
    /// It sorts before every other unit of the source.
    pub fn of_source(source: &SourceKey) -> Unit {
        Unit { source: source.clone(), topic: None, partition: None }
    }

    pub fn of_topic(source: &SourceKey, topic: TopicPair, partition: Option<u32>) -> Unit {
        Unit { source: source.clone(), topic: Some(topic), partition }
    }

    /// No member runs such a unit.
    pub fn of_fact(source: &SourceKey, key: &FactKey) -> Unit {
        Unit::of_topic(source, key.reserved_name(), None)
    }

    /// The key of the fact that the unit's record holds, if it holds one.
    pub fn fact_key(&self) -> Option<FactKey> {
        FactKey::from_reserved_name(self.topic.as_ref()?)
    }

    pub fn is_owned(&self) -> bool {
        self.topic.is_some() == self.partition.is_some()
    }

    /// An order in which every long run of units has about the same share of each topic.
    pub(super) fn rank(&self) -> u64 {
        /// 2^64 divided by the golden ratio, whose multiples are evenly spread.
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let names = self.topic.iter().flat_map(|(upstream, _)| [&upstream.stream, &upstream.topic]);
        let hash = |seed, name: &str| XxHash3_64::oneshot_with_seed(seed, name.as_bytes());
        let first = names.fold(hash(0, &self.source), |seed, name| hash(seed, name));
        first.wrapping_add(STEP.wrapping_mul(self.partition.unwrap_or(0).into()))
    }

    fn parse(text: &str) -> Option<Unit> {
        let mut parts = text.split('/');
        let source = source_key(parts.next()?)?;
        if !text.contains('/') {
            return Some(Unit::of_source(&source));
        }
        let mut name = || Some(TopicName::new(&unescape(parts.next()?), &unescape(parts.next()?)));
        let topic = (name()?, name()?);
        let partition = parts.next().map(str::parse).transpose().ok()?;
        Some(Unit::of_topic(&source, topic, partition))
    }
}

/// `<source>[/<stream>/<topic>/<destination stream>/<destination topic>[/<partition>]]`.
impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)?;
        for (up, down) in self.topic.iter() {
            for name in [&up.stream, &up.topic, &down.stream, &down.topic] {
                write!(f, "/{}", name.replace('%', "%25").replace('/', "%2F"))?;
            }
        }
        self.partition.map_or(Ok(()), |partition| write!(f, "/{partition}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// A [`super::values::MemberInfo`], attached to the member's lease.
    Member(LeaseId),
    /// The member's [`crate::status::member_report::MemberReport`], attached to its lease.
    Report(LeaseId),
    /// A source's [`super::Header`].
    Source(SourceKey),
    /// Exists while a command edits the source's state. Its value names the holder, and it is
    /// attached to the command's lease.
    Lock(SourceKey),
    /// A unit's [`super::Record`].
    State(Unit),
    /// The id of the unit's owner, attached to the owner's lease.
    Owner(Unit),
}

impl Key {
    /// `None` for anything that [`Key`]'s `Display` does not write.
    pub fn parse(text: &str) -> Option<Key> {
        let key = match text.split_once('/')? {
            ("members", id) => Key::Member(LeaseId::parse(id)?),
            ("reports", id) => Key::Report(LeaseId::parse(id)?),
            ("sources", source) => Key::Source(source_key(source)?),
            ("locks", source) => Key::Lock(source_key(source)?),
            ("state", unit) => Key::State(Unit::parse(unit)?),
            ("owners", unit) => Key::Owner(Unit::parse(unit)?),
            _ => return None,
        };
        (key.to_string() == text).then_some(key)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::Member(id) => write!(f, "members/{id}"),
            Key::Report(id) => write!(f, "reports/{id}"),
            Key::Source(source) => write!(f, "sources/{source}"),
            Key::Lock(source) => write!(f, "locks/{source}"),
            Key::State(unit) => write!(f, "state/{unit}"),
            Key::Owner(unit) => write!(f, "owners/{unit}"),
        }
    }
}

fn source_key(text: &str) -> Option<SourceKey> {
    is_source_key(text).then(|| text.into())
}

fn unescape(name: &str) -> String {
    name.replace("%2F", "/").replace("%25", "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_keys_is_frozen() {
        let source = SourceKey::from("orders");
        let name = TopicName::new;
        let topic = (name("a/b", "100%"), name("copy", "t"));
        for (key, text) in [
            (Key::Member(LeaseId(0x1f)), "members/000000000000001f"),
            (Key::Report(LeaseId(0x1f)), "reports/000000000000001f"),
            (Key::Source(source.clone()), "sources/orders"),
            (Key::Lock(source.clone()), "locks/orders"),
            (Key::Owner(Unit::of_source(&source)), "owners/orders"),
            (
                Key::State(Unit::of_topic(&source, topic, Some(7))),
                "state/orders/a%2Fb/100%25/copy/t/7",
            ),
        ] {
            assert_eq!(key.to_string(), text);
            assert_eq!(Key::parse(text), Some(key));
        }
        for text in ["", "state/", "state/o/a", "state/o/a/b/c/d/07", "state/o/a/b/c/d/1/2", "x/o"]
        {
            assert_eq!(Key::parse(text), None, "{text}");
        }
    }

    #[test]
    fn any_names_read_back() {
        let mut rng = fastrand::Rng::with_seed(1);
        let pieces = ["/", "%", "%2F", "%25", "2F", "25", "é", "\0", "a"];
        for _ in 0..2_000 {
            let partition = rng.bool().then(|| rng.u32(..));
            let mut text = || -> String {
                (0..rng.usize(..4)).map(|_| pieces[rng.usize(..pieces.len())]).collect()
            };
            let topic = (TopicName::new(&text(), &text()), TopicName::new(&text(), &text()));
            let key = Key::State(Unit::of_topic(&"s".into(), topic, partition));
            assert_eq!(Key::parse(&key.to_string()), Some(key));
        }
    }
}
