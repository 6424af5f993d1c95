//! A blocking producer with which benchmarks write to one partition of a single server. It speaks
//! the protocol of both Iggy 0.9 and Iggy 0.10.

use std::io;

use bytes::Bytes;

use super::client::{BenchClient, BlockingSocket, ServerLogin, dial};
use crate::iggy_wire::Request;
use crate::iggy_wire::decode::outcome;
use crate::iggy_wire::encode::{Envelope, Outgoing};
use crate::iggy_wire::frame::{HEADER_LEN, ServerHeader};
use crate::iggy_wire::v010::{self, PollLimits, Stamps};
use crate::loopback::ServerVersion;

pub(super) enum Producer {
    V09(Box<BenchClient>),
    V010(Box<BlockingSocket>, Stamps),
}

impl Producer {
    /// Dials and logs in, for sends to this stream, topic and partition.
    pub fn connect(
        endpoint: &ServerLogin,
        version: ServerVersion,
        (stream, topic, partition): (&str, &str, u32),
    ) -> io::Result<Producer> {
        if version == ServerVersion::V0_9 {
            return Ok(Producer::V09(Box::new(BenchClient::connect(endpoint)?)));
        }
        let mut socket = dial(endpoint)?;
        let mut envelope = Envelope { client: fastrand::u128(1 << 64..), session: 0, number: 0 };
        let stamps = Stamps { stamp: fastrand::u128(1..), ..envelope.into() };
        let secret = std::array::from_fn(|_| fastrand::u8(..));
        let login = v010::encode_login(&endpoint.credentials(), &secret, stamps);
        let reply = exchange(&mut socket, &login.map_err(io::Error::other)?)?;
        envelope.session = v010::reply::bound(&reply).map_err(io::Error::other)?.0;
        envelope.number += 1;
        let query = v010::encode_route((stream, topic), partition, envelope);
        let reply = exchange(&mut socket, &query.map_err(io::Error::other)?)?;
        let context = v010::reply::route(&reply).map_err(io::Error::other)?.context();
        Ok(Producer::V010(Box::new(socket), Stamps { context, ..envelope.into() }))
    }

    /// Returns once the server has acked the send.
    pub fn send(&mut self, request: &Request) -> io::Result<()> {
        match self {
            Producer::V09(client) => client.expect(request).map(drop),
            Producer::V010(socket, stamps) => {
                stamps.envelope.number += 1;
                let (wait, timeout) = Default::default();
                let frame =
                    v010::encode(request, *stamps, PollLimits { wait, timeout, max_bytes: 0 });
                exchange(socket, &frame.map_err(io::Error::other)?).map(drop)
            }
        }
    }
}

/// Writes a request and returns the payload of its reply. A refusal is an error.
fn exchange(socket: &mut BlockingSocket, request: &Outgoing) -> io::Result<Bytes> {
    socket.write_request(request)?;
    let mut header = [0; HEADER_LEN];
    socket.read_exact(&mut header)?;
    let ServerHeader::Reply(reply) = ServerHeader::of(&header).map_err(io::Error::other)? else {
        return Err(io::Error::other("the server ended the session"));
    };
    let mut body = vec![0; (reply.size as usize).saturating_sub(HEADER_LEN)];
    socket.read_exact(&mut body)?;
    let payload = outcome(&reply, body.into()).map_err(io::Error::other)?;
    payload.map_err(|error| io::Error::other(format!("the server refused: {error}")))
}
