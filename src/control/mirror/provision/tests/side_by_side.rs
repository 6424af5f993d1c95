//! Many topics of one provisioner, with their requests in flight together.

use super::fleet::{Fleet, names};
use super::*;

#[test]
fn five_hundred_topics_start_in_few_round_trips_and_each_mark_follows_its_creation() {
    let mut fleet = Fleet::default();
    fleet.start([0, 1], Some(""));
    let topics: Vec<String> = (0..500).map(|number| format!("t{number}")).collect();
    topics.iter().for_each(|topic| _ = fleet.create(0, topic, 1));
    let plans: Vec<_> = topics.iter().map(|topic| names(topic, topic)).collect();
    let now = fleet.now();
    fleet.daemons[0].machine.add_topics(now, &plans, &[], true);
    let round_trips = fleet.run_side_by_side();
    let outputs = fleet.daemons[0].machine.take_outputs();
    assert_eq!(outputs.iter().filter(|output| matches!(output, Output::Add(_))).count(), 500);
    assert!(round_trips.len() <= 150, "{} round trips", round_trips.len());
    let mut created_in = BTreeMap::new();
    for (number, calls) in round_trips.iter().enumerate() {
        for call in calls {
            match call {
                Request::CreateTopic { topic, .. } => {
                    assert_eq!(created_in.insert(topic, number), None, "{topic}");
                }
                Request::CreateGroup { topic, .. } => assert_eq!(number, created_in[topic] + 3),
                _ => {}
            }
        }
        let creations = created_in.values().filter(|created| **created == number).count();
        assert!(creations <= 16, "{creations} of {} calls", calls.len());
    }
    assert_eq!(round_trips[0].len(), 500, "all topics are looked up at once");
}
