//! Matches the columns of an old change to those in the catalog by their positions (*places*),
//! because their names may have changed since.
//!
//! A change lists its columns in `attnum` order, which a rename does not alter. A column's position
//! is therefore uncertain only by the number of earlier columns that have been dropped since.
//! Within that range, a matching name identifies the column. If no name matches, an excluded column
//! could be at any of those positions.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::guard::TableColumns;
use crate::statefile::guarded::GuardedColumn;

/// What becomes of one column of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ColumnVerdict<'t> {
    Sent,
    Excluded,
    /// The lists would send this name, but it may have been that of an excluded column.
    Withheld,
    /// The name is excluded, and its column may now have this one, which is sent.
    Renamed(&'t str),
}

/// A column that the table has, or may have had at the time of a change.
struct CandidateColumn<'t> {
    /// Its name in the catalog; `None` if it was dropped.
    present: Option<&'t str>,
    names: Vec<&'t str>,
    is_sent: bool,
    is_carried: bool,
    places: RangeInclusive<usize>,
}

impl<'t> CandidateColumn<'t> {
    fn new(present: Option<&'t str>, is_sent: bool, is_carried: bool) -> CandidateColumn<'t> {
        CandidateColumn {
            present,
            names: Vec::from_iter(present),
            is_sent,
            is_carried,
            places: 0..=0,
        }
    }

    fn is_at(&self, place: usize, name: &str) -> bool {
        self.places.contains(&place) && self.names.contains(&name)
    }
}

/// Judges the `names` of a change of `table`, which has also had the `former` columns.
pub(super) fn validate<'t>(
    table: &'t TableColumns,
    former: &[&'t GuardedColumn],
    names: &[&str],
) -> Vec<ColumnVerdict<'t>> {
    let filter = &table.filter;
    let by_name =
        |name: &str| if filter.sends(name) { ColumnVerdict::Sent } else { ColumnVerdict::Excluded };
    let mut present = table.columns.iter();
    let is_in_order = names.iter().all(|name| present.any(|(it, _)| it == name));
    if filter.is_empty() || is_in_order && former.iter().all(|it| it.name.is_empty()) {
        return names.iter().map(|name| by_name(name)).collect();
    }
    let candidates = candidates(table, former);
    let verdict_of = |(place, name): (usize, &&str)| {
        let is_listed = filter.sends(name);
        let hidden = if is_listed { ColumnVerdict::Withheld } else { ColumnVerdict::Excluded };
        let mut named = candidates.iter().filter(|it| it.is_at(place, name)).peekable();
        if named.peek().is_some() {
            let is_sent = named.all(|it| it.is_sent) && (is_listed || !filter.has_exclusions());
            return if is_sent { ColumnVerdict::Sent } else { hidden };
        }
        let is_elsewhere =
            |it: &CandidateColumn<'_>| (0..names.len()).any(|at| it.is_at(at, names[at]));
        let mut possible =
            candidates.iter().filter(|it| it.places.contains(&place) && !is_elsewhere(it));
        match is_listed {
            true if possible.clone().next().is_some() && possible.all(|it| it.is_sent) => {
                ColumnVerdict::Sent
            }
            false if filter.has_exclusions() => {
                let sent = possible.find_map(|it| it.present.filter(|_| it.is_sent));
                sent.map_or(hidden, ColumnVerdict::Renamed)
            }
            _ => hidden,
        }
    };
    names.iter().enumerate().map(verdict_of).collect()
}

/// In the order of their numbers. The last stands for those that were added and dropped unseen.
fn candidates<'t>(
    table: &'t TableColumns,
    former: &[&'t GuardedColumn],
) -> Vec<CandidateColumn<'t>> {
    let mut by_number = BTreeMap::new();
    for (number, (name, is_carried)) in table.numbers.iter().zip(&table.columns) {
        let is_sent = table.filter.sends(name);
        by_number.insert(*number, CandidateColumn::new(Some(name), is_sent, *is_carried));
    }
    for column in former {
        let dropped = || CandidateColumn::new(None, true, false);
        let candidate = by_number.entry(column.attnum()).or_insert_with(dropped);
        candidate.is_sent &= column.is_sent || candidate.present.is_some();
        candidate.names.push(&column.name);
    }
    let mut candidates: Vec<CandidateColumn<'t>> = by_number.into_values().collect();
    let mut carried = 0;
    for (earlier, candidate) in candidates.iter_mut().enumerate() {
        candidate.places = carried..=earlier;
        carried += usize::from(candidate.is_carried);
    }
    candidates.push(CandidateColumn {
        places: carried..=usize::MAX,
        ..CandidateColumn::new(None, false, false)
    });
    candidates
}
