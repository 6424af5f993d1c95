//! A feed's connections to the nodes of its destination cluster. [`dialer`] and [`node_conns`] open
//! them, and [`quarantine`] remembers the advertised addresses that lead to another cluster.

pub(crate) mod dialer;
pub(crate) mod node_conns;
pub(crate) mod quarantine;
