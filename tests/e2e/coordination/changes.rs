//! Planned changes: the first coordinated start, restarts, reloads, and topics that grow.

use super::{Rig, SOURCE, feeds};
use crate::support::fleet::{ALL, LONG_LEASE};
use crate::support::{Config, Daemon, Groups, Workload, eventually, stage::limit, when};

/// A configuration under which no request times out, however busy the machine is.
fn patient(rig: &Rig) -> Config {
    Config::new(&rig.pair).up("request_timeout", "1m").down("request_timeout", "1m")
}

#[test]
fn local_state_is_adopted_and_a_rolling_restart_never_waits_for_settle() {
    let mut rig = Rig::new(LONG_LEASE, 6);
    rig.create_topic();
    // Without its state, the mirror would refuse a destination that is not empty.
    let config = patient(&rig).topic(&rig.topic);
    let writer = rig.write(6);
    let alone = Daemon::start(&rig.fleet.homes[1], &config);
    eventually(limit(), "a copy of each partition", || {
        when((0..6).all(|partition| rig.pair.down.end(&rig.topic, partition) > 0))
    });
    alone.stop();

    rig.configure(&ALL, &config.down("settle", "10m"));
    rig.start_all();
    rig.shared_by(&ALL);
    for member in ALL {
        rig.fleet.stop(member);
        // The first member stays away until the others have taken over; the rest return at once.
        if member == 0 {
            rig.shared_by(&[1, 2]);
        }
        rig.fleet.start(member);
        rig.shared_by(&ALL);
    }
    rig.assert_exact(writer);
    ALL.into_iter().for_each(|member| rig.fleet.stop(member));
    let keys = rig.fleet.etcd.ctl(&["get", "--prefix", "--keys-only", "/tidegate/test/"]);
    assert!(!keys.contains("/owners/") && !keys.contains("/members/"), "{keys}");
    assert_eq!(keys.matches("/state/").count(), 6, "{keys}");
}

#[test]
fn a_member_with_another_configuration_runs_nothing_until_a_reload_ends_the_disagreement() {
    let mut rig = Rig::new(LONG_LEASE, 6);
    rig.create_topic();
    let old = patient(&rig).topic(&rig.topic).down("settle", "10m");
    let new = old.clone().source("on_offset_expired", "fail");
    rig.configure(&[0, 1], &old);
    rig.configure(&[2], &new);
    let writer = rig.write(6);
    rig.fleet.introduce(SOURCE);
    [0, 1].into_iter().for_each(|member| rig.fleet.start(member));
    rig.shared_by(&[0, 1]);

    rig.fleet.start(2);
    rig.fleet.until_reason(&[2], SOURCE, "config_disagrees");
    rig.shared_by(&[0, 1]);
    assert!(feeds(&rig.fleet, 2).is_empty());

    rig.configure(&[0, 1], &new);
    rig.fleet.command(0, &["reload"]);
    rig.fleet.until_reason(&[0, 2], SOURCE, "config_disagrees");
    rig.shared_by(&[1]);
    rig.fleet.command(1, &["reload"]);
    rig.shared_by(&ALL);
    rig.assert_exact(writer);
}

#[test]
fn a_discovered_topic_grows_once_and_its_offsets_are_synced_by_all_members() {
    let mut rig = Rig::new(LONG_LEASE, 3);
    let config = patient(&rig).pattern(&format!("{}*", rig.topic.stream), "*");
    let config = config.source("sync_consumer_offsets", true);
    rig.configure(&ALL, &config.source("consumer_offsets_interval", "200ms"));
    rig.fleet.introduce(SOURCE);
    rig.start_all();
    rig.fleet.until("three members", |fleet| {
        let keys = fleet.etcd.ctl(&["get", "--prefix", "--keys-only", "/tidegate/test/members/"]);
        keys.matches("/members/").count() == 3
    });
    rig.create_topic();
    let writer = rig.write(3);
    rig.shared_by(&ALL);

    rig.pair.up.add_partitions(&rig.topic, 3);
    rig.partitions = 6;
    writer.stop();
    for partition in 0..6 {
        let message = |number| Workload::new(2).message(partition, number, 1);
        rig.pair.up.append(&rig.topic, partition, &(0..20).map(message).collect::<Vec<_>>());
    }
    let writer = rig.write(6);
    rig.shared_by(&ALL);

    let [mut up, mut down] = [&rig.pair.up, &rig.pair.down].map(|it| Groups::at(&it.address()));
    for first in [2, 11] {
        let offsets = || (0..6).zip(first..);
        offsets().for_each(|(partition, offset)| up.commit(&rig.topic, "g", partition, offset));
        rig.fleet.until("the offsets of all partitions", |_| {
            offsets().all(|(partition, it)| down.offset(&rig.topic, "g", partition) == Some(it))
        });
    }
    rig.assert_exact(writer);
    assert_eq!(rig.pair.down.topic(&rig.topic).map(|info| info.partitions_count), Some(6));
}
