//! A source file as the rules see it: without comments, literals and inline tests.

use std::path::Path;

use super::read;

/// One source file: as it is, and with comments and the insides of literals blanked out.
pub struct Source {
    pub path: String,
    pub text: String,
    /// Blanked, without the inline test module.
    pub shipped: String,
}

impl Source {
    pub fn read(path: &Path) -> Source {
        Source::new(&path.to_string_lossy(), &read(path))
    }

    pub fn new(path: &str, text: &str) -> Source {
        let code = blank(text);
        let lines: Vec<&str> = code.lines().collect();
        let tests = lines.windows(2).position(|pair| {
            let is_private = pair[1].starts_with("mod ") && pair[1].ends_with('{');
            pair[0] == "#[cfg(test)]" && (is_private || pair[1] == "pub(crate) mod tests {")
        });
        let shipped = lines[..tests.unwrap_or(lines.len())].join("\n");
        Source { path: path.to_owned(), text: text.to_owned(), shipped }
    }

    /// First segment of the module path; the crate's roots have none.
    pub fn module(&self) -> Option<String> {
        let inner = self.path.strip_prefix("src/")?;
        let first = inner.split('/').next()?.trim_end_matches(".rs");
        (!matches!(first, "lib" | "main")).then(|| first.to_owned())
    }

    /// Files that hold nothing but tests or their fixtures.
    pub fn is_test(&self) -> bool {
        let is_part = self.path.contains("/tests/");
        is_part || self.path.ends_with("tests.rs") || self.path.ends_with("fixture.rs")
    }

    /// Every path after `crate::`, with groups expanded, and its line.
    pub fn imports(&self) -> Vec<(usize, Vec<String>)> {
        let mut found = Vec::new();
        for (at, _) in self.shipped.match_indices("crate::") {
            let line = self.line(at);
            let rest = &self.shipped[at + "crate::".len()..];
            found.extend(use_tree(rest).into_iter().map(|path| (line, path)));
        }
        found
    }

    /// Lines on which a chain of `super::` leaves the top-level module.
    pub fn escapes_through_super(&self) -> Vec<usize> {
        let inner = self.path.trim_start_matches("src/").trim_end_matches(".rs");
        let depth = inner.trim_end_matches("/mod").split('/').count();
        let chain = "super::".repeat(depth);
        self.shipped.match_indices(&chain).map(|(at, _)| self.line(at)).collect()
    }

    pub fn find_any<'t>(&self, tokens: &[&'t str]) -> Vec<(usize, &'t str)> {
        let mut found = Vec::new();
        for token in tokens {
            for (at, _) in self.shipped.match_indices(token) {
                let after = self.shipped[at + token.len()..].chars().next();
                let open = token.ends_with(|c: char| c.is_alphanumeric());
                if !(open && after.is_some_and(|c| c.is_alphanumeric() || c == '_')) {
                    found.push((self.line(at), *token));
                }
            }
        }
        found
    }

    /// Line, name and length of every function that has a body.
    pub fn functions(&self) -> Vec<(usize, String, usize)> {
        let code = &self.shipped;
        let mut found = Vec::new();
        for (at, _) in code.match_indices("fn ") {
            let joined = code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let name: String = code[at + 3..].chars().take_while(|c| is_word(*c)).collect();
            if joined || name.is_empty() {
                continue;
            }
            if let Some(end) = body_end(&code[at..]) {
                let length = code[at..at + end].matches('\n').count() + 1;
                found.push((self.line(at), name, length));
            }
        }
        found
    }

    /// The codes of findings that prevent a capture's start, which become reason codes.
    pub fn refusal_codes(&self) -> Vec<String> {
        const OPENINGS: [&str; 5] =
            ["refusal(", "refuse(", "stop(", "Level::Refusal,", "Level::Wait,"];
        const FILES: [&str; 2] = ["src/ingest/postgres_cdc/setup", "src/ingest/postgres/finding"];
        if !FILES.iter().any(|path| self.path.starts_with(path)) {
            return Vec::new();
        }
        let lines: Vec<&str> = self.text.lines().take(self.shipped.lines().count()).collect();
        let text = lines.join("\n");
        let behind = OPENINGS.iter().flat_map(|opening| text.split(opening).skip(1));
        let codes =
            behind.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next());
        codes.map(str::to_owned).collect()
    }

    pub fn line(&self, at: usize) -> usize {
        self.shipped[..at].matches('\n').count() + 1
    }
}

pub fn segments(path: &str) -> Vec<String> {
    path.split("::").map(str::to_owned).collect()
}

/// Paths of a use tree: `a::{b, c::d}` gives `a::b` and `a::c::d`; `self` and `*` end a path.
pub fn use_tree(text: &str) -> Vec<Vec<String>> {
    let text = text.trim_start();
    if let Some(group) = text.strip_prefix('{') {
        return split_group(group).into_iter().flat_map(use_tree).collect();
    }
    let word: String = text.chars().take_while(|c| is_word(*c)).collect();
    let rest = &text[word.len()..];
    if word.is_empty() || word == "self" {
        return vec![Vec::new()];
    }
    let tails = match rest.strip_prefix("::") {
        Some(tail) if tail.starts_with(|c: char| is_word(c) || c == '{') => use_tree(tail),
        _ => vec![Vec::new()],
    };
    tails.into_iter().map(|tail| [vec![word.clone()], tail].concat()).collect()
}

/// The comma-separated parts of a group up to its closing brace.
pub fn split_group(text: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut from = 0;
    let mut parts = Vec::new();
    for (at, c) in text.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                parts.push(&text[from..at]);
                from = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    parts.into_iter().filter(|part| !part.trim().is_empty()).collect()
}

/// Where the body of the function that begins here ends; `None` for a declaration.
pub fn body_end(code: &str) -> Option<usize> {
    let mut round = 0;
    let mut braces = 0;
    for (at, c) in code.char_indices() {
        match c {
            '(' | '[' => round += 1,
            ')' | ']' => round -= 1,
            ';' if round == 0 && braces == 0 => return None,
            // Braces within the parameters belong to a pattern, and not to the body.
            '{' if round == 0 => braces += 1,
            '}' if round == 0 => {
                braces -= 1;
                if braces == 0 {
                    return Some(at);
                }
            }
            _ => {}
        }
    }
    None
}

/// Replaces comments and the insides of string and character literals by spaces.
pub fn blank(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = skip(&chars, at);
        let keep_quotes = chars[at] != '/';
        for (index, c) in chars.iter().enumerate().take(end).skip(at) {
            let quote = keep_quotes && (index == at || index + 1 == end);
            out.push(if *c == '\n' || quote || end == at + 1 { *c } else { ' ' });
        }
        at = end;
    }
    out
}

/// End of the comment or literal that begins at `at`, or `at + 1` for code.
pub fn skip(chars: &[char], at: usize) -> usize {
    let next = |offset: usize| chars.get(at + offset).copied();
    let find = |from: usize, stop: &dyn Fn(usize) -> bool| {
        (from..chars.len()).find(|i| stop(*i)).unwrap_or(chars.len())
    };
    match (chars[at], next(1)) {
        ('/', Some('/')) => find(at, &|i| chars[i] == '\n'),
        ('/', Some('*')) => {
            let mut i = at + 2;
            let mut depth = 1;
            while i < chars.len() && depth > 0 {
                match (chars[i], chars.get(i + 1)) {
                    ('/', Some('*')) => (i, depth) = (i + 2, depth + 1),
                    ('*', Some('/')) => (i, depth) = (i + 2, depth - 1),
                    _ => i += 1,
                }
            }
            i
        }
        ('r', Some('"' | '#')) if at == 0 || !is_word(chars[at - 1]) || chars[at - 1] == 'b' => {
            let hashes = chars[at + 1..].iter().take_while(|c| **c == '#').count();
            if next(1 + hashes) != Some('"') {
                return at + 1;
            }
            let closes = |i: usize| {
                chars[i] == '"'
                    && chars[i + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes
            };
            (find(at + 2 + hashes, &closes) + 1 + hashes).min(chars.len())
        }
        ('"', _) => {
            let mut i = at + 1;
            while i < chars.len() && chars[i] != '"' {
                i += if chars[i] == '\\' { 2 } else { 1 };
            }
            (i + 1).min(chars.len())
        }
        ('\'', Some('\\')) => (find(at + 3, &|i| chars[i] == '\'') + 1).min(chars.len()),
        ('\'', Some(_)) if next(2) == Some('\'') => at + 3,
        _ => at + 1,
    }
}

pub fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
