//! Parses and validates the TOML configuration. The result is a [`Config`], also called the *plan*.
//!
//! [`Config::parse`] does no I/O, and [`Config::load`] opens the files. All errors of a file are
//! reported together, and unknown keys are errors. Each error or warning (a *finding*) gives the
//! file, line, column and key, what was seen, what was expected and what to do. `${env:X}` and
//! `${file:/path}` refer to values kept elsewhere. An error shows the reference, never its value.
//!
//! `daemon`, `admin`, `coordination`, `clusters`, `sources`, `routing` and `transforms` each read
//! the table of that name. They build on `reader` for typed values, `value` for durations and
//! sizes, and `secret` for references. `access` and `connection_string` read how to reach a
//! cluster, and [`postgres`] how to reach a database. Once `direction` has applied any saved
//! failback, `crossing` checks for conflicts between sources. [`budget`] divides the memory limit.
//!
//! `describe` serves `tidegate config`, `difference` finds what a reload must change, and
//! `iggy_connectors` translates the files of Iggy's connectors runtime.

pub(crate) mod access;
mod admin;
mod bounded_regex;
pub mod budget;
pub mod capture_plan;
mod clusters;
pub(crate) mod column_rules;
mod connection_string;
mod coordination;
mod crossing;
mod daemon;
pub(crate) mod describe;
mod difference;
pub(crate) mod direction;
mod error;
pub(crate) mod exclusions;
mod idle_pace;
mod iggy_api;
pub(crate) mod iggy_connectors;
mod load;
mod login_files;
mod named_columns;
pub(crate) mod number;
pub mod plan;
pub mod postgres;
pub(crate) mod reader;
mod risk;
mod route_assertions;
mod routed;
mod routing;
pub mod routing_plan;
mod row_condition;
mod row_paths;
pub(crate) mod rules;
mod secret;
pub(crate) mod selection;
pub(crate) mod service;
mod shared_topics;
pub(crate) mod sources;
mod stand_in;
mod summary;
mod transforms;
pub(crate) mod value;
mod wording;

use std::sync::Arc;

use toml::de::DeTable;

use reader::{FindingText, words};

pub(crate) use column_rules::{ColumnFilter, ColumnList, ColumnRules};
pub(crate) use coordination::{ClientTls, CoordinationPlan};
pub(crate) use difference::ConfigDifference;
pub(crate) use idle_pace::IdlePace;
pub(crate) use iggy_api::{IggyApi, IggyConnector};
pub(crate) use iggy_connectors::RefusedSource;
pub(crate) use load::{read_admin_access, read_config, read_effective};
pub(crate) use named_columns::{ColumnReader, NamedColumn, named_columns};
pub(crate) use number::lossless_float;
pub(crate) use reader::Document;
pub use risk::AcceptedRisks;
pub(crate) use risk::Risk;
pub(crate) use route_assertions::{Assertion, SAMPLE_OPERATIONS, Sample};
pub(crate) use routed::{DeliveryPlan, Dialect, RoutedPlan, RowFormat};
pub(crate) use routing::changes::ChangeOptions;
pub(crate) use routing::moves::OnRowMoved;
pub(crate) use row_condition::row_condition;
pub(crate) use row_paths::{is_row_key, row_paths};
pub(crate) use secret::credential_problem;
pub(crate) use sources::capabilities::{Capabilities, LagUnit};
pub(crate) use sources::file::{FileFormat, FilePlan, MAX_LINE_BYTES};
#[cfg(test)]
pub(crate) use sources::iggy_routed::tests::parse as parse_routed_mirror;
pub(crate) use sources::iggy_routed::{KIND as ROUTED_MIRROR, RoutedMirrorPlan};
#[cfg(test)]
pub(crate) use sources::mqtt::tests::parse as parse_mqtt;
pub(crate) use sources::mqtt::{MqttPlan, MqttVersion as MqttProtocol, TopicFilter as MqttFilter};
pub(crate) use sources::plugin::{Abi, PluginPlan};
pub(crate) use sources::poller::elasticsearch::SearchPlan;
pub(crate) use sources::poller::influxdb::{CellFormat, InfluxPlan, Version as InfluxVersion};
#[cfg(test)]
pub(crate) use sources::poller::tests::parse as parse_poller;
pub(crate) use sources::poller::{AuthorizationHeader, PollerPlan, PollerUpstream};
pub(crate) use sources::postgres_poll::custom_query::QueryToken;
pub(crate) use sources::postgres_poll::{MAX_POLLED_TABLES, PollPlan};
pub(crate) use sources::random::RandomPlan;
pub(crate) use sources::{SourcePlan, http, iggy_name_problem};
pub(crate) use transforms::Transform;
#[cfg(test)]
pub(crate) use transforms::encode::parse_avro_schema;
pub(crate) use transforms::encode::{AvroType, PayloadEncoding};
pub(crate) use transforms::fields::{
    Assignment, Computed, Edit, FieldCondition, FieldFilter, FieldPattern, FieldTransform,
    FieldValue, JsonType, ObjectEdit, TextPattern, ValuePattern,
};
pub(crate) use transforms::mapping::MappingUrl;
pub(crate) use transforms::route::{RouteTransform, Selector};
pub(crate) use wording::nearest;

pub use access::AccessPlan;
pub use admin::{AdminToken, Listen};
pub(crate) use admin::{LONGEST_SOCKET_PATH, new_admin_token};
pub use capture_plan::*;
pub use clusters::{Settle, same_address};
pub(crate) use clusters::{address_problem, with_default_port};
pub use daemon::check_log_level;
pub(crate) use error::MAX_PRINTED_FINDINGS;
pub use error::{ConfigError, ConfigErrors, Position};
pub use load::SystemSecrets;
pub use plan::*;
pub use postgres::{ConnInfoError, PostgresHost, PostgresPlan, RootCert, SslMode};
pub use routing_plan::*;
pub use secret::{SecretError, Secrets};
pub use summary::{Summary, parse_without_credentials};

impl Config {
    /// Reads a configuration. `file_name` appears in errors only.
    pub fn parse(text: &str, file_name: &str, secrets: &dyn Secrets) -> Result<Self, ConfigErrors> {
        read(&Document::new(text, file_name, secrets, true))
    }
}

/// Reads a document, and reports all of its errors together.
pub(crate) fn read(doc: &Document<'_>) -> Result<Config, ConfigErrors> {
    let table = parse_toml(doc)?;
    let root = doc.root(&table);
    root.refuse_unknown(describe::keys::ROOT);
    let coordination = coordination::read(&root).map(Arc::new);
    let (daemon, is_auto) = daemon::read_daemon(doc, &root).unzip();
    let has_auto_buffers = is_auto == Some(true);
    let admin = admin::read_admin(&root);
    let iggy_api = iggy_api::read(&root);
    let clusters = clusters::read(&root);
    let drain_timeout = daemon.as_ref().map(|daemon| daemon.drain_timeout);
    let mut sources = sources::read(&root, &clusters, drain_timeout);
    if let Some((daemon, directions)) = daemon.as_ref().zip(doc.directions) {
        direction::apply(&root, &daemon.state_dir, directions, &mut sources);
    }
    crossing::check(doc, &clusters, &mut sources);
    shared_topics::check(&root, &sources.routed);
    http::listener::check_sharing(doc, &sources.routed, admin.as_ref());
    if let Some(daemon) = daemon.as_ref().filter(|_| !has_auto_buffers) {
        check_budget(&root, daemon);
    }
    let Some(daemon) = daemon.filter(|_| !doc.has_findings()) else {
        return Err(doc.take_errors());
    };
    let clusters = clusters.plans();
    let mut settings = describe::SettingDigests::of(&table, &doc.record);
    // The digests follow the references in connection strings.
    if coordination.is_some() && root.credentials().is_some() {
        settings.public_digests = describe::public_digests(&doc.record, &root, &clusters);
    }
    Ok(Config {
        file: None,
        service: None,
        daemon,
        has_auto_buffers,
        admin,
        iggy_api,
        coordination,
        clusters,
        mirrors: sources.mirrors,
        routed: sources.routed.into_iter().map(|routed| routed.plan).collect(),
        warnings: doc.take_warnings(),
        refused: Vec::new(),
        settings,
    })
}

pub(crate) fn parse_toml<'d>(doc: &Document<'d>) -> Result<DeTable<'d>, ConfigErrors> {
    // Only the message of a syntax error is used: its display form quotes the source line, which
    // may hold a password.
    let (root, syntax) = DeTable::parse_recoverable(doc.text());
    for error in &syntax {
        doc.syntax(error.message(), error.span());
    }
    if !syntax.is_empty() {
        return Err(doc.take_errors());
    }
    Ok(root.into_inner())
}

/// The least a plan needs; `auto` takes no more shards than fit.
pub(crate) fn check_budget(root: &reader::Section<'_>, daemon: &DaemonPlan) {
    let shards = match daemon.shards {
        Shards::Auto => 1,
        Shards::Count(count) => count,
    };
    if let (Err(short), Some(section)) =
        (budget::check_minimum(daemon.max_buffered_bytes, shards), root.table("daemon"))
    {
        section.fail(
            "max_buffered_bytes",
            FindingText { seen: short.seen(), expected: short.expected(), advice: short.advice() },
        );
    }
}

/// The finding for a required table that is missing.
fn absent(what: &str, example: &str) -> FindingText {
    words(format!("{what} is missing"), format!("a table such as {example}"), "add the table")
}
