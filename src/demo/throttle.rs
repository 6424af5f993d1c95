//! Simulates a slow link for `tidegate demo link`. It is a TCP relay on the loopback interface that
//! forwards a fixed number of bits per second, and counts the bytes.
#![allow(clippy::disallowed_methods, reason = "sockets, threads and the clock are its job")]

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::SockRef;

/// The most bytes that one connection sends before another one has its turn.
const CHUNK_BYTES: usize = 16 << 10;
/// With a small buffer the bytes wait in the sender's socket, as they do before a real slow link.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// A thread that wakes late may make up for this much time, so that the link reaches its rate.
const CATCH_UP: Duration = Duration::from_millis(5);

/// The relay. It stops accepting when it is dropped. A connection ends with either of its peers.
pub(super) struct ThrottledLink {
    address: SocketAddr,
    listener: Arc<TcpListener>,
    acceptor: Option<JoinHandle<()>>,
    lanes: [Arc<ThrottledLane>; 2],
}

/// One direction of the link, which all connections share.
struct ThrottledLane {
    bytes_per_second: f64,
    /// The time at which all bytes so far will have passed.
    busy_until: Mutex<Instant>,
    carried: AtomicU64,
}

impl ThrottledLink {
    /// Relays connections to `far_end`, with this rate in each direction.
    pub fn start(far_end: SocketAddr, megabits_per_second: u32) -> io::Result<ThrottledLink> {
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0")?);
        SockRef::from(&*listener).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        let address = listener.local_addr()?;
        let lanes = [(); 2].map(|()| Arc::new(ThrottledLane::new(megabits_per_second)));
        let accept = {
            let listener = listener.clone();
            let lanes = lanes.clone();
            move || {
                for near in listener.incoming().map_while(Result::ok) {
                    // The near end sees its connection close, and reports that.
                    let _ = relay(near, far_end, &lanes);
                }
            }
        };
        let acceptor = Some(thread::Builder::new().spawn(accept)?);
        Ok(ThrottledLink { address, listener, acceptor, lanes })
    }

    /// The near end of the link.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bytes that have crossed the link in both directions, without the headers of TCP and IP.
    pub fn carried_bytes(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.carried.load(Ordering::Relaxed)).sum()
    }
}

impl Drop for ThrottledLink {
    fn drop(&mut self) {
        // On Linux this makes a waiting `accept` fail.
        let is_closed = SockRef::from(&*self.listener).shutdown(Shutdown::Both).is_ok();
        if let Some(acceptor) = self.acceptor.take().filter(|_| is_closed) {
            // A panic of that thread has already been printed.
            let _ = acceptor.join();
        }
    }
}

/// Starts one thread for each direction of a connection.
fn relay(near: TcpStream, far_end: SocketAddr, lanes: &[Arc<ThrottledLane>; 2]) -> io::Result<()> {
    let sockets = Arc::new([near, TcpStream::connect(far_end)?]);
    for (from, lane) in lanes.iter().cloned().enumerate() {
        sockets[from].set_nodelay(true)?;
        let sockets = sockets.clone();
        thread::Builder::new().spawn(move || {
            // However one direction ends, both peers learn of it.
            let _ = lane.carry(&sockets[from], &sockets[1 - from]);
            sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
        })?;
    }
    Ok(())
}

impl ThrottledLane {
    fn new(megabits_per_second: u32) -> ThrottledLane {
        ThrottledLane {
            bytes_per_second: f64::from(megabits_per_second) * 1e6 / 8.0,
            busy_until: Mutex::new(Instant::now()),
            carried: AtomicU64::new(0),
        }
    }

    fn carry(&self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let len = from.read(&mut chunk)?;
            if len == 0 {
                return Ok(());
            }
            thread::sleep(self.reserve(len).saturating_duration_since(Instant::now()));
            self.carried.fetch_add(len as u64, Ordering::Relaxed);
            to.write_all(&chunk[..len])?;
        }
    }

    /// Returns the time at which `len` more bytes will have passed.
    fn reserve(&self, len: usize) -> Instant {
        let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let start = now.checked_sub(CATCH_UP).unwrap_or(now).max(*busy_until);
        *busy_until = start + Duration::from_secs_f64(len as f64 / self.bytes_per_second);
        *busy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_rate_and_their_bytes_are_counted() {
        let far_end = TcpListener::bind("127.0.0.1:0").unwrap();
        let begun = Instant::now();
        let link = ThrottledLink::start(far_end.local_addr().unwrap(), 1).unwrap();
        for _ in 0..2 {
            TcpStream::connect(link.address()).unwrap().write_all(&[7; 6_250]).unwrap();
        }
        for socket in far_end.incoming().take(2) {
            let mut received = Vec::new();
            socket.unwrap().read_to_end(&mut received).unwrap();
            assert_eq!(received, [7; 6_250]);
        }
        assert!(begun.elapsed() >= Duration::from_millis(100), "100,000 bits at 1 Mbit/s");
        assert_eq!(link.carried_bytes(), 12_500);
    }
}
