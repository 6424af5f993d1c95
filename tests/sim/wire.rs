//! The daemon's connections to Iggy clusters: real sessions over the brokers' cores, ending in
//! the ways the driver reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::config::ClusterPlan;
use crate::iggy_wire::session::{Delivery, Outgoing, Session};
use crate::iggy_wire::{Request, SendTo};
use crate::loopback::core::{Delivery as How, Effect};
use crate::loopback::frame::Frame;
use crate::shard::event::{ConnError, ConnId, Event, Failure, Place, Ticket};
use bytes::Bytes;

use crate::sim::agenda::{Due as Agendum, Owner};
use crate::sim::cluster::{self, Cluster, credentials, inbound};
use crate::sim::faults::{Fault, reach_of};
use crate::sim::world::World;

/// On a connection, by its number.
#[derive(Debug)]
pub enum Due {
    Frame {
        link: u64,
        frame: Frame,
    },
    /// Some request may have waited long enough.
    Watch {
        link: u64,
    },
    Dead {
        link: u64,
    },
    /// The login may have waited long enough.
    Login {
        link: u64,
    },
}

struct Flight {
    ticket: Ticket,
    limit: u32,
    deadline: u64,
    sends: Option<Sending>,
}

struct Sending {
    /// Stream, topic and partition, unless the server picks it.
    to: Option<(Arc<str>, Arc<str>, u32)>,
    /// What the send refers to, and a copy of it: the buffer is not to change meanwhile (I3).
    parts: Vec<Bytes>,
    copy: Vec<u8>,
}

struct Link {
    owner: Owner,
    conn: ConnId,
    cluster: usize,
    node: usize,
    address: Arc<str>,
    transport: u64,
    session: Session,
    flights: BTreeMap<u64, Flight>,
    watched: bool,
    /// A send timed out: the connection is ending.
    dying: bool,
}

/// Every connection of one process.
#[derive(Default)]
pub struct Wires {
    links: BTreeMap<u64, Link>,
    last: u64,
}

impl Wires {
    /// Some connection leads there.
    pub fn reach(&self, cluster: usize) -> bool {
        self.links.values().any(|link| link.cluster == cluster)
    }

    /// Dials; the answer is an event.
    pub fn connect(
        &mut self,
        world: &mut World,
        (owner, conn): (Owner, ConnId),
        (number, plan): (usize, &ClusterPlan),
        wanted: Option<&str>,
    ) {
        let target = &mut world.clusters[number];
        let configured = plan.addresses.iter().map(String::as_str);
        let asked: Vec<&str> = wanted.map_or_else(|| configured.collect(), |one| vec![one]);
        let node_at = |address: &str| {
            target.nodes.iter().position(|node| node.up && *node.address == *address)
        };
        let found = asked.iter().find_map(|address| Some((node_at(address)?, *address)));
        let Some((node, address)) = found else {
            let address = asked.last().map_or("none", |address| address).to_owned();
            let cause = ConnError::Dial { address, why: "refused".into() };
            let news = Agendum::News(owner, Event::ConnDown { conn, cause });
            return world.agenda.later(1, news);
        };
        let address: Arc<str> = address.into();
        let transport = target.core.connect_to(node, String::new());
        let client = world.rng.u64(1 << 32..);
        let mut session = Session::new(u128::from(client) << 64, client, credentials());
        let login = session.login().expect("a login");
        self.last += 1;
        let link = Link {
            owner,
            conn,
            cluster: number,
            node,
            address,
            transport,
            session,
            flights: BTreeMap::new(),
            watched: false,
            dying: false,
        };
        self.links.insert(self.last, link);
        let timeout = millis(plan.connect_timeout);
        world.agenda.later(timeout, Agendum::Wire(Due::Login { link: self.last }));
        self.submit(world, self.last, &login);
    }

    /// Ends a connection by the daemon's word.
    pub fn close(&mut self, world: &mut World, owner: Owner, conn: ConnId) {
        if let Some(link) = self.find(owner, conn).filter(|link| !self.links[link].dying) {
            self.end(world, link, ConnError::Closed, None);
        }
    }

    /// Sends a request; the answer is an event.
    pub fn request(
        &mut self,
        world: &mut World,
        (owner, conn): (Owner, ConnId),
        (ticket, request): (Ticket, &Request),
        limit: u32,
        timeout: Duration,
    ) {
        let Some(number) = self.find(owner, conn).filter(|link| !self.links[link].dying) else {
            let lost = Event::Replied { ticket, result: Err(Failure::Lost) };
            return world.agenda.later(0, Agendum::News(owner, lost));
        };
        let to = destination(request);
        assert!(to.is_none() || !self.is_sending(&to), "I2: two sends to {to:?} at once");
        let link = self.links.get_mut(&number).expect("it was found");
        let (id, outgoing) = link.session.request(request).expect("a request that is encoded");
        let sends = matches!(request, Request::Send { .. }).then(|| {
            let parts: Vec<Bytes> = outgoing.parts().skip(1).cloned().collect();
            let copy = parts.concat();
            Sending { to, parts, copy }
        });
        let millis = millis(timeout);
        let deadline = world.agenda.now() + millis;
        link.flights.insert(id, Flight { ticket, limit, deadline, sends });
        if !std::mem::replace(&mut link.watched, true) {
            world.agenda.later(millis, Agendum::Wire(Due::Watch { link: number }));
        }
        if let Request::Send { record, .. } = request
            && record.count() > 1
            && record.len() > world.clusters[link.cluster].send_limit
        {
            return self.end(world, number, ConnError::Lost("frame too large".into()), None);
        }
        self.submit(world, number, &outgoing);
    }

    pub fn happen(&mut self, world: &mut World, due: Due) {
        match due {
            Due::Frame { link, frame } => self.arrive(world, link, &frame),
            Due::Watch { link } => self.watch(world, link),
            Due::Login { link } => {
                let is_late = |link: &Link| !link.session.is_logged_in();
                if let Some(address) =
                    self.links.get(&link).filter(|link| is_late(link)).map(|l| l.address.clone())
                {
                    let cause =
                        ConnError::Dial { address: address.to_string(), why: "no login".into() };
                    self.end(world, link, cause, None);
                }
            }
            Due::Dead { link } => {
                let cause = ConnError::Silent(Duration::from_secs(10));
                self.end(world, link, cause, None);
            }
        }
    }

    /// Cuts every connection that leads to this cluster, or to this node of it.
    pub fn cut(&mut self, world: &mut World, cluster: usize, node: Option<usize>) {
        let there =
            |link: &Link| link.cluster == cluster && node.is_none_or(|node| link.node == node);
        let lost: Vec<u64> =
            self.links.iter().filter(|(_, link)| there(link)).map(|(number, _)| *number).collect();
        for link in lost {
            self.end(world, link, ConnError::Lost("cut".into()), None);
        }
    }

    /// The process is gone: its sockets are reset.
    pub fn die(&mut self, world: &mut World) {
        for link in std::mem::take(&mut self.links).into_values() {
            world.clusters[link.cluster].core.disconnect(link.transport);
        }
    }

    /// Whether the node at the other end takes sends.
    pub fn leads(&self, world: &mut World, owner: Owner, conn: ConnId) -> bool {
        let link = self.find(owner, conn).map(|number| &self.links[&number]);
        link.is_some_and(|link| {
            world.clusters[link.cluster].core.nodes().primary() == Some(link.node)
        })
    }

    fn is_sending(&self, to: &Option<(Arc<str>, Arc<str>, u32)>) -> bool {
        let flights = self.links.values().flat_map(|link| link.flights.values());
        flights.filter_map(|flight| flight.sends.as_ref()).any(|sending| sending.to == *to)
    }

    fn find(&self, owner: Owner, conn: ConnId) -> Option<u64> {
        let is_it = |(_, link): &(&u64, &Link)| link.owner == owner && link.conn == conn;
        self.links.iter().find(is_it).map(|(number, _)| *number)
    }

    fn submit(&mut self, world: &mut World, number: u64, outgoing: &Outgoing) {
        let Some(link) = self.links.get(&number) else { return };
        let (transport, cluster) = (link.transport, link.cluster);
        let wall = world.agenda.wall();
        let Cluster { core, mute, latency, .. } = &mut world.clusters[cluster];
        if *mute {
            return;
        }
        let latency = *latency;
        let before = core.faults().newest().map_or(0, |(before, _)| before + 1);
        let arrives = |frame| Agendum::Wire(Due::Frame { link: number, frame });
        let effects = core.handle(transport, inbound(outgoing), wall);
        if let Some((_, applied)) = core.faults().newest().filter(|(at, _)| *at >= before) {
            world.struck.push((Fault::of(cluster, applied), reach_of(cluster, applied)));
        }
        for effect in effects {
            match effect {
                Effect::Reply(frame, How::Now | How::Trickle(..)) => {
                    world.agenda.later(latency, arrives(frame));
                }
                Effect::Reply(frame, How::After(delay)) => {
                    world.agenda.later(latency + millis(delay), arrives(frame));
                }
                Effect::Reply(_, How::Hold) => {}
                Effect::Reply(_, How::Cut(_)) | Effect::Close => {
                    return self.end(world, number, ConnError::Lost("closed by peer".into()), None);
                }
                Effect::LateAppend(after, late) => {
                    let late = cluster::Due::Late { cluster, late };
                    world.agenda.later(millis(after), Agendum::Cluster(late));
                    return self.end(world, number, ConnError::Lost("closed by peer".into()), None);
                }
            }
        }
    }

    fn arrive(&mut self, world: &mut World, number: u64, frame: &Frame) {
        let Some(link) = self.links.get_mut(&number).filter(|link| !link.dying) else { return };
        let mut head = frame.to_vec();
        // Of its own, as the driver reads it: the pipeline may write into it.
        let body = Bytes::from(head.split_off(256));
        let size = u32::try_from(head.len() + body.len()).expect("a frame");
        let header: [u8; 256] = head.try_into().expect("a header");
        let incoming = link.session.on_header(&header).expect("a header");
        if let Some(flight) = incoming.number.and_then(|id| link.flights.get(&id)) {
            let (ticket, limit) = (flight.ticket, flight.limit);
            if size > limit {
                let cause = ConnError::TooLarge { size, limit };
                return self.end(world, number, cause, Some((ticket, Failure::TooLarge { size })));
            }
        }
        let (owner, conn) = (link.owner, link.conn);
        match link.session.on_reply(&incoming, body).expect("a reply") {
            Delivery::LoggedIn { server_version, .. } => {
                let address = link.address.clone();
                let place = Place { peer: address.clone(), address };
                let up = Event::ConnUp { conn, server_version, place };
                world.agenda.later(0, Agendum::News(owner, up));
            }
            Delivery::Reply { number: id, result } => {
                let Some(flight) = link.flights.remove(&id) else { return };
                flight.assert_unchanged();
                let result = result.map_err(|error| Failure::Refused(error.code));
                let replied = Event::Replied { ticket: flight.ticket, result };
                world.agenda.later(0, Agendum::News(owner, replied));
            }
            Delivery::Stray { .. } => {}
            Delivery::Evicted { reason } => {
                self.end(world, number, ConnError::Evicted(reason), None);
            }
            Delivery::LoginRefused { .. } => {
                let address = link.address.to_string();
                let cause = ConnError::Dial { address, why: "no login now".into() };
                self.end(world, number, cause, None);
            }
        }
    }

    /// Ends what waited too long: a read costs nothing more while others are answered, a send
    /// costs its connection.
    fn watch(&mut self, world: &mut World, number: u64) {
        let now = world.agenda.now();
        let Some(link) = self.links.get_mut(&number) else { return };
        let mute = world.clusters[link.cluster].mute;
        let late = |flight: &Flight| flight.deadline <= now;
        let overdue: Vec<u64> =
            link.flights.iter().filter(|(_, flight)| late(flight)).map(|(id, _)| *id).collect();
        let mut dies = None;
        for id in overdue {
            let Some(flight) = link.flights.remove(&id) else { continue };
            flight.assert_unchanged();
            link.session.forget(id);
            let timed_out =
                Event::Replied { ticket: flight.ticket, result: Err(Failure::TimedOut) };
            world.agenda.later(0, Agendum::News(link.owner, timed_out));
            if flight.sends.is_some() {
                (link.dying, dies) = (true, Some(0));
            } else if mute {
                // So does the ping that follows.
                dies = dies.or(Some(10_000));
            }
        }
        if let Some(millis) = dies {
            world.agenda.later(millis, Agendum::Wire(Due::Dead { link: number }));
        }
        let next = link.flights.values().map(|flight| flight.deadline).min();
        link.watched = next.is_some();
        if let Some(at) = next {
            world.agenda.later(at.saturating_sub(now), Agendum::Wire(Due::Watch { link: number }));
        }
    }

    /// What is outstanding fails first, then the connection is down.
    fn end(
        &mut self,
        world: &mut World,
        number: u64,
        cause: ConnError,
        special: Option<(Ticket, Failure)>,
    ) {
        let Some(link) = self.links.remove(&number) else { return };
        world.clusters[link.cluster].core.disconnect(link.transport);
        for flight in link.flights.into_values() {
            flight.assert_unchanged();
            let failure = match &special {
                Some((ticket, failure)) if *ticket == flight.ticket => failure.clone(),
                _ => Failure::Lost,
            };
            let lost = Event::Replied { ticket: flight.ticket, result: Err(failure) };
            world.agenda.later(0, Agendum::News(link.owner, lost));
        }
        let down = Event::ConnDown { conn: link.conn, cause };
        world.agenda.later(0, Agendum::News(link.owner, down));
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).expect("a short time")
}

fn destination(request: &Request) -> Option<(Arc<str>, Arc<str>, u32)> {
    match request {
        Request::Send { stream, topic, to: SendTo::Partition(partition), .. } => {
            Some((stream.clone(), topic.clone(), *partition))
        }
        _ => None,
    }
}

impl Flight {
    fn assert_unchanged(&self) {
        let Some(Sending { parts, copy, .. }) = &self.sends else { return };
        let mut rest = &copy[..];
        let is_same = parts.iter().all(|part| {
            let (now, behind) = rest.split_at(part.len());
            rest = behind;
            now == part
        });
        assert!(is_same, "I3: the buffer of a send changed before its answer");
    }
}
