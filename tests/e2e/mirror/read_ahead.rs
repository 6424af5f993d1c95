//! A backlog on a long path is read over many connections.

use std::time::Duration;

use tidegate::loopback::{Fault, Scope, Times};

use super::{Rig, THEN, each, limit, loopbacks};
use crate::support::{eventually, when};

#[test]
fn only_a_distant_backlog_gets_further_connections_and_only_up_to_the_cap() {
    // The control thread has up to two connections of its own.
    each(&[(true, 12, 4..=11), (true, 4, 1..=3), (false, 12, 1..=3)], |(is_far, cap, expected)| {
        let Some(brokers) = loopbacks("a distant backlog") else { return };
        let rig = Rig::new(&brokers.pair, 1).with(|it| {
            it.source("max_batch_bytes", "4KiB").source("max_upstream_connections", *cap)
        });
        rig.write(0, 0..if *cap == 4 { 600 } else { 6000 });
        if *is_far {
            let delay = Fault::Slow(Duration::from_millis(10));
            brokers.up.fault(delay, Scope::any(), Times::UntilCleared);
        }
        let mut daemon = rig.start();
        let mut most = 0;
        eventually(limit(), "the copy", || {
            most = most.max(brokers.up.connections());
            when(rig.down_end(0) == rig.up_end(0))
        });
        rig.copied(&mut daemon);
        daemon.stop();
        rig.assert_exact();
        assert!(expected.contains(&most), "{most} connections");
    });
}

#[test]
fn a_busy_partition_that_leaves_a_shared_connection_is_copied_exactly() {
    let Some(brokers) = loopbacks("two busy partitions") else { return };
    // The first and the last share one of the 16 connections.
    let rig = Rig::new(&brokers.pair, 17).with(|it| it.daemon("shards", 1));
    for (partition, number) in (0..400).flat_map(|number| [(0, number), (16, number)]) {
        let mut message = rig.workload.message(partition, number, THEN);
        message.payload = vec![number as u8; 64 << 10].into();
        rig.pair.up.append(&rig.topic, partition, &[message]);
    }
    brokers.down.fault(Fault::Slow(Duration::from_millis(10)), Scope::any(), Times::UntilCleared);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}
