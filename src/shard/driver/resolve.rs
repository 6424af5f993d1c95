//! Address resolution. Literal addresses are parsed at once. Names are looked up on separate
//! threads, because `getaddrinfo` can block indefinitely. The result returns through a mailbox, so
//! the caller's thread never blocks.
//!
//! Concurrent requests for a name share one lookup. Each name has its own thread, so one cluster's
//! dead name server delays no other cluster. Beyond [`THREADS`] lookups, names are queued, and a
//! queued name without waiters is skipped.
//!
//! The resolver also holds each cluster's TLS settings and current credentials ([`super::access`]),
//! because the released `ClusterPlan` and `Dial` cannot gain fields. Its threads read their files
//! again, which can block too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::thread;

use super::access::{Access, Accesses};
use super::wake::listen;
use crate::config::ClusterPlan;
use crate::config::access::AccessPlan;
use crate::shard::mailbox::{ChannelSender, mailbox};

/// The most concurrent lookups. Each occupies a thread.
const THREADS: usize = 8;
/// Names that may wait for a thread; more are answered with an error at once.
const QUEUE: usize = 256;

/// The result of a lookup.
pub type Answer = Result<Vec<SocketAddr>, String>;

/// What a thread is asked for.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Name {
    /// The addresses of `host:port`.
    Host(String),
    /// The files of the cluster with this key. The answer is empty.
    Files(String),
}

/// A caller that waits for a name.
struct Asker {
    id: u64,
    reply: ChannelSender<(u64, Answer)>,
    /// Dead once the caller has cancelled.
    alive: Weak<()>,
}

/// The waiting callers of each name.
#[derive(Default)]
struct Book {
    askers: HashMap<Name, Vec<Asker>>,
    /// Names that wait for a thread.
    waiting: VecDeque<Name>,
    threads: usize,
}

/// The caller's next step after [`Book::ask`].
#[derive(Debug, PartialEq, Eq)]
enum Asked {
    /// Nothing: a thread has the name or will take it.
    Taken,
    /// Start a thread.
    ThreadWanted,
    /// Too many names wait.
    Full,
}

impl Book {
    fn ask(&mut self, name: &Name, asker: Asker) -> Asked {
        if let Some(askers) = self.askers.get_mut(name) {
            askers.retain(|asker| asker.alive.strong_count() > 0);
            askers.push(asker);
            return Asked::Taken;
        }
        if self.waiting.len() >= QUEUE {
            return Asked::Full;
        }
        self.askers.insert(name.clone(), vec![asker]);
        self.waiting.push_back(name.clone());
        if self.threads >= THREADS {
            return Asked::Taken;
        }
        self.threads += 1;
        Asked::ThreadWanted
    }

    /// The next name that still has a waiter. `None` ends the calling thread.
    fn next(&mut self) -> Option<Name> {
        while let Some(name) = self.waiting.pop_front() {
            let askers = self.askers.get(&name).map(Vec::as_slice).unwrap_or_default();
            if askers.iter().any(|asker| asker.alive.strong_count() > 0) {
                return Some(name);
            }
            self.askers.remove(&name);
        }
        self.threads -= 1;
        None
    }

    fn answered(&mut self, name: &Name) -> Vec<Asker> {
        self.askers.remove(name).unwrap_or_default()
    }
}

/// How a name is looked up.
type LookUp = dyn Fn(&str) -> Answer + Send + Sync;

/// A handle to the resolver's threads, which exit when no name is queued.
#[derive(Clone)]
pub struct ResolverThread {
    book: Arc<Mutex<Book>>,
    look_up: Arc<LookUp>,
    accesses: Arc<Accesses>,
}

impl ResolverThread {
    /// For the clusters of a configuration: uses the system's resolver, and reads their
    /// authorities now.
    pub(crate) fn for_clusters(plans: &BTreeMap<Arc<str>, AccessPlan>) -> io::Result<Self> {
        Ok(ResolverThread { accesses: Arc::new(Accesses::read(plans)), ..Self::start()? })
    }

    /// Replaces the `changed` clusters, which nothing may be connected to, and reads the files of
    /// the others again. Blocks.
    pub(crate) fn reload(
        &self,
        plans: &BTreeMap<Arc<str>, AccessPlan>,
        changed: &BTreeSet<Arc<str>>,
    ) {
        changed.iter().for_each(|key| self.accesses.set(key, plans.get(key)));
        let kept = plans.iter().filter(|(key, plan)| !changed.contains(*key) && plan.has_files());
        kept.for_each(|(key, _)| self.accesses.read_again(key));
    }

    /// Uses the system's resolver. Connections to Iggy that use it are plain, so the program itself
    /// calls `for_clusters`.
    pub fn start() -> io::Result<ResolverThread> {
        let look_up = |name: &str| name.to_socket_addrs().map(Iterator::collect);
        Ok(ResolverThread::with(move |name| look_up(name).map_err(|error| error.to_string())))
    }

    /// Names are looked up by `look_up`.
    pub fn with(look_up: impl Fn(&str) -> Answer + Send + Sync + 'static) -> ResolverThread {
        ResolverThread {
            book: Arc::default(),
            look_up: Arc::new(look_up),
            accesses: Arc::default(),
        }
    }

    fn ask(&self, name: &Name, asker: Asker) -> Result<(), String> {
        match lock(&self.book).ask(name, asker) {
            Asked::Taken => return Ok(()),
            Asked::Full => return Err("too many names are being looked up".into()),
            Asked::ThreadWanted => {}
        }
        let threads = self.clone();
        let work = move || answer_all(&threads);
        let started = thread::Builder::new().name("resolver".into()).spawn(work);
        started.map(drop).map_err(|error| {
            let mut book = lock(&self.book);
            book.threads -= 1;
            book.waiting.retain(|waiting| waiting != name);
            book.answered(name);
            format!("no thread to look the name up: {error}")
        })
    }
}

fn lock(book: &Mutex<Book>) -> std::sync::MutexGuard<'_, Book> {
    // No code panics while holding the lock.
    book.lock().unwrap_or_else(PoisonError::into_inner)
}

fn answer_all(ResolverThread { book, look_up, accesses }: &ResolverThread) {
    loop {
        // A guard in the loop's condition would be held while the name is looked up.
        let next = lock(book).next();
        let Some(name) = next else { return };
        let answer = match &name {
            Name::Host(address) => look_up(address),
            Name::Files(cluster) => {
                accesses.read_again(cluster);
                Ok(Vec::new())
            }
        };
        for Asker { id, reply, alive } in lock(book).answered(&name) {
            if alive.strong_count() > 0 {
                // If the mailbox is full or its thread has ended, the caller times out.
                let _ = reply.send((id, answer.clone()));
            }
        }
    }
}

/// A look-up that this thread waits for.
#[derive(Default)]
struct Slot {
    answer: Option<Answer>,
    waker: Option<Waker>,
}

/// One thread's access to the resolver.
pub struct Resolver {
    thread: ResolverThread,
    reply: ChannelSender<(u64, Answer)>,
    last_id: Cell<u64>,
    slots: RefCell<HashMap<u64, Slot>>,
}

impl Resolver {
    /// Must be called inside the runtime that will use the resolver.
    pub fn new(thread: ResolverThread) -> io::Result<Rc<Resolver>> {
        let (reply, inbox, heard) = mailbox(QUEUE)?;
        let (last_id, slots) = Default::default();
        let resolver = Rc::new(Resolver { thread, reply, last_id, slots });
        let weak = Rc::downgrade(&resolver);
        monoio::spawn(listen(heard, inbox, move |(id, answer)| {
            weak.upgrade().map(|resolver| resolver.arrived(id, answer)).is_some()
        }));
        Ok(resolver)
    }

    /// Resolves `host:port`. The wait for a name ends early if `given_up` becomes true; the code
    /// that makes it true must wake the caller.
    pub async fn look_up(&self, address: &str, given_up: impl Fn() -> bool) -> Answer {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        self.ask(&Name::Host(address.to_owned()), given_up).await
    }

    /// The current credentials and TLS settings of a cluster.
    pub(super) fn access(&self, cluster: &ClusterPlan) -> Access {
        self.thread.accesses.of(cluster)
    }

    /// Has the files of a cluster read again, and waits as [`Resolver::look_up`] does.
    pub(super) async fn read_again(&self, cluster: &str, given_up: impl Fn() -> bool) {
        if self.thread.accesses.has_files(cluster) {
            // Without an answer, what was read before stays in use.
            let _ = self.ask(&Name::Files(cluster.to_owned()), given_up).await;
        }
    }

    async fn ask(&self, name: &Name, given_up: impl Fn() -> bool) -> Answer {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        self.slots.borrow_mut().insert(id, Slot::default());
        let alive = Arc::new(());
        let asker = Asker { id, reply: self.reply.clone(), alive: Arc::downgrade(&alive) };
        let answer = match self.thread.ask(name, asker) {
            Ok(()) => poll_fn(|cx| self.poll(id, cx.waker(), &given_up)).await,
            Err(why) => Err(why),
        };
        drop(alive);
        self.slots.borrow_mut().remove(&id);
        answer
    }

    fn poll(&self, id: u64, waker: &Waker, given_up: &impl Fn() -> bool) -> Poll<Answer> {
        let mut slots = self.slots.borrow_mut();
        let slot = slots.entry(id).or_default();
        slot.waker = Some(waker.clone());
        match slot.answer.take() {
            Some(answer) => Poll::Ready(answer),
            None if given_up() => Poll::Ready(Err("no answer from the name service".into())),
            None => Poll::Pending,
        }
    }

    fn arrived(&self, id: u64, answer: Answer) {
        // An unknown id belongs to a cancelled lookup.
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            slot.answer = Some(answer);
            slot.waker.iter().for_each(Waker::wake_by_ref);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::time::Duration;

    use super::*;
    use crate::shard::driver::runtime::{IoDriver, Runtimes};

    const PATIENCE: Duration = Duration::from_secs(10);

    /// A resolver whose names starting with `slow` hang until `Sender` is dropped, and every name
    /// it was asked for.
    fn scripted() -> (ResolverThread, Sender<()>, Receiver<String>) {
        let (release, held) = channel::<()>();
        let (asked, names) = channel();
        let (held, asked) = (Mutex::new(held), Mutex::new(asked));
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
        let (resolver, name, put) = (resolver.clone(), name.to_owned(), found.clone());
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
            let book = resolver.thread.book.clone();
            until(|| {
                let book = book.lock().unwrap();
                (book.threads, book.waiting.len()) == (THREADS, 0)
            })
            .await;
            let given_up = resolver.look_up("abandoned:1", || true).await;
            assert!(given_up.is_err());
            let wanted = ask(&resolver, "wanted:1");
            monoio::time::sleep(Duration::from_millis(5)).await;
            drop(release);
            until(|| wanted.borrow().is_some()).await;
            until(|| hanging.iter().all(|found| found.borrow().is_some())).await;
            let asked: Vec<String> = names.try_iter().collect();
            assert_eq!(asked.len(), THREADS + 1);
            assert!(!asked.contains(&"abandoned:1".to_owned()), "{asked:?}");
            until(|| book.lock().unwrap().threads == 0).await;
        });
    }
}
