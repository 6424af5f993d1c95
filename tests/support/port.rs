//! Reserves TCP ports so that other tests cannot take them.

use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};

/// A reserved port of 127.0.0.1. While it is held, the kernel assigns it to no other socket,
/// connections are refused, and a server that is given its number may listen on it any number of
/// times.
pub struct Port {
    // Bound but not listening, which does not block a listener if both sockets reuse the address.
    _held: Socket,
    address: SocketAddr,
}

impl Port {
    /// Reserves any free port.
    pub fn hold() -> Port {
        let held = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        held.set_reuse_address(true).expect("a socket option");
        held.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a port");
        let address = held.local_addr().expect("an address");
        Port { _held: held, address: address.as_socket().expect("an IP address") }
    }

    /// With 127.0.0.1.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its number.
    pub fn number(&self) -> u16 {
        self.address.port()
    }
}
