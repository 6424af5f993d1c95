//! The bytes of a control file: the header of a state file with a version of its own, and a
//! postcard body.
//!
//! A [`Fact`] is stored as a start under a *reserved name*, whose upstream stream is empty. No
//! topic has such a name. In etcd, the reserved name is also the key of the fact's record.

use std::collections::BTreeMap;

use super::facts::{Fact, FactKey, FactKind, TopicOffsets};
use super::{ControlState, Recopy, Stop, TopicPair, TopicStart};
use crate::batch::TopicName;
use crate::statefile::format::{self, Fault, FormatError};
use crate::statefile::leftover::{Leftover, LeftoverKind};
use crate::time::UnixMicros;

/// Any change to the types of the starts and stops is a new version.
pub(super) const VERSION: u32 = 1;

/// The word of each kind in its reserved name. The two kinds that are missing here have none.
const WORDS: [(FactKind, &str); 8] = [
    (FactKind::Forgotten, "forgotten"),
    (FactKind::KnownEnds, "ends"),
    (FactKind::Recopy, "recopy"),
    (FactKind::Retired, "retired"),
    (FactKind::Leftover(LeftoverKind::Messages), "leftover_messages"),
    (FactKind::Leftover(LeftoverKind::Topic), "leftover_topic"),
    (FactKind::Leftover(LeftoverKind::MixedTopic), "leftover_mixed_topic"),
    (FactKind::Discarded, "discarded"),
];

type TopicPairNames = [String; 4];
type StartsAndStops = (Vec<(TopicPairNames, TopicStart)>, Vec<(TopicPairNames, Option<u32>, Stop)>);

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
    fn to_start(&self) -> TopicStart {
        let start = |seen_at, created_at: Option<u64>, offsets| TopicStart {
            seen_at,
            found: created_at.map(|created_at| (created_at, 0)),
            initial_offset: String::new(),
            offsets,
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
        }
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
            FactKind::Discarded => return None,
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
        starts.extend(self.facts().map(|(key, fact)| (key.reserved_name(), fact.to_start())));
        let starts = starts.into_iter().map(|(topic, start)| (names(&topic), start));
        let stops = self.stops.iter().map(|((topic, p), stop)| (names(topic), *p, stop.clone()));
        let body: StartsAndStops = (starts.collect(), stops.collect());
        let body = postcard::to_allocvec(&body).expect("serializing into memory does not fail");
        format::add_header_and_padding(VERSION, 0, &body)
    }

    /// `file` names the file in errors.
    pub fn decode(bytes: &[u8], file: &str) -> Result<ControlState, FormatError> {
        let error = |fault| FormatError { file: file.to_owned(), fault };
        let (_, body) = format::verify_and_split_file(bytes, VERSION).map_err(error)?;
        ControlState::decode_body(body).map_err(|why| error(Fault::BadBody(why.to_string())))
    }

    fn decode_body(body: &[u8]) -> postcard::Result<ControlState> {
        let (starts, stops): StartsAndStops = postcard::from_bytes(body)?;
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
        Ok(state)
    }
}

fn names((up, down): &TopicPair) -> TopicPairNames {
    [&up.stream, &up.topic, &down.stream, &down.topic].map(ToString::to_string)
}

fn pair([up_stream, up_topic, down_stream, down_topic]: TopicPairNames) -> TopicPair {
    (TopicName::new(&up_stream, &up_topic), TopicName::new(&down_stream, &down_topic))
}
