//! A cluster of several nodes: its members, the quorum read of a log end, and untrusted addresses.

pub(crate) mod leader_cache;
pub(crate) mod node_conns;
pub(crate) mod nodes;
pub(crate) mod quarantine;
pub(crate) mod quorum;
pub(crate) mod rotation;
