//! Fault injection in the file layer, for tests of the real binary. It is off unless
//! `TIDEGATE_FAULT_FILES` is set (or a test builds them). Rules are separated by `;`:
//! ```text
//!   log=PATH                         one line per operation: file, step, result, tab-separated
//!   STEP:ACTION[:CONDITION]...
//!     STEP       open | write | sync | close | rename | sync_dir | unlink | any (of these)
//!                mark_look | mark | mark_sync | mark_remove | mark_sync_dir | mark_rename
//!     ACTION     eio | enospc | edquot | einval | erofs | eacces   fails with this error
//!                pause=MS              waits first; the log has a line `pause` before the wait
//!                short=BYTES           a write takes at most BYTES
//!     CONDITION  times=N, skip=N       only the first N matches; not the first N
//!                while=PATH            only while that file exists
//!                source=KEY            only this source's file
//! ```
//! Example: `log=/run/ops;sync:eio:times=1;rename:pause=2000:skip=3:source=orders`.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::statefile::names::{PAUSED, parse_file_name};

/// Environment variable that holds the rules.
pub const FAULTS_ENV: &str = "TIDEGATE_FAULT_FILES";

const STEPS: [&str; 8] = ["open", "write", "sync", "close", "rename", "sync_dir", "unlink", "any"];
/// The steps of a pause marker. Only errors can be injected into them.
const MARKER_STEPS: [&str; 6] =
    ["mark_look", "mark", "mark_sync", "mark_remove", "mark_sync_dir", "mark_rename"];

const ERRNOS: [(&str, i32); 6] = [
    ("eio", libc::EIO),
    ("enospc", libc::ENOSPC),
    ("edquot", libc::EDQUOT),
    ("einval", libc::EINVAL),
    ("erofs", libc::EROFS),
    ("eacces", libc::EACCES),
];

/// Injected faults, shared by all shards. The default has none and costs one comparison.
#[derive(Clone, Debug, Default)]
pub struct FileFaults(Option<Arc<FaultPlan>>);

/// A fault rule that fails to parse.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{FAULTS_ENV}: in rule {rule:?}, {part:?} is not {expected}")]
pub struct FaultRuleError {
    /// The whole rule.
    pub rule: String,
    /// The invalid part.
    pub part: String,
    /// The expected syntax.
    pub expected: &'static str,
}

/// The injected behaviour of one operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum InjectedFault {
    Perform,
    Fail(i32),
    Short(usize),
}

#[derive(Debug)]
struct FaultPlan {
    log: Option<PathBuf>,
    /// Locked by test runs only.
    rules: Mutex<Vec<FaultRule>>,
}

#[derive(Clone, Debug)]
struct FaultRule {
    step: String,
    action: FaultAction,
    skip: u64,
    times: u64,
    while_exists: Option<PathBuf>,
    source: Option<String>,
}

#[derive(Clone, Copy, Debug)]
enum FaultAction {
    Fail(i32),
    Pause(Duration),
    Short(usize),
}

impl FileFaults {
    /// The faults that the environment asks for, or none if the variable is not set. If it is set,
    /// a warning is logged, because an operator would otherwise blame the disk.
    pub fn from_env() -> Result<FileFaults, FaultRuleError> {
        match std::env::var(FAULTS_ENV) {
            Ok(rules) => FileFaults::parse(&rules).inspect(|_| {
                tracing::warn!(
                    ?rules,
                    advice = "unset the variable, unless this is a test",
                    "{FAULTS_ENV} is set, so saves of the state may be delayed or made to fail"
                );
            }),
            Err(std::env::VarError::NotPresent) => Ok(FileFaults::default()),
            Err(std::env::VarError::NotUnicode(rules)) => {
                let rules = rules.to_string_lossy().into_owned();
                Err(FaultRuleError { rule: rules.clone(), part: rules, expected: "text" })
            }
        }
    }

    /// Parses rules in the grammar of the module header.
    pub fn parse(rules: &str) -> Result<FileFaults, FaultRuleError> {
        let mut log = None;
        let mut parsed = Vec::new();
        for rule in rules.split(';').map(str::trim).filter(|rule| !rule.is_empty()) {
            match rule.strip_prefix("log=") {
                Some(path) => log = Some(path.into()),
                None => parsed.push(FaultRule::parse(rule)?),
            }
        }
        Ok(FileFaults(Some(Arc::new(FaultPlan { log, rules: Mutex::new(parsed) }))))
    }

    /// The delay and the fault to apply before `step` of the save of `file`.
    pub(super) fn before(&self, step: &str, file: &Path) -> (Option<Duration>, InjectedFault) {
        let Some(plan) = &self.0 else { return (None, InjectedFault::Perform) };
        let mut pause = None::<Duration>;
        let mut fault = InjectedFault::Perform;
        for rule in plan.rules.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            if !rule.applies(step, file) {
                continue;
            }
            match rule.action {
                FaultAction::Pause(time) => pause = Some(pause.unwrap_or_default() + time),
                FaultAction::Fail(errno) => fault = InjectedFault::Fail(errno),
                FaultAction::Short(bytes) => fault = InjectedFault::Short(bytes),
            }
        }
        if let Some(pause) = pause {
            plan.append(step, file, &format!("pause {}", pause.as_millis()));
        }
        (pause, fault)
    }

    /// The error to inject in place of a step of a pause marker.
    pub(crate) fn errno(&self, step: &str, marker: &Path) -> Option<i32> {
        match self.before(step, marker).1 {
            InjectedFault::Fail(errno) => Some(errno),
            InjectedFault::Perform | InjectedFault::Short(_) => None,
        }
    }

    /// Adds one line about an operation that has ended.
    pub(super) fn log(&self, step: &str, file: &Path, result: &io::Result<usize>) {
        let Some(plan) = &self.0 else { return };
        match result {
            Ok(_) if step != "write" => plan.append(step, file, "ok"),
            Ok(bytes) => plan.append(step, file, &format!("ok {bytes}")),
            Err(error) => plan.append(step, file, &error.to_string()),
        }
    }
}

impl FaultPlan {
    fn append(&self, step: &str, file: &Path, what: &str) {
        let Some(log) = &self.log else { return };
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let line = format!("{name}\t{step}\t{what}\n");
        let written = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(log)
            .and_then(|mut log| log.write_all(line.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(log = %log.display(), %error, "operation log of injected faults");
        }
    }
}

impl FaultRule {
    fn parse(text: &str) -> Result<FaultRule, FaultRuleError> {
        let refuse = |part: &str, expected| {
            Err(FaultRuleError { rule: text.to_owned(), part: part.to_owned(), expected })
        };
        let mut parts = text.split(':');
        let step = parts.next().unwrap_or_default();
        if !STEPS.contains(&step) && !MARKER_STEPS.contains(&step) {
            return refuse(step, "log=PATH or a step of a save or a marker");
        }
        let action = parts.next().unwrap_or_default();
        let Some(parsed) = FaultAction::parse(action) else {
            return refuse(action, "an error name, pause=MS or short=BYTES");
        };
        let mut rule = FaultRule {
            step: step.to_owned(),
            action: parsed,
            skip: 0,
            times: u64::MAX,
            while_exists: None,
            source: None,
        };
        for part in parts {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            match (key, value.parse::<u64>()) {
                ("times", Ok(times)) => rule.times = times,
                ("skip", Ok(skip)) => rule.skip = skip,
                ("while", _) if !value.is_empty() => rule.while_exists = Some(value.into()),
                ("source", _) if !value.is_empty() => rule.source = Some(value.to_owned()),
                _ => return refuse(part, "times=N, skip=N, while=PATH or source=KEY"),
            }
        }
        Ok(rule)
    }

    fn applies(&mut self, step: &str, file: &Path) -> bool {
        let source = || {
            let name = file.file_name()?.to_str()?;
            PAUSED.source_of(name).or_else(|| parse_file_name(name).map(|(source, _)| source))
        };
        let matches = (self.step == step || self.step == "any" && STEPS.contains(&step))
            && self.source.as_deref().is_none_or(|wanted| source() == Some(wanted))
            && self.while_exists.as_ref().is_none_or(|flag| flag.exists());
        if !matches {
            return false;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        let left = self.times > 0;
        self.times = self.times.saturating_sub(1);
        left
    }
}

impl FaultAction {
    fn parse(text: &str) -> Option<FaultAction> {
        if let Some((_, errno)) = ERRNOS.iter().find(|(name, _)| *name == text) {
            return Some(FaultAction::Fail(*errno));
        }
        let (key, value) = text.split_once('=')?;
        match key {
            "pause" => value.parse().ok().map(|ms| FaultAction::Pause(Duration::from_millis(ms))),
            "short" => value.parse().ok().map(FaultAction::Short),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "/state/orders.0.state";

    fn verdicts(rules: &str, step: &str, n: usize) -> Vec<InjectedFault> {
        let faults = FileFaults::parse(rules).unwrap();
        (0..n).map(|_| faults.before(step, Path::new(FILE)).1).collect()
    }

    #[test]
    fn a_rule_counts_skips_and_times() {
        use InjectedFault::{Fail, Perform, Short};
        let eio = Fail(libc::EIO);
        assert_eq!(verdicts("sync:eio:times=1", "sync", 3), [eio, Perform, Perform]);
        assert_eq!(verdicts("sync:eio:skip=1:times=1", "sync", 3), [Perform, eio, Perform]);
        assert_eq!(verdicts("any:eio", "rename", 2), [eio, eio]);
        assert_eq!(verdicts("sync:eio", "rename", 1), [Perform]);
        assert_eq!(verdicts("write:short=512", "write", 1), [Short(512)]);
        assert_eq!(verdicts("sync:eio:source=audit", "sync", 1), [Perform]);
        assert_eq!(verdicts("sync:eio:source=orders", "sync", 1), [eio]);
    }

    #[test]
    fn a_flag_file_turns_a_rule_on_and_off() {
        let dir = tempfile::tempdir().unwrap();
        let flag = dir.path().join("flag");
        let faults = FileFaults::parse(&format!("any:enospc:while={}", flag.display())).unwrap();
        let fault = || faults.before("write", Path::new(FILE)).1;
        assert_eq!(fault(), InjectedFault::Perform);
        fs::write(&flag, b"").unwrap();
        assert_eq!(fault(), InjectedFault::Fail(libc::ENOSPC));
        fs::remove_file(&flag).unwrap();
        assert_eq!(fault(), InjectedFault::Perform);
    }

    #[test]
    fn a_rule_that_is_not_understood_is_refused() {
        for (rules, part) in [
            ("fsync:eio", "fsync"),
            ("sync", ""),
            ("sync:boom", "boom"),
            ("sync:pause=soon", "pause=soon"),
            ("log=/x; sync:eio:times=-1", "times=-1"),
            ("sync:eio:while=", "while="),
            ("sync:eio:often", "often"),
        ] {
            let error = FileFaults::parse(rules).unwrap_err();
            assert_eq!(error.part, part, "{error}");
        }
    }

    #[test]
    fn without_rules_nothing_happens() {
        let faults = FileFaults::default();
        assert!(faults.0.is_none());
        assert_eq!(faults.before("sync", Path::new(FILE)), (None, InjectedFault::Perform));
    }
}
