//! The quick path for a row that the written rules can place by its columns alone. It needs no
//! buffer, and renders no payload.

use super::{BoundRoute, Columns, Router};
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::partition::PartitionRequest;

/// The result of the quick path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fanout) struct QuickResult {
    /// The index of the written rule that has matched.
    pub rule: Option<usize>,
    /// The destination and partition, or `None` if the rule drops the row.
    pub place: Option<(DestId, u32)>,
}

impl Router {
    /// Like [`Router::settled`], for a route whose written rules read columns.
    #[inline(always)]
    pub(in crate::fanout) fn settled_by_rules(
        &self,
        destinations: &Destinations,
        route: &BoundRoute,
        row: &impl Columns,
    ) -> Option<QuickResult> {
        let Some(choice) = route.choose_by_columns(row)? else {
            let shortcut = route.shortcut_after_rules.as_ref()?;
            let place = self.settled_by(shortcut, destinations, route, row)?;
            return Some(QuickResult { rule: None, place: Some(place) });
        };
        let rule = Some(choice.rule);
        if route.drops(Some(&choice)) {
            return Some(QuickResult { rule, place: None });
        }
        let dest = route.keyless_intent(Some(&choice)).known_destination(destinations)?;
        let of_rule = choice.key_hash.map(PartitionRequest::Hash);
        let request = |count: u32| of_rule.or_else(|| route.known_wish(count, row));
        let place = self.partition_if_healthy(destinations, dest, request)?;
        Some(QuickResult { rule, place: Some(place) })
    }
}
