//! `tidegate dead-letters` beside a daemon that receives webhooks.

use serde_json::{Value, json};
use tidegate::iggy_wire::{Reply, Request};
use tidegate::loopback::{Fault, Scope, Server, ServerOptions, Times};

use super::Rig;
use crate::support::fleet::{Fleet, LONG_LEASE};
use crate::support::schema::violations;
use crate::support::stage::limit;
use crate::support::{Client, Daemon, Port, eventually};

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
        ("delete_fields]\nfields = ['type']\non_unreadable = 'pass'", r#"{"data":1}"#, false),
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
        let durable = [("durability", "persisted")];
        assert_eq!(rig.broker.create_topic_with("hooks", "dead", 3, &durable), Ok(true));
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

/// Waits until the daemon has counted these waiting and expired letters for the source at `index`.
#[track_caller]
fn await_count(daemon: &Daemon, index: usize, [waiting, expired]: [u64; 2]) -> Value {
    eventually(limit(), &format!("{waiting} waiting and {expired} expired letters"), || {
        let count = daemon.status()?["sources"][index]["dead_letters"].clone();
        let is_it = count["waiting"] == waiting && count["expired"] == expired;
        (is_it && count["exact"] == true).then_some(count)
    })
}

#[test]
fn letters_stay_in_sight_until_they_are_replayed_or_discarded() {
    let rig = Rig::new(&keys("old", &["other"]));
    let daemon = rig.start();
    (0..).zip(["late", "never", "late"]).for_each(|(number, kind)| post(&rig, kind, number));
    await_count(&daemon, 0, [3, 0]);
    rig.configure(&[("hooks", "/events", &keys("new", &["new"]))]);
    assert_eq!(rig.run(&["reload"]).0, 0);
    await_count(&daemon, 0, [3, 0]);
    let (_, status) = rig.run(&["status"]);
    for words in ["3 dead letters wait in hooks/dead", "--to STREAM/TOPIC", "dead-letters discard"]
    {
        assert!(status.contains(words), "{words}: {status}");
    }
    let schema = serde_json::from_str(&daemon.get("/status/schema.json").unwrap().1).unwrap();
    assert_eq!(violations(&schema, &schema, &daemon.status().unwrap(), ""), [""; 0]);

    daemon.stop();
    replay(&rig, "replay --offset 0", [1, 0]);
    let daemon = rig.start();
    await_count(&daemon, 0, [2, 0]);
    let metric = r#"tidegate_source_dead_letters{source="hooks",state="waiting"} 2"#;
    assert!(daemon.get("/metrics").unwrap().1.contains(metric));
    replay(&rig, "replay", [1, 1]);
    await_count(&daemon, 0, [1, 0]);
    assert_eq!(ask(&rig, "discard --yes", 0)["discarded"], 1);
    await_count(&daemon, 0, [0, 0]);
    assert!(!rig.run(&["status"]).1.contains("dead-letters"));

    // The purge gives the offsets of settled letters to new ones.
    rig.broker.purge("hooks", "dead").unwrap();
    (3..7).for_each(|number| post(&rig, "never", number));
    await_count(&daemon, 0, [4, 0]);
    assert_eq!(ask(&rig, "discard --yes", 0)["discarded"], 4);
    await_count(&daemon, 0, [0, 0]);
    std::fs::remove_file(rig.home.state_dir().join("hooks.replayed")).unwrap();
    await_count(&daemon, 0, [4, 0]);
}

#[test]
fn sources_that_share_a_dead_letter_topic_count_and_discard_only_their_own_letters() {
    let rig = Rig::new("");
    let own = keys("old", &["other"]);
    let other = own.replace("sources.hooks", "sources.more");
    rig.configure(&[("hooks", "/events", &own), ("more", "/more", &other)]);
    let daemon = rig.start();
    for path in ["/events", "/more", "/events", "/more", "/events"] {
        let body = br#"{"type":"never","data":1}"#;
        rig.connect().post(path, "", body).unwrap().assert(200, "");
    }
    await_count(&daemon, 0, [3, 0]);
    await_count(&daemon, 1, [2, 0]);
    assert_eq!(ask(&rig, "discard hooks --yes", 0)["discarded"], 3);
    await_count(&daemon, 0, [0, 0]);
    await_count(&daemon, 1, [2, 0]);
    assert_eq!(ask(&rig, "list more", 0)["count"], 2);
}

#[test]
fn chosen_letters_go_to_another_topic_or_are_discarded_after_a_confirmation() {
    let rig = Rig::new(&keys("old", &["other"]));
    let daemon = rig.start();
    (0..).zip(["late", "never", "late"]).for_each(|(number, kind)| post(&rig, kind, number));
    daemon.stop();
    let remedies = ask(&rig, "replay --destination hooks/old", 1)["remedies"].to_string();
    assert!(remedies.contains("--destination hooks/old --to STREAM/TOPIC"), "{remedies}");
    assert!(remedies.contains("dead-letters discard"), "{remedies}");

    let mirror = "[clusters.east]\naddress = '127.0.0.1:1'\ntoken = 't'\n[sources.copy]\n\
                  kind = 'iggy'\nfrom = 'east'\nto = 'west'\n\
                  include = [{ stream = 'a', topic = 'b' }, { stream = 'c', topic = '*' }]";
    rig.configure(&[("hooks", "/events", &format!("{}\n{mirror}", keys("old", &["other"])))]);
    for (to, words) in [
        ("hooks/dead", "a dead-letter topic"),
        ("a/b", "a mirror"),
        ("c/any", "a mirror"),
        ("hooks", "no '/'"),
        ("hooks/", "an empty name"),
        ("hooks/a\nb", "control characters"),
    ] {
        let (code, said) = rig.run(&["dead-letters", "replay", "--to", to]);
        assert!(code == 2 && said.contains(words), "{to}: {said}");
    }
    replay(&rig, "replay --to hooks/parked --destination hooks/old", [2, 0]);
    assert_eq!(rig.payloads("parked"), [r#"{"data":0}"#, r#"{"data":2}"#]);

    let (code, said) = rig.run(&["dead-letters", "discard"]);
    assert!(code == 2 && said.contains("add --yes"), "{said}");
    assert_eq!(ask(&rig, "discard --yes --reason cap", 0)["discarded"], 0);
    assert_eq!(ask(&rig, "discard --yes --reason unknown", 0)["reasons"], json!({"unknown": 1}));
    replay(&rig, "replay --to hooks/parked", [0, 0]);
    let letters = &ask(&rig, "list --all", 0)["letters"];
    let marks = [0, 1].map(|at| json!([letters[at]["replayed"], letters[at]["discarded"]]));
    assert_eq!(marks, [json!([true, false]), json!([false, true])]);
    assert_eq!(rig.payloads("dead").len(), 3);
}

#[test]
fn a_letter_without_its_payload_is_sent_nowhere() {
    let hide = "[sources.hooks.transforms.delete_fields]\npaths = ['card.number']";
    let accept = "accept_risks = ['letter_without_payload']\n";
    let rig = Rig::new(&format!("{accept}{}{hide}\n{LETTERS}", super::BOUND));
    let _daemon = rig.start();
    rig.post("", "text").assert(200, "");
    replay(&rig, "replay --to hooks/parked", [0, 1]);
    assert!(rig.broker.end("hooks", "parked", 0).is_err());
}

#[test]
fn a_request_is_refused_if_its_letter_would_lack_the_payload() {
    let hide = "[sources.hooks.transforms.delete_fields]\npaths = ['card.number']";
    let rig = Rig::new(&format!("{}{hide}\n{LETTERS}", super::BOUND));
    let daemon = rig.start();
    rig.post("", "text").assert(422, "delete_fields cannot read it");
    rig.post("", "{}").assert(200, "");
    assert_eq!(rig.payloads("all"), ["{}"]);
    daemon.says("letter_without_payload");
}

#[test]
fn expired_letters_are_reported_until_they_are_discarded() {
    let rig = Rig::new(&keys("old", &["other"]));
    let daemon = rig.start();
    (0..5).for_each(|number| post(&rig, "never", number));
    assert_eq!(ask(&rig, "discard --yes --offset 0", 0)["discarded"], 1);
    await_count(&daemon, 0, [4, 0]);
    rig.broker.retain_from("hooks", "dead", 0, 3).unwrap();
    await_count(&daemon, 0, [2, 2]);
    for command in ["list", "replay"] {
        let (_, said) = rig.run(&["dead-letters", command]);
        assert!(said.contains("2 dead letters expired in hooks/dead"), "{said}");
    }
    let report = ask(&rig, "discard --yes --reason expired", 0);
    assert_eq!([&report["discarded"], &report["expired"]], [0, 2]);
    await_count(&daemon, 0, [2, 0]);

    // The mark of an expired letter must not hide a later one at its offset.
    rig.broker.purge("hooks", "dead").unwrap();
    (0..4).for_each(|number| post(&rig, "never", number));
    await_count(&daemon, 0, [4, 0]);
    assert_eq!(ask(&rig, "list", 0)["count"], 4);
}

#[test]
fn a_dead_letter_topic_that_a_reload_adds_has_no_retention_and_its_effects_are_named() {
    let defaults = "[sources.hooks.routing.topic_defaults]\nmessage_expiry = '1h'\n\
                    max_topic_size = '4GiB'\n";
    let rig = Rig::new(&format!("{}{defaults}", super::BOUND));
    let _daemon = rig.start();
    rig.configure(&[("hooks", "/events", &format!("{}{defaults}{LETTERS}", super::BOUND))]);
    let (code, said) = rig.run(&["reload"]);
    assert!(code == 0 && said.contains("note: hooks: a message whose topic keeps"), "{said}");
    eventually(limit(), "the topic", || rig.broker.end("hooks", "dead", 0).ok());
    let mut client = Client::connect(&rig.broker.address().to_string()).unwrap();
    let mut retention = |topic: &str| {
        let lookup = Request::Topic { stream: "hooks".into(), topic: topic.into() };
        let Ok(Reply::Topic(Some(info))) = client.ask(&lookup).unwrap() else { panic!("{topic}") };
        [info.message_expiry, info.max_size]
    };
    assert_eq!([retention("all"), retention("dead")], [[3_600_000_000, 4 << 30], [u64::MAX; 2]]);
}

#[test]
fn every_member_of_a_group_shows_the_count_of_the_one_that_settles_letters() {
    let rig = Rig::new(&keys("old", &["other"]));
    let daemon = rig.start();
    (0..3).for_each(|number| post(&rig, "never", number));
    daemon.stop();
    let text = std::fs::read_to_string(rig.home.config_file()).unwrap();
    let mut fleet = Fleet::new(LONG_LEASE);
    let ports = [Port::hold(), Port::hold()];
    for (member, port) in ports.iter().enumerate() {
        let home = &fleet.homes[member];
        let own = text
            .replace(rig.home.state_dir().to_str().unwrap(), home.state_dir().to_str().unwrap())
            .replace(&rig.home.admin().to_string(), &home.admin().to_string())
            .replace(&rig.port.address().to_string(), &port.address().to_string());
        fleet.configure(member, &own);
        fleet.start(member);
        await_count(fleet.daemon(member), 0, [3, 0]);
    }
    let config = fleet.homes[0].config_file().display().to_string();
    let discard = ["dead-letters", "discard", "--offset", "0-1", "--yes", "--config", &config];
    assert_eq!(fleet.homes[0].run(&discard).0, 0);
    assert_eq!(await_count(fleet.daemon(0), 0, [1, 0])["member"], Value::Null);
    let count = await_count(fleet.daemon(1), 0, [1, 0]);
    assert!(count["remedies"][0].as_str().unwrap().starts_with("on member member-0, "), "{count}");
}
