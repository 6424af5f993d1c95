//! The `copy` baseline of `bench relay`. It performs the same network I/O as a mirror but none of
//! its other work, so its rate is an upper bound for a mirror's.
//!
//! ```text
//! poll ─▶ reply into a buffer, unread but for its count ─▶ a prepared send of that count ─▶ ack
//! ```
//!
//! It uses the same runtime, reads, vectored writes and number of connections as a mirror. For each
//! partition, two poll replies are buffered or awaited, and one send is outstanding. The sends are
//! prepared once and repeated, so no record is decoded, checked or saved. It runs in its own
//! process until it is killed.
#![allow(clippy::disallowed_methods)] // sockets and threads

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use monoio::net::TcpStream;

use super::Shape;
use super::brokers::Upstream;
use crate::bench::client::{BenchClient, BlockingSocket, ServerLogin, send_request};
use crate::bench::joined;
use crate::config::Shards;
use crate::iggy_client::intake::Intake;
use crate::iggy_client::stream::Stream;
use crate::iggy_client::traffic::write_frame;
use crate::iggy_wire::frame::{HEADER_LEN, HeaderBytes, ServerHeader};
use crate::iggy_wire::session::{Outgoing, Session};
use crate::iggy_wire::{PollFrom, Request};
use crate::ingest::iggy::reader::COUNT_MOST;
use crate::os::notify::Notify;
use crate::os::pin;
use crate::os::runtime::Runtimes;
use crate::shard::pipeline::conns::{DOWNSTREAM_CONNECTIONS, UPSTREAM_CONNECTIONS};

/// Environment variable with the upstream endpoint; a command line would expose its password.
pub const UP: &str = "TIDEGATE_BENCH_UP";
/// The same for the destination.
pub const DOWN: &str = "TIDEGATE_BENCH_DOWN";
/// Replies of one partition that are held or awaited.
const AHEAD: usize = 2;
/// The pause after an empty poll.
const IDLE: Duration = Duration::from_millis(1);
/// Offset of the request number in a frame, and of the poll offset from a frame's end.
const NUMBER: usize = 168;
const OFFSET_FROM_END: usize = 13;

/// Arguments of the process.
#[derive(Debug, Args)]
pub struct CopyArgs {
    #[arg(long)]
    stream: String,
    /// The topic at the destination.
    #[arg(long)]
    topic: String,
    #[arg(long)]
    partitions: u32,
    #[arg(long)]
    shards: u16,
    #[arg(long)]
    size: u32,
    #[arg(long)]
    record: u32,
    #[arg(long)]
    max_batch_bytes: u64,
}

/// Copies until it is killed.
pub fn run(args: &CopyArgs) -> io::Result<()> {
    let endpoint = |name| -> io::Result<ServerLogin> {
        let text = std::env::var(name).map_err(io::Error::other)?;
        text.parse().map_err(io::Error::other)
    };
    let (up, down) = (endpoint(UP)?, endpoint(DOWN)?);
    let allowed = pin::allowed_cpus().map_err(io::Error::other)?;
    let cpus = pin::choose_cpus(Shards::Count(args.shards), &allowed).map_err(io::Error::other)?;
    std::thread::scope(|scope| {
        let shards = (0..).zip(cpus).map(|(shard, cpu)| {
            let (up, down) = (&up, &down);
            let work = move || {
                pin::pin(cpu)?;
                let mine = (shard..args.partitions).step_by(usize::from(args.shards));
                copy(args, up, down, mine.collect())
            };
            scope.spawn(work)
        });
        let shards: Vec<_> = shards.collect();
        shards.into_iter().try_for_each(|shard| joined(shard.join()))
    })
}

/// One partition.
#[derive(Default)]
struct CopiedPartition {
    partition: u32,
    next: Cell<u64>,
    is_asked: Cell<bool>,
    /// The number of replies that are queued or being sent.
    held: Cell<usize>,
    /// The queued replies, each with its message count.
    ready: RefCell<VecDeque<(u32, Vec<u8>)>>,
    spare: RefCell<Vec<Vec<u8>>>,
    /// Wake the partition's reader and writer.
    polls: Rc<Notify>,
    sends: Rc<Notify>,
}

/// A logged-in connection and its next request number.
struct Wire {
    stream: Stream,
    intake: Intake,
    session: Session,
    number: u64,
}

fn copy(args: &CopyArgs, up: &ServerLogin, down: &ServerLogin, mine: Vec<u32>) -> io::Result<()> {
    let runtimes = Runtimes::from_environment().map_err(io::Error::other)?;
    let (mut runtime, _) = runtimes.build()?;
    let signals = |most: usize| -> Vec<Rc<Notify>> {
        (0..most.min(mine.len())).map(|_| Rc::default()).collect()
    };
    let polls = signals(UPSTREAM_CONNECTIONS);
    let sends = signals(DOWNSTREAM_CONNECTIONS);
    let feed = |(at, partition): (usize, &u32)| {
        Rc::new(CopiedPartition {
            partition: *partition,
            polls: polls[at % polls.len()].clone(),
            sends: sends[at % sends.len()].clone(),
            ..CopiedPartition::default()
        })
    };
    let feeds: Vec<Rc<CopiedPartition>> = mine.iter().enumerate().map(feed).collect();
    let of = |signal: &Rc<Notify>,
              side: fn(&CopiedPartition) -> &Rc<Notify>|
     -> Vec<Rc<CopiedPartition>> {
        feeds.iter().filter(|feed| Rc::ptr_eq(side(feed), signal)).cloned().collect()
    };
    runtime.block_on(async {
        let failure = Rc::new((Notify::default(), Cell::new(None)));
        for signal in &polls {
            let reader = CopyReader::new(args, Wire::open(up)?, of(signal, |feed| &feed.polls))?;
            start(reader.run(signal.clone()), &failure);
        }
        for signal in &sends {
            let writer = CopyWriter::new(args, Wire::open(down)?, of(signal, |feed| &feed.sends));
            start(writer.run(signal.clone()), &failure);
        }
        failure.0.notified().await;
        failure.1.take().map_or(Ok(()), Err)
    })
}

/// Runs one direction of a connection. It ends only with an error.
fn start(
    work: impl Future<Output = io::Result<()>> + 'static,
    failure: &Rc<(Notify, Cell<Option<io::Error>>)>,
) {
    let failure = failure.clone();
    monoio::spawn(async move {
        failure.1.set(work.await.err());
        failure.0.notify();
    });
}

impl Wire {
    fn open(endpoint: &ServerLogin) -> io::Result<Wire> {
        let (BlockingSocket { tcp: socket, tls }, session) =
            BenchClient::connect(endpoint)?.into_parts();
        socket.set_read_timeout(None)?;
        socket.set_nonblocking(monoio::utils::is_legacy())?;
        let stream = Stream::resume(TcpStream::from_std(socket)?, tls);
        Ok(Wire { stream, intake: Intake::default(), session, number: 0 })
    }

    /// Encodes a request for repeated use. Numbering continues from the highest prepared one.
    fn prepare(&mut self, request: &Request) -> io::Result<Outgoing> {
        let (number, outgoing) = self.session.request(request).map_err(io::Error::other)?;
        self.number = self.number.max(number);
        Ok(outgoing)
    }

    async fn write(&mut self, mut head: Vec<u8>, tail: Option<Bytes>) -> io::Result<()> {
        head[NUMBER..NUMBER + 8].copy_from_slice(&self.number.to_le_bytes());
        self.number += 1;
        let bytes = Outgoing { head: Bytes::from(head), tail, more: Vec::new() };
        write_frame(&mut self.stream, bytes).await
    }

    async fn read(&mut self, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let header = self.intake.header(&mut self.stream).await?;
        let length = body_length(&header)?;
        self.intake.body_in(&mut self.stream, buffer, length, |_| {}).await
    }
}

/// The length of a reply's body. An error status is an error.
fn body_length(header: &HeaderBytes) -> io::Result<usize> {
    match ServerHeader::of(header).map_err(io::Error::other)? {
        ServerHeader::Reply(reply) if reply.status == 0 => Ok(reply.size as usize - HEADER_LEN),
        ServerHeader::Reply(reply) => Err(io::Error::other(format!(
            "the server refused a request with the error {}",
            reply.status
        ))),
        _ => Err(io::Error::other("the server has ended the session")),
    }
}

/// Polls for the partitions of one connection.
struct CopyReader {
    wire: Wire,
    feeds: Vec<Rc<CopiedPartition>>,
    /// The prepared poll of each feed.
    polls: Vec<Bytes>,
    /// Polls without a reply.
    asked: VecDeque<Rc<CopiedPartition>>,
}

impl CopyReader {
    fn new(
        args: &CopyArgs,
        mut wire: Wire,
        feeds: Vec<Rc<CopiedPartition>>,
    ) -> io::Result<CopyReader> {
        let shape = Shape { size: args.size, record: args.record, partitions: args.partitions };
        let records = (args.max_batch_bytes / shape.record_bytes()).max(1);
        let most = u64::from((COUNT_MOST / args.record).max(1));
        let count = u32::try_from(records.min(most)).unwrap_or(1) * args.record;
        let poll = |feed: &Rc<CopiedPartition>| {
            let (stream, topic) = (args.stream.as_str().into(), Upstream::TOPIC.into());
            let from = PollFrom::Offset(0);
            Request::Poll { stream, topic, partition: feed.partition, from, count }
        };
        let polls: io::Result<_> =
            feeds.iter().map(|feed| Ok(wire.prepare(&poll(feed))?.head)).collect();
        Ok(CopyReader { wire, feeds, polls: polls?, asked: VecDeque::new() })
    }

    async fn run(mut self, signal: Rc<Notify>) -> io::Result<()> {
        loop {
            for (feed, poll) in self.feeds.iter().zip(&self.polls) {
                if !feed.is_asked.get() && feed.held.get() < AHEAD {
                    let mut poll = poll.to_vec();
                    let at = poll.len() - OFFSET_FROM_END;
                    poll[at..at + 8].copy_from_slice(&feed.next.get().to_le_bytes());
                    self.wire.write(poll, None).await?;
                    feed.is_asked.set(true);
                    self.asked.push_back(feed.clone());
                }
            }
            match self.asked.pop_front() {
                Some(feed) => self.take_reply(&feed).await?,
                None => signal.notified().await,
            }
        }
    }

    async fn take_reply(&mut self, feed: &Rc<CopiedPartition>) -> io::Result<()> {
        let buffer = feed.spare.borrow_mut().pop().unwrap_or_default();
        let body = self.wire.read(buffer).await?;
        feed.is_asked.set(false);
        // partition:4 | current offset:8 | count:4 | records
        let count = body.get(12..16).and_then(|count| count.try_into().ok());
        let count = count.map_or(0, u32::from_le_bytes);
        if count == 0 {
            feed.spare.borrow_mut().push(body);
            monoio::time::sleep(IDLE).await;
            return Ok(());
        }
        feed.next.set(feed.next.get() + u64::from(count));
        feed.held.set(feed.held.get() + 1);
        feed.ready.borrow_mut().push_back((count, body));
        feed.sends.notify();
        Ok(())
    }
}

/// Sends for the partitions of one connection.
struct CopyWriter {
    wire: Wire,
    feeds: Vec<Rc<CopiedPartition>>,
    stream: String,
    topic: String,
    size: u32,
    /// Prepared sends, by partition and message count.
    prepared: HashMap<(u32, u32), (Bytes, Bytes)>,
    acks: Vec<u8>,
}

impl CopyWriter {
    fn new(args: &CopyArgs, wire: Wire, feeds: Vec<Rc<CopiedPartition>>) -> CopyWriter {
        CopyWriter {
            wire,
            feeds,
            stream: args.stream.clone(),
            topic: args.topic.clone(),
            size: args.size,
            prepared: HashMap::new(),
            acks: Vec::new(),
        }
    }

    async fn run(mut self, signal: Rc<Notify>) -> io::Result<()> {
        loop {
            let mut is_idle = true;
            for feed in self.feeds.clone() {
                let waits = feed.ready.borrow_mut().pop_front();
                let Some((count, buffer)) = waits else { continue };
                is_idle = false;
                self.send(feed.partition, count).await?;
                feed.held.set(feed.held.get() - 1);
                feed.spare.borrow_mut().push(buffer);
                feed.polls.notify();
            }
            if is_idle {
                signal.notified().await;
            }
        }
    }

    async fn send(&mut self, partition: u32, messages: u32) -> io::Result<()> {
        let (head, tail) = match self.prepared.get(&(partition, messages)) {
            Some(prepared) => prepared.clone(),
            None => self.prepare(partition, messages)?,
        };
        self.wire.write(head.to_vec(), Some(tail)).await?;
        let acks = std::mem::take(&mut self.acks);
        self.acks = self.wire.read(acks).await?;
        Ok(())
    }

    fn prepare(&mut self, partition: u32, messages: u32) -> io::Result<(Bytes, Bytes)> {
        let to = (&*self.stream, &*self.topic, partition);
        let payload = vec![0; self.size as usize];
        let send = self.wire.prepare(&send_request(to, 0..messages.into(), |_| 1, &payload)?)?;
        let prepared = (send.head, send.tail.unwrap_or_default());
        self.prepared.insert((partition, messages), prepared.clone());
        Ok(prepared)
    }
}
