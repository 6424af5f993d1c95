//! One connection against a scripted server, over io_uring and over epoll.

mod dial;
mod silence;

use std::future::Future;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::config::{ClusterPlan, Credentials, Settle};
use crate::iggy_client::conn::{Conn, Dial};
use crate::iggy_client::event::{ClientEvent, ConnId, Failure, Ticket};
use crate::iggy_wire::{PollFrom, Reply, Request};
use crate::net::error::ConnFailure;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::os::queue::EventQueue;
use crate::os::runtime::{IoDriver, Runtimes};

const LOGIN_REPLY: &[u8] = include_bytes!("../../golden/iggy/raw_010_c1_rep_op1_status0.bin");
const BAD_LOGIN: &[u8] = include_bytes!("../../golden/iggy/raw_006_c1_evict9.bin");
const LONG: Duration = Duration::from_secs(10);
const SHORT: Duration = Duration::from_millis(150);

// ---------------------------------------------------------------- the server's side

struct Peer {
    stream: TcpStream,
}

struct Frame {
    header: Vec<u8>,
    body: Vec<u8>,
}

impl Frame {
    fn number(&self) -> u64 {
        u64::from_le_bytes(self.header[168..176].try_into().unwrap())
    }
    fn operation(&self) -> u8 {
        self.header[176]
    }
    fn code(&self) -> u32 {
        u32::from_le_bytes(self.header[196..200].try_into().unwrap())
    }
    fn is_ping(&self) -> bool {
        self.operation() == 2 && self.code() == 1
    }
}

fn reply_bytes(number: u64, operation: u8, status: u32, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; 256];
    frame[48..52].copy_from_slice(&(256 + body.len() as u32).to_le_bytes());
    frame[60] = 8;
    frame[200..208].copy_from_slice(&number.to_le_bytes());
    frame[208] = operation;
    frame[216..220].copy_from_slice(&status.to_le_bytes());
    frame.extend_from_slice(body);
    frame
}

fn eviction(reason: u8) -> Vec<u8> {
    let mut frame = vec![0; 256];
    frame[48..52].copy_from_slice(&256_u32.to_le_bytes());
    frame[60] = 13;
    frame[255] = reason;
    frame
}

fn polled(blob: usize) -> Vec<u8> {
    let mut body = Vec::new();
    body.extend_from_slice(&0_u32.to_le_bytes());
    body.extend_from_slice(&7_u64.to_le_bytes());
    body.extend_from_slice(&u32::from(blob > 0).to_le_bytes());
    body.resize(body.len() + blob, 0xAB);
    body
}

impl Peer {
    fn accept(listener: &TcpListener) -> Peer {
        Peer { stream: listener.accept().expect("a connection").0 }
    }
    fn frame(&mut self) -> Frame {
        self.try_frame().expect("a frame")
    }
    fn try_frame(&mut self) -> Option<Frame> {
        let mut header = vec![0; 256];
        self.stream.read_exact(&mut header).ok()?;
        let size = u32::from_le_bytes(header[48..52].try_into().unwrap()) as usize;
        let mut body = vec![0; size - 256];
        self.stream.read_exact(&mut body).ok()?;
        Some(Frame { header, body })
    }
    fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("written");
    }
    fn reply(&mut self, to: &Frame, body: &[u8]) {
        self.write(&reply_bytes(to.number(), to.operation(), 0, body));
    }
    fn login(&mut self) {
        assert_eq!(self.frame().operation(), 1);
        self.write(LOGIN_REPLY);
    }
    /// How the connection ended: true for a reset, false for an orderly end.
    fn ended_by_reset(&mut self) -> bool {
        let mut rest = vec![0; 65536];
        loop {
            match self.stream.read(&mut rest) {
                Ok(0) => return false,
                Ok(_) => {}
                Err(error) => return error.raw_os_error() == Some(libc::ECONNRESET),
            }
        }
    }
}

fn serve(script: impl FnOnce(TcpListener) + Send + 'static) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    (address, thread::spawn(move || script(listener)))
}

fn serve_one(script: impl FnOnce(Peer) + Send + 'static) -> (String, JoinHandle<()>) {
    serve(move |listener| script(Peer::accept(&listener)))
}

// ---------------------------------------------------------------- our side

fn cluster(addresses: &[&str]) -> ClusterPlan {
    ClusterPlan {
        key: "test".into(),
        addresses: addresses.iter().map(|a| (*a).to_owned()).collect(),
        credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
        connect_timeout: Duration::from_secs(5),
        request_timeout: Duration::from_millis(200),
        settle: Settle::always(Duration::from_secs(2)),
        allow_untested_server: false,
        access: Default::default(),
    }
}

struct Client {
    conn: Conn,
    events: Rc<EventQueue<ClientEvent>>,
}

impl Client {
    fn open(plan: ClusterPlan) -> Client {
        let events = Rc::new(EventQueue::default());
        let thread = ResolverThread::start().expect("a thread");
        let resolver = Resolver::new(thread).expect("a mailbox");
        Client::with(plan, events, resolver)
    }
    fn with(
        plan: ClusterPlan,
        events: Rc<EventQueue<ClientEvent>>,
        resolver: Rc<Resolver>,
    ) -> Client {
        let cluster = Arc::new(plan);
        let conn = ConnId(1);
        let events_here = events.sink();
        let dial = Dial { conn, cluster, node: None, events: events_here, resolver };
        let conn = Conn::open(dial, Default::default());
        Client { conn, events }
    }
    async fn up(address: &str) -> Client {
        let client = Client::open(cluster(&[address]));
        client.expect_up().await;
        client
    }
    async fn expect_up(&self) {
        match self.next().await {
            ClientEvent::ConnUp { conn: ConnId(1), server_version, .. } => {
                assert_eq!(server_version, "0.9.0-edge.5");
            }
            other => panic!("not up: {other:?}"),
        }
    }
    async fn next(&self) -> ClientEvent {
        monoio::time::timeout(LONG, self.next_event()).await.expect("an event in time")
    }
    /// Leaves out news such as a measured round trip.
    async fn next_event(&self) -> ClientEvent {
        loop {
            match self.events.next_input().await {
                ClientEvent::Conn(_) => {}
                event => return event,
            }
        }
    }
    async fn down(&self) -> ConnFailure {
        match self.next().await {
            ClientEvent::ConnDown { conn: ConnId(1), cause } => cause,
            other => panic!("not down: {other:?}"),
        }
    }
    async fn replied(&self, ticket: u64) -> Result<Reply, Failure> {
        match self.next().await {
            ClientEvent::Replied { ticket: Ticket(seen), result, .. } => {
                assert_eq!(seen, ticket);
                result
            }
            other => panic!("not a reply: {other:?}"),
        }
    }
    fn poll(&self, ticket: u64, reply_limit: u32, timeout: Duration) {
        let request = Request::Poll {
            stream: "s".into(),
            topic: "t".into(),
            partition: 0,
            from: PollFrom::Offset(0),
            count: 10,
        };
        self.conn.call(Ticket(ticket), request, reply_limit, timeout);
    }
    fn send(&self, ticket: u64, timeout: Duration) {
        self.conn.call(Ticket(ticket), sample_send(), 4096, timeout);
    }
}

/// A send with the record of a recorded poll reply.
fn sample_send() -> Request {
    use crate::iggy_wire::record::{Verify, scan};
    let golden: &[u8] = include_bytes!("../../golden/iggy/raw_046_c1_rep_op2_status0.bin");
    let records = scan(&golden[256 + 16..].to_vec().into(), Verify::Full).expect("good records");
    Request::Send {
        stream: "s".into(),
        topic: "t".into(),
        to: crate::iggy_wire::SendTo::Partition(0),
        record: records[0].relay(),
    }
}

/// A send of one message with a payload of `len` bytes; its checksums are wrong.
fn large_send(len: usize) -> Request {
    use crate::iggy_wire::record::{Verify, scan};
    let mut record = vec![0; 256 + 48 + len];
    record[32..40].copy_from_slice(&(256 + 48 + len as u64).to_le_bytes());
    record[48..52].copy_from_slice(&1_u32.to_le_bytes());
    record[256 + 36..256 + 40].copy_from_slice(&(len as u32).to_le_bytes());
    let records = scan(&record.into(), Verify::FramingOnly).expect("well framed");
    Request::Send {
        stream: "s".into(),
        topic: "t".into(),
        to: crate::iggy_wire::SendTo::Partition(0),
        record: records[0].relay(),
    }
}

/// Runs the same test over both drivers.
fn on_both<F: Future<Output = ()>>(test: impl Fn() -> F + Sync) {
    thread::scope(|scope| {
        for driver in [IoDriver::Uring, IoDriver::Epoll] {
            let test = &test;
            scope.spawn(move || {
                let (mut runtime, got) = Runtimes::new(driver).build().expect("a runtime");
                assert!(driver == IoDriver::Uring || got == IoDriver::Epoll);
                runtime.block_on(test());
            });
        }
    });
}

// ---------------------------------------------------------------- tests

#[test]
fn a_reply_finds_its_ticket_whatever_the_order() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let (first, second) = (peer.frame(), peer.frame());
            peer.reply(&second, &polled(3));
            peer.reply(&first, &polled(0));
            assert!(peer.ended_by_reset());
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        client.poll(2, 4096, LONG);
        match client.replied(2).await {
            Ok(Reply::Polled(polled)) => {
                assert_eq!((polled.current_offset, polled.records.len()), (7, 3));
            }
            other => panic!("{other:?}"),
        }
        assert!(client.replied(1).await.is_ok());
        client.conn.close();
        assert_eq!(client.down().await, ConnFailure::Closed);
        server.join().expect("the server saw what it should");
    });
}

#[test]
fn bytes_may_come_one_by_one() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.stream.set_nodelay(true).expect("a socket");
            let login = peer.frame();
            assert_eq!(login.operation(), 1);
            for byte in LOGIN_REPLY {
                peer.write(&[*byte]);
            }
            let poll = peer.frame();
            for byte in reply_bytes(poll.number(), poll.operation(), 0, &polled(40)) {
                peer.write(&[byte]);
                thread::sleep(Duration::from_micros(200));
            }
        });
        let client = Client::up(&address).await;
        client.poll(9, 4096, LONG);
        assert!(matches!(client.replied(9).await, Ok(Reply::Polled(p)) if p.records.len() == 40));
        server.join().expect("served");
    });
}

#[test]
fn a_slow_reader_gets_every_byte_of_many_sends() {
    on_both(|| async {
        const SENDS: u64 = 300;
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let mut bodies = Vec::new();
            for n in 0..SENDS {
                if n % 50 == 0 {
                    thread::sleep(Duration::from_millis(20));
                }
                let frame = peer.frame();
                bodies.push(frame.body.clone());
                let mut confirmation = 1_u32.to_le_bytes().to_vec();
                confirmation.extend_from_slice(&[0; 12]);
                confirmation.extend_from_slice(&n.to_le_bytes());
                peer.reply(&frame, &confirmation);
            }
            assert!(bodies.iter().all(|body| *body == bodies[0]));
        });
        let client = Client::up(&address).await;
        for ticket in 0..SENDS {
            client.send(ticket, LONG);
        }
        for ticket in 0..SENDS {
            match client.replied(ticket).await {
                Ok(Reply::Sent { base_offset }) => assert_eq!(base_offset, Some(ticket)),
                other => panic!("{other:?}"),
            }
        }
        server.join().expect("served");
    });
}

#[test]
fn a_large_reply_arrives_whole() {
    on_both(|| async {
        const BLOB: usize = 20 * 1024 * 1024;
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let poll = peer.frame();
            peer.reply(&poll, &polled(BLOB));
        });
        let client = Client::up(&address).await;
        client.poll(1, BLOB as u32 + 4096, LONG);
        match client.replied(1).await {
            Ok(Reply::Polled(polled)) => {
                assert_eq!(polled.records.len(), BLOB);
                assert!(polled.records.iter().all(|byte| *byte == 0xAB));
            }
            other => panic!("{other:?}"),
        }
        server.join().expect("served");
    });
}

#[test]
fn a_reply_over_its_limit_is_not_read_and_ends_the_connection() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let (first, second) = (peer.frame(), peer.frame());
            let _ = (first, &second);
            let header = &reply_bytes(second.number(), 2, 0, &polled(1_000_000))[..256];
            peer.write(header);
            assert!(peer.ended_by_reset());
        });
        let client = Client::up(&address).await;
        client.poll(1, 2_000_000, LONG);
        client.poll(2, 5000, LONG);
        let size = 256 + 16 + 1_000_000;
        assert_eq!(client.replied(2).await.expect_err("too large"), Failure::TooLarge { size });
        assert_eq!(client.replied(1).await.expect_err("lost"), Failure::Lost);
        assert_eq!(client.down().await, ConnFailure::TooLarge { size, limit: 5000 });
        server.join().expect("reset");
    });
}

#[test]
fn an_eviction_fails_what_is_outstanding_first() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            peer.frame();
            peer.frame();
            peer.write(&eviction(13));
            assert!(peer.ended_by_reset());
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        client.poll(2, 4096, LONG);
        assert_eq!(client.replied(1).await.expect_err("evicted"), Failure::Lost);
        assert_eq!(client.replied(2).await.expect_err("evicted"), Failure::Lost);
        assert_eq!(client.down().await, ConnFailure::Evicted(13));
        server.join().expect("reset");
    });
}

#[test]
fn a_stray_reply_is_counted_and_answers_nothing() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let poll = peer.frame();
            peer.write(&reply_bytes(4711, 2, 0, &polled(100_000)));
            peer.reply(&poll, &polled(5));
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        assert!(matches!(client.replied(1).await, Ok(Reply::Polled(p)) if p.records.len() == 5));
        assert_eq!(client.conn.strays(), 1);
        server.join().expect("served");
    });
}

#[test]
fn a_connection_cut_inside_a_frame_loses_what_is_outstanding() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let poll = peer.frame();
            let reply = reply_bytes(poll.number(), poll.operation(), 0, &polled(1000));
            peer.write(&reply[..700]);
            peer.stream.shutdown(Shutdown::Both).expect("a socket");
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        assert_eq!(client.replied(1).await.expect_err("cut"), Failure::Lost);
        assert!(matches!(client.down().await, ConnFailure::Lost(_)));
        server.join().expect("served");
    });
}

#[test]
fn a_reply_that_does_not_decode_ends_the_connection() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let poll = peer.frame();
            peer.reply(&poll, &[1, 2, 3]);
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        assert!(matches!(client.replied(1).await, Err(Failure::Malformed(_))));
        assert!(matches!(client.down().await, ConnFailure::Protocol(_)));
        server.join().expect("served");
    });
}

#[test]
fn a_refusal_carries_the_servers_code() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            let poll = peer.frame();
            peer.write(&reply_bytes(poll.number(), 2, 2010, &[]));
        });
        let client = Client::up(&address).await;
        client.poll(1, 4096, LONG);
        assert_eq!(client.replied(1).await.expect_err("no topic"), Failure::Refused(2010));
        server.join().expect("served");
    });
}

#[test]
fn a_request_on_a_closed_connection_is_lost_at_once() {
    on_both(|| async {
        let (address, server) = serve_one(|mut peer| {
            peer.login();
            peer.ended_by_reset();
        });
        let client = Client::up(&address).await;
        client.conn.close();
        client.poll(1, 4096, LONG);
        assert_eq!(client.replied(1).await.expect_err("closed"), Failure::Lost);
        assert_eq!(client.down().await, ConnFailure::Closed);
        server.join().expect("served");
    });
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("proc").count()
}

/// Counts descriptors, so it must not run beside other tests: it starts itself again alone.
#[test]
fn descriptors_return_to_the_start_after_200_connections() {
    const ALONE: &str = "TIDEGATE_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let me = std::env::current_exe().expect("a path");
        let status = std::process::Command::new(me)
            .arg("descriptors_return_to_the_start_after_200_connections")
            .env(ALONE, "1")
            .status()
            .expect("started");
        assert!(status.success());
        return;
    }
    for driver in [IoDriver::Uring, IoDriver::Epoll] {
        let (mut runtime, _) = Runtimes::new(driver).build().expect("a runtime");
        runtime.block_on(connect_and_close_200_times());
    }
}

async fn connect_and_close_200_times() {
    let (address, server) = serve(|listener| {
        for round in 0..201 {
            let mut peer = Peer::accept(&listener);
            match round % 3 {
                0 => {
                    peer.login();
                    peer.try_frame();
                    peer.ended_by_reset();
                }
                1 => drop(peer),
                _ => {
                    peer.try_frame();
                    peer.ended_by_reset();
                }
            }
        }
    });
    let thread = ResolverThread::start().expect("a thread");
    let resolver = Resolver::new(thread).expect("a mailbox");
    let events = Rc::new(EventQueue::default());
    let mut before = 0;
    for round in 0..201 {
        let mut plan = cluster(&[&address]);
        // Only the peer that never answers is to time out.
        plan.connect_timeout = if round % 3 == 2 { Duration::from_millis(30) } else { LONG };
        let client = Client::with(plan, events.clone(), resolver.clone());
        if round % 3 == 0 {
            client.expect_up().await;
            client.poll(1, 4096, LONG);
            monoio::time::sleep(Duration::from_millis(1)).await;
            client.conn.close();
            assert_eq!(client.replied(1).await.expect_err("closed"), Failure::Lost);
        }
        client.down().await;
        if round == 0 {
            monoio::time::sleep(Duration::from_millis(20)).await;
            before = open_descriptors();
        }
    }
    server.join().expect("served");
    monoio::time::sleep(Duration::from_millis(20)).await;
    let after = open_descriptors();
    // The listener and the last accepted socket of the server are gone by now.
    assert!(after <= before, "{before} descriptors became {after}");
}
