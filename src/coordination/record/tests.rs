//! Records: their bytes, and the way from files to records and back.

use super::*;
use crate::batch::TopicName;
use crate::statefile::balanced_acks::{AckedSpan, BalancedAcks, SavedLog};
use crate::statefile::control::{Divergence, Stop, StopCause};
use crate::statefile::witness::Witness;

const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.record");
const GOLDEN_WITH_ACKS: &[u8] = include_bytes!("../../../tests/golden/state/v1.record_acks");
/// It has partitions 7 and 8, slots with snapshots, and opaque checkpoints.
const FULL_FILE: &[u8] = include_bytes!("../../../tests/golden/state/v7.state");

fn source() -> SourceKey {
    "orders".into()
}

fn full_file() -> StateFile {
    format::decode(FULL_FILE, "").unwrap()
}

fn entries() -> Vec<FeedState> {
    full_file().feeds
}

fn topic() -> TopicPair {
    let entry = entries().remove(0);
    (entry.upstream, entry.downstream)
}

fn unit(partition: u32) -> Unit {
    Unit::of_topic(&source(), topic(), Some(partition))
}

/// Partitions 0 and 1 have starts, and 1 and 7 have stops.
fn control() -> ControlState {
    let start = |found, offsets: &[(u32, u64)]| TopicStart {
        append_times: offsets.iter().map(|(partition, _)| (*partition, 5)).collect(),
        seen_at: 5,
        found,
        initial_offset: "latest".into(),
        offsets: offsets.iter().copied().collect(),
    };
    let stop = |partition, (epoch, position), cause| {
        let reason = "diverged".into();
        let detail = "offset 9 differs".into();
        ((topic(), Some(partition)), Stop { reason, detail, since: 6, epoch, position, cause })
    };
    let absent = (TopicName::new("a/b", "absent"), TopicName::new("c", "100%"));
    let starts = [(topic(), start(Some((4, 9)), &[(0, 10), (1, 11)])), (absent, start(None, &[]))];
    let stops = [
        stop(1, (0, 11), None),
        stop(7, (3, 1_000), Some(StopCause::Diverged(Divergence::OtherMessages))),
    ];
    let mut control = ControlState::with_starts(starts);
    control.stops = stops.into();
    control.set_first_listing(3);
    control
}

fn files_of(files: &[StateFile], control: &ControlState) -> StateFiles {
    let mut all = StateFiles::default();
    files.iter().for_each(|it| all.add("orders", it.shard, "x".into(), Ok(&it.encode())));
    all.add_control("orders", "x".into(), Ok(&control.encode()));
    all
}

fn shard_file(shard: u16, feeds: Vec<FeedState>) -> StateFile {
    StateFile { shard, feeds, ..no_entries(&source(), 77) }
}

/// The units, and the files that their encoded records amount to.
fn through_etcd(files: &StateFiles) -> (Vec<Unit>, StateFiles) {
    let records = split(&source(), files).unwrap();
    let values: Vec<(&Unit, Bytes)> = records.iter().map(|it| (it.0, it.1.encode())).collect();
    let all = join(&source(), values.iter().map(|(unit, bytes)| (*unit, &bytes[..]))).unwrap();
    let mut joined = StateFiles::default();
    all.add_to(&source(), &mut joined);
    assert_eq!(split(&source(), &joined).unwrap(), records);
    (records.into_keys().collect(), joined)
}

fn sample() -> Record {
    let files = files_of(&[shard_file(0, entries())], &control());
    split(&source(), &files).unwrap().remove(&unit(7)).unwrap()
}

#[test]
fn a_mirror_keeps_its_newest_entries_its_starts_and_its_stops() {
    let older = FeedState { sequence: 1, ..entries().remove(0) };
    let files = files_of(&[shard_file(2, entries()), shard_file(3, vec![older])], &control());
    let (units, joined) = through_etcd(&files);
    let partitions: Vec<_> = units.iter().map(|unit| unit.partition).collect();
    assert_eq!(partitions, [None, None, Some(0), Some(1), Some(7), Some(8)]);
    assert_eq!(newest_feeds(joined.usable()), entries());
    assert_eq!(joined.control("orders"), control());
}

#[test]
fn each_tagged_fact_has_a_key_of_its_own() {
    let golden = include_bytes!("../../../tests/golden/state/v1.control_tagged");
    let control = ControlState::decode(golden, "x").unwrap();
    let entry = FeedState { upstream: TopicName::new("s", "a"), ..entries().remove(0) };
    let (units, joined) = through_etcd(&files_of(&[shard_file(0, vec![entry])], &control));
    let keys = Vec::from_iter(units[..3].iter().map(Unit::to_string));
    assert_eq!(keys, ["orders//departures/s/a", "orders//retired/s/a", "orders//seen_topics//"]);
    assert_eq!(joined.control("orders"), control);
}

#[test]
fn a_routed_source_keeps_its_slots_snapshots_and_checkpoints_in_one_record() {
    let mut file = full_file();
    file.feeds.clear();
    assert!(!file.snapshots.is_empty() && !file.opaque_entries.is_empty());
    let files = files_of(&[file], &ControlState::default());
    let (units, joined) = through_etcd(&files);
    assert_eq!(units, [Unit::of_source(&source())]);
    assert_eq!(joined.newest_slots("orders"), files.newest_slots("orders"));
    let opaque = |files: &StateFiles| -> Vec<_> {
        files.newest_opaque("orders").into_iter().map(|(_, entry)| entry.clone()).collect()
    };
    assert_eq!(opaque(&joined), opaque(&files));
}

#[test]
fn an_unusable_file_is_not_split() {
    let mut files = files_of(&[shard_file(0, entries())], &control());
    files.add("orders", 1, "orders.1.state".into(), Ok(&[]));
    assert!(split(&source(), &files).unwrap_err().contains("orders.1.state"));
}

#[test]
fn version_1_records_stay_readable_and_writable() {
    assert_eq!(&sample().encode()[..], GOLDEN, "the bytes of version 1 changed: that needs a 2");
    assert_eq!(Record::decode(&unit(7), GOLDEN).unwrap(), sample());
}

#[test]
fn the_record_of_another_unit_or_a_newer_release_is_refused() {
    let mut bytes = sample().encode().to_vec();
    let other = Unit { source: "audit".into(), ..unit(7) };
    for unit in [unit(8), other, Unit::of_source(&source())] {
        let why = Record::decode(&unit, &bytes).unwrap_err();
        assert!(why.contains("something else") && why.contains(&unit.to_string()), "{why}");
    }
    bytes[0] = 2;
    assert_eq!(Record::read(&unit(7), &bytes), Err(Fault::NewerVersion { seen: 2, known: 1 }));
}

#[test]
fn damage_is_refused_and_noise_never_panics() {
    let unit = unit(7);
    let good = sample().encode();
    let mut rng = fastrand::Rng::with_seed(1);
    for at in 0..good.len() {
        assert!(Record::decode(&unit, &good[..at]).is_err(), "cut at {at}");
        let mut bytes = good.to_vec();
        bytes[at] ^= 1 << rng.u8(0..8);
        let read = Record::decode(&unit, &bytes);
        assert!(read.is_err() || read == Ok(sample()), "byte {at}: {read:?}");
        bytes[at..].iter_mut().for_each(|byte| *byte = rng.u8(..));
        _ = Record::decode(&unit, &bytes);
    }
}

#[test]
fn the_record_of_a_routed_source_is_usable_whichever_shard_has_saved_it() {
    let mut file = full_file();
    file.shard = 3;
    file.feeds = Vec::new();
    let mut files = StateFiles::default();
    Record { file: Some(file), ..Record::default() }.add_to(&source(), &mut files);
    assert_eq!(files.usable().count(), 1);
}

#[test]
fn a_backlog_and_a_witness_follow_the_record_of_its_partition() {
    let state = shard_file(0, entries());
    let acks = BalancedAcks::default();
    let witness = Witness { start: 7, ..Witness::default() };
    let log = SavedLog { backlog_end: Some(5000), witness, ledger: vec![1, 2] };
    let saved = SavedAcks::encode(state.feeds.iter().map(|entry| (entry, &acks, log.clone())));
    let files = files_of(&[state.with_routed(saved)], &control());
    let joined = SavedAcks::read(&through_etcd(&files).1, "orders").unwrap();
    assert!(entries().iter().all(|entry| joined.log_of(entry) == log));
}

#[test]
fn the_acks_of_a_balanced_mirror_follow_the_record_of_their_partition() {
    let mut acks = BalancedAcks::default();
    let span =
        AckedSpan { first_upstream_offset: 1, last_offset: 2, len: 3, fingerprint: 4, acked_at: 5 };
    acks.record(6, span);
    let state = shard_file(0, entries());
    let saved =
        SavedAcks::encode(state.feeds.iter().map(|entry| (entry, &acks, SavedLog::default())));
    let files = files_of(&[state.with_routed(saved)], &control());
    let joined = SavedAcks::read(&through_etcd(&files).1, "orders").unwrap();
    assert!(entries().iter().all(|entry| joined.of(entry) == acks));

    let record = split(&source(), &files).unwrap().remove(&unit(7)).unwrap();
    let bytes = record.encode();
    // Release 0.4.0 ignores what follows the part that it knows.
    assert!(bytes.starts_with(GOLDEN));
    assert_eq!(Record::decode(&unit(7), &bytes).unwrap(), record);
    for at in GOLDEN.len() + 1..bytes.len() {
        let read = Record::decode(&unit(7), &bytes[..at]);
        assert!(read.is_err() || read.as_ref() == Ok(&record), "cut at {at}");
    }
    assert_eq!(&bytes[..], GOLDEN_WITH_ACKS);
}
