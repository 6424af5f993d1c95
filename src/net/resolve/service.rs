//! The resolver's thread, which owns what the dials of a process share and blocks on nothing else.
//!
//! `getaddrinfo` and the reading of a cluster's files can block indefinitely, so each such [`Job`]
//! has its own thread, and one cluster's dead name server delays no other cluster. Concurrent
//! requests for a job share one run. Beyond [`THREADS`] runs, jobs are queued, and a queued job
//! without waiters is skipped.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::{Receiver, TryRecvError, bounded};

use super::reply::{self, Pending, Reply, Signal};
use super::{Answer, Handle};
use crate::net::access::Loaded;
use crate::net::login_pacer::{LoginPacer, LoginWaitResult, PacedLoginOutcome};
use crate::os::mailbox::{Inbox, mailbox};

/// The most jobs that run at once.
pub(super) const THREADS: usize = 8;
/// Jobs that may wait for a thread; more are answered with an error at once.
const QUEUE: usize = 256;
/// Requests that the thread has not taken yet; more wait at their senders.
pub(super) const REQUESTS: usize = 128;

/// How a name is looked up.
type LookUp = dyn Fn(&str) -> Answer + Send + Sync;

pub(super) enum Request {
    Run(Job, Reply<Vec<SocketAddr>>),
    /// What the cluster with this key uses now.
    Access(Arc<str>, Reply<Option<Loaded>>),
    /// Replace or forget a cluster.
    Replace(Arc<str>, Option<Loaded>),
    /// A cluster's files have been read again.
    Update(Arc<str>, Loaded),
    /// Queue a password login for this node.
    LogIn(String, Login),
}

/// A login that waits for its turn, or has it.
pub(super) struct Login {
    /// Present while it waits.
    pub turn: Option<Reply<()>>,
    pub end: Pending<PacedLoginOutcome>,
}

/// Work that can block.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Job {
    /// The addresses of `host:port`.
    LookUp(String),
    /// The files of the cluster with this key. The answer is empty.
    Read(Arc<str>),
}

/// What a job has found.
#[derive(Clone)]
enum Found {
    Addresses(Vec<SocketAddr>),
    Files(Arc<str>, Loaded),
}

struct Service {
    look_up: Arc<LookUp>,
    signal: Signal,
    /// By key. A cluster that is absent is plain and keeps the credentials of its plan.
    clusters: BTreeMap<Arc<str>, Loaded>,
    /// The callers that wait for each queued or running job.
    waiters: HashMap<Job, Vec<Reply<Vec<SocketAddr>>>>,
    queued: VecDeque<Job>,
    running: Vec<(Job, Pending<Found>)>,
    /// The nodes that have logins. Clusters that lead to the same node share its pacer.
    pacers: BTreeMap<String, LoginPacer<Login>>,
}

pub(super) fn start(look_up: Arc<LookUp>) -> io::Result<Handle> {
    let (sender, inbox, socket) = mailbox(1)?;
    let signal = Signal(sender);
    let (requests, taken) = bounded(REQUESTS);
    let (clusters, waiters, queued, running, pacers) = Default::default();
    let service =
        Service { look_up, signal: signal.clone(), clusters, waiters, queued, running, pacers };
    let run = move || service.run(&taken, &inbox, socket);
    thread::Builder::new().name("resolver".into()).spawn(run)?;
    Ok(Handle { requests, signal, traffic: Default::default() })
}

impl Service {
    /// Waits on a socket and never on `requests`, whose senders would then lock to wake it.
    fn run(mut self, requests: &Receiver<Request>, inbox: &Inbox<()>, mut socket: UnixStream) {
        loop {
            inbox.clear_bell();
            inbox.take();
            loop {
                match requests.try_recv() {
                    Ok(request) => self.handle(request),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            self.finish_jobs();
            self.start_jobs();
            self.pace_logins();
            // A signal can interrupt the read, which costs one more round.
            let _ = socket.read(&mut [0; 16]);
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Run(job, reply) => match self.waiters.get_mut(&job) {
                Some(waiters) => {
                    waiters.retain(Reply::is_awaited);
                    waiters.push(reply);
                }
                None if self.queued.len() >= QUEUE => {
                    reply.send(Err("too many names are being looked up".into()));
                }
                None => {
                    self.waiters.insert(job.clone(), vec![reply]);
                    self.queued.push_back(job);
                }
            },
            Request::Access(key, reply) => reply.send(Ok(self.clusters.get(&key).cloned())),
            Request::Replace(key, Some(loaded)) => drop(self.clusters.insert(key, loaded)),
            Request::Replace(key, None) => drop(self.clusters.remove(&key)),
            Request::Update(key, loaded) => {
                if let Some(known) = self.clusters.get_mut(&key).filter(|it| loaded.succeeds(it)) {
                    *known = loaded;
                }
            }
            Request::LogIn(node, it) => {
                self.pacers.entry(node).or_insert_with(LoginPacer::new).push(it)
            }
        }
    }

    fn pace_logins(&mut self) {
        let end = |login: &Login| Some(login.end.get()?.unwrap_or(PacedLoginOutcome::Cancelled));
        let tell = |login: &mut Login, turn| {
            let Some(reply) = login.turn.take() else { return };
            reply.send(match turn {
                LoginWaitResult::Granted => Ok(()),
                LoginWaitResult::NodeIsSilent => {
                    Err("earlier attempts got no connection and login within connect_timeout"
                        .into())
                }
            });
        };
        self.pacers.retain(|_, pacer| {
            pacer.advance(end, tell);
            !pacer.is_empty()
        });
    }

    fn finish_jobs(&mut self) {
        for (job, pending) in std::mem::take(&mut self.running) {
            match pending.get() {
                None => self.running.push((job, pending)),
                Some(Ok(Found::Addresses(found))) => self.answer(&job, &Ok(found)),
                Some(Ok(Found::Files(key, loaded))) => {
                    self.handle(Request::Update(key, loaded));
                    self.answer(&job, &Ok(Vec::new()));
                }
                Some(Err(why)) => self.answer(&job, &Err(why)),
            }
        }
    }

    fn start_jobs(&mut self) {
        while self.running.len() < THREADS
            && let Some(job) = self.queued.pop_front()
        {
            match self.spawn(&job) {
                Ok(pending) => self.running.push((job, pending)),
                Err(why) => self.answer(&job, &Err(why)),
            }
        }
    }

    fn spawn(&self, job: &Job) -> Result<Pending<Found>, String> {
        if !self.waiters.get(job).is_some_and(|waiters| waiters.iter().any(Reply::is_awaited)) {
            return Err("the lookup was cancelled".into());
        }
        let (reply, pending) = reply::pair(self.signal.clone());
        let thread = thread::Builder::new().name("resolver-job".into());
        let started = match job.clone() {
            Job::LookUp(name) => {
                let look_up = self.look_up.clone();
                thread.spawn(move || reply.send(look_up(&name).map(Found::Addresses)))
            }
            Job::Read(key) => {
                let known = self.clusters.get(&key).ok_or("the cluster is gone")?.clone();
                thread.spawn(move || {
                    reply.send(Ok(Found::Files(key.clone(), known.read_again(&key))))
                })
            }
        };
        started.map(|_| pending).map_err(|error| format!("no thread to look the name up: {error}"))
    }

    fn answer(&mut self, job: &Job, answer: &Answer) {
        self.waiters.remove(job).into_iter().flatten().for_each(|it| it.send(answer.clone()));
    }
}
