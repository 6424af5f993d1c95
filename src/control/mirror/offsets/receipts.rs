//! Defines the *receipt*, which records the offsets that the sync has stored for a consumer. An
//! offset at the destination that no receipt lists was stored by somebody else.
//!
//! Receipts are kept at the destination, so every member of a group and every command sees the same
//! ones. Like a mark, a receipt is a consumer group without members or offsets, and therefore does
//! not hold back retention. Its name has as many entries as fit:
//!
//! ```text
//! tidegate.synced.<hash of the consumer>.<partition>-<offset>.<partition>-<offset>
//! ```
//!
//! The offset is empty if there is none, and an `x` precedes the entry of an external offset. This
//! format must never change, because receipts stay on users' servers across our releases.

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_128;

use crate::iggy_wire::management::{Consumer, GroupInfo};

const PREFIX: &str = "tidegate.synced.";
const HASH_DIGITS: usize = 16;
const MAX_GROUP_NAME: usize = 255;

/// Names one of a consumer's offsets in a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OffsetKey {
    pub partition: u32,
    pub is_external: bool,
}

pub(super) type Offsets = BTreeMap<OffsetKey, Option<u64>>;

/// The receipts of one consumer in one topic.
#[derive(Debug)]
pub(super) struct Receipts {
    /// What all their names begin with.
    stem: String,
    by_name: BTreeMap<String, Offsets>,
}

/// The receipts to create, and those to delete afterwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReceiptChanges {
    pub missing: Vec<String>,
    pub obsolete: Vec<String>,
}

/// Whether a consumer group is a receipt.
pub(crate) fn is_receipt(group: &str) -> bool {
    group.starts_with(PREFIX)
}

/// The receipts among `groups` that belong to none of these consumers.
pub(super) fn unowned(groups: &[GroupInfo], consumers: &[Consumer]) -> Vec<String> {
    let stems: BTreeSet<String> = consumers.iter().map(stem).collect();
    let is_owned =
        |name: &str| name.get(..PREFIX.len() + HASH_DIGITS).is_some_and(|it| stems.contains(it));
    let names = groups.iter().map(|group| &group.name);
    names.filter(|name| is_receipt(name) && !is_owned(name)).cloned().collect()
}

impl Receipts {
    /// Finds the consumer's receipts among the groups of the destination topic.
    pub fn of(consumer: &Consumer, groups: &[GroupInfo]) -> Receipts {
        Receipts::with_stem(stem(consumer), groups)
    }

    /// Finds the receipts that list the first and the last offset that the consumer has
    /// [skipped](super::skips) in each partition.
    pub fn of_skips(consumer: &Consumer, groups: &[GroupInfo]) -> Receipts {
        Receipts::with_stem(format!("{}-skipped", stem(consumer)), groups)
    }

    fn with_stem(stem: String, groups: &[GroupInfo]) -> Receipts {
        let parsed = groups.iter().filter_map(|group| {
            let entries = group.name.strip_prefix(&stem)?.strip_prefix('.')?.split('.');
            Some((group.name.clone(), entries.map(parse_entry).collect::<Option<Offsets>>()?))
        });
        let by_name = parsed.collect();
        Receipts { stem, by_name }
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn names(&self) -> Vec<String> {
        self.by_name.keys().cloned().collect()
    }

    pub fn keys(&self) -> BTreeSet<OffsetKey> {
        self.by_name.values().flat_map(Offsets::keys).copied().collect()
    }

    /// The least and the greatest entry of an offset, if it has any.
    pub fn span(&self, key: OffsetKey) -> Option<(Option<u64>, Option<u64>)> {
        self.listed(key).min().zip(self.listed(key).max())
    }

    /// Whether the offset at the destination is absent, or is one that the sync has stored.
    pub fn explain(&self, key: OffsetKey, stored: Option<u64>) -> bool {
        stored.is_none() || self.listed(key).any(|offset| offset == stored)
    }

    /// Whether somebody else has replaced an offset that has a receipt.
    pub fn contradict(&self, key: OffsetKey, stored: Option<u64>) -> bool {
        self.span(key).is_some() && !self.explain(key, stored)
    }

    /// The offset to list while the destination has `stored` and should have `wanted`.
    ///
    /// An offset without any entry may have been synced before receipts were kept. It is adopted
    /// unless it is ahead of what the sync would store.
    pub fn entry(&self, key: OffsetKey, stored: Option<u64>, wanted: Option<u64>) -> Option<u64> {
        if self.explain(key, stored) {
            return stored;
        }
        self.listed(key).min().unwrap_or(stored.filter(|_| stored <= wanted))
    }

    /// Makes the receipts list exactly these `versions` of some offsets. The entries of all other
    /// offsets are kept, because another member may sync their partitions.
    pub fn replace(&mut self, versions: &[&Offsets]) -> ReceiptChanges {
        let mut after = BTreeMap::new();
        for offsets in self.by_name.values() {
            let mut others = offsets.clone();
            others.retain(|key, _| versions.iter().all(|version| !version.contains_key(key)));
            after.extend(self.pack(&others));
        }
        after.extend(versions.iter().flat_map(|version| self.pack(version)));
        let before = std::mem::replace(&mut self.by_name, after);
        ReceiptChanges {
            missing: self.by_name.keys().filter(|it| !before.contains_key(*it)).cloned().collect(),
            obsolete: before.into_keys().filter(|it| !self.by_name.contains_key(it)).collect(),
        }
    }

    fn listed(&self, key: OffsetKey) -> impl Iterator<Item = Option<u64>> {
        self.by_name.values().filter_map(move |offsets| offsets.get(&key).copied())
    }

    /// Divides the offsets among as few receipts as possible.
    fn pack(&self, offsets: &Offsets) -> Vec<(String, Offsets)> {
        let mut receipts: Vec<(String, Offsets)> = Vec::new();
        for (&key, &offset) in offsets {
            let kind = if key.is_external { "x" } else { "" };
            let value = offset.map(|offset| offset.to_string()).unwrap_or_default();
            let entry = format!(".{kind}{}-{value}", key.partition);
            match receipts.last_mut() {
                Some((name, listed)) if name.len() + entry.len() <= MAX_GROUP_NAME => {
                    name.push_str(&entry);
                    listed.insert(key, offset);
                }
                _ => receipts.push((format!("{}{entry}", self.stem), [(key, offset)].into())),
            }
        }
        receipts
    }
}

fn stem(consumer: &Consumer) -> String {
    let kind = match consumer {
        Consumer::Group(_) | Consumer::External(_) => "group",
        Consumer::Named(_) => "name",
        Consumer::Numbered(_) => "id",
    };
    let hash = XxHash3_128::oneshot(format!("{kind}:{}", consumer.name()).as_bytes()) as u64;
    format!("{PREFIX}{hash:0HASH_DIGITS$x}")
}

fn parse_entry(entry: &str) -> Option<(OffsetKey, Option<u64>)> {
    let external = entry.strip_prefix('x');
    let (partition, offset) = external.unwrap_or(entry).split_once('-')?;
    let key = OffsetKey { partition: partition.parse().ok()?, is_external: external.is_some() };
    let offset = if offset.is_empty() { None } else { Some(offset.parse().ok()?) };
    Some((key, offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(partition: u32) -> OffsetKey {
        OffsetKey { partition, is_external: false }
    }

    fn read(names: Vec<String>) -> Receipts {
        let info = |name| GroupInfo { id: 0, name, members: 0, may_be_external: false };
        let groups: Vec<_> = names.into_iter().map(info).collect();
        Receipts::of(&Consumer::Group("billing".into()), &groups)
    }

    #[test]
    fn the_name_of_a_receipt_never_changes() {
        let golden = include_str!("../../../../tests/golden/offset-receipt.txt").trim_end();
        let external = OffsetKey { partition: 1, is_external: true };
        let offsets = Offsets::from([(key(0), Some(49)), (key(1), None), (external, Some(7))]);
        assert_eq!(read(Vec::new()).replace(&[&offsets]).missing, [golden]);
        assert_eq!(read(vec![golden.to_owned()]).replace(&[&offsets]), ReceiptChanges::default());
    }

    #[test]
    fn the_name_of_a_skip_never_changes_and_belongs_to_its_consumer() {
        let golden = include_str!("../../../../tests/golden/offset-skip-receipt.txt").trim_end();
        let consumer = Consumer::Group("billing".into());
        let offsets = Offsets::from([(key(0), Some(10))]);
        assert_eq!(Receipts::of_skips(&consumer, &[]).replace(&[&offsets]).missing, [golden]);
        let groups =
            [GroupInfo { id: 0, name: golden.to_owned(), members: 0, may_be_external: false }];
        assert!(Receipts::of(&consumer, &groups).is_empty());
        assert!(unowned(&groups, &[consumer]).is_empty());
        assert_eq!(unowned(&groups, &[]), [golden]);
    }

    #[test]
    fn a_member_keeps_the_entries_of_the_partitions_that_it_does_not_sync() {
        let all: Offsets = (0..100).map(|id| (key(id), Some(u64::MAX))).collect();
        let mut receipts = read(Vec::new());
        assert!(receipts.replace(&[&all]).missing.iter().all(|name| name.len() <= MAX_GROUP_NAME));
        let own: Offsets = (0..100).step_by(2).map(|id| (key(id), Some(5))).collect();
        receipts.replace(&[&own]);
        let mut receipts = read(receipts.names());
        for id in 0..100 {
            assert_eq!(receipts.explain(key(id), Some(5)), id % 2 == 0);
            assert_eq!(receipts.explain(key(id), Some(u64::MAX)), id % 2 == 1);
        }
        assert_eq!(receipts.replace(&[&own]), ReceiptChanges::default());
    }
}
