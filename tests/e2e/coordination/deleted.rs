//! A deleted topic leaves the group's units, and its name can be used again.

use tidegate::batch::TopicName;

use super::{Rig, SOURCE};
use crate::support::fleet::{ALL, LONG_LEASE};
use crate::support::{Config, Workload, compare};

/// Creates a topic with `count` messages in each of three partitions, and waits for its copy.
fn create_and_copy(rig: &mut Rig, topic: &TopicName, count: u64) {
    let workload = Workload::new(count);
    let pair = &rig.pair;
    pair.up.create_topic(topic, 3);
    for partition in 0..3 {
        let messages = Vec::from_iter((0..count).map(|it| workload.message(partition, it, 1)));
        pair.up.append(topic, partition, &messages);
    }
    rig.fleet.until("the copy", |_| pair.down.total(topic, 3) >= 3 * count);
    let report = compare(&*pair.up, topic, &*pair.down, topic, 3);
    assert!(report.is_exact(), "{report}");
}

#[test]
fn a_retired_topic_has_no_units_and_is_copied_anew_once_its_copy_is_deleted() {
    let mut rig = Rig::new(LONG_LEASE, 3);
    let job = TopicName::new(&rig.topic.stream, "job");
    rig.create_topic();
    rig.configure(&ALL, &Config::new(&rig.pair).pattern(&rig.topic.stream, "*"));
    let writer = rig.write(3);
    rig.start_all();
    create_and_copy(&mut rig, &job, 10);
    rig.fleet.until("two feeds on each member", |fleet| {
        ALL.iter().all(|member| super::feeds(fleet, *member).len() == 2)
    });

    rig.pair.up.delete_topic(&job);
    rig.shared_by(&ALL);
    rig.fleet.until("three units", |fleet| fleet.source(0, SOURCE)["units"]["total"] == 3);
    // Each member then knows from etcd that the topic is retired.
    for member in ALL {
        rig.fleet.stop(member);
        rig.fleet.start(member);
    }
    rig.shared_by(&ALL);

    rig.pair.down.delete_topic(&job);
    create_and_copy(&mut rig, &job, 4);
    let keys = rig.fleet.etcd.ctl(&["get", "--prefix", "", "--keys-only"]);
    assert!(!keys.contains("/retired/") && !keys.contains("/discarded/"), "{keys}");
    rig.assert_exact(writer);
}
