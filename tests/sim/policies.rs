//! Every eleventh seed has a destination that refuses certain messages, a mirror that skips them or
//! writes dead letters, and a limit on its bandwidth.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::{MaxConnections, OnBadRecord};
use crate::iggy_wire::record::encode_header;
use crate::iggy_wire::{Record, Request, Verify, record};
use crate::shard::event::Input;
use crate::shard::mirror::event::MirrorEvent;

use crate::sim::REGRESSIONS;
use crate::sim::scenario::{STREAM, WEST};
use crate::sim::world::World;

/// "Invalid payload length".
pub const REFUSAL: u32 = 4025;
const DEAD_LETTERS: (&str, &str) = ("ops", "bad");

#[derive(Clone, Debug)]
pub struct Policies {
    on_bad_record: OnBadRecord,
    /// Of each shard, in bytes per second.
    rate: Option<u64>,
}

/// The first message, single ones, and three in a row.
pub fn is_bad(number: u64) -> bool {
    matches!(number % 61, 0 | 17 | 40..=42)
}

impl Policies {
    pub fn of(seed: u64, is_tight: bool) -> Option<Policies> {
        let topic = TopicName::new(DEAD_LETTERS.0, DEAD_LETTERS.1);
        let on_bad_record =
            if seed.is_multiple_of(3) { OnBadRecord::Skip } else { OnBadRecord::DeadLetter(topic) };
        let rate = (seed % 5 < 2 && !is_tight).then_some(16_000);
        (seed % 11 == 7 && !REGRESSIONS.contains(&seed)).then_some(Policies { on_bad_record, rate })
    }

    /// Gives a new mirror feed these policies, and returns its share of the rate limit.
    pub fn apply(&self, input: &mut Input) -> Option<Input> {
        let Input::AddFeed(spec) = input else { return None };
        let plan = Arc::make_mut(&mut spec.plan);
        plan.on_bad_record = self.on_bad_record.clone();
        plan.max_bytes_per_second = self.rate;
        plan.max_upstream_connections = MaxConnections(8);
        Some(Input::Mirror(spec.id, MirrorEvent::Rate(self.rate?)))
    }

    /// Whether the request is a copy that holds a bad message.
    pub fn refuses(request: &Request) -> bool {
        let Request::Send { stream, record, .. } = request else { return false };
        if **stream != *STREAM {
            return false;
        }
        let records = record::scan(&record.stored(0, 0, 0), Verify::FramingOnly).expect("a batch");
        let mut messages = records.iter().flat_map(Record::messages);
        messages.any(|message| number_of(message.payload).is_some_and(is_bad))
    }

    /// Every message that the copy lacks is in the dead-letter topic, if there is one.
    pub fn judge(&self, world: &mut World, (name, partition): (&TopicName, u32), lost: &[u64]) {
        if self.on_bad_record == OnBadRecord::Skip {
            return;
        }
        let place = place_headers(name, partition);
        let mut letters = world.clusters[WEST].read(DEAD_LETTERS, 0);
        letters.retain(|letter| contains(&letter.headers, &place));
        let stored: BTreeSet<u64> =
            letters.iter().filter_map(|letter| number_of(&letter.payload)).collect();
        let described = letters.iter().filter(|it| number_of(&it.payload).is_none()).count();
        let missing: Vec<_> = lost.iter().filter(|number| !stored.contains(number)).collect();
        assert!(missing.len() <= described, "{name}/{partition}: no dead letter for {missing:?}");
    }
}

/// Whether some message of this upstream offset is in the dead-letter topic.
pub fn has_dead_letter(
    world: &mut World,
    (name, partition): (&TopicName, u32),
    offset: u64,
) -> bool {
    let place = place_headers(name, partition);
    let mut at_offset = Vec::new();
    encode_header(&mut at_offset, "tidegate.offset", &offset.to_string());
    let letters = world.clusters[WEST].read(DEAD_LETTERS, 0);
    letters.iter().any(|it| contains(&it.headers, &place) && contains(&it.headers, &at_offset))
}

fn place_headers(name: &TopicName, partition: u32) -> Vec<u8> {
    let mut headers = Vec::new();
    encode_header(&mut headers, "tidegate.topic", &name.topic);
    encode_header(&mut headers, "tidegate.partition", &partition.to_string());
    headers
}

fn contains(headers: &[u8], wanted: &[u8]) -> bool {
    headers.windows(wanted.len()).any(|it| it == wanted)
}

fn number_of(payload: &[u8]) -> Option<u64> {
    std::str::from_utf8(payload.split(|byte| *byte == b' ').next()?).ok()?.parse().ok()
}

#[test]
#[ignore = "a part of every_seed"]
fn seeds_with_bad_records() {
    crate::sim::seeds::run_those(|seed| Policies::of(seed, false).is_some());
}
