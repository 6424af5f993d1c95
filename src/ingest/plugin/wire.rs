//! Decodes and validates the replies of a plug-in. A message that Iggy would reject, for example
//! because its headers are too large, is refused here before it can enter a batch.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::plugin_abi::{Header, HeaderField, MAX_ITEMS, Message, Reply, bounded};

/// The limit on a plug-in's state, which every save writes.
const MAX_STATE_BYTES: usize = 1 << 20;
/// Iggy's limit on the encoded user headers of a message.
const MAX_HEADER_BYTES: usize = 100_000;
/// The type and the length in front of a header's key or value.
const FIELD_OVERHEAD: usize = 5;
/// The characters of a plug-in's error that are shown.
const MAX_ERROR_CHARS: usize = 1000;
/// The size of a value of each type from code 3, bool, on. Raw values and strings have any size.
const SIZES: [usize; 13] = [1, 1, 2, 4, 8, 16, 1, 2, 4, 8, 16, 4, 8];
/// The number of payload formats that Iggy's plug-ins declare.
const IGGY_SCHEMAS: u32 = 6;

#[derive(Deserialize)]
struct IggyBatch {
    schema: u32,
    #[serde(deserialize_with = "bounded")]
    messages: Vec<IggyMessage>,
    state: Option<Vec<u8>>,
}

#[derive(Deserialize)]
struct IggyMessage {
    id: Option<u128>,
    /// A checksum and two times, which Iggy's runtime ignores too.
    _unused: [Option<u64>; 3],
    headers: Option<Vec<(IggyField, IggyField)>>,
    payload: Vec<u8>,
}

/// The code of the type less 1, and the value in base64.
type IggyField = (u32, String);

/// A reply whose messages can all be sent, and whose text can be shown.
pub(crate) fn reply(frame: &[u8]) -> Result<Reply, String> {
    let shown = |text: String| -> String {
        let plain = |c: char| if c.is_control() { ' ' } else { c };
        text.chars().take(MAX_ERROR_CHARS).map(plain).collect()
    };
    Ok(match whole::<Reply>(frame)? {
        Reply::Failed(text) => Reply::Failed(shown(text)),
        Reply::Fatal(text) => Reply::Fatal(shown(text)),
        Reply::Batch(messages, state) => {
            state.as_deref().map_or(Ok(()), check_state)?;
            for (index, message) in messages.iter().enumerate() {
                check(message).map_err(|why| format!("message {} has {why}", index + 1))?;
            }
            Reply::Batch(messages, state)
        }
        other => other,
    })
}

/// The messages and the state of a batch of one of Iggy's plug-ins.
pub(crate) fn iggy_batch(bytes: &[u8]) -> Result<(Vec<Message>, Option<Vec<u8>>), String> {
    let IggyBatch { schema, messages, state } = whole(bytes)?;
    if schema >= IGGY_SCHEMAS {
        return Err(format!("schema {schema}, expected one below {IGGY_SCHEMAS}"));
    }
    let field = |(kind, text): IggyField| -> Result<HeaderField, String> {
        let bytes = BASE64_STANDARD.decode(text).map_err(|_| "a header is not base64")?;
        Ok((u8::try_from(kind).unwrap_or(u8::MAX).saturating_add(1), bytes))
    };
    let convert = |from: IggyMessage| -> Result<Message, String> {
        let mut message = Message::new(from.payload);
        message.id = from.id;
        for (key, value) in from.headers.into_iter().flatten() {
            message.headers.push(Header { key: field(key)?, value: field(value)? });
        }
        Ok(message)
    };
    Ok((messages.into_iter().map(convert).collect::<Result<_, _>>()?, state))
}

pub(super) fn check_state(state: &[u8]) -> Result<(), String> {
    match state.len() {
        0..=MAX_STATE_BYTES => Ok(()),
        len => Err(format!("a state of {len} bytes, expected at most {MAX_STATE_BYTES}")),
    }
}

/// The keys and values of a message's headers, in turn.
pub(super) fn fields(message: &Message) -> impl Iterator<Item = &HeaderField> {
    message.headers.iter().flat_map(|header| [&header.key, &header.value])
}

fn whole<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(format!("{} trailing bytes, expected none", rest.len())),
        Err(error) => Err(format!(
            "{} bytes that cannot be decoded ({error}), expected postcard with at most \
             {MAX_ITEMS} messages",
            bytes.len()
        )),
    }
}

fn check(message: &Message) -> Result<(), String> {
    if message.payload.is_empty() {
        return Err("an empty payload, which Iggy does not store".into());
    }
    let is_valid = |(kind, bytes): &HeaderField| match *kind {
        0 => false,
        1 => (1..=255).contains(&bytes.len()),
        2 => (1..=255).contains(&bytes.len()) && str::from_utf8(bytes).is_ok(),
        kind => SIZES.get(usize::from(kind - 3)) == Some(&bytes.len()),
    };
    if let Some((kind, bytes)) = fields(message).find(|field| !is_valid(field)) {
        let expected = "expected a value of a type from 1 to 15, in 1 to 255 bytes";
        return Err(format!("a header of type {kind} with {} bytes, {expected}", bytes.len()));
    }
    match fields(message).map(|(_, bytes)| FIELD_OVERHEAD + bytes.len()).sum::<usize>() {
        0..=MAX_HEADER_BYTES => Ok(()),
        len => Err(format!("{len} bytes of headers, expected at most {MAX_HEADER_BYTES}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Raw; id 1, header k=v, payload "hi"; state 91 05.
    const IGGY: &[u8] =
        b"\x01\x01\x01\x01\0\0\0\x01\x01\x01\x04aw==\x01\x04dg==\x02hi\x01\x02\x91\x05";
    /// The same batch in version 1 of the ABI.
    const OURS: &[u8] = b"\x02\x01\x01\x01\0\x01\x02\x01k\x02\x01v\x02hi\x01\x02\x91\x05";

    fn sample() -> Message {
        let mut message = Message::new("hi");
        let header = Header { key: (2, "k".into()), value: (2, "v".into()) };
        message.id = Some(1);
        message.headers = vec![header];
        message
    }

    #[test]
    fn both_layouts_decode_and_only_whole() {
        assert_eq!(iggy_batch(IGGY), Ok((vec![sample()], Some(vec![0x91, 5]))));
        assert_eq!(reply(OURS), Ok(Reply::Batch(vec![sample()], Some(vec![0x91, 5]))));
        assert!(iggy_batch(&IGGY.repeat(2)).unwrap_err().contains("trailing bytes"));
        assert!((0..IGGY.len()).all(|len| iggy_batch(&IGGY[..len]).is_err()));
        assert!((0..OURS.len()).all(|len| reply(&OURS[..len]).is_err()));
    }

    #[test]
    fn what_iggy_would_refuse_is_refused() {
        let error = |messages, state| {
            reply(&postcard::to_vec(&Reply::Batch(messages, state)).unwrap()).unwrap_err()
        };
        assert!(error(vec![sample(), Message::new("")], None).contains("message 2 has an empty"));
        assert!(error(vec![Message::new("x"); MAX_ITEMS + 1], None).contains("at most 100000"));
        assert!(error(vec![], Some(vec![0; MAX_STATE_BYTES + 1])).contains("a state of"));
        for value in [(0, vec![1]), (2, vec![]), (2, vec![0xff]), (6, vec![1]), (16, vec![1])] {
            let mut message = sample();
            message.headers[0].value = value;
            assert!(error(vec![message], None).contains("a header of type"));
        }
    }

    #[test]
    fn damaged_bytes_never_yield_a_message_that_cannot_be_sent() {
        let mut rng = fastrand::Rng::with_seed(7);
        for sample in [IGGY, OURS].repeat(5_000) {
            let mut bytes = sample.to_vec();
            (0..rng.u8(1..4)).for_each(|_| bytes[rng.usize(..sample.len())] = rng.u8(..));
            let _ = iggy_batch(&bytes);
            if let Ok(Reply::Batch(messages, _)) = reply(&bytes) {
                assert!(messages.iter().all(|message| !message.payload.is_empty()));
            }
        }
    }
}
