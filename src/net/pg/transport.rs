//! Socket addresses and buffer sizes that are particular to Postgres.

use std::ffi::OsString;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::time::Duration;

use crate::net::socket::{Target, with_socket};
use crate::net::tcp::round_trip;

/// The socket of a server that listens in `directory`, named as libpq names it. A leading `@`
/// stands for the abstract namespace.
pub fn in_directory(directory: &Path, port: u16) -> Target {
    let path = directory.join(format!(".s.PGSQL.{port}"));
    match path.as_os_str().as_bytes().strip_prefix(b"@") {
        Some(name) => Target::Unix(OsString::from_vec([b"\0", name].concat()).into()),
        None => Target::Unix(path),
    }
}

/// A round trip below this indicates the same host or rack.
const NEAR: Duration = Duration::from_micros(500);
/// The receive buffer for a stream from a near server, in bytes; the kernel doubles it. It holds
/// what the fastest server sends during one read pause. No more can arrive per pause, so half this
/// size would limit large rows to 60 MB/s.
const NEAR_BUFFER: usize = 128 * 1024;

/// Limits the receive buffer of a stream that is read with pauses, if the server is near. A server
/// sends one packet per row, but when the window is full its kernel merges many rows into one
/// packet, which is cheaper for both sides. Distant servers need the kernel's automatic window.
pub fn bound_window(fd: RawFd) -> io::Result<()> {
    if round_trip(fd).is_some_and(|time| time.smoothed < NEAR) {
        with_socket(fd, |socket| socket.set_recv_buffer_size(NEAR_BUFFER))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::AsRawFd;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::UnixListener;

    use monoio::net::TcpStream;
    use socket2::TcpKeepalive;

    use super::*;
    use crate::ingest::postgres_cdc::coalesce::HOST_BUFFER;
    use crate::net::socket::{self, SocketOptions};
    use crate::os::runtime::{IoDriver, Runtimes};

    fn on_both_drivers(test: impl AsyncFn()) {
        for driver in [IoDriver::Uring, IoDriver::Epoll] {
            let (mut runtime, _) = Runtimes::new(driver).build().unwrap();
            runtime.block_on(test());
        }
    }

    fn connect(to: &Target, paced: bool) -> io::Result<TcpStream> {
        let idle = Duration::from_secs(11);
        let interval = Duration::from_secs(7);
        let probes = TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(4);
        let options = SocketOptions {
            keepalive: Some(probes),
            user_timeout: Some(Duration::from_secs(13)),
            recv_buffer: paced.then_some(HOST_BUFFER),
            linger: None,
        };
        socket::start_connect(to, &options)
    }

    #[test]
    fn a_dead_peer_is_noticed_by_the_kernel() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        on_both_drivers(async || {
            let stream = connect(&Target::Tcp(address), false).unwrap();
            socket::finish_connect(&stream).await.unwrap();
            let socket = with_socket(stream.as_raw_fd(), |it| it.try_clone()).unwrap();
            assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(11));
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(7));
            assert_eq!(socket.tcp_keepalive_retries().unwrap(), 4);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(13)));
        });
    }

    #[test]
    fn the_window_of_a_near_server_is_bounded() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        on_both_drivers(async || {
            let stream = connect(&Target::Tcp(address), false).unwrap();
            let fd = stream.as_raw_fd();
            socket::finish_connect(&stream).await.unwrap();
            assert!(round_trip(fd).is_some_and(|time| time.smoothed > Duration::ZERO));
            bound_window(fd).unwrap();
            assert_eq!(with_socket(fd, |it| it.recv_buffer_size()).unwrap(), 2 * NEAR_BUFFER);
        });
        on_both_drivers(async || {
            let stream = connect(&Target::Tcp(address), true).unwrap();
            let fd = stream.as_raw_fd();
            socket::finish_connect(&stream).await.unwrap();
            assert_eq!(with_socket(fd, |it| it.recv_buffer_size()).unwrap(), 2 * HOST_BUFFER);
        });
        let (unix, _) = std::os::unix::net::UnixStream::pair().unwrap();
        assert!(round_trip(unix.as_raw_fd()).is_none());
    }

    #[test]
    fn unix_sockets_have_files_or_abstract_names() {
        let dir = tempfile::tempdir().unwrap();
        let _file = UnixListener::bind(dir.path().join(".s.PGSQL.7")).unwrap();
        let name = format!("tidegate-test-{}", std::process::id());
        let address =
            std::os::unix::net::SocketAddr::from_abstract_name(format!("{name}/.s.PGSQL.8"));
        let _abstract = UnixListener::bind_addr(&address.unwrap()).unwrap();
        on_both_drivers(async || {
            let targets =
                [in_directory(dir.path(), 7), in_directory(Path::new(&format!("@{name}")), 8)];
            for target in targets {
                let stream = connect(&target, false).unwrap();
                socket::finish_connect(&stream).await.unwrap();
            }
        });
        let nobody = in_directory(dir.path(), 9);
        on_both_drivers(async || assert!(connect(&nobody, false).is_err()));
    }
}
