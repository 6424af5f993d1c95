//! Reads and writes a connected socket, either directly or through TLS.
//!
//! A plain transport hands each buffer to the socket as it is. With TLS it decrypts one record at a
//! time into the caller's buffer, and holds at most [`PIECE`] bytes of ciphertext each way.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::rc::Rc;

use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf, IoVecBufMut};
use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::TcpStream;
use monoio::net::tcp::{TcpOwnedReadHalf, TcpOwnedWriteHalf};

use super::dial::ConnTask;
use super::duplex;
use super::tls::{Session, TlsError};

/// Most bytes in one read or write of the socket under TLS.
const PIECE: usize = 128 * 1024;
/// The read buffer while little is expected: one record with its overhead.
const RECORD: usize = 17 * 1024;

/// A socket, with or without TLS. With half of a socket as `S`, it is one direction of it.
pub(crate) struct Transport<S = TcpStream> {
    socket: S,
    tls: Option<Box<Encrypted>>,
}

/// Why a handshake did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The peer sent no byte.
    #[error("{0}")]
    Unanswered(io::Error),
    /// The connection ended after the peer had begun to answer.
    #[error("{0}")]
    Lost(io::Error),
    /// What the peer sent is not TLS. The transport is plain again.
    #[error("the peer does not speak TLS")]
    NotTls,
    #[error("{}", .0.why)]
    Refused(TlsError),
}

/// The TLS state of one direction of a connection. The reader and the writer share the session, but
/// each has its own buffer of encrypted bytes.
struct Encrypted {
    session: Rc<RefCell<Session>>,
    arrived: Vec<u8>,
    /// How many bytes of `arrived` have been passed to the TLS session.
    taken: usize,
}

impl Transport {
    /// Continues `session` on `socket`. Without one it is plain until [`Transport::shake_hands`].
    pub fn new(socket: TcpStream, session: Option<Session>) -> Transport {
        let tls = session.map(|session| Encrypted::new(Rc::new(RefCell::new(session))));
        Transport { socket, tls }
    }

    /// Runs the handshake of `session`; from then on the transport is encrypted.
    pub async fn shake_hands(&mut self, session: Session) -> Result<(), HandshakeError> {
        let tls = self.tls.insert(Encrypted::new(Rc::new(RefCell::new(session))));
        let mut is_silent = true;
        loop {
            let lost = if is_silent { HandshakeError::Unanswered } else { HandshakeError::Lost };
            tls.flush(&mut self.socket).await.map_err(lost)?;
            if !tls.session.borrow().is_handshaking() {
                return Ok(());
            }
            if tls.is_used_up() && tls.fill(&mut self.socket, 0).await.map_err(lost)? == 0 {
                return Err(lost(io::Error::other("the peer closed the connection")));
            }
            if std::mem::take(&mut is_silent) && !matches!(tls.arrived[0], ALERT | HANDSHAKE) {
                self.tls = None;
                return Err(HandshakeError::NotTls);
            }
            if let Err(error) = tls.feed() {
                // Send the TLS alert, so that the server's log names the cause too.
                let _ = tls.flush(&mut self.socket).await;
                return Err(HandshakeError::Refused(error));
            }
        }
    }

    /// Runs `reader` and `writer` to their ends, then closes the socket ([`duplex::run`]).
    pub(crate) async fn run<E: Clone>(
        self,
        task: &ConnTask<E>,
        reader: impl AsyncFnOnce(Transport<&mut TcpOwnedReadHalf>),
        writer: impl AsyncFnOnce(Transport<&mut TcpOwnedWriteHalf>),
        watchdog: impl Future<Output = ()>,
    ) {
        let Transport { socket, tls } = self;
        let writers = tls.as_ref().map(|tls| Encrypted::new(tls.session.clone()));
        duplex::run(
            task,
            socket,
            async |socket| reader(Transport { socket, tls }).await,
            async |socket| writer(Transport { socket, tls: writers }).await,
            watchdog,
        )
        .await;
    }

    /// The writing direction, for a caller that has its own way to write to the socket.
    pub(crate) fn writing_through<W>(&self, socket: W) -> Transport<W> {
        Transport { socket, tls: self.tls.as_ref().map(|tls| Encrypted::new(tls.session.clone())) }
    }

    /// Closes a transport for which [`Transport::run`] was never called.
    pub(crate) fn close<E: Clone>(self, task: &ConnTask<E>) {
        task.close(self.socket);
    }
}

/// The first byte of a TLS record of each kind that can answer a client.
pub(crate) const ALERT: u8 = 21;
pub(crate) const HANDSHAKE: u8 = 22;

impl Encrypted {
    fn new(session: Rc<RefCell<Session>>) -> Box<Encrypted> {
        Box::new(Encrypted { session, arrived: Vec::new(), taken: 0 })
    }

    fn is_used_up(&self) -> bool {
        self.taken == self.arrived.len()
    }

    /// One read of ciphertext. A connection that waits for a header holds only a small buffer.
    async fn fill(&mut self, socket: &mut impl AsyncReadRent, wanted: usize) -> io::Result<usize> {
        let size = if wanted > RECORD { PIECE } else { RECORD };
        let mut buffer = std::mem::take(&mut self.arrived);
        if buffer.capacity() != size {
            buffer = Vec::with_capacity(size);
        }
        buffer.clear();
        self.taken = 0;
        let (read, buffer) = socket.read(buffer).await;
        self.arrived = buffer;
        read
    }

    /// Gives the session some of the ciphertext; false when the server has ended the session.
    fn feed(&mut self) -> Result<bool, TlsError> {
        let mut rest = &self.arrived[self.taken..];
        let goes_on = self.session.borrow_mut().feed(&mut rest);
        self.taken = self.arrived.len() - rest.len();
        goes_on
    }

    async fn read(
        &mut self,
        socket: &mut impl AsyncReadRent,
        buffer: &mut impl IoBufMut,
    ) -> io::Result<usize> {
        let room = buffer.bytes_total();
        let mut len = 0;
        let mut goes_on = true;
        loop {
            self.session.borrow_mut().take_plain(room - len, |chunk| {
                // SAFETY: `buffer` has `room` writable bytes, and the chunks add up to no more.
                unsafe { buffer.write_ptr().add(len).copy_from(chunk.as_ptr(), chunk.len()) };
                len += chunk.len();
            });
            if len == room || !goes_on || (len > 0 && self.is_used_up()) {
                break;
            }
            if self.is_used_up() && self.fill(socket, room).await? == 0 {
                break;
            }
            goes_on = self.feed().map_err(|error| io::Error::other(error.why))?;
        }
        // SAFETY: the first `len` bytes were written above.
        unsafe { buffer.set_init(len) };
        Ok(len)
    }

    /// Encrypts the first [`PIECE`] bytes of `parts`, and returns how many there were.
    fn encrypt<'a>(&self, parts: impl Iterator<Item = &'a [u8]>) -> usize {
        let mut room = PIECE;
        let within = parts.map_while(|part| {
            let len = (room > 0).then(|| part.len().min(room))?;
            room -= len;
            Some(IoSlice::new(&part[..len]))
        });
        self.session.borrow_mut().send_parts(&within.collect::<Vec<_>>());
        PIECE - room
    }

    /// Writes everything that the session has to send.
    async fn flush(&self, socket: &mut impl AsyncWriteRent) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.session.borrow_mut().take_output(&mut bytes);
        socket.write_all(bytes).await.0.map(drop)
    }
}

impl<S: AsyncReadRent> AsyncReadRent for Transport<S> {
    async fn read<T: IoBufMut>(&mut self, mut buffer: T) -> BufResult<usize, T> {
        if let Some(tls) = &mut self.tls {
            return (tls.read(&mut self.socket, &mut buffer).await, buffer);
        }
        self.socket.read(buffer).await
    }

    async fn readv<T: IoVecBufMut>(&mut self, buffers: T) -> BufResult<usize, T> {
        (Err(io::ErrorKind::Unsupported.into()), buffers)
    }
}

impl<S: AsyncWriteRent> AsyncWriteRent for Transport<S> {
    async fn write<T: IoBuf>(&mut self, buffer: T) -> BufResult<usize, T> {
        let Some(tls) = &self.tls else { return self.socket.write(buffer).await };
        let len = tls.encrypt([bytes_of(&buffer)].into_iter());
        (tls.flush(&mut self.socket).await.map(|()| len), buffer)
    }

    async fn writev<T: IoVecBuf>(&mut self, buffers: T) -> BufResult<usize, T> {
        let Some(tls) = &self.tls else { return self.socket.writev(buffers).await };
        let len = tls.encrypt(parts_of(&buffers));
        (tls.flush(&mut self.socket).await.map(|()| len), buffers)
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.socket.flush().await
    }

    async fn shutdown(&mut self) -> io::Result<()> {
        self.socket.shutdown().await
    }
}

/// The content of one of the runtime's buffers.
pub(crate) fn bytes_of(buffer: &impl IoBuf) -> &[u8] {
    // SAFETY: an `IoBuf` has that many initialized bytes there.
    unsafe { std::slice::from_raw_parts(buffer.read_ptr(), buffer.bytes_init()) }
}

/// The content of a list of the runtime's buffers.
pub(crate) fn parts_of(buffers: &impl IoVecBuf) -> impl Iterator<Item = &[u8]> {
    let list = buffers.read_iovec_ptr();
    let count = buffers.read_iovec_len();
    // SAFETY: an `IoVecBuf` lists `count` parts, which are initialized and live as long as it.
    (0..count).map(move |index| unsafe {
        let part = *list.add(index);
        std::slice::from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len)
    })
}

/// Copies as much of `bytes` as fits to the start of `buffer`, and returns how much that is.
pub(crate) fn copy_into(buffer: &mut impl IoBufMut, bytes: &[u8]) -> usize {
    let len = bytes.len().min(buffer.bytes_total());
    // SAFETY: `buffer` has at least `len` writable bytes, which the copy initializes.
    unsafe {
        buffer.write_ptr().copy_from_nonoverlapping(bytes.as_ptr(), len);
        buffer.set_init(len);
    }
    len
}
