//! Reads the `[sources.<key>]` tables. This file lists the kinds of source, and reads the keys that
//! several kinds have in common.
//!
//! Each kind has its own file here. Every kind except the mirror is *routed*, which means that each
//! message gets its destination individually. For those kinds, [`delivery`] reads the keys that say
//! how messages reach Iggy, and the kind's own file reads the rest.

pub(super) mod capabilities;
pub(super) mod delivery;
pub(crate) mod file;
pub(crate) mod http;
pub(crate) mod iggy;
pub(crate) mod iggy_routed;
mod import;
pub(crate) mod mqtt;
pub(crate) mod plugin;
pub(crate) mod poller;
pub(crate) mod postgres_cdc;
pub(crate) mod postgres_poll;
pub(crate) mod random;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::poller::{elasticsearch, influxdb};
use super::capture_plan::CaptureSettings;
use super::clusters::DeclaredClusters;
use super::plan::{ClusterPlan, MirrorPlan, OnCorruptState};
use super::reader::{FindingText, Section, list, short, words};
use super::routed::{DeliveryPlan, RoutedPlan};
use super::rules;
use super::value::{show_duration, show_size};
use crate::batch::{SourceKey, TopicName};

/// The settings that only one kind of routed source has.
#[derive(Clone, Debug)]
pub(crate) enum SourcePlan {
    Poller(Arc<poller::PollerPlan>),
    File(Arc<file::FilePlan>),
    Http(Arc<http::HttpPlan>),
    Mqtt(Arc<mqtt::MqttPlan>),
    PostgresCdc(Arc<CaptureSettings>),
    PostgresPoll(Arc<postgres_poll::PollPlan>),
    Random(random::RandomPlan),
    RoutedMirror(Arc<iggy_routed::RoutedMirrorPlan>),
    Plugin(Arc<plugin::PluginPlan>),
}

/// Every value of `kind`, with the reader of a routed source (`None` for the mirror) and the
/// tables that `config init` writes.
const KINDS: &[(&str, Option<ReadRouted>, &str)] = &[
    ("iggy", None, include_str!("templates/iggy.toml")),
    ("elasticsearch", Some(elasticsearch::read), include_str!("templates/elasticsearch.toml")),
    ("influxdb", Some(influxdb::read), include_str!("templates/influxdb.toml")),
    ("postgres_cdc", Some(postgres_cdc::read), include_str!("templates/postgres_cdc.toml")),
    ("postgres_poll", Some(postgres_poll::read), include_str!("templates/postgres_poll.toml")),
    ("random", Some(random::read), include_str!("templates/random.toml")),
    ("http", Some(http::read), include_str!("templates/http.toml")),
    ("file", Some(file::read), include_str!("templates/file.toml")),
    ("mqtt", Some(mqtt::read), include_str!("templates/mqtt.toml")),
    ("plugin", Some(plugin::read), include_str!("templates/plugin.toml")),
];

/// The words of the manual for some kinds, each with the value of `kind` that it stands for.
pub(crate) const KIND_SYNONYMS: &[(&str, &str)] = &[
    ("mirror", "iggy"),
    ("capture", "postgres_cdc"),
    ("webhook", "http"),
    ("webhooks", "http"),
    ("files", "file"),
    ("plug-in", "plugin"),
];

/// The kind that one of [`KIND_SYNONYMS`] stands for.
pub(crate) fn kind_called(word: &str) -> Option<&'static str> {
    KIND_SYNONYMS.iter().find(|(synonym, _)| word.eq_ignore_ascii_case(synonym)).map(|pair| pair.1)
}

/// Reads one routed source; `None` if it has errors.
type ReadRouted = fn(&SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)>;

/// The name of a kind, and its reader if it is routed.
type KindReader = (&'static str, Option<ReadRouted>);

/// One `[sources.<key>]` table, and the settings from elsewhere in the file that its keys refer to.
struct SourceTable<'a> {
    key: &'a str,
    /// The kind, which is also the name of its table in `keys.toml`.
    kind: &'static str,
    section: &'a Section<'a>,
    clusters: &'a DeclaredClusters,
    drain_timeout: Option<Duration>,
}

/// The sources of a file. A source with errors of its own is left out.
#[derive(Default)]
pub(super) struct DeclaredSources {
    pub mirrors: Vec<Arc<MirrorPlan>>,
    /// Every readable entry of every `include`, for the checks across sources.
    pub edges: Vec<iggy::Edge>,
    /// The dotted path and the byte offset of each mirror's table.
    pub mirror_places: BTreeMap<SourceKey, (String, usize)>,
    pub routed: Vec<LocatedRouted>,
}

impl DeclaredSources {
    fn add_mirror(&mut self, section: &Section<'_>, plan: MirrorPlan) {
        self.mirror_places.insert(plan.key.clone(), (section.path().to_owned(), section.at()));
        self.mirrors.push(Arc::new(plan));
    }
}

/// A routed source, with the dotted path and the byte offset of its table.
pub(super) struct LocatedRouted {
    pub plan: RoutedPlan,
    pub path: String,
    pub at: usize,
}

/// Every value of `kind`, with the tables that `config init` writes for it.
pub(super) fn templates() -> impl Iterator<Item = (&'static str, &'static str)> {
    KINDS.iter().map(|&(kind, _, template)| (kind, template))
}

/// Reads `[sources]`.
pub(super) fn read(
    root: &Section<'_>,
    clusters: &DeclaredClusters,
    drain_timeout: Option<Duration>,
) -> DeclaredSources {
    let mut sources = DeclaredSources::default();
    let kinds: Vec<_> = KINDS.iter().map(|&(name, read, _)| (name, (name, read))).collect();
    let tables = match root.table("sources") {
        Some(section) => section.tables(),
        None if root.has("sources") => return sources,
        None => Vec::new(),
    };
    if tables.is_empty() && !root.has("sources") {
        let said = super::absent("a source to mirror", "[sources.orders] with kind = \"iggy\"");
        root.fail("sources", said);
    } else if tables.is_empty() {
        let advice = "add [sources.<name>] with kind, from, to and include";
        root.fail("sources", words("no source in it", "at least one source", advice));
    }
    for (key, section) in tables {
        let named = check_name(key, &section);
        if let Some(key) = background_key(&section) {
            section.fail(key, background_refused());
            continue;
        }
        let written = section.value("kind").and_then(|value| value.get_ref().as_str());
        if let Some((word, kind)) = written.zip(written.and_then(kind_called)) {
            let names = Vec::from_iter(KINDS.iter().map(|kind| kind.0));
            let seen = format!("{word:?} is unknown here");
            let expected = list(&names);
            let advice = format!("write kind = {kind:?}");
            section.fail("kind", words(seen, format!("one of {expected}"), advice));
            continue;
        }
        require_kind(&section, KINDS.iter().map(|kind| kind.0));
        let import_state = import::read(&section);
        match section.choice("kind", &kinds).map(|kind| variant(kind, &section)) {
            Some((_, Some(_))) if rules::advice::refuse_mixed_keys(&section) => {}
            Some((kind, Some(read))) => {
                let table = SourceTable { key, kind, section: &section, clusters, drain_timeout };
                if let Some((mut delivery, source)) = read(&table).filter(|_| named) {
                    delivery.update_rules();
                    super::routing::admission::refuse_numeric_names(&section, &delivery);
                    let mut plan =
                        RoutedPlan { kind, delivery: Arc::new(delivery), source, import_state };
                    super::transforms::lint::check(&section, &plan);
                    rules::lint::check(&section, &plan);
                    super::transforms::old_row::cover(&mut plan);
                    let path = section.path().to_owned();
                    let at = section.at();
                    sources.routed.push(LocatedRouted { plan, path, at });
                }
            }
            // With an unknown kind the other keys are not read: their errors would only be noise.
            None if section.has("kind") => {}
            Some((_, None)) | None => {
                let read = iggy::read(key, &section, clusters, &mut sources.edges);
                let Some(plan) = read.filter(|_| named) else { continue };
                import::check_mirror(&section, &plan);
                sources.add_mirror(&section, MirrorPlan { import_state, ..plan });
            }
        }
    }
    sources
}

pub(crate) fn require_kind<'k>(section: &Section<'_>, kinds: impl Iterator<Item = &'k str>) {
    let names: Vec<String> = kinds.map(|name| format!("{name:?}")).collect();
    let advice = "add kind = \"iggy\" for a mirror, or \"postgres_cdc\" for a capture";
    section.require("kind", &format!("kind = {}", names.join(" or ")), advice);
}

/// A mirror with transforms or routing has a kind and a reader of its own.
fn variant(kind: KindReader, section: &Section<'_>) -> KindReader {
    let is_routed = kind.1.is_none() && iggy_routed::is_routed(section);
    if is_routed { (iggy_routed::KIND, Some(iggy_routed::read as ReadRouted)) } else { kind }
}

/// The key by which a source asks for the background mode of Iggy's producer.
pub(crate) fn background_key(section: &Section<'_>) -> Option<&'static str> {
    let mode = section.value("send_mode").and_then(|it| it.get_ref().as_str());
    let by_mode = mode.filter(|it| it.eq_ignore_ascii_case("background")).map(|_| "send_mode");
    by_mode.or(section.has("background").then_some("background"))
}

pub(super) fn background_refused() -> FindingText {
    words(
        "background sending is not available",
        "direct sending: a position moves only after Iggy has acked its messages",
        "remove the key; sends are batched and overlap without it",
    )
}

/// Whether the source has a usable name.
fn check_name(key: &str, section: &Section<'_>) -> bool {
    let is_usable = is_source_key(key);
    if !is_usable {
        let expected = "1 to 64 of a-z, 0-9, '_' and '-': it becomes part of a file name";
        section.fail_here(words("not a usable source name", expected, "rename the table"));
    }
    is_usable
}

fn is_source_key(key: &str) -> bool {
    (1..=64).contains(&key.len())
        && key.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

/// The key as written, and the plan unless the cluster has findings of its own.
type NamedCluster = (Arc<str>, Option<Arc<ClusterPlan>>);

/// The cluster that `key` names.
fn read_cluster_key(
    section: &Section<'_>,
    key: &str,
    clusters: &DeclaredClusters,
) -> Option<NamedCluster> {
    let known = clusters.keys();
    let expected = if known.is_empty() {
        "a table [clusters.<name>]; there is none".to_owned()
    } else {
        format!("one of {}", list(&known))
    };
    section.require(key, &expected, "name the cluster")?;
    let text = section.text(key)?;
    if let Some(plan) = clusters.find(&text.value) {
        return Some((text.value.as_str().into(), plan.cloned()));
    }
    let advice = match super::reader::nearest(&text.value, &known) {
        Some(near) => format!("did you mean {near:?}? Otherwise add the cluster"),
        None => "add the cluster or name another".to_owned(),
    };
    let seen = format!("there is no cluster {:?}", short(&text.shown));
    section.fail(key, words(seen, expected, advice));
    None
}

/// The required keys `stream` and `topic`.
pub(super) fn read_topic(section: &Section<'_>) -> Option<TopicName> {
    let [stream, topic] = ["stream", "topic"].map(|key| {
        let advice = format!("add {key} = \"…\"");
        section.require(key, &format!("the {key}'s name"), &advice);
        checked_name(section, key)
    });
    Some(TopicName::new(&stream?, &topic?))
}

/// The literal stream or topic name under `key`.
pub(crate) fn checked_name(entry: &Section<'_>, key: &str) -> Option<String> {
    let name = checked_template(entry, key)?;
    let text = entry.text(key)?;
    let Some(value) = rules::placeholder_in(&text.shown) else { return Some(name) };
    let seen = format!("{key} does not expand {{{}}}", short(value));
    let part = if key.contains("stream") { "stream" } else { "topic" };
    let advice = format!(
        "write a plain name here, and {part} = {:?} in [[sources.<name>.routing.rules]]",
        short(&text.shown)
    );
    entry.fail(key, words(seen, "a name without a placeholder", advice));
    None
}

/// Like [`checked_name`], for a key that expands placeholders.
pub(crate) fn checked_template(entry: &Section<'_>, key: &str) -> Option<String> {
    let text = entry.text(key)?;
    let Some((problem, advice)) = name_problem(&text.value) else { return Some(text.value) };
    let seen = format!("{:?} is {problem}", short(&text.shown));
    entry.fail(key, words(seen, "a literal name of 1 to 255 bytes", advice));
    None
}

/// A stream or topic name in which each `*` stands for any text.
pub(super) fn checked_pattern(entry: &Section<'_>, key: &str) -> Option<String> {
    let text = entry.text(key)?;
    let Some((problem, advice)) = iggy_name_problem(&text.value) else { return Some(text.value) };
    let seen = format!("{:?} is {problem}", short(&text.shown));
    entry.fail(key, words(seen, "a name, in which * stands for any text", advice));
    None
}

/// Why `name` is not a literal stream or topic name, and what to do about it.
pub(super) fn name_problem(name: &str) -> Option<(&'static str, &'static str)> {
    let pattern = ("a pattern", "list the topics one by one: this key takes names, not patterns");
    iggy_name_problem(name).or(name.contains('*').then_some(pattern))
}

/// Why no stream or topic can have this name, and what to do about it. The same rule applies to the
/// names in the configuration and to those in messages.
pub(crate) fn iggy_name_problem(name: &str) -> Option<(&'static str, &'static str)> {
    Some(if name.is_empty() {
        ("an empty name", "name it")
    } else if name.trim().is_empty() {
        ("a name of blanks only", "name it")
    } else if name.len() > 255 {
        ("a name of more than 255 bytes", "Iggy has no such name; shorten it")
    } else if name.contains(char::is_control) {
        ("a name with control characters", "Iggy has no such name; remove them")
    } else {
        return None;
    })
}

/// The first retry delay must not exceed the maximum.
fn check_retry_order(section: &Section<'_>, first: Duration, longest: Duration) {
    if first > longest {
        let key =
            if section.has("retry_interval") { "retry_interval" } else { "max_retry_interval" };
        let first = show_duration(first);
        let longest = show_duration(longest);
        let seen = format!("retry_interval is {first}, max_retry_interval is {longest}");
        let expected = "retry_interval no longer than max_retry_interval";
        section.fail(key, words(seen, expected, "lower the first or raise the second"));
    }
}

/// Room for a batch header and one small message.
const MIN_BATCH_BYTES: u64 = 4 << 10;
/// Iggy's frame limit of 64 MiB, less the headers around a batch.
const MAX_BATCH_BYTES: u64 = 60 << 20;

/// Whether `max_batch_bytes` is absent or `"auto"`.
pub(crate) fn has_auto_batches(section: &Section<'_>) -> bool {
    let written = section.value("max_batch_bytes").map(|it| it.get_ref().as_str());
    written.is_none_or(|text| text.is_some_and(|text| text.eq_ignore_ascii_case("auto")))
}

/// `max_batch_bytes`, in its range. `None` stands for `"auto"`.
fn read_batch_bytes(section: &Section<'_>) -> Option<u32> {
    if has_auto_batches(section) {
        section.or("max_batch_bytes", None, "auto".to_owned());
        return None;
    }
    let bytes = section.size("max_batch_bytes")?;
    section.bytes_or("max_batch_bytes", Some(bytes), bytes);
    if !(MIN_BATCH_BYTES..=MAX_BATCH_BYTES).contains(&bytes) {
        let expected = format!("{} to {}", show_size(MIN_BATCH_BYTES), show_size(MAX_BATCH_BYTES));
        let advice = "choose a size in that range, or \"auto\" to size sends by the path";
        section.fail("max_batch_bytes", words(show_size(bytes), expected, advice));
        return None;
    }
    u32::try_from(bytes).ok()
}

fn read_on_corrupt_state(section: &Section<'_>) -> OnCorruptState {
    let choices = [("fail", OnCorruptState::Fail), ("reset", OnCorruptState::Reset)];
    policy(section, "on_corrupt_state", &choices)
}

/// The choice under `key`; the first of `choices` is the default.
pub(super) fn policy<T: Copy, const N: usize>(
    section: &Section<'_>,
    key: &str,
    choices: &[(&str, T); N],
) -> T {
    section.record_default(key, choices[0].0);
    section.choice(key, choices).unwrap_or(choices[0].1)
}

#[cfg(test)]
mod tests;
