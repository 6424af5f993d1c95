//! Several provisioners between model clusters, with a model of the feeds that they start.

use super::*;
use crate::iggy_client::event::CallError;
use crate::iggy_wire::PartitionInfo;
use crate::iggy_wire::management::GroupInfo;

/// The wall clock at the start, in microseconds.
pub const EPOCH: u64 = 1_000_000_000_000;

/// The result of a call, if it is not the cluster's.
pub type Override = fn(&Request) -> Option<Result<Reply, Failure>>;

/// A topic of one partition.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub created_at: u64,
    /// The append time of each message.
    pub messages: Vec<u64>,
    pub groups: BTreeSet<String>,
    pub expiry: u64,
}

pub struct Daemon {
    pub machine: Provisioner,
    clusters: [usize; 2],
    /// The prefix of the copies, if a pattern matches everything.
    prefix: Option<&'static str>,
    /// The upstream position of each running feed, by topic index.
    pub feeds: BTreeMap<usize, usize>,
    pub notices: Vec<Notice>,
}

#[derive(Default)]
pub struct Fleet {
    pub clusters: [BTreeMap<String, Stored>; 3],
    pub daemons: Vec<Daemon>,
    /// Every call but the lookups.
    pub calls: Vec<Request>,
    pub fault: Option<Override>,
    mono: u64,
    creations: u64,
}

pub fn names(upstream: &str, downstream: &str) -> TopicPlan {
    TopicPlan {
        upstream: TopicName::new("s", upstream),
        downstream: TopicName::new("s", downstream),
    }
}

impl Fleet {
    pub fn now(&self) -> Now {
        Now { mono: Millis(self.mono), wall: UnixMicros(EPOCH + self.mono * 1000) }
    }

    pub fn create(&mut self, cluster: usize, topic: &str, messages: usize) -> &mut Stored {
        self.creations += 1;
        let now = self.now().wall.0;
        let created_at = now + self.creations;
        let messages = vec![now; messages];
        let stored = Stored { created_at, messages, ..Stored::default() };
        self.clusters[cluster].entry(topic.into()).insert_entry(stored).into_mut()
    }

    pub fn topic(&mut self, cluster: usize, topic: &str) -> &mut Stored {
        self.clusters[cluster].get_mut(topic).expect("a topic")
    }

    /// Starts a daemon that lists the topic `x`, or has a pattern with this prefix.
    pub fn start(&mut self, clusters: [usize; 2], prefix: Option<&'static str>) {
        self.start_with(clusters, prefix, &MirrorPlan::example(), (&[], &Default::default()));
    }

    pub fn start_with(
        &mut self,
        clusters: [usize; 2],
        prefix: Option<&'static str>,
        settings: &MirrorPlan,
        (saved, control): (&[FeedState], &ControlState),
    ) {
        let topics = prefix.map_or_else(|| vec![names("x", "x")], |_| Vec::new());
        let plan = MirrorPlan { topics, initial_offset: InitialOffset::Earliest, ..plan(&[]) };
        let MirrorPlan { sync_topic_options, start_time, .. } = *settings;
        let plan = Arc::new(MirrorPlan { sync_topic_options, start_time, ..plan });
        let seed = self.daemons.len() as u64;
        let machine = Provisioner::new(self.now(), plan, saved, control, seed);
        let (feeds, notices) = Default::default();
        self.daemons.push(Daemon { machine, clusters, prefix, feeds, notices });
    }

    /// Lets the daemons take turns in a seeded order, one request each.
    pub fn run(&mut self, seconds: u64, seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..seconds * 10 {
            let mut awake: Vec<usize> = (0..self.daemons.len()).collect();
            for turns in 0.. {
                assert!(turns < 1_000, "a provisioner never sleeps");
                let Some(place) = rng.choice(0..awake.len()) else { break };
                if !self.turn(awake[place]) {
                    awake.remove(place);
                }
            }
            self.mono += 100;
        }
    }

    /// Lets the only daemon make all the requests that it can, and then answers them, until it has
    /// no more. Returns the calls of each round trip.
    pub fn run_side_by_side(&mut self) -> Vec<Vec<Request>> {
        let now = self.now();
        let mut round_trips = Vec::new();
        loop {
            let mut asked = Vec::new();
            while let NextCall::Ask { topic, side, call } = self.daemons[0].machine.next_call(now) {
                asked.push((topic, self.daemons[0].clusters[side as usize], call));
            }
            if asked.is_empty() {
                return round_trips;
            }
            for (topic, cluster, call) in &asked {
                let answer = self.apply(*cluster, call).map_err(CallError::Failed);
                self.daemons[0].machine.handle_answer(now, topic, answer);
            }
            round_trips.push(asked.into_iter().map(|(_, _, call)| call).collect());
        }
    }

    /// Returns whether the daemon has made a request.
    fn turn(&mut self, index: usize) -> bool {
        let now = self.now();
        let Daemon { machine, clusters: [from, to], prefix, feeds, .. } = &mut self.daemons[index];
        let known: Vec<_> = machine.names.clone();
        for (topic, prefix) in self.clusters[*from].keys().zip(prefix.iter().cycle()) {
            let name = names(topic, &format!("{prefix}{topic}"));
            if !known.contains(&name) {
                machine.add_topics(now, &[name], &[], true);
            }
        }
        for (topic, position) in feeds {
            let TopicPlan { upstream, downstream } = &known[*topic];
            let new = self.clusters[*from][&*upstream.topic].messages[*position..].to_vec();
            *position += new.len();
            self.clusters[*to].get_mut(&*downstream.topic).expect("a copy").messages.extend(new);
        }
        let clusters = [*from, *to];
        let NextCall::Ask { topic, side, call } = machine.next_call(now) else { return false };
        let fault = self.fault.and_then(|fault| fault(&call));
        let answer = fault.unwrap_or_else(|| self.apply(clusters[side as usize], &call));
        self.calls.extend(Some(call).filter(is_check));
        let Daemon { machine, feeds, notices, .. } = &mut self.daemons[index];
        machine.handle_answer(now, &topic, answer.map_err(CallError::Failed));
        for output in machine.take_outputs() {
            match output {
                Output::Add(feed) => {
                    let position = feed.saved.map_or(0, |saved| saved.position);
                    feeds.insert(feed.topic, usize::try_from(position).expect("few messages"));
                }
                Output::Notice(notice) => notices.push(notice),
                _ => {}
            }
        }
        for ((topic, _), event) in machine.take_events() {
            feeds.retain(|it, _| *it != topic || !matches!(event, MirrorEvent::LoopDetected(_)));
        }
        true
    }

    fn apply(&mut self, cluster: usize, call: &Request) -> Result<Reply, Failure> {
        let reply = match call {
            Request::Topic { topic, .. } => {
                Reply::Topic(self.clusters[cluster].get(&**topic).map(describe))
            }
            Request::CreateTopic { topic, options, .. } => {
                let expiry = options.iter().find(|it| it.key == "message_expiry");
                self.create(cluster, topic, 0).expiry = expiry.map_or(0, number);
                Reply::Done
            }
            Request::DescribeTopicOptions => {
                Reply::Options(["message_expiry", "compression_algorithm"].map(option).into())
            }
            Request::Groups { topic, .. }
            | Request::CreateGroup { topic, .. }
            | Request::DeleteGroup { topic, .. }
            | Request::UpdateTopic { topic, .. }
            | Request::FirstSince { topic, .. } => {
                let stored = self.clusters[cluster].get_mut(&**topic);
                return manage(stored.ok_or(Failure::Refused(2010))?, call);
            }
            _ => Reply::Done,
        };
        Ok(reply)
    }

    /// The reasons of a daemon's findings.
    pub fn reasons(&self, daemon: usize) -> Vec<&'static str> {
        self.daemons[daemon].machine.findings().iter().map(|it| it.condition.reason).collect()
    }

    /// The topics of a cluster with their message counts.
    pub fn content(&self, cluster: usize) -> Vec<(&str, usize)> {
        self.clusters[cluster].iter().map(|(name, it)| (&**name, it.messages.len())).collect()
    }
}

fn option(key: &str) -> OptionInfo {
    OptionInfo { key: key.into() }
}

fn number(option: &TopicOption) -> u64 {
    option.value.parse().expect("a number")
}

fn manage(stored: &mut Stored, call: &Request) -> Result<Reply, Failure> {
    match call {
        Request::CreateGroup { group, .. } => {
            stored.groups.insert(group.to_string()).then_some(()).ok_or(Failure::Refused(5004))?;
        }
        Request::DeleteGroup { group, .. } => {
            stored.groups.take(&**group).ok_or(Failure::Refused(5003))?;
        }
        Request::UpdateTopic { options, .. } => stored.expiry = number(&options[0]),
        Request::FirstSince { time, .. } => {
            let first = (0..).zip(&stored.messages).find(|(_, at)| **at >= time.0);
            return Ok(Reply::Offset(first.map(|(offset, _)| offset)));
        }
        _ => {
            let group = |name: &String| GroupInfo {
                id: 0,
                name: name.clone(),
                members: 0,
                may_be_external: false,
            };
            return Ok(Reply::Groups(stored.groups.iter().map(group).collect()));
        }
    }
    Ok(Reply::Done)
}

fn describe(stored: &Stored) -> TopicInfo {
    let created_at = stored.created_at;
    let messages_count = stored.messages.len() as u64;
    let current_offset = messages_count.saturating_sub(1);
    TopicInfo {
        message_expiry: stored.expiry,
        options: Vec::new(),
        partitions: vec![PartitionInfo { id: 0, created_at, current_offset, messages_count }],
        ..info("", &ModelTopic { partitions: 1, created_at, options: Vec::new() })
    }
}
