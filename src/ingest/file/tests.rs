//! The checkpoint of a file source, and the order of its reads. `tests/sim/file.rs` and
//! `tests/e2e/file.rs` test its behaviour.

use super::entry::{Entry, Stage};
use super::io::{Found, Inode, MAX_PATH_BYTES, Packing};
use super::*;
use crate::statefile::routed::OpaqueCheckpoint;
use crate::time::{Now, UnixMicros};

const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v2.file");

/// The saved offset in the file with this `content`, if at least `head` bytes of it identify it.
pub(crate) fn saved_offset(checkpoint: &[u8], content: &[u8], head: usize) -> Option<u64> {
    let entries = open(2, checkpoint).expect("a checkpoint").registry.entries.into_values();
    let ours = entries.filter(|it| it.record.head_len >= head && it.has_head(content));
    ours.map(|entry| entry.record.acked.offset).max()
}

fn open(version: u16, bytes: &[u8]) -> Result<Files, CheckpointError> {
    let kind = "file".to_owned();
    let display = String::new();
    let saved = OpaqueCheckpoint { kind, version, bytes: bytes.into(), display };
    Files::new(plan(), Some(&Checkpoint::Opaque(saved)))
}

fn plan() -> Arc<FilePlan> {
    Arc::new(FilePlan {
        paths: vec![glob::Pattern::new("/l/*").unwrap()],
        starts_at_end: false,
        max_line_bytes: 100,
        poll_interval: Duration::ZERO,
        rotate_wait: Duration::ZERO,
        format: FileFormat::Lines,
        path_header: None,
        is_keyed: false,
    })
}

fn found(path: &str, number: u64) -> Found {
    Found {
        inode: Inode { device: number, number },
        created: number,
        modified: 0,
        size: number,
        head: vec![b'a'; HEAD_BYTES].into(),
        path: Path::new(path).into(),
        name: None,
        log: None,
        packing: Packing::Plain,
        is_deleted: false,
        is_open: true,
        end: Position::new(number, b"a\n"),
    }
}

fn entry(path: &str, name: &str, number: u64) -> Entry {
    Entry::new(&found(path, number), Path::new(name).into(), Millis(0))
}

fn encoded(files: &mut Files) -> OpaqueCheckpoint {
    let Checkpoint::Opaque(saved) = files.checkpoint() else { panic!("a slot") };
    saved
}

#[test]
fn a_checkpoint_of_version_1_opens() {
    let frozen: &[u8] = &[
        1, 7, 5, 9, 1, 4, 208, 15, 208, 15, 208, 15, 128, 8, 156, 244, 225, 202, 154, 225, 218,
        174, 74, 208, 15, 208, 15, 208, 15, 152, 180, 146, 156, 182, 206, 252, 160, 232, 1, 6, 47,
        108, 47, 97, 46, 49, 1, 4, 47, 108, 47, 97,
    ];
    let files = open(1, frozen).unwrap();
    assert_eq!(
        (files.seed, files.registry.next_serial, files.reporter.lost_bytes),
        (Some(7), 5, 9)
    );
    let opened = &files.registry.entries[&4];
    let expected = entry("/l/a.1", "/l/a", 2000);
    assert_eq!(opened.record, expected.record);
    assert_eq!((&opened.path, &opened.name), (&expected.path, &expected.name));
    assert!(matches!(open(1, &frozen[..frozen.len() - 1]), Err(CheckpointError::Damaged(_))));
}

#[test]
fn a_checkpoint_of_version_2_opens_and_is_written_again_unchanged() {
    let mut files = Files::new(plan(), None).unwrap();
    files.seed = Some(7);
    files.registry.next_serial = 7;
    files.reporter.lost_bytes = 9;
    files.registry.history = checkpoint::History { since: Some(11), skipped_before: 3 };
    let (mut old, mut new) = (entry("/l/a.2.gz", "/l/a", 2000), entry("/l/a", "/l/a", 3000));
    old.stage = Stage::Retired;
    old.record.is_archive = true;
    old.record.modified = 12;
    new.record.size = 3200;
    new.record.written = 3300;
    new.record.sent = 3100;
    files.registry.entries.extend([(4, old), (6, new)]);
    let saved = encoded(&mut files);
    assert_eq!((&saved.bytes[..], &*saved.display), (GOLDEN, "/l/a:3000"));
    let mut opened = open(2, GOLDEN).unwrap();
    assert_eq!(encoded(&mut opened), saved);
    assert_eq!(opened.registry.entries[&6].record, files.registry.entries[&6].record);
    assert!(matches!(open(2, &GOLDEN[..GOLDEN.len() - 1]), Err(CheckpointError::Damaged(_))));
}

#[test]
fn entries_that_have_outgrown_a_checkpoint_do_not_prevent_a_save() {
    let mut files = Files::new(plan(), None).unwrap();
    for serial in 0..1200 {
        let [path, name] =
            [0, 1].map(|it| (serial % 5 * 2 + it).to_string().repeat(MAX_PATH_BYTES));
        files.registry.entries.insert(serial, entry(&path, &name, u64::MAX));
    }
    let saved = encoded(&mut files);
    assert!(saved.bytes.len() <= 1 << 20, "{} bytes", saved.bytes.len());
    assert!(saved.display.len() <= 1024, "{}", saved.display);
    let kept = open(2, &saved.bytes).unwrap().registry.entries;
    assert!(kept.len() > 1000 && kept.contains_key(&1199), "{}", kept.len());
}

#[test]
fn two_scans_suffice_to_read_more_files_than_stay_open() {
    let file = |number: u64| {
        let found = found(&format!("/l/{number}"), number + 1);
        let is_open = number < io::MAX_OPEN as u64;
        let name = Some(found.path.clone());
        let head = format!("line {number}\n").into();
        Found { name, head, is_open, end: Position::default(), ..found }
    };
    let listing = Listing { files: (0..10_000).map(file).collect(), ..Listing::default() };
    let mut registry = Files::new(plan(), None).unwrap().registry;
    let now = Now { mono: Millis(0), wall: UnixMicros(0) };
    assert!(registry.handle_listing(&listing, now, None).needs_scan);
    assert!(!registry.handle_listing(&listing, now, None).needs_scan);
    assert_eq!(registry.choose(None), None, "the entries are not saved");
    registry.saved_below = registry.next_serial;
    let mut read = Vec::new();
    while let Some(serial) = registry.choose(read.last().copied()) {
        let entry = registry.entries.get_mut(&serial).unwrap();
        entry.cursor = Cursor::at(Position::new(entry.record.size, b"\n"));
        entry.verify();
        read.push(serial);
    }
    assert_eq!(read, Vec::from_iter(0..10_000));
}
