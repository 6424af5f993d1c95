//! The checks that the provisioner makes after it has looked up a topic: the loop guard, the search
//! for a start by time, and the comparison of the destination's options.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::Notice;
use super::loop_guard::{LoopGuard, LoopGuardDecision, LoopGuardStep, TopicFacts};
use super::mark::Origin;
use super::option_sync::OptionSync;
use super::options::{accepts_other_messages, differences, fits_limits};
use super::records::ControlRecords;
use super::start_time::{StartQuery, StartTimeProgress};
use super::topic::{CLOCK_SLACK, ProvisionStep, ProvisionedTopic};
use crate::batch::SourceKey;
use crate::config::{MirrorPlan, OnHistoryChanged, TopicPlan};
use crate::control::mirror::dropped::TrimmedPartitions;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, ServerError, TopicInfo};
use crate::statefile::leftover::Leftover;
use crate::status::condition;
use crate::status::reason::{self, Reason};
use crate::status::report::SourceFinding;
use crate::time::{Millis, Now, UnixMicros};

/// The codes for a consumer group that does not exist.
const NO_SUCH_GROUP: [u32; 2] = [5000, 5003];
/// The code of server 0.10 for an option that cannot change.
const NOT_UPDATABLE: u32 = 4103;

/// How the round goes on.
pub(super) enum CheckOutcome {
    Ask(ProvisionStep),
    Pass,
    /// The round ends without feeds, and the next one starts at this time.
    Wait(Millis, Reason, String),
    Retry(Reason, String),
    /// The topic and its feeds stop with [`reason::ECHO`].
    Echo(String),
}

/// One topic's state for the checks.
#[derive(Default)]
pub(super) struct TopicChecks {
    pub loop_guard: LoopGuard,
    pub options: OptionSync,
    pub trimmed: TrimmedPartitions,
    /// What the feeds were last told about another mirror's mark on the destination.
    pub other_mirror: Option<String>,
    /// The creation time of the upstream topic that the feeds start with, and when it was first
    /// seen.
    first_seen: Option<(u64, Millis)>,
    /// The destination partitions whose messages keep a feed from starting.
    foreign: BTreeSet<u32>,
}

impl TopicChecks {
    /// The operator has resumed or restarted the source, so marks and grants may have changed.
    pub fn forget(&mut self) {
        self.loop_guard.forget();
        self.options = OptionSync::default();
    }
}

/// The wait of a new, empty topic for the mark that would show it to be a copy.
struct MarkWait {
    since: UnixMicros,
    seen_empty_at: Millis,
}

/// What the checks of all topics share.
pub(super) struct Checks {
    plan: Arc<MirrorPlan>,
    /// Whether the feeds continue with a topic that has replaced theirs.
    copies_successors: bool,
    /// The topics that have waited for a mark and have no feeds yet.
    held: BTreeMap<TopicPlan, MarkWait>,
    skipped: TopicNotes,
    /// The copies of deleted topics that a failback has left upstream, while nobody writes to them.
    unused: BTreeSet<TopicPlan>,
    differing: TopicNotes,
    /// A server has refused a step for the marks, and that is logged.
    has_warned: bool,
    pub notices: Vec<Notice>,
}

impl Checks {
    pub fn new(plan: Arc<MirrorPlan>) -> Checks {
        Checks {
            copies_successors: plan.on_history_changed != OnHistoryChanged::Fail,
            plan,
            held: BTreeMap::new(),
            unused: BTreeSet::new(),
            skipped: TopicNotes::new(reason::COPY_SKIPPED),
            differing: TopicNotes::new(reason::OPTIONS_DIFFER),
            has_warned: false,
            notices: Vec::new(),
        }
    }

    pub fn findings(&self) -> impl Iterator<Item = SourceFinding> {
        [&self.skipped, &self.differing].into_iter().filter_map(|it| it.finding(&self.plan.key))
    }

    /// Whether a pattern has matched this topic, which is a copy from the destination cluster.
    pub fn is_skipped(&self, name: &TopicPlan) -> bool {
        self.skipped.has(name) || self.unused.contains(name)
    }

    /// A message that was appended before this time is in no topic that waits for a mark.
    pub fn held_as_of(&self) -> Option<Millis> {
        self.held.values().map(|wait| wait.seen_empty_at).min()
    }

    /// When the longest of the current waits for a mark began.
    pub fn held_since(&self) -> Option<UnixMicros> {
        self.held.values().map(|wait| wait.since).min()
    }

    /// Upstream lacks the topic, so there is nothing to report about it.
    pub fn handle_missing(&mut self, name: &TopicPlan) {
        self.held.remove(name);
        self.skipped.remove(name);
        self.unused.remove(name);
        self.differing.remove(name);
    }

    pub fn handle_upstream(&self, now: Now, topic: &mut ProvisionedTopic, info: &TopicInfo) {
        let has_feeds = !topic.added.is_empty();
        topic.checks.first_seen.take_if(|(known, _)| !has_feeds && *known != info.created_at);
        topic.checks.first_seen.get_or_insert((info.created_at, now.mono));
        topic.checks.loop_guard.handle_upstream(now.mono, info, self.plan.discovery_interval);
    }

    pub fn handle_destination(&self, now: Now, topic: &mut ProvisionedTopic, info: &TopicInfo) {
        let written = info.partitions.iter().filter(|row| row.end() > 0).map(|row| row.id);
        let checks = &mut topic.checks;
        let is_refused = !accepts_other_messages(&self.plan);
        let is_foreign = |id: &u32| !topic.added.contains(id) || checks.foreign.contains(id);
        // Another member of a group may have begun a copy before this one has found it.
        let written = written.filter(|id| !topic.positioned.contains(id));
        checks.foreign = written.filter(|id| is_refused && is_foreign(id)).collect();
        checks.loop_guard.handle_destination(info);
        let found = topic.upstream.as_ref().map(|upstream| differences(upstream, info));
        let syncs = self.plan.sync_topic_options.unwrap_or(topic.is_discovered);
        checks.options.handle_lookup(now.mono, found.unwrap_or_default(), &self.plan, syncs);
        let is_first_round = topic.found_at.is_none() || topic.added.is_empty();
        let upstream = topic.upstream.as_ref().filter(|_| is_first_round);
        if upstream.is_some_and(|upstream| fits_limits(upstream, info, now.wall)) {
            checks.options.skip_grace(now.mono);
        }
        checks.trimmed = TrimmedPartitions::of(topic.upstream.as_ref(), info);
    }

    /// What follows the lookups that the round has made so far.
    pub fn poll(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        records: &mut ControlRecords,
    ) -> CheckOutcome {
        if let Some(partition) = topic.upstream.as_ref().and_then(|it| topic.uncopied.poll_head(it))
        {
            return CheckOutcome::Ask(ProvisionStep::PollHead { partition });
        }
        let next_round = now.mono + self.plan.discovery_interval;
        if let Some(until) = self.unmarked_until(now, topic) {
            let since = self.held.get(&topic.name).map_or(now.wall, |wait| wait.since);
            self.held.insert(topic.name.clone(), MarkWait { since, seen_empty_at: now.mono });
            return CheckOutcome::Wait(until.min(next_round), reason::RUNNING, String::new());
        }
        let is_reversed = topic.is_reversed();
        let Some(upstream) = &topic.upstream else { return CheckOutcome::Pass };
        let foreign = topic.checks.foreign.range(..upstream.partitions_count).count();
        let facts = TopicFacts {
            name: &topic.name,
            upstream,
            destination: topic.destination.as_ref().map(|(info, _)| info),
            is_discovered: topic.is_discovered,
            has_feeds: !topic.added.is_empty(),
            is_reversed,
            is_foreign: foreign > 0 && foreign == upstream.partitions.len(),
            wants_mark: self.plan.mark_copies || !topic.name.is_one(),
        };
        match topic.checks.loop_guard.poll(facts) {
            LoopGuardDecision::Ask(step) => CheckOutcome::Ask(ProvisionStep::LoopGuard(step)),
            LoopGuardDecision::Withdrawn => {
                let detail = format!("another mirror copies to {} too", topic.name.upstream);
                CheckOutcome::Retry(reason::WAITING_DESTINATION, detail)
            }
            LoopGuardDecision::Echo(origin) => self.refuse(now, topic, &origin, records),
            // The next lookup is the first sight of a topic that is no longer a copy.
            LoopGuardDecision::Pass if self.skipped.remove(&topic.name) => {
                CheckOutcome::Ask(ProvisionStep::FindUpstream)
            }
            LoopGuardDecision::Pass if topic.destination.is_some() => self.poll_options(now, topic),
            LoopGuardDecision::Pass => match records.leftover(topic) {
                Some(leftover) => match leftover.partition_to_probe(upstream) {
                    Some(row) => {
                        let query = StartQuery::new(row, leftover.appended_before);
                        CheckOutcome::Ask(ProvisionStep::FindStart(query))
                    }
                    None => self.apply_leftover(now, topic, &leftover, records),
                },
                None if self.unused.remove(&topic.name) => {
                    CheckOutcome::Ask(ProvisionStep::FindUpstream)
                }
                None => poll_start(now, topic, records, next_round),
            },
        }
    }

    /// Skips the unused copy of a deleted topic, and starts any other topic after its leftover.
    fn apply_leftover(
        &mut self,
        now: Now,
        topic: &ProvisionedTopic,
        leftover: &Leftover,
        records: &mut ControlRecords,
    ) -> CheckOutcome {
        let Some(info) = &topic.upstream else { return CheckOutcome::Pass };
        let name = &topic.name.upstream;
        if topic.added.is_empty() && leftover.is_unused_topic(info) {
            self.held.remove(&topic.name);
            records.forget_start(&topic.name);
            if self.unused.insert(topic.name.clone()) {
                let text = format!("{name} is skipped: it is the copy of a deleted topic");
                self.notices.push(Notice::Done(text));
            }
            let next_round = now.mono + self.plan.discovery_interval;
            return CheckOutcome::Wait(next_round, reason::RUNNING, String::new());
        }
        if self.unused.remove(&topic.name) {
            let text = format!("{name} is in use again, so its new messages are copied");
            self.notices.push(Notice::Unusual(text));
        }
        records.start_after(leftover, topic, info, now.wall);
        CheckOutcome::Pass
    }

    /// A copy is marked right after its creation and before its first message. A pattern therefore
    /// leaves a new topic alone until it has a message, or its mark has had time to arrive.
    fn unmarked_until(&self, now: Now, topic: &ProvisionedTopic) -> Option<Millis> {
        let info = topic.upstream.as_ref()?;
        let (_, seen_at) = topic.checks.first_seen?;
        let is_new = info.created_at.saturating_add(CLOCK_SLACK) > now.wall.0;
        let is_empty = info.partitions.iter().all(|row| row.end() == 0);
        let is_unknown = topic.added.is_empty() && !topic.was_copied_before_rename;
        let may_be_copy = topic.is_discovered && is_unknown && is_new && is_empty;
        Some(seen_at + self.plan.from.request_timeout).filter(|at| may_be_copy && now.mono < *at)
    }

    fn refuse(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        origin: &Origin,
        records: &mut ControlRecords,
    ) -> CheckOutcome {
        self.held.remove(&topic.name);
        let upstream = &topic.name.upstream;
        let cluster = &self.plan.to.key;
        let place = match origin.name() {
            Some(name) => format!("{name} on cluster {cluster}"),
            None => format!("{origin}, perhaps on cluster {cluster}"),
        };
        if topic.is_discovered && topic.added.is_empty() {
            records.forget_start(&topic.name);
            let text = format!("{upstream} is skipped: it is a copy of {place}");
            if self.skipped.set(now, &topic.name, &text) {
                self.notices.push(Notice::Done(text));
            }
            let next_round = now.mono + self.plan.discovery_interval;
            return CheckOutcome::Wait(next_round, reason::RUNNING, String::new());
        }
        topic.checks.loop_guard = LoopGuard::default();
        CheckOutcome::Echo(format!(
            "upstream topic {upstream} is a copy of {place}, so its messages would return there; \
             its mark is the consumer group {:?}",
            origin.group()
        ))
    }

    fn poll_options(&mut self, now: Now, topic: &mut ProvisionedTopic) -> CheckOutcome {
        let off = self.why_not_synced(topic);
        if off.is_none() && topic.checks.options.poll(now.mono) {
            return CheckOutcome::Ask(ProvisionStep::UpdateOption);
        }
        self.held.remove(&topic.name);
        let TopicPlan { upstream, downstream } = &topic.name;
        let differences = topic.checks.options.describe(off);
        if !differences.is_empty() {
            let text = format!("{upstream} and its copy {downstream} differ: {differences}");
            if self.differing.set(now, &topic.name, &text) {
                self.notices.push(Notice::Unusual(text));
            }
        } else if self.differing.remove(&topic.name) {
            let text = format!("{upstream} and its copy {downstream} have the same options again");
            self.notices.push(Notice::Done(text));
        }
        CheckOutcome::Pass
    }

    /// A limit of this upstream topic must not delete messages that came from elsewhere.
    fn why_not_synced(&self, topic: &ProvisionedTopic) -> Option<&'static str> {
        let saved = Some(topic.saved_upstream).filter(|created_at| *created_at != 0);
        let copied = saved.or(topic.checks.first_seen.map(|(created_at, _)| created_at));
        let is_replaced = copied != topic.upstream.as_ref().map(|info| info.created_at);
        if is_replaced && !self.copies_successors {
            Some("the upstream topic was replaced")
        } else if !topic.checks.foreign.is_empty() {
            Some("the destination holds other messages")
        } else {
            None
        }
    }

    /// Takes the answer to a check's step. `None` leaves the next step to [`Checks::poll`].
    /// `silent` is the reason for a cluster that does not answer.
    pub fn handle_answer(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        records: &mut ControlRecords,
        (answer, silent): (Result<Reply, Failure>, Reason),
    ) -> Option<CheckOutcome> {
        match (topic.step, answer) {
            (ProvisionStep::UpdateOption, answer) => {
                self.handle_update(now, topic, answer.err());
                None
            }
            (ProvisionStep::LoopGuard(step), answer) => {
                self.handle_loop_guard(topic, step, answer, silent)
            }
            (ProvisionStep::FindStart(query), Ok(Reply::Offset(first))) => {
                match query.handle_answer(first) {
                    StartTimeProgress::Ask(query) => {
                        Some(CheckOutcome::Ask(ProvisionStep::FindStart(query)))
                    }
                    StartTimeProgress::Found(offset) => {
                        if let Some(mut leftover) = records.leftover(topic) {
                            leftover.handle_probe(query.partition, offset);
                            return Some(self.apply_leftover(now, topic, &leftover, records));
                        }
                        records.fix_starts(topic, &[(query.partition, offset)], now.wall);
                        None
                    }
                    StartTimeProgress::NotReady => {
                        let why = "the partition returns no message although it is not empty";
                        Some(CheckOutcome::Retry(reason::WAITING_UPSTREAM, topic.describe(why)))
                    }
                }
            }
            // The feed reports a partition that cannot be polled.
            (ProvisionStep::PollHead { .. }, _) => None,
            (ProvisionStep::DateStart { partition, .. }, answer) => {
                let time = match answer {
                    Ok(Reply::Polled(polled)) => polled.first_appended_at(),
                    _ => None,
                };
                records.date_start(&topic.name, partition, time);
                None
            }
            (_, answer) => Some(failed(topic, answer.err(), silent)),
        }
    }

    fn handle_loop_guard(
        &mut self,
        topic: &mut ProvisionedTopic,
        step: LoopGuardStep,
        answer: Result<Reply, Failure>,
        silent: Reason,
    ) -> Option<CheckOutcome> {
        let answer = answer.or_else(|failure| match (step, refusal(&failure)) {
            (LoopGuardStep::Mark, Some(error)) if error.is_exists() => Ok(Reply::Done),
            (LoopGuardStep::Withdraw | LoopGuardStep::TurnAround, Some(error))
                if NO_SUCH_GROUP.contains(&error.code) =>
            {
                Ok(Reply::Done)
            }
            (LoopGuardStep::ReadMarks, Some(error)) if error.is_not_found() => {
                Ok(Reply::Groups(Vec::new()))
            }
            _ => Err(failure),
        });
        let failure = match answer {
            Ok(answer) => {
                let is_taken = topic.checks.loop_guard.handle_answer(step, &topic.name, answer);
                return (!is_taken).then(|| failed(topic, None, silent));
            }
            Err(failure) => failure,
        };
        let is_final = match &failure {
            Failure::Refused(code) => {
                let error = ServerError { code: *code };
                !(error.is_passing() || error.is_already_applied() || error.is_not_found())
            }
            Failure::TooLarge { .. } | Failure::Malformed(_) => true,
            Failure::TimedOut | Failure::Lost => false,
        };
        // Without marks, a pattern could copy its own copies without end.
        if !is_final || topic.is_discovered {
            let outcome = failed(topic, Some(failure), silent);
            topic.checks.loop_guard.forget();
            return Some(outcome);
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            let why = topic.describe(explain(topic, &failure));
            let text =
                format!("{why}; the copy continues without protection against replication loops");
            self.notices.push(Notice::Unusual(text));
        }
        topic.checks.loop_guard.handle_refusal(step);
        None
    }

    fn handle_update(&mut self, now: Now, topic: &mut ProvisionedTopic, failure: Option<Failure>) {
        let error = failure.as_ref().and_then(refusal);
        let is_final = error.is_some_and(|it| it.is_bad_option() || it.code == NOT_UPDATABLE);
        let pause = self.plan.max_retry_interval;
        let again = if is_final { Millis(u64::MAX) } else { now.mono + pause };
        let outcome = failure.map_or(Ok(()), |it| Err(topic.describe(explain(topic, &it))));
        if let Some(change) = topic.checks.options.handle_outcome(outcome, again) {
            let text = format!("destination topic {}: {change}", topic.name.downstream);
            self.notices.push(Notice::Done(text));
        }
    }
}

/// Resolves a start by time, one partition after the other. A time to come is waited for.
fn poll_start(
    now: Now,
    topic: &ProvisionedTopic,
    records: &ControlRecords,
    next_round: Millis,
) -> CheckOutcome {
    if let Some((partition, offset)) = records.undated_start(topic, now.wall) {
        return CheckOutcome::Ask(ProvisionStep::DateStart { partition, offset });
    }
    let Some((row, time)) = records.unresolved(topic) else { return CheckOutcome::Pass };
    if time <= now.wall {
        return CheckOutcome::Ask(ProvisionStep::FindStart(StartQuery::new(row, time)));
    }
    let left = Duration::from_millis((time.0 - now.wall.0).div_ceil(1000));
    let detail = format!("the copy of {} starts at {time}", topic.name.upstream);
    CheckOutcome::Wait(next_round.min(now.mono + left), reason::WAITING_START, detail)
}

fn refusal(failure: &Failure) -> Option<ServerError> {
    if let Failure::Refused(code) = *failure { Some(ServerError { code }) } else { None }
}

/// The failure of the topic's step, with the grant that it lacks.
fn explain(topic: &ProvisionedTopic, failure: &Failure) -> String {
    if !refusal(failure).is_some_and(ServerError::is_unauthorized) {
        return failure.to_string();
    }
    let (right, name) = match topic.step {
        ProvisionStep::LoopGuard(step) => {
            (Right::ReadTopic, topic.checks.loop_guard.target(step, &topic.name))
        }
        step => (step.right(), topic.subject().clone()),
    };
    right.lacking(&name.stream, &name.topic)
}

/// Ends the round after a failure, or after an answer of another kind.
fn failed(topic: &ProvisionedTopic, failure: Option<Failure>, silent: Reason) -> CheckOutcome {
    let Some(failure) = failure else {
        return CheckOutcome::Retry(
            reason::NOT_ACCEPTED,
            topic.describe("a reply of another kind"),
        );
    };
    let reason = match refusal(&failure) {
        Some(error) if error.is_unauthorized() => reason::UNAUTHORIZED,
        Some(_) => reason::NOT_ACCEPTED,
        None => silent,
    };
    CheckOutcome::Retry(reason, topic.describe(explain(topic, &failure)))
}

/// How many topics a finding describes. The log has a line for each.
const MOST_NOTED_TOPICS: usize = 5;

/// Notes on topics that need no action, such as a skipped copy. All topics with the same reason
/// make one finding, however many there are.
pub(super) struct TopicNotes {
    reason: Reason,
    texts: BTreeMap<TopicPlan, String>,
    since: Now,
}

impl TopicNotes {
    pub fn new(reason: Reason) -> TopicNotes {
        TopicNotes { reason, texts: BTreeMap::new(), since: Now::default() }
    }

    pub fn has(&self, topic: &TopicPlan) -> bool {
        self.texts.contains_key(topic)
    }

    /// Returns whether the text is new.
    pub fn set(&mut self, now: Now, topic: &TopicPlan, text: &str) -> bool {
        if self.texts.is_empty() {
            self.since = now;
        }
        self.texts.insert(topic.clone(), text.to_owned()).is_none_or(|old| old != text)
    }

    /// Returns whether the topic had a text.
    pub fn remove(&mut self, topic: &TopicPlan) -> bool {
        self.texts.remove(topic).is_some()
    }

    pub fn finding(&self, source: &SourceKey) -> Option<SourceFinding> {
        let mut texts: Vec<String> = self.texts.values().take(MOST_NOTED_TOPICS).cloned().collect();
        let more = self.texts.len().saturating_sub(MOST_NOTED_TOPICS);
        texts.extend((more > 0).then(|| format!("and {more} more topics, which the log names")));
        (!texts.is_empty()).then(|| SourceFinding {
            source: source.clone(),
            topic: None,
            condition: condition(self.reason, texts.join("; "), self.since),
        })
    }
}
