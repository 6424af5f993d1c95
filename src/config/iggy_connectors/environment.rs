//! Gives the translation the inputs that Iggy's runtime uses besides its own file: environment
//! variables, the `.env` file, the working directory and other files. Files are read through a
//! trait, so that tests can supply them from memory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::input::TranslationFindings;
use super::tree::{KeyPlace, TreeItem, TreeValue};
use crate::clear_text::CredentialGuard;
use crate::config::reader::{nearest, words};
use crate::config::{SecretError, Secrets, SystemSecrets};
use crate::http_client::Failure;
use crate::secret::Secret;

/// Begins every variable of the runtime.
pub(super) const PREFIX: &str = "IGGY_CONNECTORS_";

/// Read access to files, and to the HTTP provider. An error says why, without the path.
pub(super) trait FileAccess {
    /// `None` if there is no such file.
    fn read(&self, path: &Path) -> Result<Option<Secret>, String>;
    /// The names of the files directly in a directory.
    fn list(&self, directory: &Path) -> Result<Vec<String>, String>;
    fn is_file(&self, path: &Path) -> bool;
    fn download(
        &self,
        url: &Secret,
        headers: &[(String, Secret)],
        timeout: Duration,
        guard: &CredentialGuard,
    ) -> Result<Vec<u8>, Failure>;
    /// Waits between two downloads.
    fn pause(&self, time: Duration);
}

pub(super) struct Environment<'d> {
    pub disk: &'d dyn FileAccess,
    /// The working directory, at which relative paths start.
    directory: PathBuf,
    variables: BTreeMap<String, TreeItem>,
    /// The names that the translation has looked up, whether they are set or not.
    asked: RefCell<BTreeSet<String>>,
}

impl<'d> Environment<'d> {
    /// The variables of the process, and below them those of the `.env` file.
    pub fn new(
        disk: &'d dyn FileAccess,
        directory: PathBuf,
        variables: impl IntoIterator<Item = (String, String)>,
        findings: &TranslationFindings,
    ) -> Environment<'d> {
        let mut environment =
            Environment { disk, directory, variables: BTreeMap::new(), asked: RefCell::default() };
        variables.into_iter().for_each(|variable| environment.add("environment", variable));
        let file = match environment.variable("IGGY_CONNECTORS_ENV_PATH") {
            Some(path) => path.text().map(|path| environment.absolute(path)),
            None => {
                let mut files = environment.directory.ancestors().map(|it| it.join(".env"));
                files.find(|file| disk.is_file(file))
            }
        };
        if let Some(file) = file
            && let Err(seen) = environment.add_file(&file)
        {
            let said = words(seen, "lines of NAME=value", "correct the file, or remove it");
            findings.warn(&KeyPlace::of_file(file.display()), said);
        }
        environment
    }

    /// As in Iggy, the variables before a malformed line count. The line may hold a secret.
    fn add_file(&mut self, file: &Path) -> Result<(), String> {
        let text = self.disk.read(file).map_err(|why| format!("the file {why}"))?;
        let text = text.ok_or("the file does not exist")?;
        for (count, variable) in dotenvy::from_read_iter(text.expose().as_bytes()).enumerate() {
            let entry = count + 1;
            let malformed = |_| format!("entry {entry} is malformed, and the rest is not read");
            self.add(&file.display().to_string(), variable.map_err(malformed)?);
        }
        Ok(())
    }

    /// The first value of a name counts.
    fn add(&mut self, origin: &str, (name, text): (String, String)) {
        let place = KeyPlace { key: name.clone(), ..KeyPlace::of_file(origin) };
        let value = TreeValue::Variable { name: name.clone(), prefix: "", text: text.into() };
        self.variables.entry(name).or_insert(TreeItem { value, place });
    }

    /// A variable that is set and not empty.
    pub fn variable(&self, name: &str) -> Option<TreeItem> {
        self.asked.borrow_mut().insert(name.to_owned());
        self.variables.get(name).filter(|item| item.text() != Some("")).cloned()
    }

    /// The variables that begin with `prefix` in any case, by the rest of their name in lower case.
    pub fn with_prefix(&self, prefix: &str) -> Vec<(String, TreeItem)> {
        let matching = self.variables.iter().filter_map(|(name, item)| {
            Some((name.to_uppercase().strip_prefix(prefix)?.to_lowercase(), item.clone()))
        });
        matching.collect()
    }

    /// Returns the variables with this prefix, and excludes them from the warning of unknown ones.
    pub fn take_prefix(&self, prefix: &str) -> Vec<(String, TreeItem)> {
        let variables = self.with_prefix(prefix);
        self.asked.borrow_mut().extend(variables.iter().map(|(_, it)| it.place.key.clone()));
        variables
    }

    /// Warns of the runtime's variables that nothing has looked up.
    pub fn warn_of_unknown(&self, findings: &TranslationFindings) {
        let asked = self.asked.borrow();
        let known: Vec<&str> = asked.iter().filter_map(|name| name.strip_prefix(PREFIX)).collect();
        for (name, item) in self.variables.iter().filter(|(name, _)| !asked.contains(*name)) {
            let Some(rest) = name.strip_prefix(PREFIX) else { continue };
            let advice = match nearest(rest, &known) {
                Some(near) => format!("did you mean {PREFIX}{near}? Otherwise unset it"),
                None => "unset it".to_owned(),
            };
            let expected = "the name of a key of the runtime or of a connector";
            findings.warn(&item.place, words("unknown variable, ignored", expected, advice));
        }
    }

    pub fn absolute(&self, path: impl AsRef<Path>) -> PathBuf {
        self.directory.join(path).components().collect()
    }

    /// The path that `item` names, which then holds in any working directory.
    pub fn absolute_item(&self, item: &TreeItem) -> TreeItem {
        item.place.item(&*self.absolute(item.text().unwrap_or_default()).to_string_lossy())
    }

    /// The content of the file that `item` names.
    pub fn file_item(&self, item: &TreeItem) -> TreeItem {
        let path = self.absolute(item.text().unwrap_or_default());
        item.place.item(TreeValue::File(path.to_string_lossy().into_owned()))
    }
}

impl Secrets for Environment<'_> {
    fn env(&self, name: &str) -> Result<String, SecretError> {
        self.variables
            .get(name)
            .and_then(TreeItem::text)
            .map(str::to_owned)
            .ok_or(SecretError::Unset)
    }

    fn file(&self, path: &str) -> Result<String, SecretError> {
        SystemSecrets.file(path)
    }

    fn private_file(&self, path: &str) -> Result<String, SecretError> {
        SystemSecrets.private_file(path)
    }
}
