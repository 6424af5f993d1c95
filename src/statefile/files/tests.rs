//! Formats 6 and 7: their bytes, their limits, and several files together.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use twox_hash::{XxHash3_64, XxHash3_128};

use super::super::archive::{BodyV6, BodyV7};
use super::super::format::{BLOCK, Fault, HEADER_LEN, LATEST_VERSION, decode};
use super::super::guarded::{GuardedColumn, GuardedName, GuardedTable};
use super::super::routed::DeliveryCounters;
use super::super::samples::{any_state, full_state};
use super::super::snapshots::{Cursor, MAX_REREADS, Reading, TableSnapshot};
use super::*;
use crate::batch::TopicName;

const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v6.state");
const GOLDEN_V5: &[u8] = include_bytes!("../../../tests/golden/state/v5.state");
const GOLDEN_V7: &[u8] = include_bytes!("../../../tests/golden/state/v7.state");
const NAME: &str = "orders.5.state";

fn entry(kind: &str, sequence: u64) -> OpaqueState {
    OpaqueState {
        delivery: DeliveryState {
            epoch: 2,
            sequence,
            clean_stop: true,
            counters: DeliveryCounters { messages: 11, bytes: 12, errors: 13, resets: 14 },
            last_abandon_at: 15,
            destinations: [(TopicName::new("stream", "topic"), 16)].into(),
        },
        checkpoint: OpaqueCheckpoint {
            kind: kind.into(),
            version: 7,
            bytes: vec![1, 2, 3, 255],
            display: "position 4711".into(),
        },
    }
}

fn full_file() -> StateFile {
    StateFile { opaque_entries: vec![entry("random", 3), entry("file", 4)], ..full_state() }
}

fn body(file: &StateFile) -> Vec<u8> {
    let body = BodyV6::new(file);
    rkyv::to_bytes::<rkyv::rancor::Error>(&body).unwrap().to_vec()
}

/// A file of format 6 around `body`, without the encoder's checks.
fn sealed(body: &[u8]) -> Vec<u8> {
    let mut image = [&GOLDEN[..HEADER_LEN], body].concat();
    image[16..24].copy_from_slice(&(body.len() as u64).to_le_bytes());
    image[32..48].copy_from_slice(&XxHash3_128::oneshot(body).to_le_bytes());
    let sum = XxHash3_64::oneshot(&image[..56]);
    image[56..64].copy_from_slice(&sum.to_le_bytes());
    image.resize(image.len().next_multiple_of(BLOCK), 0);
    image
}

fn any_entries() -> impl Strategy<Value = Vec<OpaqueState>> {
    let destinations = prop::collection::btree_map((".{1,9}", ".{1,9}"), any::<u64>(), 0..3);
    let bytes = prop::collection::vec(any::<u8>(), 0..5000);
    let fields = (any::<([u64; 7], bool, u16)>(), bytes, ".{0,60}", destinations);
    prop::collection::btree_map("[a-z0-9_-]{1,64}", fields, 0..3).prop_map(|entries| {
        let mut all = Vec::new();
        for (kind, ((numbers, clean_stop, version), bytes, display, known)) in entries {
            let [epoch, sequence, messages, size, errors, resets, last_abandon_at] = numbers;
            let known = known.into_iter().map(|((s, t), at)| (TopicName::new(&s, &t), at));
            let delivery = DeliveryState {
                epoch,
                sequence,
                clean_stop,
                counters: DeliveryCounters { messages, bytes: size, errors, resets },
                last_abandon_at,
                destinations: known.collect(),
            };
            let checkpoint = OpaqueCheckpoint { kind, version, bytes, display };
            all.push(OpaqueState { delivery, checkpoint });
        }
        all
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(6), ..ProptestConfig::default() })]

    #[test]
    fn every_field_survives(state in any_state(), opaque in any_entries()) {
        let file = StateFile { opaque_entries: opaque, ..state };
        let image = file.encode();
        prop_assert_eq!(image[8], if file.opaque_entries.is_empty() { 5 } else { 6 });
        prop_assert_eq!(decode(&image, "x").unwrap(), file);
    }

    #[test]
    fn a_changed_body_is_refused_or_can_be_saved_again(back in 1usize..500, to in any::<u8>()) {
        let mut body = body(&full_file());
        let at = body.len() - back;
        body[at] = to;
        if let Ok(file) = decode(&sealed(&body), "x") {
            let decoded = decode(&file.encode(), "x");
            prop_assert_eq!(decoded.unwrap(), file);
        }
    }
}

#[test]
fn version_6_files_stay_readable_and_writable() {
    assert!(full_file().encode() == GOLDEN, "the bytes of version 6 changed: that needs a 7");
    assert_eq!(decode(GOLDEN, NAME).unwrap(), full_file());
}

#[test]
fn slots_alone_are_written_as_version_5() {
    let mut state = full_state();
    let slots: Vec<RoutedState> = state.captures.drain(..).map(RoutedState::from).collect();
    assert!(state.with_routed(slots).encode() == GOLDEN_V5);
}

#[test]
fn invalid_entries_are_refused() {
    type Change = fn(&mut Vec<OpaqueState>);
    let changes: [(&str, Change); 7] = [
        ("at least one", Vec::clear),
        ("1 to 64", |all| all[0].checkpoint.kind.clear()),
        ("1 to 64", |all| all[0].checkpoint.kind = "k".repeat(65)),
        ("one entry per kind", |all| all.push(entry("file", 9))),
        ("1048577 bytes, expected at most 1 MiB", |all| {
            all[0].checkpoint.bytes = vec![0; (1 << 20) + 1];
        }),
        ("at most 1024 bytes", |all| all[0].checkpoint.display = "x".repeat(1025)),
        ("at most 4096", |all| {
            let topics = (0..4097).map(|n| (TopicName::new("s", &n.to_string()), n));
            all[0].delivery.destinations = topics.collect();
        }),
    ];
    for (expected, change) in changes {
        let mut file = full_file();
        change(&mut file.opaque_entries);
        let fault = decode(&sealed(&body(&file)), NAME).unwrap_err().fault;
        assert!(fault.to_string().contains(expected), "{fault}");
    }
    let mut largest = full_file();
    largest.opaque_entries[0].checkpoint.bytes = vec![7; 1 << 20];
    assert_eq!(decode(&largest.encode(), NAME).unwrap(), largest);
}

#[test]
fn the_newest_entry_of_each_kind_wins() {
    let mut other = StateFile { opaque_entries: vec![entry("random", 9)], ..full_file() };
    other.shard = 1;
    let mut files = StateFiles::default();
    files.add("orders", 1, "orders.1.state".into(), Ok(&other.encode()));
    files.add("orders", 5, NAME.into(), Ok(GOLDEN));
    let newest = files.newest_opaque("orders").into_iter();
    let newest: Vec<_> = newest.map(|(file, entry)| (file.shard, entry.clone())).collect();
    assert_eq!(newest, [(5, entry("file", 4)), (1, entry("random", 9))]);
    assert!(files.newest_opaque("audit").is_empty());
}

/// A file whose first slot has a finished and an unfinished snapshot, and an excluded column.
fn file_with_snapshots() -> StateFile {
    let key = |text: &[u8]| [&[0, 0, 0, text.len() as u8][..], text].concat();
    let unfinished = TableSnapshot {
        schema: "public".into(),
        name: "orders".into(),
        oid: 16_400,
        is_requested: true,
        condition: Some("total > 5".into()),
        key: vec!["id".into()],
        reading: Reading { order: "20 ".into(), ..Reading::default() },
        cursor: Cursor { after: key(b"47"), is_at_end: false, rereads: vec![key(b"9")], rows: 46 },
    };
    let cursor = Cursor { is_at_end: true, ..Cursor::default() };
    let done =
        TableSnapshot { name: "empty".into(), condition: None, cursor, ..unfinished.clone() };
    let snapshots = Snapshots { is_initial: true, tables: vec![done, unfinished] };
    let slot = full_state().captures[0].slot.clone();
    let lineage = vec![GuardedName { schema: "public".into(), name: "orders".into() }];
    let column = |name: &str, number, is_sent| GuardedColumn { name: name.into(), number, is_sent };
    let columns = vec![column("id", 1, true), column("card", 3, false)];
    let guarded = vec![GuardedTable { oid: 16_400, lineage, columns, missing_at: 0x5000 }];
    StateFile { snapshots: vec![SlotSnapshots { slot, snapshots, guarded }], ..full_file() }
}

#[test]
fn version_7_files_stay_readable_and_writable() {
    let file = file_with_snapshots();
    assert!(file.encode() == GOLDEN_V7, "the bytes of version 7 changed: that needs an 8");
    assert_eq!(decode(GOLDEN_V7, NAME).unwrap(), file);
}

#[test]
fn a_slot_is_read_and_rewritten_with_its_snapshots() {
    let file = file_with_snapshots();
    let mut files = StateFiles::default();
    files.add("orders", 5, NAME.into(), Ok(&file.encode()));
    let state = StateFile { captures: Vec::new(), ..full_state() };
    assert_eq!(state.with_routed(files.newest_slots("orders")).snapshots, file.snapshots);
    assert!(files.usable().map(StateFile::encode).eq([file.encode()]));
}

#[test]
fn invalid_snapshots_are_refused() {
    type Change = fn(&mut Vec<SlotSnapshots>);
    let changes: [Change; 8] = [
        Vec::clear,
        |all| all[0].guarded[0].lineage.clear(),
        |all| all[0].guarded.extend_from_within(..),
        |all| all[0].slot = "unknown".into(),
        |all| all.push(all[0].clone()),
        |all| all[0].snapshots.tables[1].cursor.after.push(0),
        |all| all[0].snapshots.tables[1].key.push("second".into()),
        |all| all[0].snapshots.tables[1].cursor.rereads = vec![vec![0; 4]; MAX_REREADS + 1],
    ];
    for change in changes {
        let mut file = file_with_snapshots();
        change(&mut file.snapshots);
        let body = BodyV7::new(&file);
        let image = format::add_header_and_padding(
            LATEST_VERSION,
            1,
            &rkyv::to_bytes::<rkyv::rancor::Error>(&body).unwrap(),
        );
        let fault = decode(&image, NAME).unwrap_err().fault;
        assert!(matches!(fault, Fault::Inconsistent { .. }), "{fault}");
    }
}
