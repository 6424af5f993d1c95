//! Lists the columns that a Postgres source's routing reads and that its transforms hide, whether
//! the file names them as columns, as headers or as fields of the payload. The sources compare the
//! list with their tables.

use super::row_paths::column_at;
use super::transforms::lint::{DEBEZIUM_KEYS, RECORD_KEYS, is_also_path};
use super::{
    DeliveryPlan, Edit, FieldTransform, ObjectEdit, RoutedPlan, RowFormat, Selector, Transform,
};

/// The part of the configuration that names a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnReader {
    /// The written rule with this index.
    Rule(usize),
    /// A key that chooses the stream or topic of the rows that match no written rule.
    Destination,
    /// The source's partition key.
    PartitionKey,
    /// The transform with this name, which hides the column.
    Hiding(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedColumn {
    pub name: String,
    pub reader: ColumnReader,
    /// Whether `name` is a key of a payload whose keys are in snake case.
    pub is_snake_case: bool,
    /// Whether a payload can have this key although no table has the column.
    pub has_other_origin: bool,
}

/// The columns that `plan` names. The list is empty for a source without tables.
pub(crate) fn named_columns(plan: &RoutedPlan) -> Vec<NamedColumn> {
    let Some(format) = plan.rows() else { return Vec::new() };
    let delivery = &*plan.delivery;
    let mut list = ColumnCollector {
        plan: delivery,
        format,
        has_messages: plan.capture().is_some_and(|it| !it.message_prefixes.is_empty()),
        place: Vec::new(),
        added_keys: Vec::new(),
        columns: Vec::new(),
    };
    let routing = &delivery.routing;
    for name in routing.stream_column.iter().chain(&routing.topic_column) {
        list.add_column(name, ColumnReader::Destination);
    }
    if let Some(name) = &routing.partition_key_column {
        list.add_column(name, ColumnReader::PartitionKey);
    }
    if !delivery.splits() {
        list.add_rules();
    }
    for transform in &delivery.transforms {
        list.add_transform(transform);
    }
    list.columns
}

/// Follows a payload through the transforms.
struct ColumnCollector<'p> {
    plan: &'p DeliveryPlan,
    format: RowFormat<'p>,
    /// Whether the source also sends logical messages, whose payloads have keys of their own.
    has_messages: bool,
    /// The path, within the original payload, of the one that the next transform sees.
    place: Vec<&'p str>,
    /// The keys that earlier transforms may have added, at any depth.
    added_keys: Vec<&'p str>,
    columns: Vec<NamedColumn>,
}

impl<'p> ColumnCollector<'p> {
    fn add_rules(&mut self) {
        let plan = self.plan;
        for (index, rule) in plan.rules.written().iter().enumerate() {
            for value in rule.values() {
                if let Some(name) = value.name.column() {
                    self.add_column(name, ColumnReader::Rule(index));
                } else if let Some(selector) = value.name.selector() {
                    self.add_selector(selector, ColumnReader::Rule(index));
                }
            }
        }
    }

    fn add_transform(&mut self, transform: &'p Transform) {
        let readers = [ColumnReader::Destination, ColumnReader::PartitionKey];
        for (selector, reader) in transform.selectors().into_iter().zip(readers) {
            if let Some(selector) = selector {
                self.add_selector(selector, reader);
            }
        }
        match transform {
            Transform::Rules => self.add_rules(),
            Transform::Split(path)
            | Transform::Fields(FieldTransform { edit: Edit::Unwrap(path), .. }) => {
                self.place.extend(path.iter().map(String::as_str));
            }
            Transform::Fields(FieldTransform {
                edit: Edit::Object(edit) | Edit::Objects(edit),
                ..
            }) => {
                if transform.hides_fields() {
                    self.add_hidden(edit, &[], ColumnReader::Hiding(transform.name()));
                }
                self.note_added_keys(edit);
            }
            Transform::Route(_) | Transform::PartitionKey(_) | Transform::Encode(_) => {}
        }
    }

    /// Adds the fields by which `edit` hides a part of the object at `parents`.
    fn add_hidden(&mut self, edit: &ObjectEdit, parents: &[&str], reader: ColumnReader) {
        let masked = edit.assignments.iter().filter(|it| it.masks()).map(|it| &it.key);
        let literal = masked.chain(&edit.deleted).filter(|name| !is_also_path(edit, name));
        let kept = edit.filter.iter().flat_map(|filter| &filter.keep_fields);
        for key in literal.chain(kept) {
            self.add_field(&[parents, &[key.as_str()]].concat(), reader);
        }
        for nested in &edit.nested {
            self.add_hidden(&nested.edit, &[parents, &[nested.key.as_str()]].concat(), reader);
        }
    }

    fn note_added_keys(&mut self, edit: &'p ObjectEdit) {
        self.added_keys.extend(edit.assignments.iter().map(|it| it.key.as_str()));
        for nested in edit.nested.iter().filter(|it| it.edit.assigns()) {
            self.added_keys.push(&nested.key);
            self.note_added_keys(&nested.edit);
        }
    }

    fn add_selector(&mut self, selector: &Selector, reader: ColumnReader) {
        let plan = self.plan;
        match selector {
            Selector::Field(path) => {
                self.add_field(&Vec::from_iter(path.iter().map(String::as_str)), reader);
            }
            Selector::Header(header) => {
                for name in plan.columns.headers.iter().filter(|it| it.eq_ignore_ascii_case(header))
                {
                    self.add_column(name, reader);
                }
            }
        }
    }

    fn add_column(&mut self, name: &str, reader: ColumnReader) {
        let name = name.to_owned();
        let column = NamedColumn { name, reader, is_snake_case: false, has_other_origin: false };
        self.columns.push(column);
    }

    /// Adds the column that the field at `path` is, or is a part of, if there is one.
    fn add_field(&mut self, path: &[&str], reader: ColumnReader) {
        let whole_path = [self.place.as_slice(), path].concat();
        let Some(name) = column_at(&self.format, &whole_path) else { return };
        // A DELETE has no new row to unwrap, and so keeps the keys of its record.
        let is_of_record = !self.place.is_empty()
            && RECORD_KEYS.iter().chain(&DEBEZIUM_KEYS).any(|key| *key == name);
        let is_added = self.added_keys.contains(&name);
        self.columns.push(NamedColumn {
            name: name.to_owned(),
            reader,
            is_snake_case: self.format.snake_case_columns,
            has_other_origin: self.has_messages || is_of_record || is_added,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::ColumnReader::{Destination, Hiding, Rule};
    use super::*;
    use crate::config::rules::tests::{CAPTURE, source};

    /// The columns that a table must have, each once.
    fn required(keys: &str, routing: &str) -> Vec<(String, ColumnReader)> {
        let mut columns = named_columns(&source(&format!("{CAPTURE}\n{keys}"), routing));
        columns.retain(|it| !it.has_other_origin);
        columns.dedup();
        columns.into_iter().map(|it| (it.name, it.reader)).collect()
    }

    #[test]
    fn a_column_is_found_under_each_of_its_spellings() {
        let rule = |value: &str| format!("[[rules]]\nwhen.'{value}' = 'a'\ndrop = true");
        for (keys, routing, reader) in [
            ("", "topic_column = 'kind'".to_owned(), Destination),
            ("", rule("column.kind"), Rule(0)),
            ("", rule("field.data.kind.inner"), Rule(0)),
            ("envelope = 'flat'", rule("field.kind"), Rule(0)),
            ("header_columns = ['kind']", rule("header.kind"), Rule(0)),
        ] {
            assert_eq!(required(keys, &routing), [("kind".to_owned(), reader)], "{routing}");
        }
        let outbox = "payload_column = 'body'\npayload_format = 'jsonb'";
        assert_eq!(required(outbox, &rule("field.kind")), []);
    }

    #[test]
    fn a_hidden_field_is_a_column_unless_a_transform_has_added_it() {
        let routing = "[[rules]]\nwhen.table = 'events'\ntopic = 't'";
        let delete = "transforms.delete_fields.fields = ['card']";
        for keys in [
            "transforms.delete_fields.paths = ['data.card']".to_owned(),
            format!("envelope = 'flat'\n{delete}"),
            format!("transforms.unwrap_envelope.field = 'data'\n{delete}"),
        ] {
            let expected = [("card".to_owned(), Hiding("delete_fields"))];
            assert_eq!(required(&keys, routing), expected, "{keys}");
        }
        let add = "transforms.add_fields.fields = [{ key = 'card', value.static = 1 }]";
        assert_eq!(required(&format!("envelope = 'flat'\n{add}\n{delete}"), routing), []);
    }
}
