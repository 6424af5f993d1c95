//! Reads the settings that let the admin interface imitate the HTTP API of Iggy's connectors
//! runtime, so that tools which were written for that runtime keep working. They are `iggy_api` and
//! `api_key` in `[admin]`, and the `iggy_connector` table of each source.

use std::collections::BTreeMap;

use super::AdminToken;
use super::reader::{Section, short, words};
use crate::batch::SourceKey;

const MAX_TEXT_BYTES: usize = 4096;

/// The settings of the runtime's routes and metrics.
#[derive(Clone, Debug)]
pub(crate) struct IggyApi {
    /// Opens reads and `restart`.
    pub api_key: Option<AdminToken>,
    /// One entry for every source.
    pub connectors: BTreeMap<SourceKey, IggyConnector>,
}

/// A source's identity in Iggy's runtime.
#[derive(Clone, Debug)]
pub(crate) struct IggyConnector {
    /// Unique among the sources, and safe in a URL path and in a metric label.
    pub key: String,
    pub name: String,
    /// The plug-in's path, or empty.
    pub path: String,
    /// The version of the connector's file.
    pub version: Option<u64>,
    pub schema: Option<String>,
}

/// `None` unless `iggy_api` is set. The tables `iggy_connector` are checked in any case.
pub(super) fn read(root: &Section<'_>) -> Option<IggyApi> {
    let connectors = read_connectors(&root.table_or_empty("sources"));
    let admin = root.peek_table("admin")?;
    let is_on = admin.boolean_or("iggy_api", false);
    let api_key = admin.credential("api_key");
    if !is_on && admin.has("api_key") {
        let advice = "add iggy_api = true, or remove api_key";
        admin.fail("api_key", words("iggy_api is not set", "iggy_api = true", advice));
    }
    let api_key = api_key.map(|key| AdminToken::new(key.expose()));
    is_on.then_some(IggyApi { api_key, connectors })
}

fn read_connectors(sources: &Section<'_>) -> BTreeMap<SourceKey, IggyConnector> {
    let mut connectors = BTreeMap::new();
    let mut owners = BTreeMap::new();
    for source in sources.names() {
        let Some(section) = sources.peek_table(source) else { continue };
        let table = section.table("iggy_connector");
        let table = table.unwrap_or_else(|| section.empty_table("iggy_connector"));
        table.refuse_unknown("iggy_connector");
        let key = read_key(&table).unwrap_or_else(|| source.to_owned());
        if let Some(other) = owners.insert(key.clone(), source) {
            let seen = format!("sources.{other} also has the key {:?}", short(&key));
            table.fail("key", words(seen, "a key of its own", "change one of the two"));
        }
        let connector = IggyConnector {
            name: text(&table, "name").unwrap_or_else(|| key.clone()),
            path: text(&table, "path").unwrap_or_default(),
            version: table.number("version", 0..=u64::MAX),
            schema: text(&table, "schema"),
            key,
        };
        connectors.insert(source.into(), connector);
    }
    connectors
}

fn read_key(table: &Section<'_>) -> Option<String> {
    let key = table.text("key")?;
    let needs_escape = |c: char| c.is_control() || "\"\\/".contains(c);
    if (1..=255).contains(&key.value.len()) && !key.value.contains(needs_escape) {
        return Some(key.value);
    }
    let expected = "1 to 255 bytes without quotes, slashes and control characters";
    let advice = "change the key: it becomes part of URLs and metric labels";
    table.fail("key", words(format!("{:?}", short(&key.shown)), expected, advice));
    None
}

fn text(table: &Section<'_>, key: &str) -> Option<String> {
    let text = table.text(key)?.value;
    if text.len() > MAX_TEXT_BYTES {
        let expected = format!("at most {MAX_TEXT_BYTES} bytes");
        table.fail(key, words(format!("{} bytes", text.len()), expected, "shorten it"));
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, SystemSecrets};

    fn errors(admin: &str, connector: &str) -> String {
        let source = "kind = \"random\"\nto = \"w\"\nstream = \"s\"\ntopic = \"t\"";
        let text = format!(
            "[daemon]\nstate_dir = \"/s\"\n[admin]\nlisten = \"10.0.0.1:8081\"\n{admin}\n\
             [clusters.w]\naddress = \"h:1\"\ntoken = \"t\"\n[sources.a]\n{source}\n\
             [sources.b]\n{source}\niggy_connector = {{ {connector} }}\n"
        );
        let errors = Config::parse(&text, "t.toml", &SystemSecrets).err();
        errors.map(|errors| errors.to_string()).unwrap_or_default()
    }

    #[test]
    fn an_exposed_interface_needs_a_secret_and_each_connector_a_usable_key() {
        let guarded = "iggy_api = true\napi_key = \"k\"";
        assert_eq!(errors(guarded, "key = \"Shop.V2\", version = 0"), "");
        for (admin, connector, words) in [
            ("iggy_api = true", "", "reachable from other machines"),
            ("api_key = \"k\"", "", "add iggy_api = true"),
            ("iggy_api = true\napi_key = \"\"", "", "an empty value"),
            (guarded, "key = \"a\"", "also has the key"),
            (guarded, "key = 'x\"y'", "without quotes"),
        ] {
            assert!(errors(admin, connector).contains(words), "{words}");
        }
    }
}
