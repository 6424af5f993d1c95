//! Runs the translation of Iggy's files with the real file system, environment variables and
//! network. The rest of `iggy_connectors` does no I/O itself.
#![allow(clippy::disallowed_methods)] // start-up reads, before any shard exists

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::environment::{Environment, FileAccess};
use super::input::TranslationFindings;
use super::tree::{KeyPlace, TreeItem};
use super::validate::{self, Validated};
use super::{directory, runtime, translate};
use crate::clear_text::CredentialGuard;
use crate::config::admin::{AdminAccess, read_access};
use crate::config::describe::{self, ConfigNode};
use crate::config::reader::{Document, words};
use crate::config::{Config, ConfigErrors, Risk};
use crate::http_client::{self, Failure};
use crate::secret::Secret;
use crate::text_file::{self, TextFileError};

/// Begins the path of a configuration that is a file of Iggy's runtime. The path is passed
/// through every command, and so tells the two kinds of file apart wherever it is read. It also
/// carries the risks of `--accept-risk` to every reload, as in `iggy-connectors+code:FILE`.
const MARK: &str = "iggy-connectors";
/// The runtime's file if neither the command line nor a variable names one. It may be absent.
const DEFAULT_FILE: &str = "core/connectors/runtime/config.toml";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The path under which [`Config::load`] reads the runtime's `file`. An empty one is the default.
pub(crate) fn marked(file: &Path, risks: &[Risk]) -> PathBuf {
    let mark = risks.iter().fold(MARK.to_owned(), |mark, risk| mark + "+" + risk.code());
    let mut path = std::ffi::OsString::from(mark + ":");
    path.push(file);
    path.into()
}

/// The runtime's file, if `path` is [`marked`].
pub(crate) fn unmarked(path: &Path) -> Option<&Path> {
    split_mark(path).map(|(_, file)| file)
}

/// The accepted risks, if `path` is [`marked`].
pub(crate) fn risks_in(path: &Path) -> Vec<Risk> {
    let codes = split_mark(path).map_or("", |(codes, _)| codes);
    codes.split('+').filter_map(Risk::of_code).collect()
}

/// The options that accept the risks of `path` in another command, each with a leading space.
pub(crate) fn risk_flags(path: &Path) -> String {
    let risks = risks_in(path);
    risks.iter().fold(String::new(), |flags, risk| flags + " --accept-risk " + risk.code())
}

/// The codes of the risks, each after a `+`, and the runtime's file.
fn split_mark(path: &Path) -> Option<(&str, &Path)> {
    use std::os::unix::ffi::OsStrExt;
    let rest = path.as_os_str().as_bytes().strip_prefix(MARK.as_bytes())?;
    let colon = rest.iter().position(|byte| *byte == b':')?;
    let codes = std::str::from_utf8(&rest[..colon]).ok()?;
    let file = Path::new(std::ffi::OsStr::from_bytes(&rest[colon + 1..]));
    (codes.is_empty() || codes.starts_with('+')).then_some((codes, file))
}

/// The configuration of the runtime's `file`, and its text as a file of ours.
pub(crate) fn load(
    file: &Path,
    risks: &[Risk],
    credentials: bool,
) -> Result<Validated, ConfigErrors> {
    let opened = OpenedRuntime::new(file)?;
    let translation = translate(opened.table, risks, &opened.environment, opened.findings)?;
    let validated = validate::validate(translation, risks, &opened.environment, credentials)?;
    let config = Config { file: Some(marked(&opened.path, risks)), ..validated.config };
    Ok(Validated { config, ..validated })
}

/// The effective configuration. It would be incomplete if a source is refused.
pub(crate) fn read_effective(
    file: &Path,
    risks: &[Risk],
) -> Result<(Config, ConfigNode), ConfigErrors> {
    let Validated { config, text, .. } = load(file, risks, true)?;
    config.refusals().map_or(Ok(()), Err)?;
    let environment = OpenedRuntime::new(file)?.environment;
    describe::effective(&Document::new(text.expose(), "translation", &environment, true))
}

/// Reads no connector file, so that a client works in any directory.
pub(crate) fn read_admin_access(file: &Path) -> Result<Option<AdminAccess>, ConfigErrors> {
    let OpenedRuntime { table, environment, findings, .. } = OpenedRuntime::new(file)?;
    let root = runtime::read(table, &environment, &findings).root;
    let text = Secret::from(root.node().toml());
    let access = read_access(&Document::new(text.expose(), "translation", &environment, true));
    access.map_err(|it| ConfigErrors::new(validate::relocate(&root, it.findings())))
}

/// The runtime's file and its environment.
struct OpenedRuntime {
    /// Absolute, and a readable file.
    path: PathBuf,
    table: TreeItem,
    environment: Environment<'static>,
    findings: TranslationFindings,
}

impl OpenedRuntime {
    fn new(file: &Path) -> Result<OpenedRuntime, ConfigErrors> {
        let findings = TranslationFindings::default();
        let variables = std::env::vars_os()
            .filter_map(|(name, text)| Some((name.into_string().ok()?, text.into_string().ok()?)));
        let directory = std::env::current_dir().unwrap_or_default();
        let environment = Environment::new(&SystemDisk, directory, variables, &findings);
        let variable = environment.variable("IGGY_CONNECTORS_CONFIG_PATH");
        let named = Some(file).filter(|file| !file.as_os_str().is_empty());
        let named = named.or(variable.as_ref().and_then(TreeItem::text).map(Path::new));
        let default = [DEFAULT_FILE, "/dev/null"].map(Path::new);
        let file = named.unwrap_or(if default[0].exists() { default[0] } else { default[1] });
        let Some(table) = directory::parse(file, &environment, &findings) else {
            let mut errors = findings.errors.take();
            if errors.is_empty() {
                let advice = "check the path after --iggy-connectors";
                let said = words("the file does not exist", "the file of Iggy's runtime", advice);
                errors.push(KeyPlace::of_file(file.display()).finding(said));
            }
            return Err(ConfigErrors::new(errors));
        };
        Ok(OpenedRuntime { path: environment.absolute(file), table, environment, findings })
    }
}

struct SystemDisk;

impl FileAccess for SystemDisk {
    fn read(&self, path: &Path) -> Result<Option<Secret>, String> {
        match text_file::read(path, MAX_FILE_BYTES) {
            Err(TextFileError::Unreadable(why)) if why.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| error.to_string()),
        }
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, String> {
        let unreadable = |error| format!("cannot be read: {error}");
        let mut names = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = entry.path();
            match entry.file_name().into_string() {
                Ok(name) if path.is_file() => names.push(name),
                Err(name) if path.extension().is_some_and(|it| it == "toml") => {
                    return Err(format!("has the file {name:?}, whose name is not UTF-8"));
                }
                _ => {}
            }
        }
        Ok(names)
    }

    fn is_file(&self, path: &Path) -> bool {
        path.is_file()
    }

    fn download(
        &self,
        url: &Secret,
        headers: &[(String, Secret)],
        timeout: Duration,
        guard: &CredentialGuard,
    ) -> Result<Vec<u8>, Failure> {
        http_client::download(url, headers, timeout, guard)
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}
