//! A destination that acks and counts messages, and does not return them.

use tidegate::loopback::{Fault, Scope, Times};

use super::{Rig, loopbacks, ready, text};
use crate::support::Advice;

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
