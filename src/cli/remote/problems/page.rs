//! Generates `tests/golden/findings.md`, which shows what `status` prints for every reason.

use serde_json::json;

use super::super::fixture::report;
use crate::config::{Config, SystemSecrets};
use crate::status::advice::{Advice, AdviceNames, Advisor};
use crate::status::reason::{Reason, SECTIONS, VARIANTS};

const CONFIG: &str = r#"
daemon.state_dir = "/var/lib/tidegate"
admin = { listen = "127.0.0.1:8099", token = "0123456789abcdef0123456789abcdef" }
clusters.east = { address = "10.0.0.1:8090", username = "u", password = "p" }
[clusters.west]
address = "10.0.1.1:8090"
gateway = "10.0.1.9:8091"
username = "u"
password = "p"
[sources.dr]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "shop", topic = "orders" }]
[sources.app]
kind = "random"
to = "west"
stream = "app"
topic = "events"
"#;

const INTRODUCTION: &str = "# Findings

This page shows what `tidegate status` prints for every reason, so that a change of the advice
can be reviewed. It is generated for a mirror `dr` from `east` to `west`, which is behind a
gateway, and for a routed source `app`. Real output also has a line `seen:` with the error or the
figures of the case. Most problems of a Postgres source have remedies with their own SQL instead
of the general ones here, and a poller also offers to correct a held row. A remedy about a
transform is offered only to a source that has it.
";

fn advise(source: &str, reason: Reason) -> Advice {
    let mut config = Config::parse(CONFIG, "t.toml", &SystemSecrets).expect("a configuration");
    config.file = Some("t.toml".into());
    let names = AdviceNames::of(source).with("topic", "shop/orders").with("partition", 0);
    let names = names.with("position", 100).with("position+1", 101);
    Advisor::new(&config).advise(reason.advice, &names)
}

fn printed(source: &str, reason: Reason) -> String {
    let Advice { cause, remedies, .. } = advise(source, reason);
    let status = report([json!({
        "key": source, "status": reason.status.as_str(), "reason": reason.code,
        "cause": cause, "remedies": remedies,
    })]);
    super::problems(&status, &status.sources[0])[0].text().replace(" --config t.toml", "")
}

#[test]
fn the_manual_has_the_output_of_every_reason() {
    let mut page = INTRODUCTION.to_owned();
    let mut variants = VARIANTS.to_vec();
    for (section, reasons) in SECTIONS {
        let is_mirror = ["every", "groups", "mirrors"].contains(section);
        let mut blocks = Vec::new();
        for (reason, _) in reasons.iter().filter(|(reason, _)| !reason.advice.remedies.is_empty()) {
            blocks.push(printed(if is_mirror { "dr" } else { "app" }, *reason));
            for (name, variant) in variants.extract_if(.., |(_, other)| other.code == reason.code) {
                let is_routed = ["BROKER", "CHECKPOINT"].iter().any(|kind| name.starts_with(kind));
                blocks.push(printed(if is_mirror && !is_routed { "dr" } else { "app" }, variant));
            }
        }
        page += &format!("\n## Reasons: {section}\n\n```text\n{}\n```\n", blocks.join("\n\n"));
    }
    assert!(variants.is_empty() && !page.contains('<') && !page.contains("the detail"), "{page}");
    crate::manual::check_page("../../tests/golden/findings.md", &page);
}

#[test]
fn only_a_cluster_behind_a_gateway_and_only_a_standby_get_those_remedies() {
    use crate::status::reason::{DESTINATION_UNREACHABLE, UPSTREAM_UNREACHABLE};

    let west = advise("dr", DESTINATION_UNREACHABLE);
    assert!(west.remedies[0].starts_with("start the gateway at 10.0.1.9:8091"), "{west}");
    let east = advise("dr", UPSTREAM_UNREACHABLE);
    assert!(east.remedies[0].starts_with("start east"), "{east}");
    assert!(east.remedies.last().unwrap().ends_with("--dry-run`"), "{east}");
    let routed = advise("app", UPSTREAM_UNREACHABLE).remedies;
    assert!(routed.iter().all(|text| !text.contains("cutover")));
}

#[test]
fn an_invalid_name_gets_no_remedy_of_the_allowlist() {
    let advice = advise("app", crate::status::reason::INVALID_NAME);
    assert!(advice.cause.ends_with("is not printable text"), "{advice}");
    let [keep, lose] = &advice.remedies[..] else { panic!("{advice}") };
    assert!(keep.contains("dead letters") && lose.contains("loses them"), "{advice}");
}

#[test]
fn the_dead_letter_of_an_oversized_message_is_not_said_to_keep_it() {
    let advice = advise("app", crate::status::reason::HELD_TOO_LARGE);
    assert_eq!(advice.remedies.len(), 2, "{advice}");
    assert!(advice.remedies.iter().all(|text| text.contains("which loses")), "{advice}");
}
