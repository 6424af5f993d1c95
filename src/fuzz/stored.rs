//! Fuzz targets for data that Tidegate stores and later reads back, and that may have been damaged
//! in between: the keys and values in etcd, dead letters, and the spool of an MQTT source.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{first_source, routing_source, texts};
use crate::config::{RoutedPlan, describe};
use crate::control::dead_letters::progress;
use crate::coordination::record::of_entry;
use crate::coordination::values::MemberInfo;
use crate::coordination::{Header, Key, Record, Unit};
use crate::fanout::admission::judge;
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::iggy_wire::MessageView;
use crate::iggy_wire::build::encode_header;
use crate::ops::message_output::readable_lines;
use crate::statefile::format;
use crate::statefile::spool::{Entry, FILE_HEADER_BYTES, Span, delivered_bytes, first_span};
use crate::status::group::{GroupStatus, MemberStatus, Owned};
use crate::status::losses::{Loss, LossLedger};
use crate::status::member_report::{MemberReport, combine};
use crate::time::{Now, UnixMicros};

/// The version of a record, its control file and its state file.
type Parts = (u8, [Option<Vec<u8>>; 2]);

thread_local! {
    static LETTER_PLANS: [RoutedPlan; 2] = [routing_source(), table_source()];
}

/// `data` as a key and as each kind of value.
pub(super) fn etcd(data: &[u8]) -> bool {
    let key = str::from_utf8(data).ok().and_then(Key::parse);
    assert!(key.as_ref().is_none_or(|key| key.to_string().into_bytes() == data));
    let values = [json::<Header>(data), json::<MemberInfo>(data), report(data), record(data)];
    key.is_some() || values.contains(&true) || ledger(data)
}

/// Whatever a stored ledger holds, a further loss can be recorded in it.
fn ledger(data: &[u8]) -> bool {
    let Ok(mut ledger) = serde_json::from_slice::<LossLedger>(data) else { return false };
    ledger.record(Loss::new("gap", "s/t partition 0", 1, "gone", UnixMicros(1)));
    assert!(ledger.losses.iter().any(|loss| loss.reason == "gap" && loss.count > 0));
    json::<LossLedger>(data)
}

fn json<T: Serialize + DeserializeOwned>(data: &[u8]) -> bool {
    let Ok(value) = serde_json::from_slice::<T>(data) else { return false };
    let encoded = serde_json::to_string(&value).expect("JSON");
    let again: T = serde_json::from_str(&encoded).expect("what was encoded");
    assert_eq!(serde_json::to_string(&again).expect("JSON"), encoded);
    true
}

/// Whatever another owner reports, the source's status is an object that names a member.
fn report(data: &[u8]) -> bool {
    let Ok(report) = serde_json::from_slice::<MemberReport>(data) else { return false };
    let now = Now { wall: UnixMicros(1_767_225_603_000_000), ..Now::default() };
    let mut report = report.received(now, std::time::Duration::ZERO);
    let owns = vec![Owned { source: "orders".into(), ..Owned::default() }];
    let owner = MemberStatus { owns, sends_reports: true, ..MemberStatus::default() };
    for part in report.sources.values_mut() {
        assert!(part.lag_as_of <= Some(now.wall.0));
        part.units_digest = owner.units_digest("orders");
    }
    let mut group = GroupStatus { has_lease: true, members: vec![owner], ..GroupStatus::default() };
    group.reports.insert(String::new(), Arc::new(report));
    assert!(combine(&group, "orders", None, now).is_none_or(|it| it["member"].is_string()));
    true
}

/// A record is refused or survives a round trip, also with checksums that fit its damage.
fn record(data: &[u8]) -> bool {
    let (version, parts) = postcard::from_bytes::<Parts>(data).unwrap_or_default();
    let parts = parts.map(|part| resealed(&part?));
    let image = format::with_padding(parts[1].as_deref().unwrap_or_default());
    let unit = match format::decode(&image, "") {
        Ok(file) => match file.feeds.first() {
            Some(entry) => of_entry(&file.source, entry),
            None => Unit::of_source(&file.source),
        },
        Err(_) => Unit::of_source(&"orders".into()),
    };
    let is_read = |bytes: &[u8]| {
        let Ok(record) = Record::decode(&unit, bytes) else { return false };
        assert_eq!(Record::decode(&unit, &record.encode()), Ok(record));
        true
    };
    is_read(&postcard::to_vec(&(version, parts)).expect("postcard"));
    is_read(data)
}

/// Layout: docs/internals/state-format.md.
fn resealed(part: &[u8]) -> Option<Vec<u8>> {
    let (header, body) = part.split_at_checked(format::HEADER_LEN)?;
    let version = u32::from_le_bytes(header[8..12].try_into().ok()?);
    Some(format::without_padding(&format::add_header_and_padding(version, 7, body)).to_vec())
}

pub(super) fn etcd_seeds() -> Vec<Vec<u8>> {
    let mut seeds = texts(&[
        "members/000000000000001f",
        "state/orders/a%2Fb/100%25/copy/t/7",
        r#"{"moving":"h:/s","edits":2,"hold":{"cut_over":"h:/s"}}"#,
        r#"{"profile":{"name":"a","home":"h:/s"},"sources":{"orders":{"digest":"d"}}}"#,
    ]);
    seeds.push(include_bytes!("../../tests/golden/state/v1.losses").to_vec());
    seeds.push(include_bytes!("../../tests/golden/state/v1.stranded_losses").to_vec());
    seeds.push(include_bytes!("../../tests/golden/state/v1.report").to_vec());
    seeds.push(include_bytes!("../../tests/golden/state/v1.record").to_vec());
    let golden = include_bytes!("../../tests/golden/state/v7.state");
    let mut file = format::decode(golden, "").expect("a state file");
    file.feeds.clear();
    seeds.push(Record { file: Some(file), ..Record::default() }.encode().to_vec());
    seeds
}

/// A source that routes and partitions rows by their columns.
fn table_source() -> RoutedPlan {
    let text = describe::starter("postgres_poll", "/s").expect("a starter file");
    let text = text.replace("stream = \"shop\"\ntopic = \"outbox\"\n", "");
    first_source(&format!(
        "{text}\n[sources.poll.routing]\ndefault_stream = 's'\ndefault_topic = 't'\n\
         topic_column = 'kind'\npartition_key_column = 'part'"
    ))
}

/// `data` as a replay's progress, and as a letter: a line of payload, then the headers.
pub(super) fn letters(data: &[u8]) -> bool {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let payload = parts.next().unwrap_or_default();
    let headers = parts.next().unwrap_or_default();
    let letter = DeadLetterMessage::parse(payload, headers);
    assert!(headers.starts_with(letter.own_headers));
    if letter.reason().is_some() {
        // A replayed message that is refused again keeps its own headers.
        let mut again = letter.own_headers.to_vec();
        encode_header(&mut again, "tidegate_reason", "unknown");
        assert_eq!(DeadLetterMessage::parse(payload, &again).own_headers, letter.own_headers);
    }
    let message =
        MessageView { offset: 0, id: 0, origin_timestamp: 0, payload, user_headers: headers };
    assert!(!readable_lines(&message).concat().contains(char::is_control));
    let mut is_accepted = progress::fuzz(data);
    LETTER_PLANS.with(|plans| {
        for plan in plans {
            let Ok((to, _)) = letter.route(&plan.delivery) else { continue };
            let admission = &plan.delivery.routing.admission;
            assert!(letter.reason().is_some());
            assert!(judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).is_ok());
            is_accepted = true;
        }
    });
    is_accepted
}

pub(super) fn letters_seeds() -> Vec<Vec<u8>> {
    let mut letter = br#"{"e":{"type":"a"},"data":{"kind":"login","part":3}}"#.to_vec();
    letter.push(b'\n');
    for (key, value) in [
        ("own", "header"),
        ("tidegate_reason", "unknown"),
        ("tidegate_stream", "old"),
        ("tidegate_topic", "older"),
        ("tidegate_source", "x"),
        ("tidegate_table", "public.outbox"),
        ("tidegate_match", "a"),
        ("tidegate_routed_by", "topic_field=e.type"),
        ("tidegate_partition", "hash 7"),
    ] {
        encode_header(&mut letter, key, value);
    }
    let wave = include_bytes!("../../tests/data/hooks.wave.replayed").to_vec();
    vec![letter, include_bytes!("../../tests/data/hooks.replayed").to_vec(), wave]
}

/// Reading a spool file makes progress, and an intact span consists of whole entries.
pub(super) fn spool(data: &[u8]) -> bool {
    let Some((header, mut rest)) = data.split_first_chunk::<FILE_HEADER_BYTES>() else {
        return false;
    };
    // Few mutations keep the checksums, so the decoder also gets the bytes unchecked.
    if let Some((entry, size)) = Entry::decode(rest) {
        let mut encoded = Vec::new();
        entry.encode(&mut encoded);
        assert_eq!(Entry::decode(&encoded), Some((entry, size)));
    }
    let mut is_intact = delivered_bytes(header).is_ok();
    loop {
        let size = match first_span(rest) {
            Span::Cut(size) => {
                assert!(size > rest.len());
                return is_intact && rest.is_empty();
            }
            Span::Damaged(size) => {
                is_intact = false;
                size
            }
            Span::Intact(size) => {
                let mut entries = &rest[..size];
                while !entries.is_empty() {
                    entries = &entries[Entry::decode(entries).expect("an intact entry").1..];
                }
                size
            }
        };
        assert!(size > 0);
        rest = &rest[size..];
    }
}

pub(super) fn spool_seeds() -> Vec<Vec<u8>> {
    vec![include_bytes!("../../tests/golden/state/v1.spool").to_vec()]
}
