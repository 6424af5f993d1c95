//! Decodes the state files of Iggy's connectors runtime, for `import_state`.
//!
//! Such a file is one MessagePack value, in which a struct is an array of its fields. A later
//! release of the runtime may add fields, so every length is checked. Errors name a field and never
//! show its value, because the state of a webhook source holds secrets.

use std::collections::BTreeMap;

use rmpv::Value;

use crate::config::{RoutedPlan, SourcePlan};
use crate::statefile::routed::Checkpoint;

/// The start of the record that `exactly_once` puts in front of a state.
const EXACTLY_ONCE: &[u8] = b"\0IGGYEO";
/// The rest of it: the version, the producer, and whether a state follows.
const PRODUCER_LEN: usize = 1 + 18 + 1;
/// The decoder counts two levels for each array or map. No known state nests more than five.
const MAX_DEPTH: usize = 32;

/// The checkpoint at which a routed source continues. `None`: upstream keeps the position.
pub(crate) fn checkpoint(routed: &RoutedPlan, bytes: &[u8]) -> Result<Option<Checkpoint>, String> {
    match &routed.source {
        SourcePlan::Http(_) => super::http::import::import(bytes).map(Some),
        // The broker keeps the session, and the file at most a count.
        SourcePlan::Mqtt(_) => Ok(Some(super::mqtt::first_checkpoint())),
        SourcePlan::Poller(plan) => super::poller::import::import(plan, bytes).map(Some),
        SourcePlan::PostgresCdc(_) => postgres_offsets(bytes).map(|_| None),
        SourcePlan::PostgresPoll(plan) => {
            super::postgres_poll::import::import(plan, bytes).map(Some)
        }
        SourcePlan::RoutedMirror(plan) => super::iggy_routed::import(plan, bytes).map(Some),
        SourcePlan::Random(_) => super::random::import(bytes).map(Some),
        SourcePlan::Plugin(plan) => super::plugin::import::import(plan, bytes).map(Some),
        _ => Err(format!("a source of kind {:?} cannot import a state", routed.kind)),
    }
}

/// The next upstream offset of each partition of a mirror.
pub(crate) fn mirror_offsets(bytes: &[u8]) -> Result<BTreeMap<u32, u64>, String> {
    let [offsets, messages, errors] = decode(bytes)?.fields(["offsets", "messages", "errors"])?;
    messages.number().and(errors.number())?;
    let entry = |(partition, last): (Field, Field)| {
        let id = u32::try_from(partition.number()?);
        let next = last.number()?.checked_add(1).filter(|next| *next <= i64::MAX as u64);
        Ok((
            id.map_err(|_| partition.unexpected("a partition below 2^32"))?,
            next.ok_or_else(|| last.unexpected("an offset below 2^63"))?,
        ))
    };
    offsets.entries()?.into_iter().map(entry).collect()
}

/// The last tracking value of each table, by its name in the connector's file.
pub(super) fn postgres_offsets(bytes: &[u8]) -> Result<BTreeMap<String, String>, String> {
    let [time, offsets, rows] = decode(bytes)?.fields(["last_poll_time", "offsets", "rows"])?;
    time.text().and(rows.number())?;
    let entry = |(table, offset): (Field, Field)| Ok((table.text()?.into(), offset.text()?.into()));
    offsets.entries()?.into_iter().map(entry).collect()
}

/// The plug-in's own state, without the producer record of Iggy's `exactly_once`. That record
/// means nothing here, so the batch that Iggy's runtime had not saved may be sent again.
pub(crate) fn without_producer(bytes: &[u8]) -> Result<&[u8], String> {
    match bytes.strip_prefix(EXACTLY_ONCE).map(|rest| rest.split_at_checked(PRODUCER_LEN)) {
        None => Ok(bytes),
        Some(Some(([1, .., 1], state) | ([1, .., 0], state @ []))) => Ok(state),
        Some(_) => Err(format!(
            "it begins with an exactly_once record that is cut or of another layout, expected \
             version 1 with {PRODUCER_LEN} bytes"
        )),
    }
}

/// The one value that `bytes` hold.
pub(crate) fn decode(bytes: &[u8]) -> Result<Field, String> {
    let mut rest = bytes;
    let value = rmpv::decode::read_value_with_max_depth(&mut rest, MAX_DEPTH).map_err(|error| {
        format!("its {} bytes cannot be decoded ({error}), expected MessagePack", bytes.len())
    })?;
    if !rest.is_empty() {
        let used = bytes.len() - rest.len();
        return Err(format!(
            "it has {} bytes, expected the {used} of its first value",
            bytes.len()
        ));
    }
    Ok(Field { value, name: "the state".into() })
}

/// A part of a state, with its name for errors.
#[derive(Debug)]
pub(crate) struct Field {
    pub value: Value,
    name: String,
}

impl Field {
    /// The fields of a struct that has exactly these.
    pub fn fields<const N: usize>(&self, names: [&str; N]) -> Result<[Field; N], String> {
        let values = self.value.as_array().filter(|values| values.len() == N);
        let expected = || self.unexpected(&format!("an array of {N}: {}", names.join(", ")));
        let values = values.ok_or_else(expected)?;
        Ok(std::array::from_fn(|at| Field { value: values[at].clone(), name: names[at].into() }))
    }

    /// The keys and values of a map.
    pub fn entries(&self) -> Result<Vec<(Field, Field)>, String> {
        let entries = self.value.as_map().ok_or_else(|| self.unexpected("a map"))?;
        let part = |what, value: &Value| Field {
            value: value.clone(),
            name: format!("a {what} in {}", self.name),
        };
        Ok(entries.iter().map(|(key, value)| (part("key", key), part("value", value))).collect())
    }

    pub fn text(&self) -> Result<&str, String> {
        self.value.as_str().ok_or_else(|| self.unexpected("a string in UTF-8"))
    }

    pub fn number(&self) -> Result<u64, String> {
        self.value.as_u64().ok_or_else(|| self.unexpected("an integer that is not negative"))
    }

    /// The error for a field that is not what is `expected`.
    pub fn unexpected(&self, expected: &str) -> String {
        let seen = match &self.value {
            Value::Nil => "nil".into(),
            Value::Boolean(_) => "a boolean".into(),
            Value::Integer(_) => "an integer".into(),
            Value::F32(_) | Value::F64(_) => "a float".into(),
            Value::String(_) => "a string".into(),
            Value::Binary(_) | Value::Ext(..) => "binary data".into(),
            Value::Array(values) => format!("an array of {}", values.len()),
            Value::Map(entries) => format!("a map of {}", entries.len()),
        };
        format!("{} is {seen}, expected {expected}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `[{0: 4, 2: 300}, 306, 0]`
    const MIRROR: &[u8] = b"\x93\x82\x00\x04\x02\xcd\x01\x2c\xcd\x01\x32\x00";
    /// `["t", {"a": "17"}, 3]`
    const POSTGRES: &[u8] = b"\x93\xa1t\x81\xa1a\xa217\x03";

    #[test]
    fn offsets_are_read_and_a_mirror_continues_after_its_own() {
        assert_eq!(mirror_offsets(MIRROR), Ok([(0, 5), (2, 301)].into()));
        assert_eq!(postgres_offsets(POSTGRES), Ok([("a".into(), "17".into())].into()));
    }

    #[test]
    fn the_record_of_exactly_once_is_passed_over() {
        let file =
            |version, flag, state| [EXACTLY_ONCE, &[version], &[7; 18], &[flag], state].concat();
        assert_eq!(without_producer(MIRROR), Ok(MIRROR));
        assert_eq!(without_producer(&file(1, 1, MIRROR)), Ok(MIRROR));
        assert_eq!(without_producer(&file(1, 0, b"")), Ok(&b""[..]));
        for bad in [file(2, 1, MIRROR), file(1, 0, MIRROR), file(1, 1, b"")[..20].to_vec()] {
            assert!(without_producer(&bad).unwrap_err().contains("an exactly_once record"));
        }
    }

    #[test]
    fn another_layout_is_refused_with_seen_and_expected() {
        let last = b"\x93\x81\x00\xcf\xff\xff\xff\xff\xff\xff\xff\xff\x00\x00";
        let cases: [(&[u8], &str); 6] = [
            (b"\x94\x80\x00\x00\x00", "is an array of 4, expected an array of 3: offsets,"),
            (b"\x93\x80\x00\x00\x00", "it has 5 bytes, expected the 4"),
            (POSTGRES, "messages is a map of 1, expected an integer"),
            (last, "expected an offset below 2^63"),
            (&[0x91; 100_000], "cannot be decoded"),
            (b"\xdd\xff\xff\xff\xff", "cannot be decoded"),
        ];
        for (bytes, words) in cases {
            let why = mirror_offsets(bytes).unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }

    #[test]
    fn every_truncation_is_refused_and_noise_never_panics() {
        let mut rng = fastrand::Rng::with_seed(1);
        for sample in [MIRROR, POSTGRES] {
            assert!((0..sample.len()).all(|end| decode(&sample[..end]).is_err()));
            for _ in 0..2_000 {
                let mut bytes = sample.to_vec();
                bytes[rng.usize(..sample.len())] = rng.u8(..);
                assert!(mirror_offsets(&bytes).is_err() || postgres_offsets(&bytes).is_err());
            }
        }
    }
}
