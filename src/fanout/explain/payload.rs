//! Builds the payload of a sample message for `tidegate route explain`, and describes in words what
//! the transforms do to it.

use std::convert::Infallible;

use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::config::{DeliveryPlan, EnvelopePlan, PayloadFormat, RowFormat, TableName, Transform};
use crate::config::{Dialect, Sample, Selector};
use crate::fanout::admission::write_truncated_header;
use crate::fanout::route::Columns;
use crate::fanout::transform::{TransformOutcome, json_without_fields, refusal_for_unreadable};
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::time::UnixMicros;

/// The id and origin time of every sample, so that a test can expect computed values.
const IDENTITY: (u128, u64) = (1, 0);

/// A sample as a message.
#[derive(Clone, Copy)]
pub(super) struct ExplainedMessage<'a> {
    /// The text of each column.
    pub columns: &'a [Option<String>],
    pub payload: &'a str,
    /// Encoded as user headers.
    pub headers: &'a [u8],
}

pub(super) fn encode_headers(headers: &[(String, String)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    headers.iter().for_each(|(name, value)| write_truncated_header(&mut encoded, name, value));
    encoded
}

impl Columns for ExplainedMessage<'_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.columns.get(index)?.as_deref().map(str::as_bytes)
    }
}

impl SourceMessage for ExplainedMessage<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        IDENTITY
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.payload.as_bytes())
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.payload.as_bytes());
        Ok(())
    }

    fn request_headers(&self) -> &[u8] {
        self.headers
    }

    fn describe(&self) -> String {
        "the sample".to_owned()
    }
}

/// The payload of a new `row`, a JSON object, with its names and values as they are given.
pub(super) fn of_row(
    rows: &RowFormat<'_>,
    table: &TableName,
    row: &str,
    stripped: &[String],
) -> Result<String, String> {
    let data = json_without_fields(row, stripped);
    let is_iggy = rows.dialect == Dialect::Iggy;
    Ok(match rows.envelope {
        EnvelopePlan::Record if rows.dialect == Dialect::Debezium => {
            of_debezium(rows, table, &data)
        }
        EnvelopePlan::Flat => data,
        EnvelopePlan::Record if !rows.include_metadata && !is_iggy => {
            format!(r#"{{"data":{data},"old_data":null}}"#)
        }
        EnvelopePlan::Record => {
            let is_it = |name: &&String| TableName::parse(name).as_ref() == Ok(table);
            let name = match is_iggy {
                true => rows.written_tables.iter().find(is_it).unwrap_or(&table.name).clone(),
                false => table.to_string(),
            };
            let data = if rows.include_metadata { data } else { format!(r#"{{"data":{data}}}"#) };
            let table = Value::from(name);
            let time = UnixMicros(IDENTITY.1);
            let head = format!(r#""table_name":{table},"operation_type":"{}""#, rows.operation);
            format!(r#"{{{head},"timestamp":"{time}","data":{data},"old_data":null}}"#)
        }
        EnvelopePlan::Column { column, .. } => {
            let row: Value = serde_json::from_str(row).unwrap_or_default();
            match &row[column] {
                Value::Null => return Err(format!("the row has no payload_column {column:?}")),
                Value::String(text) => text.clone(),
                other => other.to_string(),
            }
        }
    })
}

/// The sample without the columns that are not sent, and the step that names them.
pub(super) fn without_excluded(
    plan: &DeliveryPlan,
    sample: &Sample,
) -> Result<(Sample, Vec<String>), String> {
    let mut sample = sample.clone();
    let filter = plan.columns.filter(sample.table.as_slice());
    let row = sample.row.as_deref().unwrap_or("{}");
    let names = super::parse_row(row, &sample.key)?.into_iter().map(|(name, _)| name);
    let excluded: Vec<String> = names.filter(|name| !filter.sends(name)).collect();
    if excluded.is_empty() {
        return Ok((sample, Vec::new()));
    }
    sample.row = Some(json_without_fields(row, &excluded));
    sample.key.retain(|name| filter.sends(name));
    Ok((sample, vec![format!("excluded columns are not sent: {}", excluded.join(", "))]))
}

/// The event of an INSERT, with every time and position 0.
fn of_debezium(rows: &RowFormat<'_>, table: &TableName, data: &str) -> String {
    let [name, db, schema, table] =
        [rows.source.0, rows.source.1, &table.schema, &table.name].map(Value::from);
    let version = env!("CARGO_PKG_VERSION");
    let times = r#""ts_us":0,"ts_ns":0"#;
    let source = [
        format!(r#""version":"{version}","connector":"postgresql","name":{name},"ts_ms":0"#),
        format!(r#""snapshot":"false","db":{db},"sequence":"[\"0\",\"0\"]",{times}"#),
        format!(r#""schema":{schema},"table":{table},"txId":0,"lsn":0,"xmin":null"#),
    ];
    let source = source.join(",");
    let rest = r#""transaction":null,"op":"c","ts_ms":0"#;
    format!(r#"{{"before":null,"after":{data},"source":{{{source}}},{rest},{times}}}"#)
}

/// The step for a row whose `payload_column` has text that a JSON format refuses.
pub(super) fn not_json(rows: &RowFormat<'_>, row: &Map<String, Value>) -> Option<String> {
    let EnvelopePlan::Column { column, format: PayloadFormat::JsonDirect | PayloadFormat::Jsonb } =
        rows.envelope
    else {
        return None;
    };
    let text = row.get(column)?.as_str()?;
    serde_json::from_str::<IgnoredAny>(text).is_err().then(|| {
        format!("payload_column {column:?} is not JSON: in a text column, that stops the source")
    })
}

/// One step of an explanation.
pub(super) fn describe(
    plan: &DeliveryPlan,
    transform: &Transform,
    outcome: TransformOutcome<'_>,
) -> String {
    let [field, key] = transform.selectors().map(|it| it.map(ToString::to_string));
    let field = field.unwrap_or_default();
    let key = key.unwrap_or_default();
    let missing = || super::missing_words(plan);
    let words = match outcome {
        TransformOutcome::Mapped(value) => format!("{field} is {value}, which is in the mapping"),
        TransformOutcome::Matched(value, pattern) => {
            format!("{field} is {value}, which matches {pattern:?} in the mapping")
        }
        TransformOutcome::Named(value) => {
            format!("{field} is {value}, after which topic_template names the topic")
        }
        TransformOutcome::Unmapped(value) => {
            let has_default = plan.routing.default.is_some();
            let then = if has_default { "it goes to the default".to_owned() } else { missing() };
            format!("{field} is {value}, which is not in the mapping: {then}")
        }
        TransformOutcome::NoValue
            if matches!(transform.selectors(), [Some(Selector::Header(_)), _]) =>
        {
            format!("{field} is absent: {}", missing())
        }
        TransformOutcome::NoValue => {
            format!("the payload has no string, number or boolean at {field}: {}", missing())
        }
        TransformOutcome::Key(Some(value)) => {
            format!("{key} is {value}, which is the partition key")
        }
        TransformOutcome::Key(None) => format!("{key} gives no partition key"),
        TransformOutcome::Split(count) => {
            format!("the array has {count} element(s), each a message")
        }
        TransformOutcome::Unreadable(why) => match transform {
            Transform::Route(_) => format!("{why}: {}", missing()),
            Transform::Encode(_) => format!("{why}, and is refused"),
            _ if refusal_for_unreadable(plan, transform, why).is_some() => {
                format!("{why}, and is refused")
            }
            _ => format!("{why}, and stays as it is"),
        },
        TransformOutcome::Rewritten => "the payload is changed".to_owned(),
        TransformOutcome::Unchanged => "the payload stays as it is".to_owned(),
    };
    format!("transforms.{}: {words}", transform.name())
}
