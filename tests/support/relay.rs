//! A relay in front of a real server of 0.9, which causes the faults that a connection can have.
//!
//! It reads whole frames, so it selects requests by the same rules as the built-in broker.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use iggy_binary_protocol::codes::POLL_MESSAGES_CODE;
use tidegate::iggy_wire::frame::{
    HEADER_LEN, MAX_REQUEST, OP_NON_REPLICATED, OP_REGISTER, OP_SEND, ReplyHeader, RequestHeader,
    ServerHeader,
};
use tidegate::iggy_wire::{Verify, record};
use tidegate::loopback::faults::{FaultTable, Stage, Subject};
use tidegate::loopback::{Fault, Op};

use super::{LOOK_EVERY, Port};

/// Where a frame's header has its size.
const SIZE_AT: std::ops::Range<usize> = 48..52;
/// The bytes of a poll's reply before its records.
const POLL_HEAD: usize = HEADER_LEN + 16;

/// A running relay. Its port and its connections are closed with its handle.
pub struct Relay {
    port: Port,
    state: Arc<Mutex<State>>,
}

/// The switches, and what they have done.
#[derive(Default)]
pub struct State {
    pub faults: FaultTable,
    /// A larger request ends its connection.
    pub frame_limit: usize,
    /// Replies that were kept back.
    pub held: usize,
    listener: Option<TcpListener>,
    sockets: Vec<Weak<Connection>>,
}

struct Connection {
    state: Arc<Mutex<State>>,
    client: TcpStream,
    server: TcpStream,
    /// The requests without a reply, by number. The lock also keeps the client's frames whole.
    pending: Mutex<HashMap<u64, Request>>,
}

/// What the rules select a request by.
struct Request {
    op: Op,
    /// Stream, topic and partition.
    place: Option<(String, String, u32)>,
}

impl Relay {
    /// Listens on a port of its own and forwards to `target`.
    pub fn to(target: &str) -> Relay {
        let state = Arc::new(Mutex::new(State { frame_limit: MAX_REQUEST, ..State::default() }));
        let weak = Arc::downgrade(&state);
        let target = target.to_owned();
        std::thread::spawn(move || {
            while let Some(state) = weak.upgrade() {
                if !accept(&state, &target) {
                    std::thread::sleep(LOOK_EVERY);
                }
            }
        });
        let relay = Relay { port: Port::hold(), state };
        relay.start().expect("the reserved port");
        relay
    }

    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Opens the port.
    pub fn start(&self) -> io::Result<()> {
        let listener = TcpListener::bind(self.address())?;
        listener.set_nonblocking(true)?;
        self.state().listener = Some(listener);
        Ok(())
    }

    /// Closes the port and every connection.
    pub fn stop(&self) {
        self.state().listener = None;
        self.cut();
    }

    /// Closes every connection.
    pub fn cut(&self) {
        let sockets = std::mem::take(&mut self.state().sockets);
        sockets.iter().filter_map(Weak::upgrade).for_each(|it| it.close());
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic")
}

/// Takes one connection. Returns false if none is waiting.
fn accept(state: &Arc<Mutex<State>>, target: &str) -> bool {
    let mut locked = lock(state);
    let client = match locked.listener.as_ref().map(TcpListener::accept) {
        Some(Ok((client, _))) => client,
        Some(Err(error)) if error.kind() != ErrorKind::WouldBlock => panic!("accept: {error}"),
        _ => return false,
    };
    let server = TcpStream::connect(target).expect("the real server");
    [&client, &server].iter().for_each(|it| it.set_nodelay(true).expect("a socket option"));
    let pending = Mutex::default();
    let connection = Arc::new(Connection { state: state.clone(), client, server, pending });
    locked.sockets.push(Arc::downgrade(&connection));
    for forward in [Connection::forward_request, Connection::forward_reply] {
        let connection = connection.clone();
        std::thread::spawn(move || {
            while forward(&connection).is_ok() {}
            connection.close();
        });
    }
    true
}

impl Connection {
    fn close(&self) {
        // Either side may be gone already.
        let _ = (self.client.shutdown(Shutdown::Both), self.server.shutdown(Shutdown::Both));
    }

    fn fault(&self, stage: Stage, to: &Request, acts: impl Fn(&Fault) -> bool) -> Option<Fault> {
        let place = to.place.as_ref().map(|(stream, topic, id)| (&**stream, &**topic, *id));
        let subject = Subject { op: to.op, place, connection: 0, request: 0, now: 0 };
        lock(&self.state).faults.take(stage, &subject, acts)
    }

    fn forward_request(&self) -> io::Result<()> {
        let frame = read_frame(&self.client)?;
        let header = RequestHeader::parse(&frame).ok().flatten().ok_or(ErrorKind::InvalidData)?;
        if frame.len() > lock(&self.state).frame_limit {
            return Err(ErrorKind::InvalidData.into());
        }
        let request = Request::of(&header, &frame[HEADER_LEN..]);
        match self.fault(Stage::Request, &request, |_| true) {
            None => {
                lock(&self.pending).insert(header.request, request);
                (&self.server).write_all(&frame)
            }
            Some(Fault::DropRequest) => Ok(()),
            Some(Fault::Reject { code: status, applied: false }) => {
                let RequestHeader { client, request, operation, .. } = header;
                let size = HEADER_LEN as u32;
                let reply =
                    ReplyHeader { size, client, request, operation, status, ..Default::default() };
                self.reply(&reply.encode())
            }
            Some(other) => panic!("a relay cannot cause {other:?}"),
        }
    }

    fn forward_reply(&self) -> io::Result<()> {
        let mut frame = read_frame(&self.server)?;
        let request = match ServerHeader::parse(&frame) {
            Ok(Some(ServerHeader::Reply(reply))) => {
                lock(&self.pending).remove(&reply.request).filter(|_| reply.status == 0)
            }
            _ => None,
        };
        let Some(request) = request else { return self.reply(&frame) };
        let acts = |fault: &Fault| match *fault {
            Fault::CorruptRecord { offset } => byte_of_message(&frame, offset).is_some(),
            _ => true,
        };
        match self.fault(Stage::Result, &request, acts) {
            None => {}
            Some(Fault::EmptyConfirmation) => {
                frame.truncate(HEADER_LEN);
                frame[SIZE_AT].copy_from_slice(&(HEADER_LEN as u32).to_le_bytes());
            }
            Some(Fault::CorruptRecord { offset }) => {
                let at = byte_of_message(&frame, offset).expect("it was just found");
                frame[at] ^= 0x40;
            }
            Some(other) => panic!("a relay cannot cause {other:?}"),
        }
        match self.fault(Stage::Delivery, &request, |_| true) {
            None => {}
            Some(Fault::Slow(delay)) => std::thread::sleep(delay),
            Some(Fault::DropReply) => return Ok(()),
            Some(Fault::HoldReply) => {
                lock(&self.state).held += 1;
                return Ok(());
            }
            Some(other) => panic!("a relay cannot cause {other:?}"),
        }
        self.reply(&frame)
    }

    fn reply(&self, frame: &[u8]) -> io::Result<()> {
        let _whole = lock(&self.pending);
        (&self.client).write_all(frame)
    }
}

impl Request {
    fn of(header: &RequestHeader, body: &[u8]) -> Request {
        let (op, place) = match (header.operation, header.code) {
            // After the length of the metadata; the partition follows its kind and length.
            (OP_SEND, _) => (Op::Send, body.get(4..).and_then(|rest| place(rest, 2))),
            // After the consumer; the partition follows a flag.
            (OP_NON_REPLICATED, POLL_MESSAGES_CODE) => {
                (Op::Poll, body.get(1..).and_then(identifier).and_then(|(_, rest)| place(rest, 1)))
            }
            (OP_REGISTER, _) => (Op::Login, None),
            _ => (Op::Other, None),
        };
        Request { op, place }
    }
}

/// Reads a stream, a topic and, `skip` bytes later, a partition.
fn place(bytes: &[u8], skip: usize) -> Option<(String, String, u32)> {
    let (stream, rest) = identifier(bytes)?;
    let (topic, rest) = identifier(rest)?;
    Some((stream, topic, u32::from_le_bytes(*rest.get(skip..)?.first_chunk()?)))
}

fn identifier(bytes: &[u8]) -> Option<(String, &[u8])> {
    let [_kind, length, rest @ ..] = bytes else { return None };
    let (name, rest) = rest.split_at_checked(usize::from(*length))?;
    Some((String::from_utf8_lossy(name).into_owned(), rest))
}

fn read_frame(mut socket: &TcpStream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_LEN];
    socket.read_exact(&mut frame)?;
    let size = u32::from_le_bytes(frame[SIZE_AT].try_into().expect("four bytes")) as usize;
    frame.resize(size.max(HEADER_LEN), 0);
    socket.read_exact(&mut frame[HEADER_LEN..])?;
    Ok(frame)
}

/// The position in a poll's reply of the first byte of a message's payload, or else of its id.
fn byte_of_message(frame: &[u8], offset: u64) -> Option<usize> {
    let bytes = Bytes::copy_from_slice(frame.get(POLL_HEAD..)?);
    let records = record::scan(&bytes, Verify::FramingOnly).ok()?;
    let message =
        records.iter().flat_map(record::Record::messages).find(|it| it.offset == offset)?;
    let at = POLL_HEAD + (message.payload.as_ptr().addr() - bytes.as_ptr().addr());
    Some(if message.payload.is_empty() { at - 40 } else { at })
}
