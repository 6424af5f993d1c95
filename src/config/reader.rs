//! Reads typed values from a TOML table, and collects errors (findings) with their positions in the
//! file. The code for every table of the configuration is built on it.
//!
//! A read returns `None` for an absent *or* an invalid value. An invalid value also records a
//! finding, and a document with findings yields no plan, so callers can apply their default in both
//! cases. Findings never quote an expanded reference or a string of the wrong type, because either
//! may be a connection string with a password.
//!
//! Apply a default with [`Section::or`] or a method built on it, so that `config show` can print
//! it.

use std::cell::{Cell, LazyCell, RefCell};
use std::ops::{Range, RangeInclusive};
use std::sync::LazyLock;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeInteger, DeTable, DeValue};

use super::describe::{ConfigNode, RecordedKeys, TableMap, Used, keys};
use super::direction::Directions;
pub(crate) use super::error::FindingText;
use super::error::{ConfigError, ConfigErrors, Position};
use super::secret::{self, Secrets};
use super::stand_in;
use super::value;
pub(super) use super::wording::dotted;
pub(crate) use super::wording::{list, nearest, short, words};
use crate::secret::Secret;

/// The file being read, and its findings so far.
pub(crate) struct Document<'d> {
    text: &'d str,
    /// The byte offset at which each line but the first begins.
    line_starts: Vec<usize>,
    file: &'d str,
    secrets: &'d dyn Secrets,
    credentials: bool,
    /// Whether some references may stay unresolved; see [`stand_in`].
    has_stand_ins: bool,
    /// A command has made the text, so its flag `--accept-risk` accepts a risk.
    has_risk_flag: bool,
    findings: RefCell<Vec<ConfigError>>,
    warnings: RefCell<Vec<ConfigError>>,
    regex_bytes: Cell<usize>,
    pub(super) record: RecordedKeys,
    pub(super) directions: Option<Directions<'d>>,
}

/// The empty table that replaces an absent one.
static NOTHING: LazyLock<DeTable<'static>> = LazyLock::new(DeTable::new);

/// A string value with its references replaced.
pub(crate) struct ExpandedText {
    /// The expanded value.
    pub value: String,
    /// The text as written, which a finding may show.
    pub shown: String,
}

impl ExpandedText {
    /// Whether it is this enumerated value, in any letter case.
    pub fn is(&self, word: &str) -> bool {
        self.value.eq_ignore_ascii_case(word)
    }
}

/// One table of the file.
#[derive(Clone)]
pub(crate) struct Section<'t> {
    doc: &'t Document<'t>,
    /// The top-level table.
    file: &'t DeTable<'t>,
    table: &'t DeTable<'t>,
    /// Dotted path, empty for the root.
    path: String,
    /// Byte offset of its key.
    at: usize,
}

impl<'d> Document<'d> {
    pub fn new(
        text: &'d str,
        file: &'d str,
        secrets: &'d dyn Secrets,
        credentials: bool,
    ) -> Document<'d> {
        let findings = RefCell::default();
        let warnings = RefCell::default();
        let record = RecordedKeys::default();
        let directions = None;
        Document {
            text,
            line_starts: text.match_indices('\n').map(|(at, _)| at + 1).collect(),
            file,
            secrets,
            credentials,
            has_stand_ins: false,
            has_risk_flag: false,
            findings,
            warnings,
            regex_bytes: Cell::new(0),
            record,
            directions,
        }
    }

    pub fn with_stand_ins(self) -> Self {
        Document { has_stand_ins: true, ..self }
    }

    pub fn with_risk_flag(self) -> Self {
        Document { has_risk_flag: true, ..self }
    }

    pub fn with_directions(self, directions: Directions<'d>) -> Document<'d> {
        Document { directions: Some(directions), ..self }
    }

    pub fn text(&self) -> &'d str {
        self.text
    }

    pub fn root<'t>(&'t self, table: &'t DeTable<'t>) -> Section<'t> {
        Section { doc: self, file: table, table, path: String::new(), at: 0 }
    }

    /// Records a syntax error. The only source text that it quotes is a duplicate key.
    pub fn syntax(&self, message: &str, span: Option<Range<usize>>) {
        let span = span.unwrap_or(self.text.len()..self.text.len());
        let at = span.start;
        let (key, said) = if message == "duplicate key" {
            let key = self.text.get(span).unwrap_or_default().to_owned();
            (key, words(message, "each key once", "remove or rename one of the two"))
        } else {
            let said = words(
                format!("not TOML: {message}"),
                "TOML 1.0",
                "correct the syntax; strings need quotes, tables a [header]",
            );
            (String::new(), said)
        };
        self.fail(at, key, said);
    }

    pub(super) fn fail(&self, at: usize, key: String, said: FindingText) {
        self.findings.borrow_mut().push(self.finding(at, key, said));
    }

    /// Records a warning, which does not prevent the plan.
    pub(super) fn warn(&self, at: usize, key: String, said: FindingText) {
        self.warnings.borrow_mut().push(self.finding(at, key, said));
    }

    fn finding(&self, at: usize, key: String, said: FindingText) -> ConfigError {
        let FindingText { seen, expected, advice } = said;
        let line = self.line_of(at);
        let start = self.line_starts[..line - 1].last().copied().unwrap_or(0);
        let at = Some(Position { line, ..Position::of(&self.text[start..], at - start) });
        ConfigError { file: self.file.to_owned(), at, key, seen, expected, advice }
    }

    /// The warnings, in the order of the file.
    pub fn take_warnings(&self) -> Vec<ConfigError> {
        let mut warnings = self.warnings.take();
        warnings.sort_by_key(|warning| warning.at);
        warnings
    }

    pub fn line_of(&self, at: usize) -> usize {
        self.line_starts.partition_point(|start| *start <= at) + 1
    }

    pub fn has_findings(&self) -> bool {
        !self.findings.borrow().is_empty()
    }

    pub fn take_errors(&self) -> ConfigErrors {
        ConfigErrors::new(self.findings.take())
    }
}

impl<'t> Section<'t> {
    pub fn at(&self) -> usize {
        self.at
    }

    pub fn line(&self) -> usize {
        self.doc.line_of(self.at)
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn has(&self, key: &str) -> bool {
        self.table.contains_key(key)
    }

    /// Whether the operator accepts a risk with `--accept-risk`, and not in this table.
    pub fn has_risk_flag(&self) -> bool {
        self.doc.has_risk_flag
    }

    /// The memory of the regular expressions that the file has had so far.
    pub fn regex_bytes(&self) -> &Cell<usize> {
        &self.doc.regex_bytes
    }

    /// Dotted path of a key of this table.
    pub fn path_of(&self, key: &str) -> String {
        dotted(&self.path, key)
    }

    /// Records how the plan uses `key`.
    pub(super) fn record(&self, key: &str, used: Used) {
        self.doc.record.set(&self.path, key, used);
    }

    /// Records the default of `key` if the key is absent.
    pub fn record_default(&self, key: &str, default: impl Into<ConfigNode>) {
        if !self.has(key) {
            self.record(key, Used::Value(default.into()));
        }
    }

    /// The value that was `read` from `key`, or else the default. Records the result.
    pub fn or<T: Clone + Into<ConfigNode>>(&self, key: &str, read: Option<T>, default: T) -> T {
        let value = read.unwrap_or(default);
        self.record(key, Used::Value(value.clone().into()));
        value
    }

    /// [`Section::or`] for a size.
    pub fn bytes_or(&self, key: &str, read: Option<u64>, default: u64) -> u64 {
        self.or(key, read.map(value::show_size), value::show_size(default));
        read.unwrap_or(default)
    }

    pub fn boolean_or(&self, key: &str, default: bool) -> bool {
        self.or(key, self.boolean(key), default)
    }

    pub fn count_or(&self, key: &str, max: u32, default: u32) -> u32 {
        self.or(key, self.count(key, max), default)
    }

    pub fn interval_or(&self, key: &str, default: Duration) -> Duration {
        self.or(key, self.interval(key), default)
    }

    pub fn duration_or(&self, key: &str, default: Duration) -> Duration {
        self.or(key, self.duration(key), default)
    }

    /// Records a finding at a key's value, or at the table if the key is absent.
    pub fn fail(&self, key: &str, said: FindingText) {
        let at = self.table.get(key).map_or(self.at, |value| value.span().start);
        self.doc.fail(at, self.path_of(key), said);
    }

    /// Records a finding at an offset within a key's value.
    pub fn fail_at(&self, at: usize, key: &str, said: FindingText) {
        self.doc.fail(at, self.path_of(key), said);
    }

    /// Like [`Section::fail`], as a warning.
    pub fn warn(&self, key: &str, said: FindingText) {
        let at = self.table.get(key).map_or(self.at, |value| value.span().start);
        self.doc.warn(at, self.path_of(key), said);
    }

    /// Like [`Section::fail_here`], as a warning.
    pub fn warn_here(&self, said: FindingText) {
        self.doc.warn(self.at, self.path.clone(), said);
    }

    /// Records a finding at the table itself.
    pub fn fail_here(&self, said: FindingText) {
        self.doc.fail(self.at, self.path.clone(), said);
    }

    /// `None`, with an error, if `key` is absent.
    pub fn require(&self, key: &str, expected: &str, advice: &str) -> Option<()> {
        if !self.has(key) {
            self.fail(key, words("the key is missing", expected, advice));
        }
        self.has(key).then_some(())
    }

    /// Refuses every key that the table `described` of `keys.toml` does not have.
    pub fn refuse_unknown(&self, described: &str) {
        self.refuse_all_but(keys::names(described), keys::unavailable(described));
    }

    /// Refuses every key but the `known` ones, as unknown unless it is among the `unavailable`.
    /// The advice names the table in which the key belongs, if there is one.
    pub fn refuse_all_but(&self, known: &[&str], unavailable: &[&str]) {
        let tables = LazyCell::new(|| TableMap::new(self.file, &self.path));
        for (key, _) in self.table {
            let name = key.get_ref().as_ref();
            if known.contains(&name) {
                continue;
            }
            let is_unavailable = unavailable.contains(&name);
            let unused = Vec::from_iter(known.iter().copied().filter(|key| !self.has(key)));
            let advice = tables.advice(name, &unused).unwrap_or_else(|| {
                match nearest(name, known).filter(|_| !is_unavailable) {
                    Some(near) => format!("did you mean {near:?}? Otherwise remove the key"),
                    None => "remove the key".to_owned(),
                }
            });
            let seen = if is_unavailable { "not available in this version" } else { "unknown key" };
            let said = words(seen, format!("one of {}", list(known)), advice);
            self.doc.fail(key.span().start, self.path_of(name), said);
        }
    }

    /// The subtables in key order. Any other value is a finding.
    pub fn tables(&self) -> Vec<(&'t str, Section<'t>)> {
        self.names().filter_map(|key| Some((key, self.table(key)?))).collect()
    }

    pub fn table(&self, key: &str) -> Option<Section<'t>> {
        let (found, value) = self.table.get_key_value(key)?;
        let path = self.path_of(key);
        match value.get_ref() {
            DeValue::Table(table) => Some(Section {
                doc: self.doc,
                file: self.file,
                table,
                path,
                at: found.span().start,
            }),
            other => {
                let example = format!("a table, [{path}]");
                self.wrong_type(key, other, &example, "write it as a table");
                None
            }
        }
    }

    /// Its keys, in key order.
    pub fn names(&self) -> impl Iterator<Item = &'t str> + use<'t> {
        self.table.keys().map(|key| key.get_ref().as_ref())
    }

    /// A value of any type, as written.
    pub fn value(&self, key: &str) -> Option<&'t Spanned<DeValue<'t>>> {
        self.table.get(key)
    }

    /// The number of keys.
    pub fn keys(&self) -> usize {
        self.table.len()
    }

    /// The subtable under `key`. Records no finding if the value is not a table.
    pub fn peek_table(&self, key: &str) -> Option<Section<'t>> {
        self.table.get(key).filter(|value| value.get_ref().is_table())?;
        self.table(key)
    }

    /// Like [`Section::peek_table`], with an empty table in place of none.
    pub fn table_or_empty(&self, key: &str) -> Section<'t> {
        self.peek_table(key).unwrap_or_else(|| self.empty_table(key))
    }

    /// An empty subtable under `key`.
    pub fn empty_table(&self, key: &str) -> Section<'t> {
        Section { table: &NOTHING, path: self.path_of(key), ..*self }
    }

    /// The tables of an array of tables, with their paths.
    pub fn table_array(&self, key: &str, example: &str) -> Option<Vec<Section<'t>>> {
        let value = self.table.get(key)?;
        let DeValue::Array(items) = value.get_ref() else {
            self.wrong_type(key, value.get_ref(), "an array of tables", example);
            return None;
        };
        let mut sections = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let path = format!("{}[{index}]", self.path_of(key));
            let at = item.span().start;
            match item.get_ref() {
                DeValue::Table(table) => {
                    sections.push(Section { table, path, at, ..*self });
                }
                other => {
                    let said = words(describe(other), "a table", example);
                    self.doc.fail(at, path, said);
                }
            }
        }
        Some(sections)
    }

    pub fn text(&self, key: &str) -> Option<ExpandedText> {
        let value = self.table.get(key)?;
        self.text_of(key, value)
    }

    /// The strings of an array, each with its byte offset.
    pub fn texts(&self, key: &str, example: &str) -> Option<Vec<(usize, ExpandedText)>> {
        let value = self.table.get(key)?;
        let DeValue::Array(items) = value.get_ref() else {
            self.wrong_type(key, value.get_ref(), "an array of strings", example);
            return None;
        };
        let read =
            |item: &Spanned<DeValue<'t>>| Some((item.span().start, self.text_of(key, item)?));
        Some(items.iter().filter_map(read).collect())
    }

    /// The source of secrets; `None` if the document was opened without credentials.
    pub fn credentials(&self) -> Option<&'t dyn Secrets> {
        self.doc.credentials.then_some(self.doc.secrets)
    }

    /// Reads a password or token. Its text is never shown, and is not read if the document was
    /// opened without credentials.
    pub fn credential(&self, key: &str) -> Option<Secret> {
        let value = self.table.get(key)?;
        self.record(key, Used::Secret);
        if !value.get_ref().is_str() {
            let advice = "put the value in quotes; it is not shown here";
            self.fail(key, words("not a string", "a string", advice));
            return None;
        }
        if !self.doc.credentials {
            let written = value.get_ref().as_str().filter(|_| self.doc.has_stand_ins);
            if let Some(Err(finding)) = written.map(stand_in::check_references) {
                self.fail(key, finding);
            }
            return Some("not read".into());
        }
        // The text as written may be the secret itself, so both strings are wiped on every path.
        let ExpandedText { value: text, shown } = self.text_of(key, value)?;
        let text = Secret::from(text);
        let _shown = Secret::from(shown);
        let Some(problem) = secret::credential_problem(text.expose()) else { return Some(text) };
        self.fail(
            key,
            words(
                problem,
                "1 to 255 bytes on one line",
                "check the value, or what its reference leads to; it is not shown here",
            ),
        );
        None
    }

    /// A duration above zero.
    pub fn interval(&self, key: &str) -> Option<Duration> {
        let value = self.duration(key)?;
        if !value.is_zero() {
            return Some(value);
        }
        self.fail(
            key,
            words("a duration of zero", "more than zero", "set a longer time or remove the key"),
        );
        None
    }

    /// A duration, zero allowed.
    pub fn duration(&self, key: &str) -> Option<Duration> {
        self.quantity(key, "a duration as a string, such as \"10s\"", value::duration)
    }

    /// A size with its unit, or an integer of bytes.
    pub fn size(&self, key: &str) -> Option<u64> {
        if self.is_integer(key) {
            return self.number(key, 0..=u64::MAX);
        }
        self.quantity(key, "a size such as \"8MiB\", or a whole number of bytes", value::size)
    }

    /// A size within `range`.
    pub fn size_in(&self, key: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let bytes = self.size(key)?;
        if !range.contains(&bytes) {
            let [seen, low, high] = [bytes, *range.start(), *range.end()].map(value::show_size);
            self.fail(key, words(seen, format!("{low} to {high}"), "choose a size in that range"));
        }
        range.contains(&bytes).then_some(bytes)
    }

    pub fn boolean(&self, key: &str) -> Option<bool> {
        let value = self.table.get(key)?;
        if let DeValue::Boolean(value) = value.get_ref() {
            return Some(*value);
        }
        self.wrong_type(key, value.get_ref(), "true or false", "write true or false, no quotes");
        None
    }

    /// A whole number within `range`.
    pub fn number(&self, key: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let value = self.table.get(key)?;
        let expected = if *range.end() == u64::MAX {
            format!("a whole number of {} or more", range.start())
        } else {
            format!("a whole number from {} to {}", range.start(), range.end())
        };
        let DeValue::Integer(integer) = value.get_ref() else {
            let advice = "write the number without quotes, fraction or unit";
            self.wrong_type(key, value.get_ref(), &expected, advice);
            return None;
        };
        let number = whole(integer).filter(|number| range.contains(number));
        if number.is_none() {
            self.fail(key, words(describe(value.get_ref()), expected, "choose one in that range"));
        }
        number
    }

    /// A whole number from 1 to `max`.
    pub fn count(&self, key: &str, max: u32) -> Option<u32> {
        self.number(key, 1..=u64::from(max))?.try_into().ok()
    }

    /// An array of whole numbers, none of them negative.
    pub fn numbers(&self, key: &str, expected: &str, advice: &str) -> Option<Vec<u64>> {
        let value = self.table.get(key)?.get_ref();
        let number = |item: &DeValue<'_>| {
            let number = item.as_integer().and_then(whole);
            if number.is_none() {
                self.wrong_type(key, item, expected, advice);
            }
            number
        };
        let Some(items) = value.as_array() else {
            self.wrong_type(key, value, expected, advice);
            return None;
        };
        items.iter().map(|item| number(item.get_ref())).collect()
    }

    pub fn is_text(&self, key: &str) -> bool {
        self.table.get(key).is_some_and(|value| value.get_ref().is_str())
    }

    pub fn is_integer(&self, key: &str) -> bool {
        self.table.get(key).is_some_and(|value| value.get_ref().is_integer())
    }

    /// One of the `allowed` words, in any case.
    pub fn choice<T: Copy>(&self, key: &str, allowed: &[(&str, T)]) -> Option<T> {
        let names: Vec<&str> = allowed.iter().map(|(name, _)| *name).collect();
        let value = self.table.get(key)?;
        if !value.get_ref().is_str() {
            let expected = format!("one of {}", list(&names));
            self.wrong_type(key, value.get_ref(), &expected, "write one of them in quotes");
            return None;
        }
        let text = self.text(key)?;
        let found = allowed.iter().find(|(name, _)| text.is(name));
        if found.is_none() {
            self.refuse_word(key, &text, &names);
        }
        found.map(|(_, value)| *value)
    }

    /// Records that `text` is none of the `allowed` words.
    pub fn refuse_word(&self, key: &str, text: &ExpandedText, allowed: &[&str]) {
        let expected = format!("one of {}", list(allowed));
        let advice = match nearest(&text.value, allowed) {
            Some(near) => format!("did you mean {near:?}?"),
            None => "choose one of them".to_owned(),
        };
        self.fail(
            key,
            words(format!("{:?} is unknown here", short(&text.shown)), expected, advice),
        );
    }

    pub fn wrong_type(&self, key: &str, value: &DeValue<'_>, expected: &str, advice: &str) {
        self.fail(key, words(describe(value), expected, advice));
    }

    fn quantity<T>(
        &self,
        key: &str,
        expected: &str,
        parse: fn(&str) -> Result<T, &'static str>,
    ) -> Option<T> {
        let value = self.table.get(key)?;
        if let DeValue::Integer(number) = value.get_ref() {
            let advice = format!("add a unit and quotes to {number}");
            self.wrong_type(key, value.get_ref(), expected, &advice);
            return None;
        }
        if !value.get_ref().is_str() {
            self.wrong_type(key, value.get_ref(), expected, "write it as a string");
            return None;
        }
        let text = self.text(key)?;
        match parse(&text.value) {
            Ok(value) => Some(value),
            Err(needed) => {
                let seen = format!("{:?}", short(&text.shown));
                self.fail(key, words(seen, expected, format!("write {needed}")));
                None
            }
        }
    }

    pub fn text_of(&self, key: &str, value: &Spanned<DeValue<'t>>) -> Option<ExpandedText> {
        let DeValue::String(raw) = value.get_ref() else {
            let said = words(describe(value.get_ref()), "a string", "put the value in quotes");
            self.doc.fail(value.span().start, self.path_of(key), said);
            return None;
        };
        let shown = raw.to_string();
        match secret::expand(raw, self.doc.secrets) {
            Ok(expanded) => {
                if let Some(text) = &expanded {
                    self.doc.record.set_expansion(value.span().start, text);
                }
                let value = expanded.unwrap_or_else(|| shown.clone());
                Some(ExpandedText { value, shown })
            }
            Err(finding) => {
                if self.doc.has_stand_ins
                    && let Some(value) = stand_in::value_of(key, raw)
                {
                    return Some(ExpandedText { value, shown });
                }
                self.doc.fail(value.span().start, self.path_of(key), finding);
                None
            }
        }
    }
}

fn whole(integer: &DeInteger<'_>) -> Option<u64> {
    u64::from_str_radix(integer.as_str(), integer.radix()).ok()
}

fn describe(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(_) => "a string".to_owned(),
        DeValue::Integer(number) => format!("the integer {number}"),
        DeValue::Float(number) => format!("the float {number}"),
        DeValue::Boolean(value) => format!("the boolean {value}"),
        DeValue::Datetime(_) => "a date".to_owned(),
        DeValue::Array(_) => "an array".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}
