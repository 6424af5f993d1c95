//! The released forms of a producer's results, which the daemon has as private types.

use crate::fanout::destinations::Destinations;
use crate::fanout::group::{Group, GroupTarget, Groups, MessageGroup, Target};
use crate::fanout::partition::PartitionRequest;
use crate::fanout::producer::{DeliveryProblem, DestinationError, Producer};
use crate::fanout::queues::PartitionQueues;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// The reason for a destination that holds messages, given the state that it reports.
pub fn of_destination(word: &str) -> Reason {
    match word {
        "circuit_open" => reason::CIRCUIT_OPEN,
        "no_destination" => reason::NO_DESTINATION,
        "unreadable" => reason::UNREADABLE,
        "not_durable" => reason::NOT_DURABLE,
        "destination_lost_tail" => reason::DESTINATION_LOST_TAIL,
        "waiting_destination" => reason::WAITING_DESTINATION,
        _ => reason::DESTINATION_REFUSED,
    }
}

impl Producer {
    /// The problems that hold messages up, starting with the destination of the oldest batch. A
    /// loss of acked messages precedes them for the duration of `degraded_after`.
    pub fn troubles(&self, now: Millis) -> Vec<DestinationError> {
        let released = |DeliveryProblem { obstacle, topic, detail }| DestinationError {
            reason: obstacle.as_str(),
            topic,
            detail,
        };
        self.delivery_problems(now).into_iter().map(released).collect()
    }
}

impl Groups {
    /// Closes the batch and begins the next. Returns its message groups, with those of each
    /// destination partition in the order of their rows.
    pub fn close(&mut self) -> Vec<Group> {
        let released = |MessageGroup { dest, target, content }| {
            let target = match target {
                GroupTarget::Partition(id) => Target::Partition(id),
                GroupTarget::Later(requests) => Target::Later(requests),
                // No released function adds such a group.
                GroupTarget::EveryPartition => Target::Later(vec![PartitionRequest::Balanced]),
            };
            Group { dest, target, content }
        };
        self.close_batch().into_iter().map(released).collect()
    }
}

impl PartitionQueues {
    /// Queues the message groups of a closed batch. Returns the batch's number, counted from 0.
    pub fn submit(&mut self, now: Millis, destinations: &Destinations, groups: Vec<Group>) -> u64 {
        let private = |Group { dest, target, content }| {
            let target = match target {
                Target::Partition(id) => GroupTarget::Partition(id),
                Target::Later(requests) => GroupTarget::Later(requests),
            };
            MessageGroup { dest, target, content }
        };
        self.submit_batch(now, destinations, groups.into_iter().map(private).collect())
    }
}
