//! A TCP proxy that makes a real Iggy server reachable from one end of the simulated link. The
//! link's network namespaces have no route to that server, so connections across the link end at
//! this proxy, which forwards them.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use socket2::SockRef;

use super::Site;
use crate::bench::client::ServerLogin;

/// The most bytes of one read.
const CHUNK: usize = 256 << 10;

/// Accepts connections until it is dropped. A connection lasts until either side closes it.
pub(in crate::bench::relay) struct Forwarder {
    /// The server as the copier reaches it.
    pub endpoint: ServerLogin,
    listener: Arc<TcpListener>,
}

impl Forwarder {
    pub fn start(site: &Site, server: &ServerLogin) -> io::Result<Forwarder> {
        let listener = Arc::new(site.namespace.run(|| TcpListener::bind((site.address, 0)))?);
        let mut endpoint =
            ServerLogin { address: listener.local_addr()?.to_string(), ..server.clone() };
        if let (Some(tls), Some((host, _))) = (&mut endpoint.tls, server.address.rsplit_once(':')) {
            tls.domain.get_or_insert_with(|| host.trim_matches(['[', ']']).to_owned());
        }
        let accepting = Arc::clone(&listener);
        let address = server.address.clone();
        // These threads are outside the site, so they reach the server.
        std::thread::Builder::new().spawn(move || {
            for client in accepting.incoming().map_while(Result::ok) {
                let address = address.clone();
                // The copier sees a failure as a closed connection, and reports it.
                std::thread::spawn(move || forward(&client, &address));
            }
        })?;
        Ok(Forwarder { endpoint, listener })
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        // This fails the pending `accept`.
        let _ = SockRef::from(&*self.listener).shutdown(Shutdown::Both);
    }
}

fn forward(client: &TcpStream, address: &str) -> io::Result<()> {
    let server = TcpStream::connect(address)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let pass = |mut from: &TcpStream, mut to: &TcpStream| {
        let mut chunk = vec![0; CHUNK];
        while let Ok(length @ 1..) = from.read(&mut chunk)
            && to.write_all(&chunk[..length]).is_ok()
        {}
        // However this direction has ended, the other one ends with it.
        let _ = to.shutdown(Shutdown::Both);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| pass(client, &server));
        pass(&server, client);
    });
    Ok(())
}
