//! Applies a new configuration to the running daemon, one reload at a time.
//!
//! ```text
//! load ─▶ compare ─▶ find risks ─▶ stop removed and changed sources ─▶ read state ─▶ start
//! ```
//! Nothing starts before everything has stopped. So two instances of a source never overlap, a
//! topic, slot or port can pass from one source to another, and no connection sees its cluster
//! change. Whatever blocks runs on a thread of its own. A stop of the daemon abandons the reload.
//!
//! Between reloads, the same task retries the sources that could not start, with the running
//! configuration. Such a source goes through the last three steps above, and so does a source that
//! a command asks the daemon to reopen ([`source_lock`]).
//!
//! If a mirror gains or loses a listed topic, the sources whose routing columns could name its copy
//! restart too, because they must not write there.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use super::Control;
use super::import::{self, Imports};
use super::requests::ReopenCommand;
use super::security::SecurityFindings;
use super::sources::{self, SourceStartInputs};
use super::stopping::{POLL_INTERVAL, forget, has_tasks};
use crate::batch::SourceKey;
use crate::commit::policy::Backoff;
use crate::config::{Config, ConfigDifference, RoutedPlan};
use crate::net::resolve::ResolverThread;
use crate::shard::message::ShardCommand;
use crate::state_dir;
use crate::state_dir::source_lock;
use crate::statefile::StateFiles;
use crate::status::admin_command::{Answer, Refused, Reopen};
use crate::status::advice::Advisor;
use crate::status::reload::ReloadReport;
use crate::status::report::ShardReport;
use crate::status::requests::RequestCounts;
use crate::workers::{Workers, mapping};

/// The first and the longest wait before the sources that could not start are tried again.
const FIRST_RETRY: Duration = Duration::from_millis(250);
const LONGEST_RETRY: Duration = Duration::from_secs(5);

/// The cause of each source that cannot start.
type StartFailures = BTreeMap<SourceKey, String>;

/// Reads and validates the configuration. Blocks.
pub(crate) type Load = Box<dyn FnOnce() -> Result<Config, String> + Send>;

/// Asks the servers whether the sources that differ have a risk, and fails if so. Blocks.
pub(crate) type RiskCheck = fn(&Config, &ConfigDifference) -> Result<(), String>;

/// Takes the steps of each reload, in this order.
pub(crate) trait ReloadObserver {
    fn handle_begin(&mut self) -> Load;
    /// The old sources have stopped, and those of `config` are about to start. Returns where their
    /// webhook listeners count. A refused reload skips this step, and a retry takes no other.
    fn handle_config(&mut self, config: &Config, shards: &[ShardReport]) -> RequestCounts;
    fn handle_end(&mut self, report: ReloadReport);
}

/// What a daemon needs to reload.
pub(crate) struct ReloadOptions {
    /// Becomes readable when a reload is requested.
    pub signal: UnixStream,
    pub observer: Rc<RefCell<dyn ReloadObserver>>,
    pub refuse_risks: RiskCheck,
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
    control: &Rc<Control>,
    config: &Config,
    workers: &SharedWorkers,
    resolver: ResolverThread,
    accept_gap: Vec<SourceKey>,
    ReloadOptions { signal, observer, refuse_risks }: ReloadOptions,
) {
    let control = control.clone();
    let workers = workers.clone();
    let config = Arc::new(config.clone());
    let waiting = sources::not_started(&control);
    let listener = control.clone();
    monoio::spawn(async move { listener.requests.listen(signal).await });
    let reloader = Reloader {
        control,
        config,
        workers,
        resolver,
        observer,
        refuse_risks,
        waiting,
        accept_gap,
    };
    monoio::spawn(reloader.run());
}

/// A configuration that can be applied.
struct LoadedConfig {
    config: Arc<Config>,
    difference: ConfigDifference,
    /// The sources whose mapping could not be fetched. One that runs keeps the mapping that it has.
    unmapped: StartFailures,
}

struct Reloader {
    control: Rc<Control>,
    /// The configuration that runs.
    config: Arc<Config>,
    workers: SharedWorkers,
    resolver: ResolverThread,
    observer: Rc<RefCell<dyn ReloadObserver>>,
    refuse_risks: RiskCheck,
    /// The sources that could not start, for a cause that may pass by itself.
    waiting: BTreeSet<SourceKey>,
    /// The captures that `--accept-gap` named. It stays valid only while a capture is `waiting`.
    accept_gap: Vec<SourceKey>,
}

impl Reloader {
    async fn run(mut self) {
        let control = self.control.clone();
        let requests = &control.requests;
        let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
        let mut rng = fastrand::Rng::new();
        loop {
            if self.waiting.is_empty() {
                backoff.reset();
                requests.wake.notified().await;
            } else {
                requests.wake.wait(backoff.failed(&mut rng)).await;
            }
            if self.control.is_draining() {
                return;
            }
            while let Some(ReopenCommand { source, purpose, reply }) = requests.pop() {
                let Some(answer) = self.reopen(&source, purpose).await else { return };
                // A status request that follows the reply must show the change.
                control.publish();
                reply(answer);
            }
            match requests.wants_reload.take() {
                true => self.reload().await,
                false => self.retry().await,
            };
        }
    }

    /// Stops one source, and starts it from its saved state unless that is locked.
    async fn reopen(&mut self, source: &SourceKey, purpose: Reopen) -> Option<Answer> {
        let is_known = self.config.sources().any(|(key, _)| key == source);
        match purpose {
            Reopen::AcceptGap if !is_known => {
                return Some(Err(Refused::Unknown(source.to_string())));
            }
            Reopen::AcceptGap if self.config.captures().all(|it| it.key != *source) => {
                let why =
                    format!("source {source:?} is not a capture; only a capture accepts a gap");
                return Some(Err(Refused::Unsuited(why)));
            }
            Reopen::AcceptGap => {
                self.accept_gap.push(source.clone());
                self.waiting.insert(source.clone());
            }
            // The state of a source that was removed can be reset too.
            _ if !is_known => return Some(Ok("the source does not run here".into())),
            Reopen::Unlock if !self.waiting.contains(source) => return Some(Ok("unlocked".into())),
            _ => {}
        }
        // The source may be one that has never had its mapping.
        let plan = self.config.routed.iter().find(|it| it.delivery.key == *source);
        let unmapped = plan.filter(|it| mapping::url_of(it).is_some());
        let unmapped = unmapped.map(|_| (source.clone(), "its mapping is being fetched".into()));
        let sources = (vec![source.clone()], [source.clone()].into());
        let failures = StartFailures::from_iter(unmapped);
        self.replace(self.config.clone(), BTreeSet::new(), sources, failures).await?;
        Some(Ok(match sources::failures(&self.control).get(source) {
            Some(why) => format!("stopped: {why}"),
            None => "restarting from the saved state".into(),
        }))
    }

    /// `None` if the daemon stops first, here and below.
    async fn reload(&mut self) -> Option<()> {
        let load = self.observer.borrow_mut().handle_begin();
        let report = match self.check(load).await {
            Ok(change) => self.apply(change).await?,
            Err(refused) => *refused,
        };
        // A status request that follows the reply must show the change.
        self.control.publish();
        self.observer.borrow_mut().handle_end(report);
        Some(())
    }

    /// Starts the waiting sources that have their mapping and their listener by now.
    async fn retry(&mut self) -> Option<()> {
        let dir = &self.control.state_dir;
        let due = self.waiting.iter().filter(|source| !source_lock::is_held(&dir.access(), source));
        let due: BTreeSet<SourceKey> = due.cloned().collect();
        if due.is_empty() {
            return Some(());
        }
        let running = self.config.clone();
        let workers = self.workers.clone();
        let acquired = on_thread(move || {
            let mut config = Config::clone(&running);
            let unmapped = mapping::fetch_all(&mut config).into_iter().map(mapping::explain);
            let failed: StartFailures =
                workers.lock().listen(&config).into_iter().chain(unmapped).collect();
            Ok((Arc::new(config), failed))
        });
        let (config, failed) = acquired.await.ok()?;
        let ready: Vec<_> = due.iter().filter(|it| !failed.contains_key(*it)).cloned().collect();
        for (source, why) in failed.into_iter().filter(|(it, _)| due.contains(it)) {
            sources::fail_again(&self.control, &source, why);
        }
        if !ready.is_empty() {
            let started = ready.iter().cloned().collect();
            self.replace(config, BTreeSet::new(), (ready, started), StartFailures::new()).await?;
        }
        Some(())
    }

    /// The new configuration and what it changes, unless it cannot be applied as a whole.
    async fn check(&self, load: Load) -> Result<LoadedConfig, Box<ReloadReport>> {
        let old = self.config.clone();
        let failed = sources::failures(&self.control);
        let refuse_risks = self.refuse_risks;
        let compared = on_thread(move || {
            let change = compare(&old, load()?, &failed)?;
            if change.difference.fixed.is_empty() {
                refuse_risks(&change.config, &change.difference)?;
            }
            Ok(change)
        });
        let change = compared.await.map_err(ReloadReport::refused)?;
        if change.difference.fixed.is_empty() {
            return Ok(change);
        }
        let needs_restart = change.difference.fixed;
        let error = format!(
            "{} changed, and only a start applies [daemon], [admin] and [coordination]; restart \
             the daemon, or revert that change and reload",
            needs_restart.join(", ")
        );
        Err(Box::new(ReloadReport { needs_restart, ..ReloadReport::refused(error) }))
    }

    async fn apply(&mut self, change: LoadedConfig) -> Option<ReloadReport> {
        let LoadedConfig { config, difference, unmapped } = change;
        let effects = difference.side_effects.iter();
        let effects = effects.map(|(source, effect)| format!("{source}: {effect}"));
        let known = BTreeSet::from_iter(self.config.warnings.iter().map(|it| (&it.key, &it.seen)));
        let warnings = config.warnings.iter().filter(|it| !known.contains(&(&it.key, &it.seen)));
        let notes = effects.chain(warnings.map(ToString::to_string)).collect();
        let ConfigDifference { added, removed, changed, unchanged, clusters, .. } = difference;
        let stopped = removed.iter().chain(changed.keys()).cloned().collect();
        let started: BTreeSet<_> = added.iter().chain(changed.keys()).cloned().collect();
        let (unmapped, kept): (StartFailures, StartFailures) =
            unmapped.into_iter().partition(|(source, _)| started.contains(source));
        let timed_out = self.replace(config, clusters, (stopped, started), unmapped).await?;

        let names = |sources: Vec<SourceKey>| sources.iter().map(|it| it.to_string()).collect();
        let failed = sources::failures(&self.control).into_iter().chain(kept);
        Some(ReloadReport {
            added: names(added),
            removed: names(removed),
            restarted: changed.into_iter().map(|(it, keys)| (it.to_string(), keys)).collect(),
            unchanged: names(unchanged),
            failed: failed.map(|(source, why)| (source.to_string(), why)).collect(),
            timed_out: names(timed_out),
            notes,
            ..ReloadReport::default()
        })
    }

    /// Stops some sources, changes to `config`, in which these `clusters` differ, and starts some
    /// sources. Returns those that did not drain in time.
    async fn replace(
        &mut self,
        mut config: Arc<Config>,
        clusters: BTreeSet<Arc<str>>,
        (stopped, started): (Vec<SourceKey>, BTreeSet<SourceKey>),
        mut failed: StartFailures,
    ) -> Option<Vec<SourceKey>> {
        let control = self.control.clone();
        let ran_elsewhere = |key: &str| control.group.iter().any(|it| it.ignores_accept_gap(key));
        self.accept_gap.retain(|source| self.waiting.contains(source) && !ran_elsewhere(source));
        self.workers.lock().begin_reload(&stopped);
        self.stop(&stopped).await?;
        self.waiting.retain(|source| !stopped.contains(source));
        let access = control.state_dir.access();
        let locked = follow_commands(Arc::make_mut(&mut config), &started, &mut failed);
        drop(access);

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
        let conflicts = control.destinations.borrow_mut().reload(&config, &start.files, &started);
        start.failed.extend(failed.into_iter().chain(conflicts.clone()));
        start.locked = locked;
        control.advisor.replace(Advisor::new(&config));
        control.security.replace(SecurityFindings::new(&config, control.clock.now()));
        start.apply(&control, &config, &mut self.workers.lock());
        self.workers.lock().end_reload();
        self.config = config;

        // Only another configuration ends a conflict.
        let may_pass =
            |source: &SourceKey| started.contains(source) && !conflicts.contains_key(source);
        self.waiting.extend(sources::not_started(&control).into_iter().filter(may_pass));
        Some(timed_out)
    }

    /// Waits until the shards have removed these sources and their tasks have returned, and then
    /// forgets them. `None` if the daemon stops first.
    async fn stop(&self, sources: &[SourceKey]) -> Option<()> {
        let control = &self.control;
        let timeout = self.config.daemon.drain_timeout;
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
    ) -> SourceStartInputs {
        clusters.iter().for_each(|cluster| super::clusters::forget(&self.control, cluster));
        let workers = self.workers.clone();
        let resolver = self.resolver.clone();
        let config = config.clone();
        let accept_gap = self.accept_gap.clone();
        let work = Arc::new(move || {
            resolver.reload(&config.clusters, &clusters);
            let mut failed = workers.lock().reload(&config, requests.clone(), &stopped);
            let (files, imports) = read_state(&config, &started).unwrap_or_else(|why| {
                failed.extend(started.iter().map(|source| (source.clone(), why.clone())));
                Default::default()
            });
            SourceStartInputs {
                files,
                imports,
                accept_gap: accept_gap.clone(),
                failed,
                ..SourceStartInputs::default()
            }
        });
        let lent = work.clone();
        // The old sources have stopped, so without a thread this one has to block.
        on_thread(move || Ok(lent())).await.unwrap_or_else(|_| work())
    }
}

/// Fetches the mappings of `new`, and compares it with `old`, in which the `failed` sources do not
/// run. A typing error must not stop a source that runs, so it refuses the change. Blocks.
fn compare(old: &Config, mut new: Config, failed: &StartFailures) -> Result<LoadedConfig, String> {
    let is_known = |key: &SourceKey| old.refused.iter().any(|it| it.key == *key);
    if !new.refused.iter().all(|it| is_known(&it.key)) {
        return Err(new.refusals().map(|it| it.to_string()).unwrap_or_default());
    }
    let unmapped: StartFailures =
        mapping::fetch_all(&mut new).into_iter().map(mapping::explain).collect();
    for RoutedPlan { delivery, .. } in &mut new.routed {
        let key = delivery.key.clone();
        let before = old.routed.iter().find(|it| it.delivery.key == key);
        if let Some(route) = before.and_then(|it| it.delivery.route())
            && let Some(cause) = unmapped.get(&key).filter(|_| !failed.contains_key(&key))
        {
            let kept =
                Arc::make_mut(delivery).extend_mapping(route.document().to_string().as_bytes());
            kept.map_err(|_| cause.clone())?;
        }
    }
    let mut difference = ConfigDifference::between(old, &new);
    let would_stop = |key| difference.changed.contains_key(key) && !failed.contains_key(key);
    if let Some((_, cause)) = unmapped.iter().find(|(key, _)| would_stop(*key)) {
        return Err(cause.clone());
    }
    let retried = difference.unchanged.extract_if(.., |source| failed.contains_key(source));
    difference.changed.extend(retried.map(|source| (source, Vec::new())));
    Ok(LoadedConfig { config: Arc::new(new), difference, unmapped })
}

/// Gives these sources the direction that a failback has saved, and returns those that a command
/// has locked. It must precede the reading of their state.
pub(crate) fn follow_commands(
    config: &mut Config,
    sources: &BTreeSet<SourceKey>,
    failed: &mut StartFailures,
) -> BTreeSet<SourceKey> {
    let locked = sources.iter().filter(|it| source_lock::is_held(&config.daemon.state_dir, it));
    let locked = locked.cloned().collect();
    let unreadable = |it: &SourceKey| Some((it.clone(), config.update_direction(it).err()?));
    failed.extend(sources.iter().filter_map(unreadable));
    locked
}

/// The durable state of these sources, after their imports. Blocks.
fn read_state(
    config: &Config,
    sources: &BTreeSet<SourceKey>,
) -> Result<(StateFiles, Imports), String> {
    let dir = &config.daemon.state_dir;
    let read = state_dir::read_state_files_of(dir, |source| sources.contains(source));
    let mut files = read.map_err(|error| error.to_string())?;
    state_dir::settle(dir, &files)
        .map_err(|error| format!("state_dir cannot be synced: {error}"))?;
    let imports = import::apply(config, &mut files, |source| sources.contains(source));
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
