//! Reads `[sources.<key>.transforms]`, the steps that are applied to each payload in the order in
//! which the file lists them.
//!
//! [`route`] reads the transform that chooses the destination, and [`mapping`] reads the document
//! behind its `mapping_url`. [`fields`] reads the transforms that edit a JSON object, which have
//! the same keys as in Iggy's connectors. [`json`] turns their TOML values into JSON, and [`path`]
//! reads the paths of nested fields. [`old_row`] hides a column in both rows of a captured change.

pub(super) mod encode;
pub(super) mod fields;
pub(super) mod json;
pub(super) mod lint;
pub(super) mod mapping;
pub(super) mod old_row;
pub(super) mod path;
pub(super) mod route;
#[cfg(test)]
mod tests;
pub(super) mod value_template;

use self::encode::PayloadEncoding;
use self::fields::FieldTransform;
use self::route::{RouteTransform, Selector};
use super::reader::Section;
use super::rules::read::has_rules;

/// One enabled transform.
#[derive(Clone, Debug)]
pub(crate) enum Transform {
    /// The place of the written rules, which follows `split`. Without that they run first.
    Rules,
    Route(RouteTransform),
    /// A table `route` that has only a partition key, and leaves the destination to the source.
    PartitionKey(Selector),
    /// Makes a message of each element of the array at this path, which may be empty.
    Split(Vec<String>),
    Fields(FieldTransform),
    Encode(PayloadEncoding),
}

impl Transform {
    /// The name of its table.
    pub fn name(&self) -> &'static str {
        match self {
            Transform::Route(_) | Transform::PartitionKey(_) => "route",
            Transform::Rules => "rules",
            Transform::Split(_) => "split",
            Transform::Encode(_) => "encode",
            Transform::Fields(fields) => fields.name,
        }
    }

    /// Whether its purpose is to keep fields from Iggy.
    pub fn is_removal(&self) -> bool {
        matches!(self.name(), "delete_fields" | "filter_fields")
    }

    /// Whether it removes fields, or may mask one by overwriting it.
    pub fn hides_fields(&self) -> bool {
        matches!(self, Transform::Fields(fields) if fields.hides)
    }

    /// What chooses the destination, and what gives the partition key.
    pub fn selectors(&self) -> [Option<&Selector>; 2] {
        match self {
            Transform::Route(route) => [route.topic.as_ref(), route.key.as_ref()],
            Transform::PartitionKey(key) => [None, Some(key)],
            _ => [None, None],
        }
    }
}

/// Reads one transform; `None` if it has errors.
type TransformReader = fn(&Section<'_>) -> Option<Transform>;

/// Every transform with its reader.
const TRANSFORMS: [(&str, TransformReader); 8] = [
    ("route", route::read),
    ("split", read_split),
    ("add_fields", fields::read_add),
    ("update_fields", fields::read_update),
    ("delete_fields", fields::read_delete),
    ("filter_fields", fields::read_filter),
    ("unwrap_envelope", fields::read_unwrap),
    ("encode", encode::read),
];

/// The enabled transforms of the source `section` that have no errors, in the order of the file.
pub(super) fn read(section: &Section<'_>) -> Vec<Transform> {
    let Some(all) = section.table("transforms") else { return Vec::new() };
    all.refuse_unknown("transforms");
    let mut tables: Vec<_> = TRANSFORMS
        .iter()
        .filter_map(|(name, read)| Some((all.table(name)?, name, read)))
        .filter(|(table, ..)| table.boolean_or("enabled", true))
        .collect();
    // No transform can read an encoded payload.
    tables.sort_by_key(|(table, name, _)| (**name == "encode", table.at()));
    let transforms = tables.iter().filter_map(|(table, name, read)| {
        table.refuse_unknown(name);
        let mut transform = read(table)?;
        if let Transform::Route(RouteTransform { url: Some(url), .. }) = &mut transform {
            url.guard_credentials(table, section);
        }
        Some(transform)
    });
    let mut transforms: Vec<Transform> = transforms.collect();
    let split = transforms.iter().position(|transform| matches!(transform, Transform::Split(_)));
    if let Some(split) = split.filter(|_| has_rules(section)) {
        transforms.insert(split + 1, Transform::Rules);
    }
    transforms
}

/// The table `transforms.route` of the source `section`, if it is enabled and chooses destinations.
pub(super) fn route_table<'t>(section: &Section<'t>) -> Option<Section<'t>> {
    let route = section.peek_table("transforms")?.peek_table("route")?;
    let enabled = route.value("enabled").and_then(|value| value.get_ref().as_bool());
    (enabled.unwrap_or(true) && !route::has_only_key(&route)).then_some(route)
}

fn read_split(table: &Section<'_>) -> Option<Transform> {
    let path = if table.has("path") { path::read(table, "path")? } else { Vec::new() };
    Some(Transform::Split(path))
}

/// Reads every item, so that each reports its errors, and fails if one does.
pub(super) fn read_all<I, T>(
    items: impl IntoIterator<Item = I>,
    read: impl FnMut(I) -> Option<T>,
) -> Option<Vec<T>> {
    items.into_iter().map(read).collect::<Vec<_>>().into_iter().collect()
}
