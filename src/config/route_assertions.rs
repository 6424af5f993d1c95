//! Reads `[[sources.<key>.tests]]`, the tests that users write for their own routing and
//! transforms. Each gives a sample message and the expected result, such as its destination.
//! `tidegate check` runs them.

use super::capture_plan::{Expectation, TableName};
use super::describe::keys;
use super::reader::{FindingText, Section, words};
use super::routed::DeliveryPlan;
use super::sources::postgres_cdc::parse_table;

const EXAMPLE: &str = "write [[sources.<name>.tests]] with expect, and table and row or payload";
/// The operations that a sample row can have.
pub(crate) const SAMPLE_OPERATIONS: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "SELECT"];
const VERDICTS: &[(&str, &str)] =
    &[("send", "send"), ("hold", "hold"), ("drop", "drop"), ("dead_letter", "dead_letter")];

/// A message to explain: a row of a table, a payload, or both.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    pub table: Option<TableName>,
    /// A JSON object with a member for each column.
    pub row: Option<String>,
    /// The key columns of the row.
    pub key: Vec<String>,
    /// The payload before the transforms.
    pub payload: Option<String>,
    /// The headers of the request, or the user headers.
    pub headers: Vec<(String, String)>,
    /// The operation of the row, if it is not the source's usual one.
    pub operation: Option<&'static str>,
    /// The upstream `STREAM/TOPIC` of a mirror, the MQTT topic, or the path of the file.
    pub from: Option<String>,
}

/// A part that a sample lacks, or that its source cannot use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SampleError {
    #[error("has no tables, so a {0} does not apply")]
    NoTables(&'static str),
    #[error("has no tables, so row is another name for payload")]
    RowAndPayload,
    #[error("needs the {0} of the message")]
    Missing(&'static str),
}

/// One of `[[sources.<key>.tests]]`.
#[derive(Clone, Debug)]
pub(crate) struct Assertion {
    /// Its dotted path in the file.
    pub path: String,
    pub line: usize,
    pub sample: Sample,
    pub expect: Expectation,
    /// The payload that the transforms must produce, byte for byte.
    pub expect_payload: Option<String>,
}

impl Sample {
    /// Checks that the sample has the parts that the source needs. Without tables, a row counts as
    /// the payload.
    pub fn fit(mut self, plan: &DeliveryPlan) -> Result<Sample, SampleError> {
        if !plan.has_tables {
            return match (&self.table, &self.row, &self.payload) {
                (Some(_), ..) => Err(SampleError::NoTables("table")),
                _ if self.operation.is_some() => Err(SampleError::NoTables("op")),
                _ if !self.key.is_empty() => Err(SampleError::NoTables("key")),
                (_, Some(_), Some(_)) => Err(SampleError::RowAndPayload),
                (_, None, None) => Err(SampleError::Missing("payload")),
                _ => Ok(Sample { payload: self.payload.or(self.row.take()), ..self }),
            };
        }
        let reads_rows = match plan.rules.written().is_empty() {
            true => plan.route().is_none() && plan.routing.bound.is_none(),
            false => plan.routing_columns().next().is_some(),
        };
        let is_row = reads_rows || self.row.is_some() || self.payload.is_none();
        match (&self.table, &self.row) {
            (None, _) if is_row => Err(SampleError::Missing("table")),
            (_, None) if is_row => Err(SampleError::Missing("row")),
            _ => Ok(self),
        }
    }
}

/// The tests without findings. `plan` is `None` if the source has errors.
pub(super) fn read_tests(section: &Section<'_>, plan: Option<&DeliveryPlan>) -> Vec<Assertion> {
    let sections = section.table_array("tests", EXAMPLE).unwrap_or_default();
    sections.iter().filter_map(|test| read_test(test, plan)).collect()
}

fn read_test(section: &Section<'_>, plan: Option<&DeliveryPlan>) -> Option<Assertion> {
    section.refuse_unknown("test");
    section.require("expect", "a table with stream and topic, or verdict", "add expect");
    let expected = section.table("expect");
    let expect = expected.as_ref().and_then(read_expectation);
    let expect_payload = expected.and_then(|table| table.text("payload")).map(|text| text.value);
    let sample = read_sample(section)?;
    let plan = plan?;
    let sample = sample.fit(plan).map_err(|error| refuse(section, error)).ok()?;
    if let Some(said) = sample.row.as_deref().and_then(row_problem) {
        section.fail("row", said);
    }
    let path = section.path().to_owned();
    let line = section.line();
    Some(Assertion { path, line, sample, expect: expect?, expect_payload })
}

/// `None` if a key has an error.
fn read_sample(section: &Section<'_>) -> Option<Sample> {
    let optional = |key| if section.has(key) { section.text(key).map(Some) } else { Some(None) };
    let [table, row, payload] = ["table", "row", "payload"].map(optional);
    let key = section.texts("key", "write key = [\"id\"]").unwrap_or_default();
    let table = table?.as_ref().map(parse_table).transpose();
    let headers = section.table("headers").map(|headers| {
        let entry = |name: &str| Some((name.to_owned(), headers.text(name)?.value));
        headers.names().filter_map(entry).collect()
    });
    Some(Sample {
        headers: headers.unwrap_or_default(),
        operation: section.choice("op", &SAMPLE_OPERATIONS.map(|op| (op, op))),
        from: section.text("from").map(|text| text.value),
        table: table.map_err(|said| section.fail("table", said)).ok()?,
        row: row?.map(|text| text.value),
        key: key.into_iter().map(|(_, text)| text.value).collect(),
        payload: payload?.map(|text| text.value),
    })
}

fn refuse(section: &Section<'_>, error: SampleError) {
    let key = match error {
        SampleError::Missing(key) => {
            section.require(key, &format!("the {key} of the message"), &format!("add {key}"));
            return;
        }
        SampleError::NoTables(key) => key,
        SampleError::RowAndPayload => "row",
    };
    section.fail(key, words(format!("the source {error}"), "payload and expect", "remove the key"));
}

fn row_problem(row: &str) -> Option<FindingText> {
    let seen = match serde_json::from_str::<serde_json::Value>(row) {
        Ok(value) if value.is_object() => return None,
        Ok(_) => "JSON, but no object".to_owned(),
        Err(error) => format!("no JSON: {error}"),
    };
    let expected = "an object with a member for each column, such as '{\"id\": 1}'";
    Some(words(seen, expected, "correct the row"))
}

fn read_expectation(section: &Section<'_>) -> Option<Expectation> {
    section.refuse_unknown("expectation");
    if !keys::names("expectation").iter().any(|key| section.has(key)) {
        let expected = "stream and topic, or verdict";
        let advice = "state the expected result for the row";
        section.fail_here(words("an empty table", expected, advice));
        return None;
    }
    let text = |key| section.text(key).map(|text| text.value);
    let partition = section.number("partition", 0..=999).and_then(|n| u32::try_from(n).ok());
    Some(Expectation {
        stream: text("stream"),
        topic: text("topic"),
        partition,
        verdict: section.choice("verdict", VERDICTS).map(str::to_owned),
        reason: text("reason"),
    })
}
