//! Decides which topics the patterns of a mirror add. It is pure: the results of a [`TopicListing`]
//! go in, and changes come out.
//!
//! ```text
//! list upstream ─▶ matching topics ─▶ new: an own copy, refused, over the limit, or added
//!    ▲                    └─────────▶ known: absent for reset_grace is deleted
//!    └── discovery_interval
//! ```
//! A deleted topic stays known until the provisioner forgets it, but does not count toward
//! `max_topics`. A listing from which all topics have vanished is doubted until they count as
//! deleted.
//!
//! If two sources want the same destination topic, the one with saved positions keeps it. Copies
//! that a pattern skips count toward `max_topics`, and topics with saved positions resume even
//! above that limit.

mod destinations;
mod listing;
mod server_run;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::destinations::{Destinations, is_same_cluster};
use self::listing::ListingProblem;
pub(crate) use self::listing::{ListedTopic, ListingResult, TopicListing};
pub(crate) use self::shared::SharedListings;
use crate::batch::TopicName;
use crate::commit::policy::Backoff;
use crate::config::exclusions::advice_for_unmatched;
use crate::config::selection::{Selection, TopicPattern};
use crate::config::{MirrorPlan, TopicPlan};
use crate::ingest::iggy::evidence::Evidence;
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::statefile::departures::SeenTopics;
use crate::status::reason::{self, Reason};
use crate::status::report::SourceFinding;
use crate::status::{Condition, condition};
use crate::time::{Millis, Now, UnixMicros};

/// The longest name of a stream or topic, in bytes.
const MAX_NAME: usize = 255;
/// The most refused topics and failed lists that status names.
const MAX_FINDINGS: usize = 100;
/// A pass that begins this long after its tick, as after a pause, makes its own requests.
const MAX_TICK_AGE: Duration = Duration::from_millis(500);

pub(crate) struct Discovery {
    plan: Arc<MirrorPlan>,
    listing: TopicListing,
    /// A topic counts as deleted only if a majority of upstream's nodes lacks it.
    pub evidence: Evidence,
    /// The upstream names of the topics that the plan lists.
    listed: BTreeSet<TopicName>,
    topics: BTreeMap<TopicName, Discovered>,
    /// How many of those the latest pass has shown.
    present_count: usize,
    /// The name of each topic of that pass, by its creation time. It is `None` for a time that two
    /// topics have had at once.
    names: BTreeMap<u64, Option<TopicName>>,
    /// The streams that the next pass lists even if they look unchanged.
    changed_streams: BTreeSet<Arc<str>>,
    refused: Vec<Refusal>,
    due: Millis,
    /// `None` if no other mirror reads from the cluster.
    pub shared: Option<Rc<SharedListings>>,
    /// When the next pass is due together with those of the other mirrors, unless it is hurried.
    tick: Option<Millis>,
    backoff: Backoff,
    rng: fastrand::Rng,
    /// The host is refreshing a copy of the listing.
    is_listing: bool,
    /// A pass has ended, and its changes are not taken yet.
    has_changes: bool,
    /// When the first attempt at the current pass began, until its changes are taken.
    began_at: Option<Now>,
    /// When the latest pass began that has listed every stream.
    listed_at: Option<Millis>,
    /// Why the current pass does not advance.
    failure: Option<Condition>,
    findings: Vec<SourceFinding>,
}

struct Discovered {
    name: TopicPlan,
    absent_since: Option<Millis>,
    is_deleted: bool,
}

/// A matching topic that is not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub upstream: TopicName,
    /// `topic_refused` or `too_many_topics`; in a plan also `echo`.
    pub reason: Reason,
    pub why: String,
}

/// The result of one pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DiscoveryChanges {
    pub added: Vec<TopicPlan>,
    /// The topics that count as deleted from now on, or with `false` no longer.
    pub deleted: Vec<(TopicPlan, bool)>,
    /// When the pass began, and the latest creation time that it saw. `None` if upstream has
    /// refused to list anything that matches.
    pub seen: Option<(UnixMicros, u64)>,
}

/// The topics of a source's entries and control file that its patterns still copy to the same
/// destination.
pub(crate) fn saved_topics(
    plan: &MirrorPlan,
    selection: &Selection,
    entries: &[FeedState],
    control: &ControlState,
) -> BTreeSet<TopicPlan> {
    let listed: BTreeSet<_> = plan.topics.iter().map(|topic| &topic.upstream).collect();
    let entries = entries.iter().map(|entry| (&entry.upstream, &entry.downstream));
    let saved = entries.chain(control.topics().map(|pair| (&pair.0, &pair.1)));
    let saved = saved.filter(|(upstream, _)| !listed.contains(upstream));
    saved
        .filter_map(|(up, down)| selection.matching(up).filter(|it| it.downstream == *down))
        .collect()
}

impl Discovery {
    /// `None` if the selection has no patterns.
    pub fn new(now: Now, plan: Arc<MirrorPlan>, selection: &Selection, seed: u64) -> Option<Self> {
        selection.patterns.first()?;
        let detail = "upstream's topics have not been listed yet".to_owned();
        let condition = condition(reason::DISCOVERING, detail, now);
        Some(Discovery {
            listing: TopicListing::new(selection.clone()),
            listed: plan.topics.iter().map(|topic| topic.upstream.clone()).collect(),
            topics: BTreeMap::new(),
            present_count: 0,
            evidence: Evidence::default(),
            names: BTreeMap::new(),
            changed_streams: BTreeSet::new(),
            refused: Vec::new(),
            due: now.mono,
            shared: None,
            tick: None,
            backoff: Backoff::new(plan.retry_interval, plan.max_retry_interval),
            rng: fastrand::Rng::with_seed(seed),
            is_listing: false,
            has_changes: false,
            began_at: None,
            listed_at: None,
            failure: None,
            findings: vec![SourceFinding { source: plan.key.clone(), topic: None, condition }],
            plan,
        })
    }

    /// Adds the topics of earlier runs, whatever `max_topics` says, and returns them.
    pub fn resume(
        &mut self,
        entries: &[FeedState],
        control: &ControlState,
        destinations: &mut Destinations,
    ) -> Vec<TopicPlan> {
        let saved = saved_topics(&self.plan, &self.listing.selection, entries, control);
        let is_free = |topic: &TopicPlan| destinations.claim(&self.plan, topic).is_ok();
        let saved: Vec<TopicPlan> = saved.into_iter().filter(is_free).collect();
        for topic in &saved {
            self.insert(topic, control.retired_at(&topic.upstream).is_some());
        }
        saved
    }

    /// Forgets a deleted topic, and frees its destination for any source.
    pub fn forget(&mut self, topic: &TopicPlan, destinations: &mut Destinations) {
        self.topics.remove(&topic.upstream);
        destinations.release(&self.plan, topic);
    }

    /// When the next pass is due.
    pub fn due(&self) -> Millis {
        if self.is_listing { Millis(u64::MAX) } else { self.due }
    }

    /// Makes the next pass due now.
    pub fn hurry(&mut self, now: Now) {
        self.due = now.mono;
        self.tick = None;
    }

    /// Starts the `reset_grace` of a topic that a feed has found missing, unless it has begun. A
    /// pass is due at its end, so that the feeds do not search for a deleted topic any longer.
    pub fn handle_missing(&mut self, now: Now, upstream: &TopicName) {
        if let Some(topic) = self.topics.get_mut(upstream).filter(|it| it.absent_since.is_none()) {
            topic.absent_since = Some(now.mono);
            self.changed_streams.insert(upstream.stream.clone());
            self.due = self.due.min(now.mono + self.plan.reset_grace);
        }
    }

    /// The listing to refresh, if a pass is due. [`Discovery::handle_listed`] must follow.
    pub fn poll_listing(&mut self, now: Now) -> Option<TopicListing> {
        if now.mono < self.due() {
            return None;
        }
        self.is_listing = true;
        // Only a call of `hurry` during the listing sets it again.
        let due = std::mem::replace(&mut self.due, Millis::NEVER);
        let tick = self.tick.take().filter(|at| *at == due && now.mono.since(due) < MAX_TICK_AGE);
        // Another mirror may have requested the lists as early as the tick.
        self.began_at
            .get_or_insert(tick.map_or(now, |at| Now { mono: at, wall: now.wall_time_of(at) }));
        let mut listing = self.listing.clone();
        listing.shared = self.shared.clone().unwrap_or_default();
        listing.tick = tick;
        for stream in std::mem::take(&mut self.changed_streams) {
            listing.mark_changed(&stream);
        }
        Some(listing)
    }

    /// Makes the next pass list this stream, in which a topic may have been renamed.
    pub fn list_again(&mut self, stream: &Arc<str>) {
        self.changed_streams.insert(stream.clone());
    }

    /// What the latest pass has shown under this name.
    pub fn listed(&self, upstream: &TopicName) -> Option<ListedTopic> {
        self.listing.get(upstream)
    }

    /// All that the latest pass has shown, if it is complete and one server has answered it.
    pub fn seen_topics(&self) -> Option<SeenTopics> {
        self.listing.seen_topics()
    }

    /// The connection of the latest pass, if it is known.
    pub fn connection(&self) -> Option<u64> {
        self.listing.connection()
    }

    /// The added topic that the latest pass has shown with this creation time.
    pub fn name_of(&self, created_at: u64) -> Option<&TopicPlan> {
        let upstream = self.names.get(&created_at)?.as_ref()?;
        self.topics.get(upstream).map(|topic| &topic.name)
    }

    fn index_names(&mut self) {
        let before = std::mem::take(&mut self.names);
        for name in self.listing.topics() {
            let Some(ListedTopic { created_at, .. }) = self.listing.get(name) else { continue };
            let is_ambiguous =
                self.names.contains_key(&created_at) || before.get(&created_at) == Some(&None);
            self.names.insert(created_at, (!is_ambiguous).then(|| name.clone()));
        }
    }

    /// Records that the current pass uses a listing that was requested at this earlier time.
    pub fn antedate_pass(&mut self, asked_at: Now) {
        self.began_at =
            self.began_at.map(|at| if at.mono <= asked_at.mono { at } else { asked_at });
    }

    pub fn handle_listed(&mut self, now: Now, ListingResult { listing, failure }: ListingResult) {
        self.listing = listing;
        self.is_listing = false;
        self.has_changes = failure.is_none();
        if let Some((reason, detail)) = failure {
            self.due = now.mono + self.backoff.failed(&mut self.rng);
            let failure = self.failure.get_or_insert_with(|| condition(reason, String::new(), now));
            return failure.update((reason, detail).into(), now);
        }
        self.backoff.reset();
        self.failure = None;
        let interval = self.plan.discovery_interval;
        let next_tick = (now.mono.0 + 1).checked_next_multiple_of(interval.as_millis() as u64);
        self.tick = next_tick.filter(|_| self.shared.is_some()).map(Millis);
        self.due = self.due.min(self.tick.unwrap_or(now.mono + interval));
    }

    /// The changes of a pass, once after its end.
    pub fn poll_changes(
        &mut self,
        now: Now,
        destinations: &mut Destinations,
    ) -> Option<DiscoveryChanges> {
        let began_at = self.began_at.take_if(|_| std::mem::take(&mut self.has_changes))?;
        let shown: BTreeSet<TopicName> = self.listing.topics().cloned().collect();
        let is_complete = self.listing.problems.is_empty();
        let mut changes = DiscoveryChanges::default();
        if is_complete || !shown.is_empty() {
            changes.seen = Some((began_at.wall, self.listing.newest()));
        }
        for (upstream, topic) in &mut self.topics {
            let is_deleted = if shown.contains(upstream) {
                topic.absent_since = None;
                false
            } else if is_complete {
                let since = *topic.absent_since.get_or_insert(now.mono);
                let grace = self.plan.reset_grace;
                let has_lasted = now.mono >= since + grace;
                if !topic.is_deleted && !has_lasted {
                    self.due = self.due.min(since + grace);
                }
                topic.is_deleted
                    || (has_lasted && self.evidence.confirms_absence(upstream, 0, since, grace))
            } else {
                continue;
            };
            if std::mem::replace(&mut topic.is_deleted, is_deleted) != is_deleted {
                changes.deleted.push((topic.name.clone(), is_deleted));
            }
        }
        let vanished = self.topics.values().find(|it| shown.is_empty() && !it.is_deleted);
        let vanished = vanished.filter(|_| is_complete).map(|it| it.name.upstream.clone());
        if is_complete && vanished.is_none() {
            self.listed_at = Some(began_at.mono);
        }
        self.index_names();
        self.refused.clear();
        self.present_count = self.topics().filter(|(_, is_shown)| *is_shown).count();
        changes.added = shown.iter().filter_map(|name| self.admit(name, destinations)).collect();
        self.update_findings(now, vanished);
        Some(changes)
    }

    /// Returns once, after a complete pass, the entries of `exclude` that have matched no topic.
    /// Each comes as a description and as advice.
    pub fn take_unmatched_exclusions(&mut self) -> Vec<(String, String)> {
        let listing = &mut self.listing;
        if self.listed_at.is_none() || listing.unmatched_exclusions.is_empty() {
            return Vec::new();
        }
        let names: Vec<String> = listing.topics().map(TopicName::to_string).collect();
        let describe = |entry: TopicPattern| {
            let seen =
                format!("the entry {entry} of exclude matches no topic, so it keeps nothing out");
            (seen, advice_for_unmatched(&entry.to_string(), &names))
        };
        listing.unmatched_exclusions.drain(..).map(describe).collect()
    }

    /// When the latest complete pass began.
    pub fn listed_at(&self) -> Option<Millis> {
        self.listed_at
    }

    /// Whether a pattern matches this topic, and the latest pass has not shown it.
    pub fn has_overlooked(&self, upstream: &TopicName) -> bool {
        !self.listing.shows(upstream) && self.listing.selection.matching(upstream).is_some()
    }

    pub fn has_empty_streams(&self) -> bool {
        self.listing.has_empty_streams()
    }

    /// Why the current pass does not advance.
    pub fn failure(&self) -> Option<&Condition> {
        self.failure.as_ref()
    }

    /// What the latest pass could not list.
    pub fn problems(&self) -> &[ListingProblem] {
        &self.listing.problems
    }

    /// The grant that the user lacks, if that is the first of [`Discovery::problems`].
    pub fn missing_grant(&self) -> Option<&str> {
        self.listing.missing_grant.as_deref()
    }

    /// The matching topics of the latest pass that are not copied.
    pub fn refused(&self) -> &[Refusal] {
        &self.refused
    }

    /// The topics that were added, each with whether the latest pass has shown it.
    pub fn topics(&self) -> impl Iterator<Item = (&TopicPlan, bool)> {
        self.topics.values().map(|topic| (&topic.name, topic.absent_since.is_none()))
    }

    /// The findings of the latest pass.
    pub fn findings(&self) -> &[SourceFinding] {
        &self.findings
    }

    /// Adds a topic that upstream shows, if it is new and may be copied.
    fn admit(
        &mut self,
        upstream: &TopicName,
        destinations: &mut Destinations,
    ) -> Option<TopicPlan> {
        if self.topics.contains_key(upstream)
            || self.listed.contains(upstream)
            || self.is_own_copy(upstream, destinations)
        {
            return None;
        }
        let selection = &self.listing.selection;
        let topic = selection.matching(upstream)?;
        let limit = selection.max_topics;
        let longest = topic.downstream.stream.len().max(topic.downstream.topic.len());
        let (reason, why) = if longest > MAX_NAME {
            let seen = format!("with its prefix, a name of the copy has {longest} bytes");
            (reason::TOPIC_REFUSED, format!("{seen}, and Iggy allows {MAX_NAME}"))
        } else if self.present_count >= limit as usize {
            (reason::TOO_MANY_TOPICS, format!("the patterns have added max_topics = {limit}"))
        } else if let Err(why) = destinations.claim(&self.plan, &topic) {
            (reason::TOPIC_REFUSED, why)
        } else {
            self.insert(&topic, false);
            self.present_count += 1;
            return Some(topic);
        };
        self.refused.push(Refusal { upstream: topic.upstream, reason, why });
        None
    }

    fn insert(&mut self, name: &TopicPlan, is_deleted: bool) {
        let absent_since = is_deleted.then_some(Millis(0));
        let topic = Discovered { name: name.clone(), absent_since, is_deleted };
        self.topics.insert(name.upstream.clone(), topic);
    }

    /// Within one cluster, every name that the source can give a copy counts as one. That holds
    /// without saved state too, and after the original is gone.
    fn is_own_copy(&self, name: &TopicName, destinations: &mut Destinations) -> bool {
        let has_the_name = self.listing.selection.patterns.iter().any(|it| {
            it.stream.original(&it.pattern.stream, &name.stream).is_some()
                && it.topic.original(&it.pattern.topic, &name.topic).is_some()
        });
        is_same_cluster(&self.plan.from, &self.plan.to)
            && (has_the_name || destinations.is_written_by(&self.plan, name))
    }

    /// `vanished` is one of the known topics, if upstream has listed none at all.
    fn update_findings(&mut self, now: Now, vanished: Option<TopicName>) {
        let (over, refused): (Vec<&Refusal>, Vec<&Refusal>) =
            self.refused.iter().partition(|it| it.reason == reason::TOO_MANY_TOPICS);
        let mut found: Vec<(Option<TopicName>, ListingProblem)> = Vec::new();
        found.extend(self.listing.problems.iter().take(MAX_FINDINGS).map(|it| (None, it.clone())));
        found.extend(over.first().map(|Refusal { reason, why, .. }| {
            let names = over.iter().take(MAX_FINDINGS).map(|refusal| refusal.upstream.to_string());
            let names = names.collect::<Vec<_>>().join(", ");
            (None, (*reason, format!("{why}; not copied: {}, such as {names}", over.len())))
        }));
        let refused = refused.into_iter().take(MAX_FINDINGS);
        found.extend(refused.map(|it| (Some(it.upstream.clone()), (it.reason, it.why.clone()))));
        let detail = "upstream lists no topic that the patterns select; it may be starting";
        found.extend(vanished.map(|name| (Some(name), (reason::TOPIC_GONE, detail.to_owned()))));
        if found.is_empty() && self.topics.values().all(|topic| topic.is_deleted) {
            let patterns = self.listing.selection.patterns.iter();
            let patterns: Vec<String> = patterns.map(|it| it.pattern.to_string()).collect();
            let detail = format!("no upstream topic is selected by {}", patterns.join(", "));
            found.push((None, (reason::NO_TOPICS, detail)));
        }
        let finding = |(topic, (reason, detail)): (Option<TopicName>, ListingProblem)| {
            let mut condition = condition(reason, detail, now);
            let is_same =
                |it: &&SourceFinding| it.topic == topic && it.condition.reason == reason.code;
            if let Some(before) = self.findings.iter().find(is_same) {
                condition.since = before.condition.since;
            }
            SourceFinding { source: self.plan.key.clone(), topic, condition }
        };
        self.findings = found.into_iter().map(finding).collect();
    }
}
