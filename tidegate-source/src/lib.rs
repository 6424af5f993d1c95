//! Write a source for Tidegate as a shared library: implement [`Source`], name it in [`export!`],
//! and build the crate with `crate-type = ["cdylib"]`.
//!
//! ```text
//! mode ─▶ open ─▶ (commit of the saved state) ─▶ poll ─▶ send ─▶ save ─▶ commit ─▶ poll ─▶ …
//! ```
//!
//! Tidegate makes one call at a time, in a child process of its own. A panic ends that process and
//! stops only this source. Tidegate's `docs/guides/plugins.md` is the guide.

pub mod abi;
mod wire;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use wire::{Destination, Header, HeaderField, Message, Mode, Partitioning};

/// The result of a call. Tidegate shows the error's text in the source's status.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// An upstream that Tidegate reads.
pub trait Source: Sized + Send + 'static {
    /// The table `plugin_config`.
    type Config: DeserializeOwned;
    /// The position after a batch, with all that [`Source::commit`] needs. At most 1 MiB, encoded.
    type State: Serialize + DeserializeOwned;
    /// Saved in front of the state. Raise it when the layout of `State` changes.
    const STATE_VERSION: u32;

    /// What a commit does upstream. Called before `open`.
    fn mode(config: &Self::Config) -> Mode;

    /// Continues after the saved `state`. After an error Tidegate tries again with back-off.
    fn open(config: Self::Config, state: Option<&Self::State>) -> Result<Self>;

    /// The next messages and the state after them, or `None` if there is nothing new. Nothing may
    /// be deleted upstream here. After an error Tidegate opens the source again.
    fn poll(&mut self) -> Result<Option<(Vec<Message>, Self::State)>>;

    /// Iggy has acked every message up to `state`, and `state` is on disk: upstream may forget.
    ///
    /// A crash can fall between the save and this call, so Tidegate repeats it after every `open`
    /// with a saved state. It must be idempotent, and need nothing but `state`.
    fn commit(&mut self, state: &Self::State) -> Result<()>;

    /// An operator gives up the undelivered batch that ends at `state`. With `Ok`, Tidegate
    /// discards its messages, and then saves and commits `state`. Only for [`Mode::Cdc`].
    fn abandon(&mut self, state: &Self::State) -> Result<()> {
        let _ = state;
        Err("the plug-in does not implement abandon".into())
    }

    /// Reads a state that was saved, as postcard, under another `STATE_VERSION`. With `None` the
    /// source stops with an error, unless the operator has opted into a reset.
    fn upgrade(version: u32, state: &[u8]) -> Option<Self::State> {
        let _ = (version, state);
        None
    }
}

impl Destination {
    /// A destination with [`Partitioning::Balanced`].
    pub fn new(stream: impl Into<String>, topic: impl Into<String>) -> Destination {
        let partitioning = Partitioning::Balanced;
        Destination { stream: stream.into(), topic: topic.into(), partitioning }
    }
}

impl Header {
    /// A header whose key and value are strings.
    pub fn new(key: &str, value: &str) -> Header {
        Header::typed((2, key.into()), (2, value.into()))
    }

    /// A header of any types.
    pub fn typed(key: HeaderField, value: HeaderField) -> Header {
        Header { key, value }
    }
}

/// Exports a [`Source`] from a `cdylib`. A library has one.
#[macro_export]
macro_rules! export {
    ($source:ty) => {
        const _: () = {
            static SOURCE: ::std::sync::Mutex<Option<$source>> = ::std::sync::Mutex::new(None);

            #[unsafe(no_mangle)]
            extern "C" fn tidegate_source_abi_version() -> u32 {
                $crate::abi::VERSION
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn tidegate_source_call(
                request: *const u8,
                len: usize,
                reply: $crate::abi::ReplyFn,
            ) {
                // SAFETY: the host passes `len` bytes that stay valid during the call.
                let request = unsafe { ::std::slice::from_raw_parts(request, len) };
                let bytes = $crate::abi::serve(&SOURCE, request);
                // SAFETY: the host reads the bytes before it returns.
                unsafe { reply(bytes.as_ptr(), bytes.len()) };
            }
        };
    };
}
