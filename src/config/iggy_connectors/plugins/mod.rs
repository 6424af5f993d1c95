//! Translates a connector's `[plugin_config]` table. There is one file for each of Iggy's source
//! plug-ins that Tidegate replaces with a built-in source, and `hosted` handles all others.
//!
//! Each translation writes out Iggy's defaults explicitly, so that a translated source keeps its
//! behaviour if one of Tidegate's defaults changes.

mod elasticsearch;
mod hosted;
mod http;
mod iggy;
mod influxdb;
mod mqtt;
mod postgres;
mod random;

use std::path::Path;

use super::connector::TranslatedSource;
use super::input::ConnectorInput;
use super::tree::TreeItem;
use crate::config::value;

/// The format that a source declares for its messages in Iggy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    Json,
    Text,
    Raw,
    /// Batches that are relayed without decoding.
    Mirrored,
}

/// Moves the keys that it knows from `plugin_config` to the source, and sets `kind`.
type Translate = fn(&mut ConnectorInput<'_>, &mut TranslatedSource) -> Payload;

/// By the `NAME` of the library `libiggy_connector_NAME_source`.
#[rustfmt::skip]
const PLUGINS: &[(&str, Translate)] = &[
    ("elasticsearch", elasticsearch::translate),
    ("http", http::translate),
    ("iggy", iggy::translate),
    ("influxdb", influxdb::translate),
    ("mqtt", mqtt::translate),
    ("postgres", postgres::translate),
    ("random", random::translate),
];

pub(super) fn translate(mut config: ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let file = Path::new(source.path.text().unwrap_or_default()).file_name();
    let stem = file.and_then(|it| it.to_str()?.split('.').next()).unwrap_or_default();
    let name = stem.strip_prefix("lib").unwrap_or(stem).strip_prefix("iggy_connector_");
    let name = name.and_then(|it| it.strip_suffix("_source"));
    let Some((_, translate)) = PLUGINS.iter().find(|(known, _)| name == Some(*known)) else {
        return hosted::translate(config, source);
    };
    let payload = translate(&mut config, source);
    config.skip(&["verbose_logging"]);
    config.skip(&super::connector::COMMIT_KEYS);
    config.finish();
    payload
}

/// Sets the first and the longest back-off. Unlike ours, Iggy's first may be the longer one.
fn put_retries(table: &mut TreeItem, first: TreeItem, longest: TreeItem) {
    let [a, b] = [&first, &longest].map(|it| value::duration(it.text().unwrap_or_default()).ok());
    table.put("retry_interval", first.clone());
    table.put("max_retry_interval", if a > b { first } else { longest });
}

/// `localhost:PORT` as an IP address.
pub(super) fn numeric_address(address: TreeItem) -> TreeItem {
    match address.text().and_then(|text| text.strip_prefix("localhost:")) {
        Some(port) => address.place.item(format!("127.0.0.1:{port}").as_str()),
        None => address,
    }
}
