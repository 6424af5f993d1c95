//! The two messages that open a connection to a gateway. The daemon sends a hello that names an
//! Iggy node, and the gateway answers whether it could connect to that node.
//!
//! ```text
//! both     "TIDEGATE" | version:2 | length of the body:2 | body
//! hello    dial timeout in ms:4 | length of the address:2 | node's address | format:1 | zeros
//! answer   code:1 | text: the node's socket address for code 0, else the cause of the refusal
//! ```
//!
//! The number after a colon is the size of a field in bytes, and integers are little-endian. The 12
//! bytes before the body, and the body of a refusal, keep their layout in every version.
//!
//! A hello always has version 1, because 0.4.0 refuses any other. It offers a newer [`Format`] of
//! the blocks in a byte that 0.4.0 writes as zero and does not read. The version of an answer with
//! code 0 is the format that the gateway has chosen, which is the newest that both ends know.

use std::net::SocketAddr;
use std::time::Duration;

use super::codec::Format;
use crate::iggy_wire::frame::HEADER_LEN;

/// The version of a hello and of a refusal.
const VERSION: u16 = 1;
/// The length of the prefix before a body: the magic bytes, the version and the body's length.
pub(crate) const PREFIX_LEN: usize = 12;

/// The first bytes of a hello and of an answer.
pub(crate) const MAGIC: &[u8; 8] = b"TIDEGATE";
/// The maximum length of the body of a hello or an answer.
const MAX_BODY: usize = 1024;
/// A hello is padded to the length of an Iggy frame header. If the operator has configured an Iggy
/// server as the gateway by mistake, that server then closes the connection at once, instead of
/// waiting for the rest of a header.
const MIN_HELLO_BODY: usize = HEADER_LEN - PREFIX_LEN;

/// The daemon's first message, which asks the gateway to connect it to an Iggy node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The node's `host:port`, as the daemon's configuration or the cluster's list of nodes gives
    /// it.
    pub node: String,
    /// How long the gateway may try to connect to the node before it must answer.
    pub dial_timeout: Duration,
    /// The newest format that the daemon offers and this release knows.
    pub format: Format,
}

/// The gateway's reply to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The gateway has connected to the node at this socket address. From here on, both sides send
    /// blocks in this format.
    Connected(SocketAddr, Format),
    /// The gateway refuses, and then closes the connection. The text tells the operator the cause
    /// and the remedy.
    Refused(Refusal, String),
}

/// Why a gateway refuses to connect a daemon to a node. Each value is the code that the answer
/// carries on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The hello is malformed or has another protocol version. A daemon also uses this variant for
    /// a code that it does not know.
    Protocol = 1,
    /// The gateway requires TLS, but the daemon sent its hello unencrypted.
    NeedsTls = 2,
    /// The node is not among the gateway's `--to` addresses, which are the only ones it may dial.
    NotListed = 3,
    /// The gateway already has as many logged-in connections as `--max-connections` allows.
    Busy = 4,
    /// The gateway could not resolve the node's name, or could not connect to the node.
    NodeUnreachable = 5,
    /// TLS between the gateway and the node has failed in a way that the operator must correct.
    NodeTls = 6,
}

/// Why the received bytes are not a valid hello or answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeFault {
    #[error("the bytes are not a handshake of `tidegate gateway`")]
    OtherProtocol,
    #[error(
        "the peer begins a TLS handshake, but the gateway has no certificate; start it with \
         --tls-cert and --tls-key, or remove the cluster's tls table"
    )]
    UnexpectedTls,
    #[error(
        "the peer's handshake has the unknown version {0}; run the same release of Tidegate on \
         both sides"
    )]
    OtherVersion(u16),
    #[error("the handshake announces {0} bytes, expected at most {MAX_BODY}")]
    TooLong(usize),
    #[error("the handshake is malformed")]
    Malformed,
}

/// The fixed-size start of a hello or an answer, which tells the reader how long the body is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Prefix {
    version: u16,
    pub body_len: usize,
}

impl Prefix {
    pub fn parse(bytes: &[u8]) -> Result<Prefix, HandshakeFault> {
        let Some(&[v0, v1, l0, l1]) = bytes.strip_prefix(MAGIC) else {
            return Err(match bytes {
                // These are the type and the major version of the first record of TLS.
                [22, 3, ..] => HandshakeFault::UnexpectedTls,
                _ => HandshakeFault::OtherProtocol,
            });
        };
        match usize::from(u16::from_le_bytes([l0, l1])) {
            body_len @ ..=MAX_BODY => {
                Ok(Prefix { version: u16::from_le_bytes([v0, v1]), body_len })
            }
            body_len => Err(HandshakeFault::TooLong(body_len)),
        }
    }
}

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let millis = u32::try_from(self.dial_timeout.as_millis()).unwrap_or(u32::MAX);
        let mut body = millis.to_le_bytes().to_vec();
        body.extend(length_of(self.node.as_bytes()));
        body.extend(self.node.as_bytes());
        body.extend((self.format != Format::V1).then_some(self.format as u8));
        body.resize(body.len().max(MIN_HELLO_BODY), 0);
        with_prefix(VERSION, &body)
    }

    pub fn parse(prefix: Prefix, body: &[u8]) -> Result<Hello, HandshakeFault> {
        if prefix.version != VERSION {
            return Err(HandshakeFault::OtherVersion(prefix.version));
        }
        let read = || {
            let (millis, rest) = body.split_first_chunk()?;
            let (len, rest) = rest.split_first_chunk()?;
            let (node, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
            let node = str::from_utf8(node).ok()?;
            let format = if matches!(rest, [2..=u8::MAX, ..]) { Format::V2 } else { Format::V1 };
            let dial_timeout = Duration::from_millis(u32::from_le_bytes(*millis).into());
            // The address is quoted in logs, so it must not contain control characters.
            let is_printable = !node.contains(char::is_control);
            is_printable.then(|| Hello { node: node.to_owned(), dial_timeout, format })
        };
        read().ok_or(HandshakeFault::Malformed)
    }
}

impl Answer {
    /// Encodes the answer. The text of a refusal is truncated if it does not fit into the body.
    pub fn encode(&self) -> Vec<u8> {
        let (version, code, text) = match self {
            Answer::Connected(peer, format) => (*format as u16, 0, peer.to_string()),
            Answer::Refused(refusal, why) => (VERSION, *refusal as u8, why.clone()),
        };
        let text = &text[..text.floor_char_boundary(MAX_BODY - 1)];
        with_prefix(version, &[&[code], text.as_bytes()].concat())
    }

    pub fn parse(prefix: Prefix, body: &[u8]) -> Result<Answer, HandshakeFault> {
        let (&code, text) = body.split_first().ok_or(HandshakeFault::Malformed)?;
        // The daemon's status shows this text on terminals, so control characters become spaces.
        let text = String::from_utf8_lossy(text).replace(char::is_control, " ");
        if code == 0 {
            let format = match prefix.version {
                1 => Format::V1,
                2 => Format::V2,
                other => return Err(HandshakeFault::OtherVersion(other)),
            };
            let peer = text.parse().map_err(|_| HandshakeFault::Malformed)?;
            return Ok(Answer::Connected(peer, format));
        }
        let known = Refusal::ALL.into_iter().find(|refusal| *refusal as u8 == code);
        Ok(Answer::Refused(known.unwrap_or(Refusal::Protocol), text))
    }
}

impl Refusal {
    /// Every refusal, in the order of the codes.
    pub const ALL: [Refusal; 6] = [
        Refusal::Protocol,
        Refusal::NeedsTls,
        Refusal::NotListed,
        Refusal::Busy,
        Refusal::NodeUnreachable,
        Refusal::NodeTls,
    ];

    /// The name of this refusal in metric labels and log lines.
    pub fn as_str(self) -> &'static str {
        match self {
            Refusal::Protocol => "protocol",
            Refusal::NeedsTls => "needs_tls",
            Refusal::NotListed => "not_listed",
            Refusal::Busy => "busy",
            Refusal::NodeUnreachable => "node_unreachable",
            Refusal::NodeTls => "node_tls",
        }
    }
}

fn with_prefix(version: u16, body: &[u8]) -> Vec<u8> {
    [&MAGIC[..], &version.to_le_bytes(), &length_of(body), body].concat()
}

fn length_of(bytes: &[u8]) -> [u8; 2] {
    u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: &[u8] = include_bytes!("../../tests/golden/gateway/hello_v1.bin");
    const CONNECTED: &[u8] = include_bytes!("../../tests/golden/gateway/connected_v1.bin");
    const HELLO_V2: &[u8] = include_bytes!("../../tests/golden/gateway/hello_v2.bin");
    const CONNECTED_V2: &[u8] = include_bytes!("../../tests/golden/gateway/connected_v2.bin");
    const REFUSED: &[u8] = include_bytes!("../../tests/golden/gateway/refused_v1.bin");

    fn split(message: &[u8]) -> (Prefix, &[u8]) {
        let (prefix, body) = message.split_at(PREFIX_LEN);
        let prefix = Prefix::parse(prefix).unwrap();
        assert_eq!(prefix.body_len, body.len());
        (prefix, body)
    }

    #[test]
    fn the_messages_match_their_golden_files() {
        for (format, golden) in [(Format::V1, HELLO), (Format::V2, HELLO_V2)] {
            let dial_timeout = Duration::from_secs(3);
            let hello = Hello { node: "10.0.0.1:8090".into(), dial_timeout, format };
            assert_eq!(hello.encode(), golden);
            let (prefix, body) = split(golden);
            assert_eq!(Hello::parse(prefix, body), Ok(hello));
        }
        let peer = "10.0.0.1:8090".parse().unwrap();
        for (answer, golden) in [
            (Answer::Connected(peer, Format::V1), CONNECTED),
            (Answer::Connected(peer, Format::V2), CONNECTED_V2),
            (Answer::Refused(Refusal::NotListed, "add --to 10.0.0.2:8090".into()), REFUSED),
        ] {
            assert_eq!(answer.encode(), golden);
            let (prefix, body) = split(golden);
            assert_eq!(Answer::parse(prefix, body), Ok(answer));
        }
    }

    #[test]
    fn an_offer_of_an_unknown_format_gets_the_newest_known_one() {
        let mut hello = HELLO.to_vec();
        hello[PREFIX_LEN + 6 + "10.0.0.1:8090".len()] = 9;
        let (prefix, body) = split(&hello);
        assert_eq!(Hello::parse(prefix, body).unwrap().format, Format::V2);
    }

    #[test]
    fn only_a_refusal_is_understood_across_versions() {
        let of_version_3 = |message| {
            let (prefix, body) = split(message);
            (Prefix { version: 3, ..prefix }, body)
        };
        let (prefix, body) = of_version_3(HELLO);
        assert_eq!(Hello::parse(prefix, body), Err(HandshakeFault::OtherVersion(3)));
        let (prefix, body) = of_version_3(CONNECTED);
        assert_eq!(Answer::parse(prefix, body), Err(HandshakeFault::OtherVersion(3)));
        let newer = Answer::parse(prefix, b"\xffa new \x1b[31mcause");
        assert_eq!(newer, Ok(Answer::Refused(Refusal::Protocol, "a new  [31mcause".into())));
    }

    #[test]
    fn lengths_are_bounded() {
        assert_eq!(Prefix::parse(b"TIDEGATE\x01\0\x01\x04"), Err(HandshakeFault::TooLong(1025)));
        assert_eq!(Prefix::parse(b"GET / HTTP/1"), Err(HandshakeFault::OtherProtocol));
        let long = Answer::Refused(Refusal::Busy, "é".repeat(MAX_BODY)).encode();
        let (prefix, body) = split(&long);
        let cut = Answer::Refused(Refusal::Busy, "é".repeat(MAX_BODY / 2 - 1));
        assert_eq!(Answer::parse(prefix, body), Ok(cut));
    }
}
