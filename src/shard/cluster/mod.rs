//! What a feed needs to know about a cluster of several nodes.
//!
//! `nodes` matches configured and advertised addresses, and `quorum` reads a partition's end offset
//! from a majority of the nodes. `rotation` and `leader_cache` find the node that accepts writes,
//! `node_conns` holds the connections to it, and `quarantine` remembers addresses that lead to
//! another cluster.

pub(crate) mod comparison;
pub(crate) mod identity;
pub(crate) mod inventory;
pub(crate) mod leader_cache;
pub(crate) mod node_conns;
pub(crate) mod nodes;
pub(crate) mod quarantine;
pub(crate) mod quorum;
mod read_choice;
pub(crate) mod rotation;
pub(crate) mod survey;
pub(crate) mod view;
