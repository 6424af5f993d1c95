//! Recovers the lost positions of a mirror from its destination.

pub mod search;
