//! The login of Iggy 0.8 and older. It lasts as long as its socket.
//!
//! ```text
//! password    name:1+n | password:1+n | version:4+n | context:4+n
//! token       token:1+n
//! statistics  numbers:108 | five of text:4+n, of which the last is the version | …
//! ```

use bytes::{BufMut, BytesMut};
use iggy_binary_protocol::codes;
use zeroize::Zeroize;

use super::put_request;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::encode::{Credentials, Outgoing};
use crate::iggy_wire::error::{ServerError, WireError};
use crate::iggy_wire::layout::{Reader, put_short};

const PASSWORD_LOGIN: u32 = 38;
const TOKEN_LOGIN: u32 = 44;
/// The server reports an unknown token as a missing resource.
const UNKNOWN_TOKEN: u32 = 20;
/// Enough for the longest login and the requests around it. A buffer that grew would leave a
/// copy of the secret behind.
const BUFFER_LEN: usize = 1024;
/// So many pings fill a header of 0.9, at which a newer server closes the connection at once.
const LEADING_PINGS: usize = 32;

/// What one of the replies to a handshake answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Ping,
    Login,
    Statistics,
}

/// The requests of a handshake, which are written together. Iggy 0.8 has identified itself. A
/// server that is only suspected to be 0.7 may be a newer one, and must also tell its version.
pub(crate) fn steps(dialect: Dialect) -> impl Iterator<Item = Step> {
    let is_suspected = dialect == Dialect::V07;
    let pings = std::iter::repeat_n(Step::Ping, if is_suspected { LEADING_PINGS } else { 0 });
    pings.chain([Step::Login]).chain(is_suspected.then_some(Step::Statistics))
}

/// Encodes the handshake, in a buffer that is overwritten with zeros when it is dropped.
pub(crate) fn encode(credentials: &Credentials, dialect: Dialect) -> Result<Outgoing, WireError> {
    let mut body = BytesMut::with_capacity(BUFFER_LEN);
    let code = match credentials {
        Credentials::Password { username, password } => {
            put_short(&mut body, "user name", username, 1)?;
            put_short(&mut body, "password", password.expose(), 0)?;
            body.put_bytes(0, 8);
            PASSWORD_LOGIN
        }
        Credentials::Token(token) => {
            put_short(&mut body, "personal access token", token.expose(), 0)?;
            TOKEN_LOGIN
        }
    };
    let mut frames = Vec::with_capacity(BUFFER_LEN);
    for step in steps(dialect) {
        match step {
            Step::Ping => put_request(&mut frames, codes::PING_CODE, &[]),
            Step::Login => put_request(&mut frames, code, &body),
            Step::Statistics => put_request(&mut frames, codes::GET_STATS_CODE, &[]),
        }
    }
    body.as_mut().zeroize();
    Ok(Outgoing { head: frames.into(), tail: None, more: Vec::new() }.zeroed_on_drop())
}

/// Says why a login was refused with this status.
pub(crate) fn describe_refusal(status: u32) -> String {
    match status {
        UNKNOWN_TOKEN => "invalid personal access token".to_owned(),
        code => ServerError { code }.to_string(),
    }
}

/// The version in the server's statistics. What follows it differs between the releases.
pub(crate) fn server_version(statistics: &[u8]) -> Result<String, WireError> {
    let mut rest = Reader::new(statistics);
    rest.array::<108>("numbers of the statistics")?;
    for _ in 0..4 {
        rest.long("text of the statistics")?;
    }
    Ok(rest.long("server version")?.escape_ascii().to_string())
}
