//! Runs the controller and the windows against a seeded model of a mirror's requests, the TCP
//! connections that carry them, and a link that they may share with downloads.

mod link;
mod tcp;
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::link::{Link, LinkSettings};
use self::tcp::{Packet, TcpSender};
use super::{
    Delivery, Direction, Grant, InFlightWindow, POLLS_PER_CONNECTION, PacedTransfer,
    PathController, READ_AHEAD_POLL_BYTES,
};
use crate::batch::FeedId;
use crate::time::{Millis, Now, UnixMicros};

/// A mirror's default `max_batch_bytes`.
const LARGEST_REQUEST: u64 = 40 << 20;
/// A gateway packs a block of this size before it sends any of it.
const GATEWAY_BLOCK: u64 = 256 << 10;

/// The path and its users. Times are in seconds.
#[derive(Clone, Copy, Debug)]
struct ModelPath {
    link: LinkSettings,
    direction: Direction,
    partitions: u32,
    shards: u16,
    /// The number of endless transfers with CUBIC that share the link.
    downloads: usize,
    /// Whether a gateway shrinks the messages to a fifth, and sends them with BBR.
    has_gateway: bool,
    /// The time that the server needs for each request.
    service: f64,
    /// What a partition has for each request, if it has no backlog.
    trickle: Option<u64>,
}

#[derive(Debug)]
struct Connection {
    sender: TcpSender,
    shard: Option<usize>,
    /// The number and the feed of each request, and its bytes that have not arrived.
    arriving: VecDeque<(u64, FeedId, f64)>,
    unanswered_requests: usize,
    /// The time for which a `Transmit` event has been scheduled.
    wakes_at: f64,
}

/// What happens to the connection whose index goes with the event.
#[derive(Clone, Copy, Debug)]
enum Event {
    Written(f64),
    Transmit,
    Arrived(Packet),
    Acked(Packet),
    Lost(Packet),
    Answered(u64, FeedId),
    Timer,
}

/// The figures of a stretch of time.
#[derive(Debug, Default)]
struct Figures {
    /// The parts of the link's rate that the mirror and the downloads have used.
    ours: f64,
    theirs: f64,
    /// The mean time for which a neighbour's packet waits in the queue.
    queue: f64,
    most_connections: usize,
    feeds_served: BTreeSet<u32>,
    /// The part of the time for which the grants said that the link is full.
    link_saturated: f64,
}

struct Model {
    path: ModelPath,
    link: Link,
    now: f64,
    /// The events by their time in nanoseconds and their number.
    events: BTreeMap<(u64, u64), (usize, Event)>,
    last_number: u64,
    timer_at: f64,
    controller: PathController,
    windows: Vec<InFlightWindow>,
    connections: Vec<Connection>,
    requests_by_feed: Vec<usize>,
    figures: Figures,
}

impl Model {
    fn new(path: ModelPath, seed: u64) -> Model {
        let controller = PathController::new(path.shards, path.direction);
        let window = |shard| InFlightWindow::new(controller.grant(Millis(0), shard));
        let mut model = Model {
            path,
            link: Link::new(path.link, seed),
            now: 0.0,
            events: BTreeMap::new(),
            last_number: 0,
            timer_at: 0.0,
            windows: (0..path.shards).map(window).collect(),
            controller,
            connections: Vec::new(),
            requests_by_feed: vec![0; path.partitions as usize],
            figures: Figures::default(),
        };
        for _ in 0..path.downloads {
            let index = model.connect(None);
            model.schedule(0.0, index, Event::Written(1e15));
        }
        model.run(4.0);
        (0..path.partitions).for_each(|feed| model.take_turn(FeedId(feed)));
        model.serve_windows();
        model
    }

    fn change(&mut self, path: ModelPath) {
        self.path = path;
        self.link.settings = path.link;
    }

    fn clock(&self) -> Now {
        let micros = (self.now * 1e6).round() as u64;
        Now { mono: Millis(micros / 1000), wall: UnixMicros(micros) }
    }

    fn grant(&self) -> &Grant {
        self.windows[0].grant()
    }

    fn schedule(&mut self, at: f64, connection: usize, event: Event) {
        self.last_number += 1;
        self.events.insert(((at * 1e9).ceil() as u64 + 1, self.last_number), (connection, event));
    }

    fn connect(&mut self, shard: Option<usize>) -> usize {
        let uses_bbr = self.path.has_gateway || self.path.direction == Direction::Write;
        let sender = TcpSender::new(uses_bbr && shard.is_some(), self.path.link.round_trip);
        let arriving = VecDeque::new();
        self.connections.push(Connection {
            sender,
            shard,
            arriving,
            unanswered_requests: 0,
            wakes_at: 0.0,
        });
        self.connections.len() - 1
    }

    /// A feed has one send in flight, on a connection of its own. It has several polls if its
    /// shard's connections can carry them.
    fn take_turn(&mut self, feed: FeedId) {
        let path = self.path;
        let shard = feed.0 as usize % self.windows.len();
        let feeds = (path.partitions as usize - shard).div_ceil(self.windows.len());
        let connections = match path.direction {
            Direction::Read => {
                self.windows[shard].grant().max_read_connections.clamp(feeds.min(4), 64)
            }
            Direction::Write => feeds.min(16),
        };
        let reads_ahead = path.direction == Direction::Read
            && path.link.round_trip >= 0.005
            && path.trickle.is_none();
        let (side_by_side, largest) = match reads_ahead {
            true => (connections * POLLS_PER_CONNECTION, READ_AHEAD_POLL_BYTES),
            false => (1, LARGEST_REQUEST),
        };
        let wanted = path.trickle.unwrap_or(largest);
        while self.requests_by_feed[feed.0 as usize] < side_by_side.div_ceil(feeds)
            && self.windows[shard].admit_or_enqueue(feed, wanted)
        {
            let allowed_bytes = self.windows[shard].max_request_bytes(side_by_side);
            // The first request has a single message.
            let is_first = self.connections.len() == path.downloads;
            let bytes = if is_first { 1000 } else { allowed_bytes.min(wanted) };
            let index = self.least_busy_connection(shard, connections);
            self.begin_request(index, PacedTransfer { feed, bytes, allowed_bytes });
        }
    }

    /// Chooses among the shard's first `count` connections, and opens one if all are busy.
    fn least_busy_connection(&mut self, shard: usize, count: usize) -> usize {
        let own = self.connections.iter().enumerate().filter(|(_, it)| it.shard == Some(shard));
        let loads =
            Vec::from_iter(own.take(count).map(|(index, it)| (it.unanswered_requests, index)));
        match loads.iter().min() {
            Some(&(load, index)) if load == 0 || loads.len() == count => index,
            _ => self.connect(Some(shard)),
        }
    }

    fn begin_request(&mut self, index: usize, transfer: PacedTransfer) {
        let PacedTransfer { feed, bytes, .. } = transfer;
        let mut written_at = match self.path.direction {
            Direction::Read => self.link.carry_back(self.now) + self.path.service,
            Direction::Write => self.now,
        };
        let mut packed = bytes as f64;
        if self.path.has_gateway {
            written_at += bytes.min(GATEWAY_BLOCK) as f64 / 200e6;
            packed = (packed / 5.0).ceil();
        }
        self.schedule(written_at, index, Event::Written(packed));
        let now = self.clock();
        let connection = &mut self.connections[index];
        connection.arriving.push_back((self.last_number, feed, packed));
        connection.unanswered_requests += 1;
        self.windows[connection.shard.unwrap()].begin_request(now, self.last_number, transfer);
        self.requests_by_feed[feed.0 as usize] += 1;
        let busy = self.connections.iter().filter(|it| it.unanswered_requests > 0).count();
        self.figures.most_connections = self.figures.most_connections.max(busy);
    }

    /// Puts as many packets on the link as TCP allows.
    fn transmit(&mut self, index: usize) {
        let largest = self.path.link.bytes_per_second / 2000.0;
        while let Some(packet) = self.connections[index].sender.next_packet(self.now, largest) {
            let noticed_at = self.now + self.path.link.round_trip + self.link.queue(self.now);
            match self.link.carry(self.now, packet.bytes) {
                Some(at) => self.schedule(at, index, Event::Arrived(packet)),
                None => self.schedule(noticed_at, index, Event::Lost(packet)),
            }
        }
        let Connection { sender, wakes_at, .. } = &mut self.connections[index];
        let at = sender.next_packet_at;
        if sender.unsent > 0.0 && at > self.now && std::mem::replace(wakes_at, at) != at {
            self.schedule(at, index, Event::Transmit);
        }
    }

    fn handle_arrival(&mut self, index: usize, packet: Packet) {
        let acked_at = self.link.carry_back(self.now);
        self.schedule(acked_at, index, Event::Acked(packet));
        if self.connections[index].shard.is_none() {
            self.figures.theirs += packet.bytes;
            return;
        }
        self.figures.ours += packet.bytes;
        let answered_at = match self.path.direction {
            Direction::Read => self.now,
            Direction::Write => acked_at + self.path.service,
        };
        let mut bytes = packet.bytes;
        while let Some((number, feed, missing)) =
            self.connections[index].arriving.pop_front_if(|(.., missing)| *missing <= bytes)
        {
            bytes -= missing;
            self.figures.feeds_served.insert(feed.0);
            self.schedule(answered_at, index, Event::Answered(number, feed));
        }
        if let Some((.., missing)) = self.connections[index].arriving.front_mut() {
            *missing -= bytes;
        }
    }

    fn handle_answer(&mut self, index: usize, number: u64, feed: FeedId) {
        let now = self.clock();
        let connection = &mut self.connections[index];
        connection.unanswered_requests -= 1;
        let tcp_round_trip = Some(connection.sender.round_trip());
        let delivery = Delivery { reply_bytes: None, tcp_round_trip, connection: index };
        self.windows[connection.shard.unwrap()].end_request(now, number, Some(delivery));
        self.requests_by_feed[feed.0 as usize] -= 1;
        self.take_turn(feed);
        self.serve_windows();
    }

    /// Does what the pipelines and the control thread do after each event.
    fn serve_windows(&mut self) {
        let now = self.clock();
        let mut has_new_grants = true;
        while std::mem::take(&mut has_new_grants) {
            for shard in 0..self.path.shards {
                while let Some(feed) = self.windows[usize::from(shard)].pop_admitted_feed(now) {
                    self.take_turn(feed);
                }
                if let Some(report) = self.windows[usize::from(shard)].poll_report(now.mono) {
                    self.controller.handle_report(now.mono, shard, report);
                    has_new_grants = true;
                }
            }
            for (shard, window) in (0..).zip(&mut self.windows).filter(|_| has_new_grants) {
                window.handle_grant(self.controller.grant(now.mono, shard));
            }
        }
        let timeouts = self.windows.iter().filter_map(InFlightWindow::poll_timeout);
        if let Some(at) = timeouts.min().map(|at| at.0 as f64 / 1e3)
            && (at < self.timer_at || self.timer_at <= self.now)
        {
            self.timer_at = at;
            self.schedule(at, 0, Event::Timer);
        }
    }

    fn run(&mut self, seconds: f64) -> Figures {
        let end = self.now + seconds;
        self.figures = Figures::default();
        while let Some(next) = self.events.first_entry().filter(|it| it.key().0 as f64 <= end * 1e9)
        {
            let ((nanos, _), (index, event)) = next.remove_entry();
            let at = nanos as f64 / 1e9;
            let [before, after] = [self.now, at].map(|at| self.link.queue(at));
            self.figures.queue += (before - after) * (before + after) / 2.0 / seconds;
            if self.grant().is_link_saturated {
                self.figures.link_saturated += (at - self.now) / seconds;
            }
            self.now = at;
            self.handle_event(index, event);
        }
        self.now = end;
        let capacity = self.path.link.bytes_per_second * seconds;
        let figures = std::mem::take(&mut self.figures);
        Figures { ours: figures.ours / capacity, theirs: figures.theirs / capacity, ..figures }
    }

    fn handle_event(&mut self, index: usize, event: Event) {
        match event {
            Event::Timer => return self.serve_windows(),
            Event::Answered(number, feed) => return self.handle_answer(index, number, feed),
            Event::Arrived(packet) => return self.handle_arrival(index, packet),
            Event::Transmit => {}
            Event::Written(bytes) => self.connections[index].sender.write(bytes),
            Event::Acked(packet) => self.connections[index].sender.handle_ack(self.now, packet),
            Event::Lost(packet) => self.connections[index].sender.handle_loss(self.now, packet),
        }
        self.transmit(index);
    }
}
