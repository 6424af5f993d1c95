//! The places under `max_destinations`, and names that consumers can mistake.

use super::Rig;
use crate::support::stage::limit;
use crate::support::{eventually, when};

const NDJSON: &str = "Content-Type: application/x-ndjson\r\n";
const TWO_PLACES: &str = "[sources.hooks.routing.admission]\nmax_destinations = 2\n";

fn route(template: &str) -> String {
    format!(
        "[sources.hooks.transforms.route]\ntopic_field = \"type\"\ndefault_stream = \"hooks\"\n\
         topic_template = {template:?}\n"
    )
}

fn events<T: ToString>(types: impl IntoIterator<Item = T>) -> String {
    let event = |it: T| serde_json::json!({ "type": it.to_string() }).to_string() + "\n";
    types.into_iter().map(event).collect()
}

#[test]
fn a_refused_request_takes_no_place_and_a_used_topic_keeps_its_own_until_it_is_deleted() {
    let rig = Rig::new(&(route("{value}") + TWO_PLACES));
    let daemon = rig.start();
    rig.post(NDJSON, events(["x", "y", "z"])).assert(503, "max_destinations");
    let listed = daemon.get("/connectors/hooks/destinations").unwrap().1;
    assert!(!listed.contains("\"topic\""), "{listed}");
    rig.post(NDJSON, events(["a", "b"])).assert(200, "");
    assert!(rig.broker.dump("hooks", "x", 0, 0, 1).is_err(), "no topic is created");
    daemon.stop();

    let _daemon = rig.start();
    rig.post(NDJSON, events(["c"])).assert(503, "max_destinations");
    rig.broker.delete_topic("hooks", "a").unwrap();
    eventually(limit(), "a free place", || when(rig.post(NDJSON, events(["c"])).status == 200));
    rig.post(NDJSON, events(["a"])).assert(503, "max_destinations");
    rig.post(NDJSON, events(["b"])).assert(200, "");
}

#[test]
fn a_template_has_room_for_thousands_of_topics() {
    let rig = Rig::new(&route("e.{value}"));
    let _daemon = rig.start();
    rig.post(NDJSON, events(0..4097)).assert(503, "max_destinations");
    rig.post(NDJSON, events(0..300)).assert(200, "");
}

#[test]
fn numeric_names_are_refused_until_they_are_accepted_or_have_a_prefix() {
    let rig = Rig::new(&route("{value}"));
    let daemon = rig.start();
    for name in ["7", "+7"] {
        rig.post(NDJSON, events([name])).assert(503, "numeric_name");
        assert!(rig.broker.dump("hooks", name, 0, 0, 1).is_err(), "no topic is created");
    }
    daemon.stop();

    let accepting = format!("accept_risks = ['numeric_name']\n{}", route("{value}"));
    rig.configure(&[("hooks", "/events", &accepting)]);
    let daemon = rig.start();
    rig.post(NDJSON, events(["7", "8", "orders "])).assert(200, "");
    eventually(limit(), "a quoted name", || {
        when(rig.run(&["status", "hooks"]).1.contains("hooks/\"orders \""))
    });
    daemon.stop();
    assert!(!rig.run(&["check", "--offline"]).1.contains("numeric_name"));

    rig.configure(&[("hooks", "/events", &route("{value}"))]);
    let (code, text) = rig.run(&["check", "--offline"]);
    assert!(code != 0 && text.contains("hooks/7, hooks/8: Iggy's clients"), "{text}");
    assert!(text.contains("topic_template = \"topic-{value}\""), "{text}");

    rig.configure(&[("hooks", "/events", &route("topic-{value}"))]);
    let _daemon = rig.start();
    rig.post(NDJSON, events(["7"])).assert(200, "");
    for command in ["status", "check"] {
        assert!(!rig.run(&[command]).1.contains("numeric_name"), "{command}");
    }
}
