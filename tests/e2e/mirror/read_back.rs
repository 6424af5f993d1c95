//! A destination that acks and counts messages, and does not return them.

use tidegate::loopback::{Fault, Message, Scope, Times};

use super::{Rig, THEN, loopbacks, ready, text};
use crate::support::Advice;

/// Carries out the first remedy of UNREADABLE_BALANCED_COPY.
#[test]
fn balanced_copies_and_large_messages_are_read_back_too() {
    let cases =
        [("balanced", 10), ("preserve", 1_200_000), ("preserve", 5 << 20), ("balanced", 5 << 20)];
    for (partitions, size) in cases {
        let Some(brokers) = loopbacks("unreadable copies of every kind") else { return };
        let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("partitions", partitions));
        let mut daemon = rig.start();
        ready(&mut daemon);
        brokers.down.fault(
            Fault::WrongRange { from: 1 << 40 },
            Scope::polls(),
            Times::UntilCleared,
        );
        let payload = vec![b'x'; size].into();
        let user_headers = Vec::new().into();
        let message = Message { id: 1, origin_timestamp: THEN, payload, user_headers };
        rig.pair.up.append(&rig.topic, 0, &[message.clone(), message]);
        let feed = rig.reason(&mut daemon, 0, "diverged");
        assert!(text(&feed["detail"]).contains("acks messages that it does not return"), "{feed}");
        daemon.stop();
        brokers.down.clear_all();
        let mut daemon = rig.start();
        let advice = Advice::of(&rig.source_reason(&mut daemon, "diverged"));
        let advice = advice.choose("delete the topic on");
        rig.pair.down.delete_topic(&rig.topic);
        let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
        rig.reason(&mut daemon, 0, "");
        rig.ends_at(&mut daemon, 0, 2);
    }
}

#[test]
fn a_copy_that_cannot_be_read_back_stops_until_it_is_refilled() {
    let Some(brokers) = loopbacks("unreadable copy") else { return };
    let rig = Rig::new(&brokers.pair, 1);
    let mut daemon = rig.start();
    ready(&mut daemon);
    let beyond_the_end = Fault::WrongRange { from: 1 << 40 };
    brokers.down.fault(beyond_the_end, Scope::polls(), Times::UntilCleared);
    rig.write(0, 0..20);
    let feed = rig.reason(&mut daemon, 0, "diverged");
    assert!(text(&feed["detail"]).contains("acks messages that it does not return"), "{feed}");
    daemon.stop();

    // A server returns its newest messages from memory, so equal tails do not end the stop.
    brokers.down.clear_all();
    let mut daemon = rig.start();
    let advice = Advice::of(&rig.source_reason(&mut daemon, "diverged"));
    let advice = advice.choose("delete the topic on");
    rig.pair.down.delete_topic(&rig.topic);
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.reason(&mut daemon, 0, "");
    rig.copied(&mut daemon);
    rig.assert_exact();
}

/// Carries out the first remedy of BALANCED_COPY_LOST.
#[test]
fn a_lost_balanced_copy_is_refilled_and_never_rebuilt() {
    let Some(brokers) = loopbacks("a lost balanced copy") else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("partitions", "balanced"));
    let mut daemon = rig.start();
    ready(&mut daemon);
    rig.write(0, 0..10);
    rig.ends_at(&mut daemon, 0, 10);
    rig.pair.down.delete_topic(&rig.topic);
    let feed = rig.reason(&mut daemon, 0, "destination_lost");
    assert!(!text(&feed["advice"]).contains("rebuild"), "{feed}");
    let advice = Advice::of(&feed).choose("copy everything");
    let mut daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.reason(&mut daemon, 0, "");
    rig.ends_at(&mut daemon, 0, 10);
    daemon.stop();
}
