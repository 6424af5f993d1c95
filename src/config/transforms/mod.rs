//! `[sources.<key>.transforms]`: what is done to each payload, in the order of the file.
//!
//! [`route`] reads the transform that chooses the destination, and [`mapping`] the document behind
//! its `mapping_url`. [`fields`] reads the transforms that edit a JSON object, whose keys are those
//! of Iggy's connectors, and [`json`] turns their TOML values into JSON.

pub(super) mod fields;
pub(super) mod json;
pub(super) mod lint;
pub(super) mod mapping;
pub(super) mod route;
#[cfg(test)]
mod tests;

use self::fields::{Assignment, FieldFilter};
use self::route::RouteTransform;
use super::reader::Section;

/// One enabled transform.
#[derive(Clone, Debug)]
pub(crate) enum Transform {
    Route(RouteTransform),
    AddFields(Vec<Assignment>),
    UpdateFields(Vec<Assignment>),
    DeleteFields(Vec<String>),
    FilterFields(FieldFilter),
    /// Replaces the payload with the value of this field.
    UnwrapEnvelope(String),
}

impl Transform {
    /// The name of its table.
    pub fn name(&self) -> &'static str {
        match self {
            Transform::Route(_) => "route",
            Transform::AddFields(_) => "add_fields",
            Transform::UpdateFields(_) => "update_fields",
            Transform::DeleteFields(_) => "delete_fields",
            Transform::FilterFields(_) => "filter_fields",
            Transform::UnwrapEnvelope(_) => "unwrap_envelope",
        }
    }
}

/// Reads one transform; `None` if it has errors.
type Read = fn(&Section<'_>) -> Option<Transform>;

/// Every transform with its reader.
const TRANSFORMS: [(&str, Read); 6] = [
    ("route", route::read),
    ("add_fields", fields::read_add),
    ("update_fields", fields::read_update),
    ("delete_fields", fields::read_delete),
    ("filter_fields", fields::read_filter),
    ("unwrap_envelope", fields::read_unwrap),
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
    tables.sort_by_key(|(table, ..)| table.at());
    let transforms = tables.iter().filter_map(|(table, name, read)| {
        table.refuse_unknown(name);
        read(table)
    });
    transforms.collect()
}

/// The table `transforms.route` of the source `section`, unless it is absent or disabled.
pub(super) fn route_table<'t>(section: &Section<'t>) -> Option<Section<'t>> {
    let route = section.peek_table("transforms")?.peek_table("route")?;
    let enabled = route.value("enabled").and_then(|value| value.get_ref().as_bool());
    enabled.unwrap_or(true).then_some(route)
}

/// Reads every item, so that each reports its errors, and fails if one does.
fn read_all<I, T>(
    items: impl IntoIterator<Item = I>,
    read: impl FnMut(I) -> Option<T>,
) -> Option<Vec<T>> {
    items.into_iter().map(read).collect::<Vec<_>>().into_iter().collect()
}
