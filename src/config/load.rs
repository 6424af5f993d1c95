//! Reads the configuration file from disk, and resolves its references to environment variables and
//! files. The only other code in `config` that accesses files is in `iggy_connectors::load`,
//! `direction` and `service`.
#![allow(clippy::disallowed_methods)] // start-up reads, before any shard exists

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::admin::{AdminAccess, read_access};
use super::describe::{self, ConfigNode};
use super::direction::{self, Directions};
use super::error::{ConfigError, ConfigErrors, Position};
use super::iggy_connectors::{self, risks_in, unmarked};
use super::plan::Config;
use super::reader::Document;
use super::secret::{SecretError, Secrets};
use super::service::Service;
use crate::secret::Secret;
use crate::text_file::{self, TextFileError};

/// References resolved from this process's environment and files.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemSecrets;

impl Config {
    /// Reads and validates a file with [`SystemSecrets`].
    pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
        Config::load_with(path, true, &direction::saved)
    }

    /// Like [`Config::load`], but passwords and tokens stay unread: an operator who inspects state
    /// files needs no access to the secrets.
    pub fn load_without_credentials(path: &Path) -> Result<Config, ConfigErrors> {
        Config::load_with(path, false, &direction::saved)
    }

    /// Reads a file that is meant for another machine, whose secrets and state are not here. The
    /// result must not be used to connect.
    pub fn load_file_only(path: &Path) -> Result<Config, ConfigErrors> {
        if unmarked(path).is_some() {
            return Config::load_without_credentials(path);
        }
        let text = read_config(path)?;
        let name = path.display().to_string();
        let document = Document::new(text.expose(), &name, &SystemSecrets, false).with_stand_ins();
        Ok(Config { file: std::path::absolute(path).ok(), ..super::read(&document)? })
    }

    /// Completes a configuration that was loaded from `path` without credentials, for a command
    /// that connects to this cluster alone. The operator then needs none of the other secrets.
    pub fn load_credentials_of(&mut self, path: &Path, cluster: &str) -> Result<(), ConfigErrors> {
        if unmarked(path).is_some() {
            *self = Config::load(path)?;
            return Ok(());
        }
        let text = read_config(path)?;
        let name = path.display().to_string();
        let document = Document::new(text.expose(), &name, &SystemSecrets, true);
        if let Some(plan) = super::clusters::read_one(&document, cluster)? {
            self.clusters.insert(cluster.into(), plan.into());
        }
        Ok(())
    }

    /// With other directions of the mirrors than the saved ones.
    pub fn load_with(
        path: &Path,
        credentials: bool,
        directions: Directions<'_>,
    ) -> Result<Config, ConfigErrors> {
        if let Some(file) = unmarked(path) {
            let service = Service::of_this_process();
            let translated = iggy_connectors::load(file, &risks_in(path), credentials)?;
            return Ok(Config { service, ..translated.config });
        }
        Config::from_text(path, read_config(path)?.expose(), credentials, directions)
    }

    /// Like [`Config::load`], for a text that a command has made from its flags, and is going to
    /// save at `path`.
    pub fn load_text(path: &Path, text: &str) -> Result<Config, ConfigErrors> {
        let name = path.display().to_string();
        let document = Document::new(text, &name, &SystemSecrets, true).with_risk_flag();
        Config::from_document(path, &document.with_directions(&direction::saved))
    }

    fn from_text(
        path: &Path,
        text: &str,
        credentials: bool,
        directions: Directions<'_>,
    ) -> Result<Config, ConfigErrors> {
        let name = path.display().to_string();
        let document = Document::new(text, &name, &SystemSecrets, credentials);
        Config::from_document(path, &document.with_directions(directions))
    }

    fn from_document(path: &Path, document: &Document<'_>) -> Result<Config, ConfigErrors> {
        let service = Service::of_this_process();
        Ok(Config { file: std::path::absolute(path).ok(), service, ..super::read(document)? })
    }
}

/// The plan of the file at `path`, and its effective configuration with the secrets masked.
pub(crate) fn read_effective(path: &Path) -> Result<(Config, ConfigNode), ConfigErrors> {
    if let Some(file) = unmarked(path) {
        return iggy_connectors::read_effective(file, &risks_in(path));
    }
    let text = read_config(path)?;
    let name = path.display().to_string();
    describe::effective(&Document::new(text.expose(), &name, &SystemSecrets, true))
}

/// Reads `[admin]` of the file at `path`; `None` if it has no such table.
pub(crate) fn read_admin_access(path: &Path) -> Result<Option<AdminAccess>, ConfigErrors> {
    if let Some(file) = unmarked(path) {
        return iggy_connectors::read_admin_access(file);
    }
    let text = read_config(path)?;
    let name = path.display().to_string();
    read_access(&Document::new(text.expose(), &name, &SystemSecrets, true))
}

impl Secrets for SystemSecrets {
    fn env(&self, name: &str) -> Result<String, SecretError> {
        let value = std::env::var_os(name).ok_or(SecretError::Unset)?;
        value.into_string().map_err(|_| SecretError::NotText)
    }

    fn file(&self, path: &str) -> Result<String, SecretError> {
        match text_file::read(Path::new(path), SECRET_LIMIT) {
            Ok(text) => Ok(text.expose().to_owned()),
            Err(TextFileError::Unreadable(why)) => Err(SecretError::Unreadable(why.to_string())),
            Err(TextFileError::TooLarge { limit }) => Err(SecretError::TooLarge { limit }),
            Err(TextFileError::Malformed { .. }) => Err(SecretError::NotText),
        }
    }

    fn private_file(&self, path: &str) -> Result<String, SecretError> {
        let metadata = std::fs::metadata(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => SecretError::Absent,
            _ => SecretError::Unreadable(error.to_string()),
        })?;
        let mode = metadata.permissions().mode() & 0o7777;
        if mode & 0o077 != 0 {
            return Err(SecretError::Exposed { mode });
        }
        if !metadata.is_file() {
            return Err(SecretError::Unreadable("it is not a plain file".to_owned()));
        }
        self.file(path)
    }
}

/// Largest secret file, bytes.
const SECRET_LIMIT: u64 = 64 << 10;
/// Largest configuration file, bytes.
const CONFIG_LIMIT: u64 = 4 << 20;

/// The text of a file. It is a `Secret`, because the file may contain passwords.
pub(crate) fn read_config(path: &Path) -> Result<Secret, ConfigErrors> {
    text_file::read(path, CONFIG_LIMIT).map_err(|error| {
        let advice = match &error {
            TextFileError::Unreadable(_) => {
                "check the path after --config and the file's permissions"
            }
            TextFileError::TooLarge { .. } => "name the configuration file",
            TextFileError::Malformed { lossy } => {
                let text = lossy.expose();
                let at = text.find(char::REPLACEMENT_CHARACTER).map(|at| Position::of(text, at));
                let seen = "bytes that are not UTF-8".to_owned();
                return whole_file(path, at, seen, "save the file as UTF-8");
            }
        };
        whole_file(path, None, format!("the file {error}"), advice)
    })
}

fn whole_file(path: &Path, at: Option<Position>, seen: String, advice: &str) -> ConfigErrors {
    ConfigErrors::new(vec![ConfigError {
        file: path.display().to_string(),
        at,
        key: String::new(),
        seen,
        expected: "a readable TOML file".to_owned(),
        advice: advice.to_owned(),
    }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::secret::expand;
    use crate::text_file::tests::saved_by_every_editor;

    #[test]
    fn a_secret_has_the_same_value_whichever_editor_saved_it() {
        for file in saved_by_every_editor("hook-sécret\n") {
            let reference = format!("${{file:{}}}", file.path().display());
            assert_eq!(expand(&reference, &SystemSecrets), Ok(Some("hook-sécret".to_owned())));
        }
    }
}
