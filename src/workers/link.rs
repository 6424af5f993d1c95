//! The worker thread of a routed mirror. It holds the connection to the upstream Iggy cluster and
//! performs the requests that the source asks for. The source in `ingest::iggy_routed` makes all
//! decisions.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::Port;
use crate::batch::TopicName;
use crate::config::ClusterPlan;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{Reply, ServerError};
use crate::ingest::iggy_routed::io::{LinkAnswer, LinkRequest};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::shard::driver::link::Link;
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::shard::driver::wake::Listener;
use crate::shard::event::{CallError, Failure};
use crate::shard::mailbox::{ChannelSender, Inbox, WorkerHandle, mailbox};
use crate::status::reason::{UPSTREAM_PROTOCOL, UPSTREAM_UNREACHABLE};

/// The most that can wait is a close, the preferred nodes, one request, another close and the end.
const CAPACITY: usize = 5;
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
                let link = Link::new(from, Resolver::new(resolver)?);
                let listener = Listener::new(signal)?;
                let _ = started.send(Ok(()));
                serve(link, listener, &jobs, &port).await;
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

async fn serve(mut link: Link, mut listener: Listener, jobs: &Inbox<LinkJob>, port: &Port) {
    let mut unsent = None;
    loop {
        unsent = unsent.and_then(|event| port.send(event).err());
        jobs.clear_bell();
        match jobs.take() {
            Some(Some(LinkRequest::Ask(request, limit))) => {
                unsent =
                    Some(event(link.request_within(&request, limit).await.map(LinkAnswer::Reply)));
            }
            Some(Some(LinkRequest::Poll(call, limit))) => {
                let answer = link.call_within(&call, limit).await;
                unsent =
                    Some(event(answer.map(|(answer, connection)| match answer.into_reply() {
                        Reply::Polled(polled) => LinkAnswer::Polled(polled, connection),
                        other => LinkAnswer::Reply(other),
                    })));
            }
            Some(Some(LinkRequest::FirstSince(TopicName { stream, topic }, partition, time))) => {
                let answer = link.call(&Call::FirstSince { stream, topic, partition, time }).await;
                unsent = Some(event(answer.map(|answer| match answer {
                    Answer::Offset(offset) => LinkAnswer::Offset(offset),
                    _ => LinkAnswer::Failed(UPSTREAM_PROTOCOL, "a reply without an offset".into()),
                })));
            }
            Some(Some(LinkRequest::Prefer(nodes))) => link.prefer(nodes),
            Some(Some(LinkRequest::Close)) => link.close().await,
            Some(None) => break,
            None if unsent.is_some() => monoio::time::sleep(RESEND_AFTER).await,
            None if listener.heard().await => {}
            None => break,
        }
    }
    link.close().await;
}

fn event(result: Result<LinkAnswer, CallError>) -> WorkerEvent {
    WorkerEvent::Link(Box::new(result.unwrap_or_else(failed)))
}

fn failed(error: CallError) -> LinkAnswer {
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
