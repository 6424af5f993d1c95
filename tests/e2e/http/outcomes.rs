//! Refused, dropped and unmatched webhooks in status, the log and the metrics.

use serde_json::{Value, json};

use super::Rig;
use crate::support::schema::violations;
use crate::support::stage::limit;
use crate::support::{eventually, when};

const KEYS: &str = r#"token = "hunter2"
max_body_bytes = "1KiB"
[sources.hooks.transforms.route]
topic_field = "type"
default_stream = "hooks"
mapping = { good = "good", bad = "bad" }
[sources.hooks.routing.admission]
mode = "denylist"
denylist = [{ stream = "hooks", topic = "bad" }]
on_admission_failure = "drop"
"#;
const TOKEN: &str = "Authorization: Bearer hunter2\r\n";

#[test]
fn every_refusal_is_counted_and_shown_as_text_without_a_secret() {
    let rig = Rig::new(KEYS);
    let daemon = rig.start();
    let bad = r#"{"type":"bad"}"#;
    let lines = "Content-Type: application/x-ndjson\r\n";
    (0..3).for_each(|_| rig.post(TOKEN, bad).assert(200, ""));
    // A refused request drops none of its lines.
    rig.post(&format!("{TOKEN}{lines}"), format!("{bad}\n{{}}")).assert(422, "");
    rig.post(TOKEN, "{\"type\":\"<b>\u{9b}2J\u{202e}\"}").assert(422, "");
    rig.post("Authorization: Bearer hunter3\r\n", bad).assert(401, "");
    rig.post(TOKEN, "x".repeat(2000)).assert(413, "");
    rig.connect().post("/hunter4", "", b"{}").unwrap().assert(404, "");
    let expected = json!([
        ["refused", "http_401", 1],
        ["refused", "http_413", 1],
        ["refused", "http_422", 2],
        ["dropped", "denylist", 3]
    ]);
    let status = eventually(limit(), "the counts", || {
        let status = daemon.status()?;
        let entries = status["sources"][0]["routed"]["outcomes"].as_array()?.iter();
        let counts: Value =
            entries.map(|it| json!([it["outcome"], it["reason"], it["count"]])).collect();
        when(counts == expected).map(|()| status.clone())
    });
    let schema = serde_json::from_str(&daemon.get("/status/schema.json").unwrap().1).unwrap();
    assert_eq!(violations(&schema, &schema, &status, ""), [""; 0]);
    let (code, text) = rig.run(&["status"]);
    assert_eq!(code, 0, "{text}");
    for words in ["hooks: 3 dropped (denylist)", "for hooks/bad", r#"type = "<b>\u{9b}2J\u{202e}""#]
    {
        assert!(text.contains(words), "{words} in {text}");
    }
    let metric = r#"tidegate_message_outcomes_total{source="hooks",outcome="refused"} 4"#;
    assert!(daemon.get("/metrics").unwrap().1.contains(metric));
    daemon.says("messages refused (http_413)");
    daemon.says("no source has this path");
    let log = daemon.lines().join("\n");
    assert!(!format!("{text}{status}{log}").contains("hunter"), "{text}{log}");
}
