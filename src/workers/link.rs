//! The worker thread of a routed mirror. It holds the connections to the upstream Iggy cluster and
//! performs the requests that the source asks for. The source in `ingest::iggy_routed` makes all
//! decisions.

mod lanes;

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{self, Either};
use futures_util::stream::{self, FuturesUnordered};

use self::lanes::Lanes;
use super::Port;
use crate::config::ClusterPlan;
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy_routed::io::{LinkAnswer, LinkRequest, MAX_CALLS};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::net::resolve::{Resolver, ResolverThread};
use crate::os::mailbox::{ChannelSender, Inbox, mailbox};
use crate::os::runtime::{IoDriver, Runtimes};
use crate::os::wake::Listener;
use crate::pacing::Delivery;
use crate::shard::message::WorkerHandle;
use crate::status::reason::{UPSTREAM_PROTOCOL, UPSTREAM_UNREACHABLE};

/// Each call can wait with the preferred nodes before it and a close after it. So can the close of
/// an earlier session, and the end.
const CAPACITY: usize = 3 * (MAX_CALLS + 1) + 2;

/// The largest reply above its limit that is read and dropped. Ending the connection instead makes
/// all other calls start again.
const MAX_SKIPPED_BYTES: u32 = 16 << 20;

/// The wait before an answer is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);

/// A request, or `None` to end the thread.
type LinkJob = Option<LinkRequest>;

/// Ends the thread when it is dropped.
struct LinkThread(ChannelSender<LinkJob>);

impl LinkThread {
    fn send(&self, job: LinkJob) {
        assert!(self.0.send(job).is_ok(), "the thread runs while the handle exists");
    }
}

impl Drop for LinkThread {
    fn drop(&mut self) {
        // The thread is gone already if it has panicked.
        let _ = self.0.send(None);
    }
}

/// Starts the thread. It ends after the handle is dropped, and nothing waits for its last request.
pub(super) fn start(
    from: Arc<ClusterPlan>,
    resolver: ResolverThread,
    port: Port,
) -> io::Result<WorkerHandle> {
    let (sender, jobs, signal) = mailbox(CAPACITY)?;
    let (started, outcome) = crossbeam_channel::bounded(1);
    let thread = std::thread::Builder::new().name("tidegate-link".to_owned());
    thread.spawn(move || {
        let served = Runtimes::new(IoDriver::Epoll).build().and_then(|(mut runtime, _)| {
            runtime.block_on(async {
                let link = SharedLink::new(from, Resolver::new(resolver)?, None);
                let listener = Listener::new(signal)?;
                let _ = started.send(Ok(()));
                let lanes = Lanes::default();
                serve(&link, &lanes, listener, &jobs, &port).await;
                future::join(link.close(), lanes.close_all()).await;
                Ok(())
            })
        });
        let _ = started.try_send(served);
    })?;
    outcome.recv().map_err(io::Error::other)??;
    let handle = LinkThread(sender);
    Ok(Box::new(move |request| {
        if let WorkerRequest::Link(request) = request {
            handle.send(Some(*request));
        }
    }))
}

/// Performs the calls side by side, until the handle is dropped.
async fn serve(
    link: &SharedLink,
    lanes: &Lanes,
    listener: Listener,
    jobs: &Inbox<LinkJob>,
    port: &Port,
) {
    link.skip_oversize_replies(MAX_SKIPPED_BYTES);
    // A stream keeps the read of the bell in flight while calls end.
    let hear = async |mut listener: Listener| listener.heard().await.then_some(((), listener));
    let mut bell = pin!(stream::unfold(listener, hear));
    let mut calls = FuturesUnordered::new();
    let mut open_tickets = BTreeSet::new();
    let mut unsent = Vec::new();
    // Only a call on the first connection moves it to a preferred node.
    let mut may_have_to_move = false;
    loop {
        jobs.clear_bell();
        while let Some(job) = jobs.take() {
            match job {
                Some(LinkRequest::Call { ticket, call, limit, spare_lanes }) => {
                    open_tickets.insert(ticket);
                    let spare_lanes =
                        if std::mem::take(&mut may_have_to_move) { 0 } else { spare_lanes };
                    calls.push(async move {
                        let over_lane = lanes.poll(link, spare_lanes, &call, limit).await;
                        match over_lane {
                            Some(reply) => (ticket, reply),
                            None => (ticket, perform(link, &call, limit).await),
                        }
                    });
                }
                Some(LinkRequest::Prefer(nodes)) => {
                    link.prefer(nodes);
                    may_have_to_move = true;
                }
                Some(LinkRequest::Close) => {
                    calls.clear();
                    future::join(link.close(), lanes.close_all()).await;
                    unsent.extend(std::mem::take(&mut open_tickets).into_iter().map(lost_event));
                }
                None => return,
            }
        }
        unsent = unsent.into_iter().filter_map(|event| port.send(event).err()).collect();
        if !unsent.is_empty() {
            monoio::time::sleep(RESEND_AFTER).await;
            continue;
        }
        let next_answer = pin!(async {
            match calls.next().await {
                Some(ended) => ended,
                None => future::pending().await,
            }
        });
        match future::select(next_answer, bell.next()).await {
            Either::Left(((ticket, answer), _)) => {
                open_tickets.remove(&ticket);
                unsent.push(event(ticket, answer));
            }
            Either::Right((Some(()), _)) => {}
            Either::Right((None, _)) => return,
        }
    }
}

async fn perform(link: &SharedLink, call: &Request, limit: u32) -> (LinkAnswer, Delivery) {
    let connection = link.dial_count();
    let answer = match call {
        // Only the offset of its message is kept.
        Request::FirstSince { .. } => link.call(call).await,
        _ => link.call_within(call, limit).await,
    };
    let answer = match answer {
        Ok(Reply::Offset(offset)) => LinkAnswer::Offset(offset),
        Ok(Reply::StreamTotals(summary)) => LinkAnswer::Summary(summary),
        Ok(answer) => match answer {
            Reply::Polled(polled) => {
                LinkAnswer::Polled(polled, (link.dial_count() == connection).then_some(connection))
            }
            other => LinkAnswer::Reply(other),
        },
        Err(error) => failed(error),
    };
    (answer, Delivery { tcp_round_trip: link.latest_round_trip(), ..Delivery::default() })
}

fn event(ticket: u64, answer: (LinkAnswer, Delivery)) -> WorkerEvent {
    WorkerEvent::Link(ticket, Box::new(answer))
}

fn lost_event(ticket: u64) -> WorkerEvent {
    event(ticket, (failed(CallError::Failed(Failure::Lost)), Delivery::default()))
}

pub(crate) fn failed(error: CallError) -> LinkAnswer {
    let failure = match error {
        CallError::Unreachable(cause) => {
            return LinkAnswer::Failed(
                cause.status_reason(UPSTREAM_UNREACHABLE),
                cause.to_string(),
            );
        }
        CallError::Failed(failure) => failure,
    };
    let unreachable = |what| LinkAnswer::Failed(UPSTREAM_UNREACHABLE, format!("upstream {what}"));
    match failure {
        Failure::Refused(code) => LinkAnswer::Refused(ServerError { code }),
        Failure::TooLarge { size } => LinkAnswer::TooLarge(size),
        Failure::TimedOut => unreachable("gave no answer within request_timeout"),
        Failure::Lost => unreachable("closed the connection"),
        Failure::Malformed(why) => LinkAnswer::Failed(UPSTREAM_PROTOCOL, why),
    }
}
