//! Converts the saved state of Iggy's Elasticsearch and InfluxDB connectors into a checkpoint, so
//! that a migrated source continues where the connector stopped.

use serde_json::Value;

use super::checkpoint::{INFLUX_V1, InfluxV1, SEARCH_V1, SearchV1};
use super::dialect::shown;
use super::influxdb::MAX_TIES;
use crate::config::{InfluxVersion, PollerPlan, PollerUpstream};
use crate::ingest::import::{Field, decode};
use crate::statefile::routed::Checkpoint;
use crate::time::Timestamp;

pub(crate) fn import(plan: &PollerPlan, bytes: &[u8]) -> Result<Checkpoint, String> {
    let PollerUpstream::Influx(influx) = &plan.upstream else {
        // The connector may have read only some of the documents at its watermark.
        let cursor = SearchV1 { time: watermark(bytes)?, after: None };
        return Ok(SEARCH_V1.encode(&cursor, shown(cursor.time)));
    };
    let cursor = match influx.version {
        InfluxVersion::V2 => flux_cursor(&decode(bytes)?)?,
        InfluxVersion::V3 => sql_cursor(&decode(bytes)?)?,
    };
    Ok(INFLUX_V1.encode(&cursor, shown(cursor.time)))
}

/// From the runtime's state file, or from the connector's own in JSON.
fn watermark(bytes: &[u8]) -> Result<Option<Timestamp>, String> {
    if !bytes.trim_ascii_start().starts_with(b"{") {
        let [watermark, ..] = decode(bytes)?.fields([
            "watermark",
            "documents",
            "polls",
            "document_id",
            "scroll_id",
            "offset",
            "errors",
            "last_error",
            "statistics",
        ])?;
        return time(&watermark);
    }
    let state: Value = serde_json::from_slice(bytes).map_err(|it| format!("not JSON: {it}"))?;
    let expected = || format!("expected {} in data.last_poll_timestamp", Timestamp::EXPECTED);
    match state.pointer("/data/last_poll_timestamp") {
        Some(Value::Null) => Ok(None),
        other => other.and_then(|it| Timestamp::parse(it.as_str()?)).map(Some).ok_or_else(expected),
    }
}

fn flux_cursor(state: &Field) -> Result<InfluxV1, String> {
    let [cursor, _, ties] = if state.value.as_array().is_some_and(|fields| fields.len() == 3) {
        state.fields(["cursor", "rows", "sent_at_cursor"])?
    } else {
        let [tag, rest @ ..] = state.fields(["version", "cursor", "rows", "sent_at_cursor"])?;
        // Release 0.8 has the time of its last poll in this place.
        if tag.text()? != "v2" && Timestamp::parse(tag.text()?).is_none() {
            return Err(tag.unexpected("\"v2\", as in the source's version"));
        }
        rest
    };
    let time = time(&cursor)?;
    let ties = ties.number()?.min(MAX_TIES as u64) as u32;
    Ok(InfluxV1 { time, imported: time.map_or(0, |_| ties), ..Default::default() })
}

/// The connector has read every row up to its cursor. It may have read some of the next time, in an
/// order that is not known, so those are read again.
fn sql_cursor(state: &Field) -> Result<InfluxV1, String> {
    let [tag, cursor, ..] =
        state.fields(["version", "cursor", "rows", "limit", "offset", "stuck_cursor"])?;
    if tag.text()? != "v3" {
        return Err(tag.unexpected("\"v3\", as in the source's version"));
    }
    let time = time(&cursor)?.map(|time| Timestamp(time.0.saturating_add(1)));
    Ok(InfluxV1 { time, ..Default::default() })
}

fn time(field: &Field) -> Result<Option<Timestamp>, String> {
    if field.value.is_nil() {
        return Ok(None);
    }
    Timestamp::parse(field.text()?).map(Some).ok_or_else(|| field.unexpected(Timestamp::EXPECTED))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &[u8] = b"\xb41970-01-01T00:00:07Z";
    const SEVEN: Option<Timestamp> = Some(Timestamp(7_000_000_000));

    fn state(before: &[u8], after: &[u8]) -> Field {
        decode(&[before, TIME, after].concat()).unwrap()
    }

    #[test]
    fn both_state_files_of_elasticsearch_give_the_watermark() {
        let rest = b"\x05\x02\xc0\xc0\xc0\x00\xc0\x95\x00\x00\xc0\x00\x00";
        assert_eq!(watermark(&[b"\x99", TIME, rest].concat()), Ok(SEVEN));
        assert_eq!(watermark(&[&b"\x99\xc0"[..], rest].concat()), Ok(None));
        let json = br#" {"id":"a","data":{"last_poll_timestamp":"1970-01-01T00:00:07Z"}}"#;
        assert_eq!(watermark(json), Ok(SEVEN));
        assert!(watermark(b"{}").unwrap_err().contains("data.last_poll_timestamp"));
        assert!(watermark(b"\x91\xc0").unwrap_err().contains("expected an array of 9"));
    }

    #[test]
    fn every_layout_of_influxdb_is_read_and_the_other_version_is_refused() {
        for before in [&b"\x94\xa2v2"[..], b"\x93", &[b"\x94", TIME].concat()[..]] {
            let cursor = flux_cursor(&state(before, b"\x09\x03")).unwrap();
            assert_eq!((cursor.time, cursor.imported), (SEVEN, 3));
        }
        let sql = state(b"\x96\xa2v3", b"\x09\x64\x00\xc0");
        assert_eq!(sql_cursor(&sql).unwrap().time, Some(Timestamp(7_000_000_001)));
        assert!(flux_cursor(&sql).is_err());
        assert!(sql_cursor(&state(b"\x94\xa2v2", b"\x09\x03")).is_err());
    }
}
