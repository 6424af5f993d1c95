//! The HTTP request that a polling source gives to its worker thread, and the answer that it gets
//! back. Only one request is outstanding at a time.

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

/// The signs that a name keeps in a URL. An index pattern needs its commas and asterisks.
pub(super) const NAME_SIGNS: &[u8] = b"-._~,*";

/// Percent-encodes every byte apart from letters, digits and `kept`.
pub(crate) fn percent_encoded(text: &str, kept: &[u8]) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || kept.contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
