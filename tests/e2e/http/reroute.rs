//! `tidegate reroute` on the topics of a daemon that receives webhooks.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tidegate::loopback::{Fault, Message, Scope, Times};
use tidegate::time::UnixMicros;

use super::Rig;
use crate::support::Proxy;

const BY_TYPE: &str = "{ topic = '{field.type}' }";

/// A source that sends whatever matches none of these rules to `hooks/other`.
fn keys(rules: &str) -> String {
    format!(
        "forward_headers = ['X-Kind']\n[sources.hooks.routing]\ndefault_stream = 'hooks'\n\
         default_topic = 'other'\nrules = [{rules}]"
    )
}

fn misrouting() -> Rig {
    Rig::new(&keys("{ topic = 'other' }"))
}

fn set_rules(rig: &Rig, rules: &str) {
    rig.configure(&[("hooks", "/events", &keys(rules))]);
}

fn event(kind: &str, number: u32) -> String {
    format!(r#"{{"type":"{kind}","n":{number}}}"#)
}

fn post(rig: &Rig, kinds: &[&str]) {
    (0..).zip(kinds).for_each(|(number, kind)| rig.post("", event(kind, number)).assert(200, ""));
}

#[track_caller]
fn reroute(rig: &Rig, flags: &str, exit: i32) -> Value {
    let line = format!("reroute hooks --from hooks/other --json {flags}");
    let (code, out) = rig.run(&Vec::from_iter(line.split_whitespace()));
    assert_eq!(code, exit, "{out}");
    serde_json::from_str(&out).expect(&out)
}

#[test]
fn misrouted_messages_are_copied_once_in_order_and_with_their_ids() {
    let rig = misrouting();
    let _daemon = rig.start();
    post(&rig, &["paid", "other", "sent", "debug", "paid"]);
    set_rules(&rig, &format!("{{ when = {{ 'field.type' = 'debug' }}, drop = true }}, {BY_TYPE}"));
    let expected = json!({ "hooks/paid": 2, "hooks/sent": 1 });
    assert_eq!(reroute(&rig, "--dry-run", 0)["destinations"], expected);
    assert!(rig.broker.end("hooks", "paid", 0).is_err());

    let report = reroute(&rig, "", 0);
    assert_eq!(report["destinations"], expected);
    assert_eq!([&report["in_place"], &report["withheld"], &report["kept"]], [1, 1, 0]);
    let report = reroute(&rig, "", 0);
    assert_eq!([&report["rerouted"], &report["already_there"]], [0, 3]);
    assert_eq!(rig.payloads("paid"), [event("paid", 0), event("paid", 4)]);
    let (originals, copies) = (rig.messages("hooks", "other"), rig.messages("hooks", "paid"));
    assert_eq!(originals.len(), 5);
    assert_eq!([copies[0].id, copies[1].id], [originals[0].id, originals[4].id]);
    assert_eq!(copies[1].user_headers, originals[4].user_headers);
}

#[test]
fn a_second_correction_reaches_the_topic_that_the_rules_now_name() {
    let rig = misrouting();
    let _daemon = rig.start();
    post(&rig, &["paid", "sent", "paid"]);
    set_rules(&rig, &format!("{{ when = {{ 'field.type' = 'paid' }}, topic = 'pad' }}, {BY_TYPE}"));
    assert_eq!(reroute(&rig, "", 0)["destinations"], json!({ "hooks/pad": 2, "hooks/sent": 1 }));
    set_rules(&rig, BY_TYPE);
    for flags in ["--dry-run", "--since 1h"] {
        let report = reroute(&rig, flags, 0);
        assert_eq!(report["destinations"], json!({ "hooks/paid": 2 }));
        assert_eq!(report["already_there"], 1);
    }
    assert_eq!(rig.payloads("paid"), [event("paid", 0), event("paid", 2)]);
    assert_eq!(rig.payloads("sent"), [event("sent", 1)]);
}

#[test]
fn undoing_a_reroute_sends_nothing_to_the_topic_that_has_the_originals() {
    let rig = misrouting();
    let _daemon = rig.start();
    post(&rig, &["paid"]);
    post(&rig, &["paid"]);
    set_rules(&rig, BY_TYPE);
    assert_eq!(reroute(&rig, "", 0)["rerouted"], 2);
    set_rules(&rig, "{ topic = 'other' }");
    for flags in ["--dry-run", "--since 1h", ""] {
        let line = format!("reroute hooks --from hooks/paid --json {flags}");
        let (code, out) = rig.run(&Vec::from_iter(line.split_whitespace()));
        assert_eq!(code, 0, "{out}");
        let report: Value = serde_json::from_str(&out).expect(&out);
        assert_eq!([&report["rerouted"], &report["already_there"]], [0, 2]);
    }
    assert_eq!(rig.payloads("other").len(), 2);
}

#[test]
fn a_reroute_to_many_topics_continues_after_one_of_them_failed() {
    for applied in [true, false] {
        let rig = misrouting();
        let _daemon = rig.start();
        post(&rig, &["a", "b", "c", "b"]);
        set_rules(&rig, BY_TYPE);
        let scope = Scope::sends().topic("hooks", "b");
        let fault =
            rig.broker.fault(Fault::Reject { code: 4100, applied }, scope, Times::UntilCleared);
        reroute(&rig, "", 4);
        rig.broker.clear(fault);
        assert_eq!(reroute(&rig, "", 0)["rerouted"], if applied { 0 } else { 2 });
        assert_eq!(["a", "b", "c"].map(|topic| rig.payloads(topic).len()), [1, 2, 1]);
    }
}

#[test]
fn a_message_stays_if_routing_reads_a_header_that_was_not_stored() {
    let rig = misrouting();
    let _daemon = rig.start();
    rig.post("X-Kind: paid\r\n", "1").assert(200, "");
    rig.post("X-Tenant: acme\r\n", "2").assert(200, "");
    set_rules(&rig, "{ topic = '{header.x-kind}' }, { topic = '{header.x-tenant}' }");
    let report = reroute(&rig, "", 1);
    assert_eq!(report["reasons"], json!({ "value_not_recorded": 1 }));
    assert_eq!(report["lacking_values"], json!(["header.x-kind", "header.x-tenant"]));
    assert_eq!(rig.payloads("paid"), ["1"]);
}

#[test]
fn only_the_messages_of_the_period_are_rerouted() {
    let rig = misrouting();
    let _daemon = rig.start();
    let times = ["early", "during", "late"].map(|kind| {
        post(&rig, &[kind]);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock");
        UnixMicros(now.as_micros().try_into().expect("a time"))
    });
    set_rules(&rig, BY_TYPE);
    let report = reroute(&rig, &format!("--since {} --until {}", times[0], times[1]), 0);
    assert_eq!(report["destinations"], json!({ "hooks/during": 1 }));
    reroute(&rig, "--since 5m --until 1h", 2);
}

#[test]
fn a_dead_letter_topic_a_missing_topic_and_a_mistyped_reason_are_refused() {
    let letters = "admission = { on_admission_failure = 'dead_letter', \
                   dead_letter = { stream = 'hooks', topic = 'dead' } }";
    let rig = Rig::new(&format!("{}\n{letters}", keys(BY_TYPE)));
    for (line, words) in [
        ("reroute hooks --from hooks/dead", "dead-letters replay"),
        ("reroute hooks --from hooks/none", "has no topic"),
        ("dead-letters replay --reason denylst", "denylist"),
    ] {
        let (code, said) = rig.run(&Vec::from_iter(line.split(' ')));
        assert!(code == 2 && said.contains(words), "{line}: {said}");
    }
}

/// A command that waited for each reply would send several pieces for each partition.
#[test]
fn many_partitions_share_the_round_trips_of_a_reroute_and_a_listing() {
    let rig = Rig::new(&format!("require_durable = 'off'\n{}", keys(BY_TYPE)));
    assert!(rig.broker.create_topic("hooks", "other", 100));
    assert!(rig.broker.create_topic("hooks", "paid", 100));
    let message = |number: u32| Message {
        id: u128::from(number) + 1,
        origin_timestamp: number.into(),
        payload: event("paid", number).into_bytes().into(),
        user_headers: Vec::new().into(),
    };
    for partition in 0..100 {
        let messages = Vec::from_iter((partition * 50..(partition + 1) * 50).map(message));
        rig.broker.append("hooks", "other", partition, &messages).unwrap();
    }
    let address = rig.broker.address().to_string();
    let proxy = Proxy::start(&address);
    proxy.delay(Duration::from_millis(15));
    let config = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let config = config.replace(&address, &proxy.address().to_string());
    std::fs::write(rig.home.config_file(), config).unwrap();

    let (code, out) = rig.run(&["dead-letters", "list", "--topic", "hooks/other"]);
    assert!(code == 0 && out.contains("5000 dead letters"), "{out}");
    let listing = proxy.pieces_sent();
    assert_eq!(reroute(&rig, "--since 1h", 0)["rerouted"], 5000);
    let rerouting = proxy.pieces_sent() - listing;
    assert!(listing < 100 && rerouting < 250, "{listing} and {rerouting} pieces");
}
