//! Shows the running daemon to the outside: the log, the admin interface and the service manager.
//! It also reads the configuration again for a reload.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::announce::Announcer;
use super::last_seen::Recorder;
use super::notify::Notifier;
use super::outcome_log::OutcomeLog;
use crate::admin::StatusCache;
use crate::config::iggy_connectors::unmarked;
use crate::config::{Config, ConfigError, RefusedSource};
use crate::control::reload::{Load, ReloadObserver};
use crate::os::clock::wall;
use crate::status::advice::Advisor;
use crate::status::reload::ReloadReport;
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::requests::RequestCounts;
use crate::status::{Condition, Status, reason};

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::observer";

pub(crate) struct Observer {
    /// The value of `--config`.
    file: PathBuf,
    cache: StatusCache,
    announcer: Announcer,
    outcomes: OutcomeLog,
    notifier: Option<Notifier>,
    pub recorder: Recorder,
    /// The findings about the refused sources.
    refused: Vec<SourceFinding>,
    draining: Rc<Cell<bool>>,
}

impl Observer {
    pub fn new(
        config: &Config,
        file: &Path,
        cache: StatusCache,
        draining: Rc<Cell<bool>>,
    ) -> Observer {
        let started_at = cache.overview().info.started_at;
        warn(&config.warnings);
        Observer {
            file: file.to_owned(),
            cache,
            announcer: Announcer::new(started_at, Advisor::new(config)),
            outcomes: OutcomeLog::default(),
            notifier: Notifier::from_environment(),
            recorder: Recorder::new(&config.daemon.state_dir),
            refused: refusal_findings(config, started_at),
            draining,
        }
    }

    pub fn publish(&mut self, mut shards: Vec<ShardReport>, mut findings: Vec<SourceFinding>) {
        findings.extend_from_slice(&self.refused);
        let info = self.cache.overview().info.clone();
        for feed in shards.iter_mut().flat_map(|shard| &mut shard.routed) {
            if let Some(requests) = info.requests.get(&feed.source) {
                feed.outcomes.merge(requests.refusals());
            }
        }
        self.outcomes.log(&shards, self.cache.now().mono, self.draining.get());
        // The units of a group come and go without a reload.
        if self.cache.overview().group.is_some() {
            self.announcer.forget_absent(&shards);
        }
        if self.draining.get() {
            self.announcer.handle_drain();
        }
        self.announcer.log_changes(&shards, &findings);
        self.cache.update(shards, findings);
        self.publish_webhook_readiness();
        self.recorder.update(&self.cache.overview(), self.cache.now(), self.draining.get());
        if let Some(notifier) = &mut self.notifier {
            notifier.update(&self.cache.overview(), self.cache.now(), self.draining.get());
        }
    }

    fn publish_webhook_readiness(&self) {
        let view = self.cache.overview();
        let now = self.cache.now().mono;
        let is_serving = !self.draining.get() && view.is_live(now);
        for source in &view.sources {
            if let Some(requests) = view.info.requests.get(&source.info.key) {
                requests.set_ready(is_serving && takes_webhooks(&source.condition));
            }
        }
    }
}

/// A topic that is missing or failing does not count. It affects every daemon alike, so a load
/// balancer would cut off the requests for all other topics too.
fn takes_webhooks(condition: &Condition) -> bool {
    let of_one_topic = [reason::WAITING_DESTINATION.code, reason::CIRCUIT_OPEN.code];
    condition.status == Status::Running || of_one_topic.contains(&condition.reason)
}

impl ReloadObserver for Observer {
    fn handle_begin(&mut self) -> Load {
        self.cache.overview().info.reloads.begin();
        let file = self.file.clone();
        Box::new(move || load(&file))
    }

    fn handle_config(&mut self, config: &Config, shards: &[ShardReport]) -> RequestCounts {
        let info = self.cache.overview().info.reloaded(config);
        let now = wall().0;
        let requests = info.requests.clone();
        self.cache.reconfigure(info);
        self.announcer.reconfigure(now, Advisor::new(config), shards);
        self.refused = refusal_findings(config, now);
        warn(&config.warnings);
        requests
    }

    fn handle_end(&mut self, report: ReloadReport) {
        let ReloadReport { added, removed, restarted, failed, timed_out, .. } = &report;
        match &report.error {
            Some(error) => tracing::error!(
                target: LOG_TARGET,
                error, "reload refused; nothing was changed"
            ),
            None => {
                let unchanged = report.unchanged.len();
                let failed = failed.keys();
                tracing::info!(
                    target: LOG_TARGET,
                    ?added,
                    ?removed,
                    ?restarted,
                    unchanged,
                    ?failed,
                    ?timed_out,
                    "reloaded"
                );
            }
        }
        for note in &report.notes {
            tracing::warn!(target: LOG_TARGET, "{note}");
        }
        let report = ReloadReport { finished_at: wall().to_string(), ..report };
        self.cache.overview().info.reloads.finish(report);
    }
}

/// The configuration as `tidegate run` would read it. Blocks.
#[allow(clippy::disallowed_methods, reason = "runs on a thread of its own")]
fn load(file: &Path) -> Result<Config, String> {
    // Opening a pipe could block for ever.
    if std::fs::metadata(unmarked(file).unwrap_or(file)).is_ok_and(|it| !it.is_file()) {
        return Err(format!(
            "{} is not a regular file, so it cannot be read again; restart the daemon",
            file.display()
        ));
    }
    Config::load(file).map_err(|errors| errors.to_string())
}

fn warn(warnings: &[ConfigError]) {
    for warning in warnings {
        let ConfigError { file, key, advice, seen, .. } = warning;
        tracing::warn!(target: LOG_TARGET, file, key, advice, "{seen}");
    }
}

/// What status shows of the refused sources, from `since` on.
fn refusal_findings(config: &Config, since: u64) -> Vec<SourceFinding> {
    let finding = |RefusedSource { key, errors, .. }: &RefusedSource| {
        let detail = errors.iter().map(ConfigError::in_one_line).collect::<Vec<_>>().join(" | ");
        let condition = Condition::new((reason::SOURCE_REFUSED, detail), since);
        SourceFinding { source: key.clone(), topic: None, condition }
    };
    config.refused.iter().map(finding).collect()
}
