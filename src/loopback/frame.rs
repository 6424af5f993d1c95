//! Parses the headers of requests, and writes the headers of replies and evictions, for the
//! server's side of Iggy's protocol. Each field is listed after its byte offset:
//!
//! ```text
//! request  48 size  60 command  128 client  144 checksum  168 request  176 operation
//!          184 session  196 code (operation 2 only)
//! reply    32 cluster  48 size  60 command=8  128 request checksum  160 client  176 op
//!          184 commit  192 timestamp  200 request  208 operation  216 status
//!          220 committed and 224 incarnation (0.10 only)
//! eviction 32 cluster  48 size=256  60 command=13  128 client  144 max  148 min  255 reason
//! ```

use std::ops::RangeInclusive;

use bytes::{Buf, Bytes};
use iggy_binary_protocol::{Command, HEADER_SIZE, IGGY_PROTOCOL_VERSION};
use iggy_binary_protocol::{EvictionReason, IGGY_PROTOCOL_VERSION_MIN};

/// The largest request frame, header included; one byte more closes the connection.
pub const MAX_REQUEST_SIZE: usize = 64 << 20;

/// Highest command byte the protocol knows; anything above closes the connection.
const MAX_COMMAND: u8 = Command::ForwardLogoutResult as u8;

/// A frame header.
pub type Header = [u8; HEADER_SIZE];

/// What the reader does with a header it has just read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// A request: read this many body bytes.
    Request(usize),
    /// A known command that is no request: read and forget this many body bytes.
    Ignore(usize),
    /// Not the protocol, or too large: close without a reply.
    Close,
}

/// The fields of a request header the broker looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// Client id, not 0.
    pub client: u128,
    /// XXH3-64 of the body, or 0 when the client did not stamp it.
    pub checksum: u128,
    /// Request number, echoed in the reply.
    pub request: u64,
    /// Operation byte.
    pub operation: u8,
    /// Session of the login, 0 before it.
    pub session: u64,
    /// Command code when the operation is 2.
    pub code: u32,
}

/// One frame to write, as pieces that go out in one vectored write.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// Header first, then body pieces by reference.
    pub pieces: Vec<Bytes>,
    /// True when writing this frame answers a send.
    pub answers_send: bool,
    /// Messages that are acked once it is written.
    pub acks: Option<Acks>,
}

/// What a written confirmation acks.
#[derive(Clone, Debug)]
pub struct Acks {
    /// Messages.
    pub count: u32,
    /// Their origin timestamps, if they are watched.
    pub origins: Vec<u64>,
}

/// The fields of a reply header the broker fills.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplyHead {
    /// Cluster id on replies built from a commit, else 0.
    pub cluster: u128,
    /// Echo of the request's checksum.
    pub checksum: u128,
    /// Client id or transport id.
    pub client: u128,
    /// Log position, or the session on local replies.
    pub op: u64,
    /// Commit position.
    pub commit: u64,
    /// Commit time in microseconds, 0 on local replies.
    pub timestamp: u64,
    /// Echo of the request number.
    pub request: u64,
    /// Operation byte.
    pub operation: u8,
    /// 0 or an error code.
    pub status: u32,
}

/// Judges a header by size and command.
pub fn framing(header: &Header) -> Framing {
    let size = (&header[48..]).get_u32_le() as usize;
    let command = header[60];
    if !(HEADER_SIZE..=MAX_REQUEST_SIZE).contains(&size) || command > MAX_COMMAND {
        return Framing::Close;
    }
    let body = size - HEADER_SIZE;
    if command == Command::Request as u8 { Framing::Request(body) } else { Framing::Ignore(body) }
}

impl RequestHead {
    /// Reads the fields of a request header.
    pub fn read(header: &Header) -> RequestHead {
        RequestHead {
            client: (&header[128..]).get_u128_le(),
            checksum: (&header[144..]).get_u128_le(),
            request: (&header[168..]).get_u64_le(),
            operation: header[176],
            session: (&header[184..]).get_u64_le(),
            code: (&header[196..]).get_u32_le(),
        }
    }
}

impl ReplyHead {
    /// The whole reply.
    pub fn frame(&self, body: Vec<Bytes>) -> Frame {
        self.frame_marked(false, 0, body)
    }

    /// The whole reply, with the two fields of server 0.10: the mark of a final, committed result
    /// and the incarnation.
    pub(super) fn frame_marked(
        &self,
        committed: bool,
        incarnation: u64,
        body: Vec<Bytes>,
    ) -> Frame {
        let size = HEADER_SIZE + body.iter().map(Bytes::len).sum::<usize>();
        let mut header = vec![0u8; HEADER_SIZE];
        put(&mut header, 32, &self.cluster.to_le_bytes());
        put(&mut header, 48, &u32::try_from(size).unwrap_or(u32::MAX).to_le_bytes());
        header[60] = Command::Reply as u8;
        put(&mut header, 128, &self.checksum.to_le_bytes());
        put(&mut header, 160, &self.client.to_le_bytes());
        put(&mut header, 176, &self.op.to_le_bytes());
        put(&mut header, 184, &self.commit.to_le_bytes());
        put(&mut header, 192, &self.timestamp.to_le_bytes());
        put(&mut header, 200, &self.request.to_le_bytes());
        header[208] = self.operation;
        put(&mut header, 216, &self.status.to_le_bytes());
        header[220] = u8::from(committed);
        put(&mut header, 224, &incarnation.to_le_bytes());
        let pieces = [Bytes::from(header)].into_iter().chain(body).collect();
        Frame { pieces, ..Frame::default() }
    }
}

impl Frame {
    /// True for a reply with status 0.
    pub fn is_ok(&self) -> bool {
        self.pieces.first().is_some_and(|header| header[216..220] == [0; 4])
    }

    /// The bytes as one piece.
    pub fn to_vec(&self) -> Vec<u8> {
        self.pieces.concat()
    }
}

/// An eviction frame; reason 14 names the accepted protocol window.
pub fn eviction(cluster: u128, client: u128, reason: EvictionReason) -> Frame {
    eviction_with(IGGY_PROTOCOL_VERSION_MIN..=IGGY_PROTOCOL_VERSION, cluster, client, reason)
}

/// An eviction frame of a server that accepts these protocols.
pub(super) fn eviction_with(
    window: RangeInclusive<u32>,
    cluster: u128,
    client: u128,
    reason: EvictionReason,
) -> Frame {
    let mut header = vec![0u8; HEADER_SIZE];
    put(&mut header, 32, &cluster.to_le_bytes());
    put(&mut header, 48, &(HEADER_SIZE as u32).to_le_bytes());
    header[60] = Command::Eviction as u8;
    put(&mut header, 128, &client.to_le_bytes());
    if reason == EvictionReason::IncompatibleProtocol {
        put(&mut header, 144, &window.end().to_le_bytes());
        put(&mut header, 148, &window.start().to_le_bytes());
    }
    header[255] = reason as u8;
    Frame { pieces: vec![Bytes::from(header)], ..Frame::default() }
}

fn put(header: &mut [u8], at: usize, bytes: &[u8]) {
    header[at..at + bytes.len()].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(size: u32, command: u8) -> Header {
        let mut header = [0; HEADER_SIZE];
        put(&mut header, 48, &size.to_le_bytes());
        header[60] = command;
        header
    }

    #[test]
    fn size_limits_are_inclusive() {
        assert_eq!(framing(&header(256, 5)), Framing::Request(0));
        assert_eq!(framing(&header(255, 5)), Framing::Close);
        assert_eq!(framing(&header(64 << 20, 5)), Framing::Request((64 << 20) - 256));
        assert_eq!(framing(&header((64 << 20) + 1, 5)), Framing::Close);
    }

    #[test]
    fn unknown_command_closes_and_known_one_is_ignored() {
        assert_eq!(framing(&header(300, 30)), Framing::Close);
        assert_eq!(framing(&header(300, 29)), Framing::Ignore(44));
        assert_eq!(framing(&header(300, 0)), Framing::Ignore(44));
    }
}
