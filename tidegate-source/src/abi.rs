//! What crosses the boundary. A plug-in in Rust needs none of it.
//!
//! ```c
//! uint32_t tidegate_source_abi_version(void);
//! void tidegate_source_call(const uint8_t *request, size_t len,
//!                           void (*reply)(const uint8_t *, size_t));
//! ```
//!
//! The call takes a [`Request`], and passes one [`Reply`] to `reply` before it returns. Both are
//! postcard, which has no field names: any change to these types raises [`VERSION`].

use std::marker::PhantomData;
use std::sync::{Mutex, PoisonError};

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Message, Mode, Source};

/// The result of `tidegate_source_abi_version`.
pub const VERSION: u32 = 1;
/// The most messages in a batch, and the most headers in a message.
pub const MAX_ITEMS: usize = 100_000;

/// Takes the bytes of a [`Reply`].
pub type ReplyFn = unsafe extern "C" fn(*const u8, usize);

/// A call of a method of [`Source`]. A configuration is JSON, and a state an [`Envelope`].
#[derive(Deserialize, Serialize)]
#[non_exhaustive]
pub enum Request {
    /// Has the configuration. Answered by [`Reply::Mode`].
    Mode(String),
    /// Has the configuration and the saved state.
    Open(String, Option<Vec<u8>>),
    /// Answered by [`Reply::Batch`] or [`Reply::Done`].
    Poll,
    /// Has the saved state.
    Commit(Vec<u8>),
    /// Has the state at the end of the batch.
    Abandon(Vec<u8>),
    /// Drops the source.
    Close,
}

/// The outcome of a [`Request`].
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum Reply {
    /// Success, without a value.
    Done,
    /// The declared mode.
    Mode(Mode),
    /// Messages, and the state after them unless it is unchanged.
    Batch(#[serde(deserialize_with = "bounded")] Vec<Message>, Option<Vec<u8>>),
    /// The method has failed, and may succeed later.
    Failed(String),
    /// The source cannot continue until an operator acts.
    Fatal(String),
    /// The plug-in cannot read a state of this version.
    UnknownState {
        /// The version that was saved.
        seen: u32,
        /// The plug-in's version.
        expected: u32,
    },
}

/// A state as Tidegate saves it.
#[derive(Debug, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Envelope<T> {
    /// [`Source::STATE_VERSION`]. It is first, so that it can be read without knowing `T`.
    pub version: u32,
    /// The plug-in's state.
    pub state: T,
}

/// Answers one encoded request. [`export!`](crate::export) calls it.
pub fn serve<S: Source>(source: &Mutex<Option<S>>, request: &[u8]) -> Vec<u8> {
    let mut source = source.lock().unwrap_or_else(PoisonError::into_inner);
    let request = postcard::from_bytes(request).map_err(|_| fatal("the request is malformed"));
    let (Ok(reply) | Err(reply)) = request.and_then(|request| answer(&mut source, request));
    postcard::to_allocvec(&reply).expect("a reply is a plain value")
}

fn answer<S: Source>(source: &mut Option<S>, request: Request) -> Result<Reply, Reply> {
    let failed = |error: Box<dyn std::error::Error + Send + Sync>| Reply::Failed(error.to_string());
    match (request, source.as_mut()) {
        (Request::Mode(json), _) => return Ok(Reply::Mode(S::mode(&config::<S>(&json)?))),
        (Request::Open(json, saved), _) => {
            let saved = saved.as_deref().map(state::<S>).transpose()?;
            *source = Some(S::open(config::<S>(&json)?, saved.as_ref()).map_err(failed)?);
        }
        (Request::Close, _) => *source = None,
        (_, None) => return Err(fatal("the source is not open")),
        (Request::Poll, Some(open)) => {
            if let Some((messages, state)) = open.poll().map_err(failed)? {
                let state = postcard::to_allocvec(&Envelope { version: S::STATE_VERSION, state });
                let state = state.map_err(|_| fatal("postcard cannot encode the state"))?;
                return Ok(Reply::Batch(messages, Some(state)));
            }
        }
        (Request::Commit(bytes), Some(open)) => {
            open.commit(&state::<S>(&bytes)?).map_err(failed)?
        }
        (Request::Abandon(bytes), Some(open)) => {
            open.abandon(&state::<S>(&bytes)?).map_err(failed)?;
        }
    }
    Ok(Reply::Done)
}

fn fatal(text: &str) -> Reply {
    Reply::Fatal(text.to_owned())
}

fn config<S: Source>(json: &str) -> Result<S::Config, Reply> {
    serde_json::from_str(json).map_err(|error| {
        // The error quotes a refused value, which may be a secret. Names of keys are kept.
        let mut text = error.to_string();
        let has_value = text.starts_with("invalid ") || text.starts_with("unknown variant");
        let end = text.rfind(", expected ").filter(|_| has_value).unwrap_or(text.len());
        let quotes: &[char] = if has_value { &['"', '`'] } else { &['"'] };
        if let (Some(first), Some(last)) = (text[..end].find(quotes), text[..end].rfind(quotes)) {
            text.replace_range(first..=last, "\"…\"");
        }
        Reply::Fatal(format!("plugin_config is refused: {text}"))
    })
}

fn state<S: Source>(bytes: &[u8]) -> Result<S::State, Reply> {
    let damaged = || fatal("the saved state does not have the layout of its STATE_VERSION");
    let (seen, rest) = postcard::take_from_bytes::<u32>(bytes).map_err(|_| damaged())?;
    let expected = S::STATE_VERSION;
    if seen != expected {
        return S::upgrade(seen, rest).ok_or(Reply::UnknownState { seen, expected });
    }
    match postcard::take_from_bytes(rest) {
        Ok((state, [])) => Ok(state),
        _ => Err(damaged()),
    }
}

/// Decodes a list of at most [`MAX_ITEMS`].
pub fn bounded<'d, D: Deserializer<'d>, T: Deserialize<'d>>(from: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'d, T: Deserialize<'d>> Visitor<'d> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "at most {MAX_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'d>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(item) = items.next_element()? {
                if list.len() == MAX_ITEMS {
                    return Err(A::Error::invalid_length(MAX_ITEMS + 1, &self));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    from.deserialize_seq(List(PhantomData))
}
