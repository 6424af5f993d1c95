//! Recognizes the names that log rotation gives to the earlier files of a log. Those files are
//! called the log's *siblings*.
//!
//! The rules are deliberately narrow, because a sibling's lines are sent although no configured
//! glob matches it.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use hashbrown::HashMap;

use crate::config::FilePlan;

const ARCHIVE_EXTENSIONS: [&str; 7] = [".gz", ".zst", ".zstd", ".bz2", ".xz", ".lz4", ".zip"];
const MAX_INDEX_DIGITS: usize = 3;
const MIN_DATE_DIGITS: usize = 6;

pub(crate) fn file_name(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_bytes()
}

/// `name` without the extension of an archive, if it has one.
pub(crate) fn unpacked(name: &[u8]) -> Option<&[u8]> {
    ARCHIVE_EXTENSIONS.iter().find_map(|extension| name.strip_suffix(extension.as_bytes()))
}

fn is_index(text: &[u8]) -> bool {
    (1..=MAX_INDEX_DIGITS).contains(&text.len()) && text.iter().all(u8::is_ascii_digit)
}

fn is_date(text: &[u8]) -> bool {
    text.get(..4).is_some_and(|year| year.iter().all(u8::is_ascii_digit))
        && text.iter().all(|byte| byte.is_ascii_digit() || b"-_.:TZ".contains(byte))
        && text.iter().filter(|byte| byte.is_ascii_digit()).count() >= MIN_DATE_DIGITS
}

/// Each name that `name` may have been rotated from, with the index or date that it has gained.
fn splits(name: &[u8]) -> Vec<(Vec<u8>, &[u8])> {
    let plain = unpacked(name).unwrap_or(name);
    let is_archive = plain.len() < name.len();
    let dot = plain.iter().rposition(|byte| *byte == b'.');
    let mut all = Vec::new();
    for end in [Some(plain.len()), dot].into_iter().flatten() {
        let (stem, extension) = plain.split_at(end);
        for at in (1..stem.len()).rev().filter(|at| b".-_".contains(&stem[*at])) {
            let stamp = &stem[at + 1..];
            // `worker.1.log` is more often a log of its own.
            let may_be_index = stem[at] == b'.' && (extension.is_empty() || is_archive);
            if is_date(stamp) || (may_be_index && is_index(stamp)) {
                all.push(([&stem[..at], extension].concat(), stamp));
            }
        }
    }
    all.extend(is_archive.then(|| (plain.to_vec(), &[][..])));
    all
}

/// The names that a file called `name` may have been rotated from, the likeliest first.
pub(crate) fn bases(name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    splits(name).into_iter().map(|(base, _)| base)
}

/// `app-` and `.log` for `app-1.log` or its archive. Such a name is more often a log of its own,
/// so it is a sibling only of a log that was seen to rotate to one like it.
pub(super) fn around_index(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let plain = unpacked(name).unwrap_or(name);
    let (stem, extension) = plain.split_at(plain.iter().rposition(|byte| *byte == b'.')?);
    let (prefix, index) = stem.split_at(stem.iter().rposition(|byte| b".-_".contains(byte))? + 1);
    is_index(index).then_some((prefix, extension))
}

/// Sorts the siblings of one log, oldest first. A date counts before the modification time, which
/// some programs renew when they compress.
pub(super) fn age(path: &Path, modified: u64) -> impl Ord + Copy + '_ {
    let stamps = || splits(file_name(path)).into_iter().map(|(_, stamp)| stamp);
    let date = stamps().filter(|it| is_date(it)).max_by_key(|it| it.len()).unwrap_or_default();
    let index = stamps().find(|it| is_index(it)).unwrap_or_default();
    (date, modified, Reverse((index.len(), index)))
}

#[derive(Default)]
struct Directory {
    /// The matched name of each log, by its file name here. The two differ behind a link.
    logs: HashMap<Vec<u8>, Arc<Path>>,
    /// The same by the parts [`around_index`], for the logs that rotate to such names.
    indexed: HashMap<Vec<u8>, Arc<Path>>,
    /// This directory as the globs spell it.
    spelled: Option<Box<Path>>,
}

/// The known logs by their directories.
#[derive(Default)]
pub(crate) struct Logs(HashMap<Box<OsStr>, Directory>);

impl Logs {
    /// Adds the log that a glob matches as `name`, and that has a file at `path`.
    pub fn add(&mut self, path: &Path, name: &Arc<Path>, is_rotated: bool) {
        let Some(parent) = path.parent().map(Path::as_os_str) else { return };
        if !self.0.contains_key(parent) {
            self.0.insert(parent.into(), Directory::default());
        }
        let Some(directory) = self.0.get_mut(parent) else { return };
        let own = file_name(path);
        let matched = file_name(name);
        if let Some((prefix, extension)) = around_index(own)
            && is_rotated
            && matched.strip_suffix(extension) == Some(&prefix[..prefix.len() - 1])
        {
            directory.indexed.insert([prefix, extension].concat(), name.clone());
        }
        let has_letters = |base: &Vec<u8>| {
            base.contains(&b'.') && base.last().is_some_and(u8::is_ascii_alphabetic)
        };
        let base = match is_rotated {
            true => bases(own).find(|it| it == matched).or_else(|| bases(own).find(has_letters)),
            false => Some(own.to_vec()),
        };
        let Some(base) = base else { return };
        if base == matched && directory.spelled.is_none() {
            directory.spelled = name.parent().map(Box::from);
        }
        directory.logs.entry(base).or_insert_with(|| name.clone());
    }

    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.0.keys().map(|directory| Path::new(&**directory))
    }

    /// The name of the known log of which `path` is a sibling.
    pub fn known(&self, path: &Path) -> Option<Arc<Path>> {
        let directory = self.0.get(path.parent()?.as_os_str())?;
        let log = bases(file_name(path)).find_map(|base| directory.logs.get(&base).cloned());
        log.or_else(|| {
            let (prefix, extension) = around_index(file_name(path))?;
            let key: Vec<u8> = [prefix, extension].concat();
            directory.indexed.get(&key).cloned()
        })
    }

    /// As [`Logs::known`], or else the name under which a glob would have matched the file.
    pub fn name_of(&self, path: &Path, plan: &FilePlan) -> Option<Arc<Path>> {
        self.known(path).or_else(|| {
            let spelled = self.0.get(path.parent()?.as_os_str())?.spelled.as_ref()?;
            let mut names = bases(file_name(path)).map(|it| spelled.join(OsStr::from_bytes(&it)));
            names.find(|name| plan.matches(name)).map(Arc::from)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_have_an_index_or_a_date_and_neighbours_have_not() {
        let is_sibling = |name: &str| bases(name.as_bytes()).any(|base| base == b"app.log");
        let siblings = "app.log.1 app.log.12.gz app.log-20260131.zst app.log.20260131-235959.gz \
                        app.log.2026-01-31_23 app-2026-01-31T23-59-59.000.log app.1.log.xz \
                        app.log.gz app.2026-01-31.0.log.bz2";
        siblings.split(' ').for_each(|name| assert!(is_sibling(name), "{name}"));
        let others = "app.log app.log.bak app.log.pos app.log.1.tmp app-2.log app.1.log \
                      app.log_8080 app.log.31337 app.log2 .app.log.1";
        others.split(' ').for_each(|name| assert!(!is_sibling(name), "{name}"));
    }

    #[test]
    fn an_index_before_the_extension_counts_once_the_log_has_rotated_that_way() {
        let mut logs = Logs::default();
        let name = Arc::<Path>::from(Path::new("/l/app.log"));
        logs.add(&name, &name, false);
        assert_eq!(logs.known(Path::new("/l/app-1.log")), None);
        logs.add(Path::new("/l/app-2.log.gz"), &name, true);
        assert_eq!(logs.known(Path::new("/l/app-1.log")), Some(name));
        for other in ["/l/app.log", "/l/app_1.log", "/l/app-8080.log", "/l/web-1.log"] {
            assert_eq!(logs.known(Path::new(other)), None, "{other}");
        }
    }

    #[test]
    fn siblings_sort_oldest_first() {
        let key = |name, modified| age(Path::new(name), modified);
        assert!(key("a.10.gz", 5) < key("a.9", 5) && key("a.1", 4) < key("a.2", 5));
        assert!(key("0.log.20260101-000000.gz", 9) < key("0.log.20260101-000001", 5));
    }
}
