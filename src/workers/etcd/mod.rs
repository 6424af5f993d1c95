//! The thread through which a daemon talks to etcd. It performs requests and watches the keys of
//! the daemon's group. All decisions are made in `coordination`.
//!
//! `endpoints` chooses the endpoint to use, and `connection` handles TLS, login and error messages.
//! `requests` performs leases and transactions, and `watch` reads and follows the keys. `client` is
//! a blocking client for subcommands.

mod client;
mod connection;
mod endpoints;
mod requests;
mod watch;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

pub(crate) use self::client::EtcdClient;
pub(crate) use self::connection::check_tls_files;
use self::endpoints::EtcdEndpoints;
use crate::config::CoordinationPlan;
use crate::coordination::store::{Reply, Request};
use crate::os::mailbox::ChannelSender;

/// The least time that a request of a daemon may take.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a full mailbox is tried again.
const MAILBOX_PAUSE: Duration = Duration::from_millis(2);

/// A daemon's access to etcd. Dropping it abandons the open requests and does not block.
pub(crate) struct Etcd {
    thread: Thread,
    endpoints: Arc<EtcdEndpoints>,
    replies: ChannelSender<Reply>,
}

impl Etcd {
    /// Starts the watch, and does not wait for etcd.
    pub fn start(plan: &Arc<CoordinationPlan>, replies: ChannelSender<Reply>) -> io::Result<Etcd> {
        let thread = Thread::start()?;
        let endpoints = Arc::new(EtcdEndpoints::new(plan, MIN_TIMEOUT));
        thread.runtime.spawn(watch::run(endpoints.clone(), replies.clone()));
        Ok(Etcd { thread, endpoints, replies })
    }

    /// Never blocks.
    pub fn send(&self, request: Request) {
        let endpoints = self.endpoints.clone();
        let replies = self.replies.clone();
        self.thread.runtime.spawn(async move {
            let link = endpoints.current();
            let reply = match request {
                Request::Grant(ttl) => Reply::Granted(requests::grant(&link, ttl).await),
                Request::Renew(id) => Reply::Renewed(id, requests::renew(&link, id).await),
                Request::Revoke(id) => Reply::Revoked(requests::revoke(&link, id).await),
                Request::Commit(txn) => Reply::Committed(requests::commit(&link, txn).await),
            };
            deliver(&replies, reply).await;
        });
    }
}

/// Waits until the mailbox has room.
async fn deliver(replies: &ChannelSender<Reply>, mut reply: Reply) {
    while let Err(returned) = replies.send(reply) {
        reply = returned;
        tokio::time::sleep(MAILBOX_PAUSE).await;
    }
}

/// A thread that runs the tasks of a runtime until this is dropped.
struct Thread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl Thread {
    fn start() -> io::Result<Thread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel::<()>();
        let handle = runtime.handle().clone();
        std::thread::Builder::new().name("tidegate-etcd".to_owned()).spawn(move || {
            let _ = runtime.block_on(stopped);
            // A name lookup may still be waiting.
            runtime.shutdown_background();
        })?;
        Ok(Thread { runtime: handle, _stop: stop })
    }
}
