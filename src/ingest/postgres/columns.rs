//! The options about single columns that both Postgres sources support.
//!
//! [`labels`] writes the headers and ids of `header_columns` and `id_column`. [`names`] checks the
//! configured names against the catalog. [`redact`] removes values from the server's errors, which
//! could otherwise reveal a column of `exclude_columns`. [`named`] checks the columns that routing
//! and transforms name.

pub(crate) mod labels;
pub(crate) mod named;
pub(crate) mod names;
pub(crate) mod redact;
