//! The daemon continues the work of release 0.7.0, on brokers that hold what its servers held.

use std::time::Duration;

use serde_json::json;
use tidegate::batch::TopicName;
use tidegate::loopback::StoredMessage;

use super::servers::{Broker, numbered, restore_brokers, unix_micros};
use super::{Upgrade, V0_7_0, await_letters, await_reason, source_status};
use crate::support::stage::limit;
use crate::support::{eventually, throughout, when};

/// The time in `back.control` before which all messages of the leftover were appended.
const LEFTOVER_APPENDED_BEFORE: u64 = 1_799_148_148_273_561;
/// Longer than two rounds of discovery, or of the offset sync.
const TWO_ROUNDS: Duration = Duration::from_millis(2_500);

/// The state directory and the brokers `east` and `west`, as the release has left them.
fn restore() -> (Upgrade, [Broker; 2]) {
    let (brokers, mut times) = restore_brokers(V0_7_0.version, V0_7_0.clusters);
    times.0.insert(LEFTOVER_APPENDED_BEFORE, unix_micros());
    let upgrade = Upgrade::new(&V0_7_0, brokers.each_ref().map(|it| it.control.address()));
    times.replace_in_files(&upgrade.home.state_dir());
    (upgrade, brokers)
}

#[test]
fn followed_histories_continue_and_translate_the_offsets_of_groups() {
    let (upgrade, [east, west]) = restore();
    let offsets = [("purged", 3), ("recreated", 4)];
    for (topic, offset) in offsets {
        east.append_later("live", topic, 0);
        east.groups().commit(&TopicName::new("live", topic), "billing", 0, offset);
    }
    let _daemon = upgrade.start();
    for (topic, offset) in offsets {
        let both_histories = [numbered("old", 10), numbered("new", 5)].concat();
        assert_eq!(west.await_later("live", topic, 0), both_histories, "{topic}");
        let (mut groups, topic) = (west.groups(), TopicName::new("live", topic));
        eventually(limit(), "an offset in the second history", || {
            when(groups.offset(&topic, "billing", 0) == Some(10 + offset))
        });
    }
}

#[test]
fn receipts_tell_synced_offsets_from_a_clients_and_name_skipped_messages() {
    let (upgrade, [east, west]) = restore();
    let orders = TopicName::new("live", "orders");
    let (mut up, mut down) = (east.groups(), west.groups());
    let mut offsets = || ["billing", "audit", "drill"].map(|it| down.offset(&orders, it, 0));
    // The sync has stored the first two, and a client the third.
    assert_eq!(offsets(), [Some(6), Some(8), Some(5)]);
    // These changes precede the start, so that no new receipt can decide on them.
    up.commit(&orders, "billing", 0, 2);
    up.delete(&orders, "audit");
    up.commit(&orders, "drill", 0, 9);

    let daemon = upgrade.start();
    let followed = [Some(2), None, Some(5)];
    eventually(limit(), "the rewind and the deletion", || when(offsets() == followed));
    throughout(TWO_ROUNDS, "the client's offset stays", || offsets() == followed);
    eventually(limit(), "the warning about the messages that the purge has skipped", || {
        let warnings = source_status(&daemon, "dr")?["readiness"]["warnings"].to_string();
        when(warnings.contains("live/purged") && warnings.contains("offsets 5 to 9"))
    });
}

#[test]
fn what_a_failback_has_left_out_stays_out() {
    let (upgrade, [east, west]) = restore();
    let kept = [numbered("old", 10), numbered("west", 3)].concat();
    let before = [("kept", 0, kept), ("emptied", 0, vec![]), ("emptied", 1, numbered("new", 5))];
    let _daemon = upgrade.start();
    for (topic, partition, _) in &before {
        west.append_later("site", topic, *partition);
    }
    for (topic, partition, payloads) in before {
        assert_eq!(east.await_later("site", topic, partition), payloads, "{topic} {partition}");
    }

    assert_eq!(west.payloads("site", "gone", 0), numbered("old", 10));
    let is_missing = || east.control.partitions("site", "gone").is_err();
    throughout(TWO_ROUNDS, "the deleted topic is not created", is_missing);
    west.append_later("site", "gone", 0);
    assert_eq!(east.await_later("site", "gone", 0), [""; 0]);
}

#[test]
fn an_order_to_copy_again_is_carried_out_once_beside_a_stopped_topic() {
    let (upgrade, [east, west]) = restore();
    let twice = [numbered("old", 10), numbered("old", 10)].concat();
    let daemon = upgrade.start();
    eventually(limit(), "the second copy", || when(west.payloads("jobs", "again", 0) == twice));
    daemon.stop();

    east.append_later("jobs", "again", 0);
    let daemon = upgrade.start();
    assert_eq!(west.await_later("jobs", "again", 0), twice);
    await_reason(&daemon, "held", &TopicName::new("jobs", "busy"), "nonempty_destination");
    assert_eq!(west.payloads("jobs", "busy", 0), numbered("foreign", 2));
}

#[test]
fn waiting_letters_are_counted_and_replayed_once() {
    let (upgrade, [_east, west]) = restore();
    let letters = west.messages("hooks", "dead", 0);
    assert_eq!(letters.len(), 7);
    let daemon = upgrade.start();
    await_letters(&daemon, "hooks", 4);

    // The configuration now admits the three signups, and still refuses the spam.
    for replayed in [3, 0] {
        let report = upgrade.ask(&["dead-letters", "replay", "hooks"], 1);
        assert_eq!(json!([report["replayed"], report["kept"]]), json!([replayed, 1]), "{report}");
    }
    await_letters(&daemon, "hooks", 1);
    let content = |it: &StoredMessage| (it.id, it.origin_timestamp, it.payload.clone());
    for (topic, offsets) in [("refund", [0, 2, 5]), ("signup", [1, 3, 6])] {
        let sent: Vec<_> = west.messages("hooks", topic, 0).iter().map(content).collect();
        assert_eq!(sent, offsets.map(|offset: usize| content(&letters[offset])), "{topic}");
    }
}
