//! Validates a translated configuration by loading it like an ordinary Tidegate file. Errors and
//! warnings are mapped back to their places in the user's own files. A source that has an error is
//! left out, so that the other sources can still run.

use std::collections::BTreeMap;

use super::tree::{TreeItem, TreeValue};
use super::{RefusedSource, Translation, upstream_cluster};
use crate::config::reader::{Document, words};
use crate::config::{Config, ConfigError, ConfigErrors, IggyConnector, Risk, Secrets};
use crate::secret::Secret;

/// A translation that the reader accepts.
pub(crate) struct Validated {
    pub config: Config,
    /// A configuration file without the refused sources.
    pub text: Secret,
    /// The variables that `text` refers to.
    pub variables: Vec<String>,
}

/// `risks` are those that the command line accepts.
pub(super) fn validate(
    translation: Translation,
    risks: &[Risk],
    secrets: &dyn Secrets,
    credentials: bool,
) -> Result<Validated, ConfigErrors> {
    let Translation { mut root, mut refused, mut warnings, origin } = translation;
    super::risks::accept(&mut root, risks);
    // Every round but the last removes a source.
    loop {
        for RefusedSource { key, identity, .. } in &mut refused {
            if let Some(source) = root.remove_from("sources", key) {
                *identity = identity_of(key, &source);
            }
            root.remove_from("clusters", &upstream_cluster(key));
        }
        let sources = root.get("sources").map_or(&[][..], TreeItem::entries);
        let refusals = || refused.iter().flat_map(|it| it.errors.clone()).collect::<Vec<_>>();
        if sources.is_empty() {
            let advice = "add a connector with type = \"source\" and enabled = true";
            let none = origin.finding(words("no source is enabled", "at least one", advice));
            return Err(ConfigErrors::new(if refused.is_empty() {
                vec![none]
            } else {
                refusals()
            }));
        }
        let text = Secret::from(root.node().toml());
        let document = Document::new(text.expose(), "translation", secrets, credentials);
        let errors = match crate::config::read(&document.with_risk_flag()) {
            Ok(config) => {
                warnings.extend(relocate(&root, &config.warnings));
                let config = Config { warnings, refused, ..config };
                return Ok(Validated { config, text: text.clone(), variables: variables(&root) });
            }
            Err(errors) => errors,
        };
        let relocated = relocate(&root, errors.findings());
        let owners = errors.findings().iter().map(|error| {
            sources.iter().map(|(name, _)| name).find(|name| is_about(name, &error.key))
        });
        let Some(owners) = owners.collect::<Option<Vec<&String>>>().filter(|it| !it.is_empty())
        else {
            return Err(ConfigErrors::new([relocated, refusals()].concat()));
        };
        let mut by_source: BTreeMap<&str, Vec<ConfigError>> = BTreeMap::new();
        for (owner, error) in owners.into_iter().zip(relocated) {
            by_source.entry(owner).or_default().push(error);
        }
        refused.extend(by_source.into_iter().map(|(name, errors)| RefusedSource {
            key: name.into(),
            errors,
            identity: None,
        }));
    }
}

/// The reader has not accepted this source, so its name stands in for a key that is not plain.
fn identity_of(name: &str, source: &TreeItem) -> Option<IggyConnector> {
    let table = source.get("iggy_connector")?;
    let text = |key: &str| table.get(key).and_then(TreeItem::text).map(str::to_owned);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    Some(IggyConnector {
        key: text("key").filter(|key| key.chars().all(is_plain)).unwrap_or_else(|| name.to_owned()),
        name: text("name").unwrap_or_default(),
        path: text("path").unwrap_or_default(),
        version: table.get("version").and_then(TreeItem::literal),
        schema: text("schema"),
    })
}

/// Whether the key `path` of the translation belongs to `source`.
fn is_about(source: &str, path: &str) -> bool {
    let tables = [format!("sources.{source}"), format!("clusters.{}", upstream_cluster(source))];
    let mut rests = tables.iter().filter_map(|table| path.strip_prefix(table.as_str()));
    rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn variables(root: &TreeItem) -> Vec<String> {
    let names = root.by_path().into_values().filter_map(|item| match &item.value {
        TreeValue::Variable { name, .. } => Some(name.clone()),
        _ => None,
    });
    names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// Gives findings about the text of `root` the places of the values that they are about.
pub(super) fn relocate(root: &TreeItem, findings: &[ConfigError]) -> Vec<ConfigError> {
    let items = root.by_path();
    let relocated = findings.iter().map(|finding| {
        let path = &finding.key;
        // A missing key has the place of the nearest table around it.
        let mut ends = [path.len()].into_iter().chain(path.rmatch_indices('.').map(|(at, _)| at));
        let (item, rest) = ends
            .find_map(|end| Some((*items.get(&path[..end])?, &path[end..])))
            .unwrap_or((root, ""));
        let mut place = item.place.clone();
        place.key = format!("{}{rest}", place.key).trim_start_matches('.').to_owned();
        let [seen, expected, advice] =
            [&finding.seen, &finding.expected, &finding.advice].map(|text| reworded(text));
        place.finding(words(seen, expected, advice))
    });
    relocated.collect()
}

/// A text without the line numbers of the translation, and with the tables of a connector file.
fn reworded(text: &str) -> String {
    let mut parts = text.split(" on line ");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    parts.for_each(|part| plain.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit())));
    let mut parts = plain.split("[sources.");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.find(['.', ']']).map_or("", |end| &part[end..]);
        text.push_str(&match rest {
            _ if rest.starts_with(".routing") => format!("[plugin_config{rest}"),
            _ if rest.starts_with(".transforms") => format!("[{}", &rest[1..]),
            _ => format!("[tidegate.sources.{part}"),
        });
    }
    text
}
