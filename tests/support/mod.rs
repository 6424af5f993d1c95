//! What the tests of the real binary share: clusters (built-in brokers or real servers), daemons,
//! writers, a proxy, one oracle, and waits that name what they waited for.
//!
//! By default the clusters are brokers in this process. With `TIDEGATE_TEST_IGGY_UP` and
//! `TIDEGATE_TEST_IGGY_DOWN` (`host:port` each, user and password `iggy`) they are real servers;
//! [`Switches`] then causes faults in a relay, and tests that need [`Loopbacks`] are skipped with a
//! printed reason. `TIDEGATE_TEST_DIALECTS=0.10,0.9` sets the releases of the built-in upstream and
//! destination; the default is 0.9 for both. `TIDEGATE_TEST_GATEWAY=1` puts a [`Gateway`] before
//! each cluster of a [`Config`].
#![allow(dead_code, unused_imports)] // each test binary uses its part
#![allow(clippy::disallowed_methods)] // sockets, files, threads and the clock

mod advice;
mod certs;
mod client;
mod clock;
mod cluster;
mod daemon;
pub mod etcd;
pub mod fleet;
mod gateway;
mod groups;
mod newer;
pub mod pg_client;
mod pooler;
mod port;
mod postgres;
mod preload;
mod programs;
mod proxy;
mod relay;
pub mod schema;
mod skip;
pub mod stage;
mod switches;
mod writer;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tidegate::batch::TopicName;
pub use tidegate::internals::{Report, Seen, Workload, compare as compare_logs};

pub use advice::Advice;
pub use certs::{Authority, Leaf};
pub use client::Client;
pub use clock::Clock;
pub use cluster::{Cluster, Loopbacks, Pair, Versions, over_the_wire, real_servers};
pub use daemon::{ADMIN_TOKEN, Config, Daemon, Home};
pub use etcd::Etcd;
pub use gateway::Gateway;
pub use groups::Groups;
pub use pooler::Pooler;
pub use port::Port;
pub use postgres::{Postgres, ServerTls, Session, SqlRows, Stop};
pub use preload::preload;
pub use programs::{require_program, require_python, run_skippable, skip_test};
pub use proxy::{Proxy, Toward};
pub use skip::skipped;
pub use switches::{Switch, Switches};
pub use writer::Writer;

/// The pause between two checks.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Waits until `look` finds something; panics naming what it waited for.
#[track_caller]
pub fn eventually<T>(limit: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < limit, "waited {limit:?} in vain for {what}");
        std::thread::sleep(LOOK_EVERY);
    }
}

/// A condition for [`eventually`].
pub fn when(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Panics as soon as `holds` is false within `span`.
#[track_caller]
pub fn throughout(span: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < span {
        assert!(holds(), "after {:?}, no longer true: {what}", begun.elapsed());
        std::thread::sleep(LOOK_EVERY);
    }
}

/// A name nobody else uses, on this machine or on a server that other runs share.
pub fn unique(base: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let nth = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{base}-{}-{:04x}-{nth}", std::process::id(), fastrand::u16(..))
}

/// A topic in a stream of its own.
pub fn unique_topic(base: &str) -> TopicName {
    TopicName::new(&unique(base), "events")
}

/// Compares a topic with its copy, partition by partition.
pub fn compare(
    up: &dyn Cluster,
    from: &TopicName,
    down: &dyn Cluster,
    to: &TopicName,
    partitions: u32,
) -> Report {
    let mut sum = Report::default();
    for partition in 0..partitions {
        let upstream = up.seen(from, partition, 0);
        let copy = down.seen(to, partition, 0);
        let mut report = compare_logs(&upstream, &copy);
        if let Some(difference) = &mut report.first_difference {
            *difference = format!("in partition {partition}: {difference}");
        }
        sum.add(report);
    }
    sum
}

/// Full-length waits instead of scaled ones.
pub fn soak() -> bool {
    std::env::var_os("TIDEGATE_SOAK").is_some_and(|value| value != "0")
}

/// The seed of this run: `TIDEGATE_SEED`, or a random one. Printed, so that it can be repeated.
pub fn seed(test: &str) -> u64 {
    let given = std::env::var("TIDEGATE_SEED").ok();
    let seed = given.map_or_else(
        || fastrand::u64(..1 << 32),
        |text| text.parse().expect("TIDEGATE_SEED is a number"),
    );
    println!("{test}: TIDEGATE_SEED={seed} repeats this run's choices");
    seed
}
