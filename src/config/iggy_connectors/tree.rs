//! A TOML tree in which every value remembers the file position or the environment variable that it
//! came from. The translation moves values from Iggy's files into a Tidegate configuration, so an
//! error in the result can still point to the place where the user wrote the value.

use std::collections::BTreeMap;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::describe::{ConfigNode, NodeEntry, ValueOrigin};
use crate::config::reader::{Document, FindingText, dotted};
use crate::config::{ConfigError, ConfigErrors, Position, SystemSecrets, secret};
use crate::secret::Secret;

/// A key in one of the user's files, or a variable.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyPlace {
    pub file: String,
    pub at: Option<Position>,
    pub key: String,
}

#[derive(Clone, Debug)]
pub(super) struct TreeItem {
    pub value: TreeValue,
    pub place: KeyPlace,
}

#[derive(Clone, Debug)]
pub(super) enum TreeValue {
    /// A string in which `${` is literal.
    Text(Secret),
    /// A number or a boolean, as TOML writes it.
    Literal(String),
    /// The text of a variable. It is written as a reference, because it may be a secret.
    Variable {
        name: String,
        /// The start of `text` that is ours, and not the variable's.
        prefix: &'static str,
        text: Secret,
    },
    /// The content of the file with this absolute path.
    File(String),
    List(Vec<TreeItem>),
    /// In the order of the file.
    Table(Vec<(String, TreeItem)>),
}

impl KeyPlace {
    pub fn of_file(file: impl ToString) -> KeyPlace {
        KeyPlace { file: file.to_string(), ..KeyPlace::default() }
    }

    /// The place that an absent key of this table would have.
    pub fn child(&self, key: &str) -> KeyPlace {
        KeyPlace { key: dotted(&self.key, key), ..self.clone() }
    }

    pub fn finding(&self, FindingText { seen, expected, advice }: FindingText) -> ConfigError {
        let KeyPlace { file, at, key } = self.clone();
        ConfigError { file, at, key, seen, expected, advice }
    }

    pub fn item(&self, value: impl Into<TreeValue>) -> TreeItem {
        TreeItem { value: value.into(), place: self.clone() }
    }

    pub fn table(&self) -> TreeItem {
        self.item(TreeValue::Table(Vec::new()))
    }
}

impl From<&str> for TreeValue {
    fn from(text: &str) -> TreeValue {
        TreeValue::Text(text.into())
    }
}

impl From<bool> for TreeValue {
    fn from(value: bool) -> TreeValue {
        TreeValue::Literal(value.to_string())
    }
}

impl From<u64> for TreeValue {
    fn from(value: u64) -> TreeValue {
        TreeValue::Literal(value.to_string())
    }
}

impl TreeItem {
    /// The table that is the file `name`.
    pub fn parse(text: &str, name: &str) -> Result<TreeItem, ConfigErrors> {
        let root = crate::config::parse_toml(&Document::new(text, name, &SystemSecrets, false))?;
        let starts = text.match_indices('\n').map(|(at, _)| at + 1);
        let file = ParsedFile { text, line_starts: [0].into_iter().chain(starts).collect() };
        Ok(file.table(&root, KeyPlace::of_file(name)))
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            TreeValue::Text(text) | TreeValue::Variable { text, .. } => Some(text.expose()),
            _ => None,
        }
    }

    /// The number or boolean that the item is, or that its variable spells.
    pub fn literal<T: std::str::FromStr>(&self) -> Option<T> {
        match self.clone().typed().value {
            TreeValue::Literal(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// Gives a variable the type that Iggy guesses from its text.
    pub fn typed(self) -> TreeItem {
        let TreeValue::Variable { text, .. } = &self.value else { return self };
        let text = text.expose();
        let value = match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(list) => {
                let element =
                    |it| self.place.item(guess(it).unwrap_or_else(|| TreeValue::from(it)));
                Some(TreeValue::List(elements(list).map(element).collect()))
            }
            None => guess(text),
        };
        TreeItem { value: value.unwrap_or(self.value), place: self.place }
    }

    /// The string with `prefix` in front.
    pub fn prefixed(self, prefix: &'static str) -> TreeItem {
        let text = Secret::from(format!("{prefix}{}", self.text().unwrap_or_default()));
        self.place.item(match self.value {
            TreeValue::Variable { name, .. } => TreeValue::Variable { name, prefix, text },
            _ => TreeValue::Text(text),
        })
    }

    /// The entries of a table; any other value has none.
    pub fn entries(&self) -> &[(String, TreeItem)] {
        if let TreeValue::Table(entries) = &self.value { entries } else { &[] }
    }

    pub fn get(&self, key: &str) -> Option<&TreeItem> {
        self.entries().iter().find(|(name, _)| name == key).map(|(_, item)| item)
    }

    pub fn remove(&mut self, key: &str) -> Option<TreeItem> {
        let TreeValue::Table(entries) = &mut self.value else { return None };
        Some(entries.remove(entries.iter().position(|(name, _)| name == key)?).1)
    }

    /// Adds a key to a table. Two tables are merged, and any other value is replaced.
    pub fn put(&mut self, key: &str, item: impl Into<Option<TreeItem>>) {
        let (TreeValue::Table(entries), Some(item)) = (&mut self.value, item.into()) else {
            return;
        };
        let Some((_, old)) = entries.iter_mut().find(|(name, _)| name == key) else {
            return entries.push((key.to_owned(), item));
        };
        match (matches!(old.value, TreeValue::Table(_)), item.value) {
            (true, TreeValue::Table(more)) => {
                more.into_iter().for_each(|(key, it)| old.put(&key, it))
            }
            (_, value) => *old = TreeItem { value, place: item.place },
        }
    }

    /// Adds a value that the user did not write. Its place is that of the table.
    pub fn set(&mut self, key: &str, value: impl Into<TreeValue>) {
        self.put(key, self.place.item(value));
    }

    /// Removes a key from the table under `table`.
    pub fn remove_from(&mut self, table: &str, key: &str) -> Option<TreeItem> {
        let TreeValue::Table(entries) = &mut self.value else { return None };
        entries.iter_mut().find(|(name, _)| name == table)?.1.remove(key)
    }

    /// The item as our files write it.
    pub fn node(&self) -> ConfigNode {
        match &self.value {
            TreeValue::Literal(text) => ConfigNode::Literal(text.clone()),
            TreeValue::Variable { name, prefix, .. } if secret::is_variable_name(name) => {
                ConfigNode::Text(format!("{prefix}${{env:{name}}}"))
            }
            TreeValue::Text(text) | TreeValue::Variable { text, .. } => text.expose().into(),
            TreeValue::File(path) => ConfigNode::Text(format!("${{file:{path}}}")),
            TreeValue::List(items) => ConfigNode::List(items.iter().map(TreeItem::node).collect()),
            TreeValue::Table(entries) => {
                let entry = |(key, item): &(String, TreeItem)| NodeEntry {
                    key: key.clone(),
                    value: item.node(),
                    origin: ValueOrigin::File,
                };
                ConfigNode::Table(entries.iter().map(entry).collect())
            }
        }
    }

    /// This item and all below it, by the paths that the reader gives them.
    pub fn by_path(&self) -> BTreeMap<String, &TreeItem> {
        let mut all = BTreeMap::new();
        let mut open = vec![(String::new(), self)];
        while let Some((path, item)) = open.pop() {
            open.extend(item.entries().iter().map(|(key, it)| (dotted(&path, key), it)));
            if let TreeValue::List(items) = &item.value {
                open.extend(items.iter().enumerate().map(|(at, it)| (format!("{path}[{at}]"), it)));
            }
            all.insert(path, item);
        }
        all
    }
}

/// The boolean or number that `text` spells.
fn guess(text: &str) -> Option<TreeValue> {
    let boolean = text.to_ascii_lowercase().parse::<bool>().map(|it| it.to_string());
    let float = || text.parse::<f64>().ok().filter(|it| it.is_finite()).map(|it| format!("{it:?}"));
    let integer = text.parse::<i128>().map(|it| it.to_string());
    boolean.ok().or(integer.ok()).or_else(float).map(TreeValue::Literal)
}

/// The elements of a list without its brackets. Double quotes protect a comma.
fn elements(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let parts = list.split(move |c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    parts.map(str::trim).filter(|part| !part.is_empty()).map(|part| {
        let inner = |quote: char| part.strip_prefix(quote)?.strip_suffix(quote);
        inner('"').or_else(|| inner('\'')).unwrap_or(part)
    })
}

struct ParsedFile<'t> {
    text: &'t str,
    line_starts: Vec<usize>,
}

impl ParsedFile<'_> {
    fn place(&self, parent: &KeyPlace, key: String, offset: usize) -> KeyPlace {
        let line = self.line_starts.partition_point(|start| *start <= offset);
        let start = self.line_starts[line - 1];
        let column = self.text.get(start..offset).map_or(0, |it| it.chars().count()) + 1;
        KeyPlace { file: parent.file.clone(), at: Some(Position { line, column }), key }
    }

    fn table(&self, table: &DeTable<'_>, place: KeyPlace) -> TreeItem {
        let mut members: Vec<_> = table.iter().collect();
        members.sort_by_key(|(name, _)| name.span().start);
        let entries = members.into_iter().map(|(name, value)| {
            let key = dotted(&place.key, name.get_ref());
            let item = self.item(value, self.place(&place, key, name.span().start));
            (name.get_ref().to_string(), item)
        });
        TreeItem { value: TreeValue::Table(entries.collect()), place }
    }

    // The TOML parser limits the nesting, and with it this recursion.
    fn item(&self, value: &Spanned<DeValue<'_>>, place: KeyPlace) -> TreeItem {
        let value = match value.get_ref() {
            DeValue::Table(table) => return self.table(table, place),
            DeValue::String(text) => TreeValue::from(&**text),
            DeValue::Boolean(value) => TreeValue::from(*value),
            DeValue::Datetime(date) => TreeValue::from(date.to_string().as_str()),
            DeValue::Float(number) => TreeValue::Literal(number.as_str().to_owned()),
            DeValue::Integer(number) => TreeValue::Literal(
                i128::from_str_radix(number.as_str(), number.radix())
                    .map_or_else(|_| number.to_string(), |number| number.to_string()),
            ),
            DeValue::Array(items) => {
                let items = items.iter().enumerate().map(|(index, item)| {
                    let key = format!("{}[{index}]", place.key);
                    self.item(item, self.place(&place, key, item.span().start))
                });
                TreeValue::List(items.collect())
            }
        };
        TreeItem { value, place }
    }
}
