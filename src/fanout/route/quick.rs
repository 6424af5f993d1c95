//! The quick path for a row that the written rules can place by its columns alone. It needs no
//! buffer, and renders no payload.

use super::bound::Place;
use super::{AdmissionVerdict, BoundRoute, Columns, Router};
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::partition::PartitionRequest;
use crate::fanout::rules::message::ColumnReader;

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
        let otherwise = route.shortcut_after_rules.as_ref()?;
        // Most rules map the texts of one column to topics, and then one lookup decides.
        let rule = match route.written.mapped_rule(&mut ColumnReader::new(&route.table, row)) {
            Some(None) => {
                let place = self.settled_by(otherwise, destinations, route, row)?;
                return Some(QuickResult { rule: None, place: Some(place) });
            }
            Some(Some(rule)) if route.rules.matcher.set.all()[rule].partition_key.is_none() => rule,
            _ => return self.settled_by_each_rule(destinations, route, row),
        };
        let place = match route.rules.places[rule].as_ref()? {
            Place::Topic(_, AdmissionVerdict::Known(dest)) => {
                let request = |count: u32| route.known_wish(count, row);
                Some(self.partition_if_healthy(destinations, *dest, request)?)
            }
            Place::Dropped => None,
            _ => return None,
        };
        Some(QuickResult { rule: Some(rule), place })
    }

    /// Like [`Router::settled_by_rules`], if one lookup does not decide.
    #[inline(never)]
    fn settled_by_each_rule(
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
