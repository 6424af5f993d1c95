//! Asks all nodes of a cluster in rounds, and keeps the [`ClusterView`] that follows from their
//! answers. It performs no I/O, so the daemon, the commands and the simulator run the same rules.
//!
//! A configured address is a seed: the nodes that its server advertises are asked too, once they
//! are [recognized](super::identity). A round does not wait long for a node that the majority does
//! not need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::comparison::{AgreedTopics, NodeDeviation, NodeInRound, Votes};
use super::identity::ClusterIdentity;
use super::inventory::{Inspection, NodeInventory};
use super::nodes::Nodes;
use super::read_choice::{Candidate, ReadChoice};
use super::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::batch::TopicName;
use crate::config::same_address;
use crate::ingest::iggy::evidence::{Evidence, MajorityTopics, TopicScope};
use crate::net::error::Place;
use crate::sabotage::Sabotage;
use crate::time::{Millis, Now};

/// A healthy follower learns of a commit at most this late.
pub(crate) const COMMIT_DELAY: Duration = Duration::from_millis(500);
/// Followers go on naming a leader for this long after they last heard of its commits.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which the followers notice a failed primary, and finish the election of another.
const ELECTION_PERIOD: Duration = Duration::from_secs(10);
/// The least time between two rounds. It exceeds [`COMMIT_DELAY`], so that a healthy follower has
/// everything that the previous round has found.
const MIN_PAUSE: Duration = Duration::from_millis(750);
/// The longest time between two rounds while the cluster changes.
const ACTIVE_PAUSE: Duration = Duration::from_secs(4);
/// How long a round waits for the other nodes once a majority has answered.
const PATIENCE: Duration = Duration::from_secs(1);
/// The time between two tries of an advertised address at which no node has ever answered.
const UNREACHED_PAUSE: Duration = Duration::from_secs(30);
/// An idle cluster is asked for its leader in one of so many rounds.
const ROUNDS_PER_ROSTER: u64 = 5;
/// All topics are looked up in one of so many rounds, because a change can leave their counters as
/// they were.
const ROUNDS_PER_FULL_INSPECTION: u64 = 150;
/// The starts of a partition are compared in so many rounds after a reader has asked for that.
const ROUNDS_PER_START_REQUEST: u64 = 3;

/// How an [`Inspection`] has ended. The error is a text for the operator.
pub(crate) type InspectionResult = Result<(Place, NodeInventory), String>;

#[derive(Debug)]
struct SurveyedNode {
    view: NodeView,
    is_configured: bool,
    /// The number of the round in which the node was last asked, and the time.
    asked: Option<(u64, Millis)>,
    is_in_flight: bool,
    has_failed: bool,
    /// The address leads to a node that is counted under another address.
    is_alias: bool,
    /// The latest answer, unless the node has failed since.
    inventory: Option<Arc<NodeInventory>>,
    /// The scope of the latest inspection.
    scope: Arc<TopicScope>,
    /// The node's answer in the previous round.
    previous: Option<Arc<NodeInventory>>,
    /// When the first round began that has lacked the node's answer, unless it has answered since.
    missing_since: Option<Millis>,
    /// Since when the node has had messages that the majority lacks.
    surplus_since: Option<Millis>,
}

impl SurveyedNode {
    fn new(address: Arc<str>, is_configured: bool) -> SurveyedNode {
        let health = NodeHealth::Silent("no answer yet".into());
        SurveyedNode {
            view: NodeView { address, place: None, answered_at: None, health },
            is_configured,
            asked: None,
            is_in_flight: false,
            has_failed: false,
            is_alias: false,
            inventory: None,
            scope: Arc::default(),
            previous: None,
            missing_since: None,
            surplus_since: None,
        }
    }

    fn was_asked_in(&self, round: u64) -> bool {
        self.asked.is_some_and(|(number, _)| number == round)
    }

    fn answer_in(&self, round: u64) -> Option<&Arc<NodeInventory>> {
        self.inventory.as_ref().filter(|_| self.was_asked_in(round) && !self.is_in_flight)
    }

    fn fail(&mut self, health: NodeHealth) {
        self.view.health = health;
        self.has_failed = true;
        self.inventory = None;
    }
}

#[derive(Debug)]
struct Round {
    began_at: Millis,
    scope: Arc<TopicScope>,
    asks_rosters: bool,
    /// When the round ends at the latest. It is set once a majority has answered.
    deadline: Option<Millis>,
}

/// The answer of one node in the current round.
struct Vote {
    index: usize,
    place: Place,
    inventory: Arc<NodeInventory>,
}

#[derive(Debug)]
pub(crate) struct ClusterSurvey {
    configured: Vec<String>,
    roster: Nodes,
    identity: ClusterIdentity,
    nodes: Vec<SurveyedNode>,
    /// Whether the advertised addresses are tried although every node may have a configured one.
    has_lacked_majority: bool,
    scope: Arc<TopicScope>,
    idle_pause: Duration,
    round: Option<Round>,
    round_number: u64,
    ended_at: Option<Millis>,
    is_hurried: bool,
    /// The partitions whose starts are compared, each with the last round in which they are.
    wanted_starts: BTreeMap<(TopicName, u32), u64>,
    /// Whether the latest round has found any change, or no leader.
    is_active: bool,
    choice: ReadChoice,
    agreed: Arc<AgreedTopics>,
    /// The name of the leader, and the time since which it has led while one node was in use.
    steady: Option<(String, Millis)>,
    view: ClusterView,
}

impl ClusterSurvey {
    pub fn new(configured: &[String]) -> ClusterSurvey {
        let mut survey = ClusterSurvey {
            configured: configured.to_vec(),
            roster: Nodes::without_roster(configured),
            identity: ClusterIdentity::default(),
            nodes: Vec::new(),
            has_lacked_majority: false,
            scope: Arc::default(),
            idle_pause: ACTIVE_PAUSE,
            round: None,
            round_number: 0,
            ended_at: None,
            is_hurried: false,
            wanted_starts: BTreeMap::new(),
            is_active: true,
            choice: ReadChoice::default(),
            agreed: Arc::default(),
            steady: None,
            view: ClusterView::unknown(),
        };
        survey.adopt_roster();
        survey
    }

    pub fn view(&self) -> &ClusterView {
        &self.view
    }

    /// Whether the configured addresses have turned out to lead to a single server.
    pub fn is_single_server(&self) -> bool {
        !self.roster.are_several() && self.nodes.iter().any(|node| node.view.answers())
    }

    /// Whether a majority has answered in the latest round, and all answers were equal. Another
    /// round would then find no node to be behind.
    pub fn is_unanimous(&self) -> bool {
        let answers: Vec<_> = self.nodes.iter().filter_map(|node| node.previous.as_ref()).collect();
        self.view.quorum == Quorum::Reached && answers.is_sorted_by(|a, b| a.topics == b.topics)
    }

    /// Sets the topics that are compared from the next round on.
    pub fn set_scope(&mut self, scope: TopicScope) {
        if *self.scope != scope {
            self.scope = Arc::new(scope);
            self.is_active = true;
        }
    }

    /// Sets the time between two rounds while nothing changes.
    pub fn set_idle_pause(&mut self, pause: Duration) {
        self.idle_pause = pause;
    }

    /// Makes the next round begin as soon as possible.
    pub fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Takes the request of a reader whose node lacks the first messages of a partition. If the
    /// majority has them, such a node counts as behind for a while, and another one is read.
    /// Otherwise starts are not compared, because retention makes them differ all the time.
    pub fn compare_starts(&mut self, topic: TopicName, partition: u32) {
        self.wanted_starts.insert((topic, partition), self.round_number + ROUNDS_PER_START_REQUEST);
        self.hurry();
    }

    /// When [`ClusterSurvey::poll_inspections`] and [`ClusterSurvey::poll_round_end`] must be
    /// called again, unless an inspection ends first.
    pub fn poll_timeout(&self) -> Millis {
        if let Some(round) = &self.round {
            return round.deadline.unwrap_or(Millis::NEVER);
        }
        let pause = match (self.is_hurried, self.is_active) {
            (true, _) => MIN_PAUSE,
            (false, true) => self.idle_pause.clamp(MIN_PAUSE, ACTIVE_PAUSE),
            (false, false) => self.idle_pause.max(MIN_PAUSE),
        };
        self.ended_at.map_or(Millis(0), |at| at + pause)
    }

    /// Returns the inspections that are due. Each must end in [`ClusterSurvey::handle_result`].
    pub fn poll_inspections(&mut self, now: Millis) -> Vec<Inspection> {
        if self.round.is_none() && now >= self.poll_timeout() {
            self.round_number += 1;
            let asks_rosters = std::mem::take(&mut self.is_hurried)
                || self.is_active
                || self.round_number.is_multiple_of(ROUNDS_PER_ROSTER);
            let scope = self.scope.clone();
            self.round = Some(Round { began_at: now, scope, asks_rosters, deadline: None });
        }
        let Some(round) = &self.round else { return Vec::new() };
        let is_full = self.round_number.is_multiple_of(ROUNDS_PER_FULL_INSPECTION);
        let mut inspections = Vec::new();
        for index in 0..self.nodes.len() {
            if !self.is_due(&self.nodes[index], now) {
                continue;
            }
            let node = &mut self.nodes[index];
            let known_scope = std::mem::replace(&mut node.scope, round.scope.clone());
            node.asked = Some((self.round_number, now));
            node.is_in_flight = true;
            let mut known =
                node.inventory.clone().filter(|_| !is_full && known_scope == round.scope);
            // Messages that have come and gone have left the counters as they were.
            for (name, _) in self.wanted_starts.keys() {
                let topic = known.as_mut().and_then(|it| Arc::make_mut(it).topics.get_mut(name));
                topic.into_iter().for_each(|topic| topic.is_stable = false);
            }
            inspections.push(Inspection {
                address: node.view.address.clone(),
                scope: round.scope.clone(),
                known,
                asks_roster: round.asks_rosters,
            });
        }
        inspections
    }

    fn is_due(&self, node: &SurveyedNode, now: Millis) -> bool {
        let is_unreached = !node.is_configured && node.view.answered_at.is_none();
        if is_unreached && Sabotage::AdvertisedNodesUnused.is_on() {
            return false;
        }
        let is_resting = is_unreached
            && self.view.quorum != Quorum::Lost
            && node.asked.is_some_and(|(_, at)| now.since(at) < UNREACHED_PAUSE);
        // A seed may be a name that leads to any node, so its node is asked at its own address too.
        let is_wanted = node.is_configured
            || !self.roster.are_all_configured()
            || (self.has_lacked_majority && !self.is_duplicate(node));
        let is_free = !node.is_in_flight && !node.was_asked_in(self.round_number);
        is_wanted && is_free && !is_resting && !node.is_alias
    }

    /// Whether the node behind this address is asked at another one.
    fn is_duplicate(&self, node: &SurveyedNode) -> bool {
        let configured = self.nodes.iter().filter(|it| it.is_configured && !it.is_alias);
        let mut places = configured.filter_map(|it| it.view.place.as_ref());
        let is_unreached = !node.is_configured && node.view.answered_at.is_none();
        node.is_alias || (is_unreached && places.any(|place| place.is(&node.view.address)))
    }

    pub fn handle_result(&mut self, now: Now, address: &str, result: InspectionResult) {
        let Some(node) = self.nodes.iter_mut().find(|it| *it.view.address == *address) else {
            return;
        };
        node.is_in_flight = false;
        let (place, inventory) = match result {
            Ok(answer) => answer,
            Err(why) => return node.fail(NodeHealth::Silent(why)),
        };
        if node.is_configured {
            // A node that was started without its peers must not shrink the majority to itself.
            if inventory.roster.len() == 1 && self.view.evidence.majority().is_some() {
                let why = "runs as a single server now; if that is intended, restart the daemon";
                return node.fail(NodeHealth::Foreign(why));
            }
            self.identity.handle_configured(&inventory, &place);
            self.roster = Nodes::new(&self.configured, &inventory.roster, &place);
        } else if self.identity.is_undecided(&inventory) {
            node.view.answered_at = Some(now.wall);
            let why = "it cannot be recognized until the cluster has a topic";
            return node.fail(NodeHealth::Silent(why.into()));
        } else if let Some(why) = self.identity.objection(&inventory) {
            return node.fail(NodeHealth::Foreign(why));
        }
        if !node.view.answers() {
            node.view.health = NodeHealth::Current;
        }
        node.has_failed = false;
        node.view.answered_at = Some(now.wall);
        node.view.place = Some(place);
        node.inventory = Some(Arc::new(inventory));
        self.adopt_roster();
    }

    fn adopt_roster(&mut self) {
        self.nodes.retain(|node| self.roster.names(&node.view.address));
        for address in self.roster.to_try() {
            if !self.nodes.iter().any(|node| same_address(&node.view.address, &address)) {
                let is_configured = self.roster.is_configured(&address);
                self.nodes.push(SurveyedNode::new(address, is_configured));
            }
        }
    }

    /// Ends the round if it is complete, and returns whether it has. The view is new then. Call
    /// this after [`ClusterSurvey::poll_inspections`].
    pub fn poll_round_end(&mut self, now: Millis) -> bool {
        let (votes, heard) = self.votes();
        let Some(round) = &mut self.round else { return false };
        let has_majority = heard >= self.roster.majority();
        let is_late = has_majority && now >= *round.deadline.get_or_insert(now + PATIENCE);
        let is_awaited = |it: &SurveyedNode| it.is_in_flight && !(has_majority && it.has_failed);
        if !has_majority {
            round.deadline = None;
        }
        let is_complete = is_late || !self.nodes.iter().any(is_awaited);
        let Some(round) = self.round.take_if(|_| is_complete) else { return false };
        self.conclude(now, &round, &votes, heard);
        // It takes two rounds to find a node that is behind.
        self.is_hurried |= self.ended_at.replace(now).is_none();
        true
    }

    /// The answers that count, and how many distinct nodes have certainly given them. Without a
    /// majority, all answers are returned, since the best of those nodes is still read from.
    fn votes(&self) -> (Vec<Vote>, usize) {
        let vote = |(index, node): (usize, &SurveyedNode)| {
            let inventory = node.answer_in(self.round_number)?.clone();
            Some(Vote { index, place: node.view.place.clone()?, inventory })
        };
        let mut votes: Vec<Vote> = self.nodes.iter().enumerate().filter_map(vote).collect();
        let (distinct, heard) = self.roster.distinct(votes.iter().map(|vote| &vote.place));
        if heard >= self.roster.majority() {
            votes.retain(|vote| distinct.contains(&vote.place));
        }
        (votes, heard)
    }

    fn conclude(&mut self, now: Millis, round: &Round, votes: &[Vote], heard: usize) {
        let has_majority = heard >= self.roster.majority();
        let leader_name = self.elect(votes).filter(|_| has_majority);
        let is_leader =
            |vote: &&Vote| self.view.leader.as_ref() == Some(&self.nodes[vote.index].view.address);
        let node_count = self.roster.count();
        let counted = Votes {
            inventories: votes.iter().map(|vote| &*vote.inventory).collect(),
            leader: votes.iter().find(is_leader).map(|vote| &*vote.inventory),
            node_count,
            silent_count: node_count.saturating_sub(heard).min(node_count / 2),
        };
        let mut agreed = counted.agreed_topics();
        let is_leader_silent =
            leader_name.is_none() || (self.view.leader.is_some() && counted.leader.is_none());
        let fresh_leader = leader_name.as_deref().filter(|_| round.asks_rosters);
        self.wanted_starts.retain(|_, last_round| *last_round >= self.round_number);
        self.judge_nodes(round.began_at, votes, fresh_leader, &mut agreed);
        self.remember_answers(round.began_at, votes, has_majority);
        self.is_active |= has_majority && leader_name.is_none();
        self.view.leader_name.clone_from(&leader_name);
        self.choose_node(votes);
        let has_moved = self.view.in_use.as_ref() != self.choice.chosen();
        self.steady.take_if(|(name, _)| has_moved || leader_name.as_ref() != Some(name));
        self.steady = self.steady.take().or(leader_name.map(|name| (name, round.began_at)));
        self.count_nodes_in_step(&mut agreed);
        date_new_partitions(&mut agreed, self.view.evidence.majority());
        self.agreed = Arc::new(agreed);
        // Any node may have been the primary of a partition.
        let mut failures = self.nodes.iter().filter_map(|node| node.missing_since);
        let may_be_electing =
            is_leader_silent || failures.any(|at| round.began_at.since(at) < ELECTION_PERIOD);
        let as_of = self.date_evidence(round, votes, hidden_period(may_be_electing));
        self.update_evidence(round, heard, as_of);
        // Before the first choice, a reader may have asked any node.
        let is_behind = |node: &SurveyedNode| matches!(node.view.health, NodeHealth::Behind(_));
        if let Evidence::Majority(majority) = &mut self.view.evidence
            && has_moved
            && (self.view.in_use.is_some() || self.nodes.iter().any(is_behind))
        {
            majority.moved_at = Some(now);
        }
        self.view.in_use = self.choice.chosen().cloned();
        self.view.node_count = node_count;
        let shown = self.nodes.iter().filter(|node| self.is_shown(node));
        self.view.nodes = shown.map(|node| node.view.clone()).collect();
    }

    /// Finds the leader that a majority names, and returns its name unless it is silent. Behind
    /// address translation, its address stays unknown.
    fn elect(&mut self, votes: &[Vote]) -> Option<String> {
        self.view.leader = None;
        if votes.iter().all(|vote| vote.inventory.roster.is_empty()) {
            // Servers that refuse to list their nodes are taken to have one unnamed leader.
            return Some(String::new());
        }
        let named = || votes.iter().filter_map(|it| Some((it.inventory.leader()?, &it.place)));
        let (leader, place) = named().find(|(leader, _)| {
            named().filter(|(other, _)| other.name == leader.name).count() >= self.roster.majority()
        })?;
        let address = self.roster.locate(leader, place).unwrap_or_default();
        let is_there =
            |it: &&SurveyedNode| it.view.place.as_ref().is_some_and(|it| it.is(&address));
        if let Some(node) = self.nodes.iter().filter(|node| !node.is_alias).find(is_there) {
            self.view.leader = Some(node.view.answers().then(|| node.view.address.clone())?);
        } else if !address.is_empty() && votes.iter().all(|it| self.roster.advertises(&it.place)) {
            // Each answering node is known to be another one.
            return None;
        }
        Some(leader.name.clone())
    }

    /// Sets the health of the nodes that have answered, and marks the topics in which the node in
    /// use may show another log than the cluster has.
    fn judge_nodes(
        &mut self,
        at: Millis,
        votes: &[Vote],
        leader: Option<&str>,
        agreed: &mut AgreedTopics,
    ) {
        let mut disputed = Vec::new();
        for vote in votes {
            let node = &mut self.nodes[vote.index];
            let now = NodeInRound { node: &vote.inventory, agreed };
            let before =
                node.previous.as_deref().map(|node| NodeInRound { node, agreed: &self.agreed });
            let mut deviation: NodeDeviation =
                before.map(|it| now.deviation(it, self.roster.count())).unwrap_or_default();
            for (name, partition) in self.wanted_starts.keys() {
                if now.lacks_first_messages(name, *partition)
                    && !deviation.short_topics.contains(name)
                {
                    deviation.short_topics.push(name.clone());
                }
            }
            let named = vote.inventory.leader().map(|node| &*node.name);
            deviation.has_other_leader = leader.zip(named).is_some_and(|(a, b)| a != b);
            let since = node.surplus_since.unwrap_or(at);
            node.surplus_since = (!deviation.surplus_topics.is_empty()).then_some(since);
            deviation.is_surplus_lasting =
                node.surplus_since.is_some() && at.since(since) >= ELECTION_PERIOD;
            if self.view.in_use.as_ref().is_none_or(|address| *address == node.view.address) {
                let unjudged = agreed.keys().filter(|_| before.is_none());
                disputed.extend(unjudged.filter(|name| now.exceeds_cluster_in(name)).cloned());
                disputed.extend_from_slice(&deviation.surplus_topics);
            }
            node.view.health = match deviation.severity() {
                0 => NodeHealth::Current,
                _ => NodeHealth::Behind(Arc::new(deviation)),
            };
        }
        for name in disputed {
            agreed.entry(name).and_modify(|topic| topic.is_disputed = true);
        }
    }

    fn count_nodes_in_step(&self, agreed: &mut AgreedTopics) {
        let mut answering = 0;
        let mut deviating = BTreeMap::<&TopicName, usize>::new();
        for node in self.nodes.iter().filter(|node| self.is_shown(node) && node.view.answers()) {
            answering += 1;
            if let NodeHealth::Behind(deviation) = &node.view.health {
                deviation
                    .topics()
                    .into_iter()
                    .for_each(|it| *deviating.entry(it).or_default() += 1);
            }
        }
        for (name, topic) in agreed {
            let in_step = answering - deviating.get(name).unwrap_or(&0);
            topic.has_majority_in_step = in_step >= self.roster.majority();
        }
    }

    /// Keeps the answers for the next round, and notes whether anything has changed.
    fn remember_answers(&mut self, at: Millis, votes: &[Vote], has_majority: bool) {
        self.identity.renew(votes.iter().map(|vote| &*vote.inventory));
        self.has_lacked_majority |= !has_majority;
        self.is_active = false;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let vote = votes.iter().find(|vote| vote.index == index);
            let answer = vote.map(|vote| vote.inventory.clone());
            let is_left_out = vote.is_none() && node.answer_in(self.round_number).is_some();
            node.is_alias = has_majority && (node.is_alias || is_left_out);
            let topics = answer.as_ref().map(|it| &it.topics);
            self.is_active |= node.previous.as_ref().map(|it| &it.topics) != topics
                || matches!(node.view.health, NodeHealth::Behind(_));
            if answer.is_some() || is_left_out {
                node.missing_since = None;
            } else if node.previous.is_some() {
                node.missing_since = Some(at);
            }
            node.previous = answer;
        }
    }

    fn choose_node(&mut self, votes: &[Vote]) {
        let in_use = self.nodes.iter().find(|it| Some(&it.view.address) == self.choice.chosen());
        if in_use.is_none_or(|node| node.has_failed || node.is_alias) {
            self.choice.give_up();
        } else if Sabotage::NodeNeverLeft.is_on() {
            return;
        }
        let mut candidates = Vec::new();
        for Vote { index, inventory, .. } in votes {
            let NodeView { address, health, .. } = &self.nodes[*index].view;
            let severity = if let NodeHealth::Behind(it) = health { it.severity() } else { 0 };
            candidates.push(Candidate { address, inventory, severity });
        }
        self.choice.update(&candidates, self.view.leader.as_ref());
    }

    /// The time up to which the votes show every commit, provided that they are a majority.
    ///
    /// A majority shares a node with the quorum of each commit, but that node may have lost its
    /// disk since. While another node is silent, the time therefore advances only if a majority
    /// still has all that the cluster had before. It also stands still while a majority lacks what
    /// the leader shows, because that leader may have been cut off and have missed a purge.
    fn date_evidence(&self, round: &Round, votes: &[Vote], hidden: Duration) -> Option<Millis> {
        let node_count = self.roster.count();
        let earlier = self.view.evidence.majority();
        let agreed = earlier.map_or(&self.agreed, |it| &it.topics);
        let is_complete =
            |vote: &&Vote| NodeInRound { node: &vote.inventory, agreed }.is_complete(node_count);
        let may_lack_commits = votes.len() < node_count
            && votes.iter().filter(is_complete).count() < self.roster.majority();
        if may_lack_commits || self.is_majority_short(votes) {
            return earlier?.as_of;
        }
        round.began_at.0.checked_sub(hidden.as_millis() as u64).map(Millis)
    }

    /// Whether a majority of the nodes lacks messages of the same topic.
    fn is_majority_short(&self, votes: &[Vote]) -> bool {
        let mut counts = BTreeMap::<&TopicName, usize>::new();
        for vote in votes {
            if let NodeHealth::Behind(deviation) = &self.nodes[vote.index].view.health {
                deviation.short_topics.iter().for_each(|it| *counts.entry(it).or_default() += 1);
            }
        }
        counts.values().any(|count| *count >= self.roster.majority())
    }

    fn update_evidence(&mut self, round: &Round, heard: usize, as_of: Option<Millis>) {
        let failed = self.nodes.iter().filter(|node| node.is_configured && node.has_failed);
        let could_reach_majority = heard + failed.count() >= self.roster.majority();
        let view = &mut self.view;
        if heard >= self.roster.majority() {
            view.quorum = Quorum::Reached;
            view.evidence = Evidence::Majority(MajorityTopics {
                as_of,
                is_current: true,
                steady_for: self.steady.as_ref().map(|(_, since)| round.began_at.since(*since)),
                moved_at: view.evidence.majority().and_then(|earlier| earlier.moved_at),
                scope: round.scope.clone(),
                topics: self.agreed.clone(),
            });
        } else if let Evidence::Majority(earlier) = &mut view.evidence {
            view.quorum = Quorum::Lost;
            earlier.is_current = false;
        } else if could_reach_majority && view.quorum != Quorum::OutOfReach {
            view.quorum = Quorum::Lost;
        } else {
            view.quorum = Quorum::OutOfReach;
            view.evidence = Evidence::OneNode;
        }
        self.is_active |= view.quorum == Quorum::Lost;
    }

    /// An advertised address need not be reachable if every node has a configured one.
    fn is_shown(&self, node: &SurveyedNode) -> bool {
        let is_known = node.is_configured || node.view.answered_at.is_some();
        (is_known || !self.roster.are_all_configured()) && !self.is_duplicate(node)
    }
}

/// How old a commit can be that no answering node shows. The followers of a leader that has stopped
/// learn of its last commits only when they elect another one.
fn hidden_period(may_be_electing: bool) -> Duration {
    if may_be_electing && !Sabotage::ElectionIgnored.is_on() {
        ELECTION_TIMEOUT + COMMIT_DELAY
    } else if Sabotage::CommitDelayIgnored.is_on() {
        Duration::ZERO
    } else {
        COMMIT_DELAY
    }
}

/// Notes for each partition when the majority last lacked it.
fn date_new_partitions(agreed: &mut AgreedTopics, earlier: Option<&MajorityTopics>) {
    let Some(earlier) = earlier else { return };
    for (name, topic) in agreed {
        let known = earlier.topics.get(name).filter(|it| it.created_at == topic.created_at);
        for (index, partition) in topic.partitions.iter_mut().enumerate() {
            partition.absent_at = match known.and_then(|topic| topic.partitions.get(index)) {
                Some(known) => known.absent_at,
                None => earlier.as_of.filter(|_| earlier.scope.contains(name)),
            };
        }
    }
}

#[cfg(test)]
mod tests;
