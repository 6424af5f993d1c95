//! A member that is frozen past its lease. It may still append, but never unnoticed.

use bytes::Bytes;
use tidegate::loopback::Message;

use super::{Rig, SOURCE, feeds};
use crate::support::fleet::{ALL, LONG_LEASE, SHORT_LEASE};
use crate::support::{Config, Pair, Proxy, compare_logs};

const DIVERGED: &str = "diverged";
/// A payload that is larger than all other requests of a test together.
const LARGE: usize = 200_000;

#[test]
fn after_a_freeze_each_partition_is_exact_or_stopped() {
    let mut rig = Rig::new(SHORT_LEASE, 6);
    rig.create_topic();
    rig.configure(&ALL, &Config::new(&rig.pair).topic(&rig.topic).down("settle", "1s"));
    let writer = rig.write(6);
    rig.start_all();
    rig.shared_by(&ALL);
    rig.fleet.freeze(0);
    rig.shared_by(&[1, 2]);
    rig.fleet.thaw(0);
    rig.fleet.until("a share for the thawed member", |fleet| {
        ALL.into_iter().all(|member| feeds(fleet, member).len() == 2)
    });
    writer.stop();

    let Rig { fleet, pair: Pair { up, down }, topic, .. } = &mut rig;
    fleet.until("every partition to be exact or stopped", |fleet| {
        let feeds: Vec<_> = ALL.into_iter().flat_map(|member| feeds(fleet, member)).collect();
        (0..6).all(|partition| {
            let has = |reason: &str| {
                feeds.iter().any(|feed| feed["partition"] == partition && feed["reason"] == reason)
            };
            let logs = || [&up, &down].map(|side| side.seen(topic, partition, 0));
            let is_exact = |[up, down]: [Vec<_>; 2]| compare_logs(&up, &down).is_exact();
            has(DIVERGED) || has("") && is_exact(logs())
        })
    });
}

#[test]
fn a_late_append_of_a_former_owner_stops_a_busy_and_an_idle_partition() {
    let mut rig = Rig::new(LONG_LEASE, 2);
    let proxy = Proxy::start(&rig.pair.down.address());
    let config = Config::between(rig.pair.up.address(), proxy.address()).topic(&rig.topic);
    rig.create_topic();
    rig.configure(&ALL, &config.down("request_timeout", "2m"));
    let append = |rig: &Rig, size: usize| {
        let payload = Bytes::from(vec![7; size]);
        let user_headers = Bytes::new();
        let message = [Message { id: size as u128, origin_timestamp: 1, payload, user_headers }];
        (0..2).for_each(|partition| _ = rig.pair.up.append(&rig.topic, partition, &message));
    };
    append(&rig, 1);
    rig.fleet.introduce(SOURCE);
    rig.fleet.start(0);
    rig.shared_by(&[0]);

    proxy.hold_requests();
    append(&rig, LARGE);
    rig.fleet.until("both sends to be on their way", |_| proxy.held_bytes() >= 2 * LARGE);
    rig.fleet.freeze(0);
    // The lease is long, so that it cannot end before the sends are out.
    let leases = rig.fleet.etcd.ctl(&["lease", "list"]);
    rig.fleet.etcd.ctl(&["lease", "revoke", leases.lines().last().expect("a lease")]);
    [1, 2].into_iter().for_each(|member| rig.fleet.start(member));
    let _writer = rig.write(1);
    rig.shared_by(&[1, 2]);

    proxy.release_requests();
    rig.spread(&[1, 2], DIVERGED);
    assert_eq!([&rig.pair.up, &rig.pair.down].map(|side| side.end(&rig.topic, 1)), [2, 3]);

    // The stops move with the partitions, also to the member that caused them.
    rig.fleet.thaw(0);
    [1, 2].into_iter().for_each(|member| rig.fleet.stop(member));
    rig.spread(&[0], DIVERGED);
}
