//! Translates the rows that describe streams, topics, partitions and users. Iggy 0.9 has no
//! `replicas`, and has blocks of options after each name.
//!
//! ```text
//! stream     id:4 | created:8 | topics:4 size:8 messages:8 | name:1+n
//! topic      id:4 | created:8 | partitions:4 expiry:8 compression:1 limit:8 | replicas:1
//!            | size:8 messages:8 | name:1+n
//! partition  id:4 | created:8 | segments:4 current:8 size:8 messages:8
//! user       id:4 created:8 status:1 | name:1+n
//! ```
//!
//! Iggy 0.8 changes every creation time at its first restart, by more than a recreation can take.
//! The times are therefore replaced by a *stand-in*, which depends only on the names. A recreated
//! topic then looks like a purged one, and is recognized by its messages. Different names have
//! different stand-ins, so that a new topic is not taken for a renamed one.

use std::fmt;
use std::ops::Range;

use bytes::BufMut;
use twox_hash::XxHash3_64;

use crate::iggy_wire::error::WireError;
use crate::iggy_wire::layout::Reader;
use crate::time::UnixMicros;

/// The stand-ins lie in January 1970, so each is older than any real topic or message. They are
/// saved in state files and marks, so neither this range nor the hash may ever change.
const STAND_INS: Range<u64> = 1 << 40..1 << 41;
const NO_OPTIONS: [u8; 4] = [0; 4];

/// The creation time of a stream or a topic, in microseconds. It never prints a stand-in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CreationTime(pub u64);

impl CreationTime {
    /// Whether this comes from Iggy 0.8. It then says nothing about the age of its topic.
    pub fn is_stand_in(self) -> bool {
        STAND_INS.contains(&self.0)
    }
}

impl fmt::Display for CreationTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_stand_in() {
            true => f.write_str("an unknown time on Iggy 0.8"),
            false => UnixMicros(self.0).fmt(f),
        }
    }
}

/// Which creation times a reply is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CreationTimes {
    StandIns,
    /// For a caller that keeps none of them, and that may name a stream by its id.
    AsReported,
}

/// The rows of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing {
    /// A stream, and its topics.
    Stream,
    Streams,
    /// A topic, and its partitions.
    Topic,
    Topics,
    /// A user, and its permissions.
    User,
    Users,
}

#[derive(Debug)]
pub(super) struct RowTranslator {
    listing: Listing,
    times: CreationTimes,
    /// The hash of the stream that the request names, if it names one.
    stream_hash: u64,
}

impl RowTranslator {
    pub fn new(listing: Listing, request: &[u8], times: CreationTimes) -> RowTranslator {
        let mut identifier = Reader::new(request.get(1..).unwrap_or_default());
        let stream_hash = XxHash3_64::oneshot(identifier.short("stream").unwrap_or_default());
        RowTranslator { listing, times, stream_hash }
    }

    /// An empty body means in both versions that nothing was found.
    pub fn translate(&self, body: &[u8]) -> Result<Vec<u8>, WireError> {
        let mut out = Vec::with_capacity(body.len());
        if body.is_empty() {
            return Ok(out);
        }
        let rest = &mut Reader::new(body);
        match self.listing {
            Listing::Stream => {
                self.stream(rest, &mut out)?;
                each_row(rest, |rest| self.topic(rest, &mut out).map(drop))?;
            }
            Listing::Streams => _ = each_row(rest, |rest| self.stream(rest, &mut out))?,
            Listing::Topic => {
                let hash = self.topic(rest, &mut out)?;
                each_row(rest, |rest| self.partition(hash, rest, &mut out))?;
            }
            Listing::Topics => {
                let count = each_row(rest, |rest| self.topic(rest, &mut out).map(drop))?;
                out.splice(..0, count.to_le_bytes());
            }
            Listing::User => {
                user(rest, &mut out)?;
                out.put_slice(rest.rest());
            }
            Listing::Users => _ = each_row(rest, |rest| user(rest, &mut out))?,
        }
        Ok(out)
    }

    fn stream(&self, rest: &mut Reader<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        out.put_slice(rest.bytes(4, "stream id")?);
        let created_at = rest.u64("stream creation time")?;
        let counters = rest.bytes(20, "stream counters")?;
        let name = rest.short("stream name")?;
        out.put_u64_le(self.creation_time(created_at, XxHash3_64::oneshot(name)));
        out.put_slice(counters);
        put_name(out, name);
        Ok(())
    }

    /// Returns the hash of the topic's names.
    fn topic(&self, rest: &mut Reader<'_>, out: &mut Vec<u8>) -> Result<u64, WireError> {
        out.put_slice(rest.bytes(4, "topic id")?);
        let created_at = rest.u64("topic creation time")?;
        let settings = rest.bytes(21, "topic settings")?;
        rest.u8("replication factor")?;
        let counters = rest.bytes(16, "topic counters")?;
        let name = rest.short("topic name")?;
        let hash = XxHash3_64::oneshot_with_seed(self.stream_hash, name);
        out.put_u64_le(self.creation_time(created_at, hash));
        out.put_slice(settings);
        out.put_slice(counters);
        put_name(out, name);
        // A topic has a second block, for the options that the server has derived.
        out.put_slice(&NO_OPTIONS);
        Ok(hash)
    }

    fn partition(
        &self,
        topic_hash: u64,
        rest: &mut Reader<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        out.put_slice(rest.bytes(4, "partition id")?);
        out.put_u64_le(self.creation_time(rest.u64("partition creation time")?, topic_hash));
        out.put_slice(rest.bytes(28, "partition counters")?);
        Ok(())
    }

    fn creation_time(&self, reported: u64, hash: u64) -> u64 {
        match self.times {
            CreationTimes::StandIns => STAND_INS.start + hash % (STAND_INS.end - STAND_INS.start),
            CreationTimes::AsReported => reported,
        }
    }
}

fn user(rest: &mut Reader<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    out.put_slice(rest.bytes(13, "user id, creation time and status")?);
    put_name(out, rest.short("user name")?);
    Ok(())
}

/// Writes a name and the empty block of options that follows it.
fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    out.put_u8(u8::try_from(name.len()).unwrap_or(u8::MAX));
    out.put_slice(name);
    out.put_slice(&NO_OPTIONS);
}

/// Translates rows up to the end of the body, and returns their number.
fn each_row(
    rest: &mut Reader<'_>,
    mut translate: impl FnMut(&mut Reader<'_>) -> Result<(), WireError>,
) -> Result<u32, WireError> {
    let mut count = 0;
    while !rest.rest().is_empty() {
        translate(rest)?;
        count += 1;
    }
    Ok(count)
}
