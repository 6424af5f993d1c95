//! The bytes of a control file: the header of a state file with a version of its own, and a
//! postcard body.
//!
//! ```text
//! starts | stops | tagged records, unless there are none
//! ```
//! Each [`Fact`] has a *reserved name*, whose upstream stream is empty. No topic has such a name.
//! In etcd, it is the key of the fact's record. In the file, the older kinds of fact are starts
//! under that name. Every new kind is a tagged record, which a reader skips if it does not know the
//! tag.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::facts::{Fact, FactKey, FactKind, TopicOffsets};
use super::{ControlState, Recopy, Stop, TopicPair, TopicStart};
use crate::batch::TopicName;
use crate::statefile::DecodeError;
use crate::statefile::format::{self, Fault, FormatError};
use crate::statefile::leftover::{Leftover, LeftoverKind};
use crate::time::UnixMicros;

/// Any change to the types of the starts and stops is a new version.
pub(super) const VERSION: u32 = 1;

/// The word of each kind in its reserved name, which is also its tag. The two kinds that are
/// missing here have none.
const WORDS: [(FactKind, &str); 11] = [
    (FactKind::Forgotten, "forgotten"),
    (FactKind::KnownEnds, "ends"),
    (FactKind::Ledgers, "ledgers"),
    (FactKind::Recopy, "recopy"),
    (FactKind::Retired, "retired"),
    (FactKind::Leftover(LeftoverKind::Messages), "leftover_messages"),
    (FactKind::Leftover(LeftoverKind::Topic), "leftover_topic"),
    (FactKind::Leftover(LeftoverKind::MixedTopic), "leftover_mixed_topic"),
    (FactKind::Discarded, "discarded"),
    (FactKind::SeenTopics, "seen_topics"),
    (FactKind::Departures, "departures"),
];

/// The name of the tagged record that holds the `append_times` of all starts.
const APPEND_TIMES: [&str; 4] = ["", "append_times", "", ""];

type TopicPairNames = [String; 4];
type StartsAndStops = (Vec<(TopicPairNames, TopicStart)>, Vec<(TopicPairNames, Option<u32>, Stop)>);

#[derive(Serialize, Deserialize)]
struct TaggedRecord {
    /// The reserved name, whose second part is the tag.
    name: TopicPairNames,
    /// A postcard value. A later release may append fields to it.
    content: Vec<u8>,
}

enum StoredFact {
    Start(TopicStart),
    Tagged(Vec<u8>),
}

impl FactKind {
    /// The upstream half of the reserved names of this kind.
    pub fn reserved_upstream(self) -> TopicName {
        let word = WORDS.iter().find(|(kind, _)| *kind == self).map_or("", |(_, word)| word);
        TopicName::new("", word)
    }
}

impl FactKey {
    pub fn reserved_name(&self) -> TopicPair {
        (self.kind.reserved_upstream(), self.topic.clone())
    }

    /// Returns `None` for the name of a real topic, and for a word that this release does not know.
    pub fn from_reserved_name((upstream, topic): &TopicPair) -> Option<FactKey> {
        if !upstream.stream.is_empty() {
            return None;
        }
        Some(match &*upstream.topic {
            "" if topic.stream.is_empty() => FactKind::FirstListing.of_source(),
            "" => FactKind::FormerDestination.of(topic),
            word => WORDS.iter().find(|(_, known)| *known == word)?.0.of(topic),
        })
    }
}

impl Fact {
    fn to_stored(&self) -> StoredFact {
        let start = |seen_at, created_at: Option<u64>, offsets| {
            let found = created_at.map(|created_at| (created_at, 0));
            StoredFact::Start(TopicStart { seen_at, found, offsets, ..TopicStart::default() })
        };
        match self {
            Fact::FirstListing(at) | Fact::Retired(at) => start(*at, None, BTreeMap::new()),
            Fact::FormerDestination { created_at } => start(0, Some(*created_at), BTreeMap::new()),
            Fact::Forgotten(known) | Fact::KnownEnds(known) => {
                start(known.created_at, None, known.offsets.clone())
            }
            Fact::Recopy(orders) => {
                start(0, None, orders.iter().map(|(id, order)| (*id, order.encode())).collect())
            }
            Fact::Leftover(Leftover { created_at, ends, appended_before, .. }) => {
                start(appended_before.0, Some(*created_at), ends.clone())
            }
            Fact::Ledgers(ledgers) => StoredFact::Tagged(to_bytes(ledgers)),
            Fact::SeenTopics(seen) => StoredFact::Tagged(to_bytes(seen)),
            Fact::Departures(departures) => StoredFact::Tagged(to_bytes(departures)),
        }
    }

    fn from_tagged(kind: FactKind, content: &[u8]) -> Result<Option<Fact>, DecodeError> {
        Ok(match kind {
            FactKind::Ledgers => Some(Fact::Ledgers(postcard::from_bytes(content)?)),
            FactKind::SeenTopics => Some(Fact::SeenTopics(postcard::from_bytes(content)?)),
            FactKind::Departures => Some(Fact::Departures(postcard::from_bytes(content)?)),
            _ => None,
        })
    }

    fn from_start(kind: FactKind, start: TopicStart) -> Option<Fact> {
        let TopicStart { seen_at, found, offsets, .. } = start;
        Some(match kind {
            FactKind::FirstListing => Fact::FirstListing(seen_at),
            FactKind::FormerDestination => Fact::FormerDestination { created_at: found?.0 },
            FactKind::Forgotten => Fact::Forgotten(TopicOffsets { created_at: seen_at, offsets }),
            FactKind::KnownEnds => Fact::KnownEnds(TopicOffsets { created_at: seen_at, offsets }),
            FactKind::Recopy => {
                Fact::Recopy(offsets.into_iter().map(|(id, it)| (id, Recopy::decode(it))).collect())
            }
            FactKind::Retired => Fact::Retired(seen_at),
            FactKind::Leftover(kind) => Fact::Leftover(Leftover {
                kind,
                created_at: found?.0,
                ends: offsets,
                appended_before: UnixMicros(seen_at),
            }),
            FactKind::Ledgers
            | FactKind::SeenTopics
            | FactKind::Departures
            | FactKind::Discarded => return None,
        })
    }
}

impl Recopy {
    fn encode(self) -> u64 {
        match self {
            Recopy::IntoEmpty => 0,
            Recopy::AfterRemains(created_at) => created_at,
            Recopy::AfterAnything => u64::MAX,
        }
    }

    fn decode(stored: u64) -> Recopy {
        match stored {
            0 => Recopy::IntoEmpty,
            u64::MAX => Recopy::AfterAnything,
            created_at => Recopy::AfterRemains(created_at),
        }
    }
}

impl ControlState {
    pub fn encode(&self) -> Vec<u8> {
        let mut starts = self.starts.clone();
        let mut tagged = Vec::new();
        for (key, fact) in self.facts() {
            let name = key.reserved_name();
            match fact.to_stored() {
                StoredFact::Start(start) => _ = starts.insert(name, start),
                StoredFact::Tagged(content) => {
                    tagged.push(TaggedRecord { name: names(&name), content });
                }
            }
        }
        let dated = self.starts.iter().filter(|(_, start)| !start.append_times.is_empty());
        let times: Vec<_> =
            dated.map(|(topic, start)| (names(topic), &start.append_times)).collect();
        if !times.is_empty() {
            tagged.push(TaggedRecord {
                name: APPEND_TIMES.map(String::from),
                content: to_bytes(&times),
            });
        }
        let starts = starts.into_iter().map(|(topic, start)| (names(&topic), start));
        let stops = self.stops.iter().map(|((topic, p), stop)| (names(topic), *p, stop.clone()));
        let body: StartsAndStops = (starts.collect(), stops.collect());
        let mut body = to_bytes(&body);
        if !tagged.is_empty() {
            body.extend(to_bytes(&tagged));
        }
        format::add_header_and_padding(VERSION, 0, &body)
    }

    /// `file` names the file in errors.
    pub fn decode(bytes: &[u8], file: &str) -> Result<ControlState, FormatError> {
        let error = |fault| FormatError { file: file.to_owned(), fault };
        let (_, body) = format::verify_and_split_file(bytes, VERSION).map_err(error)?;
        ControlState::decode_body(body).map_err(|why| error(Fault::BadBody(why.to_string())))
    }

    fn decode_body(body: &[u8]) -> Result<ControlState, DecodeError> {
        let ((starts, stops), rest): (StartsAndStops, _) = postcard::take_from_bytes(body)?;
        let tagged: Vec<TaggedRecord> =
            if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest)? };
        let stops = stops.into_iter().map(|(names, p, stop)| ((pair(names), p), stop));
        let mut state = ControlState { stops: stops.collect(), ..ControlState::default() };
        for (names, start) in starts {
            let name = pair(names);
            if !name.0.stream.is_empty() {
                state.starts.insert(name, start);
            } else if let Some(key) = FactKey::from_reserved_name(&name)
                && let Some(fact) = Fact::from_start(key.kind, start)
            {
                state.facts.insert(key, fact);
            }
        }
        for TaggedRecord { name, content } in tagged {
            if name == APPEND_TIMES {
                for (topic, times) in postcard::from_bytes::<Vec<(TopicPairNames, _)>>(&content)? {
                    state.starts.entry(pair(topic)).and_modify(|start| start.append_times = times);
                }
            } else if let Some(key) = FactKey::from_reserved_name(&pair(name))
                && let Some(fact) = Fact::from_tagged(key.kind, &content)?
            {
                state.facts.insert(key, fact);
            }
        }
        Ok(state)
    }
}

fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing into memory does not fail")
}

fn names((up, down): &TopicPair) -> TopicPairNames {
    [&up.stream, &up.topic, &down.stream, &down.topic].map(ToString::to_string)
}

fn pair([up_stream, up_topic, down_stream, down_topic]: TopicPairNames) -> TopicPair {
    (TopicName::new(&up_stream, &up_topic), TopicName::new(&down_stream, &down_topic))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statefile::departures::{Departure, Departures, SeenTopics};

    const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.control_tagged");

    fn sample() -> ControlState {
        let name = TopicName::new("s", "a");
        let mut departures = Departures::default();
        departures.insert(10, Departure::RenamedUnwatched);
        departures.insert(11, Departure::Renamed);
        departures.insert(12, Departure::Unexplained);
        departures.insert(13, Departure::Deleted);
        departures.set_known_marks(Some([9, 13].into()));
        let mut state = ControlState::default();
        state.set_retired(&name, Some(77));
        state.set_seen_topics(SeenTopics::new(5, [20, 30]));
        state.set_departures(&name, departures);
        state
    }

    fn golden_sections() -> (StartsAndStops, Vec<TaggedRecord>) {
        postcard::from_bytes(format::verify_and_split_file(GOLDEN, VERSION).unwrap().1).unwrap()
    }

    #[test]
    fn the_tagged_records_are_frozen() {
        assert!(sample().encode() == GOLDEN, "{:?}", format::without_padding(&sample().encode()));
        assert_eq!(ControlState::decode(GOLDEN, "x").unwrap(), sample());
    }

    #[test]
    fn an_unknown_tag_and_appended_fields_are_skipped() {
        let (first, mut tagged) = golden_sections();
        tagged[0].content.push(7);
        let name = ["", "from_a_later_release", "s", "a"].map(str::to_owned);
        tagged.insert(0, TaggedRecord { name, content: vec![0xff; 3] });
        assert_eq!(ControlState::decode_body(&to_bytes(&(first, tagged))).unwrap(), sample());
    }

    #[test]
    fn a_known_tag_with_damaged_content_is_refused() {
        let (first, mut tagged) = golden_sections();
        tagged[0].content.pop();
        assert!(ControlState::decode_body(&to_bytes(&(first, tagged))).is_err());
    }
}
