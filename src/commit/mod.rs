//! What happens between the destination's ack and the point at which upstream may forget a message.
//! [`lane`] schedules the saves of acked positions, [`barrier`] tracks how far the batches of a
//! routed feed have come, and [`policy`] decides when a failure is retried.

pub(crate) mod barrier;
pub mod lane;
pub mod policy;
