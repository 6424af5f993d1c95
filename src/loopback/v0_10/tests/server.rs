//! Tests long polls, commits that are held back, and session leases over real TCP connections.
#![allow(clippy::disallowed_methods, reason = "a test client is a socket")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::super::DEFERRED_POLL;
use super::reads::{MIB, count, deferred};
use super::*;
use crate::loopback::testing::eventually;
use crate::loopback::{Control, Message, Producer, Restart, Server, ServerOptions};

const MOMENT: Duration = Duration::from_millis(1);

/// A server with one partition, and a client that has logged in.
struct Peer {
    _server: Server,
    control: Control,
    socket: TcpStream,
    client: Client,
}

impl Peer {
    fn new() -> Peer {
        let server = Server::start(ServerOptions::default()).expect("a free port");
        server.control().create_topic(STREAM, TOPIC, 1);
        let server = server.with_version(ServerVersion::V0_10);
        let socket = TcpStream::connect(server.address()).expect("a connection");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a live socket");
        let client = Client { connection: 0, id: 1, session: 0, incarnation: 0, minimum_op: 0 };
        let mut peer = Peer { control: server.control(), _server: server, socket, client };
        peer.write(Operation::Register, 0, 0, &login(PROTOCOL, 1));
        peer.client.session = peer.read().expect("a session").number(256 + 8);
        peer.write(Operation::NonReplicated, ROUTE, 1, &[names(), vec![0; 4]].concat());
        peer.client.incarnation = peer.read().expect("a route").number(256);
        peer
    }

    fn write(&self, operation: Operation, code: u32, request: u64, body: &[u8]) {
        let frame = self.client.frame(operation, code, request, body);
        (&self.socket).write_all(&frame).expect("a live socket");
    }

    /// `None` if the connection ends first.
    fn read(&self) -> Option<Reply> {
        let mut frame = vec![0; 256];
        (&self.socket).read_exact(&mut frame).ok()?;
        frame.resize((&frame[48..]).get_u32_le() as usize, 0);
        (&self.socket).read_exact(&mut frame[256..]).ok()?;
        Some(Reply(frame))
    }

    fn poll(&self, request: u64, wait: u64) {
        self.write(Operation::NonReplicated, DEFERRED_POLL, request, &deferred(0, wait, 1, MIB));
    }

    /// Appends one message with a producer section.
    fn append(&self) {
        let payload = "m".into();
        let user_headers = "".into();
        let message = Message { id: 1, origin_timestamp: 1, payload, user_headers };
        let producer = Producer { id: 9, epoch: 0, sequence: 0 };
        assert_eq!(self.control.append_as(producer, STREAM, TOPIC, 0, &[message]), Ok(0));
    }
}

#[test]
fn an_append_and_a_deadline_answer_parked_polls_out_of_order() {
    let peer = Peer::new();
    peer.poll(2, 30 * SECOND);
    peer.poll(3, 1000);
    let reply = peer.read().expect("a reply");
    assert_eq!((reply.number(200), count(&reply), peer.control.parked_reads()), (3, Ok(0), 1));
    peer.append();
    let reply = peer.read().expect("a reply");
    assert_eq!((reply.number(200), count(&reply), reply.body()[40 + 52]), (2, Ok(1), 1));
    assert_eq!(peer.control.dump(STREAM, TOPIC, 0, 0, 9).map(|stored| stored.len()), Ok(1));
}

#[test]
fn a_session_survives_a_restart_but_not_its_lease() {
    let peer = Peer::new();
    peer.control.restart(Restart::default()).expect("the same port");
    assert_eq!(peer.control.sessions(), 1);
    peer.control.behaviour(|behaviour| behaviour.lease = 50 * MOMENT);
    eventually("the lease ends", || peer.control.sessions() == 0);
}

#[test]
fn the_faults_of_a_reply_act_on_a_parked_poll() {
    let with = |fault| {
        let peer = Peer::new();
        peer.poll(2, 30 * SECOND);
        eventually("the poll is parked", || peer.control.parked_reads() == 1);
        peer.control.fault_once(fault, Scope::polls().topic(STREAM, TOPIC).partition(0));
        peer.append();
        assert_eq!(peer.control.applied_faults().len(), 1, "{fault:?}");
        assert_eq!(peer.control.release_held(), usize::from(fault == Fault::HoldReply));
        peer.read()
    };
    let slowly = Fault::SlowReply { piece: 200, every: MOMENT };
    for fault in [Fault::HoldReply, Fault::Slow(MOMENT), slowly] {
        assert_eq!(with(fault).map(|reply| count(&reply)), Some(Ok(1)), "{fault:?}");
    }
    assert_eq!(with(Fault::CutMidFrame { after: 300 }), None);
    assert_ne!(with(Fault::StrayReply).expect("a reply").number(200), 2);
    assert_ne!(with(Fault::CorruptRecord { offset: 0 }).expect("a reply").0.last(), Some(&b'm'));
}

#[test]
fn a_held_commit_is_answered_on_its_connection() {
    let peer = Peer::new();
    peer.control.behaviour(|behaviour| behaviour.hold_commits = true);
    for request in [2, 3] {
        peer.write(Operation::SendMessages, 0, request, &send_body(0, 1, 2));
    }
    let refused = peer.read().expect("a reply");
    assert_eq!((refused.number(200), refused.confirmed()), (3, Err(58)));
    peer.control.behaviour(|behaviour| behaviour.hold_commits = false);
    let reply = peer.read().expect("a reply");
    assert_eq!((reply.number(200), reply.confirmed()), (2, Ok(0)));
    eventually("both are answered", || peer.control.unacked_sends() == 0);
}

#[test]
fn a_forgotten_producer_begins_again_at_sequence_0() {
    let peer = Peer::new();
    let send = |request| {
        peer.write(Operation::SendMessages, 0, request, &writes::produced(0, 0, 2));
        peer.read().expect("a reply").confirmed()
    };
    assert_eq!([2, 3].map(send), [Ok(0), Ok(0)]);
    peer.control.forget_producers(STREAM, TOPIC, 0).expect("a partition");
    assert_eq!(send(4), Ok(2));
}
