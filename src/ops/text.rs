//! Formats tables and times for the results of commands, and prints lines.
//!
//! Names come from databases and brokers, so control characters are escaped before a terminal sees
//! them.

use std::io::{self, Write as _};
use std::sync::{Mutex, PoisonError};

use crate::batch::is_unprintable;
use crate::time::UnixMicros;

/// The first failure to write a result.
static WRITE_ERROR: Mutex<Option<io::Error>> = Mutex::new(None);

/// Prints a result. If that fails, the command goes on, and ends with [`take_write_error`].
pub fn out(text: &str) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = writeln!(stdout, "{}", printable(text)).and_then(|()| stdout.flush()) {
        record_write_error(error);
    }
}

/// Records that a result is incomplete. A closed pipe means that the reader wants no more of it.
pub(crate) fn record_write_error(error: io::Error) {
    if error.kind() != io::ErrorKind::BrokenPipe {
        WRITE_ERROR.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
    }
}

pub(crate) fn take_write_error() -> Option<io::Error> {
    WRITE_ERROR.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Prints to standard error.
pub fn complain(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", printable(text));
}

/// Escapes control characters and invisible ones. JSON and TOML keep their meaning, because they
/// have those from U+007F on only in strings, and the others never.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_unprintable(c) || matches!(c, '\n' | '\t') => shown.push(c),
            ..'\x7f' => shown.extend(c.escape_default()),
            _ => shown.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    shown
}

/// Formats rows under a header. A column is right-aligned if its first row holds a number.
pub fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let wide = |text: &str| ratatui::text::Span::raw(text).width();
    let mut widths: Vec<usize> = head.iter().map(|cell| wide(cell)).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(wide(cell));
        }
    }
    let numeric: Vec<bool> = (0..head.len())
        .map(|column| {
            let cell = rows.first().and_then(|row| row.get(column));
            cell.is_some_and(|cell| cell.parse::<i128>().is_ok())
        })
        .collect();
    let mut text = String::new();
    let head = head.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&head).chain(rows) {
        let mut line = String::new();
        for ((cell, width), numeric) in row.iter().zip(&widths).zip(&numeric) {
            let pad = " ".repeat(width - wide(cell));
            let (left, right) = if *numeric { (pad.as_str(), "") } else { ("", pad.as_str()) };
            line.push_str(&format!("{left}{cell}{right}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// A moment in UTC, to the second: `2026-01-31T23:59:59Z`.
pub fn utc(unix_micros: u64) -> String {
    UnixMicros(unix_micros - unix_micros % 1_000_000).to_string().replace(".000000", "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_shown_in_utc() {
        for (seconds, shown) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_709_210_096, "2024-02-29T12:34:56Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
            (1_767_225_599, "2025-12-31T23:59:59Z"),
        ] {
            assert_eq!(utc(seconds * 1_000_000 + 999_999), shown);
        }
    }

    #[test]
    fn names_do_not_command_the_terminal() {
        let name = "t\u{1b}]0;owned\u{7}\r";
        assert_eq!(printable(name), r"t\u{1b}]0;owned\u{7}\r");
        assert_eq!(printable("ä: 1\n\tnext"), "ä: 1\n\tnext");
        assert_eq!(printable("\"Bonn\u{200b}\u{9b}\""), r#""Bonn\u200b\u009b""#);
    }

    #[test]
    fn tables_align_numbers_to_the_right() {
        let rows =
            [vec!["a".to_owned(), "7".to_owned()], vec!["bcd".to_owned(), "1000".to_owned()]];
        assert_eq!(table(&["name", "n"], &rows), "name     n\na        7\nbcd   1000\n");
        let wide = [vec!["注文".to_owned(), "7".to_owned()]];
        assert_eq!(table(&["name", "n"], &wide), "name  n\n注文  7\n");
    }
}
