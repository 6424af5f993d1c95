//! A connected byte stream to an Iggy node. It is a [`Transport`], which is TCP or TLS. If the node
//! is behind a gateway, the bytes are also *packed*: compressed in blocks.
//!
//! Either way the caller reads and writes the bytes of Iggy's protocol. A write through a gateway
//! takes about one block, so that a long request is on the link while its rest is being packed.

use std::io;
use std::os::fd::RawFd;

use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf, IoVecBufMut};
use monoio::io::{AsyncReadRent, AsyncWriteRent};
use monoio::net::TcpStream;
use monoio::net::tcp::{TcpOwnedReadHalf, TcpOwnedWriteHalf};

use crate::gateway::codec::{Direction, Format};
use crate::gateway::packing::{BlockReader, BlockWriter};
use crate::net::congestion::CongestionChoice;
use crate::net::dial::ConnTask;
use crate::net::tls::Session;
use crate::net::transport::{Transport, bytes_of, copy_into, parts_of};

/// A stream to an Iggy node. With half of a socket as `S`, it is one direction of that stream.
pub(crate) struct Stream<S = TcpStream> {
    transport: Transport<S>,
    replies: Option<Box<Unpacked>>,
    requests: Option<Box<BlockWriter>>,
    /// Set if the socket's congestion control is to follow its traffic.
    pub(crate) congestion: Option<CongestionChoice>,
}

/// The reading direction of a [`Stream`].
pub(crate) type StreamReader<'a> = Stream<&'a mut TcpOwnedReadHalf>;
/// The writing direction of a [`Stream`].
pub(crate) type StreamWriter<'a> = Stream<&'a mut TcpOwnedWriteHalf>;

/// Unpacks the blocks of replies that a gateway sends.
struct Unpacked {
    blocks: BlockReader,
    /// The unpacked bytes of the current block. The caller has read the first `taken` of them.
    bytes: Vec<u8>,
    taken: usize,
}

impl Stream {
    /// Wraps a connected socket. The stream is unencrypted until the caller starts TLS on its
    /// transport.
    pub fn new(socket: TcpStream) -> Stream {
        Stream::resume(socket, None)
    }

    /// Wraps a socket on which a TLS `session` is already established, or a plain one with `None`.
    pub fn resume(socket: TcpStream, session: Option<Session>) -> Stream {
        let transport = Transport::new(socket, session);
        Stream { transport, replies: None, requests: None, congestion: None }
    }

    /// Gives access to the transport, for the handshakes of TLS and of a gateway.
    pub(crate) fn transport(&mut self) -> &mut Transport {
        &mut self.transport
    }

    /// Packs everything from now on, because a gateway has accepted the connection. `fd` is the
    /// stream's socket.
    pub(crate) fn begin_packing(&mut self, format: Format, fd: RawFd) {
        let replies = Unpacked { blocks: BlockReader::new(), bytes: Vec::new(), taken: 0 };
        self.replies = Some(Box::new(replies));
        self.requests = Some(Box::new(BlockWriter::new(Direction::Requests, format, fd)));
    }

    pub(crate) fn has_gateway(&self) -> bool {
        self.replies.is_some()
    }

    /// Calls `listener` whenever bytes arrive from a gateway. A read returns nothing until a whole
    /// block is there, which on a slow link would look like a silent server.
    pub(crate) fn on_arrival(&mut self, listener: impl Fn() + 'static) {
        if let Some(replies) = &mut self.replies {
            replies.blocks.on_arrival(listener);
        }
    }

    /// Runs `reader` and `writer` to their ends, then closes the socket
    /// ([`crate::net::duplex::run`]).
    pub(crate) async fn run<E: Clone>(
        self,
        task: &ConnTask<E>,
        reader: impl AsyncFnOnce(&mut StreamReader<'_>),
        writer: impl AsyncFnOnce(&mut StreamWriter<'_>),
        watchdog: impl Future<Output = ()>,
    ) {
        let Stream { transport, replies, requests, congestion } = self;
        let running = transport.run(
            task,
            async |transport| {
                reader(&mut Stream { transport, replies, requests: None, congestion: None }).await
            },
            async |transport| {
                writer(&mut Stream { transport, replies: None, requests, congestion }).await
            },
            watchdog,
        );
        running.await;
    }

    /// Closes a stream for which [`Stream::run`] was never called.
    pub(crate) fn close<E: Clone>(self, task: &ConnTask<E>) {
        self.transport.close(task);
    }
}

impl Unpacked {
    async fn read(
        &mut self,
        transport: &mut impl AsyncReadRent,
        buffer: &mut impl IoBufMut,
    ) -> io::Result<usize> {
        while self.taken == self.bytes.len() {
            // Free the old block before waiting, so that an idle connection holds no buffer.
            self.bytes = Vec::new();
            self.taken = 0;
            let Some(bytes) = self.blocks.next(transport, || usize::MAX).await? else {
                return Ok(0);
            };
            self.bytes = bytes;
        }
        let len = copy_into(buffer, &self.bytes[self.taken..]);
        self.taken += len;
        Ok(len)
    }
}

impl<S: AsyncReadRent> AsyncReadRent for Stream<S> {
    async fn read<T: IoBufMut>(&mut self, mut buffer: T) -> BufResult<usize, T> {
        if let Some(replies) = &mut self.replies {
            return (replies.read(&mut self.transport, &mut buffer).await, buffer);
        }
        self.transport.read(buffer).await
    }

    async fn readv<T: IoVecBufMut>(&mut self, buffers: T) -> BufResult<usize, T> {
        (Err(io::ErrorKind::Unsupported.into()), buffers)
    }
}

impl<S: AsyncWriteRent> AsyncWriteRent for Stream<S> {
    async fn write<T: IoBuf>(&mut self, buffer: T) -> BufResult<usize, T> {
        let Some(blocks) = &mut self.requests else { return self.transport.write(buffer).await };
        let len = blocks.pack([bytes_of(&buffer)].into_iter());
        (blocks.write_to(&mut self.transport).await.map(|_| len), buffer)
    }

    async fn writev<T: IoVecBuf>(&mut self, buffers: T) -> BufResult<usize, T> {
        let Some(blocks) = &mut self.requests else { return self.transport.writev(buffers).await };
        let len = blocks.pack(parts_of(&buffers));
        (blocks.write_to(&mut self.transport).await.map(|_| len), buffers)
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.transport.flush().await
    }

    async fn shutdown(&mut self) -> io::Result<()> {
        self.transport.shutdown().await
    }
}
