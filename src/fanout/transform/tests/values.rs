//! Patterns in a mapping, and topics that are named after a value.

use super::*;
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::fanout::group::Content;

const HEAD: &str = "route.topic_field = 'k'\nroute.default_stream = 's'\n";
const TEMPLATE: &str = "route.topic_template = 'e.{value}'\n";

impl Rig {
    fn append(&mut self, payload: &str) {
        let mut writer = BatchWriter::new(&mut self.producer, usize::MAX, false);
        let Ok(()) = writer.append(&self.route, Bytes(2, payload.as_bytes()));
    }

    /// Closes the batch, and returns the topic of each message. That of a dead letter is followed
    /// by the topic to which a replay under `replayed_by` would send it.
    fn written_topics(&mut self, replayed_by: &Arc<DeliveryPlan>) -> Vec<String> {
        let mut topics = Vec::new();
        for group in self.producer.open_batch.close_batch() {
            let Content::Batch(batch) = &group.content else { continue };
            let topic = &self.producer.destinations.at(group.dest).topic.topic;
            for message in batch.messages() {
                let letter = DeadLetterMessage::parse(message.payload(), message.user_headers());
                topics.push(match letter.route(replayed_by) {
                    Ok((to, _)) => format!("{topic} {}", to.topic),
                    Err(_) => topic.to_string(),
                });
            }
        }
        topics
    }
}

#[test]
fn a_key_precedes_the_longest_pattern_and_that_precedes_the_template() {
    let mapping = "route.mapping = { 'c.*' = 'short', 'c.card.*' = 'long', '*.x' = 'tie', \
                   'c.card.new' = 'exact' }";
    let mut rig = Rig::new(&format!("{HEAD}{TEMPLATE}{DEFAULT}{mapping}"));
    let plan = rig.producer.plan.clone();
    for (value, topic) in [
        ("c.card.new", "exact"),
        ("c.card.old", "long"),
        ("c.new", "short"),
        ("c.x", "tie"),
        ("order:paid", "e.order:paid"),
        ("", "rest"),
        (" ", "rest"),
    ] {
        rig.append(&json!({ "k": value }).to_string());
        assert_eq!(rig.written_topics(&plan), [topic]);
    }
}

#[test]
fn the_template_applies_before_and_after_a_split() {
    let split = "split.path = 'all'\n";
    for (lines, expected) in [
        (format!("{split}{HEAD}{TEMPLATE}"), ["e.a", "e.7"]),
        (format!("{HEAD}{TEMPLATE}{split}"), ["e.outer", "e.outer"]),
    ] {
        let mut rig = Rig::new(&lines);
        let plan = rig.producer.plan.clone();
        rig.append(r#"{"k":"outer","all":[{"k":"a"},{"k":7}]}"#);
        assert_eq!(rig.written_topics(&plan), expected);
    }
}

#[test]
fn a_delete_and_a_truncate_reach_the_topics_of_their_rows() {
    let mut rig = Rig::new(&format!("{HEAD}{TEMPLATE}"));
    let plan = rig.producer.plan.clone();
    rig.append(r#"{"k":"a"}"#);
    let mut writer = BatchWriter::new(&mut rig.producer, usize::MAX, false);
    let pinned = writer.route_like(&rig.route, Bytes(2, br#"{"k":"b"}"#)).unwrap();
    let Ok(()) = writer.append(&pinned, Bytes(4, b"{}"));
    let Ok(()) = writer.append_to_every_partition(&rig.route, Bytes(6, b"{}"));
    assert_eq!(rig.written_topics(&plan), ["e.a", "e.b", "e.a", "e.b"]);
}

#[test]
fn a_refused_message_is_replayed_to_its_topic_even_without_its_value() {
    let admission = "[sources.x.routing.admission]\nmode = 'denylist'\n\
                     denylist = [{ stream = 's', topic = 'e.*' }]\n\
                     on_admission_failure = 'dead_letter'\n\
                     dead_letter = { stream = 's', topic = 'dead' }";
    for removal in ["", "delete_fields.fields = ['k']\n", "delete_fields.fields = ['other']\n"] {
        let lines = format!("{HEAD}{TEMPLATE}{DEFAULT}route.mapping.'c.*' = 'e.all'\n{removal}");
        let mut rig = Rig::new(&format!("{lines}{admission}"));
        rig.append(r#"{"k":"a"}"#);
        rig.append(r#"{"k":"c.new"}"#);
        rig.append(&json!({ "k": "x".repeat(300) }).to_string());
        let mut writer = BatchWriter::new(&mut rig.producer, usize::MAX, false);
        let pinned = writer.route_like(&rig.route, Bytes(2, br#"{"k":"old"}"#)).unwrap();
        let Ok(()) = writer.append(&pinned, Bytes(4, b"{}"));
        let topics = rig.written_topics(&Rig::new(&lines).producer.plan);
        assert_eq!(topics, ["dead e.a", "dead e.all", "dead", "dead e.old"], "{removal}");
    }
}
