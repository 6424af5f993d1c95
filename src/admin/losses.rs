//! Shows the unacknowledged losses of each source in `/status` and `/metrics`, and parses the body
//! of `POST /sources/{key}/acknowledge`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::metric_writer::MetricWriter;
use super::overview::{Overview, SourceOverview};
use super::report::rfc3339;
use crate::status::advice::AdviceNames;
use crate::status::losses::{Loss, LossKind};

const REMEDY: &str = "restore these messages from another copy if you need them, then run \
                      `tidegate acknowledge --config <config> <source> --through \
                      <number>`<needs-admin>";

#[derive(Clone, Debug, Serialize)]
pub(super) struct UnacknowledgedLossReport {
    number: u64,
    kind: LossKind,
    pub reason: String,
    subject: String,
    pub count: u64,
    first_at: String,
    pub last_at: String,
    pub last_cause: String,
    pub remedies: Vec<String>,
}

impl UnacknowledgedLossReport {
    /// The losses of `source`, oldest first, or `None` while its ledger is unknown.
    pub fn all(source: &SourceOverview) -> Option<Vec<UnacknowledgedLossReport>> {
        let report = |loss: &Loss| {
            let names = AdviceNames::of(&source.info.key).with("number", loss.number);
            UnacknowledgedLossReport {
                number: loss.number,
                kind: loss.kind,
                reason: loss.reason.clone(),
                subject: loss.subject.clone(),
                count: loss.count,
                first_at: rfc3339(loss.first_at),
                last_at: rfc3339(loss.last_at),
                last_cause: loss.last_cause.clone(),
                remedies: source.info.advisor.advise(REMEDY, &names).remedies,
            }
        };
        Some(source.ledger.as_ref()?.losses.iter().map(report).collect())
    }
}

pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let ledgers = view.sources.iter().filter_map(|it| Some((&*it.info.key, it.ledger.as_ref()?)));
    let rows = ledgers.flat_map(|(source, ledger)| {
        LossKind::ALL.map(|kind| {
            let count = ledger.losses.iter().filter(|loss| loss.kind == kind).count();
            ([("source", source), ("kind", kind.as_str())], count as u64)
        })
    });
    let help = "Losses that no operator has acknowledged: skipped, destination or suspected";
    out.gauge("tidegate_source_unacknowledged_losses", help, rows)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    through: Option<u64>,
}

/// The number of the last loss to acknowledge, if the request names one.
pub(super) fn read_request(body: &[u8]) -> Result<Option<u64>, String> {
    if body.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(body).map(|Body { through }| through).map_err(|error| {
        let form = r#"none, or {"through": <number of a loss>}"#;
        format!("the body cannot be read: {error}; expected {form}; nothing was changed")
    })
}
