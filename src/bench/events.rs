//! Realistic JSON events of a web shop, for benchmarks and demos in which the content matters.
//!
//! Random bytes do not compress at all, and a repeated payload compresses to nothing. These events
//! lie between the two, as real ones do: the field names repeat, the timestamps rise, a few users
//! and products are much more frequent than the rest, and each session has a random id.

use fastrand::Rng;

use crate::time::UnixMicros;

/// The time of the first event, 2026-01-01T00:00:00Z, in microseconds.
const FIRST_EVENT_AT: u64 = 1_767_225_600_000_000;
/// The longest time between two events, in microseconds.
const MAX_EVENT_GAP: u64 = 4_000;
/// The number of visitors whose events are interleaved.
const OPEN_SESSIONS: usize = 200;
/// The average number of events after which a visitor leaves and another one comes.
const EVENTS_PER_SESSION: u32 = 12;
const USERS: usize = 500_000;
const PRODUCTS: usize = 20_000;
const COUNTRIES: [&str; 10] = ["US", "DE", "GB", "FR", "IN", "BR", "JP", "ES", "CA", "NL"];
const DEVICES: [&str; 4] = ["android", "ios", "desktop", "tablet"];
const SEARCH_TERMS: [&str; 12] = [
    "shoes", "lamp", "jacket", "kettle", "desk", "tent", "cable", "mug", "helmet", "rug", "drill",
    "backpack",
];

/// An endless series of events, each a JSON object of about 150 bytes on one line.
/// Equal seeds give equal series.
#[derive(Clone, Debug)]
pub(crate) struct EventGenerator {
    rng: Rng,
    now: UnixMicros,
    sessions: Vec<ShopSession>,
}

/// What all events of one visit have in common.
#[derive(Clone, Copy, Debug)]
struct ShopSession {
    id: u32,
    user: usize,
    country: &'static str,
    device: &'static str,
}

impl EventGenerator {
    pub fn new(seed: u64) -> EventGenerator {
        let mut rng = Rng::with_seed(seed);
        let sessions = (0..OPEN_SESSIONS).map(|_| ShopSession::begin(&mut rng)).collect();
        EventGenerator { rng, now: UnixMicros(FIRST_EVENT_AT), sessions }
    }

    pub fn next_event(&mut self) -> String {
        self.now.0 += self.rng.u64(1..=MAX_EVENT_GAP);
        let session = &mut self.sessions[self.rng.usize(..OPEN_SESSIONS)];
        if self.rng.u32(..EVENTS_PER_SESSION) == 0 {
            *session = ShopSession::begin(&mut self.rng);
        }
        let ShopSession { id, user, country, device } = *session;
        let time = self.now;
        let action = self.next_action();
        format!(
            "{{\"time\":\"{time}\",\"session\":\"{id:08x}\",\"user\":{user},\
             \"country\":\"{country}\",\"device\":\"{device}\",{action}}}"
        )
    }

    /// The event's type, and the fields that only this type has.
    fn next_action(&mut self) -> String {
        let rng = &mut self.rng;
        let product = skewed(rng, PRODUCTS);
        // A product always has the same price.
        let cents = 199 + product * 7_919 % 200 * 100;
        match rng.u8(..100) {
            0..60 => format!(r#""type":"view","product":{product},"load_ms":{}"#, skewed(rng, 900)),
            60..80 => {
                let term = SEARCH_TERMS[skewed(rng, SEARCH_TERMS.len())];
                format!(r#""type":"search","term":"{term}","results":{}"#, skewed(rng, 400))
            }
            80..95 => format!(r#""type":"add_to_cart","product":{product},"cents":{cents}"#),
            _ => {
                let items = 1 + skewed(rng, 5);
                format!(r#""type":"order","items":{items},"cents":{}"#, cents * items)
            }
        }
    }
}

impl Iterator for EventGenerator {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        Some(self.next_event())
    }
}

impl ShopSession {
    fn begin(rng: &mut Rng) -> ShopSession {
        ShopSession {
            id: rng.u32(..),
            user: skewed(rng, USERS),
            country: COUNTRIES[skewed(rng, COUNTRIES.len())],
            device: DEVICES[skewed(rng, DEVICES.len())],
        }
    }
}

/// A number below `limit`. Half of the results are in the lowest eighth of the range.
fn skewed(rng: &mut Rng, limit: usize) -> usize {
    (rng.f64().powi(3) * limit as f64) as usize
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn events(seed: u64) -> Vec<String> {
        EventGenerator::new(seed).take(2_000).collect()
    }

    #[test]
    fn a_seed_fixes_a_series_of_json_objects_in_the_order_of_time() {
        assert_eq!(events(1), events(1));
        assert_ne!(events(1), events(2));
        let parsed = |event: &String| serde_json::from_str::<Value>(event).unwrap();
        let objects: Vec<Value> = events(1).iter().map(parsed).collect();
        assert!(objects.is_sorted_by(|a, b| a["time"].as_str() < b["time"].as_str()));
        for kind in ["view", "search", "add_to_cart", "order"] {
            assert!(objects.iter().any(|object| object["type"] == kind), "{kind}");
        }
    }

    #[test]
    fn events_compress_neither_like_random_bytes_nor_like_a_constant() {
        let text = events(1).concat();
        let compressed = zstd::bulk::compress(text.as_bytes(), 1).unwrap();
        assert!((130..180).contains(&(text.len() / 2_000)), "{} bytes", text.len());
        assert!((3..10).contains(&(text.len() / compressed.len())), "{} bytes", compressed.len());
    }
}
