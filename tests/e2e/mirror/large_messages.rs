//! A mirror that has caught up does not read its last message again if that is large, and still
//! notices when the log is replaced.

use std::time::Duration;

use tidegate::loopback::{Message, ServerVersion};

use super::{Rig, THEN, each, limit, ready};
use crate::support::{Daemon, Loopbacks, Versions, eventually};

const MESSAGES: u64 = 8;
/// The command codes of a poll and of the requests that watch an idle topic.
const READS: [u32; 4] = [100, 201, 300, 301];
/// More than the bytes of any reply to those that has no message.
const EMPTY_REPLY_BYTES: u64 = 1024;

fn append(rig: &Rig, id: u64, size: u64) {
    let payload = vec![b'x'; size as usize].into();
    let user_headers = Vec::new().into();
    let message = Message { id: id.into(), origin_timestamp: THEN, payload, user_headers };
    rig.pair.up.append(&rig.topic, 0, &[message]);
}

fn received_bytes(daemon: &Daemon) -> Option<u64> {
    let status = daemon.status()?;
    status["clusters"].as_array()?.iter().find(|it| it["key"] == "up")?["received_bytes"].as_u64()
}

#[test]
fn each_is_received_less_than_twice_and_a_purge_followed_by_as_many_is_noticed() {
    let versions = [ServerVersion::V0_9, ServerVersion::V0_10];
    let cases = versions.map(|up| [20_000, 100_000, 1_200_000].map(|size| (up, size)));
    each(cases.as_flattened(), |&(up, size)| {
        let versions = Versions { up, ..Versions::chosen() };
        let Some(brokers) = Loopbacks::of("each_is_received_less", versions, 1) else { return };
        let rig = Rig::new(&brokers.pair, 1).with(|config| config.source("idle_interval", "50ms"));
        let mut daemon = rig.start();
        ready(&mut daemon);
        for id in 1..=MESSAGES {
            append(&rig, id, size);
            rig.ends_at(&mut daemon, 0, id);
            std::thread::sleep(Duration::from_millis(500));
        }
        let received = eventually(limit(), "the traffic", || {
            received_bytes(&daemon).filter(|bytes| *bytes >= MESSAGES * size)
        });
        let replies: u64 = READS.iter().map(|code| brokers.up.requests(*code)).sum();
        let most = 2 * MESSAGES * size + replies * EMPTY_REPLY_BYTES;
        assert!(received < most, "{received} bytes in {replies} replies");

        brokers.up.pause();
        brokers.up.purge(&rig.topic.stream, &rig.topic.topic).expect("a topic");
        (1..=MESSAGES).for_each(|id| append(&rig, 100 + id, size));
        brokers.up.resume();
        rig.reason(&mut daemon, 0, "history_changed");
        assert_eq!(rig.down_end(0), MESSAGES);
    });
}
