//! An HTTP server that answers with a function, optionally behind TLS.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use crate::support::Leaf;

pub struct Request {
    pub path: String,
    pub authorization: String,
    pub body: Value,
}

type Handler = dyn Fn(Request) -> (u16, String) + Send + Sync;

pub struct Mock {
    pub address: SocketAddr,
    is_dropped: Arc<AtomicBool>,
}

impl Mock {
    pub fn start(
        tls: Option<&Leaf>,
        handler: impl Fn(Request) -> (u16, String) + Send + Sync + 'static,
    ) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let is_dropped = Arc::default();
        let mock = Mock { address, is_dropped };
        let tls = tls.map(server_config);
        let is_dropped = mock.is_dropped.clone();
        std::thread::spawn(move || {
            let streams = listener.incoming().flatten();
            for stream in streams.take_while(|_| !is_dropped.load(Ordering::Relaxed)) {
                // A client may leave at any time.
                let _ = match tls.clone().map(|it| ServerConnection::new(it).expect("a session")) {
                    Some(session) => serve(StreamOwned::new(session, stream), &handler),
                    None => serve(stream, &handler),
                };
            }
        });
        mock
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(self.address);
    }
}

fn server_config(leaf: &Leaf) -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(leaf.certificate_pem.as_bytes()).expect("PEM")];
    let key = PrivateKeyDer::from_pem_slice(leaf.key_pem.as_bytes()).expect("PEM");
    let builder = ServerConfig::builder_with_provider(tidegate::internals::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions().expect("versions");
    Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).expect("a pair"))
}

fn serve(stream: impl Read + Write, handler: &Handler) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let header = |name: &str| {
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|it| it.0.eq_ignore_ascii_case(name)).unwrap_or_default().1.to_owned()
    };
    let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
    stream.read_exact(&mut body)?;
    let (status, body) = handler(Request {
        path: head.split(' ').nth(1).unwrap_or_default().to_owned(),
        authorization: header("authorization"),
        body: if body.is_empty() { Value::Null } else { serde_json::from_slice(&body)? },
    });
    let headers =
        format!("content-length: {}\r\nconnection: close\r\nlocation: /other", body.len());
    stream
        .get_mut()
        .write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").as_bytes())?;
    stream.get_mut().flush()
}
