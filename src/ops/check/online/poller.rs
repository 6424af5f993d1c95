//! Asks the server of an Elasticsearch or InfluxDB source for its first row.

use std::sync::Arc;

use crate::config::{DeliveryPlan, PollerPlan};
use crate::ingest::poller::probe;
use crate::ingest::source::SourceError;
use crate::ops::finding::{Class, Finding};
use crate::workers::poller::Client;

pub(super) fn finding(delivery: &DeliveryPlan, plan: &Arc<PollerPlan>) -> Option<Finding> {
    let mut client = Client::new(plan.clone());
    let (class, seen, advice) = match probe(plan, |query| client.fetch(query)) {
        Ok(true) => return None,
        Ok(false) => {
            let advice = "if the server has rows, correct the query and the name of the time field";
            (Class::Note, "the query finds no row".to_owned(), advice)
        }
        Err(SourceError::Retry(reason, detail)) => {
            let advice = "start the server, or correct url, ca_file, the credentials or the query";
            (Class::Peer, format!("{}: {detail}", reason.code), advice)
        }
        Err(SourceError::Fatal(reason, detail) | SourceError::BadMessage(reason, detail)) => {
            (Class::Other, format!("{}: {detail}", reason.code), "change the key that is named")
        }
    };
    Some(Finding {
        class,
        subject: format!("sources.{}", delivery.key),
        seen,
        expected: "a reply with the first row".to_owned(),
        advice: advice.to_owned(),
    })
}
