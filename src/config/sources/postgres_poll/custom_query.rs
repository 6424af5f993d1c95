//! Splits a `custom_query` into SQL text and placeholders, so that values can be bound as
//! parameters.
//!
//! The source runs the user's query as a subquery, and applies its own ordering and limit. Two
//! common forms would lose rows that way, and are rewritten. `> $offset` becomes `>=`, so that rows
//! with the same value as the last one read are not skipped. A final `LIMIT $limit` is removed. A
//! nested subquery that selects the next rows after `$offset` has its `LIMIT` removed too, because
//! it could return the same rows for ever.

use crate::config::TableName;
use crate::config::reader::{FindingText, short, words};

const MAX_BYTES: usize = 64 << 10;

/// A part of the query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueryToken {
    Sql(String),
    Table,
    Offset,
    Now,
    NowUnix,
}

/// Parses the query. Comments become blanks, and a final semicolon is dropped.
pub(super) fn parse(text: &str) -> Result<Vec<QueryToken>, FindingText> {
    if text.len() > MAX_BYTES || text.contains('\0') {
        let expected = format!("at most {MAX_BYTES} bytes without NUL");
        return Err(words(format!("{} bytes", text.len()), expected, "move the query to a view"));
    }
    let lexemes = without_page_limits(lexemes(text)?);
    let mut tokens = Vec::new();
    let mut sql = String::new();
    let mut depth = 0_i32;
    for lexeme in without_tail(&lexemes) {
        depth += i32::from(*lexeme == "(") - i32::from(*lexeme == ")");
        let limits = ["limit", "fetch", "offset"].iter().any(|it| lexeme.eq_ignore_ascii_case(it));
        let token = match placeholder(lexeme) {
            None if *lexeme == ";" || depth < 0 => return Err(not_one_select(lexeme)),
            None if limits && depth == 0 => return Err(own_limit(lexeme)),
            None => {
                sql.push_str(lexeme);
                continue;
            }
            Some("table") => QueryToken::Table,
            Some("now") => QueryToken::Now,
            Some("now_unix") => QueryToken::NowUnix,
            Some("offset") => {
                include_ties(&mut sql)?;
                QueryToken::Offset
            }
            Some("limit") => return Err(own_limit(lexeme)),
            Some(_) => {
                let seen = format!("the placeholder {}", short(lexeme));
                let expected = "$table, $offset, $limit, $now or $now_unix";
                return Err(words(seen, expected, "correct it"));
            }
        };
        tokens.extend([QueryToken::Sql(std::mem::take(&mut sql)), token]);
    }
    if tokens.is_empty() && sql.trim().is_empty() {
        return Err(words("an empty query", "one SELECT", "write the query, or remove the key"));
    }
    tokens.push(QueryToken::Sql(sql));
    Ok(tokens)
}

/// Whether the query names `table`, with or without its schema, where a FROM clause can have it.
pub(super) fn reads(text: &str, table: &TableName) -> bool {
    let mut lexemes = lexemes(text).unwrap_or_default();
    lexemes.retain(|lexeme| *lexeme != " ");
    let is = |lexeme: &str, name: &str| match lexeme.strip_prefix('"') {
        Some(quoted) => quoted[..quoted.len() - 1].replace("\"\"", "\"") == name,
        None => lexeme.to_ascii_lowercase() == name,
    };
    let from = lexemes.iter().position(|it| is(it, "from")).unwrap_or(lexemes.len());
    let leads =
        |at: &usize| ["from", "join", "only", ",", "("].iter().any(|it| is(lexemes[*at], it));
    (from..lexemes.len()).filter(leads).any(|at| match lexemes[at + 1..] {
        [schema, ".", name, ..] => is(schema, &table.schema) && is(name, &table.name),
        [name, ..] => is(name, &table.name),
        [] => false,
    })
}

fn not_one_select(lexeme: &str) -> FindingText {
    words(format!("{lexeme:?} inside the query"), "one SELECT", "remove it")
}

fn own_limit(lexeme: &str) -> FindingText {
    let expected = "no limit but LIMIT $limit at the end, because rows beyond it would be skipped";
    words(format!("{lexeme} in the query"), expected, "remove it and set batch_size")
}

/// Turns the `>` before `$offset` into `>=`.
fn include_ties(sql: &mut String) -> Result<(), FindingText> {
    sql.truncate(sql.trim_end().len());
    let operand = sql.trim_end_matches(['>', '=', '<', '-', '@', '#', '|']).len();
    if !matches!(&sql[operand..], ">" | ">=") {
        let advice = "write `column > $offset`, or leave it out: the source adds that condition";
        return Err(words("$offset elsewhere", "$offset directly after > or >=", advice));
    }
    sql.truncate(operand);
    sql.push_str(">= ");
    Ok(())
}

/// The name of a placeholder. A known one may stand alone in single quotes.
fn placeholder(lexeme: &str) -> Option<&str> {
    let quoted = lexeme.strip_prefix("'$").and_then(|rest| rest.strip_suffix('\''));
    let quoted = quoted.filter(|name| ["offset", "now", "now_unix"].contains(name));
    quoted.or(lexeme.strip_prefix('$').filter(|name| !name.contains('$')))
}

/// Removes blanks, semicolons and `LIMIT $limit` from the end.
fn without_tail<'l, 't>(mut lexemes: &'l [&'t str]) -> &'l [&'t str] {
    while let [rest @ .., " " | ";"] = lexemes {
        lexemes = rest;
    }
    match lexemes {
        [rest @ .., word, " ", "$limit"] if word.eq_ignore_ascii_case("limit") => rest,
        _ => lexemes,
    }
}

/// The query, or a part of it in parentheses.
struct QueryLevel<'w> {
    is_query: bool,
    /// It and all levels around it are tables of a FROM or WITH clause. So it is read once, and not
    /// for each row.
    is_table: bool,
    /// The column that it compares with `$offset`, unless it is sorted in another order.
    paged_by: Option<&'w str>,
}

/// Removes the final `LIMIT` of each subquery that reads the next rows after `$offset`, because it
/// could return the same rows for ever. Any other limit chooses rows, and stays.
fn without_page_limits(mut lexemes: Vec<&str>) -> Vec<&str> {
    let places: Vec<usize> = (0..lexemes.len()).filter(|at| lexemes[*at] != " ").collect();
    let words: Vec<String> = places.iter().map(|at| lexemes[*at].to_ascii_lowercase()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let mut levels: Vec<QueryLevel<'_>> = Vec::new();
    for at in 0..words.len() {
        let (before, rest) = words.split_at(at);
        if let ["(", next, ..] = rest {
            let is_table = matches!(before, [.., "from" | "join" | "as" | "materialized"])
                && levels.last().is_none_or(|outer| outer.is_table);
            let is_query = matches!(*next, "select" | "with");
            levels.push(QueryLevel { is_query, is_table, paged_by: None });
        } else if rest[0] == ")" {
            levels.pop();
        } else if let [.., column, ">"] | [.., column, ">", "="] = before
            && placeholder(rest[0]) == Some("offset")
            && let Some(query) = levels.iter_mut().rfind(|level| level.is_query)
        {
            query.paged_by = Some(*column);
        }
        let Some(level) = levels.last_mut() else { continue };
        match rest {
            ["order", "by", _, ".", column, next, ..] | ["order", "by", column, next, ..] => {
                let ascends = matches!(*next, "limit" | "asc" | ",");
                level.paged_by = level.paged_by.filter(|it| it == column && ascends);
            }
            ["limit", "0" | "1", ..] => {}
            ["limit", _, ")", ..] if level.is_table && level.paged_by.is_some() => {
                lexemes[places[at]..=places[at + 1]].fill("");
            }
            _ => {}
        }
    }
    lexemes.retain(|lexeme| !lexeme.is_empty());
    lexemes
}

/// Whether a subquery has kept a limit, and may return further rows for a later `$offset`.
pub(super) fn may_page(tokens: &[QueryToken]) -> bool {
    let is_limit = |word: &&str| ["limit", "fetch"].iter().any(|it| word.eq_ignore_ascii_case(it));
    let has_limit = |token: &QueryToken| match token {
        QueryToken::Sql(sql) => lexemes(sql).unwrap_or_default().iter().any(is_limit),
        _ => false,
    };
    tokens.contains(&QueryToken::Offset) && tokens.iter().any(has_limit)
}

/// Words, quoted texts and single characters. A run of white space and comments is one blank.
pub(in crate::config) fn lexemes(mut rest: &str) -> Result<Vec<&str>, FindingText> {
    let mut all: Vec<&str> = Vec::new();
    while let Some(first) = rest.chars().next() {
        let is_escaped = all.last().is_some_and(|word| word.eq_ignore_ascii_case("e"));
        let is_blank = first.is_whitespace() || rest.starts_with("--") || rest.starts_with("/*");
        let length = match first {
            '-' if is_blank => Some(rest.find('\n').unwrap_or(rest.len())),
            '/' if is_blank => comment_length(rest.as_bytes()),
            '\'' | '"' => quoted_length(rest.as_bytes(), is_escaped && first == '\''),
            '$' => dollar_length(rest),
            _ if is_word(first) => rest.find(|c| !is_word(c) && c != '$').or(Some(rest.len())),
            _ => Some(first.len_utf8()),
        };
        let Some(length) = length else {
            let seen = format!("{:?} does not end", short(rest));
            return Err(words(seen, "closed quotes and comments", "correct the query"));
        };
        if !is_blank || all.last() != Some(&" ") {
            all.push(if is_blank { " " } else { &rest[..length] });
        }
        rest = &rest[length..];
    }
    Ok(all)
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// A placeholder, or a whole dollar-quoted text.
fn dollar_length(text: &str) -> Option<usize> {
    let end = text[1..].find(|c| !is_word(c)).map_or(text.len(), |at| at + 1);
    if !text[end..].starts_with('$') {
        return Some(end);
    }
    let (tag, body) = text.split_at(end + 1);
    Some(body.find(tag)? + 2 * tag.len())
}

fn quoted_length(text: &[u8], has_escapes: bool) -> Option<usize> {
    let mut at = 1;
    loop {
        let is_quote = *text.get(at)? == text[0];
        let is_pair = is_quote && text.get(at + 1) == Some(&text[0]);
        if is_quote && !is_pair {
            return Some(at + 1);
        }
        at += if is_pair || has_escapes && text[at] == b'\\' { 2 } else { 1 };
    }
}

/// Block comments nest.
fn comment_length(text: &[u8]) -> Option<usize> {
    let mut at = 2;
    let mut depth = 1;
    while depth > 0 {
        (at, depth) = match text.get(at..at + 2)? {
            b"/*" => (at + 2, depth + 1),
            b"*/" => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    Some(at)
}
