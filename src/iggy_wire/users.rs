//! Decodes the replies that list users, streams and topics. A user's permissions refer to streams
//! and topics by numeric id, so those lists are needed to find their names.
//!
//! ```text
//! tokens    { name:1+n expiry:8 } to the end
//! users     { id:4 created_at:8 status:1 name:1+n options } to the end
//! streams   { id:4 … name:1+n options } to the end
//! topics    count:4 | { id:4 … name:1+n options }
//! ```
//!
//! Options are one block on server 0.9, and two on server 0.10.

use iggy_binary_protocol::WireDecode;
use iggy_binary_protocol::responses::streams::GetStreamsResponse;
use iggy_binary_protocol::responses::topics::GetTopicsResponse;

use super::dialect::Dialect;
use super::error::WireError;
use super::grants::Grants;
use super::layout::Reader;

pub(super) const ACTIVE: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the members have the names that Iggy gives them")]
pub struct UserInfo {
    pub id: u32,
    /// Microseconds since the Unix epoch.
    pub created_at: u64,
    pub name: String,
    /// An inactive user cannot log in.
    pub is_active: bool,
}

impl UserInfo {
    /// The root user may do everything, and its permissions cannot be changed.
    pub fn is_root(&self) -> bool {
        self.id == 0
    }
}

/// A personal access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenInfo {
    /// The name that its user has given it.
    pub name: String,
    /// In microseconds since the Unix epoch, or 0 for never.
    pub expires_at: u64,
}

/// Streams or topics, each with its id.
pub type Ids = Vec<(u32, String)>;

pub(super) fn users(dialect: Dialect, body: &[u8]) -> Result<Vec<UserInfo>, WireError> {
    let mut rest = Reader::new(body);
    let mut users = Vec::new();
    while !rest.rest().is_empty() {
        let id = rest.u32("user id")?;
        let created_at = rest.u64("user creation time")?;
        let is_active = rest.u8("user status")? == ACTIVE;
        let name = name_and_options(dialect, &mut rest)?;
        users.push(UserInfo { id, created_at, name, is_active });
    }
    Ok(users)
}

pub(super) fn tokens(body: &[u8]) -> Result<Vec<TokenInfo>, WireError> {
    let mut rest = Reader::new(body);
    let mut tokens = Vec::new();
    while !rest.rest().is_empty() {
        let name = String::from_utf8_lossy(rest.short("token name")?).into_owned();
        tokens.push(TokenInfo { name, expires_at: rest.u64("token expiry")? });
    }
    Ok(tokens)
}

/// The reply for a user that does not exist is empty.
pub(super) fn grants(body: &[u8]) -> Result<Grants, WireError> {
    let grants = if body.is_empty() { Some(Grants(None)) } else { Grants::decode(body) };
    grants.ok_or_else(|| invalid("user", format!("{} bytes", body.len())))
}

pub(super) fn own_id(body: &[u8]) -> Result<u32, WireError> {
    let mut rest = Reader::new(body);
    rest.u32("client id")?;
    rest.u32("user id")
}

pub(super) fn stream_ids(dialect: Dialect, body: &[u8]) -> Result<Ids, WireError> {
    if dialect == Dialect::V010 {
        return resources(body);
    }
    let list = GetStreamsResponse::decode_from(body);
    let list = list.map_err(|why| invalid("stream list", why.to_string()))?;
    Ok(list.streams.iter().map(|it| (it.id, it.name.to_string())).collect())
}

pub(super) fn topic_ids(dialect: Dialect, body: &[u8]) -> Result<Ids, WireError> {
    if body.is_empty() {
        return Ok(Ids::new());
    }
    if dialect == Dialect::V010 {
        let mut rest = Reader::new(body);
        rest.u32("topic count")?;
        return resources(rest.rest());
    }
    let list = GetTopicsResponse::decode_from(body);
    let list = list.map_err(|why| invalid("topic list", why.to_string()))?;
    Ok(list.topics.iter().map(|it| (it.id, it.name.to_string())).collect())
}

/// On 0.10, streams and topics have the same row.
fn resources(body: &[u8]) -> Result<Ids, WireError> {
    let mut rest = Reader::new(body);
    let mut ids = Ids::new();
    while !rest.rest().is_empty() {
        let id = rest.u32("id")?;
        rest.array::<28>("creation time and sizes")?;
        ids.push((id, name_and_options(Dialect::V010, &mut rest)?));
    }
    Ok(ids)
}

fn name_and_options(dialect: Dialect, rest: &mut Reader<'_>) -> Result<String, WireError> {
    let name = rest.short("name")?;
    rest.long("options")?;
    if dialect == Dialect::V010 {
        rest.long("derived options")?;
    }
    let text = std::str::from_utf8(name).ok().filter(|text| !text.is_empty());
    text.map(str::to_owned).ok_or_else(|| invalid("name", format!("\"{}\"", name.escape_ascii())))
}

fn invalid(what: &'static str, seen: String) -> WireError {
    WireError::Invalid { what, seen, expected: "the layout of the protocol" }
}
