//! The daemon continues the work of release 0.8.0, on brokers that hold what its servers held.
//!
//! `0.8.0.etcd.json` has the keys of a group that has mirrored `team/orders`, with their values in
//! Base64. `0.8.0.migration/` is the directory of a migration after its first pass.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tidegate::batch::TopicName;
use tidegate::loopback::{Message, StoredMessage};

use super::servers::{Broker, numbered, restore_brokers};
use super::{Upgrade, V0_8_0, await_letters, await_reason, copy_files, golden, source_status};
use crate::support::stage::limit;
use crate::support::{Daemon, Etcd, Home, eventually, when};

/// The state directory and the brokers `east` and `west`, as the release has left them.
fn restore() -> (Upgrade, [Broker; 2]) {
    let (brokers, times) = restore_brokers(V0_8_0.version, V0_8_0.clusters);
    let upgrade = Upgrade::new(&V0_8_0, brokers.each_ref().map(|it| it.control.address()));
    times.replace_in_files(&upgrade.home.state_dir());
    (upgrade, brokers)
}

/// Purges a topic, and writes the same messages again. Only their append times differ.
fn rewrite(broker: &Broker, stream: &str, topic: &str) {
    let again = |StoredMessage { id, origin_timestamp, payload, user_headers, .. }| Message {
        id,
        origin_timestamp,
        payload,
        user_headers,
    };
    let messages = Vec::from_iter(broker.messages(stream, topic, 0).into_iter().map(again));
    broker.control.purge(stream, topic).unwrap();
    broker.control.append(stream, topic, 0, &messages).unwrap();
}

#[test]
fn the_copies_and_a_saved_backlog_continue_without_a_loss() {
    let (upgrade, [east, west]) = restore();
    let daemon = upgrade.start();
    for (topic, count) in [("orders", 10), ("behind", 15)] {
        east.append_later("live", topic, 0);
        assert_eq!(west.await_later("live", topic, 0), numbered("old", count), "{topic}");
    }
    await_reason(&daemon, "dr", &TopicName::new("live", "orders"), "");
    assert_eq!(source_status(&daemon, "dr").unwrap()["losses"], json!([]));
}

#[test]
fn a_saved_backlog_that_is_purged_during_the_upgrade_is_reported() {
    let (upgrade, [east, _west]) = restore();
    east.control.purge("live", "behind").unwrap();
    let daemon = upgrade.start();
    eventually(limit(), "the loss of five messages", || {
        let losses = source_status(&daemon, "dr")?["losses"].take();
        let counts = losses.as_array()?.iter().filter_map(|loss| loss["count"].as_u64());
        when(counts.sum::<u64>() == 5)
    });
}

#[test]
fn the_witnesses_of_both_engines_show_a_log_that_was_rewritten_during_the_upgrade() {
    let (upgrade, [east, _west]) = restore();
    rewrite(&east, "live", "orders");
    rewrite(&east, "mixed", "events");
    let daemon = upgrade.start();
    await_reason(&daemon, "dr", &TopicName::new("live", "orders"), "history_changed");
    eventually(limit(), "the stop of the routed mirror", || {
        when(source_status(&daemon, "sorted")?["reason"] == "history_changed")
    });
}

#[test]
fn the_letters_of_a_rule_are_counted_and_replayed_once() {
    let (upgrade, [_east, west]) = restore();
    let daemon = upgrade.start();
    await_letters(&daemon, "sorted", 2);
    // The configuration now admits the refunds.
    for replayed in [2, 0] {
        assert_eq!(upgrade.ask(&["dead-letters", "replay", "sorted"], 0)["replayed"], replayed);
    }
    await_letters(&daemon, "sorted", 0);
    let counts = ["order", "refund"].map(|topic| west.messages("sorted", topic, 0).len());
    assert_eq!(counts, [3, 2]);
}

#[test]
fn a_new_member_continues_from_the_records_in_etcd() {
    let ([east, west], times) = restore_brokers(V0_8_0.version, V0_8_0.clusters);
    let etcd = Etcd::start();
    let saved = fs::read(golden("0.8.0.etcd.json")).unwrap();
    for (key, value) in serde_json::from_slice::<BTreeMap<String, String>>(&saved).unwrap() {
        etcd.put(&key, &times.replace(STANDARD.decode(value).unwrap()));
    }
    let home = Home::new();
    let mut text = format!("[daemon]\nstate_dir = {:?}\n{}", home.state_dir(), etcd.table("20s"));
    text += &format!("[admin]\nlisten = '{}'\n", home.admin());
    for (name, broker) in [("east", &east), ("west", &west)] {
        let address = broker.control.address();
        text += &format!("[clusters.{name}]\naddress = '{address}'\n");
        text += "username = 'iggy'\npassword = 'iggy'\n";
    }
    text += "[sources.shared]\nkind = 'iggy'\nfrom = 'east'\nto = 'west'\n\
             include = [{ stream = 'team', topic = '*' }]\n";
    fs::write(home.config_file(), text).unwrap();
    let daemon = Daemon::start_written(&home, &[]);
    for partition in 0..2 {
        east.append_later("team", "orders", partition);
        assert_eq!(west.await_later("team", "orders", partition), numbered("old", 10));
    }
    // Only the records have the count of the release's copies.
    eventually(limit(), "the total of both releases", || {
        when(source_status(&daemon, "shared")?["totals"]["messages"] == 22)
    });
}

#[test]
fn a_migration_is_finished_after_its_first_pass() {
    let ([old, new], times) = restore_brokers(V0_8_0.version, ["old", "new"]);
    let home = Home::new();
    let saved = golden("0.8.0.migration");
    copy_files(&saved.join("state"), &home.state_dir());
    times.replace_in_files(&home.state_dir());
    fs::copy(saved.join("compared.json"), home.path().join("compared.json")).unwrap();
    let text = fs::read_to_string(saved.join("tidegate.toml")).unwrap();
    let dir = home.path().to_str().unwrap();
    let text = text.replace("$DIR", dir);
    let text = text.replace("$OLD", &old.control.address().to_string());
    let text = text.replace("$NEW", &new.control.address().to_string());
    let file = home.path().join("tidegate.toml");
    fs::write(&file, text).unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();

    old.append_later("shop", "orders", 0);
    // The release has marked the copy with a consumer group, which has taken the first id.
    let finish = ["migrate", "--dir", dir, "--finish", "--quiet-period=300ms"];
    let (code, out, err) = home.run(&finish);
    assert!(code == 1 && out.contains("--accept-risk ids_differ"), "{out}{err}");
    let (code, out, err) = home.run(&[&finish[..], &["--accept-risk", "ids_differ"]].concat());
    assert_eq!(code, 0, "{out}{err}");
    assert_eq!(new.await_later("shop", "orders", 0), numbered("old", 10));
    assert_eq!(new.groups().offset(&TopicName::new("shop", "orders"), "billing", 0), Some(6));
}
