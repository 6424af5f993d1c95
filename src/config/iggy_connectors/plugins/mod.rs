//! `[plugin_config]`: one file for each of Iggy's source plug-ins that is a kind of source here.
//!
//! Each writes out Iggy's defaults, so that a change of ours does not change a translated source.

mod iggy;
mod postgres;
mod random;

use std::path::Path;

use super::connector::Source;
use super::input::Input;
use super::tree::Item;
use crate::config::reader::words;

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
type Translate = fn(&mut Input<'_>, &mut Source) -> Payload;

/// By the `NAME` of the library `libiggy_connector_NAME_source`.
const PLUGINS: &[(&str, Translate)] =
    &[("iggy", iggy::translate), ("postgres", postgres::translate), ("random", random::translate)];

pub(super) fn translate(mut config: Input<'_>, source: &mut Source) -> Payload {
    let file = Path::new(source.path.text().unwrap_or_default()).file_name();
    let stem = file.and_then(|it| it.to_str()?.split('.').next()).unwrap_or_default();
    let name = stem.strip_prefix("lib").unwrap_or(stem).strip_prefix("iggy_connector_");
    let name = name.and_then(|it| it.strip_suffix("_source"));
    let Some((_, translate)) = PLUGINS.iter().find(|(known, _)| name == Some(*known)) else {
        let advice = "leave this source to Iggy's runtime";
        let said = words("this plug-in is not available", "iggy, postgres or random", advice);
        config.findings.fail(&source.path.place, said);
        return Payload::Json;
    };
    let payload = translate(&mut config, source);
    config.skip(&["verbose_logging"]);
    config.finish();
    payload
}

/// `localhost:PORT` as an IP address.
pub(super) fn numeric_address(address: Item) -> Item {
    match address.text().and_then(|text| text.strip_prefix("localhost:")) {
        Some(port) => address.place.item(format!("127.0.0.1:{port}").as_str()),
        None => address,
    }
}
