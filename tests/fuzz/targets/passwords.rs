//! The file of `tidegate migrate --users`.

use crate::ops::migrate::users::Passwords;

/// An error names a line, and quotes no password.
pub fn file(data: &[u8]) {
    if let Err(why) = Passwords::parse(&String::from_utf8_lossy(data)) {
        assert!(why.contains(" in line ") && !why.contains("hunter2"), "{why}");
    }
}
