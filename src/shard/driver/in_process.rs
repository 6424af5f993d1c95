//! The in-process transport: a broker in the shard's thread replaces the cluster and its socket.
//!
//! `tidegate bench` uses it to measure a capture alone. The caller that starts the daemon supplies
//! the broker ([`MakeBroker`]); no configuration selects it. The pipeline sees the same session,
//! frames and order of events as over TCP. A request is answered before the call returns, and its
//! event is handled in the next turn.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::config::ClusterPlan;
use crate::iggy_client::client::{
    BodyAction, Client, ClientOutput, SessionCache, SocketId, parse_handshake_header,
};
use crate::iggy_client::conn::{Conn, Dial};
use crate::iggy_client::event::{ClientEvent, Ticket};
use crate::iggy_wire::Request;
use crate::iggy_wire::frame::HeaderBytes;
use crate::iggy_wire::session::Outgoing;
use crate::net::error::{ConnFailure, Place};
use crate::os::queue::Sink;
use crate::time::Millis;

/// A broker that belongs to one thread.
pub trait Broker {
    /// Opens a connection and returns its id.
    fn connect(&mut self) -> u64;
    /// The reply to one frame, header first, or `None` for silence.
    fn exchange(&mut self, connection: u64, request: &Outgoing) -> Option<Vec<Bytes>>;
    /// The connection is gone.
    fn disconnect(&mut self, connection: u64);
}

/// Creates the broker that replaces a cluster, on the thread that uses it.
pub type MakeBroker = Arc<dyn Fn(&ClusterPlan) -> Box<dyn Broker> + Send + Sync>;

/// A broker that several connections of one thread share.
pub(super) type SharedBroker = Rc<RefCell<Box<dyn Broker>>>;

/// A shard's connection to Iggy, over either transport.
pub(super) enum IggyConn {
    /// A server behind a socket.
    Socket(Conn),
    /// A broker in this thread.
    InProcess(Box<InProcessConn>),
}

/// A connection to a broker in this thread. Every request is answered at once, so the client's
/// clock never advances and nothing times out.
pub(super) struct InProcessConn {
    cluster: Arc<ClusterPlan>,
    events: Sink<ClientEvent>,
    broker: SharedBroker,
    client: RefCell<Client>,
    /// The broker's id of each open socket.
    connections: RefCell<BTreeMap<SocketId, u64>>,
}

const NOW: Millis = Millis(0);

impl IggyConn {
    /// See [`Conn::call`].
    pub fn call(&self, ticket: Ticket, call: Request, reply_limit: u32, timeout: Duration) {
        match self {
            IggyConn::Socket(conn) => conn.call(ticket, call, reply_limit, timeout),
            IggyConn::InProcess(conn) => conn.call(ticket, call, reply_limit),
        }
    }

    /// See [`Conn::close`].
    pub fn close(&self) {
        match self {
            IggyConn::Socket(conn) => conn.close(),
            IggyConn::InProcess(conn) => conn.drive(Client::close),
        }
    }
}

impl InProcessConn {
    /// Connects and logs in. When this returns, `ConnUp` or `ConnDown` is already in the event
    /// queue.
    pub fn open(dial: &Dial, session_cache: SessionCache, broker: SharedBroker) -> InProcessConn {
        let cluster = dial.cluster.clone();
        let events = dial.events.clone();
        let client = RefCell::new(dial.new_client(session_cache));
        let connections = RefCell::default();
        let opened = InProcessConn { cluster, events, broker, client, connections };
        opened.drive(|_, _| ());
        opened
    }

    fn call(&self, ticket: Ticket, call: Request, reply_limit: u32) {
        let timeout = self.cluster.request_timeout;
        self.drive(|client, now| client.send_call(now, ticket, call, reply_limit, timeout));
    }

    /// Calls the client, and performs outputs until it has none.
    fn drive(&self, call: impl FnOnce(&mut Client, Millis)) {
        let client = &mut *self.client.borrow_mut();
        call(client, NOW);
        while let Some(output) = client.poll_output() {
            let (socket, outcome) = match output {
                ClientOutput::Open { socket, address } => {
                    (socket, self.log_in(client, socket, address))
                }
                ClientOutput::Write { socket, frame, .. } => {
                    (socket, self.write(client, socket, frame))
                }
                ClientOutput::Reset { socket } => (socket, Err(ConnFailure::Closed)),
                ClientOutput::Event(event) => {
                    (self.events)(event);
                    continue;
                }
                ClientOutput::ConnEvent(_)
                | ClientOutput::Stray { .. }
                | ClientOutput::NodeUnreachable(_) => {
                    continue;
                }
            };
            if let Err(cause) = outcome
                && let Some(connection) = self.connections.borrow_mut().remove(&socket)
            {
                self.broker.borrow_mut().disconnect(connection);
                client.handle_closed(NOW, socket, cause);
            }
        }
    }

    fn log_in(&self, client: &mut Client, socket: SocketId, address: Arc<str>) -> ExchangeResult {
        self.connections.borrow_mut().insert(socket, self.broker.borrow_mut().connect());
        let login = client.encode_handshake(socket, &self.cluster.credentials)?;
        let (header, body) = self.exchange(socket, login)?;
        if !client.handle_handshake(socket, parse_handshake_header(&address, &header)?.0, body)? {
            return Err(protocol_violation("another reply than that to the login"));
        }
        client.handle_opened(NOW, socket, Place { address, peer: "inside".into() });
        Ok(())
    }

    fn write(&self, client: &mut Client, socket: SocketId, frame: Outgoing) -> ExchangeResult {
        let (header, body) = self.exchange(socket, frame)?;
        match client.handle_header(NOW, socket, &header) {
            BodyAction::Read(_) => client.handle_body(NOW, socket, body),
            BodyAction::Start { .. } | BodyAction::Discard(_) => {
                return Err(protocol_violation("a reply to another request"));
            }
            BodyAction::None => {}
        }
        Ok(())
    }

    /// Sends one frame and returns the reply.
    fn exchange(&self, socket: SocketId, frame: Outgoing) -> ExchangeResult<(HeaderBytes, Bytes)> {
        let connection = *self.connections.borrow().get(&socket).ok_or(ConnFailure::Closed)?;
        let reply = self.broker.borrow_mut().exchange(connection, &frame);
        let reply = reply.ok_or_else(|| protocol_violation("the broker did not answer"))?;
        let (header, body) =
            reply.split_first().ok_or_else(|| protocol_violation("an empty reply"))?;
        let header = *header.first_chunk().ok_or_else(|| protocol_violation("half a header"))?;
        Ok(match body {
            [whole] => (header, whole.clone()),
            pieces => (header, Bytes::from(pieces.concat())),
        })
    }
}

/// The result of an exchange with the broker. An error closes the socket.
type ExchangeResult<T = ()> = Result<T, ConnFailure>;

fn protocol_violation(why: &str) -> ConnFailure {
    ConnFailure::Protocol(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Credentials;
    use crate::iggy_client::event::{ConnId, Failure};
    use crate::iggy_wire::frame::OP_REGISTER;
    use crate::iggy_wire::{Reply, Request};
    use crate::loopback::{InProcessBroker, Tally};
    use crate::net::error::ConnFailure;
    use crate::net::resolve::{Resolver, ResolverThread};
    use crate::os::queue::EventQueue;
    use crate::os::runtime::{IoDriver, Runtimes};

    /// A broker that accepts logins and answers no other request.
    struct Mute(InProcessBroker);

    impl Broker for Mute {
        fn connect(&mut self) -> u64 {
            self.0.connect()
        }
        fn exchange(&mut self, connection: u64, request: &Outgoing) -> Option<Vec<Bytes>> {
            (request.head[176] == OP_REGISTER)
                .then(|| self.0.exchange(connection, request))
                .flatten()
        }
        fn disconnect(&mut self, connection: u64) {
            self.0.disconnect(connection);
        }
    }

    fn broker() -> InProcessBroker {
        InProcessBroker::new(("iggy".into(), "iggy".into()), Tally::default())
    }

    /// A connection that has just been opened, in a runtime because a [`Dial`] needs one.
    fn opened(
        broker: impl Broker + 'static,
        password: &str,
        then: impl FnOnce(&InProcessConn, &mut dyn FnMut() -> Vec<ClientEvent>),
    ) {
        let plan = ClusterPlan {
            key: "sink".into(),
            addresses: vec!["127.0.0.1:1".into()],
            credentials: Credentials::Password {
                username: "iggy".into(),
                password: password.into(),
            },
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(5),
            settle: crate::config::Settle::always(Duration::from_secs(2)),
            allow_untested_server: false,
            access: Default::default(),
        };
        let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build().expect("a runtime");
        runtime.block_on(async {
            let queue: Rc<EventQueue<ClientEvent>> = Rc::default();
            let events = queue.sink();
            let resolver = Resolver::new(ResolverThread::start().expect("a thread"));
            let resolver = resolver.expect("a resolver");
            let dial =
                Dial { conn: ConnId(3), cluster: Arc::new(plan), node: None, events, resolver };
            let conn = InProcessConn::open(
                &dial,
                SessionCache::default(),
                Rc::new(RefCell::new(Box::new(broker))),
            );
            let mut seen = || {
                let mut events = Vec::new();
                queue.take_inputs(&mut events);
                events
            };
            then(&conn, &mut seen);
        });
    }

    #[test]
    fn every_request_has_one_reply_and_every_connection_one_end() {
        opened(broker(), "iggy", |conn, seen| {
            let up = seen();
            assert!(matches!(&up[..], [ClientEvent::ConnUp { conn: ConnId(3), .. }]), "{up:?}");
            let create = Request::CreateStream { stream: "s".into() };
            conn.call(Ticket(1), create.clone(), 4096);
            conn.call(Ticket(2), create.clone(), 4096);
            let replies = seen();
            let [ClientEvent::Replied { ticket: Ticket(1), result: Ok(Reply::Done), .. }, again] =
                &replies[..]
            else {
                panic!("{replies:?}")
            };
            let refused = ClientEvent::replied(Ticket(2), Err(Failure::Refused(1012)));
            assert_eq!(format!("{again:?}"), format!("{refused:?}"));
            conn.drive(Client::close);
            conn.drive(Client::close);
            conn.call(Ticket(3), create, 4096);
            let end = seen();
            let [
                ClientEvent::ConnDown { cause: ConnFailure::Closed, .. },
                ClientEvent::Replied { ticket: Ticket(3), result: Err(Failure::Lost), .. },
            ] = &end[..]
            else {
                panic!("{end:?}")
            };
        });
    }

    #[test]
    fn a_refused_login_is_the_end_of_the_connection() {
        opened(broker(), "wrong", |conn, seen| {
            let end = seen();
            let [ClientEvent::ConnDown { cause: ConnFailure::Login { .. }, .. }] = &end[..] else {
                panic!("{end:?}")
            };
            conn.drive(Client::close);
            assert!(seen().is_empty(), "it has ended already");
        });
    }

    #[test]
    fn silence_and_replies_beyond_their_limit_end_the_connection() {
        opened(Mute(broker()), "iggy", |conn, seen| {
            assert!(matches!(&seen()[..], [ClientEvent::ConnUp { .. }]));
            conn.call(Ticket(1), Request::Ping, 4096);
            let end = seen();
            let [
                ClientEvent::Replied { ticket: Ticket(1), result: Err(_), .. },
                ClientEvent::ConnDown { cause: ConnFailure::Protocol(_), .. },
            ] = &end[..]
            else {
                panic!("{end:?}")
            };
        });
        opened(broker(), "iggy", |conn, seen| {
            assert!(matches!(&seen()[..], [ClientEvent::ConnUp { .. }]));
            conn.call(Ticket(1), Request::Ping, 255);
            let end = seen();
            let [
                ClientEvent::Replied { result: Err(Failure::TooLarge { size: 256 }), .. },
                ClientEvent::ConnDown {
                    cause: ConnFailure::TooLarge { size: 256, limit: 255 },
                    ..
                },
            ] = &end[..]
            else {
                panic!("{end:?}")
            };
        });
    }
}
