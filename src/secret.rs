//! Passwords and tokens in memory.
//!
//! A secret is readable only through an explicit call, and its memory is wiped when the last owner
//! drops it. A growing buffer would leave an unwiped copy, so buffers for secrets are allocated at
//! their full size. Copies made by the TOML parser, TLS or the kernel cannot be wiped;
//! [`crate::shard::driver::limits`] keeps them out of core dumps.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zeroize::Zeroizing;

/// Text that `Debug` hides and `Drop` wipes. Clones share one copy.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Arc<Zeroizing<String>>);

impl Secret {
    /// The secret text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(Arc::new(Zeroizing::new(text)))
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
