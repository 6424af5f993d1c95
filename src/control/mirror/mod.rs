//! What the control thread does for a mirror, apart from moving its messages.
//!
//! [`discovery`] and [`provision`] find and create topics, [`offsets`] and [`readiness`] prepare
//! the destination for clients, and [`backlog`] measures the lag. All use the same [`links`].

pub(crate) mod backlog;
pub(crate) mod bandwidth;
pub(crate) mod cut_over;
pub(crate) mod discovery;
mod dropped;
pub(crate) mod feeds;
pub(crate) mod hedged_link;
pub(crate) mod held_topics;
pub(crate) mod links;
mod numeric_ids;
pub(crate) mod offsets;
pub(crate) mod partition_search;
pub(crate) mod provision;
pub(crate) mod readiness;
pub(crate) mod topic_watch;
