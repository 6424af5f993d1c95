//! `cutover --topic`: moves some topics of a mirror while it copies the others.
//!
//! The steps are those of a whole source. They run on a configuration that has only these topics,
//! and [`TopicsMirror`] pauses and stops the topics in place of the source.

use std::collections::BTreeSet;

use serde_json::Value;

use super::mirror::{Mirror, keep_topics};
use super::summary::few;
use super::{CommandFailure, CutoverRequest};
use crate::batch::{Direction, TopicName};
use crate::config::selection::Selection;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::ops::clusters::with_clusters;
use crate::ops::exit::Exit;
use crate::ops::{topics, verify};
use crate::statefile::held_topics::{HeldTopics, TopicHold};
use crate::status::losses::Loss;

/// What a run of the command is about.
pub(super) struct CutoverScope<'a> {
    /// Its source has only the topics that are to be cut over.
    pub config: Config,
    pub mirror: Box<dyn Mirror + 'a>,
    /// Names the topics that are left out because they were cut over before.
    pub warning: Option<String>,
}

pub(super) fn select<'a>(
    config: &Config,
    source: &MirrorPlan,
    args: &CutoverRequest<'_>,
    mut mirror: Box<dyn Mirror + 'a>,
) -> Result<CutoverScope<'a>, CommandFailure> {
    let held = mirror.held_topics()?;
    let mut chosen = find(config, source, &args.topic)?;
    let is_chosen = |name: &TopicName| {
        args.topic.is_empty() || chosen.iter().any(|topic| topic.upstream == *name)
    };
    // An interrupted command has left these topics paused, so they could not catch up.
    let mut released = held.clone();
    released.0.retain(|name, hold| *hold == TopicHold::CutOver || !is_chosen(name));
    if released != held && !args.dry_run {
        mirror.hold_topics(&released)?;
    }
    let mut before: Vec<_> = held.cut_over().filter(|name| is_chosen(name)).cloned().collect();
    if chosen.len() == before.len() {
        before.clear();
    }
    chosen.retain(|topic| !before.contains(&topic.upstream));
    let names: Vec<String> = before.iter().map(TopicName::to_string).collect();
    let warning = format!("topics that were cut over before are left out ({})", few(&names));
    let warning = (!names.is_empty()).then_some(warning);
    let mut config = config.clone();
    if args.topic.is_empty() {
        topics::leave_out(&mut config, &source.key, &held);
        return Ok(CutoverScope { config, mirror, warning });
    }
    if !mirror.is_cut_over()? {
        let topics = chosen.iter().map(|topic| topic.upstream.clone()).collect();
        mirror = Box::new(TopicsMirror { source: mirror, topics });
    }
    topics::edit(&mut config, &source.key, |topics, selection| {
        *topics = chosen;
        *selection = Selection::default();
    });
    Ok(CutoverScope { config, mirror, warning })
}

/// The topics of the source that have these upstream names. Upstream is asked only for a topic
/// that is neither listed nor saved.
fn find(
    config: &Config,
    source: &MirrorPlan,
    names: &[String],
) -> Result<Vec<TopicPlan>, CommandFailure> {
    let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let (files, _) = verify::read_state(config, &source.key)?;
    let mut all = BTreeSet::from_iter(topics::saved(config, source, &files).topics);
    if !names.iter().all(|name| all.iter().any(|it| it.upstream.to_string() == *name)) {
        let found = with_clusters(config, source, async |both| {
            topics::discover(config, source, both).await
        });
        all.extend(found.map_err(super::peer)?.plan.topics);
    }
    let one = |name: &str| {
        let mut found = all.iter().filter(|it| it.upstream.to_string() == name);
        let why = match (found.next(), found.next()) {
            (Some(topic), None) => return Ok(topic.clone()),
            (Some(_), Some(_)) => format!(
                "{name:?} names several topics, because a name has a slash; cut over the whole \
                 source"
            ),
            (None, _) => format!(
                "source {:?} copies no topic {name:?}; expected STREAM/TOPIC by the names on \
                 {}, as `tidegate state show` lists them",
                source.key, source.from.key
            ),
        };
        Err((Exit::Usage, why))
    };
    names.into_iter().map(one).collect()
}

/// `--undo`: copies the topics again.
pub(super) fn undo(
    args: &CutoverRequest<'_>,
    mirror: &mut dyn Mirror,
) -> Result<(), CommandFailure> {
    let source = &args.source;
    let mut held = mirror.held_topics()?;
    if mirror.is_cut_over()? {
        let why = format!("source {source:?} was cut over as a whole; `tidegate status` tells how");
        return Err((Exit::Findings, format!("{why} to copy it again")));
    }
    let is_held = |name: &&String| held.0.keys().any(|it| it.to_string() == **name);
    if let Some(name) = args.topic.iter().find(|name| !is_held(name)) {
        let why = format!("topic {name:?} of source {source:?} is not cut over");
        return Err((Exit::Usage, format!("{why}; `tidegate status` lists those that are")));
    }
    held.0.retain(|name, _| !args.topic.contains(&name.to_string()));
    mirror.hold_topics(&held)?;
    Ok(())
}

/// Some topics of a source, as if they were all of it.
struct TopicsMirror<'a> {
    source: Box<dyn Mirror + 'a>,
    topics: BTreeSet<TopicName>,
}

impl TopicsMirror<'_> {
    /// A topic that is cut over stays so.
    fn set(&mut self, hold: Option<TopicHold>) -> Result<(), CommandFailure> {
        let old = self.source.held_topics()?;
        let mut new = old.clone();
        for name in self.topics.iter().filter(|it| old.of(it) != Some(TopicHold::CutOver)) {
            new.0.remove(name);
            new.0.extend(hold.map(|hold| (name.clone(), hold)));
        }
        self.source.hold_topics(&new)
    }
}

impl Mirror for TopicsMirror<'_> {
    fn has_daemon(&self) -> bool {
        self.source.has_daemon()
    }

    fn check_access(&self) -> Result<(), CommandFailure> {
        self.source.check_access()
    }

    fn check_token(&self) -> Result<(), CommandFailure> {
        self.source.check_token()
    }

    fn status(&self) -> Result<Option<Value>, CommandFailure> {
        let mut status = self.source.status()?;
        status.iter_mut().for_each(|it| keep_topics(it, |name| self.topics.contains(name)));
        Ok(status)
    }

    fn is_paused(&mut self) -> Result<bool, CommandFailure> {
        self.source.is_paused()
    }

    fn is_cut_over(&mut self) -> Result<bool, CommandFailure> {
        let held = self.source.held_topics()?;
        Ok(self.topics.iter().all(|name| held.of(name) == Some(TopicHold::CutOver)))
    }

    fn pause(&mut self) -> Result<(), CommandFailure> {
        self.set(Some(TopicHold::CuttingOver))
    }

    fn resume(&mut self) -> Result<(), CommandFailure> {
        self.set(None)
    }

    fn record_losses(&mut self, new: &[Loss]) -> Result<(), CommandFailure> {
        self.source.record_losses(new)
    }

    fn stop_for_good(&mut self, _: Option<&Direction>) -> Result<(), CommandFailure> {
        self.set(Some(TopicHold::CutOver))
    }

    fn held_topics(&mut self) -> Result<HeldTopics, CommandFailure> {
        self.source.held_topics()
    }

    fn hold_topics(&mut self, held: &HeldTopics) -> Result<(), CommandFailure> {
        self.source.hold_topics(held)
    }
}
