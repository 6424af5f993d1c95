//! The producer's state as status and metrics show it.

use std::sync::Arc;

use super::notices::MessageLoss;
use crate::batch::TopicName;
use crate::fanout::dead_letter::NO_DESTINATION;
use crate::fanout::destinations::{DestId, Destination, Destinations, Standing};
use crate::fanout::queues::PartitionQueues;
use crate::fanout::transform::UNREADABLE_PAYLOAD_REASON;
use crate::status::delivery::{DestinationReport, Reason};

/// Why messages are not at their destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryObstacle {
    Refused(Reason),
    NoDestination,
    /// A transform refuses the payload.
    Unreadable,
    /// The topic acks from memory, which `require_durable` forbids.
    NotDurable,
    /// The topic cannot be looked up, created or read back.
    WaitingDestination,
    /// The topic has lost messages that it had acked.
    LostTail,
}

impl DeliveryObstacle {
    /// The word that status shows.
    pub fn as_str(self) -> &'static str {
        match self {
            DeliveryObstacle::Refused(reason) => reason.as_str(),
            DeliveryObstacle::NoDestination => NO_DESTINATION,
            DeliveryObstacle::Unreadable => UNREADABLE_PAYLOAD_REASON,
            DeliveryObstacle::NotDurable => "not_durable",
            DeliveryObstacle::WaitingDestination => "waiting_destination",
            DeliveryObstacle::LostTail => MessageLoss::REASON,
        }
    }
}

/// What holds the messages of one destination up.
#[derive(Debug)]
pub(crate) struct DeliveryProblem {
    pub obstacle: DeliveryObstacle,
    /// The destination. The names are empty for messages that have none.
    pub topic: TopicName,
    pub detail: String,
}

/// Read access to one destination and its queues.
pub(super) struct DestinationView<'a> {
    pub dest: DestId,
    pub entry: &'a Destination,
    destinations: &'a Destinations,
    queues: &'a PartitionQueues,
}

impl<'a> DestinationView<'a> {
    pub fn for_all_destinations(
        destinations: &'a Destinations,
        queues: &'a PartitionQueues,
    ) -> impl Iterator<Item = Self> {
        destinations.all().map(move |(dest, entry)| DestinationView {
            dest,
            entry,
            destinations,
            queues,
        })
    }

    pub fn status_report(self) -> DestinationReport {
        let entry = self.entry;
        let (held_groups, held_bytes) = self.queues.held_for(self.dest);
        let usual = match entry.standing {
            _ if entry.is_vacated() => "deleted",
            Standing::Refused(reason) => reason.as_str(),
            Standing::Nowhere => self.obstacle_of_placeholder().as_str(),
            Standing::Live if entry.facts.is_some() => "ready",
            Standing::Live if entry.is_restored && held_groups == 0 => "idle",
            Standing::Live => "preparing",
        };
        DestinationReport {
            topic: entry.topic.clone(),
            partitions: entry.partitions(),
            state: self.obstacle().map_or(usual, DeliveryObstacle::as_str),
            breaker: entry.breaker.as_str(),
            failures: entry.breaker.failures(),
            trips: entry.breaker.trips(),
            held_groups,
            held_bytes,
            counters: entry.counters,
            last_error: self.last_error_with_held_row(),
            not_durable: entry.facts.as_ref().and_then(|facts| facts.not_durable.clone()),
        }
    }

    /// The latest error, followed by the first row that waits for an operator's decision.
    pub fn last_error_with_held_row(&self) -> Option<Arc<str>> {
        let entry = self.entry;
        let complete = self.queues.complete();
        let Some((_, row)) = entry.kept.iter().find(|(batch, _)| *batch >= complete) else {
            return entry.last_error.clone();
        };
        let error = entry.last_error.as_deref().map(|error| format!("{error}; "));
        Some(format!("{}the first that waits is {row}", error.unwrap_or_default()).into())
    }

    /// The reason why this destination's messages are held, as a problem to report.
    pub fn problem_for_status(&self) -> Option<DeliveryProblem> {
        let obstacle = self.obstacle()?;
        let detail = self.last_error_with_held_row().as_deref().unwrap_or_default().to_owned();
        Some(DeliveryProblem { obstacle, topic: self.entry.topic.clone(), detail })
    }

    /// Why the messages of a [`Standing::Nowhere`] entry are held.
    fn obstacle_of_placeholder(&self) -> DeliveryObstacle {
        match self.destinations.is_unreadable_placeholder(self.dest) {
            true => DeliveryObstacle::Unreadable,
            false => DeliveryObstacle::NoDestination,
        }
    }

    /// Why the destination's messages are held, if they are.
    pub fn obstacle(&self) -> Option<DeliveryObstacle> {
        let entry = self.entry;
        let waits = self.queues.waits_for(self.dest);
        match entry.standing {
            Standing::Refused(reason) => waits.then_some(DeliveryObstacle::Refused(reason)),
            Standing::Nowhere => waits.then_some(self.obstacle_of_placeholder()),
            Standing::Live if entry.breaker.is_open() => {
                Some(DeliveryObstacle::Refused(Reason::CircuitOpen))
            }
            Standing::Live => {
                if let Some(reason) = self.queues.stuck(self.destinations, self.dest) {
                    return Some(DeliveryObstacle::Refused(reason));
                }
                // This is a refusal of the set-up, so it shows before any message waits.
                if entry.is_volatile {
                    return Some(DeliveryObstacle::NotDurable);
                }
                let failing = entry.facts.is_none() && entry.last_error.is_some()
                    || entry.is_held_by_exactly_once && entry.is_permission_denied();
                (waits && failing).then_some(DeliveryObstacle::WaitingDestination)
            }
        }
    }
}
