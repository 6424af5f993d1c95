//! The quick path for a row that the written rules can place by its columns alone.
//!
//! Most rules read one or two columns with few values, such as a type and a tenant. The result for
//! each pair of values is cached, so that the rules run only for a pair that is new.

use super::bound::Shortcut;
use super::{BoundRoute, Columns, Router};
use crate::fanout::destinations::{DestId, Destinations, Recent};
use crate::fanout::partition::{self, PartitionRequest};
use crate::fanout::rules::ValueReader;
use crate::fanout::rules::message::ColumnReader;

/// Stands for the second value in the cache, if the rules read only one column.
const NO_SECOND_VALUE: &[u8] = b"-";

/// What the quick path needs to know of one route.
#[derive(Clone, Debug)]
pub(super) struct QuickRules {
    /// Tells the results of this route from those of the source's other routes.
    pub route_number: u64,
    /// The indexes of the columns in conditions and templates, unless they are more than two.
    pub deciding_columns: Option<[Option<usize>; 2]>,
    /// The shortcut for a row that matches no written rule.
    pub otherwise: Shortcut,
}

/// What the written rules do with a row. A rule is given by its index.
#[derive(Clone, Copy, Debug)]
enum Decision {
    NoRule,
    Drop(u32),
    Send(u32, DestId),
}

/// The cached decisions of a source, each with the number of its route. It may keep the ids of
/// destinations, because only a source without columns ever removes an entry from that table.
#[derive(Debug)]
pub(in crate::fanout) struct RecentDecisions(Recent<(u64, Decision)>);

/// The result of the quick path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fanout) struct QuickResult {
    /// The index of the written rule that has matched.
    pub rule: Option<usize>,
    /// The destination and partition, or `None` if the rule drops the row.
    pub place: Option<(DestId, u32)>,
}

impl RecentDecisions {
    pub fn new() -> RecentDecisions {
        RecentDecisions(Recent::new((0, Decision::NoRule)))
    }

    /// Like [`Router::settled`], for a route with written rules.
    #[inline(always)]
    pub fn settled(
        &self,
        (router, destinations): (&Router, &Destinations),
        route: &BoundRoute,
        row: &impl Columns,
    ) -> Option<QuickResult> {
        let quick = route.quick_rules.as_ref()?;
        let number = quick.route_number;
        let run_rules = || decide(destinations, route, row).map(|decision| (number, decision));
        let (_, decision) = match deciding_values(quick, row) {
            Some(values) => self.0.find(values, |it| it.0 == number, run_rules),
            None => run_rules(),
        }?;
        let (rule, place) = match decision {
            Decision::NoRule => {
                (None, Some(router.settled_by(&quick.otherwise, destinations, route, row)?))
            }
            Decision::Drop(rule) => (Some(rule as usize), None),
            Decision::Send(rule, dest) => {
                let request = |count: u32| partition_request(route, rule as usize, count, row);
                (
                    Some(rule as usize),
                    Some(router.partition_if_healthy(destinations, dest, request)?),
                )
            }
        };
        Some(QuickResult { rule, place })
    }
}

/// The texts on which the decision depends, if they are at most two and neither is NULL.
#[inline(always)]
fn deciding_values<'r>(quick: &QuickRules, row: &'r impl Columns) -> Option<(&'r [u8], &'r [u8])> {
    let indexes = quick.deciding_columns?;
    let [one, other] = row.two_texts(indexes);
    one.zip(other.or(indexes[1].is_none().then_some(NO_SECOND_VALUE)))
}

/// Runs the rules. `None` if they need more than columns, or name a destination that is new.
#[inline(never)]
fn decide(destinations: &Destinations, route: &BoundRoute, row: &impl Columns) -> Option<Decision> {
    let Some(choice) = route.choose_by_columns(row)? else { return Some(Decision::NoRule) };
    let rule = choice.rule as u32;
    if route.drops(Some(&choice)) {
        return Some(Decision::Drop(rule));
    }
    let dest = route.intent(Some(&choice), None, row).known_destination(destinations)?;
    Some(Decision::Send(rule, dest))
}

/// The partition for a row that the rule with this index has matched by its columns.
#[inline(always)]
fn partition_request(
    route: &BoundRoute,
    rule: usize,
    partitions: u32,
    row: &impl Columns,
) -> PartitionRequest {
    let key = route.rules.matcher.set.all()[rule].partition_key.as_ref();
    let mut reader = ColumnReader { table: &route.table, row };
    match key.and_then(|key| reader.key(key).ok()?.map(partition::hash)) {
        Some(hash) => PartitionRequest::Hash(hash),
        None => route.wish_among(partitions, row),
    }
}
