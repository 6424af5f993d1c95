//! The value of `--admin`. It is only parsed, and nothing connects to it.

use crate::cli::parse_admin_address;

/// An accepted address reads back as itself, and a URL has no place for a secret.
pub fn text(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let Ok(shown) = parse_admin_address(&text) else { return };
    assert_eq!(parse_admin_address(&shown).as_ref(), Ok(&shown), "{text:?}");
    assert!(shown.starts_with("unix:") || !shown.contains(['@', '?', '#']), "{text:?}");
}
