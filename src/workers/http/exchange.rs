//! Carries the messages between an HTTP request on the listener's thread and its source on a shard.
//!
//! A request sends `Reserve` to obtain memory for its body and `Submit` to deliver it, and the
//! source answers both. If a request ends without a final reply, for example because the client
//! disconnects, dropping its [`Exchange`] sends `Cancel`. If a reload restarts the source, the
//! request waits and asks the new source instead of failing, because some senders never retry.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hashbrown::HashMap;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::connection::{ConnectionPhase, WebhookConnection};
use super::endpoint::WebhookEndpoint;
use super::paths::{EndpointPaths, wait_while};
use super::reply::Rejection;
use crate::batch::FeedId;
use crate::ingest::http::{HttpEvent, HttpReply, Submission, UNRESERVED_BYTES};
use crate::ingest::worker_io::WorkerEvent;
use crate::workers::Port;

/// The pause before an event is offered again to a full mailbox.
const RETRY_SEND: Duration = Duration::from_millis(5);
const STOPPING: &str = "the source is stopping";

/// The port of a source, which is set when its feed starts.
pub(super) type PortCell = Arc<OnceLock<Port>>;

/// The requests of a listener that wait for a reply of their source.
#[derive(Default)]
pub(super) struct PendingRequests {
    next_id: Cell<u64>,
    waiting: RefCell<HashMap<u64, (FeedId, oneshot::Sender<HttpReply>)>>,
    is_closed: Cell<bool>,
}

impl PendingRequests {
    /// Passes a reply to its request, unless that has ended.
    pub fn handle_reply(&self, id: u64, reply: HttpReply) {
        if let Some((_, request)) = self.waiting.borrow_mut().remove(&id) {
            let _ = request.send(reply);
        }
    }

    /// Fails the requests that wait for a feed that has been removed.
    pub fn fail_feed(&self, removed: FeedId) {
        self.waiting.borrow_mut().retain(|_, (feed, _)| *feed != removed);
    }

    /// Fails every waiting request and every later one.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.waiting.borrow_mut().clear();
    }
}

/// One request's side of the conversation with its source.
pub(super) struct Exchange<'r> {
    id: u64,
    pending: &'r PendingRequests,
    paths: &'r RefCell<EndpointPaths>,
    endpoint: Arc<WebhookEndpoint>,
    connection: &'r WebhookConnection,
    /// What remains of `ack_timeout`.
    time_left: Duration,
    /// The source holds memory or messages for this request.
    is_open: bool,
}

impl<'r> Exchange<'r> {
    pub fn new(
        pending: &'r PendingRequests,
        paths: &'r RefCell<EndpointPaths>,
        endpoint: Arc<WebhookEndpoint>,
        connection: &'r WebhookConnection,
    ) -> Exchange<'r> {
        let id = pending.next_id.replace(pending.next_id.get() + 1);
        let time_left = endpoint.plan.ack_timeout;
        Exchange { id, pending, paths, endpoint, connection, time_left, is_open: false }
    }

    /// Whether the request may buffer `bytes` without a call of [`Exchange::reserve`].
    pub fn may_buffer(&self, bytes: u64) -> bool {
        self.is_open || bytes <= UNRESERVED_BYTES
    }

    /// Waits until the source has set `bytes` aside, and returns how long that took.
    pub async fn reserve(&mut self, bytes: u64) -> Result<Duration, Rejection> {
        let begun = Instant::now();
        let late = "no buffer memory became free within ack_timeout";
        self.ask(|_| Ok(HttpEvent::Reserve { bytes }), begun, late).await?;
        let waited = begun.elapsed();
        self.time_left = self.time_left.saturating_sub(waited);
        Ok(waited)
    }

    /// Waits until Iggy has acked the messages, and returns their number.
    /// `submission` makes the request for the source's present endpoint.
    pub async fn submit(
        mut self,
        mut submission: impl FnMut(&WebhookEndpoint) -> Result<Submission, Rejection>,
    ) -> Result<u32, Rejection> {
        let begun = self.connection.enter(ConnectionPhase::Submitted);
        let late = "Iggy did not acknowledge the message within ack_timeout; it may still arrive";
        let messages = self.ask(|to| submission(to).map(HttpEvent::Submit), begun, late).await?;
        Ok(messages.expect("a source answers Reserved only to Reserve"))
    }

    /// Asks the source, and each one that a reload puts in its place before it has answered.
    async fn ask(
        &mut self,
        mut event: impl FnMut(&WebhookEndpoint) -> Result<HttpEvent, Rejection>,
        now: Instant,
        late: &str,
    ) -> Result<Option<u32>, Rejection> {
        let deadline = now + self.time_left;
        loop {
            let asked = self.endpoint.port().map(|port| port.feed);
            let event = event(&self.endpoint)?;
            let answer = self.ask_once(event, deadline, late).await;
            if !matches!(answer, Err(Rejection::Unavailable(_))) || Instant::now() >= deadline {
                return answer;
            }
            let source = self.endpoint.plan.key.clone();
            let restarted = wait_while(self.paths, |paths| paths.is_restarting(&source));
            let late = || Rejection::unavailable("a reload did not end within ack_timeout");
            self.connection.until(deadline, restarted).await.ok_or_else(late)?;
            let present = self.paths.borrow().of_source(&source);
            match present.filter(|it| it.port().is_some_and(|port| Some(port.feed) != asked)) {
                Some(endpoint) => (self.endpoint, self.is_open) = (endpoint, false),
                None => return answer,
            }
        }
    }

    /// Sends an event and waits for the reply: `None` for `Reserved`, else the delivered messages.
    async fn ask_once(
        &mut self,
        event: HttpEvent,
        deadline: Instant,
        late: &str,
    ) -> Result<Option<u32>, Rejection> {
        if self.pending.is_closed.get() {
            return Err(Rejection::unavailable(STOPPING));
        }
        let port = self.endpoint.port();
        let port = port.ok_or_else(|| Rejection::unavailable("the source is not running"))?;
        let (sender, receiver) = oneshot::channel();
        self.pending.waiting.borrow_mut().insert(self.id, (port.feed, sender));
        let reply = self.connection.until(deadline, async {
            send(port, WorkerEvent::Http(self.id, event)).await;
            self.is_open = true;
            receiver.await
        });
        let reply = reply.await.ok_or_else(|| Rejection::unavailable(late))?;
        self.is_open = matches!(reply, Ok(HttpReply::Reserved));
        match reply.map_err(|_| Rejection::unavailable(STOPPING))? {
            HttpReply::Reserved => Ok(None),
            HttpReply::Delivered { messages } => Ok(Some(messages)),
            HttpReply::Empty => Err(Rejection::Empty),
            HttpReply::TooLarge(why) => Err(Rejection::TooLarge(why)),
            HttpReply::Refused(why) => Err(Rejection::Refused(why)),
            HttpReply::Unavailable(why) => Err(Rejection::Unavailable(why)),
        }
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        self.pending.waiting.borrow_mut().remove(&self.id);
        // Once the listener is closed, no source is left to cancel anything.
        if self.is_open
            && !self.pending.is_closed.get()
            && let Some(port) = self.endpoint.port()
            && let Err(cancel) = port.send(WorkerEvent::Http(self.id, HttpEvent::Cancel))
        {
            // Each of these tasks follows an event that the mailbox took, which bounds them.
            let port = port.clone();
            tokio::task::spawn_local(async move { send(&port, cancel).await });
        }
    }
}

async fn send(port: &Port, mut event: WorkerEvent) {
    while let Err(returned) = port.send(event) {
        event = returned;
        sleep(RETRY_SEND).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::{Builder, LocalOptions};

    use super::*;
    use crate::config::{Config, SystemSecrets};
    use crate::os::mailbox::mailbox;
    use crate::shard::event::Input;
    use crate::shard::message::ShardCommand;

    #[test]
    fn a_cancel_outlasts_a_full_mailbox_and_follows_only_an_event_that_was_sent() {
        let text = "[daemon]\nstate_dir = \"s\"\n[clusters.w]\naddress = \"w:1\"\ntoken = \"t\"\n\
            [sources.x]\nkind = \"http\"\nto = \"w\"\nlisten = \"127.0.0.1:1\"\nstream = \"s\"\n\
            topic = \"t\"\nack_timeout = \"20ms\"\ntoken = \"t\"";
        let config = Config::parse(text, "t.toml", &SystemSecrets).unwrap();
        let plan = config.routed[0].http().unwrap();
        let (shard, inbox, _signal) = mailbox(1).unwrap();
        let port = Arc::new(OnceLock::from(Port::new(FeedId(0), shard)));
        let endpoint = Arc::new(WebhookEndpoint::new(plan.clone(), port, Arc::default()));
        let paths = RefCell::default();
        let take = || match inbox.take()? {
            ShardCommand::Input(Input::Worker(_, WorkerEvent::Http(id, event))) => {
                Some((id, event))
            }
            _ => panic!("another command"),
        };
        let runtime =
            Builder::new_current_thread().enable_time().build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            let pending = PendingRequests::default();
            let connection = WebhookConnection::new(&plan.listener);
            // The first request fills the mailbox, and the second never gets in.
            for _ in 0..2 {
                let reserved =
                    Exchange::new(&pending, &paths, endpoint.clone(), &connection).reserve(1).await;
                assert!(matches!(reserved, Err(Rejection::Unavailable(_))));
            }
            assert!(matches!(take(), Some((0, HttpEvent::Reserve { bytes: 1 }))));
            let mut cancel = None;
            for _ in 0..20 {
                sleep(RETRY_SEND).await;
                cancel = cancel.or_else(take);
            }
            assert!(matches!(cancel, Some((0, HttpEvent::Cancel))));
            assert!(take().is_none() && pending.waiting.borrow().is_empty());
        });
    }
}
