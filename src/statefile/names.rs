//! The name of every file in the state directory. `docs/internals/state-format.md` describes their
//! contents.
//!
//! A source's key cannot lead out of the directory, because it passes [`is_source_key`].

use std::path::{Path, PathBuf};

use crate::batch::FeedId;

/// A kind of file of which a source has at most one, named `<source>.<extension>`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SideFile {
    extension: &'static str,
}

/// A mirror's starts, stops and facts.
pub(crate) const CONTROL: SideFile = SideFile { extension: "control" };
/// Marks a mirror that was cut over.
pub(crate) const CUTOVER: SideFile = SideFile { extension: "cutover" };
/// The direction that a failback has given a mirror.
pub(crate) const DIRECTION: SideFile = SideFile { extension: "direction" };
/// Marks a source that must not import its state again.
pub(crate) const IMPORTED: SideFile = SideFile { extension: "imported" };
/// The unacknowledged losses.
pub(crate) const LOSSES: SideFile = SideFile { extension: "losses" };
/// Marks a paused source.
pub(crate) const PAUSED: SideFile = SideFile { extension: "paused" };
/// The dead letters that were replayed or discarded.
pub(crate) const REPLAYED: SideFile = SideFile { extension: "replayed" };
/// The end offsets that were last seen on a mirror's upstream.
pub(crate) const SEEN: SideFile = SideFile { extension: "seen" };
/// Marks a source whose state is in etcd.
pub(crate) const SHARED: SideFile = SideFile { extension: "shared" };
/// A command locks this file while it edits the source's state beside a daemon.
pub(crate) const SOURCE_LOCK: SideFile = SideFile { extension: "lock" };
/// The topics that a cutover has paused or taken out of a mirror.
pub(crate) const TOPICS: SideFile = SideFile { extension: "topics" };

/// The process that owns the directory locks this file.
pub(crate) const DIR_LOCK: &str = "lock";
pub(crate) const SPILL_EXTENSION: &str = "spill";

impl SideFile {
    pub fn name(self, source: &str) -> String {
        format!("{source}.{}", self.extension)
    }

    pub fn path(self, dir: &Path, source: &str) -> PathBuf {
        dir.join(self.name(source))
    }

    /// The source to which the file `name` belongs, if the file is of this kind.
    pub fn source_of(self, name: &str) -> Option<&str> {
        let (source, extension) = name.rsplit_once('.')?;
        (extension == self.extension && is_source_key(source)).then_some(source)
    }
}

/// `<source>.<shard>.state`.
pub fn file_name(source: &str, shard: u16) -> String {
    format!("{source}.{shard}.state")
}

/// Source and shard of a state file's name; `None` for any other name, temp files included.
pub fn parse_file_name(name: &str) -> Option<(&str, u16)> {
    let (source, shard) = name.strip_suffix(".state")?.rsplit_once('.')?;
    let number: u16 = shard.parse().ok()?;
    // Accept only the canonical spelling, not "07" or "+7".
    (is_source_key(source) && number.to_string() == shard).then_some((source, number))
}

/// Whether `key` is one or more of `a-z`, `0-9`, `_` and `-`, which are valid both in a file name
/// and in a TOML key.
pub fn is_source_key(key: &str) -> bool {
    let allowed = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    !key.is_empty() && key.bytes().all(allowed)
}

/// The file in which the next content of `file` is prepared. It is never read.
pub(crate) fn temporary(file: &Path) -> PathBuf {
    let is_replayed = file.extension().is_some_and(|it| it == REPLAYED.extension);
    file.with_added_extension(if is_replayed { "new" } else { "tmp" })
}

/// The file that a process locks while it changes `file`.
pub(crate) fn lock_of(file: &Path) -> PathBuf {
    file.with_added_extension("lock")
}

/// The path at which `file` is kept once it has been set aside. The daemon ignores such a file.
pub(crate) fn aside(file: &Path, stamp: u64) -> PathBuf {
    file.with_added_extension(format!("aside-{stamp}"))
}

/// The name under which an unreadable record from etcd is set aside.
pub(crate) fn etcd_record(source: &str, number: usize) -> String {
    format!("{source}.{number}.record")
}

/// The file that holds the streamed changes of the transaction `xid` until it ends.
pub(crate) fn spill(feed: FeedId, xid: u32) -> String {
    format!("{}.{xid}.{SPILL_EXTENSION}", feed.0)
}

/// One of the files in which an MQTT source keeps messages. A higher number has newer ones.
pub(crate) fn spool(source: &str, number: u64) -> String {
    format!("{source}.{number}.spool")
}

/// The arguments of [`spool`] that give `name`, if there are any.
pub(crate) fn parse_spool(name: &str) -> Option<(&str, u64)> {
    let (source, number) = name.strip_suffix(".spool")?.rsplit_once('.')?;
    let number = number.parse().ok()?;
    (is_source_key(source) && spool(source, number) == name).then_some((source, number))
}

/// The file that the worker of a spool keeps locked.
pub(crate) fn spool_lock(dir: &Path, source: &str) -> PathBuf {
    dir.join(format!("{source}.spool.lock"))
}

/// The file that the process `pid` creates to find out whether it may write to the directory.
pub(crate) fn write_probe(pid: u32) -> String {
    format!("write-probe.{pid}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::samples::any_state;
    use super::*;

    #[test]
    fn names_of_state_files_and_no_others_are_read_back() {
        assert_eq!(parse_file_name(&file_name("a_b-9", 65535)), Some(("a_b-9", 65535)));
        for other in [
            "orders.0.state.tmp",
            "orders.0.state.corrupt-1",
            "orders.state",
            ".0.state",
            "orders.00.state",
            "orders.+1.state",
            "orders.65536.state",
            "a.b.0.state",
            "Orders.0.state",
            "../orders.0.state",
            "orders.0.stat",
            "",
        ] {
            assert_eq!(parse_file_name(other), None, "{other}");
        }
    }

    #[test]
    fn a_side_file_is_told_from_the_files_that_are_named_after_it() {
        let file = CONTROL.path(Path::new(""), "orders");
        assert_eq!(CONTROL.source_of(file.to_str().unwrap()), Some("orders"));
        let others = [temporary(&file), lock_of(&file), aside(&file, 7)];
        for (other, suffix) in others.iter().zip(["tmp", "lock", "aside-7"]) {
            let name = other.to_str().unwrap();
            assert_eq!(name, format!("orders.control.{suffix}"));
            assert_eq!(CONTROL.source_of(name), None);
        }
        assert_eq!(temporary(Path::new("orders.replayed")), Path::new("orders.replayed.new"));
    }

    proptest! {
        #[test]
        fn every_file_name_leads_back(state in any_state()) {
            let name = file_name(&state.source, state.shard);
            prop_assert_eq!(parse_file_name(&name), Some((&*state.source, state.shard)));
        }
    }
}
