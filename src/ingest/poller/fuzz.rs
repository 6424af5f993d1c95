//! The fuzz target for the parsing of replies from Elasticsearch and InfluxDB.

use serde::de::IgnoredAny;

use super::io::Answer;
use super::pager_of;
use crate::config::{PollerPlan, PollerUpstream};
use crate::time::Timestamp;

const UNTIL: Timestamp = Timestamp(60_000_000_000);

/// Answers two successive requests with `body`. Returns whether it holds a row or a count.
pub(crate) fn reply(plan: &PollerPlan, body: &[u8]) -> bool {
    let is_json = |text: &[u8]| serde_json::from_slice::<IgnoredAny>(text).is_ok();
    let is_search = matches!(plan.upstream, PollerUpstream::Elasticsearch(_));
    let mut pager = pager_of(plan, None);
    let mut after = None;
    let mut is_accepted = pager.dialect.count(body).is_some();
    for _ in 0..2 {
        let span = pager.span(after.take(), UNTIL, 3);
        // The second request quotes the first reply.
        assert!(is_json(pager.dialect.query(&span).body.as_bytes()));
        let answer = Answer::Body(body.to_vec());
        let Ok(Some(page)) = pager.handle_answer(&span, answer, &|_| false) else { break };
        assert!(is_search || page.rows.iter().is_sorted_by_key(|row| row.entry.value));
        for row in page.rows {
            let time = Timestamp(row.entry.value);
            assert!(Some(time) >= span.after_time());
            assert!(row.closes.as_ref().is_none_or(|place| place.time == time));
            if let Ok(payload) = row.payload.expect("no row was sent before") {
                assert!(!is_search || is_json(&payload));
            }
            after = row.closes.or(after);
            is_accepted = true;
        }
    }
    let span = pager.span(None, UNTIL, 3);
    let refusal = Answer::Refused(400, String::from_utf8_lossy(body).into_owned());
    assert!(!matches!(pager.handle_answer(&span, refusal, &|_| false), Ok(Some(_))));
    is_accepted
}
