//! The fuzz target for the replies of Iggy 0.8. The first byte of an input chooses the request, and
//! the rest is the reply's body.

use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::frame::{HEADER_LEN, ReplyHeader};
use crate::iggy_wire::v08::samples::{OldMessage, poll, poll_reply, poll_since, topic_row};
use crate::iggy_wire::v08::{Translated, login, samples};
use crate::iggy_wire::{PollFrom, Polled, Reply, Request, Verify};

const REPLY_LIMIT: u32 = 2_000;
const POLL_COUNT: u32 = 20;

fn calls() -> [Request; 8] {
    [
        poll(PollFrom::Offset(5), POLL_COUNT),
        poll_since(1_000, POLL_COUNT),
        Request::Topics { stream: "s".into() },
        Request::Topic { stream: "s".into(), topic: "t".into() },
        Request::Stream { stream: "s".into() },
        Request::Streams,
        Request::Users,
        Request::Grants { user: "u".into() },
    ]
}

/// Translates the reply and decodes the result. No reply may cause a third request.
pub(super) fn replies(data: &[u8]) -> bool {
    let Some((choice, body)) = data.split_first() else { return false };
    _ = login::server_version(body);
    let calls = calls();
    let call = &calls[usize::from(*choice) % calls.len()];
    let mut translator = samples::translator();
    translator.ask(call, 1, REPLY_LIMIT);
    let mut translated = translator.answer(0, body);
    if matches!(translated, Ok((_, Translated::AskAgain(_)))) {
        translated = translator.answer(0, body);
    }
    let Ok((header, translated)) = translated else { return false };
    let Translated::Reply { status, body } = translated else { panic!("a third request") };
    match Expect::of(call).decode(None, &ReplyHeader { status, ..header }, body) {
        Ok(Ok(Reply::Polled(polled))) => check_poll(&polled),
        decoded => decoded.is_ok(),
    }
}

/// A reply keeps its limits, and its records have consecutive offsets.
fn check_poll(polled: &Polled) -> bool {
    let fits = HEADER_LEN as u64 + polled.body_len() <= REPLY_LIMIT.into();
    assert!(polled.count <= POLL_COUNT && (fits || polled.count == 1));
    let Ok(records) = polled.scan(Verify::FramingOnly) else { return false };
    assert!(records.windows(2).all(|pair| pair[0].next_offset() == pair[1].first_offset()));
    true
}

pub(super) fn replies_seeds() -> Vec<Vec<u8>> {
    let message = |offset: u64| OldMessage {
        offset,
        appended_at: 1_000 + offset / 8,
        origin_time: offset % 4,
        payload: b"payload".to_vec(),
        ..OldMessage::default()
    };
    let messages = poll_reply(&Vec::from_iter((5..30).map(message)));
    let stream = [&[0; 32][..], b"\x01s"].concat();
    let user = [&[1; 13][..], b"\x01u"].concat();
    let bodies = [
        messages.clone(),
        messages,
        [topic_row("a", 1), topic_row("b", 2)].concat(),
        [topic_row("t", 1), vec![0; 40]].concat(),
        [stream.clone(), topic_row("t", 1)].concat(),
        stream.repeat(2),
        user.repeat(2),
        [user, vec![0; 4]].concat(),
    ];
    (0..).zip(bodies).map(|(choice, body)| [vec![choice], body].concat()).collect()
}
