//! Warns if a snapshot runs without UPDATE, because it can then miss a row.

use crate::config::RoutedPlan;
use crate::ingest::postgres_cdc::snapshot::catalog::missed_moves;
use crate::ops::finding::{Class, Finding};

/// The offline check of `capture_operations`.
pub(super) fn without_updates(source: &RoutedPlan) -> Option<Finding> {
    source.capture().filter(|options| options.has_initial_snapshot)?;
    let finding = missed_moves(source.capture()?.operations, "a table")?;
    let subject = format!("sources.{}: {}", source.delivery.key, finding.code);
    let advice = finding.fix.for_check();
    Some(Finding::new(Class::Warning, subject, finding.found, finding.wanted, advice))
}
