//! What real senders send: headers, forms, batches and credentials, also during a reload.

use std::collections::BTreeSet;

use serde_json::Value;
use tidegate::internals::send_signal;
use tidegate::loopback::{Fault, Scope, Times};

use super::{BOUND, Rig, head};
use crate::support::stage::limit;
use crate::support::{eventually, when};

const ROUTE: &str = "[sources.hooks.transforms.route]\ndefault_stream = \"hooks\"\n\
                     default_topic = \"rest\"\nmapping = { a = \"a\", b = \"b\" }\n";
const DELETE: &str = "[sources.hooks.transforms.delete_fields]\npaths = [\"email\"]\n";

#[test]
fn a_request_header_routes_without_being_forwarded() {
    let rig = Rig::new(&format!("{ROUTE}topic_header = \"X-Event\""));
    let _daemon = rig.start();
    rig.post("x-EVENT: a\r\n", "text").assert(200, "");
    rig.post("X-Event: b\r\nContent-Type: application/jsonl\r\n", "1\n2").assert(200, ":2}");
    rig.post("Content-Type: application/ndjson\r\n", "3\n4").assert(200, ":2}");
    let topics = ["a", "b", "rest"].map(|topic| rig.payloads(topic).join(" "));
    assert_eq!(topics, ["text", "1 2", "3 4"]);
    assert!(rig.messages("hooks", "a")[0].user_headers.is_empty());
    let explain = ["route", "explain", "--source", "hooks", "--payload", "x"];
    let (_, said) = rig.run(&[&explain[..], &["--header", "x-event: b"]].concat());
    assert!(said.contains("destination: hooks/b"), "{said}");
}

#[test]
fn a_form_is_routed_and_stays_as_it_was_sent() {
    let rig = Rig::new(&format!("{ROUTE}topic_field = \"type\""));
    let _daemon = rig.start();
    let form = "payload=%7B%22type%22%3A%22a%22%7D";
    rig.post("Content-Type: application/x-www-form-urlencoded\r\n", form).assert(200, "");
    rig.post("Content-Type: text/plain\r\n", "type=a").assert(200, "");
    assert_eq!([rig.payloads("a"), rig.payloads("rest")], [[form], ["type=a"]]);
}

#[test]
fn a_batch_is_answered_once_every_element_is_acked() {
    let rig = Rig::new(&format!(
        "id_header = \"X-Id\"\nack_timeout = \"1h\"\n[sources.hooks.transforms.split]\n\
         {ROUTE}topic_field = \"type\"\n{DELETE}\
         [sources.hooks.routing.circuit_breaker]\nfailure_threshold = 1000"
    ));
    let _daemon = rig.start();
    let batch = r#"[{"type":"a","email":1},{"type":"b","email":2},{"type":"a","email":1}]"#;
    let full = Fault::Reject { code: 4100, applied: false };
    let stuck = rig.broker.fault(full, Scope::sends().topic("hooks", "b"), Times::UntilCleared);
    let mut waiting = rig.connect();
    waiting.send(head("/events", "X-Id: 1\r\n", batch.len()) + batch).unwrap();
    eventually(limit(), "a refused send", || when(!rig.broker.applied_faults().is_empty()));
    rig.post("", r#"{"type":"a"}"#).assert(200, ":1}");
    rig.broker.clear(stuck);
    waiting.reply().unwrap().assert(200, ":3}");
    assert_eq!(rig.payloads("b"), [r#"{"type":"b"}"#]);

    rig.post("X-Id: 1\r\n", batch).assert(200, ":3}");
    let ids: Vec<u128> = rig.messages("hooks", "a").iter().map(|it| it.id).collect();
    assert!(ids[..2] == ids[3..] && BTreeSet::from_iter(&ids).len() == 3, "{ids:?}");
    rig.post("", "[]").assert(200, ":0}");
    rig.post("", r#"[{"type":"b"},"email"]"#).assert(422, "message 2 of the body is refused");
    rig.post("", format!("[{}0]", "0,".repeat(131_072))).assert(413, "too many elements");
    assert_eq!(rig.payloads("b").len(), 2);

    let (_, said) =
        rig.run(&["route", "explain", "--source", "hooks", "--json", "--payload", batch]);
    let explained: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(explained["messages"][1]["destination"]["topic"], "b");
    assert_eq!(explained["messages"][2]["payload"], r#"{"type":"a"}"#);
}

#[test]
fn the_dead_letter_of_an_unreadable_body_does_not_have_it() {
    let rig = Rig::new(&format!(
        "accept_risks = ['letter_without_payload']\n{BOUND}{DELETE}\
         [sources.hooks.routing.admission]\non_admission_failure = \"dead_letter\"\n\
         dead_letter = {{ stream = \"hooks\", topic = \"dead\" }}"
    ));
    let _daemon = rig.start();
    let body = "{\"email\":\"hush\",\"n\":NaN}\n{\"email\":\"hush\"}";
    rig.post("Content-Type: application/jsonl\r\n", body).assert(200, ":2}");
    assert_eq!([rig.payloads("all"), rig.payloads("dead")], [["{}"], ["null"]]);
    let letter = &rig.messages("hooks", "dead")[0];
    let headers = String::from_utf8_lossy(&letter.user_headers);
    assert!(headers.contains("unreadable") && !headers.contains("hush"), "{headers}");
}

#[test]
fn a_token_in_a_header_and_basic_authentication_are_both_checked() {
    let rig = Rig::new(&format!(
        "{BOUND}token = \"t\"\ntoken_header = \"X-Gitlab-Token\"\n\
         basic_auth = {{ username = \"u\", password = \"p:w\" }}"
    ));
    let _daemon = rig.start();
    let token = "x-gitlab-token: t\r\n";
    let basic = "Authorization: basic dTpwOnc=\r\n";
    rig.post(&format!("{token}{basic}"), "x").assert(200, "");
    for wrong in [basic, "Authorization: Bearer t\r\n", "X-Gitlab-Token: tt\r\n"] {
        rig.post(wrong, "y").assert(401, "in the header x-gitlab-token");
    }
    for wrong in ["", "Authorization: Basic dTpw\r\n", "Authorization: Basic %\r\n"] {
        rig.post(&format!("{token}{wrong}"), "y").assert(401, "www-authenticate: basic realm");
    }
    assert_eq!(rig.payloads("all"), ["x"]);
}

#[test]
fn a_request_waits_for_a_reload_and_follows_the_new_configuration() {
    let id = "5".repeat(32);
    let keys = format!("ack_timeout = \"1h\"\nendpoints = [{{ endpoint_id = \"{id}\" }}]\n");
    let rig = Rig::new(&format!("{keys}{BOUND}"));
    let daemon = rig.start();
    // The source cannot stop before this request is acked.
    let held = rig.broker.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    let mut first = rig.connect();
    first.send(head("/events", "", 1) + "x").unwrap();
    eventually(limit(), "a held ack", || when(rig.broker.held() > 0));
    rig.configure(&[("hooks", "/events", &format!("{keys}{ROUTE}topic_header = \"X-Event\""))]);
    send_signal(daemon.id(), libc::SIGHUP).unwrap();
    eventually(limit(), "the drain", || when(daemon.get("/status").ok()?.1.contains("Stopping")));
    // A large body asks for memory first.
    let waiting = [("/events".to_owned(), 1), (format!("/e/{id}"), 20_000)].map(|(path, size)| {
        let mut sender = rig.connect();
        sender.send(head(&path, "X-Event: a\r\n", size) + &"y".repeat(size)).unwrap();
        sender
    });
    rig.connect().post("/other", "", b"z").unwrap().assert(404, "");
    rig.broker.clear(held);
    rig.broker.release_held();
    for mut sender in waiting.into_iter().chain([first]) {
        sender.reply().unwrap().assert(200, "");
    }
    assert_eq!((rig.payloads("all").len(), rig.payloads("a").len()), (1, 2));
}
