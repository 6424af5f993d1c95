//! Webhooks with the Route transform: destinations, refusals, and a destination that is stuck.

use serde_json::Value;
use tidegate::loopback::{Fault, Scope, Times};

use super::{Rig, head};
use crate::support::stage::limit;
use crate::support::{Home, eventually, when};

const ROUTE: &str = r#"
[sources.hooks.transforms.route]
topic_field = "event.type"
default_stream = "webhooks"
default_topic = "webhooks.unknown"
[sources.hooks.transforms.route.mapping]
"user.created" = "users"
"order.placed" = { stream = "commerce", topic = "orders" }
"#;
const USER: &str = r#"{"event": {"type": "user.created"}, "n": 1.10}"#;
const ORDER: &str = r#"{"event":{"type":"order.placed"}}"#;
const NDJSON: &str = "Content-Type: application/x-ndjson\r\n";

fn assert_holds(rig: &Rig, (stream, topic): (&str, &str), expected: &[&str]) {
    let payloads: Vec<_> = rig.messages(stream, topic).into_iter().map(|it| it.payload).collect();
    assert_eq!(payloads, expected, "{stream}/{topic}");
}

#[test]
fn each_event_type_reaches_its_topic() {
    let rig = Rig::new("");
    let token = rig.home.path().join("hook");
    std::fs::write(&token, "secret\n").unwrap();
    let keys = format!("token = \"${{file:{}}}\"{ROUTE}", token.display());
    rig.configure(&[("hooks", "/events", &keys)]);
    let _daemon = rig.start();
    let token = "Authorization: Bearer secret\r\n";
    let other = r#"{"event":{"type":"x"}}"#;
    for body in [USER, ORDER, other, "not JSON"] {
        rig.post(token, body).assert(200, "");
    }
    rig.post(&format!("{token}{NDJSON}"), format!("{ORDER}\n{USER}\n")).assert(200, ":2}");
    assert_holds(&rig, ("webhooks", "users"), &[USER, USER]);
    assert_holds(&rig, ("commerce", "orders"), &[ORDER, ORDER]);
    assert_holds(&rig, ("webhooks", "webhooks.unknown"), &[other, "not JSON"]);
}

#[test]
fn a_refused_message_is_answered_422_unless_the_operator_chose_its_fate() {
    let dead_letter = "on_admission_failure = \"dead_letter\"\n\
                       dead_letter = { stream = \"webhooks\", topic = \"dead\" }";
    for (policy, status, users, dead) in [
        ("", 422, &[USER][..], &[][..]),
        ("on_admission_failure = \"drop\"", 200, &[USER, USER], &[]),
        (dead_letter, 200, &[USER, USER], &[ORDER, ORDER]),
    ] {
        let rig = Rig::new(&format!(
            "{ROUTE}[sources.hooks.routing.admission]\nmode = \"denylist\"\n\
             denylist = [{{ stream = \"commerce\", topic = \"*\" }}]\n{policy}"
        ));
        let _daemon = rig.start();
        rig.post("", ORDER).assert(status, "");
        rig.post(NDJSON, format!("{USER}\n{ORDER}")).assert(status, "");
        rig.post("", USER).assert(200, "");
        assert_holds(&rig, ("webhooks", "users"), users);
        assert_holds(&rig, ("webhooks", "dead"), dead);
        assert_holds(&rig, ("commerce", "orders"), &[]);
    }
}

#[test]
fn a_stuck_destination_delays_only_its_own_requests() {
    let breaker = "[sources.hooks.routing.circuit_breaker]\ncool_down = \"100ms\"";
    let rig = Rig::new(&format!("ack_timeout = \"1h\"{ROUTE}{breaker}"));
    let _daemon = rig.start();
    let full = Fault::Reject { code: 4100, applied: false };
    let orders = Scope::sends().topic("commerce", "orders");
    let stuck = rig.broker.fault(full, orders, Times::UntilCleared);
    let mut waiting = rig.connect();
    waiting.send(head("/events", "", ORDER.len()) + ORDER).unwrap();
    eventually(limit(), "a refused send", || when(!rig.broker.applied_faults().is_empty()));
    // More batches than may be in flight.
    (0..50).for_each(|_| rig.post("", USER).assert(200, ""));
    assert_holds(&rig, ("commerce", "orders"), &[]);
    rig.broker.clear(stuck);
    waiting.reply().unwrap().assert(200, "");
    assert_holds(&rig, ("commerce", "orders"), &[ORDER]);
}

#[test]
fn a_body_that_fills_the_buffers_does_not_wait_for_a_stuck_destination() {
    let rig = Rig::new(&format!("max_body_bytes = \"16MiB\"\nack_timeout = \"1h\"{ROUTE}"));
    let text = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let text = text.replace("[daemon]\n", "[daemon]\nmax_buffered_bytes = \"16MiB\"\n");
    std::fs::write(rig.home.config_file(), text).unwrap();
    let _daemon = rig.start();
    let full = Fault::Reject { code: 4100, applied: false };
    rig.broker.fault(full, Scope::sends().topic("commerce", "orders"), Times::UntilCleared);
    let mut waiting = rig.connect();
    waiting.send(head("/events", "", ORDER.len()) + ORDER).unwrap();
    eventually(limit(), "a refused send", || when(!rig.broker.applied_faults().is_empty()));
    rig.post("", USER.to_owned() + &" ".repeat(9 << 20)).assert(200, "");
    assert_eq!(rig.broker.end("webhooks", "users", 0), Ok(1));
}

#[test]
fn the_benchmark_reports_the_daemon_beside_its_baseline() {
    let arguments = "bench http --requests 200 --connections 4,1 --size 20000 --runs 1 --json";
    let (code, out, err) = Home::new().run(&arguments.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{out}{err}");
    let report: Value = serde_json::from_str(&out).expect("JSON");
    for (index, connections, requests) in [(0, 4, 200), (1, 1, 20)] {
        let case = &report["cases"][index];
        assert!(case["connections"] == connections && case["requests"] == requests, "{case}");
        for name in ["requests_per_second", "baseline_requests_per_second", "peak_rss_mib"] {
            assert!(case[name].as_f64() > Some(0.0), "{name}: {case}");
        }
    }
}

#[test]
fn a_refusal_says_that_the_allowlist_lacks_the_destination() {
    let rig = Rig::new(&format!(
        "{ROUTE}[sources.hooks.routing.admission]\nmode = \"allowlist\"\n\
         allowlist = [{{ stream = \"webhooks\", topic = \"*\" }}]"
    ));
    let _daemon = rig.start();
    rig.post("", ORDER).assert(422, "it is not on the allowlist");
}
