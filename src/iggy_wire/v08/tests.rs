//! Tests of the translator against a model of the old server, on seeded logs.

use fastrand::Rng;

use super::samples::{OldMessage, poll, poll_reply, poll_since, topic_row, translator};
use super::*;
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::management::Consumer;
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, Request, SendTo, TopicInfo, Verify};

const NO_LIMIT: u32 = u32::MAX;

/// The fields of a poll that has reached the server.
#[derive(Clone, Copy, Debug)]
struct SeenPoll {
    strategy: u8,
    value: u64,
    count: u32,
}

fn code_of(frame: &Outgoing) -> u32 {
    assert_eq!(frame.head[..4], u32::try_from(frame.len() - 4).unwrap().to_le_bytes());
    u32::from_le_bytes(frame.head[4..8].try_into().unwrap())
}

fn seen_poll(frame: &Outgoing) -> SeenPoll {
    let range = frame.head.last_chunk::<14>().unwrap();
    assert_eq!((code_of(frame), range[13]), (100, 0), "a poll that stores no offset");
    SeenPoll {
        strategy: range[0],
        value: u64::from_le_bytes(range[1..9].try_into().unwrap()),
        count: u32::from_le_bytes(range[9..13].try_into().unwrap()),
    }
}

/// Makes a call at a `server`, and decodes its result as the client does.
fn exchange(
    translator: &mut Translator,
    (call, limit): (&Request, u32),
    mut server: impl FnMut(&Outgoing) -> Result<Vec<u8>, u32>,
) -> Result<Reply, ServerError> {
    let mut frame = translator.ask(call, 7, limit).unwrap();
    loop {
        let (status, body) = server(&frame).map_or_else(|code| (code, Vec::new()), |it| (0, it));
        match translator.answer(status, &body).unwrap() {
            (_, Translated::AskAgain(again)) => frame = again,
            (header, Translated::Reply { status, body }) => {
                assert!(header.request == 7 && Expect::of(call).answers(header.operation));
                let header = ReplyHeader { status, ..header };
                return Expect::of(call).decode(None, &header, body).unwrap();
            }
        }
    }
}

fn polled(
    translator: &mut Translator,
    call: &Request,
    mut server: impl FnMut(SeenPoll) -> Result<Vec<u8>, u32>,
) -> Polled {
    let answer = exchange(translator, (call, NO_LIMIT), |frame| server(seen_poll(frame)));
    let Reply::Polled(polled) = answer.unwrap() else { panic!("another reply") };
    polled
}

fn messages_of(polled: &Polled) -> Vec<OldMessage> {
    let records = polled.scan(Verify::Full).unwrap();
    let of_record = |record: &Record| {
        let messages = record.messages().map(|message| OldMessage {
            id: message.id,
            offset: message.offset,
            appended_at: record.appended_at().0,
            origin_time: message.origin_timestamp,
            payload: message.payload.to_vec(),
            user_headers: message.user_headers.to_vec(),
        });
        messages.collect::<Vec<_>>()
    };
    records.iter().flat_map(of_record).collect()
}

/// A log from offset 0, in sends of any length, with origin times in any order.
fn random_log(rng: &mut Rng, len: u64) -> Vec<OldMessage> {
    let mut appended_at = 1_000;
    let message = |offset| {
        appended_at += if rng.u8(..4) == 0 { rng.u64(2..50) } else { 0 };
        let near = 1_700_000_000_000_000 + offset;
        let times = [0, u64::MAX, near + u64::from(u32::MAX), near - rng.u64(..99), near, near];
        let origin_time = times[rng.usize(..times.len())];
        let mut bytes = |most| (0..rng.usize(..most)).map(|_| rng.u8(..)).collect();
        let (payload, user_headers) = (bytes(400), bytes(3));
        OldMessage { id: rng.u128(..3), offset, appended_at, origin_time, payload, user_headers }
    };
    (0..len).map(message).collect()
}

fn range_of(log: &[OldMessage], poll: SeenPoll) -> &[OldMessage] {
    let rest = &log[log.len().min(poll.value as usize)..];
    &rest[..rest.len().min(poll.count as usize)]
}

#[test]
fn any_log_is_read_exactly_in_replies_that_keep_their_limit() {
    for seed in 0..200 {
        let rng = &mut Rng::with_seed(seed);
        let log = random_log(rng, if seed % 20 == 0 { 2_500 } else { 60 });
        let translator = &mut translator();
        let mut read = Vec::new();
        while read.len() < log.len() {
            let limit = [rng.u32(..3_000), NO_LIMIT][rng.usize(..2)];
            let count = [rng.u32(1..40), u32::MAX][rng.usize(..2)];
            let call = poll(PollFrom::Offset(read.len() as u64), count);
            let answer = exchange(translator, (&call, limit), |frame| {
                assert!(seen_poll(frame).count <= 1_000, "seed {seed}");
                Ok(poll_reply(range_of(&log, seen_poll(frame))))
            });
            let Reply::Polled(polled) = answer.unwrap() else { panic!("no poll") };
            let fits = HEADER_LEN as u64 + polled.body_len() <= limit.into();
            assert!(polled.count == 1 || (polled.count > 1 && fits), "seed {seed}");
            assert_eq!(polled.current_offset, 9_999);
            read.extend(messages_of(&polled));
        }
        assert!(read == log, "seed {seed}");
    }
}

#[test]
fn the_size_of_a_single_message_is_known_before_its_body_is_read() {
    let translator = &mut translator();
    for message in random_log(&mut Rng::with_seed(1), 20) {
        translator.ask(&poll(PollFrom::First, 1), 1, NO_LIMIT);
        let (header, reply) = translator.answer(0, &poll_reply(&[message])).unwrap();
        let Translated::Reply { body, .. } = reply else { panic!("{reply:?}") };
        assert_eq!(header.size as usize, HEADER_LEN + body.len());
    }
}

#[test]
fn a_reply_is_cut_where_its_offsets_go_back() {
    let log = random_log(&mut Rng::with_seed(1), 30);
    let repeated = [&log[10..25], &log[20..]].concat();
    let call = poll(PollFrom::Offset(0), 30);
    let polled = polled(&mut translator(), &call, |_| Ok(poll_reply(&repeated)));
    assert_eq!(messages_of(&polled), log[10..25]);
}

#[test]
fn a_poll_by_time_begins_with_the_first_message_of_its_send() {
    let log = random_log(&mut Rng::with_seed(1), 100);
    for time in 990..=log[99].appended_at {
        let polled = polled(&mut translator(), &poll_since(time, 1), |poll| {
            let first = log.partition_point(|it| it.appended_at < poll.value);
            let last_of_send = log.iter().rposition(|it| it.appended_at == poll.value);
            Ok(poll_reply(&log[last_of_send.unwrap_or(first)..][..1]))
        });
        let first = log.iter().find(|it| it.appended_at >= time);
        assert_eq!(messages_of(&polled).first(), first, "time {time}");
    }
}

#[test]
fn damage_on_the_disk_is_blamed_on_its_own_message_and_no_other() {
    for seed in 0..100 {
        let rng = &mut Rng::with_seed(seed);
        let log = random_log(rng, 80);
        let damaged = rng.u64(..80);
        let translator = &mut translator();
        let mut next = 0;
        let error = loop {
            let call = poll(PollFrom::Offset(next), rng.u32(1..2_000));
            let polled = polled(translator, &call, |poll| match range_of(&log, poll) {
                range if range.iter().any(|it| it.offset == damaged) => Err(4027),
                range => Ok(poll_reply(range)),
            });
            match polled.scan(Verify::FramingOnly) {
                Ok(_) => next += u64::from(polled.count),
                Err(error) => break error,
            }
        };
        assert_eq!((next, error.offset), (damaged, damaged), "seed {seed}");
        assert!(error.why.contains("damaged on the server"), "{error}");
    }
}

fn with_wrong_checksum(message: &OldMessage) -> Vec<u8> {
    let mut reply = poll_reply(std::slice::from_ref(message));
    reply[16] ^= 1;
    reply
}

#[test]
fn a_damaged_first_message_keeps_its_offset_and_fails_its_checksum() {
    let message = OldMessage { offset: 500, appended_at: 9, ..OldMessage::default() };
    let polled = polled(&mut translator(), &poll(PollFrom::First, 1), |poll| match poll.strategy {
        2 => Ok(with_wrong_checksum(&message)),
        _ => Err(4027),
    });
    assert_eq!(polled.scan(Verify::FramingOnly).unwrap()[0].first_offset(), 500);
    assert_eq!(polled.scan(Verify::Full).unwrap_err().offset, 500);
}

#[test]
fn a_wrong_checksum_is_damage_only_on_a_server_that_has_shown_a_right_one() {
    let log = random_log(&mut Rng::with_seed(1), 1);
    let translator = &mut translator();
    let mut is_accepted = |reply: Vec<u8>| {
        let polled = polled(translator, &poll(PollFrom::First, 1), |_| Ok(reply.clone()));
        polled.scan(Verify::Full).is_ok()
    };
    assert!(is_accepted(with_wrong_checksum(&log[0])), "the server may encrypt");
    assert!(is_accepted(poll_reply(&log)));
    assert!(!is_accepted(with_wrong_checksum(&log[0])));
}

#[test]
fn a_cut_message_is_never_returned() {
    let log = random_log(&mut Rng::with_seed(1), 2);
    let whole = poll_reply(&log);
    let first_end = poll_reply(&log[..1]).len();
    for len in 17..whole.len() {
        let call = poll(PollFrom::Offset(0), 2);
        let polled = polled(&mut translator(), &call, |_| Ok(whole[..len].to_vec()));
        match len < first_end {
            true => assert!(polled.scan(Verify::FramingOnly).is_err(), "{len}"),
            false => assert_eq!(messages_of(&polled), log[..1], "{len}"),
        }
    }
}

fn looked_up(stream: &str, topic: &str, created_at: u64) -> TopicInfo {
    let call = Request::Topic { stream: stream.into(), topic: topic.into() };
    let partition = [&[0; 4][..], &created_at.to_le_bytes(), &[0; 28]].concat();
    let reply = [topic_row(topic, created_at), partition].concat();
    let answer = exchange(&mut translator(), (&call, NO_LIMIT), |_| Ok(reply.clone()));
    let Reply::Topic(Some(info)) = answer.unwrap() else { panic!("no topic") };
    info
}

#[test]
fn a_topic_keeps_its_settings_and_has_a_creation_time_that_depends_only_on_its_names() {
    let info = looked_up("shop", "orders", 1_700_000_000_000_000);
    let numbers = [info.message_expiry, info.max_size, info.size, info.messages_count];
    assert_eq!((numbers, info.compression, info.partitions.len()), ([7, 8, 9, 10], 1, 1));
    assert_eq!(info, looked_up("shop", "orders", 1_700_000_000_031_000));
    assert_eq!(info.created_at, 1_837_848_354_645, "state files and marks hold this number");
    assert_ne!(info.created_at, looked_up("shop", "returns", 1).created_at);
    assert_ne!(info.created_at, looked_up("store", "orders", 1).created_at);
    assert!(!CreationTime(info.created_at).to_string().contains("1970"));
    assert!(CreationTime(1_700_000_000_000_000).to_string().starts_with("2023-"));

    let list = [topic_row("a", 1), topic_row("orders", 2)].concat();
    let call = Request::Topics { stream: "shop".into() };
    let answer = exchange(&mut translator(), (&call, NO_LIMIT), |_| Ok(list.clone()));
    let Reply::Topics(topics) = answer.unwrap() else { panic!("no list") };
    assert_eq!(topics[1], TopicInfo { partitions: Vec::new(), ..info });
}

#[test]
fn no_write_reaches_the_server() {
    let (stream, topic, group) = (|| "s".into(), || "t".into(), || "g".into());
    let message = Message { id: 1, origin_timestamp: 1, payload: b"x", user_headers: b"" };
    let record = build_record(&[message]).unwrap();
    let consumer = Consumer::Group(group());
    let writes = [
        Request::Send { stream: stream(), topic: topic(), to: SendTo::Balanced, record },
        Request::CreateStream { stream: stream() },
        Request::JoinGroup { stream: stream(), topic: topic(), group: group() },
        Request::DeleteTopic { stream: stream(), topic: topic() },
        Request::StoreOffset {
            stream: stream(),
            topic: topic(),
            consumer,
            partition: 0,
            offset: None,
        },
    ];
    for call in &writes {
        let refusal = exchange(&mut translator(), (call, NO_LIMIT), |frame| {
            assert_eq!((code_of(frame), frame.len()), (codes::PING_CODE, 8));
            Ok(Vec::new())
        });
        assert!(refusal.unwrap_err().to_string().contains("Iggy 0.8"), "{call:?}");
    }
}

#[test]
fn replies_find_their_requests_although_some_are_repeated_and_others_discarded() {
    let translator = &mut translator();
    let calls = [poll(PollFrom::Offset(0), 2), Request::Streams, Request::Ping];
    for (number, call) in (1..).zip(&calls) {
        translator.ask(call, number, NO_LIMIT);
    }
    let (header, repeated) = translator.answer(4027, &[]).unwrap();
    assert!(header.request == 1 && matches!(repeated, Translated::AskAgain(_)));
    let discarded = translator.handle_head(ReplyHead { status: 0, body_len: 1 << 30 });
    assert_eq!(discarded.unwrap().request, 2);
    assert_eq!(translator.answer(0, &[]).unwrap().0.request, 3);
    assert_eq!(translator.answer(0, &poll_reply(&[])).unwrap().0.request, 1);
    assert!(translator.answer(0, &[]).is_err(), "a reply without a request");
}
