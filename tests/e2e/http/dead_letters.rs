//! `tidegate dead-letters` beside a daemon that receives webhooks.

use serde_json::{Value, json};
use tidegate::loopback::{Fault, Scope, Times};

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
    replay(&rig, "replay", [0, 3]);

    rig.configure(&[("hooks", "/events", &keys("new", &["new"]))]);
    replay(&rig, "replay --dry-run", [2, 1]);
    assert!(rig.broker.end("hooks", "new", 0).is_err());
    replay(&rig, "replay", [2, 1]);
    replay(&rig, "replay", [0, 1]);
    assert_eq!(rig.payloads("new"), [r#"{"data":0}"#, r#"{"data":2}"#]);
    let (letter, copy) = (&rig.messages("hooks", "dead")[2], &rig.messages("hooks", "new")[1]);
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
