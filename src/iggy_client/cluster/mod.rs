//! What is known of a cluster of several nodes. Start at [`view`], which answers three questions.
//!
//! * **Does a majority agree?** `survey` asks all nodes in rounds, `inventory` holds the answer of
//!   one, and `comparison` finds what the cluster has. `quorum` reads the end of a single partition
//!   from a majority, for a mirror that is about to send.
//! * **Whom to read from?** `read_choice` picks a node that is not behind.
//! * **Whom to send to?** `send_choice` ranks the nodes, and takes a writer through them.
//!
//! `nodes` matches configured and advertised addresses. An advertised one may lead to another
//! cluster, so `identity` recognizes the right nodes.

pub(crate) mod comparison;
pub(crate) mod identity;
pub(crate) mod inventory;
pub(crate) mod nodes;
pub(crate) mod quorum;
pub(crate) mod read_choice;
pub(crate) mod send_choice;
pub(crate) mod survey;
pub(crate) mod view;
