//! Reads the keys of one table in Iggy's files. As in Iggy, an environment variable overrides the
//! key that it names. Each key is removed as it is read, so the keys that remain at the end can be
//! reported as unknown. Errors and warnings never quote a value, because any string may be a
//! secret.

use std::cell::RefCell;

use super::environment::Environment;
use super::tree::{KeyPlace, TreeItem, TreeValue};
use crate::config::reader::{FindingText, list, nearest, words};
use crate::config::{ConfigError, value};

/// The errors and warnings of the runtime's file, or of one connector.
#[derive(Default)]
pub(super) struct TranslationFindings {
    pub errors: RefCell<Vec<ConfigError>>,
    pub warnings: RefCell<Vec<ConfigError>>,
}

impl TranslationFindings {
    pub fn fail(&self, place: &KeyPlace, said: FindingText) {
        self.errors.borrow_mut().push(place.finding(said));
    }

    pub fn warn(&self, place: &KeyPlace, said: FindingText) {
        self.warnings.borrow_mut().push(place.finding(said));
    }
}

pub(super) struct ConnectorInput<'a> {
    pub environment: &'a Environment<'a>,
    pub findings: &'a TranslationFindings,
    /// The keys that are not taken yet.
    pub rest: TreeItem,
    /// Begins the variables of this table's keys, if they have any.
    pub prefix: Option<String>,
    known: Vec<&'static str>,
}

impl<'a> ConnectorInput<'a> {
    pub fn new(
        environment: &'a Environment<'a>,
        findings: &'a TranslationFindings,
        table: TreeItem,
        prefix: Option<String>,
    ) -> ConnectorInput<'a> {
        if !matches!(table.value, TreeValue::Table(_)) {
            findings.fail(&table.place, words("not a table", "a table", "write it as a table"));
        }
        ConnectorInput { environment, findings, rest: table, prefix, known: Vec::new() }
    }

    /// Reads a table that was taken from this one. Its keys have no variables.
    pub fn nested(&self, table: TreeItem) -> ConnectorInput<'a> {
        ConnectorInput::new(self.environment, self.findings, table, None)
    }

    pub fn place(&self) -> &KeyPlace {
        &self.rest.place
    }

    /// The value as it is written, or the text of its variable.
    pub fn take(&mut self, key: &'static str) -> Option<TreeItem> {
        self.known.push(key);
        let written = self.rest.remove(key);
        let name = self.prefix.as_ref().map(|prefix| format!("{prefix}{}", key.to_uppercase()));
        name.and_then(|name| self.environment.variable(&name)).or(written)
    }

    /// A number, a boolean or a list.
    pub fn typed(&mut self, key: &'static str) -> Option<TreeItem> {
        self.take(key).map(TreeItem::typed)
    }

    /// Takes keys that have no effect here.
    pub fn skip(&mut self, keys: &[&'static str]) {
        keys.iter().for_each(|key| drop(self.take(key)));
    }

    /// The table under `key`, or an empty one.
    pub fn table(&mut self, key: &'static str) -> ConnectorInput<'a> {
        self.known.push(key);
        let table = self.rest.remove(key).unwrap_or_else(|| self.place().child(key).table());
        let prefix = self.prefix.as_ref().map(|prefix| format!("{prefix}{}_", key.to_uppercase()));
        ConnectorInput::new(self.environment, self.findings, table, prefix)
    }

    /// The elements of the list under `key`.
    pub fn list(&mut self, key: &'static str) -> Vec<TreeItem> {
        match self.typed(key) {
            Some(TreeItem { value: TreeValue::List(items), .. }) => items,
            Some(other) => {
                self.findings.fail(&other.place, words("not a list", "a list", "write it as one"));
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    pub fn text(&mut self, key: &'static str) -> Option<TreeItem> {
        let item = self.take(key)?;
        if item.text().is_none() {
            self.findings.fail(&item.place, words("not a string", "a string", "put it in quotes"));
            return None;
        }
        Some(item)
    }

    /// A string that is not empty.
    pub fn filled(&mut self, key: &'static str) -> Option<TreeItem> {
        self.text(key).filter(|item| item.text() != Some(""))
    }

    pub fn text_or(&mut self, key: &'static str, default: &str) -> TreeItem {
        self.text(key).unwrap_or_else(|| self.place().child(key).item(default))
    }

    pub fn typed_or(&mut self, key: &'static str, default: impl Into<TreeValue>) -> TreeItem {
        self.typed(key).unwrap_or_else(|| self.place().child(key).item(default))
    }

    /// `take` with an error if the key is absent.
    pub fn require(
        &mut self,
        key: &'static str,
        take: fn(&mut Self, &'static str) -> Option<TreeItem>,
    ) -> Option<TreeItem> {
        let errors = self.findings.errors.borrow().len();
        let item = take(self, key);
        if item.is_none() && errors == self.findings.errors.borrow().len() {
            let said = words("the key is missing", "a value, as Iggy requires", "add the key");
            self.findings.fail(&self.place().child(key), said);
        }
        item
    }

    /// The place of a boolean that is true.
    pub fn enabled(&mut self, key: &'static str, default: bool) -> Option<KeyPlace> {
        let item = self.typed_or(key, default);
        let value = item.literal::<bool>();
        if value.is_none() {
            let said = words("not a boolean", "true or false", "write true or false, no quotes");
            self.findings.fail(&item.place, said);
        }
        value?.then_some(item.place)
    }

    /// One of `allowed`, in any case, and its place. The first is the default.
    pub fn word(
        &mut self,
        key: &'static str,
        allowed: &[&'static str],
    ) -> (&'static str, KeyPlace) {
        let item = self.text_or(key, allowed[0]);
        let text = item.text().unwrap_or_default();
        let word = allowed.iter().find(|word| text.eq_ignore_ascii_case(word));
        if word.is_none() {
            let advice = nearest(text, allowed)
                .map_or_else(|| "choose one of them".into(), |it| format!("did you mean {it:?}?"));
            let said = words("an unknown value", format!("one of {}", list(allowed)), advice);
            self.findings.fail(&item.place, said);
        }
        (word.copied().unwrap_or(allowed[0]), item.place)
    }

    /// A duration of a plug-in, which takes `fallback` for a text that is none.
    pub fn duration(&mut self, key: &'static str, default: &str, fallback: &str) -> TreeItem {
        let item = self.text_or(key, default);
        let Err(needed) = value::duration(item.text().unwrap_or_default()) else { return item };
        let seen = format!("not a usable duration, so {fallback} applies");
        self.findings.warn(&item.place, words(seen, "a duration", format!("write {needed}")));
        item.place.item(fallback)
    }

    /// Like [`ConnectorInput::duration`], for a key of ours that must be above zero.
    pub fn interval(&mut self, key: &'static str, default: &str, fallback: &str) -> TreeItem {
        let item = self.duration(key, default, fallback);
        let is_zero = item.text().is_some_and(|it| value::duration(it).is_ok_and(|d| d.is_zero()));
        if is_zero { item.place.item("1ms") } else { item }
    }

    /// Warns of the keys that are left, which Iggy ignores.
    pub fn finish(self) {
        for (key, item) in self.rest.entries() {
            let advice = match nearest(key, &self.known) {
                Some(near) => format!("did you mean {near:?}? Otherwise remove the key"),
                None => "remove the key".to_owned(),
            };
            let expected = format!("one of {}", list(&self.known));
            self.findings.warn(&item.place, words("unknown key, ignored", expected, advice));
        }
    }
}
