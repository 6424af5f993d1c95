//! `tidegate run`: starts the daemon. It loads the configuration, locks the state directory, opens
//! the admin interface, and then runs the control thread until the daemon is stopped.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use clap::Args;

use super::{Exit, panics, report};
use crate::admin::{self, AdminServer, DaemonFacts, Reloads, StatusCache};
use crate::batch::SourceKey;
use crate::bench::null_sink::{NullSink, NullSinkArgs};
use crate::config::{Config, Listen};
use crate::control::reload::{ReloadOptions, follow_commands};
use crate::control::sizing::Sizing;
use crate::control::{self, ControlOptions, Ended, StartError};
use crate::daemon::disk_watch;
use crate::daemon::observer::Observer;
use crate::ops::check::reload::refuse_risks;
use crate::ops::route_mapping;
use crate::ops::statedir::{self, StateDir, StateDirError};
use crate::os::allocator::{self, IdleTrimmer};
use crate::os::clock::Clock;
use crate::os::mailbox::{ChannelSender, Inbox, mailbox};
use crate::os::runtime::Runtimes;
use crate::os::{environment, limits, signals};
use crate::state_dir::FileFaults;
use crate::statefile::StateFiles;
use crate::status::admin_command::AdminCommand;
use crate::time::Millis;
use crate::workers::{Workers, mapping, spool};

/// The most admin commands that may wait for the control thread.
const MAX_PENDING_COMMANDS: usize = 128;

/// The value of an `--accept-gap` that names no source.
pub(crate) const EVERY_CAPTURE: &str = "*";

#[derive(Debug, Args)]
pub(crate) struct DaemonArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Resume a capture although Postgres no longer has some changes or a table was renamed, and
    /// record the missing changes as a gap. Applies to the named captures, or to all
    #[arg(long, value_name = "SOURCE", value_delimiter = ',', num_args = 0..,
          default_missing_value = EVERY_CAPTURE)]
    pub accept_gap: Vec<String>,
    #[command(flatten)]
    pub null_sink: NullSinkArgs,
}

/// The captures that may continue after a gap: all of them, or the named ones.
fn accepting(plan: &Config, values: &[String]) -> Result<Vec<SourceKey>, String> {
    let (all, named): (Vec<_>, Vec<_>) = values.iter().partition(|it| *it == EVERY_CAPTURE);
    let mut keys: Vec<SourceKey> = plan.captures().map(|it| it.key.clone()).collect();
    if let Some(unknown) = named.iter().find(|name| !keys.iter().any(|key| **key == ****name)) {
        return Err(format!(
            "--accept-gap names {unknown:?}; expected a source of kind postgres_cdc, one of \
             {keys:?}; nothing was started"
        ));
    }
    keys.retain(|key| !all.is_empty() || named.iter().any(|name| ***name == **key));
    Ok(keys)
}

/// Runs every source until stopped. The caller has set up logging and validated the plan.
pub(crate) fn serve(mut plan: Config, args: &DaemonArgs) -> Exit {
    let accept_gap = match accepting(&plan, &args.accept_gap) {
        Ok(keys) => keys,
        Err(why) => return report::fail(false, Exit::Usage, &why),
    };
    environment::log_overrides();
    let unmapped = mapping::fetch_all(&mut plan);
    match perform(plan, args, accept_gap, unmapped) {
        Ok(outcome) => ended(&outcome),
        Err((exit, why)) => report::fail(false, exit, &why),
    }
}

fn perform(
    mut plan: Config,
    args: &DaemonArgs,
    accept_gap: Vec<SourceKey>,
    unmapped: StartFailures,
) -> Result<Ended, (Exit, String)> {
    prepare_memory(&plan).map_err(usage)?;
    // Raise the limit before any file or socket is opened.
    let open_files = limits::raise_open_files().map_err(usage)?;
    let runtimes = Runtimes::from_environment().map_err(usage)?;
    let (found, state_dir, locked) = open_state(&mut plan).map_err(|why| (Exit::State, why))?;
    let plan = &plan;
    let faults = FileFaults::from_env().map_err(usage)?;
    let null_sink = NullSink::for_config(&args.null_sink, plan).map_err(usage)?;
    let stop = signals::stop_signals().map_err(|error| shortage(format!("signals: {error}")))?;
    let panicked = panics::supervise_daemon(plan.daemon.drain_timeout).map_err(shortage)?;
    let (reloads, reload_signal) =
        reloads().map_err(|error| shortage(format!("signals: {error}")))?;
    let sizing = Sizing::plan(plan, &found).map_err(usage)?;
    limit_memory(&sizing);
    let info = DaemonFacts { reloads, ..DaemonFacts::new(plan, sizing.shards()) };
    let pinned_cpus = if sizing.is_pinned { &sizing.cpus[..] } else { &[] };
    let mut workers = Workers::new(info.requests.clone(), pinned_cpus);
    let unbound = workers.listen(plan);
    spool::warn_of_abandoned_spools(plan);
    let failed = failed_sources(plan, unmapped, unbound, workers.listen_errors())?;
    let cache = StatusCache::new(info, Some(Clock::shared().instant(Millis(0))));
    let (orders, commands) = command_channel()?;
    let admin = admin_of(plan, &cache, orders)?;
    let blocking_calls = disk_watch::start(&plan.daemon.state_dir, &cache).map_err(failed_start)?;
    log_start(plan, &sizing, open_files);
    let progress = null_sink.clone();
    let mut trimmer = IdleTrimmer::start();
    let draining = Rc::new(Cell::new(false));
    let observer = Observer::new(plan, &args.config, cache.clone(), draining.clone());
    let observer = Rc::new(RefCell::new(observer));
    let shown = observer.clone();
    let reload = ReloadOptions { signal: reload_signal, observer: observer.clone(), refuse_risks };
    let options = ControlOptions {
        sizing,
        runtimes,
        faults,
        blocking_calls,
        stop: vec![stop, panicked],
        draining,
        reload: Some(reload),
        publish: Box::new(move |snapshots, findings| {
            shown.borrow_mut().publish(snapshots, findings);
            progress.iter().for_each(NullSink::show);
            trimmer.poll();
        }),
        make_report: cache.reporter(),
        publish_group: Box::new(move |group| cache.set_group(group)),
        commands,
        accept_gap,
        in_process: null_sink.as_ref().map(NullSink::maker),
        workers,
        failed,
        locked,
    };
    let outcome = control::run(plan, &found, options);
    observer.borrow_mut().recorder.finish();
    drop(admin);
    drop(state_dir);
    let (outcome, _) = outcome.map_err(failed_start)?;
    null_sink.map_or(Ok(()), |sink| sink.finish()).map_err(|why| (Exit::Findings, why))?;
    Ok(outcome)
}

/// The cause of each source that cannot start.
type StartFailures = BTreeMap<SourceKey, String>;

/// The sources without a mapping or a listener. They are retried, unless no other can start.
fn failed_sources(
    plan: &Config,
    unmapped: StartFailures,
    unbound: StartFailures,
    listen_errors: &[ErrorKind],
) -> Result<StartFailures, (Exit, String)> {
    let mut failed = unbound;
    failed.extend(unmapped.clone().into_iter().map(mapping::explain));
    let has_others = plan.sources().any(|(source, _)| !failed.contains_key(source));
    let Some((source, why)) = failed.first_key_value().filter(|_| !has_others) else {
        return Ok(failed);
    };
    if unmapped.is_empty() {
        return Err((
            exit_of_listeners(listen_errors),
            format!("cannot start: sources.{source}: {why}"),
        ));
    }
    let texts = unmapped.into_iter().map(|(it, cause)| route_mapping::finding(&it, cause).text());
    Err((Exit::Peer, texts.collect::<Vec<_>>().join("\n")))
}

fn prepare_memory(plan: &Config) -> std::io::Result<()> {
    if !plan.daemon.core_dumps {
        limits::refuse_core_dumps()?;
    }
    limits::keep_free_memory();
    if plan.mirrors.is_empty() {
        limits::forgo_huge_pages();
    }
    Ok(())
}

fn log_start(plan: &Config, sizing: &Sizing, open_files: u64) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        shards = sizing.shards(),
        pinned = sizing.is_pinned,
        max_buffered_bytes = sizing.buffers,
        sources = plan.sources().count(),
        state_dir = %plan.daemon.state_dir.display(),
        open_files,
        "started"
    );
}

fn limit_memory(sizing: &Sizing) {
    if let Err(error) = allocator::limit_to(sizing.buffers, sizing.shards()) {
        tracing::warn!(
            errno = error.raw_os_error(),
            "address space for the buffers cannot be reserved, so freed buffers may stay resident \
             beyond max_buffered_bytes; raise ulimit -v, or allow overcommit"
        );
    }
}

/// Also returns the sources that a command has locked.
fn open_state(plan: &mut Config) -> Result<(StateFiles, StateDir, BTreeSet<SourceKey>), String> {
    let text = |error: StateDirError| error.to_string();
    if plan.is_translated() {
        statedir::create(&plan.daemon.state_dir).map_err(text)?;
    }
    let state_dir = StateDir::open(&plan.daemon.state_dir).map_err(text)?;
    let sources = plan.sources().map(|it| it.0.clone()).collect();
    let mut failed = StartFailures::new();
    let locked = follow_commands(plan, &sources, &mut failed);
    failed.into_values().next().map_or(Ok(()), Err)?;
    Ok((state_dir.read().map_err(text)?, state_dir, locked))
}

fn failed_start(error: StartError) -> (Exit, String) {
    match error {
        StartError::Io(_) => shortage(error),
        StartError::Pin(_) | StartError::Buffers(_) => usage(error),
    }
}

fn usage(why: impl ToString) -> (Exit, String) {
    (Exit::Usage, why.to_string())
}

/// The machine lacks threads, memory or sockets. That may pass, so the exit code is one after which
/// a service manager starts the daemon again.
fn shortage(why: impl ToString) -> (Exit, String) {
    (Exit::Findings, why.to_string())
}

/// The exit code for listeners that cannot start. Only the faults that an operator must correct
/// give [`Exit::Usage`]. An address, for example, may be assigned a little later at a boot.
fn exit_of_listeners(errors: &[ErrorKind]) -> Exit {
    use ErrorKind::{AddrInUse, AlreadyExists, InvalidInput, NotFound, Other, PermissionDenied};
    // `Other` is the kind of an unusable certificate.
    let lasting = [AddrInUse, AlreadyExists, InvalidInput, NotFound, PermissionDenied, Other];
    if errors.iter().all(|kind| lasting.contains(kind)) { Exit::Usage } else { Exit::Findings }
}

/// The record of reloads, and the socket on which it and SIGHUP request one.
fn reloads() -> std::io::Result<(Arc<Reloads>, UnixStream)> {
    let (writer, reader) = signals::reload_signal()?;
    Ok((Arc::new(Reloads::new(writer)), reader))
}

/// The receiving end of a mailbox, and the socket that signals its messages.
type Receiver<T> = (Inbox<T>, UnixStream);

fn command_channel<T>() -> Result<(ChannelSender<T>, Receiver<T>), (Exit, String)> {
    let waiting = mailbox(MAX_PENDING_COMMANDS);
    let (sender, inbox, signal) = waiting.map_err(|error| shortage(format!("sockets: {error}")))?;
    Ok((sender, (inbox, signal)))
}

fn admin_of(
    plan: &Config,
    cache: &StatusCache,
    orders: ChannelSender<AdminCommand>,
) -> Result<Option<AdminServer>, (Exit, String)> {
    let Some(admin) = &plan.admin else { return Ok(None) };
    let tls = admin.tls.as_ref();
    let server = admin::start(admin, cache.clone(), orders);
    let server = server.map_err(|error| (exit_of_listeners(&[error.kind()]), error.to_string()))?;
    let console = console_url(server.address(), tls.is_some()).map(tracing::field::display);
    tracing::info!(address = %server.address(), tls = tls.is_some(), console, "admin interface");
    Ok(Some(server))
}

/// Where a browser on this machine finds the console. A browser cannot open a Unix socket.
fn console_url(listen: &Listen, has_tls: bool) -> Option<String> {
    let Listen::Tcp(mut address) = *listen else { return None };
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(format!("{}://{address}/console", if has_tls { "https" } else { "http" }))
}

fn ended(outcome: &Ended) -> Exit {
    if let Some(why) = panics::first() {
        tracing::error!(why, "stopped after a panic; start the daemon again, and report the log");
        return Exit::Findings;
    }
    match outcome {
        Ended::Drained => {
            tracing::info!("stopped cleanly: positions are saved");
            Exit::Ok
        }
        Ended::TimedOut { shards } => {
            tracing::warn!(
                ?shards,
                "stopped after drain_timeout; the next start checks the outcome of the sends that \
                 were in flight"
            );
            Exit::Findings
        }
        Ended::ShardFailed { shard, why } => {
            tracing::error!(shard, why, "stopped: a shard failed");
            Exit::Findings
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_the_console_is_one_that_a_browser_can_open() {
        let url = |address: &str, tls| console_url(&Listen::Tcp(address.parse().unwrap()), tls);
        assert_eq!(url("0.0.0.0:80", false).unwrap(), "http://127.0.0.1:80/console");
        assert_eq!(url("[::]:443", true).unwrap(), "https://[::1]:443/console");
        assert_eq!(console_url(&Listen::Unix("/run/admin".into()), false), None);
    }
}
