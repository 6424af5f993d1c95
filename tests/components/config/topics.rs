//! The topics of mirrors: cycles, collisions and invalid names are refused.

use super::*;

#[test]
fn a_topic_onto_itself_is_refused() {
    refuses(
        &changed("to = \"west\"", "to = \"east\"")
            .replace(", { stream = \"orders\", topic = \"audit\" }", ""),
        18,
        "sources.orders.include[0]",
        &["orders/events would be copied onto itself", "\"east\"", "to_topic"],
    );
}

#[test]
fn a_topic_onto_itself_is_refused_through_another_name_of_the_cluster() {
    let same = changed("\"10.1.0.1:8090\"", "\"[::ffff:10.0.0.1]:8090\"");
    let errors = read(&same).unwrap_err();
    assert_eq!(errors.findings().len(), 2);
    finds(&errors, 18, "sources.orders.include[0]", &["the same address", "\"east\" and \"west\""]);
    finds(&errors, 18, "sources.orders.include[1]", &["orders/audit"]);
}

#[test]
fn a_renamed_copy_within_one_cluster_is_accepted() {
    let text = changed("to = \"west\"", "to = \"east\"")
        .replace("topic = \"events\"", "topic = \"events\", to_topic = \"events-copy\"")
        .replace("topic = \"audit\"", "topic = \"audit\", to_stream = \"copies\"");
    read(&text).unwrap();
}

/// A second source behind [`EXAMPLE`]; its include entry stands on line 28.
fn second_source(from: &str, to: &str, entry: &str) -> String {
    format!(
        "{EXAMPLE}[sources.second]\nkind = \"iggy\"\nfrom = \"{from}\"\nto = \"{to}\"\n\
         include = [{entry}]\n"
    )
}

#[test]
fn both_directions_of_a_topic_are_refused() {
    let text = second_source("west", "east", "{ stream = \"orders\", topic = \"events\" }");
    refuses(
        &text,
        28,
        "sources.second.include[0]",
        &["comes back by sources.orders.include[0] on line 18", "one direction", "remove"],
    );
}

#[test]
fn both_directions_are_refused_through_another_name_of_the_cluster() {
    let third =
        "[clusters.third]\naddresses = [\"elsewhere:1\", \"10.0.0.1:8090\"]\ntoken = \"t\"\n";
    let text =
        second_source("west", "third", "{ stream = \"orders\", topic = \"events\" }") + third;
    refuses(&text, 28, "sources.second.include[0]", &["\"third\"", "comes back"]);
}

#[test]
fn both_directions_are_refused_behind_a_rename() {
    let entry = "{ stream = \"x\", topic = \"y\", to_stream = \"orders\", to_topic = \"events\" }";
    let there =
        changed("topic = \"events\"", "topic = \"events\", to_stream = \"x\", to_topic = \"y\"");
    let text = second_source("west", "east", entry).replace(EXAMPLE, &there);
    refuses(&text, 28, "sources.second.include[0]", &["comes back by sources.orders.include[0]"]);
}

#[test]
fn a_circle_over_three_clusters_is_refused() {
    let text = second_source("west", "north", "{ stream = \"orders\", topic = \"events\" }")
        + "[sources.third]\nkind = \"iggy\"\nfrom = \"north\"\nto = \"east\"\n\
           include = [{ stream = \"orders\", topic = \"events\" }]\n\
           [clusters.north]\naddress = \"n:1\"\ntoken = \"t\"\n";
    refuses(
        &text,
        33,
        "sources.third.include[0]",
        &["sources.orders.include[0] on line 18, then sources.second.include[0] on line 28"],
    );
}

#[test]
fn opposite_directions_of_different_topics_are_accepted() {
    read(&second_source("west", "east", "{ stream = \"orders\", topic = \"replies\" }")).unwrap();
}

#[test]
fn two_feeds_onto_one_partition_are_refused() {
    let merged = "{ stream = \"orders\", topic = \"audit\", to_topic = \"events\" }";
    refuses(
        &changed("{ stream = \"orders\", topic = \"audit\" }", merged),
        18,
        "sources.orders.include[1]",
        &["sources.orders.include[0] on line 18 already writes to orders/events", "rename"],
    );
    refuses(
        &second_source("east", "west", "{ stream = \"orders\", topic = \"audit\" }"),
        28,
        "sources.second.include[0]",
        &[
            "sources.orders.include[1] on line 18 already writes to orders/audit",
            "on cluster \"west\"",
        ],
    );
}

#[test]
fn a_duplicated_include_is_refused() {
    let audit = "{ stream = \"orders\", topic = \"audit\" }";
    for twin in [
        "{ stream = \"orders\", topic = \"events\" }",
        "{ stream = \"orders\", topic = \"events\", to_topic = \"elsewhere\" }",
    ] {
        refuses(
            &changed(audit, twin),
            18,
            "sources.orders.include[1]",
            &["orders/events is already included on line 18", "second source"],
        );
    }
}

#[test]
fn an_empty_include_is_refused() {
    let start = EXAMPLE.find("include = ").unwrap();
    let end = start + EXAMPLE[start..].find('\n').unwrap();
    let with = |text: &str| format!("{}{text}{}", &EXAMPLE[..start], &EXAMPLE[end..]);
    refuses(&with("include = []"), 18, "sources.orders.include", &["empty list", "stream ="]);
    refuses(&with(""), 14, "sources.orders.include", &["missing", "write include ="]);
    let errors = read(&with("include = [{ topic = \"t\" }, { stream = \"s\" }]")).unwrap_err();
    finds(&errors, 18, "sources.orders.include[0].stream", &["missing"]);
    finds(&errors, 18, "sources.orders.include[1].topic", &["missing"]);
}

#[test]
fn unusable_names_are_refused() {
    let long = "n".repeat(256);
    for (name, said) in [
        ("", "an empty name"),
        ("  ", "blanks only"),
        (long.as_str(), "more than 255 bytes"),
        ("a\\u0007b", "control characters"),
    ] {
        refuses(
            &changed("topic = \"events\"", &format!("topic = \"{name}\"")),
            18,
            "sources.orders.include[0].topic",
            &[said, "1 to 255 bytes"],
        );
    }
    read(&changed("topic = \"events\"", &format!("topic = \"{}\"", "n".repeat(255)))).unwrap();
}

#[test]
fn source_names_cannot_leave_the_state_directory() {
    let long = "a".repeat(65);
    for name in ["../orders", "a/b", "Orders", "", "a.b", "ordérs", long.as_str()] {
        let path = format!("sources.{name:?}");
        let path = if name == "Orders" || name == long { path.replace('"', "") } else { path };
        refuses(
            &changed("[sources.orders]", &format!("[sources.{name:?}]")),
            14,
            &path,
            &["not a usable source name", "a-z, 0-9", "rename"],
        );
    }
}
