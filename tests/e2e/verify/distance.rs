//! The commands with many topics at a distant cluster.

use std::time::Duration;

use tidegate::batch::TopicName;

use super::rig::{LIMIT, Rig};
use crate::support::{Config, Groups, Pair, Proxy, eventually, when};

const TOPICS: u64 = 100;

/// A command that waited for each reply would send at least two pieces for each topic.
#[test]
fn no_command_takes_a_round_trip_or_a_login_for_each_topic() {
    let mut rig = Rig::new(&Pair::start(), 1, 1);
    let mut groups = Groups::at(&rig.pair.up.address());
    let names = (0..TOPICS).map(|number| TopicName::new(&rig.topic.stream, &format!("t{number}")));
    let names: Vec<TopicName> = names.collect();
    for name in &names {
        rig.pair.up.create_topic(name, 1);
        rig.pair.up.append(name, 0, &[Rig::message(0, 0)]);
        groups.commit(name, "billing", 0, 0);
    }
    let proxy = Proxy::start(&rig.pair.up.address());
    let config = Config::between(proxy.address(), rig.pair.down.address());
    rig.config = config.pattern(&rig.topic.stream, "*").daemon("shards", 1);
    let daemon = rig.mirror();
    for name in &names {
        eventually(LIMIT, "a copy", || when(daemon.feed(name, 0)?["durable_position"] == 1));
    }
    daemon.stop();

    proxy.delay(Duration::from_millis(15));
    let switch = |command| vec![command, "--source", "mirror", "--quiet-period", "1ms"];
    for words in
        [vec!["check"], vec!["plan"], vec!["verify"], switch("cutover"), switch("failback")]
    {
        let pieces = proxy.pieces_sent();
        let logins = proxy.accepted();
        rig.says(&words, 0, &[]);
        let pieces = proxy.pieces_sent() - pieces;
        let logins = proxy.accepted() - logins;
        assert!(pieces < 2 * TOPICS && logins <= 12, "{words:?}: {pieces} pieces, {logins} logins");
    }
    assert_eq!(Groups::at(&rig.pair.down.address()).offset(&names[7], "billing", 0), Some(0));
}
