//! Supplies what a new connection needs from outside its thread: the addresses of a host name, the
//! cluster's TLS settings and current credentials ([`super::access`]), and permission to log in,
//! since password logins to one node are rate-limited ([`crate::net::login_pacer`]).
//!
//! One thread owns all of it ([`service`]). The others send it requests and are woken for the
//! replies ([`reply`]), so a shard neither blocks nor locks when it dials (I6). Literal addresses
//! are parsed at once.

mod reply;
mod service;
mod timed_out;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, TrySendError};

use self::reply::{Reply, Signal};
use self::service::{Job, Login, Request};
use self::timed_out::TimedOutAddresses;
use super::access::{Access, Loaded};
use super::meter::TrafficQueue;
use crate::config::{ClusterPlan, same_address};
use crate::net::login_pacer::PacedLoginOutcome;
use crate::os::mailbox::mailbox;
use crate::os::wake::listen;

/// The wait before a request is offered again to a full queue.
const RESEND_AFTER: Duration = Duration::from_millis(1);

/// The result of a lookup.
pub type Answer = Result<Vec<SocketAddr>, String>;

/// A handle to the resolver's thread, which ends with the last handle.
#[derive(Clone)]
pub struct ResolverThread(Result<Handle, String>);

#[derive(Clone)]
struct Handle {
    requests: Sender<Request>,
    /// Dropped after `requests`, so that the thread wakes and finds the queue closed.
    signal: Signal,
    /// Every thread that dials has this handle, so it also collects their traffic.
    traffic: TrafficQueue,
}

impl ResolverThread {
    /// For the clusters of a configuration: uses the system's resolver, and reads their
    /// authorities now.
    pub(crate) fn for_clusters(plans: &BTreeMap<Arc<str>, Arc<ClusterPlan>>) -> io::Result<Self> {
        let thread = Self::start()?;
        thread.reload(plans, &plans.keys().cloned().collect());
        Ok(thread)
    }

    /// Replaces the `changed` clusters, which nothing may be connected to, and reads the files of
    /// the others again. Blocks.
    pub(crate) fn reload(
        &self,
        plans: &BTreeMap<Arc<str>, Arc<ClusterPlan>>,
        changed: &BTreeSet<Arc<str>>,
    ) {
        let Ok(handle) = &self.0 else { return };
        for key in changed {
            handle.send(Request::Replace(
                key.clone(),
                plans.get(key).map(|it| Loaded::read(&it.access)),
            ));
        }
        let kept =
            plans.iter().filter(|(key, plan)| !changed.contains(*key) && plan.access.has_files());
        for (key, _) in kept {
            let (reply, pending) = reply::pair(handle.signal.clone());
            handle.send(Request::Access(key.clone(), reply));
            if let Ok(Some(loaded)) = pending.wait() {
                handle.send(Request::Update(key.clone(), loaded.read_again(key)));
            }
        }
    }

    /// Uses the system's resolver. Connections to Iggy that use it are plain, so the program itself
    /// calls `for_clusters`.
    pub fn start() -> io::Result<ResolverThread> {
        let look_up = |name: &str| {
            name.to_socket_addrs().map(Iterator::collect).map_err(|error| error.to_string())
        };
        service::start(Arc::new(look_up)).map(|handle| ResolverThread(Ok(handle)))
    }

    /// Names are looked up by `look_up`.
    #[cfg(test)]
    pub(crate) fn with(look_up: impl Fn(&str) -> Answer + Send + Sync + 'static) -> ResolverThread {
        ResolverThread(service::start(Arc::new(look_up)).map_err(|error| error.to_string()))
    }
}

impl Handle {
    /// Blocks while the queue is full.
    fn send(&self, request: Request) {
        // A request that is dropped fails its reply.
        let _ = self.requests.send(request);
        self.signal.wake();
    }
}

/// The turn of a login. Dropping it passes the turn on, as [`PacedLoginOutcome::Cancelled`].
pub(crate) struct HeldTurn(Reply<PacedLoginOutcome>);

impl HeldTurn {
    pub fn end(self, end: PacedLoginOutcome) {
        self.0.send(Ok(end));
    }
}

/// The nodes of a cluster that are fit for use, the best one first.
pub(crate) type DialOrder = Arc<[Arc<str>]>;

/// One thread's access to the resolver.
pub struct Resolver {
    thread: Handle,
    /// Wakes the `waiting` tasks.
    signal: Signal,
    waiting: RefCell<Vec<Waker>>,
    pub(crate) timed_out: RefCell<TimedOutAddresses>,
    /// By the key of each cluster of several nodes.
    dial_orders: RefCell<BTreeMap<Arc<str>, DialOrder>>,
}

impl Resolver {
    /// Must be called inside the runtime that will use the resolver.
    pub fn new(thread: ResolverThread) -> io::Result<Rc<Resolver>> {
        let thread = thread.0.map_err(io::Error::other)?;
        let (sender, inbox, heard) = mailbox(1)?;
        let signal = Signal(sender);
        let waiting = RefCell::default();
        let resolver = Rc::new(Resolver {
            thread,
            signal,
            waiting,
            timed_out: RefCell::default(),
            dial_orders: RefCell::default(),
        });
        let weak = Rc::downgrade(&resolver);
        monoio::spawn(listen(heard, inbox, move |()| {
            let wake = |it: Rc<Resolver>| it.waiting.take().into_iter().for_each(Waker::wake);
            weak.upgrade().map(wake).is_some()
        }));
        Ok(resolver)
    }

    /// A handle for the resolver of another thread.
    pub(crate) fn thread(&self) -> ResolverThread {
        ResolverThread(Ok(self.thread.clone()))
    }

    /// Sets the nodes that this thread's connections try before the configured addresses.
    pub(crate) fn set_dial_order(&self, cluster: &Arc<str>, nodes: Vec<Arc<str>>) {
        self.dial_orders.borrow_mut().insert(cluster.clone(), nodes.into());
    }

    pub(crate) fn dial_order(&self, cluster: &str) -> Option<DialOrder> {
        self.dial_orders.borrow().get(cluster).cloned()
    }

    /// The addresses that a connection to any node of the cluster tries, in order.
    pub(crate) fn addresses_to_dial(&self, cluster: &ClusterPlan) -> Vec<String> {
        let known = self.dial_order(&cluster.key).unwrap_or_default();
        let mut others = self.timed_out.borrow().in_dial_order(Instant::now(), &cluster.addresses);
        others.retain(|address| !known.iter().any(|node| same_address(node, address)));
        known.iter().map(ToString::to_string).chain(others).collect()
    }

    pub(crate) fn traffic(&self) -> &TrafficQueue {
        &self.thread.traffic
    }

    /// Resolves `host:port`. The wait for a name ends early if `given_up` becomes true; the code
    /// that makes it true must wake the caller.
    pub async fn look_up(&self, address: &str, given_up: impl Fn() -> bool) -> Answer {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        self.ask(|reply| Request::Run(Job::LookUp(address.to_owned()), reply), given_up).await
    }

    /// The current credentials and TLS settings of a cluster. Waits as [`Resolver::look_up`] does.
    pub(crate) async fn access(
        &self,
        cluster: &ClusterPlan,
        given_up: impl Fn() -> bool,
    ) -> Result<Access, String> {
        let loaded = self.ask(|reply| Request::Access(cluster.key.clone(), reply), given_up).await;
        Ok(Access::new(cluster, loaded?))
    }

    /// Has the files of a cluster read again, and waits as [`Resolver::look_up`] does.
    pub(crate) async fn read_again(&self, cluster: &str, given_up: impl Fn() -> bool) {
        // Without an answer, what was read before stays in use.
        let _ = self.ask(|reply| Request::Run(Job::Read(cluster.into()), reply), given_up).await;
    }

    /// Waits for the turn of a password login, as [`Resolver::look_up`] waits. Logins with the same
    /// name for their `node` take turns.
    pub(crate) async fn login_turn(
        &self,
        node: String,
        given_up: impl Fn() -> bool,
    ) -> Result<HeldTurn, String> {
        let (held, end) = reply::pair(self.thread.signal.clone());
        self.ask(|turn| Request::LogIn(node, Login { turn: Some(turn), end }), given_up).await?;
        Ok(HeldTurn(held))
    }

    async fn ask<T: Clone>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
        given_up: impl Fn() -> bool,
    ) -> Result<T, String> {
        let (reply, pending) = reply::pair(self.signal.clone());
        let mut request = request(reply);
        while let Err(TrySendError::Full(unsent)) = self.thread.requests.try_send(request) {
            if given_up() {
                return Err("too many connections are being opened".into());
            }
            request = unsent;
            monoio::time::sleep(RESEND_AFTER).await;
        }
        self.thread.signal.wake();
        poll_fn(|cx| match pending.get() {
            Some(answer) => Poll::Ready(answer),
            None if given_up() => Poll::Ready(Err("no answer from the name service".into())),
            None => {
                self.waiting.borrow_mut().push(cx.waker().clone());
                Poll::Pending
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::sync::Mutex;
    use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

    use super::service::{REQUESTS, THREADS};
    use super::*;
    use crate::os::runtime::{IoDriver, Runtimes};

    const PATIENCE: Duration = Duration::from_secs(10);

    /// A resolver whose names starting with `slow` hang until `Sender` is dropped, and every name
    /// it was asked for.
    fn scripted() -> (ResolverThread, Sender<()>, Receiver<String>) {
        let (release, held) = channel::<()>();
        let (asked, names) = channel();
        let held = Mutex::new(held);
        let asked = Mutex::new(asked);
        let thread = ResolverThread::with(move |name| {
            asked.lock().unwrap().send(name.to_owned()).unwrap();
            if name.starts_with("slow") {
                let _ = held.lock().unwrap().recv();
            }
            Ok(vec!["127.0.0.1:1".parse().unwrap()])
        });
        (thread, release, names)
    }

    fn in_runtime<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
        let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build().unwrap();
        runtime.block_on(async { monoio::time::timeout(PATIENCE, test()).await.unwrap() });
    }

    /// Starts a lookup as a task, and returns the cell that receives its result.
    fn ask(resolver: &Rc<Resolver>, name: &str) -> Rc<RefCell<Option<Answer>>> {
        let found = Rc::new(RefCell::new(None));
        let resolver = resolver.clone();
        let name = name.to_owned();
        let put = found.clone();
        monoio::spawn(async move {
            let answer = resolver.look_up(&name, || false).await;
            put.replace(Some(answer));
        });
        found
    }

    async fn until(holds: impl Fn() -> bool) {
        while !holds() {
            monoio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    #[test]
    fn a_name_that_hangs_delays_no_other_and_is_asked_for_once() {
        in_runtime(|| async {
            let (thread, release, names) = scripted();
            let resolver = Resolver::new(thread).unwrap();
            let slow: Vec<_> = (0..20).map(|_| ask(&resolver, "slow:1")).collect();
            assert!(resolver.look_up("quick:1", || false).await.is_ok());
            assert!(slow.iter().all(|found| found.borrow().is_none()));
            drop(release);
            until(|| slow.iter().all(|found| matches!(*found.borrow(), Some(Ok(_))))).await;
            let mut asked: Vec<String> = names.try_iter().collect();
            asked.sort_unstable();
            assert_eq!(asked, ["quick:1", "slow:1"]);
            assert!(resolver.look_up("slow:1", || false).await.is_ok());
            assert_eq!(names.try_iter().count(), 1, "an answer is not kept");
        });
    }

    #[test]
    fn a_name_nobody_waits_for_any_more_is_skipped() {
        in_runtime(|| async {
            let (thread, release, names) = scripted();
            let resolver = Resolver::new(thread).unwrap();
            let hanging: Vec<_> =
                (0..THREADS).map(|n| ask(&resolver, &format!("slow{n}:1"))).collect();
            let asked = RefCell::new(Vec::new());
            let count = || {
                asked.borrow_mut().extend(names.try_iter());
                asked.borrow().len()
            };
            until(|| count() == THREADS).await;
            let given_up = resolver.look_up("abandoned:1", || true).await;
            assert!(given_up.is_err());
            let wanted = ask(&resolver, "wanted:1");
            monoio::time::sleep(Duration::from_millis(5)).await;
            drop(release);
            until(|| wanted.borrow().is_some()).await;
            until(|| hanging.iter().all(|found| found.borrow().is_some())).await;
            assert_eq!(count(), THREADS + 1);
            assert!(!asked.borrow().contains(&"abandoned:1".to_owned()), "{asked:?}");
            // Every thread holds the lookup function, and with it the sender of the names.
            drop(resolver);
            until(|| names.try_recv() == Err(TryRecvError::Disconnected)).await;
        });
    }

    #[test]
    fn more_requests_than_the_queue_holds_are_all_answered() {
        in_runtime(|| async {
            let (thread, _release, _names) = scripted();
            let resolver = Resolver::new(thread).unwrap();
            let all: Vec<_> = (0..3 * REQUESTS).map(|_| ask(&resolver, "quick:1")).collect();
            until(|| all.iter().all(|found| matches!(*found.borrow(), Some(Ok(_))))).await;
        });
    }
}
