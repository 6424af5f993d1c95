//! The request bodies that protocol 0.12.2 adds or changes.
//!
//! ```text
//! prefix  protocol:4 | 1+client name | 1+client version
//! login   prefix | secret:32 | 1+user | 1+password | 0:4, or prefix | secret:32 | 1+token | 0:4
//! bind    prefix | client:16 | session:8 | watermark:8 | secret:32
//! route   stream | topic | partition:4
//! poll    the body of 0.9 | wait:8 | min_count:4 | max_bytes:4 | timeout:8
//! fetch   consumer | stream | topic | wait:8 | timeout:8 | min_count:4 | count:4 | max_bytes:4
//!         | 00 | n:4 | n x { partition:4 | 01 offset:8 | max_bytes:4 | incarnation:8 | 0:8 }
//! ```
//!
//! The workspace `sdk-0.10` compiles this file too, and compares it with the SDK's encoders.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::iggy_wire::error::WireError;
use crate::iggy_wire::layout::{put_consumer, put_name, put_short};

/// Protocol version 0.12.2, packed into one number. A server requires the patch version to match
/// too.
pub(crate) const PROTOCOL: u32 = 0x3002;

pub(crate) const BIND_CODE: u32 = 15;
pub(crate) const ROUTE_CODE: u32 = 105;
pub(crate) const POLL_CODE: u32 = 106;
pub(crate) const CANCEL_CODE: u32 = 108;
pub(crate) const FETCH_CODE: u32 = 109;

/// The most partitions of one fetch.
pub(crate) const MOST_TARGETS: usize = 1000;
/// The bounds that servers set on [`PollLimits`].
const LEAST_BYTES: u32 = 344;
const LONGEST_WAIT: Duration = Duration::from_secs(600);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(630);
const REPLY_MARGIN: Duration = Duration::from_secs(1);

/// Proves that a connection belongs to a session. The client draws it at random.
pub(crate) type BindSecret = [u8; 32];

/// How long a read may wait for its first message, and how large its reply may be. Values that a
/// server would refuse are sent as the nearest that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PollLimits {
    pub wait: Duration,
    /// How long the server may take in all.
    pub timeout: Duration,
    /// The size limit of the reply's body for a poll, and of its records for a fetch. The server
    /// sends the first message even if it is larger.
    pub max_bytes: u32,
}

/// A read of several partitions of one topic, all of which the node leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fetch {
    pub stream: Arc<str>,
    pub topic: Arc<str>,
    pub limits: PollLimits,
    /// The most messages of all targets together.
    pub count: u32,
    /// Distinct partitions. The server serves earlier ones first.
    pub targets: Vec<FetchTarget>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FetchTarget {
    pub partition: u32,
    pub offset: u64,
    pub max_bytes: u32,
    pub incarnation: u64,
}

impl PollLimits {
    fn wait_micros(&self) -> u64 {
        micros(self.wait.min(LONGEST_WAIT))
    }

    fn timeout_micros(&self) -> u64 {
        micros(self.timeout.clamp(self.wait.min(LONGEST_WAIT) + REPLY_MARGIN, LONGEST_TIMEOUT))
    }

    fn bytes(&self) -> u32 {
        self.max_bytes.max(LEAST_BYTES)
    }
}

/// What a login and a bind begin with.
pub(crate) fn put_prefix(buf: &mut BytesMut, name: &str, version: &str) -> Result<(), WireError> {
    buf.put_u32_le(PROTOCOL);
    put_short(buf, "client name", name, 1)?;
    put_short(buf, "client version", version, 1)
}

/// The rest of a login. Without a user, `password` is a personal access token.
pub(crate) fn put_login(
    buf: &mut BytesMut,
    secret: &BindSecret,
    user: Option<&str>,
    password: &str,
) -> Result<(), WireError> {
    buf.put_slice(secret);
    user.map_or(Ok(()), |user| put_short(buf, "user name", user, 1))?;
    put_short(buf, if user.is_some() { "password" } else { "personal access token" }, password, 0)?;
    buf.put_u32_le(0);
    Ok(())
}

/// The rest of a bind. The node answers once it has applied the metadata up to `watermark`.
pub(crate) fn put_bind(
    buf: &mut BytesMut,
    secret: &BindSecret,
    (client, session): (u128, u64),
    watermark: u64,
) {
    buf.put_u128_le(client);
    buf.put_u64_le(session);
    buf.put_u64_le(watermark);
    buf.put_slice(secret);
}

pub(crate) fn put_route(
    buf: &mut BytesMut,
    stream: &str,
    topic: &str,
    partition: u32,
) -> Result<(), WireError> {
    put_name(buf, "stream name", stream)?;
    put_name(buf, "topic name", topic)?;
    buf.put_u32_le(partition);
    Ok(())
}

/// What follows the body of a poll of 0.9.
pub(crate) fn put_poll_limits(buf: &mut BytesMut, limits: &PollLimits) {
    buf.put_u64_le(limits.wait_micros());
    buf.put_u32_le(1);
    buf.put_u32_le(limits.bytes());
    buf.put_u64_le(limits.timeout_micros());
}

pub(crate) fn put_fetch(buf: &mut BytesMut, consumer: u32, fetch: &Fetch) -> Result<(), WireError> {
    let Fetch { stream, topic, limits, count, targets } = fetch;
    if !(1..=MOST_TARGETS).contains(&targets.len()) {
        let what = "partitions of a fetch";
        let seen = targets.len().to_string();
        return Err(WireError::Invalid { what, seen, expected: "1 to 1000" });
    }
    put_consumer(buf, consumer);
    put_name(buf, "stream name", stream)?;
    put_name(buf, "topic name", topic)?;
    buf.put_u64_le(limits.wait_micros());
    buf.put_u64_le(limits.timeout_micros());
    buf.put_u32_le(1);
    buf.put_u32_le((*count).max(1));
    buf.put_u32_le(limits.bytes());
    buf.put_u8(0);
    buf.put_u32_le(u32::try_from(targets.len()).unwrap_or(u32::MAX));
    for target in targets {
        buf.put_u32_le(target.partition);
        buf.put_u8(1);
        buf.put_u64_le(target.offset);
        buf.put_u32_le(target.max_bytes.clamp(LEAST_BYTES, limits.bytes()));
        buf.put_u64_le(target.incarnation);
        buf.put_u64_le(0);
    }
    Ok(())
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
