//! From an ack to a commit. The [`barrier`] tracks the batches of a routed feed and asserts I1, the
//! [`lane`] turns acked positions into group-committed saves, and [`policy`] decides on retries.

pub(crate) mod barrier;
pub mod lane;
pub mod policy;
