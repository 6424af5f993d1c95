//! The worker thread of a routed mirror. It holds the connection to the upstream Iggy cluster and
//! performs the requests that the source asks for. The source in `ingest::iggy_routed` makes all
//! decisions.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{self, Either};
use futures_util::stream::{self, FuturesUnordered};

use super::Port;
use crate::config::ClusterPlan;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{Reply, ServerError};
use crate::ingest::iggy_routed::io::{LinkAnswer, LinkRequest, MAX_CALLS};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::shard::driver::link::SharedLink;
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::shard::driver::wake::Listener;
use crate::shard::event::{CallError, Failure};
use crate::shard::mailbox::{ChannelSender, Inbox, WorkerHandle, mailbox};
use crate::status::reason::{UPSTREAM_PROTOCOL, UPSTREAM_UNREACHABLE};

/// Each call can wait with the preferred nodes before it and a close after it. So can the close of
/// an earlier session, and the end.
const CAPACITY: usize = 3 * MAX_CALLS + 2;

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
                serve(&link, listener, &jobs, &port).await;
                link.close().await;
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
async fn serve(link: &SharedLink, listener: Listener, jobs: &Inbox<LinkJob>, port: &Port) {
    link.skip_oversize_replies(MAX_SKIPPED_BYTES);
    // A stream keeps the read of the bell in flight while calls end.
    let hear = async |mut listener: Listener| listener.heard().await.then_some(((), listener));
    let mut bell = pin!(stream::unfold(listener, hear));
    let mut calls = FuturesUnordered::new();
    let mut open_tickets = BTreeSet::new();
    let mut unsent = Vec::new();
    loop {
        jobs.clear_bell();
        while let Some(job) = jobs.take() {
            match job {
                Some(LinkRequest::Call { ticket, call, limit }) => {
                    open_tickets.insert(ticket);
                    calls.push(async move { (ticket, perform(link, &call, limit).await) });
                }
                Some(LinkRequest::Prefer(nodes)) => link.prefer(nodes),
                Some(LinkRequest::Close) => {
                    calls.clear();
                    link.close().await;
                    let lost = |ticket| event(ticket, failed(CallError::Failed(Failure::Lost)));
                    unsent.extend(std::mem::take(&mut open_tickets).into_iter().map(lost));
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

async fn perform(link: &SharedLink, call: &Call, limit: u32) -> LinkAnswer {
    let connection = link.dial_count();
    let answer = match call {
        // Only the offset of its message is kept.
        Call::FirstSince { .. } => link.call(call).await,
        _ => link.call_within(call, limit).await,
    };
    match answer {
        Ok(Answer::Offset(offset)) => LinkAnswer::Offset(offset),
        Ok(Answer::StreamTotals(summary)) => LinkAnswer::Summary(summary),
        Ok(answer) => match answer.into_reply() {
            Reply::Polled(polled) => {
                LinkAnswer::Polled(polled, (link.dial_count() == connection).then_some(connection))
            }
            other => LinkAnswer::Reply(other),
        },
        Err(error) => failed(error),
    }
}

fn event(ticket: u64, answer: LinkAnswer) -> WorkerEvent {
    WorkerEvent::Link(ticket, Box::new(answer))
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
