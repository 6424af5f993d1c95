//! Connects, aborts and closes stream sockets without blocking and without leaking a descriptor.
//!
//! A read, write or connect in flight is not dropped; it is made to fail. [`abort`] resets the
//! connection under it, on io_uring and on epoll, and the operation ends by itself. Only then is
//! the descriptor closed, at once and on this thread.
//!
//! A unix socket is wrapped in monoio's `TcpStream` too, which only sends and receives on it.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::time::Duration;

use monoio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SendFlags, connect_unspec, send};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Tcp(SocketAddr),
    /// A socket file, or a zero byte and an abstract name.
    Unix(PathBuf),
}

/// TCP options that are set before connecting, in addition to `TCP_NODELAY`. `None` keeps the
/// kernel's default.
#[derive(Clone, Debug, Default)]
pub struct SocketOptions {
    pub linger: Option<Duration>,
    pub keepalive: Option<TcpKeepalive>,
    /// How long written bytes may stay unacknowledged.
    pub user_timeout: Option<Duration>,
    pub recv_buffer: Option<usize>,
}

/// Starts to connect; await [`finish_connect`] on the result.
pub fn start_connect(to: &Target, options: &SocketOptions) -> io::Result<TcpStream> {
    let (socket, address) = match to {
        Target::Tcp(address) => (tcp_socket(*address, options)?, SockAddr::from(*address)),
        Target::Unix(path) => {
            (Socket::new(Domain::UNIX, Type::STREAM, None)?, SockAddr::unix(path)?)
        }
    };
    socket.set_nonblocking(true)?;
    match socket.connect(&address) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => TcpStream::from_std(socket.into()),
    }
}

fn tcp_socket(to: SocketAddr, options: &SocketOptions) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_tcp_nodelay(true)?;
    options.linger.map_or(Ok(()), |time| socket.set_linger(Some(time)))?;
    options.user_timeout.map_or(Ok(()), |time| socket.set_tcp_user_timeout(Some(time)))?;
    options.keepalive.as_ref().map_or(Ok(()), |probes| socket.set_tcp_keepalive(probes))?;
    options.recv_buffer.map_or(Ok(()), |bytes| socket.set_recv_buffer_size(bytes))?;
    Ok(socket)
}

/// Waits until the connection is established. io_uring waits inside the kernel, so its sockets
/// become blocking ones; epoll needs the opposite.
pub async fn finish_connect(stream: &TcpStream) -> io::Result<()> {
    stream.writable(false).await?;
    with_socket(stream.as_raw_fd(), |socket| {
        if let Some(error) = socket.take_error()? {
            return Err(error);
        }
        // Without this, a connect that was aborted early would look like success.
        socket.peer_addr()?;
        socket.set_nonblocking(monoio::utils::is_legacy())
    })
}

/// Lends `call` the socket of a descriptor that the caller owns.
pub fn with_socket<T>(fd: RawFd, call: impl FnOnce(&Socket) -> T) -> T {
    // SAFETY: the caller owns the descriptor, and the borrow ends with this call.
    let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
    call(&SockRef::from(&borrowed))
}

/// Whether the peer has closed or reset the connection, even if its last bytes are still unread.
pub fn has_ended(fd: RawFd) -> bool {
    with_socket(fd, |socket| {
        let mut watched = [PollFd::new(socket, PollFlags::RDHUP)];
        poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    })
}

/// Whether bytes that were written still wait for their first transmission.
pub fn has_unsent_bytes(fd: RawFd) -> bool {
    let mut unsent: libc::c_int = 0;
    // SAFETY: this request writes one `c_int`, which lives through the call.
    unsafe { libc::ioctl(fd, libc::SIOCOUTQNSD as _, &raw mut unsent) };
    unsent > 0
}

/// Resets the connection of `fd`, which the caller still owns. Pending operations on it fail.
pub fn abort(fd: RawFd) {
    // Connecting to `AF_UNSPEC` sends RST and drops the send queue. If the kernel refuses that,
    // shutdown still ends every wait, and the close resets the connection.
    _ = with_socket(fd, |socket| connect_unspec(socket));
    hang_up(fd);
}

/// Closes the descriptor now; dropping the stream would leave that to the ring.
pub fn close(stream: TcpStream) {
    let fd = stream.into_raw_fd();
    // SAFETY: `into_raw_fd` gave up ownership of an open descriptor.
    drop(unsafe { OwnedFd::from_raw_fd(fd) });
}

/// Shuts down both directions after the bytes already written. An operation in flight ends.
pub fn hang_up(fd: RawFd) {
    _ = with_socket(fd, |socket| socket.shutdown(Shutdown::Both));
}

/// Writes as much as fits without waiting: for a final message, when no other write is in flight.
pub fn send_now(fd: RawFd, bytes: &[u8]) {
    _ = with_socket(fd, |socket| send(socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL));
}
