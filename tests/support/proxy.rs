//! A TCP proxy that can stop forwarding without closing anything, swallow bytes, delay them, or
//! cut every connection; what stops may be one direction alone.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long a pause or an accept waits before it checks the switches again.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The same for a read: what comes ends it at once, so only the end of the proxy waits for this.
const READ_AT_MOST: Duration = Duration::from_millis(200);

/// Where bytes are going.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Toward {
    Server,
    Client,
}

const BOTH: [Toward; 2] = [Toward::Server, Toward::Client];

/// A running proxy; everything it holds is closed with its handle.
pub struct Proxy {
    address: SocketAddr,
    switches: Arc<Switches>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Switches {
    target: Mutex<String>,
    ways: [Way; 2],
    swallowing: AtomicBool,
    ending: AtomicBool,
    sockets: Mutex<Vec<TcpStream>>,
    accepted: AtomicU64,
    /// For each connection, in the order in which they were accepted.
    pieces_sent: Mutex<BTreeMap<u64, u64>>,
    reply_bytes: AtomicUsize,
    /// The connections with a lower number have their requests held.
    held_below: AtomicU64,
    held_bytes: AtomicUsize,
}

/// What happens to the bytes of one direction.
#[derive(Default)]
struct Way {
    paused: AtomicBool,
    delay_ms: AtomicU64,
}

impl Proxy {
    /// Listens on a port of its own and forwards to `target`.
    pub fn start(target: &str) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        listener.set_nonblocking(true).expect("a socket option");
        let switches =
            Arc::new(Switches { target: target.to_owned().into(), ..Switches::default() });
        let acceptor = std::thread::spawn({
            let switches = Arc::clone(&switches);
            move || accept(&listener, &switches)
        });
        Proxy { address, switches, acceptor: Some(acceptor) }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Nothing moves in either direction, sockets stay open, new ones too: a half-open peer.
    pub fn pause(&self) {
        BOTH.into_iter().for_each(|toward| self.pause_toward(toward));
    }

    /// The same for one direction: the other one still hears its peer.
    pub fn pause_toward(&self, toward: Toward) {
        self.way(toward).paused.store(true, Ordering::Relaxed);
    }

    /// Ends every pause; what waited goes on.
    pub fn resume(&self) {
        BOTH.into_iter().for_each(|it| self.way(it).paused.store(false, Ordering::Relaxed));
    }

    /// Keeps back what the clients send on the connections that are open now. New ones pass.
    pub fn hold_requests(&self) {
        self.switches.held_below.store(self.accepted(), Ordering::Relaxed);
    }

    /// Bytes that were kept back.
    pub fn held_bytes(&self) -> usize {
        self.switches.held_bytes.load(Ordering::Relaxed)
    }

    /// Delivers what was kept back, on the connections that are still open.
    pub fn release_requests(&self) {
        self.switches.held_below.store(0, Ordering::Relaxed);
    }

    /// Everything is read and thrown away, until set back.
    pub fn swallow(&self, on: bool) {
        self.switches.swallowing.store(on, Ordering::Relaxed);
    }

    /// Every piece waits this long on its way.
    pub fn delay(&self, delay: Duration) {
        let millis = u64::try_from(delay.as_millis()).expect("a short delay");
        BOTH.into_iter().for_each(|it| self.way(it).delay_ms.store(millis, Ordering::Relaxed));
    }

    fn way(&self, toward: Toward) -> &Way {
        &self.switches.ways[toward as usize]
    }

    /// Closes every connection, and forwards the new ones to `target`.
    pub fn point_at(&self, target: &str) {
        target.clone_into(&mut self.switches.target.lock().expect("no panic"));
        self.cut();
    }

    /// Closes every connection; new ones are taken.
    pub fn cut(&self) {
        for socket in self.switches.sockets.lock().expect("no panic").drain(..) {
            // Fails for a connection that has ended by itself.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// The pieces that clients have sent. Under a delay, requests that are in flight together
    /// travel as one piece, so this counts round trips.
    pub fn pieces_sent(&self) -> u64 {
        self.switches.pieces_sent.lock().expect("no panic").values().sum()
    }

    /// The same for the connection that was opened last.
    pub fn pieces_of_latest_connection(&self) -> u64 {
        let pieces = self.switches.pieces_sent.lock().expect("no panic");
        pieces.last_key_value().map_or(0, |(_, count)| *count)
    }

    /// The bytes that the server has sent.
    pub fn reply_bytes(&self) -> usize {
        self.switches.reply_bytes.load(Ordering::Relaxed)
    }

    /// Connections taken since the start.
    pub fn accepted(&self) -> u64 {
        self.switches.accepted.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.switches.ending.store(true, Ordering::Relaxed);
        if let Some(acceptor) = self.acceptor.take() {
            // A panic of that thread has already been printed.
            let _ = acceptor.join();
        }
        self.cut();
    }
}

fn accept(listener: &TcpListener, switches: &Arc<Switches>) {
    while !switches.ending.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((client, _)) => {
                let number = switches.accepted.fetch_add(1, Ordering::Relaxed);
                let target = switches.target.lock().expect("no panic").clone();
                // A target that is down closes the client's connection, as it would by itself.
                if let Ok(server) = TcpStream::connect(target) {
                    forward(&client, &server, (number, Toward::Server), switches);
                    forward(&server, &client, (number, Toward::Client), switches);
                    switches.sockets.lock().expect("no panic").extend([client, server]);
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(LOOK_EVERY),
            Err(error) => panic!("accept: {error}"),
        }
    }
}

/// One direction, on a thread that ends with the connection.
fn forward(
    from: &TcpStream,
    to: &TcpStream,
    (number, toward): (u64, Toward),
    switches: &Arc<Switches>,
) {
    let (mut from, mut to) = (from.try_clone().expect("a socket"), to.try_clone().expect("one"));
    let switches = Arc::clone(switches);
    for socket in [&from, &to] {
        socket.set_nonblocking(false).expect("a socket option");
        socket.set_nodelay(true).expect("a socket option");
    }
    from.set_read_timeout(Some(READ_AT_MOST)).expect("a socket option");
    std::thread::spawn(move || {
        let way = &switches.ways[toward as usize];
        let mut buffer = vec![0; 64 << 10];
        let mut held = Vec::new();
        let is_held =
            || toward == Toward::Server && number < switches.held_below.load(Ordering::Relaxed);
        while !switches.ending.load(Ordering::Relaxed) {
            if !is_held() && to.write_all(&std::mem::take(&mut held)).is_err() {
                break;
            }
            if way.paused.load(Ordering::Relaxed) {
                std::thread::sleep(LOOK_EVERY);
                continue;
            }
            let length = match from.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(_) => break,
            };
            if toward == Toward::Server {
                *switches.pieces_sent.lock().expect("no panic").entry(number).or_default() += 1;
            } else {
                switches.reply_bytes.fetch_add(length, Ordering::Relaxed);
            }
            if is_held() || !held.is_empty() {
                held.extend_from_slice(&buffer[..length]);
                switches.held_bytes.fetch_add(length, Ordering::Relaxed);
                continue;
            }
            std::thread::sleep(Duration::from_millis(way.delay_ms.load(Ordering::Relaxed)));
            while way.paused.load(Ordering::Relaxed) && !switches.ending.load(Ordering::Relaxed) {
                std::thread::sleep(LOOK_EVERY);
            }
            let swallow = switches.swallowing.load(Ordering::Relaxed);
            if !swallow && to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        // The other side may be gone already.
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    });
}
