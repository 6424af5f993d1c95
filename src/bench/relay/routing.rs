//! Makes the daemon of `bench relay --route-topics` a routed mirror.
//!
//! Both sides of a comparison read the same events, although they may route to different numbers of
//! topics. An event therefore has one field for each side, such as `"of_1000":317,"of_50":17`.

use clap::Args;

/// The flags that choose other payloads, another layout or another comparison.
const EXCLUDED_FLAGS: [&str; 9] = [
    "size",
    "sizes",
    "payloads",
    "events",
    "topics",
    "matrix",
    "config_file",
    "gateway",
    "baseline_version",
];

/// The arguments that choose how many topics each side routes to.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct RoutingOptions {
    /// Route JSON events by a field to this many topics
    #[arg(long, value_name = "N", conflicts_with_all = EXCLUDED_FLAGS,
          value_parser = clap::value_parser!(u32).range(1..=4_000))]
    pub route_topics: Option<u32>,
    /// Compare with tidegate routing to this many topics
    #[arg(long, value_name = "N", requires = "route_topics", conflicts_with = "peer",
          conflicts_with_all = EXCLUDED_FLAGS,
          value_parser = clap::value_parser!(u32).range(1..=4_000))]
    pub baseline_topics: Option<u32>,
}

impl RoutingOptions {
    /// The different numbers of topics that the sides route to, or `None` without routing.
    pub(super) fn topic_counts(self) -> Option<Vec<u32>> {
        let mut counts = vec![self.route_topics?];
        counts.extend(self.baseline_topics);
        counts.dedup();
        Some(counts)
    }
}

/// Adds a field to a JSON object for each of `counts`, with a random number from 1 to that count.
pub(super) fn with_route_fields(event: &str, counts: &[u32], rng: &mut fastrand::Rng) -> String {
    let field = |&count: &u32| format!("\"of_{count}\":{},", rng.u32(1..=count));
    let fields: String = counts.iter().map(field).collect();
    format!("{{{fields}{}", &event[1..])
}

/// The tables of the daemon's configuration that route to the topics `prefix-1` to `prefix-count`.
pub(super) fn route_tables(stream: &str, prefix: &str, count: u32) -> String {
    format!(
        "[sources.bench.transforms.route]\n\
         topic_field = \"of_{count}\"\n\
         default_stream = \"{stream}\"\n\
         topic_template = \"{prefix}-{{value}}\"\n\
         [sources.bench.routing.admission]\n\
         max_destinations = {count}\n"
    )
}
