//! Tracks which ids of one scope the destination has given out, and creates objects at chosen ids.
//!
//! Changes are sent without waiting for each reply, so the id of a refused creation would go to the
//! next one. Nothing is therefore sent behind a topic whose options the server has not accepted
//! before. A server also refuses any change while it commits another client's. What has got a wrong
//! id behind such a refusal is deleted while it is still empty, and created again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{
    Answer, IdScope, MAX_PIPELINED_CHANGES, MAX_PLACEHOLDERS, ScopedName, placeholder,
    unless_refused,
};
use crate::config::selection::is_placeholder;
use crate::iggy_client::admin::{AdminError, BUSY_PAUSES, ClusterAdmin, side_by_side};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::users::Ids;
use crate::iggy_wire::{Reply, Request, ServerError, TopicOption};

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
    /// Whether a failure has left the ids in use unknown.
    pub is_outdated: bool,
}

/// A request, with the object that it is about and the id that this should have.
struct Change {
    call: Request,
    name: Arc<str>,
    id: u32,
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
        let mut space = IdSpace {
            scope,
            originals: originals.into_iter().flatten().map(|(id, name)| (name, id)).collect(),
            existing: BTreeSet::new(),
            used: BTreeSet::new(),
            placeholders: BTreeSet::new(),
            has_had_placeholders: false,
            accepted_options: Vec::new(),
            is_outdated: false,
        };
        space.set_copies(destination, copies.unwrap_or_default()).await?;
        Ok(space)
    }

    async fn set_copies(
        &mut self,
        destination: &impl ClusterAdmin,
        copies: Ids,
    ) -> Result<(), AdminError> {
        let mut found = BTreeSet::new();
        if copies.iter().any(|(_, name)| is_placeholder(name)) {
            found = unless_refused(self.scope.placeholders(destination).await)?.unwrap_or_default();
            self.has_had_placeholders = true;
        }
        self.placeholders =
            copies.iter().filter(|it| found.contains(&it.1)).map(|it| it.0).collect();
        (self.used, self.existing) = copies.into_iter().unzip();
        Ok(())
    }

    /// Upstream's id. An object without a namesake goes last, because it takes any id.
    pub fn rank(&self, name: &str) -> u32 {
        self.originals.get(name).copied().unwrap_or(u32::MAX)
    }

    /// Creates objects in the order of their ids.
    pub async fn create(
        &mut self,
        destination: &impl ClusterAdmin,
        mut wanted: Vec<(&ScopedName, &Request)>,
    ) -> BTreeMap<ScopedName, Answer> {
        wanted.sort_by_key(|((_, name), _)| self.rank(name));
        let mut answers = BTreeMap::new();
        let mut pauses = BUSY_PAUSES.into_iter();
        while !wanted.is_empty() {
            let outcome = self.create_next(destination, &wanted, &mut answers).await;
            wanted.retain(|(key, _)| !answers.contains_key(*key));
            let Err(error) = outcome else { continue };
            if let (CallError::Failed(Failure::Refused(_)), Some(pause)) = (&error, pauses.next()) {
                destination.sleep(pause).await;
                if let Ok(copies) = self.scope.ids(destination).await
                    && self.set_copies(destination, copies).await.is_ok()
                {
                    continue;
                }
            }
            self.is_outdated = true;
            answers.extend(wanted.drain(..).map(|(key, _)| (key.clone(), Err(error.clone()))));
        }
        answers
    }

    /// Creates the first few of the `wanted` objects. Fails if the destination is unavailable.
    async fn create_next(
        &mut self,
        destination: &impl ClusterAdmin,
        wanted: &[(&ScopedName, &Request)],
        answers: &mut BTreeMap<ScopedName, Answer>,
    ) -> Result<(), CallError> {
        let mut changes = Vec::new();
        let mut creations = Vec::new();
        for &(key, call) in wanted {
            let name = key.1.clone();
            if self.existing.contains(&*name) {
                answers.insert(key.clone(), Ok(Reply::Done));
                continue;
            }
            let id = self.choose_id(&name);
            self.make_lowest_free(id, &mut changes);
            let untried = self.untried_options(call);
            creations.push((key, changes.len(), untried));
            changes.push(Change { call: call.clone(), name, id });
            if untried.is_some() {
                break;
            }
        }
        let mut replies = Vec::new();
        let outcome = self.send(destination, &changes, &mut replies).await;
        for (key, place, untried) in creations.into_iter().filter(|it| it.1 < replies.len()) {
            let mut answer = replies[place].clone();
            match answer {
                Ok(_) => self.accepted_options.extend(untried.cloned()),
                Err(CallError::Failed(Failure::Refused(code)))
                    if ServerError { code }.is_exists() =>
                {
                    answer = Ok(Reply::Done);
                }
                Err(_) => _ = self.used.remove(&changes[place].id),
            }
            answers.insert(key.clone(), answer);
        }
        outcome
    }

    /// Sends each change once, and collects the replies up to the first that finds the destination
    /// unavailable.
    async fn send(
        &self,
        destination: &impl ClusterAdmin,
        changes: &[Change],
        replies: &mut Vec<Answer>,
    ) -> Result<(), CallError> {
        let window = if destination.serializes_changes() { 1 } else { MAX_PIPELINED_CHANGES };
        for part in changes.chunks(window) {
            let answers = side_by_side(part, async |it| destination.attempt(&it.call).await).await;
            let mut answers = part.iter().zip(answers);
            while let Some((_, answer)) = answers.next() {
                if let Err(error) = &answer
                    && AdminError::new(destination.key(), error.clone()).is_unavailable()
                {
                    let behind = answers.filter(|(_, answer)| answer.is_ok());
                    // If this fails too, the copies proceed with the ids that they have.
                    let _ = self.undo(destination, behind.map(|it| it.0).collect()).await;
                    return Err(error.clone());
                }
                replies.push(answer);
            }
        }
        Ok(())
    }

    /// Deletes what these changes have just created under a wrong id, if nobody has used it.
    async fn undo(
        &self,
        destination: &impl ClusterAdmin,
        changes: Vec<&Change>,
    ) -> Result<(), AdminError> {
        if changes.is_empty() || self.originals.is_empty() {
            return Ok(());
        }
        let (ids, empty) = monoio::join!(
            self.scope.ids(destination),
            self.scope.empty(destination, |topic| topic.messages_count == 0)
        );
        let is_misplaced = |(id, name): &(u32, String)| {
            changes.iter().any(|it| *it.name == **name && it.id != *id)
        };
        let misplaced = BTreeSet::from_iter(ids?.into_iter().filter(is_misplaced).map(|it| it.1));
        self.scope.delete(destination, &misplaced & &empty?).await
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

    /// Adds the changes after which the next creation gets `id`, and counts it as used.
    fn make_lowest_free(&mut self, id: u32, changes: &mut Vec<Change>) {
        for free in (0..id).filter(|lower| self.used.insert(*lower)) {
            self.placeholders.insert(free);
            self.has_had_placeholders = true;
            let name = placeholder(free);
            changes.push(Change { call: self.scope.creation(name.clone()), name, id: free });
        }
        if self.placeholders.remove(&id) {
            let name = placeholder(id);
            changes.push(Change { call: self.scope.deletion(name.clone()), name, id });
        }
        self.used.insert(id);
    }
}
