//! A change of upstream's topic options is reported, or followed.

use super::{Rig, limit, ready, text};
use crate::support::{Groups, Pair, eventually, when};

const HOUR: u64 = 3_600_000_000;

#[test]
fn a_longer_expiry_is_reported_until_it_is_synced() {
    let mut rig = Rig::new(&Pair::start(), 1);
    let pair = rig.pair.clone();
    let topic = rig.topic.clone();
    let set = |key, value: u64| Groups::at(&pair.up.address()).set_option(&topic, key, value);
    let copy = || pair.down.topic(&topic).map(|info| (info.message_expiry / HOUR, info.max_size));
    set("message_expiry", HOUR);
    set("max_topic_size", 8 << 30);
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    set("message_expiry", 720 * HOUR);
    daemon.says("message_expiry is changed from 1h to 720h");
    set("message_expiry", 2 * HOUR);
    let source = rig.source_reason(&mut daemon, "options_differ");
    let difference = "message_expiry is 2h upstream and 720h at the destination";
    assert!(text(&source["detail"]).contains(difference), "{source}");
    daemon.says(difference);
    ready(&mut daemon);
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&["status", "--wait-caught-up", "--config", &config]);
    assert_eq!(code, 0, "{out}{err}");
    daemon.stop();
    assert_eq!(copy(), Some((720, 8 << 30)));

    rig.set(|config| config.source("sync_topic_options", true));
    let mut daemon = rig.start();
    daemon.says("message_expiry is changed from 720h to 2h");
    set("max_topic_size", 4 << 30);
    eventually(limit(), "both options", || when(copy() == Some((2, 4 << 30))));
    rig.source_reason(&mut daemon, "");
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn an_existing_empty_topic_has_upstreams_limits_before_its_first_message() {
    let rig = Rig::new(&Pair::start(), 1);
    let rig = rig.with(|it| it.source("sync_topic_options", true).source("reset_grace", "10m"));
    let mut up = Groups::at(&rig.pair.up.address());
    up.set_option(&rig.topic, "message_expiry", HOUR);
    up.set_option(&rig.topic, "max_topic_size", 1 << 30);
    rig.pair.down.create_topic(&rig.topic, 1);
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    let copy = rig.pair.down.topic(&rig.topic).expect("the copy");
    assert_eq!((copy.message_expiry, copy.max_size), (HOUR, 1 << 30));
    daemon.stop();
}
