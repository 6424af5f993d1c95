//! Validates a configuration, and lists the topics that it mirrors.

use tidegate::config::{self, ConfigErrors, SystemSecrets};

const CONFIG: &str = r#"
    [daemon]
    state_dir = "/var/lib/tidegate"

    [clusters]
    east = { address = "10.0.0.1:8090", username = "iggy", password = "${env:EAST}" }
    west = { address = "10.1.0.1:8090", username = "iggy", password = "${env:WEST}" }

    [sources.orders]
    kind = "iggy"
    from = "east"
    to = "west"
    include = [{ stream = "orders", topic = "events" }]
"#;

/// Returns `["orders/events: east -> west"]`.
pub fn mirrored_topics() -> Result<Vec<String>, ConfigErrors> {
    let plan = config::parse_without_credentials(CONFIG, "tidegate.toml", &SystemSecrets)?;
    let mut lines = Vec::new();
    for mirror in &plan.sources {
        for topic in &mirror.topics {
            lines.push(format!("{}: {} -> {}", topic.upstream, mirror.from.key, mirror.to.key));
        }
    }
    Ok(lines)
}
