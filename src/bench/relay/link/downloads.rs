//! Runs the bulk downloads that compete with the copier for the simulated link. Each is one TCP
//! connection that sends as fast as CUBIC allows, in the direction of the messages.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::SockRef;

use super::loss::VNET_HEADER;
use super::{EmulatedLink, FAR, Far, HANDSHAKE_LIMIT, advised};
use crate::bench::error::BenchError;
use crate::bench::wait::ConditionWaiter;

/// The port of every download at the far site. No other connection has it, because it is below
/// the range from which the kernel assigns ports.
const PORT: u16 = 5_001;
/// The downloads start this long before a run, so that the copier finds the link already in use.
const HEAD_START: Duration = Duration::from_secs(4);
/// The most bytes of one read or write.
const CHUNK: usize = 256 << 10;

/// The downloads of one run. They continue until this is dropped.
#[derive(Default)]
pub(super) struct Downloads {
    /// Both ends of every connection, each with the thread that writes or reads it.
    ends: Vec<(Arc<TcpStream>, JoinHandle<()>)>,
    received_bytes: Arc<AtomicU64>,
}

impl Downloads {
    /// Starts the link's downloads and waits for their head start. Returns `None` if it has none.
    pub fn start(
        link: &EmulatedLink,
        waiter: &ConditionWaiter,
    ) -> Result<Option<Downloads>, BenchError> {
        if link.path.downloads == 0 {
            return Ok(None);
        }
        let downloads = Downloads::open(link).map_err(BenchError::machine("a download"))?;
        let begun = Instant::now();
        waiter.until("the head start of the downloads", || Ok(begun.elapsed() >= HEAD_START))?;
        Ok(Some(downloads))
    }

    /// The bytes of TCP payload that all downloads have received so far.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    fn open(link: &EmulatedLink) -> io::Result<Downloads> {
        let listener = link.far.namespace.run(|| TcpListener::bind((FAR, PORT)))?;
        // All connections are opened first, so that no handshake meets a full queue.
        let connections = (0..link.path.downloads).map(|_| connect(link, &listener));
        let mut downloads = Downloads::default();
        for (sender, receiver) in connections.collect::<io::Result<Vec<_>>>()? {
            downloads.spawn(sender, |mut socket, chunk| socket.write_all(chunk).is_ok())?;
            let received = Arc::clone(&downloads.received_bytes);
            downloads.spawn(receiver, move |mut socket, chunk| {
                let length = socket.read(chunk).unwrap_or(0);
                received.fetch_add(length as u64, Ordering::Relaxed);
                length > 0
            })?;
        }
        Ok(downloads)
    }

    /// Starts a thread that repeats `step` on the socket until it returns false.
    fn spawn(
        &mut self,
        socket: TcpStream,
        step: impl Fn(&TcpStream, &mut [u8]) -> bool + Send + 'static,
    ) -> io::Result<()> {
        // Closing then resets the connection, so that its unsent bytes do not reach the next run.
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        let socket = Arc::new(socket);
        let of_thread = Arc::clone(&socket);
        let thread = std::thread::Builder::new().name("download".to_owned()).spawn(move || {
            let mut chunk = vec![0; CHUNK];
            while step(&of_thread, &mut chunk) {}
        })?;
        self.ends.push((socket, thread));
        Ok(())
    }
}

impl Drop for Downloads {
    fn drop(&mut self) {
        for (socket, thread) in self.ends.drain(..) {
            // This ends the pending read or write.
            let _ = socket.shutdown(Shutdown::Both);
            // A panic of that thread has already been printed.
            let _ = thread.join();
        }
    }
}

/// Opens one connection across the link, and returns its sending and its receiving end.
fn connect(link: &EmulatedLink, listener: &TcpListener) -> io::Result<(TcpStream, TcpStream)> {
    let address = listener.local_addr()?;
    let near = link.near.namespace.run(|| TcpStream::connect_timeout(&address, HANDSHAKE_LIMIT))?;
    let (far, _) = listener.accept()?;
    let (sender, receiver) = if link.path.far == Far::Up { (far, near) } else { (near, far) };
    // The handshake applies the route's congestion control, so CUBIC is selected only after it.
    SockRef::from(&sender)
        .set_tcp_congestion(b"cubic")
        .map_err(advised("the kernel refuses CUBIC", "load the module tcp_cubic"))?;
    Ok((sender, receiver))
}

/// Whether a packet of the link belongs to a download, as its data or as an acknowledgement.
pub(super) fn is_download(packet: &[u8]) -> bool {
    let ip = &packet[VNET_HEADER..];
    let is_tcp_over_ipv4 = ip[0] >> 4 == 4 && i32::from(ip[9]) == libc::IPPROTO_TCP;
    let tcp = usize::from(ip[0] & 0x0f) * 4;
    is_tcp_over_ipv4 && ip[tcp..tcp + 4].chunks(2).any(|port| port == PORT.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_is_recognized_by_its_port_in_both_directions() {
        let packet = |version: u8, protocol: u8, ports: [u16; 2]| {
            let mut packet = [0; VNET_HEADER + 40];
            let ip = &mut packet[VNET_HEADER..];
            ip[0] = version << 4 | 5;
            ip[9] = protocol;
            ip[20..24].copy_from_slice(ports.map(u16::to_be_bytes).as_flattened());
            packet
        };
        assert!(is_download(&packet(4, 6, [PORT, 40_000])));
        assert!(is_download(&packet(4, 6, [40_000, PORT])));
        assert!(!is_download(&packet(4, 6, [40_000, 40_001])));
        assert!(!is_download(&packet(4, 17, [PORT, PORT])));
        assert!(!is_download(&packet(6, 6, [PORT, PORT])));
    }
}
