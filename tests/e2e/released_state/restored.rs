//! The daemon continues the work of release 0.7.0, on brokers that hold what its servers held.
//!
//! `0.7.0.servers.json` has the topics of both clusters, with their messages and consumer groups.
//! Marks, receipts and dead letters are among them. A broker sets creation and append times itself,
//! so the saved times are replaced by the new ones. All other bytes are those of the release.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;
use serde_json::json;
use tidegate::batch::TopicName;
use tidegate::loopback::{Control, Message, Server, ServerOptions, StoredMessage};
use twox_hash::{XxHash3_64, XxHash3_128};

use super::{Upgrade, V0_7_0, await_reason, golden, source_status};
use crate::support::stage::limit;
use crate::support::{Daemon, Groups, eventually, throughout, when};

/// The time in `back.control` before which all messages of the leftover were appended.
const LEFTOVER_APPENDED_BEFORE: u64 = 1_799_148_148_273_561;
/// Longer than two rounds of discovery, or of the offset sync.
const TWO_ROUNDS: Duration = Duration::from_millis(2_500);

#[derive(Deserialize)]
struct SavedTopic {
    stream: String,
    topic: String,
    created_at: u64,
    /// The offsets of each group, by partition.
    groups: BTreeMap<String, Vec<Option<u64>>>,
    partitions: Vec<Vec<SavedMessage>>,
}

/// The id in hexadecimal, the origin time, the payload and the encoded headers.
#[derive(Deserialize)]
struct SavedMessage(String, u64, String, String);

/// Maps the times that the release has saved to those of the brokers.
#[derive(Default)]
struct Times(BTreeMap<u64, u64>);

impl Times {
    /// Replaces each time in the encodings of state files, of control files, and of names and JSON.
    fn replace(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        let encodings = |time: u64| {
            let varint = postcard::to_vec(&time).unwrap();
            [time.to_le_bytes().to_vec(), varint, time.to_string().into_bytes()]
        };
        for (&saved, &new) in &self.0 {
            for (saved, new) in encodings(saved).into_iter().zip(encodings(new)) {
                for at in 0..bytes.len() {
                    if bytes[at..].starts_with(&saved) {
                        bytes[at..at + saved.len()].copy_from_slice(&new);
                    }
                }
            }
        }
        bytes
    }

    /// The same in a file, whose checksums are renewed if it has any.
    fn replace_in_file(&self, path: &Path) {
        let mut bytes = self.replace(fs::read(path).unwrap());
        if path.extension().is_some_and(|it| it == "state" || it == "control") {
            let body_len = u64::from_le_bytes(bytes[16..24].try_into().unwrap());
            let body = XxHash3_128::oneshot(&bytes[64..][..usize::try_from(body_len).unwrap()]);
            bytes[32..48].copy_from_slice(&body.to_le_bytes());
            let header = XxHash3_64::oneshot(&bytes[..56]);
            bytes[56..64].copy_from_slice(&header.to_le_bytes());
        }
        fs::write(path, bytes).unwrap();
    }
}

struct Broker {
    control: Control,
    _server: Server,
}

impl Broker {
    /// A broker with these topics. Their creation times are added to `times`.
    fn restore(topics: &[SavedTopic], times: &mut Times) -> Broker {
        let server = Server::start(ServerOptions::default()).unwrap();
        let control = server.control();
        for SavedTopic { stream, topic, created_at, partitions, .. } in topics {
            assert!(control.create_topic(stream, topic, partitions.len().try_into().unwrap()));
            times.0.insert(*created_at, control.created_at(stream, topic).unwrap());
            for (partition, messages) in (0..).zip(partitions) {
                for SavedMessage(id, origin_timestamp, payload, headers) in messages {
                    let message = Message {
                        id: u128::from_str_radix(id, 16).unwrap(),
                        origin_timestamp: *origin_timestamp,
                        payload: payload.clone().into(),
                        user_headers: headers.clone().into(),
                    };
                    control.append(stream, topic, partition, &[message]).unwrap();
                }
            }
        }
        Broker { control, _server: server }
    }

    /// The names of marks need the `times` of both brokers.
    fn restore_groups(&self, topics: &[SavedTopic], times: &Times) {
        let mut groups = self.groups();
        for saved in topics {
            let topic = TopicName::new(&saved.stream, &saved.topic);
            for (name, offsets) in &saved.groups {
                let name = String::from_utf8(times.replace(name.clone().into_bytes())).unwrap();
                groups.create(&topic, &name);
                for (partition, offset) in (0..).zip(offsets) {
                    if let Some(offset) = offset {
                        groups.commit(&topic, &name, partition, *offset);
                    }
                }
            }
        }
    }

    fn groups(&self) -> Groups {
        Groups::at(&self.control.address().to_string())
    }

    /// Appends a message with the payload `later`.
    fn append_later(&self, stream: &str, topic: &str, partition: u32) {
        let message = Message {
            id: fastrand::u128(1..),
            origin_timestamp: unix_micros(),
            payload: "later".into(),
            user_headers: Vec::new().into(),
        };
        self.control.append(stream, topic, partition, &[message]).unwrap();
    }

    fn messages(&self, stream: &str, topic: &str, partition: u32) -> Vec<StoredMessage> {
        self.control.dump(stream, topic, partition, 0, u32::MAX).unwrap_or_default()
    }

    fn payloads(&self, stream: &str, topic: &str, partition: u32) -> Vec<String> {
        let text = |it: &StoredMessage| String::from_utf8_lossy(&it.payload).into_owned();
        self.messages(stream, topic, partition).iter().map(text).collect()
    }

    /// Waits for the message `later`, and returns the payloads before it.
    #[track_caller]
    fn await_later(&self, stream: &str, topic: &str, partition: u32) -> Vec<String> {
        eventually(limit(), &format!("the later message in {stream}/{topic}"), || {
            let mut payloads = self.payloads(stream, topic, partition);
            (payloads.pop()? == "later").then_some(payloads)
        })
    }
}

/// The state directory and the brokers `east` and `west`, as the release has left them.
fn restore() -> (Upgrade, [Broker; 2]) {
    let saved = fs::read(golden("0.7.0.servers.json")).unwrap();
    let saved: BTreeMap<String, Vec<SavedTopic>> = serde_json::from_slice(&saved).unwrap();
    let mut times = Times::default();
    let brokers = V0_7_0.clusters.map(|name| Broker::restore(&saved[name], &mut times));
    for (broker, name) in brokers.iter().zip(V0_7_0.clusters) {
        broker.restore_groups(&saved[name], &times);
    }
    times.0.insert(LEFTOVER_APPENDED_BEFORE, unix_micros());
    let upgrade = Upgrade::new(&V0_7_0, brokers.each_ref().map(|it| it.control.address()));
    for file in fs::read_dir(upgrade.home.state_dir()).unwrap() {
        times.replace_in_file(&file.unwrap().path());
    }
    (upgrade, brokers)
}

fn unix_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros().try_into().unwrap()
}

fn numbered(prefix: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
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

#[track_caller]
fn await_letters(daemon: &Daemon, waiting: u64) {
    eventually(limit(), &format!("{waiting} waiting letters"), || {
        let count = &source_status(daemon, "hooks")?["dead_letters"];
        when(count["waiting"] == waiting && count["expired"] == 0 && count["exact"] == true)
    });
}

#[test]
fn waiting_letters_are_counted_and_replayed_once() {
    let (upgrade, [_east, west]) = restore();
    let letters = west.messages("hooks", "dead", 0);
    assert_eq!(letters.len(), 7);
    let daemon = upgrade.start();
    await_letters(&daemon, 4);

    // The configuration now admits the three signups, and still refuses the spam.
    for replayed in [3, 0] {
        let report = upgrade.ask(&["dead-letters", "replay", "hooks"], 1);
        assert_eq!(json!([report["replayed"], report["kept"]]), json!([replayed, 1]), "{report}");
    }
    await_letters(&daemon, 1);
    let content = |it: &StoredMessage| (it.id, it.origin_timestamp, it.payload.clone());
    for (topic, offsets) in [("refund", [0, 2, 5]), ("signup", [1, 3, 6])] {
        let sent: Vec<_> = west.messages("hooks", topic, 0).iter().map(content).collect();
        assert_eq!(sent, offsets.map(|offset: usize| content(&letters[offset])), "{topic}");
    }
}
