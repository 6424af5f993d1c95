//! Partitions with nothing to copy are watched together.

use crate::iggy_client::event::Failure;

use super::*;

#[test]
fn many_idle_partitions_are_watched_together() {
    let mut w = world(32);
    w.start(32);
    w.run(2 * SECOND);
    let before = w.polls(32);
    w.run(10 * SECOND);
    let idle = w.polls(32) - before;
    assert!(idle <= 32, "{idle} polls in 10 s of idling");
    w.write(true, 17, 0, 5);
    let at = w.now;
    w.until("woken", |w| copied(w, 17, 5));
    assert!(w.now - at <= 220, "{} ms from write to ack", w.now - at);
}

#[test]
fn many_idle_topics_are_listed_together_and_the_one_with_news_is_found() {
    let topic = |number: u32| {
        let name = TopicName::new("orders", &format!("topic-{number}"));
        TopicPlan { upstream: name.clone(), downstream: name }
    };
    let mut w = World::new(MirrorPlan { topics: (0..40).map(topic).collect(), ..plan() });
    w.start_topics();
    w.run(10 * SECOND);
    let before = w.asked().topics;
    w.run(10 * SECOND);
    let looks = w.asked().topics - before;
    assert!(looks <= 40, "{looks} looks in 10 s of idling; one by one they are 8,000");
    w.write(true, 0, 0, 5);
    let at = w.now;
    w.until("woken", |w| copied(w, 0, 5));
    assert!(w.now - at <= 220, "{} ms from write to ack", w.now - at);
}

/// The reserve has room for eight lists at once: every stream has its turn.
#[test]
fn idle_topics_of_many_streams_are_all_listed() {
    let topic = |number: u32| {
        let name = TopicName::new(&format!("stream-{}", 20 - number / 5), &number.to_string());
        TopicPlan { upstream: name.clone(), downstream: name }
    };
    let mut w = World::new(MirrorPlan { topics: (0..100).map(topic).collect(), ..plan() });
    w.start_topics();
    for round in 0..5 {
        w.run(10 * SECOND);
        w.write(true, 0, round, 1);
        let at = w.now;
        w.until("woken", |w| copied(w, 0, round + 1));
        assert!(w.now - at <= 400, "{} ms from write to ack", w.now - at);
    }
}

#[test]
fn topics_are_looked_at_one_by_one_while_their_list_fails() {
    let topic = |number: u32| {
        let name = TopicName::new("orders", &format!("topic-{number}"));
        TopicPlan { upstream: name.clone(), downstream: name }
    };
    for failure in [Failure::Refused(1), Failure::TimedOut, Failure::Malformed("a name".into())] {
        let mut w = World::new(MirrorPlan { topics: (0..10).map(topic).collect(), ..plan() });
        w.lists_fail = Some(failure);
        w.start_topics();
        for round in 0..3 {
            w.run(7 * SECOND);
            w.write(true, 0, round, 1);
            let at = w.now;
            w.until("woken", |w| copied(w, 0, round + 1));
            assert!(w.now - at <= 220, "{} ms from write to ack", w.now - at);
        }
        w.lists_fail = None;
        w.run(10 * SECOND);
        let before = w.asked().topics;
        w.run(10 * SECOND);
        assert!(w.asked().topics - before <= 10, "the list stands in for them again");
    }
}

#[test]
fn a_message_every_second_is_found_soon_and_costs_a_distant_partition_few_polls() {
    let mut w = world(1);
    w.latency = 40;
    w.start(1);
    let mut longest = 0;
    let mut before = 0;
    for n in 0..30 {
        if n == 10 {
            longest = 0;
            before = w.polls(1);
        }
        w.run(SECOND + Duration::from_millis(n * 7));
        let begun = w.now;
        w.write(true, 0, n, 1);
        w.until("copied", |w| copied(w, 0, n + 1));
        longest = longest.max(w.now - begun);
    }
    // The pause between lookups, and the replies to two lookups, the poll and the send.
    assert!(longest <= 50 + 4 * 40, "{longest} ms from write to ack");
    let polls = w.polls(1) - before;
    assert!(polls <= 2 * 20, "{polls} polls for 20 messages");
}
