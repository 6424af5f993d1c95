//! Plans and rows of the unit tests.

use std::sync::Arc;

use super::route::Columns;
use crate::config::{Config, DeliveryPlan, PartitionBy, RoutedPlan, SecretError, Secrets};
use crate::fanout::destinations::Destinations;
use crate::fanout::route::{BoundRoute, Routed, Router};

struct NoSecrets;

impl Secrets for NoSecrets {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Unset)
    }
    fn file(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Unset)
    }
}

/// The plan of a capture with these lines in its table and after it. Unless they configure a
/// partition key, its rows have none, as with `partition_by = "balanced"`.
pub(super) fn source(lines: &str) -> RoutedPlan {
    let text = format!(
        "[daemon]\nstate_dir = \"s\"\n[clusters.west]\naddress = \"w:1\"\ntoken = \"t\"\n\
         [sources.shop]\nkind = \"postgres_cdc\"\nto = \"west\"\n\
         connection = \"postgresql://u@db/shop\"\ntables = \"*\"\n{lines}\n"
    );
    let plan = Config::parse(&text, "t.toml", &NoSecrets);
    let mut plan = plan.unwrap_or_else(|errors| panic!("{errors}")).routed.remove(0);
    if plan.delivery.routing.partition_by == PartitionBy::Auto {
        Arc::make_mut(&mut plan.delivery).routing.partition_by = PartitionBy::Balanced;
    }
    plan
}

/// Columns `topic` and `stream` with defaults, to which further lines of `[routing]` can be added.
pub(super) const ROUTING: &str = "[sources.shop.routing]\ntopic_column = \"topic\"\n\
    stream_column = \"stream\"\ndefault_topic = \"unknown\"\ndefault_stream = \"default\"\n\
    on_truncate = \"one_partition\"\n";

pub(super) fn plan(lines: &str) -> Arc<DeliveryPlan> {
    source(lines).delivery
}

pub(super) fn routed(lines: &str) -> Arc<DeliveryPlan> {
    plan(&format!("{ROUTING}{lines}"))
}

/// Like [`routed`], with these keys in the source's own table.
pub(super) fn routed_with(keys: &str) -> Arc<DeliveryPlan> {
    plan(&format!("{keys}\n{ROUTING}"))
}

/// A row of text columns.
pub(super) struct Row<'a>(pub Vec<Option<&'a [u8]>>);

impl Columns for Row<'_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.0.get(index).copied().flatten()
    }
}

/// A row of these texts.
pub(super) fn row<'a>(texts: &[Option<&'a str>]) -> Row<'a> {
    Row(texts.iter().map(|text| text.map(str::as_bytes)).collect())
}

/// Routes a row by the routing keys, and counts the outcome.
pub(super) fn route(
    router: &mut Router,
    table: &mut Destinations,
    bound: &BoundRoute,
    row: &Row<'_>,
) -> Routed {
    let choice = bound.choose_by_keys(row);
    router.admit(table, bound.intent(choice.as_ref(), None, row))
}
