//! Translates the settings of Iggy's `elasticsearch` source. That source may keep its position in a
//! JSON file of its own, which then takes precedence over the runtime's state.

use super::{ConnectorInput, Payload, TranslatedSource};
use crate::config::iggy_connectors::tree::TreeItem;
use crate::config::reader::words;

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let table = &mut source.table;
    table.set("kind", "elasticsearch");
    for key in ["url", "index"] {
        table.put(key, config.require(key, ConnectorInput::text));
    }
    match ["username", "password"].map(|key| config.text(key)) {
        [Some(half), None] | [None, Some(half)] => {
            let said = words("no effect alone", "username and password", "add the other key");
            config.findings.warn(&half.place, said);
        }
        [username, password] => {
            table.put("username", username);
            table.put("password", password);
        }
    }
    table.put("polling_interval", config.interval("polling_interval", "10s", "10s"));
    table.put("batch_size", config.typed_or("batch_size", 100_u64));
    table.put("timestamp_field", config.text("timestamp_field"));
    table.put("query", config.take("query"));
    table.put("import_state", own_state_file(config.table("state")));
    config.skip(&["scroll_timeout"]);
    Payload::Json
}

/// The file that overrides the runtime's state in Iggy, if there is one.
fn own_state_file(mut state: ConnectorInput<'_>) -> Option<TreeItem> {
    let environment = state.environment;
    let findings = state.findings;
    let base = state.table("storage_config").text_or("base_path", "./connector_states");
    let enabled = state.enabled("enabled", false);
    let id = state.text("state_id");
    state.skip(&["storage_type", "auto_save_interval", "tracked_fields"]);
    state.finish();
    let place = enabled?;
    let directory = environment.absolute(base.text()?);
    if let Some(id) = id {
        let file = directory.join(format!("{}.json", id.text()?));
        return environment.disk.is_file(&file).then(|| id.place.item(&*file.to_string_lossy()));
    }
    // Iggy numbers these files in the order in which it happens to load its connectors.
    let names = environment.disk.list(&directory).ok()?;
    let name = names.iter().filter(|name| name.starts_with("elasticsearch_source_")).min()?;
    let seen = format!("{directory:?} has state files such as {name:?}, and no key names one");
    let advice = "set state_id to the name of this source's file, without .json";
    findings.fail(&place, words(seen, "state_id", advice));
    None
}
