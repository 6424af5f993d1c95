//! `tidegate dead-letters` beside a daemon that receives webhooks.

use serde_json::{Value, json};
use tidegate::loopback::{Fault, Scope, Server, ServerOptions, Times};

use super::Rig;

/// The transforms remove the routing field, and would unwrap the payload once more.
fn keys(late: &str, allowed: &[&str]) -> String {
    let allowed = allowed.iter().map(|it| format!("{{ stream = \"hooks\", topic = {it:?} }}"));
    format!(
        r#"forward_headers = ["X-Trace"]
        [sources.hooks.transforms.route]
        topic_field = "type"
        default_stream = "hooks"
        mapping = {{ late = {late:?}, never = "never" }}
        [sources.hooks.transforms.unwrap_envelope]
        field = "data"
        [sources.hooks.routing.admission]
        mode = "allowlist"
        allowlist = [{}]
        on_admission_failure = "dead_letter"
        dead_letter = {{ stream = "hooks", topic = "dead" }}"#,
        allowed.collect::<Vec<_>>().join(", ")
    )
}

fn post(rig: &Rig, kind: &str, number: u32) {
    let body = format!(r#"{{"type":"{kind}","data":{{"data":{number}}}}}"#);
    rig.post("X-Trace: t\r\n", body).assert(200, "");
}

#[track_caller]
fn ask(rig: &Rig, words: &str, exit: i32) -> Value {
    let line = format!("dead-letters {words} --json");
    let (code, out) = rig.run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, exit, "{out}");
    serde_json::from_str(&out).expect(&out)
}

#[track_caller]
fn replay(rig: &Rig, words: &str, expected: [u64; 2]) {
    let report = ask(rig, words, i32::from(expected[1] > 0));
    assert_eq!(json!([report["replayed"], report["kept"]]), json!(expected), "{report}");
}

#[test]
fn a_replay_sends_each_admitted_letter_once_and_keeps_the_others() {
    let rig = Rig::new(&keys("old", &["other"]));
    let _daemon = rig.start();
    (0..).zip(["late", "never", "late"]).for_each(|(number, kind)| post(&rig, kind, number));
    assert_eq!(ask(&rig, "list", 0)["letters"][1]["destination"], "hooks/never");
    assert_eq!(ask(&rig, "show 2", 0)["payload"], r#"{"data":2}"#);
    ask(&rig, "show 3", 1);
    ask(&rig, "list --topic hooks/mistyped", 2);
    assert!(rig.run(&["dead-letters", "list"]).1.contains("unknown (not on the allowlist)"));
    replay(&rig, "replay", [0, 3]);

    rig.configure(&[("hooks", "/events", &keys("new", &["new"]))]);
    replay(&rig, "replay --dry-run", [2, 1]);
    assert!(rig.broker.end("hooks", "new", 0).is_err());
    replay(&rig, "replay", [2, 1]);
    replay(&rig, "replay", [0, 1]);
    assert_eq!(rig.payloads("new"), [r#"{"data":0}"#, r#"{"data":2}"#]);
    let letter = &rig.messages("hooks", "dead")[2];
    let copy = &rig.messages("hooks", "new")[1];
    let headers = String::from_utf8_lossy(&copy.user_headers).to_lowercase();
    assert!(copy.id == letter.id && headers.contains("x-trace") && !headers.contains("tidegate"));
    assert_eq!([&ask(&rig, "list", 0)["count"], &ask(&rig, "list --all", 0)["count"]], [1, 3]);

    // The purge gives the offsets of replayed letters to new ones.
    rig.broker.purge("hooks", "dead").unwrap();
    (3..7).for_each(|number| post(&rig, "late", number));
    replay(&rig, "replay --source hooks", [4, 0]);
    assert_eq!(rig.payloads("new").len(), 6);
}

#[test]
fn a_send_with_an_unknown_outcome_is_neither_repeated_nor_lost() {
    let rig = Rig::new(&keys("new", &["other"]));
    let _daemon = rig.start();
    rig.configure(&[("hooks", "/events", &keys("new", &["new"]))]);
    for (number, applied) in [(0, true), (1, false)] {
        post(&rig, "late", number);
        let scope = Scope::sends().topic("hooks", "new");
        let fault =
            rig.broker.fault(Fault::Reject { code: 4100, applied }, scope, Times::UntilCleared);
        ask(&rig, "replay", 4);
        rig.broker.clear(fault);
        replay(&rig, "replay", [u64::from(!applied), 0]);
    }
    assert_eq!(rig.payloads("new"), [r#"{"data":0}"#, r#"{"data":1}"#]);
}

#[test]
fn a_letter_that_did_not_fit_its_avro_schema_is_encoded_by_the_corrected_one() {
    let with_type = |kind: &str| {
        let fields = json!([{ "name": "data", "type": kind }]);
        let schema = json!({ "type": "record", "name": "R", "fields": fields });
        let keys = keys("new", &["new"]);
        format!("{keys}\n[sources.hooks.transforms.encode]\nformat = 'avro'\nschema = '{schema}'")
    };
    let rig = Rig::new(&with_type("string"));
    let _daemon = rig.start();
    post(&rig, "late", 1);
    post(&rig, "never", 2);
    replay(&rig, "replay", [0, 2]);
    rig.configure(&[("hooks", "/events", &with_type("int"))]);
    replay(&rig, "replay", [1, 1]);
    replay(&rig, "replay", [0, 1]);
    assert_eq!(rig.payloads("new"), ["\u{2}"]);
}

const LETTERS: &str = "[sources.hooks.routing.admission]\non_admission_failure = 'dead_letter'\n\
                       dead_letter = { stream = 'hooks', topic = 'dead' }\n";

/// Routes by `type` with this mapping, and then applies the transform `edit`.
fn routed(mapping: &str, edit: &str, on_missing: &str) -> String {
    format!(
        "[sources.hooks.transforms.route]\ntopic_field = 'type'\npartition_key_field = 'key'\n\
         default_stream = 'hooks'\nmapping = {{ {mapping} }}\n[sources.hooks.transforms.{edit}\n\
         {LETTERS}on_missing_destination = '{on_missing}'"
    )
}

#[test]
fn a_message_without_a_destination_is_replayed_once_the_mapping_has_it() {
    let edits = [
        ("unwrap_envelope]\nfield = 'data'", "1", true),
        ("delete_fields]\nfields = ['type']", r#"{"data":1}"#, false),
    ];
    for (edit, payload, shows_value) in edits {
        let rig = Rig::new(&routed("lamp = 'lamps'", edit, "dead_letter"));
        let _daemon = rig.start();
        rig.post("", r#"{"type":"plug","data":1}"#).assert(200, "");
        rig.post("", "online").assert(200, "");
        let letter = ask(&rig, "show 0", 0);
        assert_eq!(letter["reason"], "no_destination");
        assert_eq!(letter.to_string().contains("plug"), shows_value, "{letter}");
        replay(&rig, "replay", [0, 2]);
        rig.configure(&[("hooks", "/events", &routed("plug = 'plugs'", edit, "drop"))]);
        replay(&rig, "replay", [1, 1]);
        assert_eq!(rig.payloads("plugs"), [payload]);
        let (_, said) = rig.run(&["check", "--offline"]);
        assert!(said.contains("although the source has a dead-letter topic"), "{said}");
    }
}

#[test]
fn a_letter_that_a_transform_refused_keeps_its_payload_and_is_transformed_by_the_replay() {
    let keys = |split: &str| {
        let unwrap = "[sources.hooks.transforms.unwrap_envelope]\npath = 'data.event'";
        format!("{}{split}\n{unwrap}\n{LETTERS}", super::BOUND)
    };
    let rig = Rig::new(&keys(""));
    let _daemon = rig.start();
    let bodies = [r#"[{"data":{"event":1}},{"data":{"event":2}}]"#, "[]", "text"];
    bodies.iter().for_each(|body| rig.post("", body).assert(200, ""));
    assert_eq!(rig.payloads("dead"), bodies);
    replay(&rig, "replay", [0, 3]);
    rig.configure(&[("hooks", "/events", &keys("[sources.hooks.transforms.split]"))]);
    replay(&rig, "replay", [2, 1]);
    replay(&rig, "replay", [0, 1]);
    assert_eq!(rig.payloads("all"), ["1", "2"]);
}

#[test]
fn a_replay_keeps_the_order_of_a_key_whose_letters_lie_in_several_partitions() {
    let unwrap = "unwrap_envelope]\nfield = 'data'";
    // Without a key the letters take turns among the partitions, as all did in earlier releases.
    for (key, used_partitions) in [("null", 3), ("7", 1)] {
        let rig = Rig::new(&routed("lamp = 'lamps'", unwrap, "dead_letter"));
        assert!(rig.broker.create_topic("hooks", "dead", 3));
        let _daemon = rig.start();
        let numbers: Vec<String> = (0..12).map(|number: u32| number.to_string()).collect();
        for number in &numbers {
            rig.post("", format!(r#"{{"type":"plug","key":{key},"data":{number}}}"#))
                .assert(200, "");
        }
        let is_used = |partition: &u32| rig.broker.end("hooks", "dead", *partition).unwrap() > 0;
        assert_eq!((0..3).filter(is_used).count(), used_partitions);
        rig.configure(&[("hooks", "/events", &routed("plug = 'plugs'", unwrap, "dead_letter"))]);
        replay(&rig, "replay", [12, 0]);
        replay(&rig, "replay", [0, 0]);
        assert_eq!(rig.payloads("plugs"), numbers);
    }
}

#[test]
fn a_replay_finds_a_primary_that_no_node_names() {
    let mut servers = Server::start_cluster(ServerOptions::default(), 3).unwrap();
    let first = servers.remove(0);
    let rig = Rig { broker: first.control(), _server: first, ..Rig::new("") };
    rig.configure(&[("hooks", "/events", &keys("old", &["other"]))]);
    let daemon = rig.start();
    post(&rig, "late", 0);
    daemon.stop();
    rig.broker.cut_off(0);
    rig.broker.nodes(|nodes| {
        nodes.set_routes(false);
        nodes.set_primary(Some(2));
    });
    rig.configure(&[("hooks", "/events", &keys("new", &["new"]))]);
    replay(&rig, "replay", [1, 0]);
    assert_eq!(rig.payloads("new"), [r#"{"data":0}"#]);
}
