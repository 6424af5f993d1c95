//! Computes the routes of a source: which rules can match the rows of a table, and where that table
//! has their columns. It remembers those columns, because losing one is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::bound::{Place, Shortcut, SourceRules};
use super::key::PartitionKeyRule;
use super::{AdmissionVerdict, BoundRoute, RouteError, WRITTEN_RULES, admit_destination};
use crate::batch::TopicName;
use crate::config::rules::{Rule, RuleOrigin, RuleValue, TemplatePiece};
use crate::config::{
    DeliveryPlan, Edit, FieldTransform, KeyEncoding, PartitionBy, Selector, TableName, Transform,
    is_row_key,
};
use crate::fanout::destinations::Destinations;
use crate::fanout::naming::{BoundTable, RoutingColumn, Stripped, is_blank};
use crate::fanout::rules::{RuleList, RuleMatcher};
use crate::fanout::transform::{Transforms, hides_column};

/// Binds the rules of one source to its tables.
#[derive(Debug)]
pub(super) struct RouteBinder {
    plan: Arc<DeliveryPlan>,
    /// The route of a message that has no table, and to which only the written rules apply. The
    /// other routes are derived from it.
    basic_route: BoundRoute,
    /// The routing columns that each table has had, by schema and table name.
    columns_seen: BTreeMap<(String, String), BTreeSet<String>>,
}

impl RouteBinder {
    pub fn new(plan: Arc<DeliveryPlan>, destinations: &mut Destinations) -> RouteBinder {
        let set = &plan.rules;
        let mut place_of = |rule: &Rule| {
            let Some(destination) = &rule.destination else {
                return Some(place_without_topic(rule));
            };
            let to = destination.literal()?;
            let verdict = admit_destination(&plan.routing.admission, destinations, &to);
            Some(Place::Topic(to, verdict))
        };
        let list = |indexes, applies: bool| match applies {
            true => RuleList::new(set, indexes),
            false => RuleList::default(),
        };
        let written = 0..set.written().len();
        let rules = SourceRules {
            matcher: RuleMatcher::new(set.clone()),
            places: set.all().iter().map(&mut place_of).collect(),
            after_split: list(written.clone(), plan.splits()),
            of_transform: list(set.of_keys(), plan.route().is_some()),
            reads_headers: set.written_headers().next().is_some(),
            plan: plan.clone(),
        };
        let has_transforms = !plan.transforms.is_empty();
        let basic_route = BoundRoute {
            shortcut: Shortcut::None,
            shortcut_after_rules: None,
            partition_key_rule: PartitionKeyRule::None,
            stripped: Stripped::default(),
            rules: Arc::new(rules),
            written: Arc::new(list(written, !plan.splits())),
            of_keys: Arc::default(),
            otherwise: Place::Missing,
            certain_rule: None,
            table: Arc::default(),
            transforms: has_transforms.then(|| Arc::new(Transforms::new(plan.clone()))),
            pinned_values: None,
            pinned_refusal: None,
        };
        RouteBinder { plan, basic_route, columns_seen: BTreeMap::new() }
    }

    pub fn remember_columns(
        &mut self,
        tables: impl IntoIterator<Item = ((String, String), Vec<String>)>,
    ) {
        for (table, columns) in tables {
            self.columns_seen.entry(table).or_default().extend(columns);
        }
    }

    pub fn forget_columns(&mut self, schema: &str) {
        self.columns_seen.retain(|table, _| table.0 != schema);
    }

    /// The remembered columns that the present configuration still reads.
    pub fn remembered_columns(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        self.columns_seen.iter().filter_map(|(table, columns)| {
            let is_read = |column: &&String| self.plan.routing_columns().any(|it| it == *column);
            let kept: Vec<String> = columns.iter().filter(is_read).cloned().collect();
            (!kept.is_empty()).then_some((table, kept))
        })
    }

    /// The route for messages that go to `to` unless a written rule matches.
    pub fn bind_named(
        &self,
        destinations: &mut Destinations,
        to: &TopicName,
        key: Option<KeyEncoding>,
    ) -> BoundRoute {
        let admission = &self.plan.routing.admission;
        let lacks_name = is_blank(to.stream.as_bytes()) || is_blank(to.topic.as_bytes());
        let otherwise = match lacks_name && admission.takes_blank_as_null() {
            true => Place::Missing,
            false => Place::Topic(to.clone(), admit_destination(admission, destinations, to)),
        };
        let partition_key_rule = match key {
            Some(encoding) => PartitionKeyRule::Column { index: 0, encoding },
            None => PartitionKeyRule::None,
        };
        self.finish(BoundRoute { otherwise, partition_key_rule, ..self.basic_route.clone() }, None)
    }

    /// The route for one version of a table. Both names are empty for messages without a table.
    pub fn bind_table(
        &mut self,
        destinations: &mut Destinations,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        let plan = self.plan.clone();
        let set = &plan.rules;
        // The rules of the `route` transform do not depend on the table, and may be very many.
        let end = if plan.route().is_some() { set.written().len() } else { set.all().len() };
        let mut reachable = set.for_table(0..end, schema, name);
        let (table, partition_key_rule) = self.bind_columns((schema, name), columns, &reachable)?;
        let mut route =
            BoundRoute { table: Arc::new(table), partition_key_rule, ..self.basic_route.clone() };
        if plan.splits() {
            reachable.retain(|index| set.of_keys().contains(index));
        }
        let first = reachable.first().map(|index| (*index, &set.all()[*index]));
        if let Some((index, rule)) = first
            && rule.matches_table(schema, name) == Some(true)
            && rule.partition_key.is_none()
        {
            let to = rule.destination.as_ref();
            route.otherwise = match to.and_then(|it| it.fill(|value| value.of_table(schema, name)))
            {
                Some(to) => {
                    let verdict = admit_destination(&plan.routing.admission, destinations, &to);
                    Place::Topic(to, verdict)
                }
                None => place_without_topic(rule),
            };
            route.certain_rule = Some(index);
            reachable.clear();
        }
        let of_keys = reachable.partition_point(|index| *index < set.written().len());
        let of_keys = reachable.split_off(of_keys);
        let first_of_keys = of_keys.first().map(|index| &set.all()[*index]);
        let reads_column =
            |index: &usize| set.all()[*index].values().any(|it| route.table.column(it).is_some());
        let is_quick = route.transforms.is_none() && reachable.iter().any(reads_column);
        route.shortcut_after_rules = is_quick.then_some(Shortcut::None);
        route.written = Arc::new(RuleList::new(set, reachable));
        route.of_keys = Arc::new(RuleList::new(set, of_keys));
        Ok(self.finish(route, first_of_keys))
    }

    /// Finds the columns of the rules and of the partition key. `reachable` has the rules that the
    /// table's rows can match, and it is an error if one of those has lost a column.
    fn bind_columns(
        &mut self,
        (schema, name): (&str, &str),
        columns: &[(&str, bool)],
        reachable: &[usize],
    ) -> Result<(BoundTable, PartitionKeyRule), RouteError> {
        let DeliveryPlan { rules: set, routing, .. } = &*self.plan;
        let index_of = |column: &str| columns.iter().position(|(name, _)| *name == column);
        let table = (schema.to_owned(), name.to_owned());
        for column in self.plan.routing_columns().filter(|column| index_of(column).is_some()) {
            self.columns_seen.entry(table.clone()).or_default().insert(column.to_owned());
        }
        let find = |key: &'static str, column: &str| {
            let index = index_of(column);
            if index.is_none()
                && self.columns_seen.get(&table).is_some_and(|it| it.contains(column))
            {
                let table = format!("{schema}.{name}");
                return Err(RouteError { table, column: column.to_owned(), key });
            }
            Ok(index)
        };
        let mut destination_columns = Vec::new();
        for rule in reachable.iter().map(|index| &set.all()[*index]) {
            for column in rule.values().filter_map(|value| value.name.column()) {
                let key = match rule.origin {
                    RuleOrigin::Written => WRITTEN_RULES,
                    _ if routing.topic_column.as_deref() == Some(column) => "topic_column",
                    _ => "stream_column",
                };
                let found = find(key, column)?.map(|index| (index, column.to_owned()));
                destination_columns.extend(found.filter(|it| !destination_columns.contains(it)));
            }
        }
        // An entry in `by_table` is the way to go on with a table that has lost its key column.
        let is_by_table = routing.by_table.iter().any(|(table, _)| table.is(schema, name));
        let key_column = match &routing.partition_key_column {
            Some(column) if is_by_table => index_of(column),
            Some(column) => find("partition_key_column", column)?,
            None => None,
        };
        let key = match key_column {
            Some(index) => PartitionKeyRule::of_column(index, routing),
            None => PartitionKeyRule::of_table(&self.plan, (schema, name), columns),
        };
        let column_of = |value: &RuleValue| index_of(value.name.column()?).map(RoutingColumn::new);
        // The default key is the row's own, which the description of a row has already.
        let is_chosen = key_column.is_some() || routing.partition_by != PartitionBy::Auto;
        let key_columns = key.key_column_indexes().iter().filter(|_| is_chosen);
        let carrier_of = |value: &RuleValue| carrier(&self.plan, value.name.selector()?, index_of);
        let sends_rows = sends_whole_rows(&self.plan);
        let in_payload = columns
            .iter()
            .enumerate()
            .filter(|(_, (name, _))| sends_rows && !hides_column(&self.plan.transforms, name));
        let in_payload =
            in_payload.map(|(at, (name, _))| (RoutingColumn::new(at), (*name).to_owned()));
        let bound = BoundTable {
            carriers: set.values().iter().map(carrier_of).collect(),
            payload_columns: in_payload.collect(),
            name: (!name.is_empty()).then_some(TableName { schema: table.0, name: table.1 }),
            columns: set.values().iter().map(column_of).collect(),
            destination_columns,
            key_columns: key_columns.map(|index| (*index, columns[*index].0.to_owned())).collect(),
        };
        Ok((bound, key))
    }

    /// Adds what follows from the rest of the route. `first_of_keys` is the first of its `of_keys`.
    fn finish(&self, mut route: BoundRoute, first_of_keys: Option<&Rule>) -> BoundRoute {
        if let Some(encoding) = self.plan.own_key {
            route.partition_key_rule = PartitionKeyRule::Own(encoding);
        }
        if let Some(rule) = first_of_keys.filter(|_| self.plan.routing.strip) {
            route.stripped = route.table.columns_in_names(rule);
        }
        // The messages of a written rule are counted, which the shortcut does not do.
        let is_counted = route.rule(None).is_some_and(|rule| rule.origin == RuleOrigin::Written);
        if route.transforms.is_some() || is_counted {
            return route;
        }
        let shortcut = match (first_of_keys, &route.otherwise) {
            (Some(rule), _) => shortcut_of(rule, &route.table).unwrap_or(Shortcut::None),
            (None, Place::Topic(_, AdmissionVerdict::Known(dest))) => Shortcut::Fixed(*dest),
            (None, _) => Shortcut::None,
        };
        if !route.has_written_rules() {
            route.shortcut = shortcut;
        } else if let Some(after_rules) = &mut route.shortcut_after_rules {
            *after_rules = shortcut;
        }
        route
    }
}

fn place_without_topic(rule: &Rule) -> Place {
    if rule.sets_aside { Place::SetAside } else { Place::Dropped }
}

/// Whether a payload has a whole row after the transforms, and not just what one column has.
fn sends_whole_rows(plan: &DeliveryPlan) -> bool {
    let keeps_row = |transform: &Transform| match transform {
        Transform::Split(_) => false,
        Transform::Fields(FieldTransform { edit: Edit::Unwrap(path), .. }) => {
            path.iter().all(|key| is_row_key(key))
        }
        _ => true,
    };
    plan.has_columns_in_payload && plan.transforms.iter().all(keeps_row)
}

/// The index of the column from which this field or header of a row's message comes.
fn carrier(
    plan: &DeliveryPlan,
    selector: &Selector,
    index_of: impl Fn(&str) -> Option<usize>,
) -> Option<usize> {
    match selector {
        Selector::Header(name) => {
            index_of(plan.columns.headers.iter().find(|it| it.eq_ignore_ascii_case(name))?)
        }
        Selector::Field(path) if plan.has_columns_in_payload => {
            let envelope = path[..path.len() - 1].iter().take_while(|key| is_row_key(key)).count();
            // A column may itself be called `data`.
            path[envelope.min(1)..=envelope].iter().rev().find_map(|key| index_of(key))
        }
        Selector::Field(_) => None,
    }
}

/// The shortcut for a rule in which each name is a literal text or a column of the table.
fn shortcut_of(rule: &Rule, table: &BoundTable) -> Option<Shortcut> {
    let destination = rule.destination.as_ref().filter(|_| rule.conditions.is_empty())?;
    let mut indexes = [None; 2];
    for (index, template) in indexes.iter_mut().zip([&destination.stream, &destination.topic]) {
        if let TemplatePiece::Value(value) = template.as_single_piece()? {
            *index = Some(table.column(value)?.index);
        }
    }
    Some(Shortcut::Columns { indexes, literal: destination.pattern() })
}
