//! Delays the reading of a new file that begins with the same content as a followed file.
//!
//! Rotation by `copytruncate` first copies a log and then truncates the original. If the copy were
//! read as a new file in between, its lines would be sent twice.

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::HashSet;

use super::entry::{Entry, Origin, Stage};
use super::io::Inode;
use crate::time::Millis;

/// Such a file waits this long after its last change, and at most [`MAX_COPY_WAIT`]. Then it is
/// read as a file of its own if a glob matches it, and is otherwise ignored as a duplicate.
pub(super) const COPY_WAIT: Duration = Duration::from_secs(3);
const MAX_COPY_WAIT: Duration = Duration::from_secs(60);
/// The most files that a new one is compared with.
const MAX_ORIGINALS: usize = 16;

/// Decides for each new file whether it waits. The entries below `restored_below` come from the
/// checkpoint. Returns whether the checkpoint has changed.
pub(super) fn detect(
    entries: &mut BTreeMap<u64, Entry>,
    differing: &[(Inode, Inode)],
    restored_below: u64,
    now: Millis,
) -> bool {
    let differing: HashSet<_> = differing.iter().copied().collect();
    let mut heads = None;
    let mut decided = Vec::new();
    for (&serial, entry) in entries.iter().filter(|(_, it)| it.stage == Stage::Followed) {
        let (originals, since) = match &entry.origin {
            Origin::Unknown if entry.is_readable() && entry.backlog() > 0 => {
                let heads = heads.get_or_insert_with(|| Heads::new(entries, restored_below));
                (heads.originals(serial, entry), now)
            }
            Origin::CopyOf(originals, since) => {
                let is_repeated = |serial: &u64| {
                    let pair = |original: &Entry| (entry.record.inode, original.record.inode);
                    entries.get(serial).is_some_and(|it| !differing.contains(&pair(it)))
                };
                (originals.iter().copied().filter(is_repeated).collect(), *since)
            }
            Origin::Unknown | Origin::Distinct => continue,
        };
        decided.push((serial, originals, since));
    }
    let mut is_changed = false;
    for (serial, originals, since) in decided {
        let Some(entry) = entries.get_mut(&serial) else { continue };
        let is_quiet = now.since(entry.changed_at) >= COPY_WAIT;
        let is_duplicate = entry.place.is_sibling && !entry.place.is_matched;
        if originals.is_empty() || !is_duplicate && (is_quiet || now.since(since) >= MAX_COPY_WAIT)
        {
            entry.origin = Origin::Distinct;
        } else if is_quiet && since < now {
            entry.stage = Stage::Ignored;
            entry.origin = Origin::Unknown;
            is_changed = true;
        } else {
            entry.origin = Origin::CopyOf(originals, since);
        }
    }
    is_changed
}

/// The entries that can be originals, sorted by their heads. Those that no scan has seen are first.
struct Heads<'a>(Vec<(u64, &'a Entry)>);

impl<'a> Heads<'a> {
    fn new(entries: &'a BTreeMap<u64, Entry>, restored_below: u64) -> Heads<'a> {
        let is_established = |(serial, entry): &(u64, &Entry)| {
            let is_followed = entry.stage == Stage::Followed && entry.record.head_len > 0;
            is_followed && (entry.origin == Origin::Distinct || *serial < restored_below)
        };
        let all = entries.iter().map(|(serial, entry)| (*serial, entry));
        let mut all: Vec<_> = all.filter(is_established).collect();
        all.sort_by(|a, b| a.1.head.cmp(&b.1.head).then(b.0.cmp(&a.0)));
        Heads(all)
    }

    /// The older entries of which `new` may be a copy.
    fn originals(&self, serial: u64, new: &Entry) -> Vec<u64> {
        let is_original = |old: &Entry| match new.place.is_matched {
            // A copy takes its original's name only to replace it.
            true => old.name != new.name || old.may_be_replaced(),
            // logrotate's `renamecopy` copies a file after it has left its name. Two siblings with
            // the same content are two rotations.
            false => old.name == new.name && old.is_present() && !old.place.is_sibling,
        };
        let resembles = |it: &&(u64, &Entry)| it.1.resembles(&new.head);
        let (before, after) = self.0.split_at(self.0.partition_point(|it| it.1.head < new.head));
        let unseen = before.iter().take_while(|it| it.1.head.is_empty()).filter(resembles);
        let shorter = before.iter().rev().take_while(resembles);
        let similar = after.iter().take_while(resembles).chain(shorter).chain(unseen);
        let originals = similar.filter(|it| it.0 < serial && is_original(it.1));
        originals.map(|it| it.0).take(MAX_ORIGINALS).collect()
    }
}
