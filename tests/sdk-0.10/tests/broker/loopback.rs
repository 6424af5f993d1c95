//! A `tidegate loopback` process, and a proxy in front of it that records and cuts.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use iggy_binary_protocol::{HEADER_SIZE, Operation};

/// The process ends with this value.
pub struct Loopback {
    pub address: String,
    child: Child,
}

/// Forwards whole frames to one broker.
#[derive(Clone)]
pub struct Proxy {
    pub address: String,
    requests: Arc<Mutex<Vec<Vec<u8>>>>,
    cut_at_send_reply: Arc<AtomicBool>,
}

impl Loopback {
    pub fn start(version: &str, nodes: u8) -> Loopback {
        let default = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/debug/tidegate");
        let program = std::env::var("TIDEGATE_BIN").unwrap_or_else(|_| default.to_owned());
        let mut child = Command::new(&program)
            .args(["loopback", "--port", "0", "--server-version", version])
            .args(["--nodes", &nodes.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{program}: {error}; build it, or set TIDEGATE_BIN"));
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let mut loopback = Loopback { address: String::new(), child };
        let first = lines.next().expect("a first line").expect("text");
        let address = first.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        loopback.address = address.expect("the address").to_owned();
        // The broker prints every message, and would block on a full pipe.
        thread::spawn(move || lines.map_while(Result::ok).count());
        loopback
    }
}

impl Drop for Loopback {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Proxy {
    pub fn start(broker: &Loopback) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let proxy = Proxy {
            address: listener.local_addr().expect("an address").to_string(),
            requests: Arc::default(),
            cut_at_send_reply: Arc::default(),
        };
        let shared = proxy.clone();
        let target = broker.address.clone();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect(&target) else { return };
                shared.serve(client, server);
            }
        });
        proxy
    }

    /// The next reply to a send is dropped, and its connection closed.
    pub fn cut_at_next_send_reply(&self) {
        self.cut_at_send_reply.store(true, Ordering::SeqCst);
    }

    /// The frames of the requests with this operation.
    pub fn requests(&self, operation: Operation) -> Vec<Vec<u8>> {
        let requests = self.requests.lock().expect("no panic");
        requests.iter().filter(|frame| frame[176] == operation as u8).cloned().collect()
    }

    /// How many reads with this code were sent.
    pub fn reads(&self, code: u32) -> usize {
        let reads = self.requests(Operation::NonReplicated);
        reads.iter().filter(|frame| frame[196..200] == code.to_le_bytes()).count()
    }

    fn serve(&self, client: TcpStream, server: TcpStream) {
        let client = Arc::new(client);
        let server = Arc::new(server);
        let from = client.clone();
        let to = server.clone();
        let requests = self.requests.clone();
        thread::spawn(move || {
            forward(&from, &to, |frame| {
                requests.lock().expect("no panic").push(frame.to_vec());
                true
            });
        });
        let cut = self.cut_at_send_reply.clone();
        thread::spawn(move || {
            forward(&server, &client, |frame| {
                frame[208] != Operation::SendMessages as u8 || !cut.swap(false, Ordering::SeqCst)
            });
        });
    }
}

/// Copies frames while `passes` agrees, then closes both sockets.
fn forward(mut from: &TcpStream, mut to: &TcpStream, passes: impl Fn(&[u8]) -> bool) {
    let mut frame = vec![0; HEADER_SIZE];
    while from.read_exact(&mut frame[..HEADER_SIZE]).is_ok() {
        let size = u32::from_le_bytes(frame[48..52].try_into().expect("four bytes"));
        frame.resize(size as usize, 0);
        let whole = from.read_exact(&mut frame[HEADER_SIZE..]).is_ok();
        if !whole || !passes(&frame) || to.write_all(&frame).is_err() {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
