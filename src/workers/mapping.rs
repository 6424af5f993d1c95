//! Downloads the documents that route transforms name in `mapping_url`, which map the values of a
//! field to destinations. These functions block, so a shard must not call them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;

use crate::batch::SourceKey;
use crate::config::{Config, MappingUrl, RoutedPlan, SystemSecrets};
use crate::http_client;

/// The most requests at a time.
const MAX_REQUESTS: usize = 64;

/// Completes every mapping that is not fetched yet, and returns the cause of each failure. The
/// requests overlap, so silent servers cost one `mapping_timeout` together.
pub(crate) fn fetch_all(config: &mut Config) -> BTreeMap<SourceKey, String> {
    let mut waiting: Vec<_> = config.routed.iter_mut().filter(|it| url_of(it).is_some()).collect();
    let keys: Vec<_> = waiting.iter().map(|it| it.delivery.key.clone()).collect();
    let mut outcomes = Vec::new();
    for sources in waiting.chunks_mut(MAX_REQUESTS) {
        thread::scope(|scope| {
            let threads: Vec<_> = sources
                .iter_mut()
                .map(|source| thread::Builder::new().spawn_scoped(scope, move || fetch(source)))
                .collect();
            outcomes.extend(threads.into_iter().map(|thread| {
                let thread =
                    thread.map_err(|error| format!("no thread for the request: {error}"))?;
                thread.join().unwrap_or_else(|_| Err("the request has panicked".into()))
            }));
        });
    }
    keys.into_iter().zip(outcomes).filter_map(|(key, it)| Some((key, it.err()?))).collect()
}

/// Completes the mapping of one source, if it has a `mapping_url`.
pub(crate) fn fetch(source: &mut RoutedPlan) -> Result<(), String> {
    let Some(url) = url_of(source).cloned() else { return Ok(()) };
    let plan = Arc::make_mut(&mut source.delivery);
    let fetched = download(&url).and_then(|document| plan.extend_mapping(&document));
    fetched.map_err(|cause| format!("GET {}: {cause}", url.shown))
}

/// The cause of a failure with the name of its key, for status.
pub(crate) fn explain((source, cause): (SourceKey, String)) -> (SourceKey, String) {
    let detail = format!("sources.{source}.transforms.route.mapping_url: {cause}");
    (source, detail)
}

/// Where the source's mapping has yet to be fetched from.
pub(crate) fn url_of(source: &RoutedPlan) -> Option<&MappingUrl> {
    source.delivery.route()?.url.as_ref()
}

fn download(url: &MappingUrl) -> Result<Vec<u8>, String> {
    let headers = url.headers(&SystemSecrets)?;
    http_client::download(&url.url, &headers, url.timeout, &url.guard)
        .map_err(|failure| failure.cause)
}
