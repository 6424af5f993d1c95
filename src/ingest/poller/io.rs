//! The HTTP request that a polling source gives to its worker thread, and the answer that it gets
//! back. Only one request is outstanding at a time.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

/// A POST of JSON to the configured server.
#[derive(Debug)]
pub(crate) struct Query {
    /// What follows the configured URL, percent-encoded.
    pub path: String,
    pub accept: &'static str,
    pub body: String,
}

/// How a [`Query`] has ended. No text in it holds a secret.
#[derive(Debug)]
pub(crate) enum Answer {
    /// The whole body of a reply with status 200.
    Body(Vec<u8>),
    /// The body exceeds `max_reply_bytes`.
    TooLarge,
    /// Any other status, with the start of its body.
    Refused(u16, String),
    /// There was no complete reply, for this cause.
    Failed(String),
}

/// The bytes of a name that are encoded in a URL. An index pattern needs its commas and asterisks.
pub(super) const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b',').remove(b'*');
