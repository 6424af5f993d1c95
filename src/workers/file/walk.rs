//! Expands a glob into the paths that match it. The `**` component is implemented here, because the
//! `glob` crate would follow a cycle of symbolic links below it for ever.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::{fs, io};

use glob::Pattern;

use super::inode_of;

/// Takes a match, or a directory that cannot be listed.
type Visit<'v> = dyn FnMut(Result<PathBuf, (&Path, &io::Error)>) + 'v;

/// Visits the paths that match `pattern`. Each `**` enters a directory once, by its shortest path.
pub(super) fn expand(pattern: &Path, visit: &mut Visit<'_>) {
    let Some(at) = pattern.iter().position(|part| part == "**") else {
        for path in glob::glob(&pattern.to_string_lossy()).into_iter().flatten() {
            match path {
                Ok(path) => visit(Ok(path)),
                Err(error) => visit(Err((error.path(), error.error()))),
            }
        }
        return;
    };
    let head: PathBuf = pattern.iter().take(at).collect();
    let tail: PathBuf = pattern.iter().skip(at + 1).collect();
    let mut queue = VecDeque::new();
    let mut seen = HashSet::new();
    if at == 0 {
        queue.push_back(head);
    } else {
        expand(&head, &mut |root| match root {
            Ok(root) => queue.push_back(root),
            Err(error) => visit(Err(error)),
        });
    }
    while let Some(directory) = queue.pop_front() {
        let place = Path::new(".").join(&directory);
        let is_new = fs::metadata(&place).is_ok_and(|it| it.is_dir() && seen.insert(inode_of(&it)));
        let Some(name) = directory.to_str().filter(|_| is_new) else { continue };
        match subdirectories(&place) {
            Ok(names) => queue.extend(names.iter().map(|name| directory.join(name))),
            Err(error) => visit(Err((&directory, &error))),
        }
        expand(&Path::new(&Pattern::escape(name)).join(&tail), visit);
    }
}

/// The sorted names of the directories and links in `directory`, without hidden ones.
fn subdirectories(directory: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(directory)?.flatten();
    let entries =
        entries.filter(|it| it.file_type().is_ok_and(|it| it.is_dir() || it.is_symlink()));
    let names = entries.filter_map(|it| it.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
    names.sort_unstable();
    Ok(names)
}
