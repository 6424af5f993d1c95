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

use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::Source;
pub use crate::wire::{MAX_ITEMS, Reply, Request, VERSION, bounded};

/// Takes the bytes of a [`Reply`].
pub type ReplyFn = unsafe extern "C" fn(*const u8, usize);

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
    postcard::to_vec(&reply).expect("a reply is a plain value")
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
                let state = postcard::to_vec(&Envelope { version: S::STATE_VERSION, state });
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, Mode};

    #[test]
    fn a_refused_configuration_shows_no_value() {
        #[derive(Deserialize)]
        enum Login {
            Password(#[expect(dead_code, reason = "only decoded")] String),
        }
        struct Refusing;
        impl Source for Refusing {
            type Config = Login;
            type State = ();
            const STATE_VERSION: u32 = 1;
            fn mode(_: &Login) -> Mode {
                Mode::Opaque
            }
            fn open(_: Login, _: Option<&()>) -> crate::Result<Refusing> {
                Ok(Refusing)
            }
            fn poll(&mut self) -> crate::Result<Option<(Vec<Message>, ())>> {
                Ok(None)
            }
            fn commit(&mut self, _: &()) -> crate::Result<()> {
                Ok(())
            }
        }
        for (json, words) in
            [(r#"{"Password":271828}"#, "expected a string"), (r#""271828""#, "`Password`")]
        {
            let request = Request::Mode(json.into());
            let request = postcard::to_vec(&request).unwrap();
            let reply = serve::<Refusing>(&Default::default(), &request);
            let Ok(Reply::Fatal(text)) = postcard::from_bytes(&reply) else { panic!("accepted") };
            assert!(text.contains(words) && !text.contains("271828"), "{text}");
        }
    }
}
