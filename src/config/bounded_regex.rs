//! Compiles the regular expressions of a configuration within one limit on their memory, and
//! estimates how long a search takes.

use std::fmt;

use regex_automata::meta;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::hir::{Hir, HirKind};

use super::reader::{Section, short, words};

/// The most memory of all compiled expressions of one file. A search needs about as much again,
/// and a reload holds two files.
const MAX_COMPILED_BYTES: usize = 8 << 20;
/// The estimated time that a search takes for a byte of the text, and that each state adds to it.
const NANOS_PER_BYTE: usize = 20;
const NANOS_PER_STATE: usize = 10;

/// A regular expression of the configuration.
#[derive(Clone)]
pub(crate) struct BoundedRegex {
    pattern: String,
    compiled: meta::Regex,
    nanos_per_byte: usize,
    /// The most bytes that a search reads, which is bounded if every match begins the text.
    longest_search: usize,
}

impl BoundedRegex {
    /// Reads the expression under `key`. Once the limit is passed, no further one is compiled.
    pub(super) fn read(table: &Section<'_>, key: &str) -> Option<BoundedRegex> {
        let text = table.text(key)?;
        let room = MAX_COMPILED_BYTES.checked_sub(table.regex_bytes().get())?;
        let fail = |error: regex_syntax::Error| {
            // The lines before the last quote the pattern, which may come from a reference.
            let error = error.to_string();
            let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
            let seen = format!("{:?} does not compile: {cause}", short(&text.shown));
            let expected = "a regular expression without look-around or backreferences";
            table.fail(key, words(seen, expected, "correct the expression"));
        };
        let tree = regex_syntax::parse(&text.value).map_err(fail).ok()?;
        let config =
            meta::Config::new().nfa_size_limit(Some(room)).which_captures(WhichCaptures::Implicit);
        let compiled = meta::Builder::new().configure(config).build_from_hir(&tree).ok();
        let Some(compiled) = compiled.filter(|it| it.memory_usage() <= room) else {
            table.regex_bytes().set(usize::MAX);
            let seen = format!("{:?} needs more memory than is left", short(&text.shown));
            let limit = MAX_COMPILED_BYTES >> 20;
            let expected = format!("regular expressions that compile to {limit} MiB in all");
            let advice = "write [A-Za-z0-9_] and [0-9] instead of \\w and \\d, which cover all of \
                          Unicode, and + instead of a large count such as {1,64}";
            table.fail(key, words(seen, expected, advice));
            return None;
        };
        table.regex_bytes().update(|bytes| bytes + compiled.memory_usage());
        let properties = tree.properties();
        let is_anchored = properties.look_set_prefix().contains(regex_syntax::hir::Look::Start);
        Some(BoundedRegex {
            pattern: text.value,
            compiled,
            nanos_per_byte: states(&tree).saturating_mul(NANOS_PER_STATE) + NANOS_PER_BYTE,
            longest_search: properties.maximum_len().filter(|_| is_anchored).unwrap_or(usize::MAX),
        })
    }

    pub fn is_match(&self, text: &[u8]) -> bool {
        self.compiled.is_match(text)
    }

    /// The estimated time of a search in a text of this length.
    pub fn search_nanos(&self, len: usize) -> usize {
        len.min(self.longest_search).saturating_mul(self.nanos_per_byte)
    }
}

/// About how many states a search can be in at once. The parser limits the depth of the tree.
fn states(tree: &Hir) -> usize {
    match tree.kind() {
        HirKind::Repetition(it) => {
            states(&it.sub).saturating_mul(it.max.unwrap_or(it.min).max(1) as usize)
        }
        HirKind::Capture(it) => states(&it.sub),
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts.iter().map(states).sum(),
        HirKind::Literal(it) => 1 + it.0.len() / 8,
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => 1,
    }
}

/// The fingerprint of the rules is a hash of this text, so it has only what the user wrote.
impl fmt::Debug for BoundedRegex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Regex").field(&self.pattern).finish()
    }
}
