//! Rules of the source tree that no compiler checks: who imports whom, sizes, purity, and that the
//! documents match the code. The import table is read from `ARCHITECTURE.md`, so the document
//! cannot drift from the tree.

// Reading the tree is this test's job.
#![allow(clippy::disallowed_methods)]

mod labels;
mod skips;
mod source;
mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use source::{Source, blank, is_word, segments};

const MAX_FILE_LINES: usize = 900;
const MAX_FUNCTION_LINES: usize = 70;
const MAX_COLUMNS: usize = 100;
const MAX_HEADER_LINES: usize = 15;

#[test]
fn imports_follow_the_table_in_the_architecture() {
    let table = import_table();
    let mut wrong = Vec::new();
    for file in sources().into_iter().filter(|file| !file.is_test()) {
        let Some(module) = file.module() else { continue };
        let Some(allowed) = table.get(&module) else {
            wrong.push(format!("{}: module `{module}` has no row in the table", file.path));
            continue;
        };
        for (line, target) in file.imports() {
            let own = target.first() == Some(&module);
            if !own && !allowed.permits(&target) {
                let target = target.join("::");
                wrong.push(format!("{}:{line}: `{module}` may not import `{target}`", file.path));
            }
        }
        for line in file.escapes_through_super() {
            wrong.push(format!("{}:{line}: reach other modules by `crate::`", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn no_two_modules_import_each_other() {
    assert_none(&mutual_imports(&sources()));
}

#[test]
fn an_import_is_mutual_only_outside_tests() {
    let found = |path: &str, text: &str| {
        mutual_imports(&[Source::new("src/a/mod.rs", "use crate::b::B;"), Source::new(path, text)])
    };
    let both = ["src/a/mod.rs:1: `a` and `b`", "src/b.rs:2: `b` and `a`"];
    let both = both.map(|start| format!("{start} import each other"));
    assert_eq!(found("src/b.rs", "use crate::b::C;\nuse crate::{a, c};"), both);
    assert_none(&found("src/b/tests.rs", "use crate::a;"));
    assert_none(&found("src/b.rs", "#[cfg(test)]\nmod tests {\n    use crate::a;\n}"));
}

#[test]
fn the_import_table_names_modules_that_exist() {
    let modules: BTreeSet<String> = sources().iter().filter_map(Source::module).collect();
    let mut wrong = Vec::new();
    for (row, allowed) in import_table() {
        let targets = allowed.targets.iter().filter_map(|target| target.first().cloned());
        for name in targets.chain([row]) {
            if !modules.contains(&name) {
                wrong.push(format!("ARCHITECTURE.md: there is no module `{name}`"));
            }
        }
    }
    assert_none(&wrong);
}

#[test]
fn files_functions_and_lines_stay_short() {
    let mut wrong = Vec::new();
    for file in sources() {
        let lines = file.shipped.lines().count();
        if lines > MAX_FILE_LINES {
            wrong.push(format!("{}: {lines} lines without inline tests, split it", file.path));
        }
        if file.is_test() {
            continue;
        }
        for (line, name, length) in file.functions() {
            if length > MAX_FUNCTION_LINES {
                wrong.push(format!("{}:{line}: `{name}` has {length} lines", file.path));
            }
        }
    }
    for path in rust_files(&["src", "tests", "benches"]) {
        let text = read(&path);
        let lines = text.lines().count();
        if lines > MAX_FILE_LINES && !path.starts_with("src") {
            wrong.push(format!("{}: {lines} lines, split it", path.display()));
        }
        for (index, line) in text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > MAX_COLUMNS {
                wrong.push(format!("{}:{}: {columns} columns", path.display(), index + 1));
            }
        }
    }
    assert_none(&wrong);
}

#[test]
fn every_file_says_briefly_what_it_is() {
    let mut wrong = Vec::new();
    for file in sources() {
        let header = file.text.lines().take_while(|line| line.starts_with("//!")).count();
        let map = file.path == "src/lib.rs";
        if header == 0 || header > MAX_HEADER_LINES && !map {
            wrong.push(format!("{}: {header} header lines, 1 to {MAX_HEADER_LINES}", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn codecs_and_decisions_touch_neither_kernel_nor_clock() {
    const PURE: [&str; 22] = [
        "src/batch.rs",
        "src/time",
        "src/iggy_wire/",
        "src/pg_wire/",
        "src/ingest/",
        "src/fanout/",
        "src/commit/",
        "src/pacing/",
        "src/control/paths.rs",
        "src/statefile/",
        "src/iggy_client/client/",
        "src/iggy_client/cluster/",
        "src/iggy_client/event.rs",
        "src/shard/pipeline",
        "src/ops/rebuild/search",
        "src/shard/event.rs",
        "src/shard/cluster/quarantine.rs",
        "src/shard/mirror/",
        "src/shard/routed/",
        "src/status/",
        "src/control/placement.rs",
        "src/admin/derive.rs",
    ];
    const IMPURE: [&str; 12] = [
        "async ",
        ".await",
        "std::fs",
        "std::net",
        "std::thread",
        "Instant::now",
        "SystemTime::now",
        "tracing::",
        "monoio::",
        "tokio::",
        "println!",
        "Mutex<",
    ];
    // The first uses `std::net` to parse addresses. The second has counters that two threads share.
    const EXCEPTIONS: [&str; 2] = ["src/iggy_client/cluster/nodes.rs", "src/status/requests.rs"];
    let mut wrong = Vec::new();
    for file in sources_in(&PURE, &EXCEPTIONS) {
        for (line, token) in file.find_any(&IMPURE) {
            wrong.push(format!("{}:{line}: pure code uses `{}`", file.path, token.trim()));
        }
    }
    assert_none(&wrong);
}

/// I6, for the shard and the drivers.
#[test]
fn a_shard_takes_no_lock() {
    const LOCK_FREE: [&str; 9] = [
        "src/gateway/",
        "src/iggy_client/",
        "src/net/",
        "src/os/",
        "src/plugin_host/",
        "src/shard/",
        "src/state_dir/",
        "src/status/admin_command.rs",
        "src/status/report.rs",
    ];
    // I6 excepts the allocator, no shard uses the admin client, and only tests inject file faults.
    const EXCEPTIONS: [&str; 3] =
        ["src/os/allocator/", "src/iggy_client/admin/", "src/state_dir/faults.rs"];
    let mut wrong = Vec::new();
    for file in sources_in(&LOCK_FREE, &EXCEPTIONS).iter().filter(|file| !file.is_test()) {
        for (line, token) in file.find_any(&["Mutex", "RwLock", "Condvar"]) {
            wrong.push(format!("{}:{line}: a shard must not use a `{token}`", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn the_wire_cannot_panic_on_what_it_reads() {
    const CASTS: [&str; 12] = [
        " as u8",
        " as u16",
        " as u32",
        " as u64",
        " as u128",
        " as usize",
        " as i8",
        " as i16",
        " as i32",
        " as i64",
        " as i128",
        " as isize",
    ];
    const PANICS: [&str; 5] = [".unwrap()", ".expect(", "panic!(", "unreachable!(", "assert!("];
    // What the compiler evaluates cannot surprise at run time: constants and `const` blocks.
    let constant = |line: &str, token: &str| {
        let before = line.split_once(token).map_or("", |(before, _)| before);
        let operand = before.rsplit(|c: char| !is_word(c)).next().unwrap_or_default();
        let is_name = operand.starts_with(|c: char| c.is_ascii_uppercase());
        before.ends_with("const { ") || is_name && operand == operand.to_uppercase()
    };
    let mut wrong = Vec::new();
    let wires = sources_in(&["src/iggy_wire/", "src/pg_wire/"], &[]);
    for file in wires.iter().filter(|file| !file.is_test()) {
        for (line, token) in file.find_any(&CASTS).into_iter().chain(file.find_any(&PANICS)) {
            if !constant(file.shipped.lines().nth(line - 1).unwrap_or_default(), token) {
                wrong.push(format!("{}:{line}: the wire uses `{}`", file.path, token.trim()));
            }
        }
    }
    assert_none(&wrong);
}

#[test]
fn unsafe_code_lives_in_the_drivers_only() {
    // The checksum has one call into code for a CPU feature that it has detected, and only
    // a benchmark creates network namespaces.
    const DRIVERS: [&str; 7] = [
        "src/bench/relay/link/netns.rs",
        "src/iggy_client/frames.rs",
        "src/iggy_wire/checksum.rs",
        "src/net/",
        "src/os/",
        "src/plugin_host/",
        "src/state_dir/",
    ];
    let mut wrong = Vec::new();
    for file in sources_in(&["src/"], &DRIVERS) {
        for (line, _) in file.find_any(&["unsafe ", "unsafe{"]) {
            wrong.push(format!("{}:{line}: unsafe code outside the drivers", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn names_say_what_things_are() {
    const EMPTY_WORDS: [&str; 6] = ["utils", "util", "common", "types", "manager", "helpers"];
    let mut wrong = Vec::new();
    for file in sources() {
        let stem = Path::new(&file.path).file_stem().and_then(|stem| stem.to_str());
        if stem.is_some_and(|stem| EMPTY_WORDS.contains(&stem)) {
            wrong.push(format!("{}: the name says nothing", file.path));
        }
        for (line, _) in file.find_any(&["fn get_", "todo!(", "unimplemented!("]) {
            wrong.push(format!("{}:{line}: no `get_` names and no stubs", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn every_dependency_has_its_reason() {
    let text = read(Path::new("Cargo.toml"));
    let mut wrong = Vec::new();
    let mut inside = false;
    let mut explained = false;
    let mut count = 0;
    for (index, line) in text.lines().enumerate() {
        if line.starts_with('[') {
            inside = line.trim_end_matches(']').ends_with("dependencies");
        } else if inside && line.contains('=') && !line.starts_with('#') {
            count += 1;
            if !explained {
                wrong.push(format!("Cargo.toml:{}: no reason above `{line}`", index + 1));
            }
        }
        explained = line.starts_with("# ");
    }
    assert!(count > 10, "only {count} dependencies found: the scan is broken");
    assert_none(&wrong);
}

#[test]
fn every_reason_is_in_the_table_of_reasons_or_of_findings() {
    let mut wrong = Vec::new();
    let findings = words(&read(Path::new("docs/reference/postgres-setup.md")));
    let mut refusals = 0;
    for file in sources().iter().filter(|file| !file.is_test()) {
        for (line, _) in file.find_any(&["reason: \""]) {
            wrong.push(format!("{}:{line}: define the code in `status::reason`", file.path));
        }
        for code in file.refusal_codes() {
            refusals += 1;
            if !findings.contains(&code) {
                wrong.push(format!(
                    "docs/reference/postgres-setup.md: no code `{code}` of {}",
                    file.path
                ));
            }
        }
    }
    assert!(refusals > 30, "only {refusals} refusals found: the scan is broken");
    assert_none(&wrong);
}

#[test]
fn every_failure_in_the_documents_names_a_test_that_exists() {
    let tests = test_names();
    assert!(tests.len() > 1000, "only {} tests found: the scan is broken", tests.len());
    // The documents may shorten a name, since `cargo test` takes it as a filter.
    let exists = |name: &str| tests.iter().any(|test| test.starts_with(name));
    let known: BTreeSet<String> = ["reasons", "metrics", "status", "config", "postgres-setup"]
        .iter()
        .flat_map(|name| words(&read(&PathBuf::from(format!("docs/reference/{name}.md")))))
        .collect();
    let mut wrong = Vec::new();
    let delivery = read(Path::new("docs/reference/delivery.md"));
    let mut promises = lines_by_heading(&delivery, "| ");
    promises.values_mut().for_each(|rows| rows.retain(|row| !row.starts_with("| failure |")));
    for row in promises.values().flatten() {
        let seen = row.trim_matches('|').rsplit('|').next().unwrap_or_default();
        let names = ticked(seen).into_iter().filter(|name| name.contains('_'));
        for name in names.flat_map(|name| words(&name)).filter(|name| !known.contains(name)) {
            wrong.push(format!("delivery.md: no other document knows `{name}`"));
        }
    }
    let security = read(Path::new("SECURITY.md"));
    promises.extend(lines_by_heading(&security, "* ").remove_entry("Protections"));
    let guarantees = read(Path::new("docs/internals/guarantees.md"));
    let shown = lines_by_heading(&guarantees, "* ");
    assert!(shown.values().flatten().count() > 60, "only {shown:?} found: the scan is broken");
    let [promised, tested] = [&promises, &shown]
        .map(|lists| Vec::from_iter(lists.iter().map(|(heading, list)| (*heading, list.len()))));
    assert_eq!(promised, tested, "on the left the promises, on the right guarantees.md");
    for item in shown.values().flatten() {
        if ticked(item).is_empty() || !ticked(item).iter().all(|test| exists(test)) {
            wrong.push(format!("guarantees.md: a test is missing in {item}"));
        }
    }
    assert_none(&wrong);
}

#[test]
fn unsafe_code_is_counted_file_by_file() {
    let mut table = BTreeMap::new();
    let is_file = |line: &&str| line.starts_with("| `") && line.contains(".rs` |");
    for line in read(Path::new("SECURITY.md")).lines().filter(is_file) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let count: usize = cells[1].parse().expect("the second column is a number");
        table.extend(ticked(cells[0]).into_iter().map(|path| (path, count)));
    }
    let mut found = BTreeMap::new();
    for path in rust_files(&["src", "tests", ".fuzz", "tidegate-source"]) {
        let code = blank(&read(&path));
        let count = code.split(|c: char| !is_word(c)).filter(|word| *word == "unsafe").count();
        if count > 0 {
            found.insert(path.to_string_lossy().into_owned(), count);
        }
    }
    assert_eq!(found, table, "on the left the tree, on the right the table in SECURITY.md");
}

#[test]
fn links_between_documents_lead_somewhere() {
    let mut wrong = Vec::new();
    let docs = files(&["docs"]).into_iter();
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md", "tuning.md"];
    let top = top.map(PathBuf::from);
    for path in docs.chain(top).filter(|path| path.extension().is_some_and(|ext| ext == "md")) {
        let text = read(&path);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        for link in links.filter(|link| !link.is_empty() && !link.contains("://")) {
            let target = path.parent().unwrap_or(Path::new("")).join(link);
            if !root().join(&target).exists() {
                wrong.push(format!("{}: {link} does not exist", path.display()));
            }
        }
    }
    assert_none(&wrong);
}

/// The package leaves out `docs/internals`, so only text for contributors may link there.
#[test]
fn no_page_for_users_links_into_the_internals() {
    let mut pages = files(&["docs", "README.md", "CHANGELOG.md", "SECURITY.md", "tuning.md"]);
    pages.retain(|path| path.extension().is_some_and(|ext| ext == "md"));
    pages.retain(|path| !path.starts_with("docs/internals"));
    assert!(pages.len() > 40, "only {} pages found: the scan is broken", pages.len());
    let mut wrong = Vec::new();
    for path in pages {
        let text = read(&path);
        let for_users = text.lines().take_while(|line| *line != "## For contributors");
        for (index, line) in for_users.enumerate() {
            let links = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for link in links.filter(|link| link.contains("internals/") && !link.contains("://")) {
                wrong.push(format!("{}:{}: the package lacks {link}", path.display(), index + 1));
            }
        }
    }
    assert_none(&wrong);
}

#[test]
fn the_scanner_sees_code_and_nothing_else() {
    let source = Source::new(
        "src/admin/example.rs",
        "//! crate::a\n/* crate::b /* nested */ crate::c */\nuse crate::{batch::{X, self}, time};\n\
         const S: &str = \"crate::d \\\" {\"; const R: &str = r#\"crate::e \"{ \"#;\n\
         fn f<'a>(x: &'a [u8; 3]) -> char {\n    '{'\n}\n\
         #[cfg(test)]\nmod tests {\n    use crate::loopback;\n}\n",
    );
    let targets: Vec<String> = source.imports().iter().map(|(_, path)| path.join("::")).collect();
    assert_eq!(targets, ["batch::X", "batch", "time"]);
    assert_eq!(source.functions(), [(5, "f".to_owned(), 3)]);
    assert_eq!(source.find_any(&["= \""]).len(), 1, "a literal keeps its quotes");
    let escape = Source::new("src/admin/example.rs", "use super::super::shard;\nuse super::x;\n");
    assert_eq!(escape.escapes_through_super(), [1]);
}

/// The first import in each direction, for every two top-level modules that import each other.
fn mutual_imports(files: &[Source]) -> Vec<String> {
    let mut places = BTreeMap::new();
    for file in files.iter().filter(|file| !file.is_test()) {
        let Some(module) = file.module() else { continue };
        for (line, target) in file.imports() {
            let Some(other) = target.first().filter(|other| **other != module) else { continue };
            let place = format!("{}:{line}", file.path);
            places.entry((module.clone(), other.clone())).or_insert(place);
        }
    }
    places
        .iter()
        .filter(|((from, to), _)| places.contains_key(&(to.clone(), from.clone())))
        .map(|((from, to), place)| format!("{place}: `{from}` and `{to}` import each other"))
        .collect()
}

/// What a row of the table permits.
struct Allowed {
    everything: bool,
    targets: Vec<Vec<String>>,
}

impl Allowed {
    fn permits(&self, target: &[String]) -> bool {
        self.everything || self.targets.iter().any(|allowed| target.starts_with(allowed))
    }
}

fn import_table() -> BTreeMap<String, Allowed> {
    let text = read(Path::new("ARCHITECTURE.md"));
    let (_, section) = text.split_once("## Who may import whom").expect("the table has a heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let mut table = BTreeMap::new();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let mut cells = row.trim_matches('|').split('|');
        let modules = cells.next().unwrap_or("");
        let allowed = cells.next().unwrap_or("");
        for module in ticked(modules) {
            let targets = ticked(allowed).iter().map(|name| segments(name)).collect();
            let everything = allowed.trim() == "everything";
            table.insert(module, Allowed { everything, targets });
        }
    }
    assert!(table.len() > 8, "only {} rows found in the import table", table.len());
    table
}

/// The lines of a page that begin with `start`, by the nearest heading above them.
fn lines_by_heading<'p>(page: &'p str, start: &str) -> BTreeMap<&'p str, Vec<&'p str>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut heading = "";
    for line in page.lines() {
        if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        } else if line.starts_with(start) {
            found.entry(heading).or_default().push(line);
        }
    }
    found
}

/// The texts between backticks.
fn ticked(cell: &str) -> Vec<String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Every function under a `#[test]`, wherever it is.
fn test_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in rust_files(&["src", "tests"]) {
        let code = blank(&read(&path));
        for behind in code.split("#[test]").skip(1) {
            let name = behind.split_once("fn ").map(|(_, rest)| rest);
            names.extend(name.map(|rest| rest.chars().take_while(|c| is_word(*c)).collect()));
        }
    }
    names
}

fn words(text: &str) -> BTreeSet<String> {
    text.split(|c: char| !is_word(c)).map(str::to_owned).collect()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn sources() -> Vec<Source> {
    let sources: Vec<Source> = rust_files(&["src"]).iter().map(|path| Source::read(path)).collect();
    assert!(sources.len() > 10, "only {} files found: the scan is broken", sources.len());
    sources
}

/// The sources whose paths begin with one of `included` and with none of `excepted`. Every entry
/// must match a file, so that code cannot escape a rule by moving.
fn sources_in(included: &[&str], excepted: &[&str]) -> Vec<Source> {
    let mut sources = sources();
    for start in included.iter().chain(excepted) {
        assert!(sources.iter().any(|file| file.path.starts_with(start)), "there is no {start}");
    }
    let is_in = |file: &Source, list: &[&str]| list.iter().any(|it| file.path.starts_with(it));
    sources.retain(|file| is_in(file, included) && !is_in(file, excepted));
    sources
}

/// Rust files below these folders, as paths relative to the crate.
fn rust_files(folders: &[&str]) -> Vec<PathBuf> {
    let mut files = files(folders);
    files.retain(|path| path.extension().is_some_and(|ext| ext == "rs"));
    files
}

/// All files at or below these paths, relative to the crate. Build directories are skipped.
fn files(folders: &[&str]) -> Vec<PathBuf> {
    let mut waiting: Vec<PathBuf> = folders.iter().map(PathBuf::from).collect();
    let mut files = Vec::new();
    while let Some(path) = waiting.pop() {
        let full = root().join(&path);
        if path.ends_with("target") {
            continue;
        }
        if full.is_dir() {
            let entries = fs::read_dir(&full).expect("a readable folder");
            waiting
                .extend(entries.filter_map(Result::ok).map(|entry| path.join(entry.file_name())));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn assert_none(wrong: &[String]) {
    assert!(wrong.is_empty(), "{} findings:\n{}", wrong.len(), wrong.join("\n"));
}
