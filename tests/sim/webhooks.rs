//! A source of `kind = "http"` in every fifth seed. The model plays the listener and its senders,
//! who retry until they get a final reply.

use std::collections::{BTreeMap, HashMap};

use crate::ingest::http::{HttpEvent, HttpReply, RequestId, Submission, UNRESERVED_BYTES};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};

use crate::sim::daemon::Daemon;
use crate::sim::scenario::WEST;
use crate::sim::world::World;

const KEY: &str = "hooks";
const STREAM: &str = "hooks";
/// The topic of each event type but the last, which is not mapped and therefore refused.
const TYPES: [&str; 3] = ["users", "orders", "other"];
const ACK_TIMEOUT: u64 = 3_000;
const CONNECTIONS: usize = 4;

/// One body that a sender wants to deliver.
struct Delivery {
    /// The index in [`TYPES`] and the text of each line.
    lines: Vec<(usize, String)>,
    not_before: u64,
}

impl Delivery {
    fn is_refused(&self) -> bool {
        self.lines.iter().any(|(kind, _)| *kind == TYPES.len() - 1)
    }

    fn submission(&self) -> Submission {
        let body: String = self.lines.iter().map(|(_, line)| format!("{line}\n")).collect();
        let delivery_id = Some(self.lines[0].1.clone().into());
        Submission { body: body.into(), is_lines: true, delivery_id, ..Submission::default() }
    }
}

pub struct Senders {
    /// The source's `[sources.…]` table.
    pub config: String,
    rng: fastrand::Rng,
    partitions: u32,
    unsent: Vec<Delivery>,
    /// Each with its deadline.
    open: BTreeMap<RequestId, (Delivery, u64)>,
    next_request: RequestId,
    /// The number of lines that were answered with 200.
    delivered: usize,
    /// The id of each payload at the destination, and how far each partition was read.
    arrived: HashMap<Vec<u8>, u128>,
    read: HashMap<(usize, u32), u64>,
}

impl Senders {
    /// Draws from a generator of its own, so that the other seeds keep their stories.
    pub fn of(seed: u64) -> Option<Senders> {
        let mut rng = (seed % 5 == 1).then(|| fastrand::Rng::with_seed(!seed))?;
        let partitions = rng.u32(1..3);
        let config = format!(
            "[sources.{KEY}]\nkind = \"http\"\nto = \"west\"\nlisten = \"127.0.0.1:8100\"\n\
             path = \"/events\"\nretry_interval = \"50ms\"\nmax_retry_interval = \"1s\"\n\
             allow_unauthenticated = true\n\
             routing.topic_defaults.partitions_count = {partitions}\n\
             routing.admission.on_missing_destination = \"error\"\n\
             [sources.{KEY}.transforms.route]\ntopic_field = \"type\"\n\
             [sources.{KEY}.transforms.route.mapping]\n\
             users = {{ stream = {STREAM:?}, topic = \"users\" }}\n\
             orders = {{ stream = {STREAM:?}, topic = \"orders\" }}\n"
        );
        let unsent = (0..rng.u32(1..60)).map(|number| delivery(&mut rng, number)).collect();
        let (open, arrived, read) = Default::default();
        let next_request = 0;
        let delivered = 0;
        Some(Senders {
            config,
            rng,
            partitions,
            unsent,
            open,
            next_request,
            delivered,
            arrived,
            read,
        })
    }

    /// Takes the source's replies, gives up on overdue requests, and opens new ones.
    pub fn turn(&mut self, world: &mut World, daemon: &mut Daemon) {
        let is_ours = |request: &mut WorkerRequest| matches!(request, WorkerRequest::Http(..));
        for request in daemon.worker_requests.extract_if(.., is_ours).collect::<Vec<_>>() {
            if let WorkerRequest::Http(id, reply) = request {
                self.handle_reply(world, daemon, id, reply);
            }
        }
        let now = world.agenda.now();
        for (id, (delivery, _)) in self.open.extract_if(.., |_, (_, deadline)| *deadline <= now) {
            daemon.send_from_worker(KEY, WorkerEvent::Http(id, HttpEvent::Cancel));
            self.unsent.push(delivery);
        }
        while self.open.len() < CONNECTIONS
            && let Some(at) = self.unsent.iter().position(|it| it.not_before <= now)
        {
            let submission = self.unsent[at].submission();
            let event = match submission.body.len() as u64 {
                bytes if bytes > UNRESERVED_BYTES => HttpEvent::Reserve { bytes },
                _ => HttpEvent::Submit(submission),
            };
            self.next_request += 1;
            if !daemon.send_from_worker(KEY, WorkerEvent::Http(self.next_request, event)) {
                return;
            }
            self.open.insert(self.next_request, (self.unsent.swap_remove(at), now + ACK_TIMEOUT));
        }
    }

    fn handle_reply(&mut self, world: &mut World, daemon: &mut Daemon, id: u64, reply: HttpReply) {
        let Some((mut delivery, deadline)) = self.open.remove(&id) else { return };
        match reply {
            HttpReply::Reserved => {
                let event = HttpEvent::Submit(delivery.submission());
                daemon.send_from_worker(KEY, WorkerEvent::Http(id, event));
                self.open.insert(id, (delivery, deadline));
            }
            HttpReply::Delivered { messages } => {
                assert_eq!(messages as usize, delivery.lines.len());
                self.read_destination(world);
                let mut lines = delivery.lines.iter().map(|(_, line)| line);
                let lost = lines.find(|line| !self.arrived.contains_key(line.as_bytes()));
                assert_eq!(lost, None, "I1: a request got 200 before Iggy had its message");
                self.delivered += delivery.lines.len();
            }
            HttpReply::Unavailable(_) => {
                delivery.not_before = world.agenda.now() + self.rng.u64(100..2_000);
                self.unsent.push(delivery);
            }
            HttpReply::Refused(why) => assert!(delivery.is_refused(), "{why}"),
            HttpReply::Empty | HttpReply::TooLarge(_) => panic!("{reply:?} for a good body"),
        }
    }

    pub fn is_at_rest(&self) -> bool {
        self.unsent.is_empty() && self.open.is_empty()
    }

    /// The destination holds the lines that got 200, and no line of a refused request.
    pub fn judge(&mut self, world: &mut World) {
        self.read_destination(world);
        assert_eq!(self.arrived.len(), self.delivered);
    }

    /// Each payload must be in the topic of its type, and a repeat must have the same id.
    fn read_destination(&mut self, world: &mut World) {
        for (kind, topic) in TYPES.into_iter().enumerate() {
            for partition in 0..self.partitions {
                let from = self.read.entry((kind, partition)).or_default();
                let take = |id, payload: &[u8]| {
                    assert!(payload.starts_with(format!("{{\"type\":{topic:?}").as_bytes()));
                    assert_eq!(*self.arrived.entry(payload.into()).or_insert(id), id);
                };
                *from = world.clusters[WEST].read_from((STREAM, topic), partition, *from, take);
            }
        }
    }
}

fn delivery(rng: &mut fastrand::Rng, number: u32) -> Delivery {
    let mut lines = Vec::new();
    for line in 0..[1, 1, 5][rng.usize(0..3)] {
        let kind = if rng.u8(0..20) == 0 { 2 } else { rng.usize(0..2) };
        let text = "x".repeat(if rng.u8(0..15) == 0 { 20_000 } else { 10 });
        let name = TYPES[kind];
        lines.push((kind, format!(r#"{{"type":"{name}","n":"{number}.{line}","text":"{text}"}}"#)));
    }
    Delivery { lines, not_before: rng.u64(0..10_000) }
}
