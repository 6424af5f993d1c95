//! The two messages that open a connection to a gateway. The daemon sends a hello that names an
//! Iggy node, and the gateway answers whether it could connect to that node.
//!
//! ```text
//! both     "TIDEGATE" | version:2 | length of the body:2 | body
//! hello    dial timeout in ms:4 | length of the node's address:2 | address | zeros
//! answer   code:1 | text: the node's socket address for code 0, else the cause of the refusal
//! ```
//!
//! The number after a colon is the size of a field in bytes, and integers are little-endian. The
//! version also applies to the blocks that follow the handshake. The 12 bytes before the body, and
//! the body of a refusal, keep their layout in every version. Any two releases can therefore tell
//! the operator that their versions do not match.

use std::net::SocketAddr;
use std::time::Duration;

use crate::iggy_wire::frame::HEADER_LEN;

/// The version of the protocol, which covers both the handshake and the format of the blocks.
pub(crate) const VERSION: u16 = 1;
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
}

/// The gateway's reply to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The gateway has connected to the node at this socket address. From here on, both sides send
    /// blocks.
    Connected(SocketAddr),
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
        "the peer speaks version {0} of the gateway's protocol, expected {VERSION}; run the same \
         release of Tidegate on both sides"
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

    fn require_our_version(self) -> Result<(), HandshakeFault> {
        if self.version == VERSION {
            Ok(())
        } else {
            Err(HandshakeFault::OtherVersion(self.version))
        }
    }
}

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let millis = u32::try_from(self.dial_timeout.as_millis()).unwrap_or(u32::MAX);
        let mut body = millis.to_le_bytes().to_vec();
        body.extend(length_of(self.node.as_bytes()));
        body.extend(self.node.as_bytes());
        body.resize(body.len().max(MIN_HELLO_BODY), 0);
        with_prefix(&body)
    }

    pub fn parse(prefix: Prefix, body: &[u8]) -> Result<Hello, HandshakeFault> {
        prefix.require_our_version()?;
        let read = || {
            let (millis, rest) = body.split_first_chunk()?;
            let (len, rest) = rest.split_first_chunk()?;
            let node = str::from_utf8(rest.get(..usize::from(u16::from_le_bytes(*len)))?).ok()?;
            let dial_timeout = Duration::from_millis(u32::from_le_bytes(*millis).into());
            // The address is quoted in logs, so it must not contain control characters.
            let is_printable = !node.contains(char::is_control);
            is_printable.then(|| Hello { node: node.to_owned(), dial_timeout })
        };
        read().ok_or(HandshakeFault::Malformed)
    }
}

impl Answer {
    /// Encodes the answer. The text of a refusal is truncated if it does not fit into the body.
    pub fn encode(&self) -> Vec<u8> {
        let (code, text) = match self {
            Answer::Connected(peer) => (0, peer.to_string()),
            Answer::Refused(refusal, why) => (*refusal as u8, why.clone()),
        };
        let text = &text[..text.floor_char_boundary(MAX_BODY - 1)];
        with_prefix(&[&[code], text.as_bytes()].concat())
    }

    pub fn parse(prefix: Prefix, body: &[u8]) -> Result<Answer, HandshakeFault> {
        let (&code, text) = body.split_first().ok_or(HandshakeFault::Malformed)?;
        // The daemon's status shows this text on terminals, so control characters become spaces.
        let text = String::from_utf8_lossy(text).replace(char::is_control, " ");
        if code == 0 {
            prefix.require_our_version()?;
            return text.parse().map(Answer::Connected).map_err(|_| HandshakeFault::Malformed);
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

fn with_prefix(body: &[u8]) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), &length_of(body), body].concat()
}

fn length_of(bytes: &[u8]) -> [u8; 2] {
    u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: &[u8] = include_bytes!("../../tests/golden/gateway/hello_v1.bin");
    const CONNECTED: &[u8] = include_bytes!("../../tests/golden/gateway/connected_v1.bin");
    const REFUSED: &[u8] = include_bytes!("../../tests/golden/gateway/refused_v1.bin");

    fn split(message: &[u8]) -> (Prefix, &[u8]) {
        let (prefix, body) = message.split_at(PREFIX_LEN);
        let prefix = Prefix::parse(prefix).unwrap();
        assert_eq!(prefix.body_len, body.len());
        (prefix, body)
    }

    #[test]
    fn the_messages_match_their_golden_files() {
        let hello = Hello { node: "10.0.0.1:8090".into(), dial_timeout: Duration::from_secs(3) };
        assert_eq!(hello.encode(), HELLO);
        let (prefix, body) = split(HELLO);
        assert_eq!(Hello::parse(prefix, body), Ok(hello));
        for (answer, golden) in [
            (Answer::Connected("10.0.0.1:8090".parse().unwrap()), CONNECTED),
            (Answer::Refused(Refusal::NotListed, "add --to 10.0.0.2:8090".into()), REFUSED),
        ] {
            assert_eq!(answer.encode(), golden);
            let (prefix, body) = split(golden);
            assert_eq!(Answer::parse(prefix, body), Ok(answer));
        }
    }

    #[test]
    fn only_a_refusal_is_understood_across_versions() {
        let of_version_2 = |message| {
            let (prefix, body) = split(message);
            (Prefix { version: 2, ..prefix }, body)
        };
        let (prefix, body) = of_version_2(HELLO);
        assert_eq!(Hello::parse(prefix, body), Err(HandshakeFault::OtherVersion(2)));
        let (prefix, body) = of_version_2(CONNECTED);
        assert_eq!(Answer::parse(prefix, body), Err(HandshakeFault::OtherVersion(2)));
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
