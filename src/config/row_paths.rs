//! Says where the payload of a Postgres source has the columns of its row.

use super::{Dialect, EnvelopePlan, RowFormat};

/// The payloads that have a row at some path.
#[derive(Clone, Copy)]
enum Layout {
    Flat,
    AnyRecord,
    /// Iggy's format without metadata, which has the new row one level deeper.
    WrappedRecord,
    UnwrappedRecord,
}

const ROW_PATHS: [(&[&str], Layout); 6] = [
    (&["data"], Layout::UnwrappedRecord),
    (&["data", "data"], Layout::WrappedRecord),
    (&["after"], Layout::AnyRecord),
    (&["old_data"], Layout::AnyRecord),
    (&["before"], Layout::AnyRecord),
    (&[], Layout::Flat),
];

impl Layout {
    fn applies_to(self, format: &RowFormat<'_>) -> bool {
        let is_record = matches!(format.envelope, EnvelopePlan::Record);
        let is_wrapped = format.dialect == Dialect::Iggy && !format.include_metadata;
        match self {
            Layout::Flat => matches!(format.envelope, EnvelopePlan::Flat),
            Layout::AnyRecord => is_record,
            Layout::WrappedRecord => is_record && is_wrapped,
            Layout::UnwrappedRecord => is_record && !is_wrapped,
        }
    }
}

/// The paths at which a payload of any format can have a row.
pub(crate) fn row_paths() -> impl Iterator<Item = &'static [&'static str]> {
    ROW_PATHS.into_iter().map(|(path, _)| path)
}

/// Whether some format has a row under this key.
pub(crate) fn is_row_key(key: &str) -> bool {
    row_paths().any(|path| path.contains(&key))
}

/// The column to which this path leads in a payload of this format.
pub(super) fn column_at<'k>(format: &RowFormat<'_>, path: &[&'k str]) -> Option<&'k str> {
    let mut rows = ROW_PATHS.into_iter().filter(|(_, layout)| layout.applies_to(format));
    let (row, _) = rows.find(|(row, _)| path.starts_with(row))?;
    path.get(row.len()).copied()
}
