//! Passwords and tokens in memory.
//!
//! A secret is readable only through an explicit call, and its memory is wiped when the last owner
//! drops it. A growing buffer would leave an unwiped copy, so buffers for secrets are allocated at
//! their full size. Copies made by the TOML parser, TLS or the kernel cannot be wiped;
//! [`crate::os::limits`] keeps them out of core dumps.
//!
//! A password that came from a file knows how to read that file again, so that each login uses what
//! a secret manager has last written there.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use zeroize::Zeroizing;

/// Text that `Debug` hides and `Drop` wipes. Clones share one copy.
#[derive(Clone, Default)]
pub struct Secret {
    text: Arc<Zeroizing<String>>,
    files: Option<Arc<Mutex<LoginFiles>>>,
}

/// What a client logs in with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    /// `None` if the login has no user name, or if that of the configuration applies.
    pub user: Option<String>,
    pub password: Secret,
}

/// The files that a login comes from.
struct LoginFiles {
    /// Reads them, or says without showing a secret why they are not usable.
    read: Box<dyn Fn() -> Result<Login, String> + Send>,
    last_usable: Option<Login>,
    is_failing: bool,
}

impl Secret {
    /// The secret text.
    pub fn expose(&self) -> &str {
        &self.text
    }

    /// This password, whose present value `read` returns.
    pub(crate) fn with_reader(
        self,
        read: impl Fn() -> Result<Login, String> + Send + 'static,
    ) -> Secret {
        let files = LoginFiles { read: Box::new(read), last_usable: None, is_failing: false };
        Secret { files: Some(Arc::new(Mutex::new(files))), ..self }
    }

    /// The login as it is now, which blocks while its files are read. If they are not usable, as in
    /// the middle of a rotation, their last usable content applies.
    pub(crate) fn read_login(&self) -> Login {
        let first = || Login { user: None, password: self.clone() };
        let Some(files) = &self.files else { return first() };
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        let read = (files.read)();
        let was_failing = std::mem::replace(&mut files.is_failing, read.is_err());
        match read {
            Ok(login) => files.last_usable = Some(login),
            Err(_) if was_failing => {}
            Err(why) => tracing::warn!(why, "a file is not usable; its earlier content is kept"),
        }
        files.last_usable.clone().unwrap_or_else(first)
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        self.text == other.text
    }
}

impl Eq for Secret {}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret { text: Arc::new(Zeroizing::new(text)), files: None }
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Secret {
        text.to_owned().into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// Wraps a frame that contains a secret, so that it is wiped when its last owner drops it.
pub fn wiped(frame: Vec<u8>) -> Bytes {
    Bytes::from_owner(Zeroizing::new(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_shown_to_nobody_who_does_not_ask_by_name() {
        let secret = Secret::from("hunter2");
        assert_eq!(format!("{secret:?} {:#?}", Some(secret.clone())).matches("hidden").count(), 2);
        assert!(!format!("{:?}", (secret.clone(), [secret.clone()])).contains("hunter2"));
        assert_eq!(secret.expose(), "hunter2");
    }
}
