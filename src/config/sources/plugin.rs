//! Reads the settings of a `kind = "plugin"` source, whose code is in a shared library that the
//! user supplies.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{MAX_BATCH_BYTES, MIN_BATCH_BYTES, SourcePlan, SourceTable, delivery, policy};
use crate::config::reader::{Section, words};
use crate::config::routing::read_plugin_routing;
use crate::config::value::show_size;
use crate::config::{DeliveryPlan, OnAdmissionFailure, transforms};
use crate::secret::Secret;

/// The limit on `plugin_config`, as JSON.
const MAX_CONFIG_BYTES: usize = 1 << 20;

/// The interface that a library implements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Abi {
    Tidegate,
    Iggy,
}

/// Which library a source loads, and how it is called.
#[derive(Debug)]
pub(crate) struct PluginPlan {
    /// A relative path starts at the working directory.
    pub path: PathBuf,
    pub abi: Abi,
    /// `plugin_config` as JSON.
    pub config: Secret,
    /// The key by which `plugin_config` asks to delete or mark upstream data.
    pub destructive_key: Option<&'static str>,
    /// The wait after a poll that found nothing.
    pub poll_interval: Duration,
    pub call_timeout: Duration,
    /// How long one of Iggy's plug-ins, which polls by itself, may deliver no batch.
    pub idle_timeout: Option<Duration>,
    /// The limit on one encoded batch.
    pub max_poll_bytes: usize,
    /// `on_state_mismatch = "reset"`.
    pub resets_state: bool,
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let path = read_path(section);
    let abi = policy(section, "abi", &[("tidegate", Abi::Tidegate), ("iggy", Abi::Iggy)]);
    let config = read_config(section, abi);
    let poll_interval = section.interval_or("poll_interval", Duration::from_millis(100));
    let call_timeout = section.interval_or("call_timeout", Duration::from_secs(60));
    let idle_timeout = section.interval("idle_timeout");
    let bytes = section.size_in("max_poll_bytes", MIN_BATCH_BYTES..=MAX_BATCH_BYTES);
    let max_poll_bytes = section.bytes_or("max_poll_bytes", bytes, 16 << 20) as usize;
    let resets_state = policy(section, "on_state_mismatch", &[("fail", false), ("reset", true)]);
    let delivery = delivery::read(table, read_plugin_routing(section))?;
    let refuse = |section: &Section<'_>, key: &str, seen: &str| {
        section.fail(key, words(seen, "no such key", "remove the key"));
    };
    if abi == Abi::Tidegate && idle_timeout.is_some() {
        refuse(section, "idle_timeout", "only for abi = \"iggy\"; call_timeout limits a poll here");
    }
    if abi == Abi::Iggy && resets_state {
        refuse(section, "on_state_mismatch", "the state of Iggy's plug-ins has no version");
    }
    if abi == Abi::Iggy && delivery.routing.admission.on_failure != OnAdmissionFailure::Error {
        let admission = section.table_or_empty("routing").table_or_empty("admission");
        let seen = "Iggy's plug-ins declare no mode, so they run with \"error\"";
        refuse(&admission, "on_admission_failure", seen);
    }
    let config = config?;
    let plan = PluginPlan {
        path: path?,
        abi,
        destructive_key: destructive_key(&config),
        config: config.into(),
        poll_interval,
        call_timeout,
        idle_timeout,
        max_poll_bytes,
        resets_state,
    };
    let names_destinations = delivery.routing.bound.is_none() && delivery.route().is_none();
    Some((DeliveryPlan { names_destinations, ..delivery }, SourcePlan::Plugin(Arc::new(plan))))
}

fn read_path(section: &Section<'_>) -> Option<PathBuf> {
    let expected = "the file of a shared library";
    let advice = "write path = \"/opt/libmine.so\"";
    section.require("path", expected, advice)?;
    let path = section.text("path")?.value;
    if path.trim().is_empty() || path.contains('\0') {
        section.fail("path", words("not a path", expected, advice));
        return None;
    }
    Some(path.into())
}

fn read_config(section: &Section<'_>, abi: Abi) -> Option<String> {
    if !section.has("plugin_config") {
        return Some(if abi == Abi::Iggy { "null" } else { "{}" }.to_owned());
    }
    let table = section.table("plugin_config")?;
    if let Some(key) = super::background_key(&table) {
        table.fail(key, super::background_refused());
    }
    let json = transforms::json::read(section, "plugin_config")?;
    if json.len() > MAX_CONFIG_BYTES {
        let seen = format!("{} bytes of JSON", json.len());
        let expected = format!("at most {}", show_size(MAX_CONFIG_BYTES as u64));
        section.fail("plugin_config", words(seen, expected, "move large values into a file"));
    }
    Some(json)
}

/// The first of the conventional keys for deleting or marking that is set.
fn destructive_key(json: &str) -> Option<&'static str> {
    let config: serde_json::Value = serde_json::from_str(json).ok()?;
    let is_set = |value: &serde_json::Value| !value.is_null() && *value != false && *value != "";
    ["delete_after_read", "processed_column"].into_iter().find(|key| is_set(&config[*key]))
}
