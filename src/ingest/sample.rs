//! Presents the sample of `tidegate route explain`, or of a routing test, as its source would
//! present a real message. A row passes the source's own envelope and gets its headers, and each
//! column has the type that suits its JSON value.

use std::convert::Infallible;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::postgres::columns::labels::HeaderAndIdColumns;
use super::postgres::envelope::{
    DebeziumEventWriter, Envelope, EnvelopeError, EnvelopeOptions, IggyConnectorFormat, NoPayload,
    Rendered,
};
use super::postgres::naming;
use super::postgres::relation::{ColumnDraft, Relations};
use super::postgres::row::{Op, Row, TxHead};
use super::postgres_cdc::source::row_headers::RowHeaders;
use crate::batch::TopicName;
use crate::config::{
    DeliveryPlan, Dialect, EnvelopePlan, MqttFilter, PayloadFormat, RoutedPlan, RowFormat, Sample,
    SourcePlan, TableName, TableSelection,
};
use crate::fanout::explain::{Explainer, Explanation};
use crate::fanout::producer::Producer;
use crate::fanout::route::Columns;
use crate::fanout::transform::json_field_text;
use crate::fanout::writer::{BatchWriter, MessageOrigin, PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;
use crate::pg_wire::pgoutput::{Column, OldKind, TupleBuilder};
use crate::pg_wire::{Lsn, oid};

/// The id and origin time of every sample, so that a test can expect computed values.
const IDENTITY: (u128, u64) = (1, 0);
const TRANSACTION: TxHead = TxHead { xid: 0, final_lsn: Lsn::INVALID, commit_time_us: 0 };

/// Explains a sample of any routed source, or each element of its split. The list is never empty.
pub(crate) fn explain(source: &RoutedPlan, sample: &Sample) -> Result<Vec<Explanation>, String> {
    match source.rows().filter(|_| sample.row.is_some() && sample.table.is_some()) {
        Some(rows) => explain_row(&source.delivery, &rows, sample),
        None => Ok(explain_payload(source, sample)),
    }
}

fn explain_payload(source: &RoutedPlan, sample: &Sample) -> Vec<Explanation> {
    let plan = &source.delivery;
    let mut headers = encoded_headers(sample);
    let from = sample.from.as_deref();
    let mut why = Vec::new();
    let (origin, own_destination) = match &source.source {
        SourcePlan::RoutedMirror(mirror) => {
            let named = mirror.topics.iter().find(|it| Some(&*it.upstream.to_string()) == from);
            let topic = named.unwrap_or(&mirror.topics[0]);
            let TopicName { stream, topic: name } = &topic.upstream;
            if named.is_none() && (from.is_some() || mirror.topics.len() > 1) {
                why.push("the sample counts as a message of the first topic in include");
            }
            let origin = MessageOrigin::Topic { stream, topic: name.as_bytes() };
            (origin, mirror.keeps_topics.then_some(&topic.downstream))
        }
        SourcePlan::Mqtt(_) if let Some(topic) = from => {
            encode_header(&mut headers, "mqtt.topic", topic);
            let matches =
                |it: &str| MqttFilter::parse(it).is_ok_and(|it| it.matches(topic.as_bytes()));
            let subscription = plan.by_prefix.iter().find(|(filter, _)| matches(filter));
            let origin = MessageOrigin::Topic { stream: "", topic: topic.as_bytes() };
            (origin, subscription.map(|(_, to)| to))
        }
        SourcePlan::Mqtt(_) if !plan.by_prefix.is_empty() => {
            why.push(
                "the sample has no MQTT topic: a real message goes where its subscription says",
            );
            (MessageOrigin::Unknown, None)
        }
        SourcePlan::File(file) if let Some(path) = from => {
            file.path_header.iter().for_each(|name| _ = encode_header(&mut headers, name, path));
            (MessageOrigin::File(path.as_bytes()), None)
        }
        _ => (MessageOrigin::Unknown, None),
    };
    if plan.own_key.is_some() && plan.partition_key().is_none() {
        let has_partitions = plan.routing.topic_defaults.partitions_count > 1;
        match &source.source {
            SourcePlan::RoutedMirror(_) => {
                why.push("a real message has a key, which is the number of its upstream partition");
            }
            SourcePlan::File(_) if has_partitions => {
                why.push("a real message has a key, which stands for its file");
            }
            SourcePlan::Mqtt(_) if has_partitions => {
                why.push("a real message has a key, which is its MQTT topic");
            }
            _ => {}
        }
    }
    let mut producer = Producer::new(plan.clone());
    let mut batch = BatchWriter::new(&mut producer, usize::MAX, false);
    let route = match (own_destination, &sample.table) {
        (Some(to), _) => batch.bind_to_named_destination(to, None),
        (None, Some(TableName { schema, name })) => {
            batch.bind_table_route(schema, name, &[]).expect("a new router knows no column")
        }
        (None, None) => batch.bind_tableless_route(),
    };
    let payload = sample.payload.as_deref().unwrap_or_default();
    let why = why.into_iter().map(str::to_owned).collect();
    let explainer = Explainer { producer: &mut producer, key: &[], is_captured: true, why };
    let Ok(explained) = explainer.explain(&route, SamplePayload { payload, headers, origin });
    explained
}

/// Explains a sample that has a table and a row.
pub(crate) fn explain_row(
    plan: &Arc<DeliveryPlan>,
    format: &RowFormat<'_>,
    sample: &Sample,
) -> Result<Vec<Explanation>, String> {
    let table = sample.table.as_ref().ok_or("the sample has no table")?;
    let mut why = Vec::new();
    let is_captured = format.tables.includes(&table.schema, &table.name);
    if !is_captured {
        why.push(format!("{table} is not in tables: its changes are not captured at all"));
    }
    let columns = sent_columns(plan, table, sample, &mut why)?;
    let mut relations = Relations::new(TableSelection::all(), format.snake_case_columns);
    let drafts = columns.iter().map(|it| ColumnDraft {
        name: &it.name,
        type_oid: it.type_oid,
        key: it.is_key,
    });
    relations.define(0, &table.schema, &table.name, b'd', drafts).map_err(|it| it.to_string())?;
    let relation = relations.get(0).expect("the relation was just defined");
    let mut tuple = TupleBuilder::new();
    for column in &columns {
        let value = column.text.as_ref().map_or(Column::Null, |it| Column::Text(it.as_bytes()));
        tuple.column(value).map_err(|why| why.to_string())?;
    }
    let inserted = Row {
        relation,
        op: Op::Insert,
        new: Some(tuple.tuple()),
        old: None,
        tx: TRANSACTION,
        ordinal: 0,
    };
    let operation = sample.operation.unwrap_or(format.operation);
    let row = match operation {
        "UPDATE" => Row { op: Op::Update, ..inserted },
        "DELETE" => {
            Row { op: Op::Delete, new: None, old: Some((OldKind::Full, tuple.tuple())), ..inserted }
        }
        _ => inserted,
    };
    let labels = HeaderAndIdColumns::new(&plan.columns, relation);
    let message_of = |row| SampleRow::new(plan, format, sample, (row, operation), &labels);
    let mut producer = Producer::new(plan.clone());
    let mut batch = BatchWriter::new(&mut producer, usize::MAX, false);
    let names = Vec::from_iter(columns.iter().map(|it| (it.name.as_str(), it.is_key)));
    let route = batch.bind_table_route(&table.schema, &table.name, &names);
    let route = route.map_err(|why| why.to_string())?;
    let mut route = route
        .with_name_conversions(|at| naming::conversion(columns[at].type_oid))
        .with_array_conversions(|at| {
            let type_oid = columns[at].type_oid;
            naming::array_conversion(type_oid, type_oid.into())
        });
    if row.op == Op::Delete && plan.routes_deletes_by_old_row() {
        route = batch.route_like(&route, message_of(inserted)).unwrap_or(route);
    }
    let explainer = Explainer { producer: &mut producer, key: &sample.key, is_captured, why };
    explainer.explain(&route, message_of(row)).map_err(|declined| match declined {
        Err(EnvelopeError::NoColumn { column, .. }) => {
            format!("the row has no payload_column {column:?}")
        }
        Err(other) => other.to_string(),
        Ok(why) => format!("the row has no message, since {why}"),
    })
}

/// A column of a sample row, with its text as the server would send it.
struct SampleColumn {
    name: String,
    type_oid: u32,
    is_key: bool,
    text: Option<String>,
}

/// The columns of the sample that are not excluded, in the order in which they are written. The key
/// columns have the order of `sample.key` among themselves.
fn sent_columns(
    plan: &DeliveryPlan,
    table: &TableName,
    sample: &Sample,
    why: &mut Vec<String>,
) -> Result<Vec<SampleColumn>, String> {
    let row = sample.row.as_deref().unwrap_or("{}");
    let members: Map<String, Value> = serde_json::from_str(row)
        .map_err(|error| format!("the row is no JSON object: {error}; expected '{{\"id\": 1}}'"))?;
    if let Some(missing) = sample.key.iter().find(|column| !members.contains_key(*column)) {
        return Err(format!(
            "key column {missing:?} is not in the row; add it, null if it is NULL"
        ));
    }
    let json_of = |name: &String| json_field_text(row, name).unwrap_or_default();
    let mut names = Vec::from_iter(members.keys());
    names.sort_by_key(|name| json_of(name).as_ptr());
    let mut key = sample.key.iter();
    for name in names.iter_mut().filter(|name| sample.key.contains(name)) {
        *name = key.next().unwrap_or(name);
    }
    let filter = plan.columns.filter(std::slice::from_ref(table));
    let (sent, excluded): (Vec<_>, Vec<_>) = names.into_iter().partition(|it| filter.sends(it));
    if !excluded.is_empty() {
        let excluded = Vec::from_iter(excluded.into_iter().map(String::as_str));
        why.push(format!("excluded columns are not sent: {}", excluded.join(", ")));
    }
    let column = |name: &String| {
        let (type_oid, text) = match &members[name] {
            Value::Null => (oid::TEXT, None),
            Value::Bool(yes) => (oid::BOOL, Some(if *yes { "t" } else { "f" }.to_owned())),
            Value::String(text) => (oid::TEXT, Some(text.clone())),
            Value::Number(number) if number.is_i64() => (oid::INT8, Some(json_of(name).to_owned())),
            // The digits stay as they are written, because the scale of a numeric is in its text.
            Value::Number(_) => (oid::FLOAT8, Some(json_of(name).to_owned())),
            json => (oid::JSON, Some(json.to_string())),
        };
        SampleColumn { name: name.clone(), type_oid, is_key: sample.key.contains(name), text }
    };
    Ok(sent.into_iter().map(column).collect())
}

fn encoded_headers(sample: &Sample) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (name, value) in &sample.headers {
        encode_header(&mut encoded, name, &value[..value.floor_char_boundary(u8::MAX.into())]);
    }
    encoded
}

/// A sample that is not a row.
struct SamplePayload<'a> {
    payload: &'a str,
    headers: Vec<u8>,
    origin: MessageOrigin<'a>,
}

impl Columns for SamplePayload<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for SamplePayload<'_> {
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
        &self.headers
    }

    fn origin(&self) -> MessageOrigin<'_> {
        self.origin
    }

    fn describe(&self) -> String {
        "the sample".to_owned()
    }
}

/// A sample row. A payload or a header that the sample gives replaces the row's own.
struct SampleRow<'a> {
    row: Row<'a, 'a>,
    operation: &'static str,
    envelope: Envelope,
    payload: Option<&'a str>,
    headers: Vec<u8>,
}

impl<'a> SampleRow<'a> {
    fn new(
        plan: &DeliveryPlan,
        format: &RowFormat<'_>,
        sample: &'a Sample,
        (row, operation): (Row<'a, 'a>, &'static str),
        labels: &HeaderAndIdColumns,
    ) -> SampleRow<'a> {
        let mut envelope = envelope_of(format, &row);
        if operation == "SELECT" {
            envelope.prepare_for_queried_rows(&row);
        }
        let mut headers = encoded_headers(sample);
        envelope.headers(&mut headers, &row);
        if plan.changes.has_row_headers {
            let mut row_headers = RowHeaders::new(&plan.transforms);
            row_headers.set_table(row.relation, row.relation);
            row_headers.write(&mut headers, &envelope, &row);
        }
        labels.write_headers(&mut headers, &row);
        SampleRow { row, operation, envelope, payload: sample.payload.as_deref(), headers }
    }
}

fn envelope_of(format: &RowFormat<'_>, row: &Row<'_, '_>) -> Envelope {
    let form = match format.envelope.clone() {
        // A sample has no column of type bytea, so its text stands for the bytes.
        EnvelopePlan::Column { column, format: PayloadFormat::Bytea } => {
            EnvelopePlan::Column { column, format: PayloadFormat::Raw }
        }
        other => other,
    };
    let include_metadata = format.include_metadata;
    let envelope =
        Envelope::new(EnvelopeOptions { form, include_metadata, numeric_as_string: false });
    let (schema, name) = (&row.relation.schema, &row.relation.name);
    let is_it = |written: &&String| TableName::parse(written).is_ok_and(|it| it.is(schema, name));
    match format.dialect {
        Dialect::Own => envelope,
        Dialect::Iggy if format.operation == "SELECT" => {
            let written = format.written_tables.iter().find(is_it).unwrap_or(name).clone();
            envelope.with_iggy_connector_format(Some(IggyConnectorFormat::Polled(written)))
        }
        Dialect::Iggy => envelope.with_iggy_connector_format(Some(IggyConnectorFormat::Captured)),
        Dialect::Debezium => {
            envelope.with_debezium(DebeziumEventWriter::named(format.source, false))
        }
    }
}

impl Columns for SampleRow<'_> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.row.text(index)
    }
}

impl SourceMessage for SampleRow<'_> {
    type Error = Result<NoPayload, EnvelopeError>;

    fn identity(&mut self) -> (u128, u64) {
        IDENTITY
    }

    fn payload(&self) -> Option<&[u8]> {
        self.payload.map(str::as_bytes)
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        Rendered::into_batch_writer_result(self.envelope.render(out, &self.row, stripped)).map(drop)
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.headers);
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Change(self.operation)
    }

    fn payload_defect(&self, error: &Self::Error) -> Option<PayloadDefect> {
        self.envelope.payload_defect(&self.row, error)
    }

    fn describe(&self) -> String {
        "the sample".to_owned()
    }
}
