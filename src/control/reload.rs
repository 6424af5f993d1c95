//! Applies a new configuration to the running daemon, one reload at a time.
//!
//! ```text
//! load ─▶ compare ─▶ stop every removed or changed source ─▶ read state ─▶ start the new ones
//! ```
//! Nothing starts before everything has stopped. So two instances of a source never overlap, a
//! topic, slot or port can pass from one source to another, and no connection sees its cluster
//! change. Whatever blocks runs on a thread of its own. A stop of the daemon abandons the reload.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use super::Control;
use super::import::{self, Imports};
use super::security::SecurityFindings;
use super::sources::{self, Start};
use super::stopping::{POLL_INTERVAL, forget, has_tasks};
use crate::batch::SourceKey;
use crate::config::{Config, Difference};
use crate::shard::driver::files;
use crate::shard::driver::resolve::ResolverThread;
use crate::shard::driver::wake::Listener;
use crate::shard::mailbox::ShardCommand;
use crate::shard::snapshot::ShardStatus;
use crate::statefile::StateFiles;
use crate::status::advice::Advisor;
use crate::status::reload::ReloadReport;
use crate::status::requests::RequestCounts;
use crate::workers::Workers;

/// Reads and validates the configuration, and fetches its mappings. Blocks.
pub(crate) type Load = Box<dyn FnOnce() -> Result<Config, String> + Send>;

/// Takes the steps of each reload, in this order.
pub(crate) trait ReloadObserver {
    fn handle_begin(&mut self) -> Load;
    /// The old sources have stopped, and those of `config` are about to start. Returns where their
    /// webhook listeners count. A refused reload skips this step.
    fn handle_config(&mut self, config: &Config, shards: &[ShardStatus]) -> RequestCounts;
    fn handle_end(&mut self, report: ReloadReport);
}

/// What a daemon needs to reload.
pub(crate) struct ReloadOptions {
    /// Becomes readable when a reload is requested.
    pub signal: UnixStream,
    pub observer: Rc<RefCell<dyn ReloadObserver>>,
}

/// The workers, which a reload lends to its thread while the control thread leaves them alone.
#[derive(Clone)]
pub(super) struct SharedWorkers(Arc<Mutex<Workers>>);

impl SharedWorkers {
    pub fn new(workers: Workers) -> SharedWorkers {
        SharedWorkers(Arc::new(Mutex::new(workers)))
    }

    pub fn lock(&self) -> MutexGuard<'_, Workers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` while a reload's thread has them.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, Workers>> {
        match self.0.try_lock() {
            Ok(workers) => Some(workers),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// The shards have ended. Waits until the listeners have written their last replies.
    pub fn stop(&self) {
        *self.lock() = Workers::default();
    }
}

/// Starts the task that performs the reloads.
pub(super) fn spawn(
    control: Rc<Control>,
    config: &Config,
    workers: SharedWorkers,
    resolver: ResolverThread,
    ReloadOptions { signal, observer }: ReloadOptions,
) {
    let config = Arc::new(config.clone());
    monoio::spawn(Reloader { control, config, workers, resolver, observer }.run(signal));
}

struct Reloader {
    control: Rc<Control>,
    /// The configuration that runs.
    config: Arc<Config>,
    workers: SharedWorkers,
    resolver: ResolverThread,
    observer: Rc<RefCell<dyn ReloadObserver>>,
}

impl Reloader {
    async fn run(mut self, signal: UnixStream) -> io::Result<()> {
        let mut listener = Listener::new(signal)?;
        while listener.heard().await && !self.control.is_draining() {
            let load = self.observer.borrow_mut().handle_begin();
            let report = match self.check(load).await {
                Ok((config, difference)) => self.apply(config, difference).await,
                Err(refused) => Some(*refused),
            };
            let Some(report) = report else { break };
            // A status request that follows the reply must show the change.
            self.control.publish();
            self.observer.borrow_mut().handle_end(report);
        }
        Ok(())
    }

    /// The new configuration and what it changes, unless it cannot be applied as a whole.
    async fn check(&self, load: Load) -> Result<(Arc<Config>, Difference), Box<ReloadReport>> {
        let old = self.config.clone();
        let compared = on_thread(move || {
            let new = load()?;
            // A start leaves a bad connector out. Here a typing error would stop a source.
            let is_known = |key: &SourceKey| old.refused.iter().any(|it| it.key == *key);
            if !new.refused.iter().all(|it| is_known(&it.key)) {
                return Err(new.refusals().map(|it| it.to_string()).unwrap_or_default());
            }
            let difference = Difference::between(&old, &new);
            Ok((Arc::new(new), difference))
        });
        let (config, mut difference) = compared.await.map_err(ReloadReport::refused)?;
        if !difference.fixed.is_empty() {
            let error = format!(
                "{} changed, and only a start applies [daemon], [admin] and [coordination]; \
                 restart the daemon, or take that change back and reload",
                difference.fixed.join(", ")
            );
            let needs_restart = difference.fixed;
            return Err(Box::new(ReloadReport { needs_restart, ..ReloadReport::refused(error) }));
        }
        let failed = sources::failures(&self.control);
        let retried = difference.unchanged.extract_if(.., |source| failed.contains_key(source));
        difference.changed.extend(retried.map(|source| (source, Vec::new())));
        Ok((config, difference))
    }

    /// `None` if the daemon stops first.
    async fn apply(&mut self, config: Arc<Config>, difference: Difference) -> Option<ReloadReport> {
        let Difference { added, removed, changed, unchanged, clusters, .. } = difference;
        let stopped: Vec<_> = removed.iter().chain(changed.keys()).cloned().collect();
        let started: BTreeSet<_> = added.iter().chain(changed.keys()).cloned().collect();
        let control = self.control.clone();
        self.stop(&stopped).await?;

        for key in &clusters {
            let plan = config.clusters.get(key);
            control.shards.broadcast(|| ShardCommand::Cluster(key.clone(), plan.cloned()));
        }
        let requests =
            self.observer.borrow_mut().handle_config(&config, &control.shards.statuses());
        let mut start = self.prepare(&config, requests, clusters, stopped, started.clone()).await;
        if control.is_draining() {
            return None;
        }
        let timed_out = control.stopping_sources.take_timed_out();
        start.failed.extend(control.destinations.borrow_mut().reload(
            &config,
            &start.files,
            &started,
        ));
        control.advisor.replace(Advisor::new(&config));
        control.security.replace(SecurityFindings::new(&config, control.clock.now()));
        start.apply(&control, &config, &mut self.workers.lock());
        self.config = config;

        let names = |sources: Vec<SourceKey>| sources.iter().map(|it| it.to_string()).collect();
        let failed = sources::failures(&control).into_iter();
        Some(ReloadReport {
            added: names(added),
            removed: names(removed),
            restarted: changed.into_iter().map(|(it, keys)| (it.to_string(), keys)).collect(),
            unchanged: names(unchanged),
            failed: failed.map(|(source, why)| (source.to_string(), why)).collect(),
            timed_out: names(timed_out),
            ..ReloadReport::default()
        })
    }

    /// Waits until the shards have removed these sources and their tasks have returned, and then
    /// forgets them. `None` if the daemon stops first.
    async fn stop(&self, sources: &[SourceKey]) -> Option<()> {
        let (control, timeout) = (&self.control, self.config.daemon.drain_timeout);
        let stopping = &control.stopping_sources;
        let group = |source: &str| control.group.as_ref().filter(|group| group.has(source));
        for source in sources.iter().filter(|_| !control.is_draining()) {
            match group(source) {
                Some(_) => stopping.insert(source),
                None => stopping.begin(control, source, timeout),
            }
        }
        let mut draining = sources.to_vec();
        while !control.is_draining() {
            let is_removed = |source: &mut SourceKey| {
                stopping.is_removed(source) && group(source).is_none_or(|it| it.remove(source))
            };
            for source in draining.extract_if(.., is_removed) {
                self.workers.lock().disconnect(&source);
            }
            if draining.is_empty() && !sources.iter().any(|source| has_tasks(control, source)) {
                sources.iter().for_each(|source| forget(control, source));
                return Some(());
            }
            monoio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Replaces the clusters' credentials and the listeners, and reads the state of `started`.
    async fn prepare(
        &self,
        config: &Arc<Config>,
        requests: RequestCounts,
        clusters: BTreeSet<Arc<str>>,
        stopped: Vec<SourceKey>,
        started: BTreeSet<SourceKey>,
    ) -> Start {
        let (workers, resolver) = (self.workers.clone(), self.resolver.clone());
        let config = config.clone();
        let work = Arc::new(move || {
            resolver.reload(&config.access, &clusters);
            let mut failed = workers.lock().reload(&config, &requests, &stopped);
            let (files, imports) = read_state(&config, &started).unwrap_or_else(|why| {
                failed.extend(started.iter().map(|source| (source.clone(), why.clone())));
                Default::default()
            });
            Start { files, imports, accept_gap: Vec::new(), failed }
        });
        let lent = work.clone();
        // The old sources have stopped, so without a thread this one has to block.
        on_thread(move || Ok(lent())).await.unwrap_or_else(|_| work())
    }
}

/// The durable state of these sources, after their imports. Blocks.
fn read_state(
    config: &Config,
    sources: &BTreeSet<SourceKey>,
) -> Result<(StateFiles, Imports), String> {
    let dir = &config.daemon.state_dir;
    let read = files::read_state_files_of(dir, |source| sources.contains(source));
    let mut files = read.map_err(|error| error.to_string())?;
    files::settle(dir, &files).map_err(|error| format!("state_dir cannot be synced: {error}"))?;
    let mut config = config.clone();
    config.imports.retain(|source, _| sources.contains(source));
    let imports = import::apply(&config, &mut files);
    Ok((files, imports))
}

/// Runs `work` on a new thread.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let thread = std::thread::Builder::new().name("tidegate-reload".into()).spawn(work);
    let thread = thread.map_err(|error| format!("no thread for the reload: {error}"))?;
    while !thread.is_finished() {
        monoio::time::sleep(POLL_INTERVAL).await;
    }
    thread.join().unwrap_or_else(|_| Err("the reload has panicked; report it with the log".into()))
}
