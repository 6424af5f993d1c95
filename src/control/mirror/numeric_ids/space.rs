//! Tracks which ids of one scope the destination has given out, and derives the requests that make
//! a certain id the lowest free one.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    Answer, IdScope, MAX_PLACEHOLDERS, ScopedName, change_in_order, placeholder, unless_refused,
};
use crate::config::selection::is_placeholder;
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_client::event::CallError;
use crate::iggy_wire::{Reply, Request, TopicOption};

pub(super) struct IdSpace {
    scope: IdScope,
    /// Upstream's ids by name. It is empty if either cluster refuses to list the scope.
    originals: BTreeMap<String, u32>,
    /// The names that the destination had when it was listed.
    existing: BTreeSet<String>,
    /// The ids in use at the destination, and those among them that placeholders hold.
    used: BTreeSet<u32>,
    placeholders: BTreeSet<u32>,
    pub has_had_placeholders: bool,
    /// The options with which a topic has been created.
    accepted_options: Vec<Vec<TopicOption>>,
    /// The failure after which the ids in use are unknown.
    outage: OnceCell<CallError>,
}

impl IdSpace {
    pub async fn list<A: ClusterAdmin>(
        upstream: &A,
        destination: &A,
        scope: IdScope,
    ) -> Result<IdSpace, AdminError> {
        let (originals, copies) = monoio::join!(scope.ids(upstream), scope.ids(destination));
        let copies = unless_refused(copies)?;
        let originals = unless_refused(originals)?.filter(|_| copies.is_some());
        let copies = copies.unwrap_or_default();
        let mut found = None;
        if copies.iter().any(|(_, name)| is_placeholder(name)) {
            found = unless_refused(scope.placeholders(destination).await)?;
        }
        let found = BTreeSet::from_iter(found.into_iter().flatten());
        let held = copies.iter().filter(|(_, name)| found.contains(name));
        Ok(IdSpace {
            scope,
            originals: originals.into_iter().flatten().map(|(id, name)| (name, id)).collect(),
            used: copies.iter().map(|(id, _)| *id).collect(),
            placeholders: held.map(|(id, _)| *id).collect(),
            has_had_placeholders: !found.is_empty(),
            existing: copies.into_iter().map(|(_, name)| name).collect(),
            accepted_options: Vec::new(),
            outage: OnceCell::new(),
        })
    }

    /// Upstream's id. An object without a namesake goes last, because it takes any id.
    pub fn rank(&self, name: &str) -> u32 {
        self.originals.get(name).copied().unwrap_or(u32::MAX)
    }

    /// Creates objects in the order of their ids, without waiting for each reply.
    ///
    /// The id of a refused creation would go to the next one. Nothing is therefore sent behind a
    /// topic whose options the server has not accepted before.
    pub async fn create(
        &mut self,
        destination: &impl ClusterAdmin,
        mut wanted: Vec<(&ScopedName, &Request)>,
    ) -> Vec<(ScopedName, Answer)> {
        let existing = wanted.extract_if(.., |((_, name), _)| self.existing.contains(&**name));
        let mut answers: Vec<_> = existing.map(|(key, _)| (key.clone(), Ok(Reply::Done))).collect();
        wanted.sort_by_key(|((_, name), _)| self.rank(name));
        let mut wanted = wanted.into_iter();
        while wanted.len() > 0 {
            let mut calls = Vec::new();
            let mut creations = Vec::new();
            for (key, call) in wanted.by_ref() {
                let id = self.choose_id(&key.1);
                self.make_lowest_free(id, &mut calls);
                let untried = self.untried_options(call);
                creations.push((key, id, calls.len(), untried));
                calls.push(call.clone());
                if untried.is_some() {
                    break;
                }
            }
            let replies = change_in_order(destination, &calls, &self.outage).await;
            for (key, id, place, untried) in creations {
                match replies[place] {
                    Ok(_) => self.accepted_options.extend(untried.cloned()),
                    Err(_) => _ = self.used.remove(&id),
                }
                answers.push((key.clone(), replies[place].clone()));
            }
        }
        answers
    }

    fn untried_options<'a>(&self, call: &'a Request) -> Option<&'a Vec<TopicOption>> {
        let Request::CreateTopic { options, .. } = call else { return None };
        (!self.accepted_options.contains(options)).then_some(options)
    }

    /// Upstream's id if it is still available. Otherwise one that upstream does not use, so that
    /// one taken id does not displace every later object.
    fn choose_id(&self, name: &str) -> u32 {
        let reach = self.used.len() as u32 + MAX_PLACEHOLDERS;
        let is_available = |id: &u32| !self.used.contains(id) || self.placeholders.contains(id);
        let chosen = self.originals.get(name).and_then(|original| {
            if is_available(original) {
                return Some(*original);
            }
            let reserved = BTreeSet::from_iter(self.originals.values());
            (0..reach).find(|id| is_available(id) && !reserved.contains(id))
        });
        let lowest_free = || (0..reach).find(|id| !self.used.contains(id));
        chosen.filter(|id| *id < reach).or_else(lowest_free).unwrap_or(reach)
    }

    /// Adds the requests after which the next creation gets `id`, and counts it as used.
    fn make_lowest_free(&mut self, id: u32, calls: &mut Vec<Request>) {
        for free in (0..id).filter(|lower| self.used.insert(*lower)) {
            self.placeholders.insert(free);
            self.has_had_placeholders = true;
            calls.push(self.scope.creation(placeholder(free)));
        }
        if self.placeholders.remove(&id) {
            calls.push(self.scope.deletion(placeholder(id)));
        }
        self.used.insert(id);
    }
}
