//! The socket of one connection to the broker, with or without TLS. One thread reads it while other
//! threads write.
//!
//! The TLS session is behind a lock that is never held during socket I/O. As on a real server, a
//! client that does not speak TLS has its connection closed without an alert.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};

use super::outbox::lock;
use crate::tls_errors::{TlsPeer, describe_identity};

/// Bytes of ciphertext in one read.
const READ_BYTES: usize = 128 << 10;

/// One accepted connection.
#[derive(Debug)]
pub(super) struct Transport {
    socket: TcpStream,
    tls: Option<Mutex<ServerConnection>>,
    /// Held from the encryption of records until they are written, which keeps them in order.
    sending: Mutex<()>,
}

/// The decrypted bytes of a connection.
struct Decrypting<'a> {
    transport: &'a Transport,
    tls: &'a Mutex<ServerConnection>,
    socket: BufReader<&'a TcpStream>,
}

/// The settings of a TLS server with this certificate chain and key, both as PEM.
pub(super) fn tls_config(chain: &str, key: &str) -> io::Result<Arc<ServerConfig>> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = Result::ok(chain).filter(|chain: &Vec<_>| !chain.is_empty());
    let chain = chain.ok_or_else(|| invalid("no PEM certificate".into()))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| invalid("no unencrypted PEM private key".into()))?;
    let config = ServerConfig::builder_with_provider(crate::tls_provider::crypto_provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| {
        invalid(format!("no usable pair: {}", describe_identity(&error, TlsPeer::Client)))
    })
}

impl Transport {
    pub(super) fn new(socket: TcpStream, tls: Option<Arc<ServerConfig>>) -> io::Result<Transport> {
        let tls = tls.map(ServerConnection::new).transpose().map_err(io::Error::other)?;
        Ok(Transport { socket, tls: tls.map(Mutex::new), sending: Mutex::new(()) })
    }

    /// For the one thread that reads; it also answers the handshake.
    pub(super) fn reader(&self) -> Box<dyn Read + '_> {
        let Some(tls) = &self.tls else { return Box::new(&self.socket) };
        let socket = BufReader::with_capacity(READ_BYTES, &self.socket);
        Box::new(Decrypting { transport: self, tls, socket })
    }

    pub(super) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.socket.shutdown(how)
    }

    /// Encrypts as much of `parts` as the session's buffer takes, and writes all that it has.
    fn send(&self, tls: &Mutex<ServerConnection>, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let _in_order = lock(&self.sending);
        let mut tls = lock(tls);
        let mut records = Vec::new();
        let taken = tls.writer().write_vectored(parts)?;
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
        drop(tls);
        (&self.socket).write_all(&records).map(|()| taken)
    }
}

impl Write for &Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => self.send(tls, parts),
            None => (&self.socket).write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Decrypting<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match lock(self.tls).reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
            // Waits here, so that `read_tls` reads from memory.
            if io::BufRead::fill_buf(&mut self.socket)?.is_empty() {
                return Ok(0);
            }
            let mut tls = lock(self.tls);
            tls.read_tls(&mut self.socket)?;
            tls.process_new_packets().map_err(io::Error::other)?;
            let has_answer = tls.wants_write();
            drop(tls);
            if has_answer {
                self.transport.send(self.tls, &[])?;
            }
        }
    }
}
