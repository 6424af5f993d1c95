//! Who has the places under `max_destinations`.

use super::*;

type Saved = BTreeMap<TopicName, u64>;

const LETTERS: &str =
    "on_admission_failure = 'dead_letter'\ndead_letter = { stream = 's', topic = 'dead' }";

/// A source with `limit` places, which has used these existing topics, the oldest first.
fn restarted(limit: u32, more: &str, used: &[&str]) -> (World, Saved) {
    let lines = format!("[sources.shop.routing.admission]\nmax_destinations = {limit}\n{more}");
    let mut world = World::new(&routed(&lines));
    let saved = Saved::from_iter(used.iter().map(|it| TopicName::new("s", it)).zip(1..));
    world.topics.extend(saved.keys().map(|name| (name.to_string(), vec![Vec::new()])));
    world.producer.restore_places(world.now, &saved);
    (world, saved)
}

impl World {
    fn next_round(&mut self) {
        self.now = self.now + Duration::from_secs(3);
        self.producer.handle_timeout(self.now);
        self.run();
    }

    fn placed(&self) -> Vec<&str> {
        let entries = self.producer.destinations.all().map(|(_, entry)| entry);
        let placed = entries.filter(|it| it.is_live() && *it.topic.stream == *"s");
        placed.map(|entry| &*entry.topic.topic).collect()
    }
}

#[test]
fn an_established_topic_keeps_its_place_against_names_that_come_first() {
    let (mut world, _) = restarted(2, "", &["orders"]);
    world.batch(&[(1, "x"), (2, "y"), (3, "orders")]);
    world.run();
    assert_eq!((world.ids("s/orders"), world.ids("s/x")), (vec![3], vec![1]));
    assert_eq!(world.reasons(), [("cap", "s/y".to_owned())]);
    assert!(world.producer.describe_places().ends_with("2, names that wait for one: 1"));
}

#[test]
fn topics_above_the_limit_keep_their_places() {
    let (mut world, _) = restarted(2, "", &["z", "m", "a"]);
    assert_eq!(world.placed(), ["a", "m", "z"]);
    assert!(world.told().contains("no new topic gets one"));
    world.batch(&[(1, "x"), (2, "a")]);
    world.run();
    assert_eq!((world.ids("s/a"), world.reasons()), (vec![2], vec![("cap", "s/x".to_owned())]));
}

#[test]
fn a_new_dead_letter_topic_displaces_none_and_a_refused_topic_has_no_place() {
    let letters = "on_admission_failure = \"dead_letter\"\n\
                   dead_letter = { stream = \"d\", topic = \"dead\" }";
    assert_eq!(restarted(2, letters, &["a", "b"]).0.placed(), ["a", "b"]);
    let deny = "mode = \"denylist\"\ndenylist = [{ stream = \"s\", topic = \"retry.*\" }]";
    assert_eq!(restarted(2, deny, &["retry.1", "retry.2", "a"]).0.placed(), ["a"]);
}

#[test]
fn a_topic_that_the_routing_cannot_name_has_no_place() {
    let saved = Saved::from(
        [("s", "e.a"), ("s", "a"), ("t", "e.a")]
            .map(|(stream, topic)| (TopicName::new(stream, topic), 1)),
    );
    let columns = "topic_column = \"topic\"\ndefault_stream = \"t\"\ndefault_topic = \"x\"";
    let mut world = World::new(&plan(&format!("[sources.shop.routing]\n{columns}")));
    world.producer.restore_places(world.now, &saved);
    let restored = world.producer.destinations().into_iter().filter(|it| it.state == "idle");
    assert_eq!(Vec::from_iter(restored.map(|it| it.topic.to_string())), ["t/e.a"]);
}

#[test]
fn the_place_of_a_deleted_topic_goes_to_the_waiting_name_that_came_first() {
    let (mut world, _) = restarted(1, "", &[]);
    world.batch(&[(1, "a"), (2, "c"), (3, "b")]);
    world.batch(&[(4, "c")]);
    world.next_round();
    assert_eq!(world.placed(), ["a"]);
    world.topics.remove("s/a");
    world.next_round();
    world.batch(&[(5, "c"), (6, "a")]);
    world.run();
    assert_eq!((world.placed(), world.ids("s/c")), (vec!["c"], vec![2, 4, 5]));
    assert!(!world.topics.contains_key("s/a"), "it waits like a new name");
    for next in ["a", "b"] {
        world.topics.clear();
        world.next_round();
        assert_eq!(world.placed(), [next]);
    }
    assert_eq!((world.ids("s/b"), world.producer.is_empty()), (vec![3], true));
}

#[test]
fn a_topic_that_was_deleted_meanwhile_frees_its_place_before_a_message_can_be_refused() {
    let (mut world, mut saved) = restarted(3, LETTERS, &["a", "b", "dead"]);
    world.topics.remove("s/a");
    assert!(world.producer.is_counting_places(world.now));
    world.next_round();
    assert!(!world.producer.is_counting_places(world.now));
    assert!(!world.topics.contains_key("s/a"), "a probe creates nothing");
    world.batch(&[(1, "c")]);
    world.run();
    assert_eq!(world.placed(), ["dead", "b", "c"]);
    assert!(world.producer.update_saved_topics(world.now, &mut saved));
    world.producer.trim_saved_topics(&mut saved, 4096);
    assert_eq!(Vec::from_iter(saved.keys().map(|it| &*it.topic)), ["b", "c", "dead"]);
}

#[test]
fn a_topic_that_a_starting_server_did_not_show_gets_its_place_back() {
    let (mut world, _) = restarted(1, "", &["orders"]);
    let log = world.topics.remove("s/orders").unwrap();
    world.batch(&[(1, "x")]);
    world.next_round();
    world.batch(&[(2, "orders")]);
    world.topics.insert("s/orders".into(), log);
    world.next_round();
    assert_eq!((world.ids("s/x"), world.ids("s/orders")), (vec![1], vec![2]));
}

#[test]
fn a_full_state_file_keeps_the_oldest_topics() {
    let (world, mut saved) = restarted(5, "", &["z", "m", "a"]);
    world.producer.trim_saved_topics(&mut saved, 2);
    assert_eq!(Vec::from_iter(saved.keys().map(|it| &*it.topic)), ["m", "z"]);
}

#[test]
fn a_topic_of_a_former_template_has_no_place() {
    let plan = crate::config::rules::tests::file_source("[[rules]]\ntopic = 'new.{field.t}'");
    let can_choose = |topic| plan.can_choose(&TopicName::new("s", topic));
    assert!(can_choose("new.a") && !can_choose("old.a"));
}

#[test]
fn a_numeric_name_is_held_even_if_an_earlier_run_has_used_it() {
    let (mut world, _) = restarted(5, "on_admission_failure = 'drop'", &["7"]);
    world.batch(&[(1, "7"), (2, "+8"), (3, "a")]);
    world.run();
    assert_eq!((world.placed(), world.ids("s/7")), (vec!["a"], vec![]));
    assert!(!world.topics.contains_key("s/+8"));
    assert!(world.reasons().contains(&("numeric_name", "s/7".to_owned())));
}
