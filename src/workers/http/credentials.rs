//! Checks the token and the Basic password of a webhook request. Each comparison takes constant
//! time, so that the response time reveals nothing about the secret.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName};

use super::reply::Rejection;
use crate::config::AdminToken;

/// What a request must show. It needs every part that is present.
#[derive(Default)]
pub(super) struct RequiredCredentials {
    pub token: Option<AdminToken>,
    /// The header whose whole value is the token. `None`: it is a bearer token.
    pub token_header: Option<HeaderName>,
    /// The name and the password, joined by a colon.
    pub basic: Option<AdminToken>,
}

impl RequiredCredentials {
    pub fn check(&self, headers: &HeaderMap) -> Result<(), Rejection> {
        if let Some(token) = &self.token {
            let name = self.token_header.as_ref();
            let shown =
                name.map_or_else(|| authorization(headers, "bearer"), |it| text(headers, it));
            if !shown.is_some_and(|shown| token.matches(shown)) {
                return Err(name.cloned().map_or(Rejection::Token, Rejection::HeaderToken));
            }
        }
        let Some(basic) = &self.basic else { return Ok(()) };
        let encoded = authorization(headers, "basic").map(|it| it.trim_end_matches('='));
        let shown = encoded.and_then(|it| String::from_utf8(STANDARD_NO_PAD.decode(it).ok()?).ok());
        if shown.is_some_and(|shown| basic.matches(&shown)) {
            Ok(())
        } else {
            Err(Rejection::Basic)
        }
    }
}

fn text<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// What follows this scheme in `Authorization`.
fn authorization<'h>(headers: &'h HeaderMap, scheme: &str) -> Option<&'h str> {
    let (shown, rest) = text(headers, &AUTHORIZATION)?.split_once(' ')?;
    shown.eq_ignore_ascii_case(scheme).then_some(rest.trim_start_matches(' '))
}
