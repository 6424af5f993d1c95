//! Fetches the `mapping_url` of route transforms, once and before any source starts.

use std::sync::Arc;

use ureq::{Agent, Error};

use super::report::{Class, Finding};
use crate::config::{Config, MappingUrl, RoutedPlan, SystemSecrets};
use crate::workers::http_client;

/// The largest mapping document, bytes.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;

/// Completes the mapping of every source that has a `mapping_url`, and returns the failures.
pub(super) fn fetch_all(config: &mut Config) -> Vec<Finding> {
    config.routed.iter_mut().filter_map(|source| fetch(source).err()).collect()
}

/// Completes the mapping of one source, if it has a `mapping_url`.
pub(super) fn fetch(source: &mut RoutedPlan) -> Result<(), Finding> {
    let Some(url) = source.delivery.route().and_then(|route| route.url.clone()) else {
        return Ok(());
    };
    let plan = Arc::make_mut(&mut source.delivery);
    download(&url).and_then(|document| plan.extend_mapping(&document)).map_err(|cause| Finding {
        class: Class::Peer,
        subject: format!("sources.{}.transforms.route.mapping_url", plan.key),
        seen: format!("GET {}: {cause}", url.shown),
        expected: "status 200 and a JSON object that maps values to destinations, such as \
                   {\"user.created\": {\"stream\": \"app\", \"topic\": \"users\"}}"
            .to_owned(),
        advice: "correct the URL or the service; the source never runs without its mapping"
            .to_owned(),
    })
}

fn download(url: &MappingUrl) -> Result<Vec<u8>, String> {
    let describe = |error| match error {
        Error::Timeout(_) => format!("no complete reply within {:?}", url.timeout),
        Error::BodyExceedsLimit(_) => format!("the body has more than {MAX_DOCUMENT_BYTES} bytes"),
        // Its text would quote the URL.
        Error::BadUri(_) => "the URL is not valid".to_owned(),
        other => other.to_string(),
    };
    let agent = Agent::from(http_client::config(url.timeout, true));
    let mut request = agent.get(url.url.expose());
    if let Some(value) = url.authorization(&SystemSecrets)? {
        request = request.header("authorization", value.expose());
    }
    let mut response = request.call().map_err(describe)?;
    if response.status() != 200 {
        return Err(format!("the server answered {}", response.status()));
    }
    // The reader fails on reaching its limit, before it sees whether the body ends there.
    response.body_mut().with_config().limit(MAX_DOCUMENT_BYTES + 1).read_to_vec().map_err(describe)
}
