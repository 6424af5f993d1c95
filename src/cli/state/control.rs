//! The starts and stops in a mirror's control file, as `tidegate state show` prints them.

use serde::Serialize;

use crate::batch::TopicName;
use crate::ops::text::utc;
use crate::statefile::control::{ControlState, TopicPair};
use crate::statefile::inspect::TopicReport;

/// The starts and stops of one source.
#[derive(Serialize)]
pub(super) struct ControlReport {
    starts: Vec<StartReport>,
    stops: Vec<StopReport>,
}

#[derive(Serialize)]
struct Place {
    upstream: TopicReport,
    downstream: TopicReport,
    partition: Option<u32>,
}

#[derive(Serialize)]
struct StartReport {
    #[serde(flatten)]
    place: Place,
    position: u64,
    seen_at_us: u64,
}

#[derive(Serialize)]
struct StopReport {
    #[serde(flatten)]
    place: Place,
    reason: String,
    detail: String,
    position: u64,
    since_us: u64,
}

impl ControlReport {
    pub fn new(state: &ControlState) -> ControlReport {
        let starts = state.starts.iter().flat_map(|(topic, start)| {
            start.offsets.iter().map(|(partition, offset)| StartReport {
                place: Place::new(topic, Some(*partition)),
                position: *offset,
                seen_at_us: start.seen_at,
            })
        });
        let stops = state.stops.iter().map(|((topic, partition), stop)| StopReport {
            place: Place::new(topic, *partition),
            reason: stop.reason.clone(),
            detail: stop.detail.clone(),
            position: stop.position,
            since_us: stop.since,
        });
        ControlReport { starts: starts.collect(), stops: stops.collect() }
    }

    /// One line for each start and each stop.
    pub fn lines(&self) -> Vec<String> {
        let starts = self.starts.iter().map(|StartReport { place, position, seen_at_us }| {
            format!(
                "{}: starts at offset {position}, first seen {}",
                place.text(),
                utc(*seen_at_us)
            )
        });
        let stops =
            self.stops.iter().map(|StopReport { place, reason, detail, since_us, .. }| {
                format!(
                    "{}: stopped with {reason} since {}: {detail}",
                    place.text(),
                    utc(*since_us)
                )
            });
        starts.chain(stops).map(|line| line.replace(char::is_control, "?")).collect()
    }
}

impl Place {
    fn new((upstream, downstream): &TopicPair, partition: Option<u32>) -> Place {
        let report = |name: &TopicName| TopicReport {
            stream: name.stream.to_string(),
            topic: name.topic.to_string(),
        };
        Place { upstream: report(upstream), downstream: report(downstream), partition }
    }

    fn text(&self) -> String {
        let TopicReport { stream, topic } = &self.upstream;
        let partition = self.partition.map(|it| format!(" partition {it}")).unwrap_or_default();
        format!("{stream}/{topic}{partition}")
    }
}
