//! `tidegate route explain`: shows how a message would be routed, without a database or a cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::{Exit, report};
use crate::batch::TopicName;
use crate::config::{Config, RoutedPlan, SAMPLE_OPERATIONS, Sample, TableName};
use crate::fanout::explain::Explanation;
use crate::ingest::sample;
use crate::ops::route_mapping;

#[derive(Debug, Subcommand)]
pub(super) enum RouteAction {
    /// Say where a message would go, with which payload, and why
    Explain(ExplainArgs),
}

/// Arguments of `tidegate route explain`.
#[derive(Debug, Args)]
pub(super) struct ExplainArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The name of the source; a mirror must have routing or transforms
    #[arg(long, value_name = "SOURCE")]
    pub source: String,
    /// The row's table, as schema.name (default schema: public); optional if the source lists one
    /// table
    #[arg(long, value_name = "TABLE", default_value = "", hide_default_value = true)]
    pub table: String,
    /// The row as a JSON object with one member per column; null is NULL. For a source without
    /// tables, the same as --payload
    #[arg(long, value_name = "JSON", default_value = "", hide_default_value = true)]
    #[arg(required_unless_present = "payload")]
    pub row: String,
    /// A key column of the table, which chooses the partition; repeat it for each key column, in
    /// table order
    #[arg(long, value_name = "COLUMN")]
    pub key: Vec<String>,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
    /// The payload of the message before the transforms
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    payload: Option<String>,
    /// A header of the request, or a user header; repeat it for each
    #[arg(long, value_name = "NAME: VALUE", value_parser = parse_header)]
    header: Vec<(String, String)>,
    /// The operation of the row; default: INSERT, or SELECT for a poller
    #[arg(long, value_name = "OPERATION", ignore_case = true, value_parser = SAMPLE_OPERATIONS)]
    op: Option<String>,
    /// Where the message came from: STREAM/TOPIC for a mirror, the topic for MQTT, or the path of a
    /// file
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once([':', '=']).ok_or("write \"Name: value\"")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

pub(super) fn print_explanation(args: &ExplainArgs) -> Exit {
    let config = match Config::load_without_credentials(&args.config) {
        Ok(config) => config,
        Err(errors) => return report::fail_config(args.json, &errors),
    };
    match explain(&config, args) {
        Ok(shown) => {
            report::out(&shown);
            Exit::Ok
        }
        Err((exit, message)) => report::fail(args.json, exit, &message),
    }
}

/// The report to print.
fn explain(config: &Config, args: &ExplainArgs) -> Result<String, (Exit, String)> {
    let usage = |message| (Exit::Usage, message);
    let mut source = find(config, &args.source).map_err(usage)?.clone();
    let table = (!args.table.is_empty()).then(|| TableName::parse(&args.table)).transpose();
    let table = table.map_err(|problem| {
        usage(format!(
            "--table {:?} has {problem}; write schema.name, with double quotes around a part \
             that has a dot in it",
            args.table
        ))
    })?;
    let row = Some(args.row.clone()).filter(|row| !row.is_empty() || args.payload.is_none());
    let table = table.or_else(|| only_table(&source).filter(|_| row.is_some()));
    let is_given = |op: &&str| args.op.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(op));
    let sample = Sample {
        table,
        row,
        key: args.key.clone(),
        payload: args.payload.clone(),
        headers: args.header.clone(),
        operation: SAMPLE_OPERATIONS.into_iter().find(is_given),
        from: args.from.clone(),
    };
    let sample = sample.fit(&source.delivery).map_err(|error| {
        let wanted =
            if source.delivery.has_tables { "--table and --row" } else { "only --payload" };
        usage(format!("source {:?} {error}; give {wanted}", args.source))
    })?;
    route_mapping::fetch(&mut source).map_err(|finding| (Exit::Peer, finding.text()))?;
    let messages = sample::explain(&source, &sample).map_err(usage)?.into_iter();
    if !args.json {
        return Ok(Vec::from_iter(messages.map(text)).join("\n\n"));
    }
    let json = |explained| to_json(&args.source, sample.table.as_ref(), explained);
    let messages: Vec<Value> = messages.map(json).collect();
    let mut report = messages[0].clone();
    if source.delivery.splits() {
        report["messages"] = messages.into();
    }
    Ok(report.to_string())
}

/// The table of a source that reads exactly one.
fn only_table(source: &RoutedPlan) -> Option<TableName> {
    let tables = source.rows()?.tables;
    let [table] = tables.entries()? else { return None };
    (!table.is_pattern() && !table.is_in_any_schema()).then(|| table.clone())
}

fn find<'p>(plan: &'p Config, source: &str) -> Result<&'p RoutedPlan, String> {
    if let Some(found) = plan.routed.iter().find(|it| &*it.delivery.key == source) {
        return Ok(found);
    }
    if plan.mirrors.iter().any(|mirror| &*mirror.key == source) {
        return Err(format!("source {source:?} is a mirror: its messages keep their topics"));
    }
    if plan.routed.is_empty() {
        return Err(format!("no routed source {source:?}; the configuration has none"));
    }
    let kinds: BTreeSet<&str> = plan.routed.iter().map(|it| it.kind).collect();
    let kinds = Vec::from_iter(kinds).join(" or ");
    let known: Vec<&str> = plan.routed.iter().map(|it| &*it.delivery.key).collect();
    Err(format!("no source {source:?} of kind {kinds}; known are {}", known.join(", ")))
}

fn text(explanation: Explanation) -> String {
    let destination = match &explanation.destination {
        Some(topic) => format!("{topic:#}"),
        None => "none".to_owned(),
    };
    let partition = match explanation.partition {
        Some(id) => format!("{id} of {}", explanation.partitions),
        None => "any".to_owned(),
    };
    let verdict = match explanation.reason {
        Some(reason) => format!("{} ({reason})", explanation.verdict),
        None => explanation.verdict.to_owned(),
    };
    let mut lines = vec![
        format!("destination: {destination}"),
        format!("partition:   {partition}"),
        format!("verdict:     {verdict}"),
    ];
    lines.extend(explanation.rule.map(|number| format!("rule:        {number}")));
    if let Some(topic) = &explanation.dead_letter {
        lines.push(format!("dead letter: {topic:#}"));
    }
    if !explanation.stripped.is_empty() {
        lines.push(format!("left out:    {}", explanation.stripped.join(", ")));
    }
    lines.extend(explanation.payload.map(|payload| format!("payload:     {payload}")));
    lines.push("why:".to_owned());
    lines.extend(explanation.why.iter().map(|step| format!("  {step}")));
    lines.join("\n")
}

fn to_json(source: &str, table: Option<&TableName>, explanation: Explanation) -> Value {
    let place = |to: &TopicName| json!({ "stream": &*to.stream, "topic": &*to.topic });
    let mut report = json!({
        "source": source,
        "table": table.map(TableName::to_string),
        "destination": explanation.destination.as_ref().map(place),
        "partition": explanation.partition,
        "partitions": explanation.partitions,
        "verdict": explanation.verdict,
        "reason": explanation.reason,
        "dead_letter": explanation.dead_letter.as_ref().map(place),
        "stripped": explanation.stripped,
        "why": explanation.why,
    });
    if let Some(number) = explanation.rule {
        report["rule"] = json!(number);
    }
    if let Some(payload) = explanation.payload {
        report["payload"] = payload.into();
    }
    report
}
