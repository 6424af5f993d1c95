//! The released forms of a producer's results, which the daemon has as private types.

use crate::fanout::producer::{DeliveryProblem, DestinationError, Producer};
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
