//! Spreads units evenly over members, with the fewest moves.
//!
//! Each member has a quota, and the quotas differ by at most one. A member above its quota releases
//! the excess. The free units are sorted, and handed out in blocks to the members that are below
//! their quota. A claim or a release that follows these rules does not change which units any other
//! member should get, so members that see different revisions do not compete.
//!
//! Only the members with the best eligibility for a source take its units, and the others keep what
//! they have. While no member can run the source, free units still get an owner, which reports the
//! fault and retries.

use std::collections::BTreeMap;

use super::retirement::TopicMarks;
use super::store::LeaseId;
use super::{Eligibility, Unit, View};
use crate::batch::SourceKey;
use crate::sabotage::Sabotage;

/// What one member has to do.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Moves {
    pub claims: Vec<Unit>,
    pub releases: Vec<Unit>,
}

/// A source that runs on this member.
pub(super) struct RunningSource<'a> {
    pub source: &'a SourceKey,
    pub digest: &'a str,
    /// Whether the configuration has this unit.
    pub has: Box<dyn FnMut(&Unit) -> bool + 'a>,
}

/// The units of the sources that the same members can run.
#[derive(Default)]
struct UnitPool<'a> {
    /// By the member's place in the list.
    loads: Vec<usize>,
    own: Vec<&'a Unit>,
    /// The units that none of the members owns, and whether each can be claimed now.
    free: Vec<(&'a Unit, bool)>,
}

/// `is_released` tells the units that `me` is giving up already.
pub(super) fn moves<'a>(
    view: &'a View,
    me: LeaseId,
    sources: impl Iterator<Item = RunningSource<'a>>,
    is_released: impl Fn(&Unit) -> bool,
) -> Moves {
    // The second pool of each pair has the partitions of retired topics, which cause no load.
    let mut pools: BTreeMap<(Vec<LeaseId>, bool), [UnitPool<'a>; 2]> = BTreeMap::new();
    let marks = TopicMarks::of(view);
    let mut moves = Moves::default();
    for RunningSource { source, digest, mut has } in sources {
        let agreeing = view.agreeing(source, digest);
        let candidates = view.candidates(source, digest);
        let best = candidates.iter().map(|(_, eligibility)| *eligibility).min().unwrap_or_default();
        let fittest = candidates.iter().filter(|it| it.1 == best && best != Eligibility::Untested);
        let members: Vec<LeaseId> = fittest.map(|(id, _)| *id).collect();
        let pair = pools.entry((members.clone(), best != Eligibility::Unable)).or_default();
        pair.iter_mut().for_each(|pool| pool.loads.resize(members.len(), 0));
        let first_free = pair.each_ref().map(|pool| pool.free.len());
        let mut has_rival = !view.may_claim(me, source, digest);
        for (unit, slot) in view.units_of(source) {
            let owner = slot.owner.map(|(_, id)| id);
            has_rival |= owner.is_some_and(|id| agreeing.binary_search(&id).is_err());
            if slot.record.is_none() || !has(unit) || marks.is_discarded(unit) {
                moves.releases.extend((owner == Some(me)).then(|| unit.clone()));
                continue;
            }
            let pool = &mut pair[usize::from(marks.has_ended(unit))];
            match owner.and_then(|id| members.binary_search(&id).ok()) {
                Some(place) => pool.loads[place] += 1,
                None => pool.free.push((unit, owner.is_none())),
            }
            pool.own.extend((owner == Some(me)).then_some(unit));
        }
        // Another configuration runs, or a member that has withdrawn the source still has units.
        if has_rival && !Sabotage::ClaimBesideRival.is_on() {
            for (pool, first_free) in pair.iter_mut().zip(first_free) {
                pool.free[first_free..].iter_mut().for_each(|(_, is_free)| *is_free = false);
            }
        }
    }
    let pools = pools.into_iter().flat_map(|(key, pair)| pair.map(|pool| (key.clone(), pool)));
    for ((members, can_run), mut pool) in pools {
        let Ok(place) = members.binary_search(&me) else { continue };
        let quotas = quotas(&pool.loads, pool.free.len());
        if can_run && pool.own.len() > quotas[place] {
            pool.own.sort_by_cached_key(|unit| (is_released(unit), unit.rank()));
            moves.releases.extend(pool.own.drain(quotas[place]..).cloned());
        }
        let lacks = |place: usize| quotas[place].saturating_sub(pool.loads[place]);
        if lacks(place) > 0 {
            pool.free.sort_by_cached_key(|(unit, _)| unit.rank());
            let block = pool.free.iter().skip((0..place).map(lacks).sum()).take(lacks(place));
            moves.claims.extend(block.filter(|(_, is_free)| *is_free).map(|it| it.0.clone()));
        }
    }
    moves
}

/// The members that have more than the even share come first for the remainder, which saves moves.
fn quotas(loads: &[usize], free: usize) -> Vec<usize> {
    let total = loads.iter().sum::<usize>() + free;
    let share = total / loads.len();
    let remainder = total % loads.len();
    let mut places: Vec<usize> = (0..loads.len()).collect();
    places.sort_by_key(|place| loads[*place] <= share);
    let mut quotas = vec![share; loads.len()];
    places[..remainder].iter().for_each(|place| quotas[*place] += 1);
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_even_and_stay_while_members_approach_them() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let mut loads: Vec<usize> = (0..rng.usize(1..6)).map(|_| rng.usize(..9)).collect();
            let mut free = rng.usize(..9);
            let first = quotas(&loads, free);
            assert_eq!(first.iter().sum::<usize>(), loads.iter().sum::<usize>() + free);
            assert!(first.iter().max().unwrap() - first.iter().min().unwrap() <= 1);
            while loads != first {
                let place = rng.usize(..loads.len());
                if loads[place] > first[place] {
                    loads[place] -= 1;
                    free += 1;
                } else if loads[place] < first[place] && free > 0 {
                    loads[place] += 1;
                    free -= 1;
                }
                assert_eq!(quotas(&loads, free), first, "{loads:?} and {free} free");
            }
        }
    }
}
