//! The creation of the topics of one stream, against a model of how a server gives out ids.

use super::*;
use crate::iggy_client::admin::testing::{QueuedAdmin, run_by_round_trips};
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{TopicInfo, TopicOption};

const BAD_OPTION: u32 = 1019;

/// The name and the partition count of each topic, by id.
type Topics = BTreeMap<u32, (String, u32)>;

#[derive(Default)]
struct Servers {
    up: Topics,
    down: Topics,
    /// The destination refuses topics without partitions.
    refuses_placeholders: bool,
    /// The connection is lost after this many further changes.
    changes_left: Option<usize>,
    /// After each of these numbers of changes, the server is too busy for one.
    busy_after: BTreeSet<usize>,
    changes: usize,
    round_trips: usize,
}

fn topics(ids: impl IntoIterator<Item = u32>) -> Topics {
    ids.into_iter().map(|id| (id, (format!("t{id}"), 1))).collect()
}

fn refused(code: u32) -> Answer {
    Err(CallError::Failed(Failure::Refused(code)))
}

fn info((name, partitions_count): &(String, u32)) -> TopicInfo {
    TopicInfo {
        name: name.clone(),
        created_at: 1,
        partitions_count: *partitions_count,
        message_expiry: 0,
        compression: 1,
        max_size: 0,
        size: 0,
        messages_count: 0,
        options: Vec::new(),
        partitions: Vec::new(),
    }
}

impl Servers {
    fn answer(&mut self, side: usize, call: &Request) -> Answer {
        let listed = [&self.up, &self.down][side];
        match call {
            _ if self.changes_left == Some(0) => return Err(CallError::Failed(Failure::Lost)),
            Request::TopicIds { .. } => {
                return Ok(Reply::Ids(listed.iter().map(|(id, it)| (*id, it.0.clone())).collect()));
            }
            Request::Topics { .. } => {
                return Ok(Reply::Topics(listed.values().map(info).collect()));
            }
            _ if self.busy_after.remove(&self.changes) => return refused(57),
            Request::CreateTopic { options, .. } if !options.is_empty() => {
                return refused(BAD_OPTION);
            }
            Request::CreateTopic { partitions: 0, .. } if self.refuses_placeholders => {
                return refused(2015);
            }
            Request::CreateTopic { topic, .. } if listed.values().any(|it| *it.0 == **topic) => {
                return refused(2013);
            }
            Request::CreateTopic { topic, partitions, .. } => {
                let id = (0..u32::MAX).find(|id| !listed.contains_key(id)).unwrap();
                self.down.insert(id, (topic.to_string(), *partitions));
            }
            Request::DeleteTopic { topic, .. } => self.down.retain(|_, it| *it.0 != **topic),
            other => panic!("{other:?}"),
        }
        assert_eq!(side, 1, "upstream is only read");
        self.changes += 1;
        self.changes_left = self.changes_left.map(|left| left - 1);
        Ok(Reply::Done)
    }

    /// Creates the batches in one turn, and returns the names whose creation has failed. A name
    /// that begins with `bad` has an option that the server refuses.
    fn create(&mut self, batches: &[Vec<String>]) -> Vec<String> {
        let [up, down] = &["east", "west"].map(QueuedAdmin::new);
        let scope = IdScope::Topics("s".into());
        let call = |name: &String| {
            let option = TopicOption { key: "max_topic_size".into(), value: "1".into() };
            let options = Vec::from_iter(name.starts_with("bad").then_some(option));
            let topic: Arc<str> = name.as_str().into();
            let key = (scope.clone(), topic.clone());
            (key, Request::CreateTopic { stream: "s".into(), topic, partitions: 1, options })
        };
        let work = async {
            let mut turn = CreationTurn::begin(up, down).await;
            turn.list([scope.clone()].into()).await.unwrap();
            let mut failed = Vec::new();
            for batch in batches {
                if !turn.has_listed(&scope) {
                    break;
                }
                let answers = turn.create(&batch.iter().map(call).collect()).await;
                assert_eq!(answers.len(), batch.len());
                failed
                    .extend(answers.iter().filter(|it| it.1.is_err()).map(|it| it.0.1.to_string()));
            }
            let _ = turn.end([scope.clone()].into()).await;
            failed
        };
        run_by_round_trips(&[up, down], work, |calls| {
            self.round_trips += 1;
            for (side, queued) in calls {
                let answer = self.answer(side, &queued.call);
                queued.answer(answer);
            }
        })
    }

    fn create_all(&mut self) -> Vec<String> {
        self.create(&[self.up.values().map(|it| it.0.clone()).collect()])
    }
}

#[test]
fn topics_get_their_ids_in_any_order_and_after_an_interruption_or_a_busy_server_at_any_change() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let up = topics((0..20).filter(|_| rng.bool()));
        let mut names: Vec<String> = up.values().map(|it| it.0.clone()).collect();
        rng.shuffle(&mut names);
        let batches: Vec<_> = names.chunks(rng.usize(1..6)).map(<[_]>::to_vec).collect();
        let mut servers =
            Servers { up, changes_left: Some(rng.usize(1..50)), ..Servers::default() };
        servers.create(&batches);
        servers.changes_left = None;
        assert_eq!(servers.create(&batches), [""; 0], "seed {seed}");
        assert_eq!(servers.down, servers.up, "seed {seed}");

        let busy_after = (0..3).map(|_| rng.usize(..40)).collect();
        let mut servers = Servers { up: servers.up, busy_after, ..Servers::default() };
        assert_eq!(servers.create(&batches), [""; 0], "seed {seed}");
        assert_eq!(servers.down, servers.up, "seed {seed}");
    }
}

#[test]
fn only_holes_cost_requests_and_hundreds_of_topics_take_few_round_trips() {
    let mut servers =
        Servers { up: topics((0..600).filter(|id| id % 6 != 2)), ..Servers::default() };
    servers.create_all();
    assert_eq!(servers.down, servers.up);
    assert_eq!(servers.changes, 500 + 2 * 100);
    assert!(servers.round_trips <= 16, "{}", servers.round_trips);
}

#[test]
fn a_refused_topic_shifts_no_other() {
    let mut servers = Servers { up: topics(0..5), ..Servers::default() };
    servers.up.insert(2, ("bad".into(), 1));
    assert_eq!(servers.create_all(), ["bad"]);
    assert_eq!(servers.down, topics([0, 1, 3, 4]));
}

#[test]
fn a_taken_id_displaces_only_its_own_topic_and_nothing_with_partitions_is_deleted() {
    let foreign = (1, ("tidegate.placeholder.1".to_owned(), 3));
    let mut servers =
        Servers { up: topics(0..4), down: [foreign.clone()].into(), ..Servers::default() };
    assert_eq!(servers.create_all(), [""; 0]);
    let mut expected = topics([0, 2, 3]);
    expected.extend([foreign, (4, ("t1".to_owned(), 1))]);
    assert_eq!(servers.down, expected);
}

#[test]
fn a_topic_whose_id_is_out_of_reach_is_created_anyway() {
    for (id, refuses_placeholders) in [(MAX_PLACEHOLDERS, false), (3, true)] {
        let mut servers = Servers { up: topics([id]), refuses_placeholders, ..Servers::default() };
        assert_eq!(servers.create_all(), [""; 0]);
        assert_eq!(servers.down, [(0, (format!("t{id}"), 1))].into());
    }
}
