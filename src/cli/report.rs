//! Command output: results on standard output and errors on standard error, or both as one JSON
//! object on standard output. A closed pipe is not an error.

use serde_json::{Value, json};

use super::{Exit, log_queue};
use crate::config::{ConfigError, ConfigErrors};
use crate::ops::exit::{CommandError, CommandFailure};
use crate::ops::finding::Class;
use crate::ops::text::printable;
pub use crate::ops::text::{complain, out, table, utc};

/// Removes `--config` from the commands in `text` where it names the file that a command in this
/// directory would find by itself.
pub(super) fn without_default_config(text: &str) -> String {
    let default = super::iggy_connectors::default_config().ok();
    match default.and_then(|path| std::path::absolute(path).ok()) {
        Some(path) => without_config(text, &path.display().to_string()),
        None => text.to_owned(),
    }
}

fn without_config(text: &str, path: &str) -> String {
    let flag = format!(" --config {}", crate::status::advice::shell_word(path));
    text.replace(&format!("{flag} "), " ").replace(&format!("{flag}`"), "`")
}

/// Reports why a command did nothing, and returns its exit code.
pub fn fail(json: bool, exit: Exit, message: &str) -> Exit {
    if json {
        out(&error_json(exit, message, Vec::new()).to_string());
    } else if let Some(queue) = log_queue::running() {
        queue.push(format!("error: {}\n", printable(message)).as_bytes());
    } else {
        complain(&format!("error: {message}"));
    }
    exit
}

/// Reports the failure that ended a command, before its summary is printed. A summary in JSON
/// contains the failure, so nothing is printed then.
pub(super) fn summary_failure(json: bool, failure: Option<&CommandFailure>) {
    if let (false, Some((_, why))) = (json, failure) {
        complain(&format!("error: {why}"));
    }
}

/// Reports a refused configuration, and returns the exit code.
pub fn fail_config(json: bool, errors: &ConfigErrors) -> Exit {
    if json {
        let findings = errors.findings().iter().map(config_json).collect();
        let message = "the configuration is refused";
        out(&error_json(config_exit(errors), message, findings).to_string());
    } else {
        complain(&format!("error: the configuration is refused\n{errors}"));
    }
    config_exit(errors)
}

/// A service manager starts the daemon again after [`Exit::Peer`], and not after [`Exit::Usage`].
pub fn config_exit(errors: &ConfigErrors) -> Exit {
    if errors.is_remote { Exit::Peer } else { Exit::Usage }
}

/// A configuration error and its location, as JSON.
pub fn config_json(error: &ConfigError) -> Value {
    json!({
        "class": Class::Config.as_str(),
        "subject": error.key,
        "file": error.file,
        "line": error.at.map(|at| at.line),
        "column": error.at.map(|at| at.column),
        "key": error.key,
        "seen": error.seen,
        "expected": error.expected,
        "advice": error.advice,
        "remedies": [error.advice],
    })
}

fn error_json(exit: Exit, message: &str, findings: Vec<Value>) -> Value {
    json!({
        "error": {
            "kind": exit.as_str(),
            "exit": exit.code(),
            "message": message,
            "findings": findings,
        }
    })
}

/// Reports the error of a command, if it has one, and returns the exit code.
pub(crate) fn exit_or_fail(json: bool, result: Result<Exit, CommandError>) -> Exit {
    match result {
        Ok(exit) => exit,
        Err(CommandError::Config(errors)) => fail_config(json, &errors),
        Err(CommandError::Other(exit, message)) => fail(json, exit, &message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flag_for_that_very_file_is_removed() {
        let text = "`a --config /t.toml`, `b --config /t.toml dr`, `c --config /t.toml.old dr`";
        assert_eq!(without_config(text, "/t.toml"), "`a`, `b dr`, `c --config /t.toml.old dr`");
    }
}
